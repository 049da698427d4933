//! Every link in a Markdown file, and every mention of a page in code, messages, help texts and alerts, leads somewhere.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use regex::Regex;

use super::{blocks, page, root};

/// The files below `folder`, without build output and version control.
fn files(folder: &Path) -> Vec<PathBuf> {
    const SKIPPED: [&str; 4] = ["target", ".git", "node_modules", "alluvium-data"];

    let mut found = Vec::new();
    for entry in fs::read_dir(folder).expect("a directory") {
        let entry = entry.expect("an entry");
        let kind = entry.file_type().expect("its type");
        if kind.is_file() {
            found.push(entry.path());
        } else if kind.is_dir() && !SKIPPED.iter().any(|name| entry.file_name() == *name) {
            found.extend(files(&entry.path()));
        }
    }
    found
}

fn is_markdown(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "md")
}

fn book() -> PathBuf {
    root().join("deploy/manual")
}

/// The lines outside code blocks.
fn prose(text: &str) -> Vec<&str> {
    let mut is_code = false;
    let mut lines = Vec::new();
    for line in text.lines() {
        if line.trim_start().starts_with("```") {
            is_code = !is_code;
        } else if !is_code {
            lines.push(line);
        }
    }
    lines
}

/// The anchors of a page's headings, as both mdBook and the git hosts derive them.
fn anchors(text: &str) -> Vec<String> {
    let mut anchors = Vec::new();
    for line in prose(text) {
        let Some(title) =
            line.strip_prefix('#').and_then(|rest| rest.trim_start_matches('#').strip_prefix(' '))
        else {
            continue;
        };
        let kept =
            title.chars().filter(|character| character.is_alphanumeric() || " -_".contains(*character));
        anchors.push(kept.collect::<String>().to_lowercase().replace(' ', "-"));
    }
    anchors
}

/// The targets of a page's links and images, except those on the web.
fn links(text: &str) -> Vec<String> {
    let code_or_link = Regex::new(r"`[^`\n]*`|\]\(([^)\s]+)\)").expect("a pattern");
    let prose = prose(text).join("\n");
    let targets =
        code_or_link.captures_iter(&prose).filter_map(|found| Some(found.get(1)?.as_str().to_owned()));
    targets.filter(|target| !target.starts_with("https://") && !target.starts_with("http://")).collect()
}

/// Returns the file that `link`, such as `../start.md#replay`, leads to from the file `from`.
fn follow(from: &Path, link: &str) -> Result<PathBuf, &'static str> {
    let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if path.is_empty() { from.to_owned() } else { from.with_file_name(path) };
    let target = target.canonicalize().map_err(|_| "no such file")?;

    if !anchor.is_empty() {
        let text = fs::read_to_string(&target).map_err(|_| "not a page")?;
        if !anchors(&text).iter().any(|known| known == anchor) {
            return Err("no such heading");
        }
    }
    Ok(target)
}

#[test]
fn a_missing_file_or_heading_is_found() {
    let folder = tempfile::tempdir().expect("a directory");
    let from = folder.path().join("a.md");
    let text = "# Stop `a` node, now\n[x](#stop-a-node-now) `[y](code)` [z](b.md)\n```sh\n# comment [w](c.md)\n```\n";
    fs::write(&from, text).expect("writing");

    assert_eq!(links(text), ["#stop-a-node-now", "b.md"]);
    assert!(follow(&from, "a.md#stop-a-node-now").is_ok());
    assert_eq!(follow(&from, "#comment-wcmd"), Err("no such heading"));
    assert_eq!(follow(&from, "b.md"), Err("no such file"));
}

#[test]
fn every_link_leads_somewhere() {
    let book = book().canonicalize().expect("the book");

    let mut broken = Vec::new();
    for file in files(&root()).iter().filter(|file| is_markdown(file)) {
        let is_in_book = file.canonicalize().expect("a file").starts_with(&book);
        for link in links(&fs::read_to_string(file).expect("UTF-8")) {
            let problem = match follow(file, &link) {
                Err(problem) => problem,
                Ok(target) if is_in_book && !target.starts_with(&book) => {
                    "the site and the packages have only the book"
                }
                Ok(_) => continue,
            };
            broken.push(format!("{}: {link}: {problem}", file.display()));
        }
    }
    assert!(broken.is_empty(), "{}", broken.join("\n"));
}

/// Text for users names a page as `manual/...`, where the packages put it. Comments name it from the repository's root.
#[test]
fn every_page_that_code_or_an_alert_names_exists() {
    let mention = Regex::new(r"[\w./-]*(manual/[\w/-]+|[A-Z]{3,})\.md\b(#[\w-]+)?").expect("a pattern");

    let mut mentions = 0;
    let mut broken = Vec::new();
    for file in files(&root()).iter().filter(|file| !is_markdown(file)) {
        let Ok(text) = fs::read_to_string(file) else { continue };
        if !text.contains(".md") {
            continue;
        }

        for found in mention.find_iter(&text).map(|found| found.as_str()) {
            mentions += 1;
            let result = match found.split_once("manual/") {
                Some((_, name)) => follow(&book().join("SUMMARY.md"), name).map(drop),
                None if found.ends_with("README.md") || found.ends_with("SUMMARY.md") => Ok(()),
                None => Err("not a page of the manual"),
            };
            if let Err(problem) = result {
                broken.push(format!("{}: {found}: {problem}", file.display()));
            }
        }
    }
    assert!(mentions > 50, "the alerts and sources were not read");
    assert!(broken.is_empty(), "{}", broken.join("\n"));
}

#[test]
fn every_page_is_in_the_summary_and_renders_alike_everywhere() {
    let listed: BTreeSet<PathBuf> = links(&page("SUMMARY.md")).iter().map(|link| book().join(link)).collect();

    let mut problems = Vec::new();
    for file in files(&book()).iter().filter(|file| is_markdown(file) && !file.ends_with("SUMMARY.md")) {
        let text = fs::read_to_string(file).expect("UTF-8");
        let anchors = anchors(&text);
        let distinct: BTreeSet<&String> = anchors.iter().collect();

        for (has_problem, problem) in [
            (!listed.contains(file), "SUMMARY.md does not list it"),
            (distinct.len() < anchors.len(), "two headings have the same anchor"),
            (blocks(&text).iter().any(|block| block.language.is_empty()), "a code block names no language"),
        ] {
            if has_problem {
                problems.push(format!("{}: {problem}", file.display()));
            }
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}
