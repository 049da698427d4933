//! An operator's commands, and the files that they must leave alone.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use serde_json::Value;

use super::harness::{Tiered, entries};
use crate::{
    mirrors::site::{Node, Site},
    support::wait::poll,
};

/// With this setting, only `tier flush` uploads records.
pub(super) const MANUAL_UPLOADS: &str = "remote.log.upload.interval.ms=3600000";

#[track_caller]
pub(super) fn fails(site: &Site, line: &str, code: i32, words: &str) {
    let ran = site.run(line);
    assert!(
        ran.code == Some(code) && ran.stderr.contains(words),
        "{line}: {:?} {}{}",
        ran.code,
        ran.stdout,
        ran.stderr
    );
}

/// A command's first row for a topic, whatever its exit code is.
#[track_caller]
pub(super) fn row(site: &Site, line: &str, topic: &str) -> Value {
    let ran = site.run(&format!("{line} -O json"));
    let document: Value = serde_json::from_str(&ran.stdout).unwrap_or_default();
    let found = document["data"].as_array().and_then(|rows| rows.iter().find(|it| it["topic"] == topic));
    let Some(found) = found else { panic!("{line}: no {topic} in {}{}", ran.stdout, ran.stderr) };
    found.clone()
}

#[track_caller]
pub(super) fn wait_for_state(site: &Site, topic: &str, state: &str) {
    let status = || row(site, "tier status", topic);
    assert!(poll(|| Some(status()).filter(|it| it["state"] == state)).is_some(), "not {state}: {}", status());
}

pub(super) fn restore_command(tiered: &Tiered, data: &Path) -> String {
    format!("restore --from {} --data-dir {} --set wal.file.bytes=4194304", tiered.url(), data.display())
}

/// Commands that open a data directory contact no broker, but their `--brokers` must not be empty.
pub(super) fn offline(tiered: &Tiered) -> Site {
    Site::at(&tiered.cluster.bootstrap[0])
}

pub(super) fn start_restored(tiered: &Tiered, data: PathBuf) -> Node {
    let settings = tiered.arguments.iter().filter_map(|it| it.strip_prefix("--set="));
    let settings = Vec::from_iter(settings.filter(|it| !it.starts_with("http.listen")));
    Node::start_with(Some(data), "", &settings)
}

/// Restores a clone, and starts it with the settings of the original.
#[track_caller]
pub(super) fn start_clone(tiered: &Tiered, name: &str) -> Node {
    let data = tiered.folder.path().join(name);
    offline(tiered).ok(&restore_command(tiered, &data));
    start_restored(tiered, data)
}

/// The contents of all files below a directory that nothing writes to.
pub(super) fn files(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for path in entries(directory) {
        if path.is_dir() {
            found.append(&mut files(&path));
        } else {
            found.insert(path.clone(), fs::read(path).expect("a file"));
        }
    }
    found
}
