//! Nodes of earlier versions rely on the ID, the fields and the response type of each call. They also rely on the
//! definitions of the named types, which only the mixed-version tests check.

use std::fs;

use super::{repository, source::Source};

/// The crates whose modules are features. Each other crate in `broker/service` is one feature.
const CRATES_OF_SEVERAL_FEATURES: [&str; 3] = ["core", "operator", "queues"];

/// The sources of the service's crates. The first part of a source's module is its feature.
fn service_sources() -> Vec<Source> {
    let service = repository().join("broker/service");
    let mut sources = Source::read_all(&service.join("src"), &[]);

    for entry in fs::read_dir(&service).expect("a folder") {
        let entry = entry.expect("an entry");
        if !entry.path().join("Cargo.toml").exists() {
            continue;
        }

        let name = entry.file_name().into_string().expect("a name");
        for mut source in Source::read_all(&entry.path().join("src"), &[]) {
            if !CRATES_OF_SEVERAL_FEATURES.contains(&name.as_str()) {
                source.module.insert(0, name.clone());
            }
            sources.push(source);
        }
    }
    sources
}

/// The tokens between `start` and the first of `ends`, as text without visibilities.
fn between(tokens: &[String], start: &[&str], ends: &[&str]) -> Option<String> {
    let rest = &tokens[tokens.windows(start.len()).position(|it| it == start)? + start.len()..];
    let mut text = rest.split(|token| ends.contains(&token.as_str())).next()?.join(" ");
    for visibility in ["pub ( crate )", "pub ( super )"] {
        text = text.replace(visibility, "");
    }
    let text: String = text.split_whitespace().filter(|token| *token != "pub").collect();
    Some(text.trim_matches(['{', ',']).replace(',', ", "))
}

#[test]
fn the_calls_between_nodes_are_unchanged() {
    let sources = service_sources();
    let mut lines = Vec::new();
    for source in &sources {
        for (at, head) in
            source.tokens.windows(4).enumerate().filter(|(_, it)| it[..3] == ["impl", "Call", "for"])
        {
            let [id, response] = [["CallId", "::"], ["Response", "="]]
                .map(|start| between(&source.tokens[at..], &start, &[";"]).expect("a declaration"));
            let mut folder = [source]
                .into_iter()
                .chain(sources.iter().filter(|it| it.module.first() == source.module.first()));
            let fields = folder.find_map(|it| between(&it.tokens, &["struct", &head[3]], &["}", ";"]));
            lines.push(format!(
                "{id} {}::{} {{{}}} -> {response}\n",
                source.module[0],
                head[3],
                fields.as_deref().unwrap_or("enum")
            ));
        }
    }
    lines.sort();
    let path = repository().join("tests/layout/calls.txt");
    let listed = fs::read_to_string(&path).expect("the list");
    for line in listed.split_inclusive('\n') {
        assert!(
            lines.iter().any(|it| it == line),
            "a call has changed; if only in its names, edit calls.txt: {line}"
        );
    }
    if std::env::var_os("ALLUVIUM_BLESS").is_some() {
        return fs::write(&path, lines.concat()).expect("the list");
    }
    assert_eq!(listed.lines().count(), lines.len(), "ALLUVIUM_BLESS=1 adds a new call to the list");
}
