//! Tests of `alluvium doctor`, which checks and repairs a stopped broker's data directory.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    time::Duration,
};

use serde_json::Value;

use super::{connect, files, fill, read, stop, values};
use crate::support::{
    broker::{Broker, client_command},
    peer,
    wait::eventually,
};

/// Small segments, so that a partition has several, and small WAL files.
const SMALL: [&str; 4] = ["--set", "log.segment.bytes=1048576", "--set", "wal.file.bytes=4194304"];

pub(super) fn command(data: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_alluvium"));
    command
        .args(["doctor", "--data-dir"])
        .arg(data)
        .args(arguments)
        .env("HOME", env!("CARGO_TARGET_TMPDIR"))
        .stdin(Stdio::null());
    command
}

/// Runs `alluvium doctor`. Returns its exit status and JSON output.
fn doctor(data: &Path, arguments: &[&str]) -> (Option<i32>, Value) {
    let Output { status, stdout, stderr } =
        command(data, &[&["-O", "json"], arguments].concat()).output().expect("running it");
    let document = serde_json::from_slice(&stdout)
        .unwrap_or_else(|error| panic!("{error}: {}", String::from_utf8_lossy(&stderr)));
    (status.code(), document)
}

/// A partition's row in the doctor's report.
fn row<'a>(document: &'a Value, partition: &str) -> &'a Value {
    let rows = document["data"].as_array().expect("rows");
    let row = rows.iter().find(|row| row["path"].as_str().is_some_and(|path| path.ends_with(partition)));
    row.unwrap_or_else(|| panic!("no {partition} in {document}"))
}

/// Reads every file under a directory, recursively.
pub(super) fn contents(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut contents = BTreeMap::new();
    for entry in fs::read_dir(folder).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            contents.extend(self::contents(&path));
        } else {
            contents.insert(path.clone(), fs::read(&path).expect("a file"));
        }
    }
    contents
}

/// Consumes a topic from its earliest offset and returns the values.
fn consumed(broker: &Broker, topic: &str) -> Vec<String> {
    let output = client_command()
        .args(["consume", topic, "-o", "start", "-e", "--jsonl", "--brokers", &broker.bootstrap])
        .env("HOME", env!("CARGO_TARGET_TMPDIR"))
        .output()
        .expect("consuming");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let lines = String::from_utf8(output.stdout).expect("text");
    let value = |line: &str| -> Value { serde_json::from_str::<Value>(line).expect("JSON")["value"].take() };
    lines.lines().map(|line| value(line).as_str().expect("text").to_owned()).collect()
}

/// For each kind of damage, a repair restores every intact record at its original offset. Nothing changes without
/// `--repair` and confirmation.
#[test]
fn repair_restores_all_intact_records() {
    let data = tempfile::tempdir().expect("a data directory");
    let broker = Broker::on(data.path(), &SMALL);
    for topic in ["whole", "cut", "rotten", "removed"] {
        fill(&broker, topic, 30_000, 500);
    }
    stop(broker);
    let before = contents(data.path());
    let (code, document) = doctor(data.path(), &[]);
    assert_eq!((code, document["errors"].as_array().map(Vec::len)), (Some(0), Some(0)), "{document}");
    assert!(before == contents(data.path()), "doctor modified a file");

    let open = |file: &Path| fs::OpenOptions::new().read(true).write(true).open(file).expect("opening it");
    let cut = files(data.path(), "cut-0", "log").pop().expect("a segment");
    open(&cut).set_len(fs::metadata(&cut).expect("its length").len() - 10).expect("truncating the file");
    open(&files(data.path(), "rotten-0", "log")[1])
        .write_all_at(b"rotten", 100_000)
        .expect("corrupting the file");
    let removed = files(data.path(), "removed-0", "log");
    assert!(removed.len() > 3, "the test needs several segments");
    fs::remove_file(&removed[0]).expect("freeing disk space");
    fs::remove_file(&removed[2]).expect("freeing disk space");

    let before = contents(data.path());
    let (code, document) = doctor(data.path(), &[]);
    assert_eq!(code, Some(6), "{document}");
    assert_eq!(row(&document, "whole-0")["state"], "whole");
    let mut lost = BTreeMap::new();
    for topic in ["cut", "rotten", "removed"] {
        let row = row(&document, &format!("{topic}-0"));
        assert_eq!(row["state"], "damaged");
        lost.insert(topic, row["lost_records"].as_i64().expect("a number"));
    }
    assert_eq!((lost["cut"], lost["rotten"]), (500, 500));
    assert_eq!(command(data.path(), &["--repair"]).output().expect("running it").status.code(), Some(2));
    assert!(before == contents(data.path()), "doctor modified a file");

    let (code, document) = doctor(data.path(), &["--repair", "--yes"]);
    assert_eq!(code, Some(0), "{document}");
    assert_eq!(doctor(data.path(), &[]).0, Some(0));
    let broker = Broker::on(data.path(), &SMALL);
    assert_eq!(read(&broker, "whole"), values("whole", 0..30_000));
    for (topic, lost) in lost {
        let left = consumed(&broker, topic);
        assert_eq!(left.len() as i64, 30_000 - lost, "{topic}");
        let all = values(topic, 0..30_000);
        let mut expected = all.iter();
        assert!(left.iter().all(|value| expected.any(|one| one == value)), "{topic}: in order, unchanged");
        let batch = peer::batch(&values(topic, 30_000..30_010));
        assert_eq!(
            peer::produce(&mut connect(&broker), topic, 0, batch).expect("a response"),
            (0, 30_000),
            "no offset is reused"
        );
    }
    stop(broker);
    assert_eq!(doctor(data.path(), &[]).0, Some(0));
}

/// Repairs a directory whose WAL was deleted. After a clean shutdown nothing is lost. After kill -9, all records that
/// reached the segments survive, even in topics created since the last checkpoint. Groups keep their offsets.
#[test]
fn repair_recreates_a_missing_wal() {
    for clean in [true, false] {
        let data = tempfile::tempdir().expect("a data directory");
        let mut broker = Broker::on(data.path(), &SMALL);
        fill(&broker, "kept", 5_000, 500);
        let mut connection = connect(&broker);
        eventually("the offset is committed", || {
            peer::find_coordinator(&mut connection, "group").expect("a response") == 0
                && peer::commit(&mut connection, "group", "kept", 77).expect("a response") == 0
        });
        if clean {
            stop(broker);
        } else {
            broker.kill();
        }
        fs::remove_dir_all(data.path().join("wal")).expect("removing it");
        assert_eq!(doctor(data.path(), &[]).0, Some(6), "clean: {clean}");
        let (code, document) = doctor(data.path(), &["--repair", "--yes"]);
        assert_eq!(code, Some(0), "clean: {clean}: {document}");
        let broker = Broker::on(data.path(), &SMALL);
        assert_eq!(read(&broker, "kept"), values("kept", 0..5_000), "clean: {clean}");
        let mut connection = connect(&broker);
        eventually("the coordinator has loaded", || {
            peer::committed(&mut connection, "group", "kept").expect("a response") == (0, 77)
        });
    }
}

/// A repair that is killed midway can be rerun, with the same result as an uninterrupted one.
#[test]
#[ignore = ".ci/run long"]
fn a_repair_that_was_killed_is_repeated() {
    let data = tempfile::tempdir().expect("a data directory");
    let broker = Broker::on(data.path(), &SMALL);
    fill(&broker, "rotten", 30_000, 500);
    stop(broker);
    for file in files(data.path(), "rotten-0", "log") {
        let file = fs::OpenOptions::new().write(true).open(file).expect("opening it");
        file.write_all_at(b"rotten", 200_000).expect("corrupting the file");
    }
    fs::remove_dir_all(data.path().join("wal")).expect("removing it");
    let lost = row(&doctor(data.path(), &[]).1, "rotten-0")["lost_records"].as_i64().expect("a number");
    for milliseconds in [20, 40, 60, 80, 100, 130, 160, 200, 250] {
        let mut child = command(data.path(), &["--repair", "--yes"])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("running it");
        std::thread::sleep(Duration::from_millis(milliseconds));
        drop(child.kill());
        drop(child.wait());
    }
    let (code, document) = doctor(data.path(), &["--repair", "--yes"]);
    assert_eq!(code, Some(0), "{document}");
    let broker = Broker::on(data.path(), &SMALL);
    assert_eq!(consumed(&broker, "rotten").len() as i64, 30_000 - lost);
}

/// `doctor` does not touch a running broker's directory, or one that is not a data directory.
#[test]
fn only_a_stopped_broker_is_examined() {
    let data = tempfile::tempdir().expect("a data directory");
    assert_eq!(doctor(data.path(), &[]).0, Some(2));
    assert_eq!(fs::read_dir(data.path()).expect("a directory").count(), 0);
    let _broker = Broker::on(data.path(), &SMALL);
    let (code, document) = doctor(data.path(), &["--repair", "--yes"]);
    assert_eq!(code, Some(1));
    assert!(
        document["errors"][0]["message"].as_str().is_some_and(|reason| reason.contains("in use")),
        "{document}"
    );
}

/// After a bit flip in a topic's metadata record, startup fails without deleting anything, and a repair restores the
/// topic. Without the checksum check, startup would delete the topic's files.
#[test]
fn a_topic_survives_corrupt_metadata() {
    let data = tempfile::tempdir().expect("a data directory");
    let broker = Broker::on(data.path(), &SMALL);
    for topic in ["rotten", "later"] {
        fill(&broker, topic, 100, 10);
    }
    stop(broker);
    let log = files(data.path(), "__cluster_metadata-0", "log").pop().expect("a segment");
    let mut bytes = fs::read(&log).expect("a segment");
    let name = bytes.windows(6).position(|part| part == b"rotten").expect("the topic's record");
    // Flip a bit in the last byte of the first replica's ID, which follows the topic name and ID.
    bytes[name + 6 + 16 + 7] ^= 2;
    fs::write(&log, bytes).expect("corrupting the file");
    let path = data.path().to_str().expect("UTF-8");
    let rejected = Broker::try_start(&["--data-dir", path]).err().expect("the broker started unexpectedly");
    assert!(
        rejected.log.contains("metadata") && rejected.log.contains("alluvium doctor"),
        "{}",
        rejected.log
    );
    let (code, document) = doctor(data.path(), &["--repair", "--yes"]);
    assert_eq!(code, Some(0), "{document}");
    let broker = Broker::on(data.path(), &SMALL);
    for topic in ["rotten", "later"] {
        assert_eq!(read(&broker, topic), values(topic, 0..100));
    }
    stop(broker);
    let broker = Broker::on(data.path(), &SMALL);
    assert_eq!(read(&broker, "rotten"), values("rotten", 0..100), "also after a restart");
}

/// A segment file is cut short, but the records acknowledged after the last checkpoint are still in the WAL.
/// `doctor --repair` restores those records, although data before them is missing. The repair works whether or not the
/// broker was first started on the damaged directory.
#[test]
fn repair_restores_wal_records_of_a_truncated_partition() {
    for starts in [0, 1] {
        let data = tempfile::tempdir().expect("a data directory");
        let broker = Broker::on(data.path(), &SMALL);
        fill(&broker, "cut", 1_000, 100);
        stop(broker);
        let mut broker = Broker::on(data.path(), &SMALL);
        let batch = peer::batch(&values("cut", 1_000..1_100));
        assert_eq!(peer::produce(&mut connect(&broker), "cut", 0, batch).expect("a response"), (0, 1_000));
        broker.kill();
        let segment = files(data.path(), "cut-0", "log").pop().expect("a segment");
        fs::OpenOptions::new()
            .write(true)
            .open(segment)
            .and_then(|it| it.set_len(50_000))
            .expect("truncating the file");
        for _ in 0..starts {
            stop(Broker::on(data.path(), &SMALL));
        }
        let lost = row(&doctor(data.path(), &[]).1, "cut-0")["lost_records"].as_i64().expect("a number");
        let (code, document) = doctor(data.path(), &["--repair", "--yes"]);
        assert_eq!(code, Some(0), "{document}");
        let left = consumed(&Broker::on(data.path(), &SMALL), "cut");
        assert_eq!(left.len() as i64, 1_100 - lost, "after {starts} starts");
        assert!(left.len() > 100 && left.ends_with(&values("cut", 1_000..1_100)), "after {starts} starts");
    }
}

/// After root runs `doctor --repair`, a broker running as the data directory's non-root owner can still open the
/// directory.
#[test]
#[ignore = ".ci/run system"]
fn repair_preserves_file_ownership() {
    assert!(rustix::process::geteuid().is_root(), "this test needs root");
    let data = tempfile::tempdir().expect("a data directory");
    let broker = Broker::on(data.path(), &SMALL);
    fill(&broker, "kept", 100, 10);
    stop(broker);
    fs::remove_dir_all(data.path().join("wal")).expect("removing it");
    let owned = Command::new("chown").args(["-R", "65534:65534"]).arg(data.path()).status();
    assert!(owned.is_ok_and(|status| status.success()), "chown");
    assert_eq!(doctor(data.path(), &["--repair", "--yes"]).0, Some(0));
    assert_eq!(read(&Broker::on_as_nobody(data.path()), "kept"), values("kept", 0..100));
}

/// After a power cut, segments lack data that startup replays from the WAL. `doctor` must not report that as damage.
/// `ALLUVIUM_CRASH_ROUNDS` sets the number of power cuts.
#[test]
#[ignore = ".ci/run long"]
fn recoverable_crash_states_are_not_damage() {
    let rounds = std::env::var("ALLUVIUM_CRASH_ROUNDS").map_or(30, |it| it.parse().expect("a number"));
    for seeds in Vec::from_iter(1..=rounds).chunks(10) {
        let data = tempfile::tempdir().expect("a directory");
        let mut last: Option<String> = None;
        for seed in seeds {
            let cuts = format!("--simulate-power-cuts=seed={seed}");
            let mut broker = Broker::on(data.path(), &[&SMALL[..], &[&cuts]].concat());
            if let Some(topic) = &last {
                assert_eq!(read(&broker, topic), values(topic, 0..200), "seed {seed}");
            }
            fill(&broker, last.insert(format!("t{seed}")), 200, 20);
            broker.kill();
            let (code, found) = doctor(data.path(), &[]);
            assert_eq!(code, Some(0), "seed {seed}: {found}");
        }
    }
}
