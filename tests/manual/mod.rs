//! The manual in `deploy/manual`: its links, its generated pages, the tutorial and the programs of the guides.

mod links;
mod programs;
mod reference;
mod tutorial;

use std::{
    fs,
    path::{Path, PathBuf},
};

/// The repository's root directory.
fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the workspace").to_owned()
}

/// The text of a page, such as `guides/java.md`.
pub(crate) fn page(name: &str) -> String {
    fs::read_to_string(root().join("deploy/manual").join(name)).expect(name)
}

/// A fenced code block.
pub(crate) struct Block {
    pub(crate) language: String,
    /// Without the indentation of a list item.
    pub(crate) code: String,
}

pub(crate) fn blocks(page: &str) -> Vec<Block> {
    let mut blocks = Vec::new();
    let mut lines = page.lines();
    while let Some(line) = lines.next() {
        let Some(language) = line.trim_start().strip_prefix("```") else { continue };
        let indentation = &line[..line.len() - line.trim_start().len()];

        let mut code = String::new();
        for line in lines.by_ref().take_while(|line| line.trim() != "```") {
            code.push_str(line.strip_prefix(indentation).unwrap_or(line));
            code.push('\n');
        }
        blocks.push(Block { language: language.to_owned(), code });
    }
    blocks
}

/// A page's shell blocks as one script, without the templates.
pub(crate) fn script(page: &str) -> String {
    let is_runnable = |block: &Block| block.language == "sh" && !block.code.starts_with("# Template");
    blocks(page).into_iter().filter(is_runnable).map(|block| block.code).collect()
}
