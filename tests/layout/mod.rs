//! The crates, and the modules of the layered ones, follow the diagrams in `deploy/manual/contributing/architecture.md`.

mod calls;
mod crates;
mod source;

use std::{collections::BTreeMap, path::Path};

use self::source::Source;

const ARCHITECTURE: &str = include_str!("../../deploy/manual/contributing/architecture.md");

/// The sources that have a diagram of their modules.
const LAYERED_FOLDERS: [&str; 4] = [
    "broker/service/core/src",
    "broker/service/queues/src",
    "broker/service/operator/src",
    "replication/src",
];

fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the workspace")
}

/// The lines after `title`, to the end of their code block.
fn diagram(title: &str) -> &'static str {
    let (_, rest) = ARCHITECTURE.split_once(&format!("```text\n{title}\n")).expect("the diagram");
    rest.split("```").next().expect("its lines")
}

/// Each line, after its label, and each `>` begins a lower level. A module may import only lower ones, and
/// those that a `+` joins it to.
fn violations(diagram: &str, sources: &[Source]) -> Vec<String> {
    let levels = diagram.lines().filter_map(|line| line.rsplit('│').next()).flat_map(|row| row.split('>'));
    let mut depths = BTreeMap::new();
    let mut layers = BTreeMap::new();
    for (depth, level) in levels.enumerate() {
        for layer in level.split_whitespace() {
            for name in layer.split('+') {
                depths.insert(name, depth);
                layers.insert(name, layer);
            }
        }
    }
    // What the crate's root re-exports belongs to the module that defines it.
    let exports = sources.iter().filter(|it| it.module.is_empty()).flat_map(Source::paths);
    let exports =
        BTreeMap::from_iter(exports.filter_map(|path| Some((path.last()?.clone(), path[0].clone()))));
    let owner = |path: &[String]| {
        let first = path.first()?;
        depths.get_key_value(&**first).or_else(|| depths.get_key_value(&**exports.get(first)?))
    };
    let missing = depths.keys().filter(|name| !sources.iter().any(|it| it.module == [**name]));
    let mut found =
        Vec::from_iter(missing.map(|name| format!("{name} is in the diagram, but does not exist")));
    for source in sources.iter().filter(|it| !it.module.is_empty()) {
        let file = source.module.join("/");
        let Some((own, own_depth)) = owner(&source.module) else {
            found.push(format!("{file} is not in the diagram"));
            continue;
        };
        let extended = source.extended_types();
        for path in source.paths() {
            if path == ["*"] {
                found.push(format!("{file} imports every module"));
            }
            let Some((other, depth)) = owner(&path).filter(|(other, _)| *other != own) else { continue };
            if depth <= own_depth && layers[other] != layers[own] {
                found.push(format!("{file} imports {other}, which is not below {own}"));
            }
            // Any module could call such a method without an import.
            if let Some(name) = path.last().filter(|it| extended.contains(&it.as_str())) {
                found.push(format!("{file} adds methods to {other}'s {name}"));
            }
        }
    }
    found
}

#[test]
fn imports_point_down() {
    for folder in LAYERED_FOLDERS {
        let sources = Source::read_all(&repository().join(folder), &[]);
        let found = violations(diagram(folder), &sources);
        assert!(
            found.is_empty(),
            "{folder} differs from deploy/manual/contributing/architecture.md:\n{}",
            found.join("\n")
        );
    }
}

/// `partition` and `storage` need this: a partition queues its writes in `storage`, which calls it back.
#[test]
fn only_joined_modules_may_import_each_other() {
    let source = |module: &str, text| Source::new(vec![module.to_owned()], text);
    let sources = [
        source("left", "use crate::right;"),
        source("right", "use crate::left;"),
        source("apart", "use crate::left;"),
    ];
    assert_eq!(
        violations("label │ left+right apart", &sources),
        ["apart imports left, which is not below apart"]
    );
}

#[test]
fn each_way_to_reach_a_higher_module_is_found() {
    let check = |text: &str| {
        let files = [
            ("", "pub use top::inner::Exported;"),
            ("top", ""),
            ("left", ""),
            ("right", ""),
            ("low", ""),
            ("left/part", text),
        ];
        let sources = files
            .map(|(file, text)| Source::new(file.split_terminator('/').map(str::to_owned).collect(), text));
        violations("label │ top\nlabel │ left right > low", &sources)
    };
    for text in [
        "use crate::top;",
        "use crate::{low::{A, B as C}, top::{self as other}};",
        "fn f() { crate::right::call::<u8>() }",
        "use super::super::top::Item;",
        "use crate::Exported;",
        "use crate::*;",
        "const QUOTE: char = '\"'; const URL: &str = \"a://\\\"\"; use crate::top;",
        "use crate::low::Item; impl<'a> Item<'a> {}",
        "#[cfg(test)]\nmod tests {\n}\nuse crate::top;",
    ] {
        assert_eq!(check(text).len(), 1, "{text}");
    }
    for text in [
        "use crate::low::{top, Item}; use super::top; impl Item for Own {} fn f() -> impl Item {}",
        "// crate::top\nconst TEXT: &str = \"crate::top\";",
        "#[cfg(test)]\nmod tests {\n    use crate::top;\n}\n",
    ] {
        assert_eq!(check(text), [""; 0], "{text}");
    }
}
