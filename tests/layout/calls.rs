//! Nodes of earlier versions rely on the ID, the fields and the response type of each call. They also rely on the
//! definitions of the named types, which only the mixed-version tests check.

use std::{fs, path::Path};

use super::source::Source;

/// The tokens between `start` and the first of `ends`, as text.
fn between(tokens: &[String], start: &[&str], ends: &[&str]) -> Option<String> {
    let rest = &tokens[tokens.windows(start.len()).position(|it| it == start)? + start.len()..];
    let text = rest.split(|it| ends.contains(&&**it)).next()?.concat();
    Some(text.replace("pub(crate)", "").replace("pub(super)", "").trim_matches(['{', ',']).replace(',', ", "))
}

#[test]
fn the_calls_between_nodes_are_unchanged() {
    let broker = Path::new(env!("CARGO_MANIFEST_DIR"));
    let sources = Source::read_all(&broker.join("service/src"), &[]);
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
    let path = broker.join("../tests/layout/calls.txt");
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
