//! The dependencies between the crates follow the architecture's diagram, and no crate grows too large.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

use toml::{Table, Value};

use super::{ARCHITECTURE, repository};

/// The most lines in the `src` of a crate under `broker`. A change compiles its whole crate again.
const MAX_LINES: usize = 37_000;

/// The members that the diagram leaves out: those of the tests, and the stand-ins for third-party crates.
const UNLISTED_FOLDERS: [&str; 3] =
    ["tests/", "replication/base2histogram", "replication/tracing-attributes"];

/// The folder of each crate, and the folders of the workspace's crates in its `[dependencies]`.
type Graph = BTreeMap<String, Vec<String>>;

#[test]
fn crates_depend_only_on_lower_rows() {
    let graph = read_graph();
    let rows = diagram_rows();
    let crates: BTreeSet<&str> = graph.keys().map(|folder| diagram_name(folder)).collect();
    let drawn: BTreeSet<&str> = rows.keys().copied().collect();
    assert_eq!(crates, drawn, "the workspace differs from the diagram in architecture.md");

    for (folder, dependencies) in &graph {
        for dependency in dependencies {
            assert!(
                rows[diagram_name(dependency)] > rows[diagram_name(folder)],
                "{folder} depends on {dependency}, which is not below it in architecture.md"
            );
        }
    }
}

/// The inner crates export what would let a front end skip authorization.
#[test]
fn the_service_is_used_only_through_its_facade() {
    for (folder, dependencies) in read_graph() {
        if Path::new(&folder).starts_with("broker/service") {
            continue;
        }
        for dependency in dependencies {
            assert!(
                !dependency.starts_with("broker/service/"),
                "{folder} depends on {dependency} instead of the facade, broker/service"
            );
        }
    }
}

/// Otherwise, each change to the broker would compile the commands again.
#[test]
fn the_cli_reaches_neither_service_nor_replication() {
    let graph = read_graph();
    let mut visited = BTreeSet::new();
    let mut pending = vec!["broker/cli"];

    while let Some(folder) = pending.pop() {
        for dependency in &graph[folder] {
            let is_forbidden =
                dependency == "replication" || Path::new(dependency).starts_with("broker/service");
            assert!(!is_forbidden, "broker/cli reaches {dependency}, a dependency of {folder}");
            if visited.insert(dependency) {
                pending.push(dependency.as_str());
            }
        }
    }
}

#[test]
fn no_crate_of_the_broker_is_too_large() {
    for folder in read_graph().keys().filter(|folder| Path::new(folder).starts_with("broker")) {
        let lines = count_lines(&repository().join(folder).join("src"));
        assert!(lines <= MAX_LINES, "{folder} has {lines} lines, more than {MAX_LINES}: divide it");
    }
}

fn read_graph() -> Graph {
    let root = read_manifest(repository());
    let members = root["workspace"]["members"].as_array().expect("the members");

    let mut manifests = BTreeMap::new();
    let mut folders_by_package = BTreeMap::new();
    for member in members {
        let folder = member.as_str().expect("a folder");
        if UNLISTED_FOLDERS.iter().any(|prefix| folder.starts_with(*prefix)) {
            continue;
        }
        let manifest = read_manifest(&repository().join(folder));
        let package = manifest["package"]["name"].as_str().expect("a name").to_owned();
        folders_by_package.insert(package, folder.to_owned());
        manifests.insert(folder.to_owned(), manifest);
    }

    let mut graph = Graph::new();
    for (folder, manifest) in manifests {
        let packages =
            manifest.get("dependencies").and_then(Value::as_table).into_iter().flat_map(Table::keys);
        let dependencies = packages.filter_map(|package| folders_by_package.get(package)).cloned().collect();
        graph.insert(folder, dependencies);
    }
    graph
}

fn read_manifest(folder: &Path) -> Table {
    let text = fs::read_to_string(folder.join("Cargo.toml")).expect("a manifest");
    toml::from_str(&text).expect("valid TOML")
}

/// The row of each crate in the diagram, counted from the top.
fn diagram_rows() -> BTreeMap<&'static str, usize> {
    let (_, section) = ARCHITECTURE.split_once("\n## Crates\n").expect("the section");
    let (_, rest) = section.split_once("```text\n").expect("the diagram");
    let (diagram, _) = rest.split_once("```").expect("the diagram's end");

    let mut rows = BTreeMap::new();
    for (row, line) in diagram.lines().enumerate() {
        rows.extend(line.split_whitespace().map(|name| (name, row)));
    }
    rows
}

/// The diagram leaves out a folder's first part: `broker/service/core` is `service/core`.
fn diagram_name(folder: &str) -> &str {
    folder.split_once('/').map_or(folder, |(_, rest)| rest)
}

/// The lines of the Rust files at or below `path`.
fn count_lines(path: &Path) -> usize {
    if path.is_dir() {
        let entries = fs::read_dir(path).expect("a folder");
        entries.map(|entry| count_lines(&entry.expect("an entry").path())).sum()
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        fs::read_to_string(path).expect("a source file").lines().count()
    } else {
        0
    }
}
