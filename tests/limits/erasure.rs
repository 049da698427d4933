//! Deleted records are erased from every file, including the WAL.

use std::{fs, path::Path};

use super::run_ok;
use crate::support::{broker::Broker, wait::eventually};

fn is_in(folder: &Path, text: &str) -> bool {
    let mut paths = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.any(|path| {
        is_in(&path, text)
            || fs::read(&path).is_ok_and(|bytes| String::from_utf8_lossy(&bytes).contains(text))
    })
}

#[test]
fn compaction_retention_and_deletion_erase() {
    let data = tempfile::tempdir().expect("a data directory");
    let settings = [
        "wal.file.bytes=1048576",
        "wal.wipe.interval.ms=300",
        "log.cleaner.backoff.ms=200",
        "log.retention.check.interval.ms=200",
    ];
    let settings = settings.map(|it| format!("--set={it}"));
    let arguments = settings.each_ref().map(String::as_str);
    let mut broker = Broker::on(data.path(), &arguments);
    run_ok(&broker, "topic create compacted -c cleanup.policy=compact -c max.compaction.lag.ms=100", "");
    run_ok(&broker, "topic create expired deleted kept gone", "");
    for topic in ["compacted", "expired", "deleted", "kept"] {
        run_ok(&broker, &format!("produce {topic} -k k secret-{topic}"), "");
    }
    run_ok(&broker, "topic config set expired retention.ms=1", "");
    run_ok(&broker, "topic delete deleted --yes", "");
    eventually("no file contains the values", || {
        run_ok(&broker, "produce compacted -k k newer", "");
        ["compacted", "expired", "deleted"]
            .iter()
            .all(|topic| !is_in(data.path(), &format!("secret-{topic}")))
    });
    run_ok(&broker, "produce kept last", "");
    broker.kill();
    let mut broker = Broker::on(data.path(), &arguments[..1]);
    assert_eq!(run_ok(&broker, "consume kept -e -f%v,", ""), "secret-kept,last,");
    run_ok(&broker, "produce gone secret-gone", "");
    run_ok(&broker, "topic delete gone --yes", "");
    broker.terminate();
    assert!(
        broker.wait().success() && !is_in(data.path(), "secret-gone"),
        "a clean shutdown also erases the records"
    );
}
