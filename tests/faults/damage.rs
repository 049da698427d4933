//! Damaged, missing, foreign and left-over files in the data directory.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::{FileExt, PermissionsExt},
    path::{Path, PathBuf},
    process::Command,
};

use kafka_protocol::{
    messages::{
        BrokerId, DeleteTopicsRequest, MetadataRequest, TopicName, metadata_request::MetadataRequestTopic,
    },
    protocol::StrBytes,
    records::RecordBatchDecoder,
};

use super::{connect, files, fill, read, stop, values};
use crate::support::{
    broker::{Broker, StartFailure, http_get},
    peer::{self, Connection},
    wait::eventually,
};

/// Small segments, so that a partition has several.
const SEGMENTS: [&str; 2] = ["--set", "log.segment.bytes=1048576"];

/// Indexes that are truncated, garbled, emptied or deleted while the broker is down are rebuilt. Lookups by offset and
/// timestamp are unchanged.
#[test]
fn damaged_indexes_are_rebuilt() {
    let data = tempfile::tempdir().expect("a data directory");
    let broker = Broker::on(data.path(), &SEGMENTS);
    fill(&broker, "indexed", 30_000, 500);
    stop(broker);
    for extension in ["index", "timeindex"] {
        for (number, file) in files(data.path(), "indexed-0", extension).iter().enumerate() {
            let length = fs::metadata(file).expect("its length").len();
            let open = || fs::OpenOptions::new().write(true).open(file).expect("opening it");
            match number % 4 {
                0 => fs::remove_file(file).expect("deleting"),
                1 => open().set_len(length / 2 + 3).expect("cutting"),
                2 => open().write_all_at(&vec![0xa5; length as usize], 0).expect("garbling"),
                _ => open().set_len(0).expect("emptying"),
            }
        }
    }
    assert!(files(data.path(), "indexed-0", "log").len() > 3, "the test needs several segments");
    let broker = Broker::on(data.path(), &SEGMENTS);
    assert_eq!(read(&broker, "indexed"), values("indexed", 0..30_000));
    let mut connection = connect(&broker);
    for offset in [0_i64, 1, 499, 500, 12_345, 29_999] {
        let fetched = peer::fetch(&mut connection, "indexed", 0, offset, 0).expect("a fetch");
        assert_eq!(fetched.records[0].0, offset);
    }
}

/// Left-over temporary files, half-written snapshots and files of other programs neither stop a start nor change what is read.
#[test]
fn stale_files_are_harmless() {
    let data = tempfile::tempdir().expect("a data directory");
    let broker = Broker::on(data.path(), &[]);
    fill(&broker, "stale", 1000, 100);
    stop(broker);
    let partition = data.path().join("stale-0");
    for name in ["checkpoint.tmp", "meta.toml.tmp", "notes.txt"] {
        fs::write(data.path().join(name), b"left over").expect("writing");
    }
    for name in
        ["00000000000000000500.snapshot", "00000000000000000000.index.tmp", "leader-epoch-checkpoint.tmp"]
    {
        fs::write(partition.join(name), b"half").expect("writing");
    }
    fs::create_dir(data.path().join("gone-0.0123456789abcdef0123456789abcdef-delete")).expect("a directory");
    let broker = Broker::on(data.path(), &[]);
    assert_eq!(read(&broker, "stale"), values("stale", 0..1000));
    assert!(data.path().join("notes.txt").exists(), "foreign files are not modified");
}

/// An unknown partition directory, such as one a user copied in, is moved aside intact. The log and the health check
/// give its new path. Other files are not moved.
#[test]
fn unknown_partition_directories_are_preserved() {
    let data = tempfile::tempdir().expect("a data directory");
    stop(Broker::on(data.path(), &SMALL_WAL));
    let write = |path: &str, bytes: &[u8]| {
        let path = data.path().join(path);
        fs::create_dir_all(path.parent().expect("a directory")).expect("a directory");
        fs::write(path, bytes).expect("writing");
    };
    write("copied-0/00000000000000000000.log", b"records");
    write("photos-2024/holiday.jpg", b"sun");
    write("draft.tmp", b"words");
    write("begun-0/partition.metadata", b"version: 0");
    for code in [0, 36] {
        let broker = Broker::on(data.path(), &SMALL_WAL);
        let health = http_get(&broker.admin, "/healthz");
        assert!(
            health.starts_with("HTTP/1.1 503") && health.contains("unclaimed holds copied-0"),
            "{health}"
        );
        assert_eq!(peer::create_topic(&mut connect(&broker), "copied", 1).expect("a response"), code);
        assert_eq!(read(&broker, "copied"), values("copied", 0..0));
        stop(broker);
    }
    let found = |path: &str| fs::read(data.path().join(path)).ok();
    assert_eq!(found("unclaimed/copied-0/00000000000000000000.log").as_deref(), Some(&b"records"[..]));
    assert_eq!(found("photos-2024/holiday.jpg").as_deref(), Some(&b"sun"[..]));
    assert_eq!(found("draft.tmp").as_deref(), Some(&b"words"[..]));
    assert!(!data.path().join("begun-0").exists(), "leftovers without records are ignored");
    fs::remove_dir_all(data.path().join("unclaimed")).expect("moving it aside");
    let broker = Broker::on(data.path(), &SMALL_WAL);
    assert!(http_get(&broker.admin, "/healthz").starts_with("HTTP/1.1 200"));
}

/// An unreadable directory takes only that partition offline, and Metadata lists the replica as offline. Clients too
/// old for KAFKA_STORAGE_ERROR get NOT_LEADER_OR_FOLLOWER. If the test runs as root, the broker runs as another user.
#[test]
fn an_unreadable_partition_is_offline_alone() {
    let data = tempfile::tempdir().expect("a data directory");
    let broker = Broker::on(data.path(), &[]);
    fill(&broker, "good", 100, 10);
    fill(&broker, "barred", 100, 10);
    stop(broker);
    let unreadable = data.path().join("barred-0");
    let mode = |mode| fs::set_permissions(&unreadable, fs::Permissions::from_mode(mode)).expect("chmod");
    let broker = if rustix::process::geteuid().is_root() {
        let owned = Command::new("chown").args(["-R", "65534:65534"]).arg(data.path()).status();
        assert!(owned.is_ok_and(|status| status.success()), "chown");
        mode(0o000);
        Broker::on_as_nobody(data.path())
    } else {
        mode(0o000);
        Broker::on(data.path(), &[])
    };
    assert_eq!(read(&broker, "good"), values("good", 0..100));
    for (version, code) in [(4, 6), (5, 6), (6, 56), (11, 56)] {
        let fetched = peer::fetch_in_version(&mut connect(&broker), version, "barred", 0, 0, 0);
        assert_eq!(fetched.expect("a response").error_code, code, "v{version}");
    }
    // The tuples are (error code, leader, ISR, offline replicas). Offline replicas were added in Metadata v5. The
    // replica list is always complete.
    let offline = |dead| (5, -1, vec![], dead);
    let serving = (0, 1, vec![1], vec![]);
    for (version, dead) in [(4, vec![]), (5, vec![1]), (12, vec![1])] {
        assert_eq!(placement(&broker, "barred", version), offline(dead), "v{version}");
        assert_eq!(placement(&broker, "good", version), serving, "v{version}");
    }
    assert!(broker.log().contains("barred-0"), "{}", broker.log());
    drop(broker);
    mode(0o755);
    let broker = Broker::on(data.path(), &[]);
    assert_eq!(read(&broker, "barred"), values("barred", 0..100), "nothing was lost");
    assert_eq!(placement(&broker, "barred", 12), serving);
}

/// What Metadata reports for partition 0, which has a single replica: (error code, leader, ISR, offline replicas).
fn placement(broker: &Broker, topic: &str, version: i16) -> (i16, i32, Vec<i32>, Vec<i32>) {
    let name = TopicName(StrBytes::from_string(topic.to_owned()));
    let wanted = MetadataRequestTopic::default().with_name(Some(name));
    let request = MetadataRequest::default().with_topics(Some(vec![wanted]));
    let response = connect(broker).call(&request, version).expect("a response");
    assert_eq!((response.topics[0].error_code, response.topics[0].partitions.len()), (0, 1));
    let partition = &response.topics[0].partitions[0];
    let numbers = |ids: &[BrokerId]| ids.iter().map(|id| id.0).collect();
    let replicas: Vec<i32> = numbers(&partition.replica_nodes);
    assert_eq!(replicas, [1], "the preferred leader stays");
    let (in_sync, offline) = (numbers(&partition.isr_nodes), numbers(&partition.offline_replicas));
    (partition.error_code, partition.leader_id.0, in_sync, offline)
}

/// Starts a broker that must fail with exit status 1. Returns its log.
fn rejected(data: &Path, arguments: &[&str]) -> String {
    let data = data.to_str().expect("UTF-8");
    match Broker::try_start(&[&["--data-dir", data], arguments, &SMALL_WAL].concat()) {
        Ok(_) => panic!("the broker started unexpectedly"),
        Err(StartFailure { log, code }) => {
            assert_eq!(code, Some(1), "{log}");
            log
        }
    }
}

/// Small WAL files, so that the data directory is quick to read.
const SMALL_WAL: [&str; 2] = ["--set", "wal.file.bytes=1048576"];

/// Reads every file under a directory, recursively.
fn contents(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut contents = BTreeMap::new();
    let mut folders = vec![folder.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).expect("a directory") {
            let path = entry.expect("an entry").path();
            if path.is_dir() {
                contents.insert(path.clone(), Vec::new());
                folders.push(path);
            } else {
                contents.insert(path.clone(), fs::read(&path).expect("a file"));
            }
        }
    }
    contents
}

/// Asserts that no file under a directory has changed.
fn assert_unchanged(folder: &Path, before: &BTreeMap<PathBuf, Vec<u8>>) {
    let after = contents(folder);
    assert_eq!(before.keys().collect::<Vec<_>>(), after.keys().collect::<Vec<_>>());
    for (path, bytes) in before {
        assert!(after[path] == *bytes, "{} has changed", path.display());
    }
}

/// Fetches two topics from offset 0 in one request. Returns the error code and record count of each.
fn fetch_both(connection: &mut Connection, topics: [&str; 2]) -> [(i16, usize); 2] {
    let mut request = peer::fetch_request(topics[0], 0, 0, 0);
    request.topics.extend(peer::fetch_request(topics[1], 0, 0, 0).topics);
    let response = connection.call(&request, 11).expect("a response");
    let found = |number: usize| {
        let data = &response.responses[number].partitions[0];
        let mut bytes = data.records.clone().unwrap_or_default();
        let sets = RecordBatchDecoder::decode_all(&mut bytes).expect("whole batches");
        (data.error_code, sets.iter().map(|set| set.records.len()).sum())
    };
    [found(0), found(1)]
}

/// Asserts that `/healthz` reports damaged files, and returns the response.
fn unhealthy(broker: &Broker) -> String {
    let health = http_get(&broker.admin, "/healthz");
    assert!(health.starts_with("HTTP/1.1 503") && health.contains("alluvium doctor --data-dir"), "{health}");
    health
}

/// The last segment is truncated, as by an interrupted copy. Startup takes that partition offline. The file's name
/// appears in the health check and in the broker's log output. Another partition in the same fetch is still served.
#[test]
fn a_shortened_segment_takes_its_partition_offline() {
    let data = tempfile::tempdir().expect("a data directory");
    let broker = Broker::on(data.path(), &[]);
    fill(&broker, "cut", 100, 10);
    fill(&broker, "whole", 100, 10);
    stop(broker);
    let segment = files(data.path(), "cut-0", "log").pop().expect("a segment");
    let bytes = fs::read(&segment).expect("a segment");
    fs::write(&segment, &bytes[..bytes.len() - 10]).expect("cutting");

    let broker = Broker::on(data.path(), &[]);
    let mut connection = connect(&broker);
    assert_eq!(fetch_both(&mut connection, ["cut", "whole"]), [(56, 0), (0, 100)]);
    let more = || peer::batch(&values("cut", 100..101));
    assert_eq!(peer::produce(&mut connection, "cut", 0, more()).expect("a response").0, 56);
    assert!(unhealthy(&broker).contains(&*segment.to_string_lossy()));
    assert!(broker.log().contains(&*segment.to_string_lossy()), "{}", broker.log());
    stop(broker);
    assert_eq!(
        fs::metadata(&segment).expect("a segment").len(),
        bytes.len() as u64 - 10,
        "nothing has changed"
    );

    fs::write(&segment, bytes).expect("restoring it");
    let broker = Broker::on(data.path(), &[]);
    assert_eq!(read(&broker, "cut"), values("cut", 0..100));
    assert_eq!(peer::produce(&mut connect(&broker), "cut", 0, more()).expect("a response"), (0, 100));
}

/// A segment is truncated while the broker runs. A fetch fails for that partition only, and the connection stays open.
/// Nothing more is appended to the damaged segment, and the broker logs the error once.
#[test]
fn truncating_a_live_segment_fails_only_its_partition() {
    let data = tempfile::tempdir().expect("a data directory");
    let broker = Broker::on(data.path(), &[]);
    fill(&broker, "cut", 4_000, 500);
    fill(&broker, "whole", 100, 10);
    let mut connection = connect(&broker);
    assert_eq!(fetch_both(&mut connection, ["cut", "whole"]), [(0, 4_000), (0, 100)]);
    let segment = files(data.path(), "cut-0", "log").pop().expect("a segment");
    let name = segment.to_string_lossy().into_owned();
    fs::OpenOptions::new().write(true).open(&segment).and_then(|it| it.set_len(30_000)).expect("cutting");
    for _ in 0..3 {
        assert_eq!(fetch_both(&mut connection, ["cut", "whole"]), [(56, 0), (0, 100)]);
    }
    assert!(unhealthy(&broker).contains(&name));
    let lines =
        |words: &str| broker.log().lines().filter(|it| it.contains(words) && it.contains(&name)).count();
    let batch = peer::batch(&values("cut", 4_000..4_001));
    // The produce request that discovers the damage gets NOT_LEADER_OR_FOLLOWER, like any request in flight when a
    // partition goes offline. Later requests get KAFKA_STORAGE_ERROR.
    let codes =
        [(); 2].map(|()| peer::produce(&mut connection, "cut", 0, batch.clone()).expect("a response").0);
    assert_eq!(codes, [6, 56]);
    assert_eq!(fs::metadata(&segment).expect("a segment").len(), 30_000, "nothing was written after the gap");
    // Wait, because the broker's log is collected by another thread.
    broker.wait_for_log("partition is offline");
    assert_eq!([lines("cannot be read"), lines("offline")], [1, 1], "{}", broker.log());
}

/// A bit flips in old records. The first fetch triggers a check of the segment. Afterwards only fetches of the corrupt
/// batch fail, and the log and the health check name the file.
#[test]
fn only_the_corrupt_batch_fails() {
    let data = tempfile::tempdir().expect("a data directory");
    let broker = Broker::on(data.path(), &[]);
    fill(&broker, "rotten", 4_000, 500);
    fill(&broker, "whole", 100, 10);
    stop(broker);
    let segment = files(data.path(), "rotten-0", "log").pop().expect("a segment");
    let file = fs::OpenOptions::new().read(true).write(true).open(&segment).expect("opening it");
    let middle = fs::metadata(&segment).expect("its length").len() / 2 + 10_000;
    file.write_all_at(b"rotten", middle).expect("corrupting the file");
    let broker = Broker::on(data.path(), &[]);
    let mut connection = connect(&broker);
    let code = |connection: &mut Connection, offset| {
        let request = peer::fetch_request("rotten", 0, offset, 0);
        connection.call(&request, 11).expect("a response").responses[0].partitions[0].error_code
    };
    assert_eq!(code(&mut connection, 0), 0);
    eventually("the check is done", || broker.log().contains("cannot be read"));
    let codes = [0, 500, 1000, 1500, 2000, 2500, 3000, 3500].map(|offset| code(&mut connection, offset));
    assert_eq!(codes.iter().filter(|code| **code == 56).count(), 1, "{codes:?}");
    assert_eq!(codes.iter().filter(|code| **code == 0).count(), 7, "{codes:?}");
    assert_eq!(read(&broker, "whole"), values("whole", 0..100));
    assert!(unhealthy(&broker).contains(&*segment.to_string_lossy()));
    assert_eq!(broker.log().matches("cannot be read").count(), 1, "{}", broker.log());
}

/// Only a bucket recovers by itself, so `consume` does not retry, even if it may not read the topic's settings.
#[test]
#[ignore = ".ci/run cluster"]
fn consume_does_not_wait_for_a_failed_disk() {
    let data = tempfile::tempdir().expect("a data directory");
    let arguments =
        ["--set=authorizer.class.name=StandardAuthorizer", "--set=allow.everyone.if.no.acl.found=true"];
    let broker = Broker::on(data.path(), &arguments);
    fill(&broker, "cut", 4_000, 500);
    let site = crate::mirrors::site::Site::at(&broker.bootstrap);
    site.ok("acl create ANONYMOUS read topic:cut");
    site.ok("consume cut --exit");
    let segment = files(data.path(), "cut-0", "log").pop().expect("a segment");
    fs::OpenOptions::new().write(true).open(&segment).and_then(|it| it.set_len(30_000)).expect("cutting");
    let ran = site.run("consume cut --exit");
    assert!(!ran.success && ran.stderr.contains("cut-0"), "{}", ran.stderr);
    assert!(!ran.stderr.contains("retrying") && !ran.stderr.contains("bucket"), "{}", ran.stderr);
}

/// After a bit flip in `__consumer_offsets`, the coordinator stays unavailable instead of rewinding groups to older
/// offsets.
#[test]
fn a_corrupt_commit_does_not_rewind_groups() {
    let data = tempfile::tempdir().expect("a data directory");
    let arguments = ["--set", "offsets.topic.num.partitions=1"];
    let broker = Broker::on(data.path(), &arguments);
    fill(&broker, "topic", 100, 10);
    let mut connection = connect(&broker);
    for offset in [37, 50] {
        eventually("the offset is committed", || {
            peer::find_coordinator(&mut connection, "group").expect("a response") == 0
                && peer::commit(&mut connection, "group", "topic", offset).expect("a response") == 0
        });
    }
    stop(broker);
    let log = files(data.path(), "__consumer_offsets-0", "log").pop().expect("a segment");
    let mut bytes = fs::read(&log).expect("a segment");
    let last = bytes.len() - 20;
    bytes[last] ^= 1;
    fs::write(&log, bytes).expect("corrupting the file");
    let broker = Broker::on(data.path(), &arguments);
    let found = peer::committed(&mut connect(&broker), "group", "topic");
    assert!(!matches!(found, Ok((0, _))), "{found:?}");
    eventually("the corruption is logged", || broker.log().contains("is corrupt"));
}

/// If a partition's directory is missing after kill -9, the partition goes offline and its WAL records are preserved.
/// Deleting the topic removes those records and lets the topic name be reused.
#[test]
fn a_partition_without_its_folder_can_be_deleted() {
    let data = tempfile::tempdir().expect("a data directory");
    let broker = Broker::on(data.path(), &SMALL_WAL);
    fill(&broker, "lost", 100, 10);
    stop(broker);
    let mut broker = Broker::on(data.path(), &SMALL_WAL);
    let batch = peer::batch(&values("lost", 100..110));
    assert_eq!(peer::produce(&mut connect(&broker), "lost", 0, batch).expect("a response"), (0, 100));
    broker.kill();
    fs::remove_dir_all(data.path().join("lost-0")).expect("removing");
    let rescued = || files(data.path(), "", "rescued").len();

    let broker = Broker::on(data.path(), &SMALL_WAL);
    assert!(unhealthy(&broker).contains("lost-0"));
    assert_eq!(rescued(), 1);
    let topic = DeleteTopicsRequest::default()
        .with_topic_names(vec![TopicName(StrBytes::from_static_str("lost"))])
        .with_timeout_ms(30_000);
    assert_eq!(connect(&broker).call(&topic, 5).expect("a response").responses[0].error_code, 0);
    fill(&broker, "lost", 10, 10);
    stop(broker);
    let broker = Broker::on(data.path(), &SMALL_WAL);
    assert_eq!(read(&broker, "lost"), values("lost", 0..10));
    assert!(http_get(&broker.admin, "/healthz").starts_with("HTTP/1.1 200"));
    assert_eq!(rescued(), 0);
}

/// If the last WAL file is empty or missing after kill -9, startup fails with an error and changes nothing. (The
/// `any_file` test covers every other file.)
#[test]
fn a_lost_file_of_the_write_ahead_log_is_rejected() {
    let data = tempfile::tempdir().expect("a data directory");
    let mut broker = Broker::on(data.path(), &SMALL_WAL);
    fill(&broker, "acknowledged", 20_000, 1000);
    broker.kill();
    let last = files(data.path(), "wal", "wal")
        .into_iter()
        .rfind(|path| fs::read(path).expect("a file").iter().any(|byte| *byte != 0))
        .expect("a non-empty WAL file");
    let bytes = fs::read(&last).expect("a file");
    for is_empty in [true, false] {
        if is_empty {
            fs::write(&last, b"").expect("emptying");
        } else {
            fs::remove_file(&last).expect("removing");
        }
        let before = contents(data.path());
        let output = rejected(data.path(), &[]);
        assert!(
            output.contains("write-ahead log") && output.contains("alluvium doctor --data-dir"),
            "{output}"
        );
        assert_unchanged(data.path(), &before);
    }
    fs::write(&last, bytes).expect("restoring it");
    let broker = Broker::on(data.path(), &SMALL_WAL);
    assert_eq!(read(&broker, "acknowledged"), values("acknowledged", 0..20_000));
}

/// A directory with unrelated contents is rejected before anything is created in it, even a lock file.
#[test]
fn foreign_directories_are_not_modified() {
    let folder = tempfile::tempdir().expect("a directory");
    let path = |name: &str| folder.path().join(name);
    fs::create_dir(path("pictures")).expect("a directory");
    fs::write(path("pictures/holiday.jpg"), b"sun").expect("writing");
    let before = contents(folder.path());
    let output = rejected(&path("pictures"), &[]);
    assert!(output.contains("holiday.jpg") && output.contains("empty directory"), "{output}");
    assert_unchanged(folder.path(), &before);

    let wal_dir = format!("wal.dir={}", path("wal").display());
    stop(Broker::on(&path("first"), &[&SMALL_WAL[..], &["--set", &wal_dir]].concat()));
    let before = contents(folder.path());
    let output = rejected(&path("second"), &["--set", &wal_dir]);
    assert!(output.contains("another data directory"), "{output}");
    assert_unchanged(folder.path(), &before);
    let output = rejected(&path("first"), &[]);
    assert!(output.contains("set wal.dir"), "{output}");
    assert_unchanged(folder.path(), &before);
}

/// The broker refuses a data directory that is in use, belongs to another node or cluster, or has a newer or unreadable
/// format. It changes nothing, prints an error and exits with status 1.
#[test]
fn a_data_directory_is_guarded() {
    let data = tempfile::tempdir().expect("a data directory");
    let broker = Broker::on(data.path(), &SMALL_WAL);
    fill(&broker, "guarded", 10, 10);
    let output = rejected(data.path(), &[]);
    assert!(output.contains("in use") || output.contains("another process"), "{output}");
    stop(broker);

    let before = contents(data.path());
    let output = rejected(data.path(), &["--node-id", "7"]);
    assert!(output.contains('7') && output.contains("node"), "{output}");
    assert_unchanged(data.path(), &before);

    let meta = data.path().join("meta.toml");
    let text = fs::read_to_string(&meta).expect("meta.toml");
    let cluster = text
        .lines()
        .find_map(|line| line.strip_prefix("cluster_id = "))
        .expect("a cluster id")
        .trim_matches('"');
    let other = "b".repeat(cluster.len());
    let line = text.lines().find(|line| line.contains("version")).expect("a format version").to_owned();
    let newer = format!("{} = 999", line.split('=').next().expect("a key").trim());
    for (identity, words) in [
        (text.replace(&line, &newer), ["999", "later"]),
        (text.replace(cluster, &other), [cluster, &other]),
        ("?".to_owned(), ["meta.toml", ""]),
    ] {
        fs::write(&meta, identity).expect("writing");
        let before = contents(data.path());
        let output = rejected(data.path(), &[]);
        assert!(words.iter().all(|word| output.contains(word)), "{output}");
        assert_unchanged(data.path(), &before);
    }
    fs::write(&meta, text).expect("writing");
    let broker = Broker::on(data.path(), &SMALL_WAL);
    assert_eq!(read(&broker, "guarded"), values("guarded", 0..10));
}
