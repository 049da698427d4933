//! Finds the paths that a Rust file names within its crate.

use std::{fs, path::Path};

pub(super) struct Source {
    /// Empty for the crate's root.
    pub(super) module: Vec<String>,
    /// Without comments, literals and unit tests, which may start a whole node.
    pub(super) tokens: Vec<String>,
}

impl Source {
    pub(super) fn read_all(folder: &Path, parent: &[String]) -> Vec<Self> {
        let read = |path: &Path| {
            let module = match path.file_stem().and_then(|it| it.to_str()).expect("a name") {
                "tests" => return Vec::new(),
                "lib" => Vec::new(),
                name => [parent, &[name.to_owned()]].concat(),
            };
            if path.is_dir() {
                Self::read_all(path, &module)
            } else {
                vec![Self::new(module, &fs::read_to_string(path).expect("a source file"))]
            }
        };
        let paths = fs::read_dir(folder).expect("a folder").map(|entry| entry.expect("an entry").path());
        paths
            .filter(|it| it.is_dir() || it.extension().is_some_and(|it| it == "rs"))
            .flat_map(|it| read(&it))
            .collect()
    }

    pub(super) fn new(module: Vec<String>, mut text: &str) -> Self {
        let mut tokens = Vec::new();
        while !text.is_empty() {
            let through = |end: &str| text.find(end).map_or(text.len(), |at| at + end.len());
            let skipped = match text.as_bytes() {
                [b'/', b'/', ..] => through("\n"),
                [b'r', b'#', b'"', ..] => through("\"#"),
                [b'#', ..] if text.starts_with("#[cfg(test)]\nmod tests {") => through("\n}\n"),
                [b'"', ..] | [b'\'', b'\\', ..] | [b'\'', _, b'\'', ..] => literal_bytes(text.as_bytes()),
                _ => text.len() - text.trim_start().len(),
            };
            if skipped > 0 {
                text = &text[skipped..];
                continue;
            }
            let word = text.find(|it: char| !it.is_alphanumeric() && it != '_').unwrap_or(text.len());
            let (token, rest) =
                text.split_at(if text.starts_with("::") { 2 } else { word.max(text.ceil_char_boundary(1)) });
            tokens.push(token.to_owned());
            text = rest;
        }
        Self { module, tokens }
    }

    /// Each begins at the crate's root.
    pub(super) fn paths(&self) -> Vec<Vec<String>> {
        let mut paths = Vec::new();
        let mut rest = &self.tokens[..];
        while let [first, second, ..] = rest {
            rest = match (&**first, &**second) {
                ("crate" | "super", "::") => expand(rest, self.module.clone(), &mut paths),
                ("use", _) if self.module.is_empty() => expand(&rest[1..], Vec::new(), &mut paths),
                _ => &rest[1..],
            };
        }
        paths
    }

    /// The names in the heads of `impl` blocks that implement no trait.
    pub(super) fn extended_types(&self) -> Vec<&str> {
        let heads = self.tokens.split(|it| ["{", "}", ";", "]"].contains(&&**it));
        let inherent =
            heads.filter(|it| it.first().is_some_and(|it| it == "impl") && !it.iter().any(|it| it == "for"));
        let outside_generics = inherent.flat_map(|head| {
            let mut depth = 0;
            head.iter().take_while(|it| *it != "where").filter(move |it| {
                depth += i32::from(*it == "<") - i32::from(*it == ">");
                depth == 0
            })
        });
        outside_generics.map(String::as_str).collect()
    }
}

fn literal_bytes(text: &[u8]) -> usize {
    let mut at = 1;
    while text[at] != text[0] {
        at += if text[at] == b'\\' { 2 } else { 1 };
    }
    at + 1
}

/// Adds the paths of the `use` tree at the start of `tokens`, and returns the rest.
fn expand<'a>(mut tokens: &'a [String], mut path: Vec<String>, paths: &mut Vec<Vec<String>>) -> &'a [String] {
    match &*tokens[0] {
        "{" => {
            while tokens[0] != "}" {
                tokens =
                    if tokens[1] == "}" { &tokens[1..] } else { expand(&tokens[1..], path.clone(), paths) };
            }
            return &tokens[1..];
        }
        "crate" => path.clear(),
        "super" => _ = path.pop(),
        "self" | "<" => {}
        name => path.push(name.to_owned()),
    }
    if tokens[1] == "::" {
        return expand(&tokens[2..], path, paths);
    }
    paths.push(path);
    &tokens[if tokens[1] == "as" { 3 } else { 1 }..]
}
