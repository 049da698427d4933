//! Trimming, a lower retention and the disk target free space without waiting for a retention check.

mod freeing;

use std::{fs, os::unix::fs::MetadataExt, path::Path};

use super::{Site, run};
use crate::{
    faults::full_disk::SmallDisk,
    support::{
        broker::{Broker, http_get},
        cluster::StopMode,
        peer::{self, Connection},
        wait::{eventually, wait_for},
    },
};

const RECORD_BYTES: u64 = 100_000;

/// Appends each record as a batch of its own.
fn fill(bootstrap: &str, topic: &str, records: u64) {
    let batch = peer::batch(&["x".repeat(RECORD_BYTES as usize)]);
    for _ in 0..records {
        wait_for(|| {
            let mut leader = Connection::open(&peer::leader(bootstrap, topic, 0).ok()?).ok()?;
            peer::produce(&mut leader, topic, 0, batch.clone()).ok().filter(|(code, _)| *code == 0)
        });
    }
}

/// The disk space of a topic's first partition, in records.
fn allocated(data: &Path, topic: &str) -> u64 {
    let files = fs::read_dir(data.join(format!("{topic}-0"))).expect("the partition");
    files.filter_map(|it| Some(it.ok()?.metadata().ok()?.blocks() * 512)).sum::<u64>() / RECORD_BYTES
}

fn offsets(brokers: &str, topic: &str) -> Vec<u64> {
    let output = run(brokers, &format!("consume {topic} -o start -e -f %o,"), "").succeeds();
    output.stdout.split_terminator(',').map(|it| it.parse().expect("an offset")).collect()
}

#[test]
fn a_lower_retention_frees_space_within_the_active_segment() {
    let data = tempfile::tempdir().expect("a directory");
    let mut broker = Broker::on(data.path(), &[]);
    run(&broker.bootstrap, "topic create t -p 1", "").succeeds();
    fill(&broker.bootstrap, "t", 50);
    run(&broker.bootstrap, "cluster config set log.retention.bytes=2000000", "").succeeds();
    eventually("the space is free", || allocated(data.path(), "t") == 20);
    broker.kill();

    let broker = Broker::on(data.path(), &[]);
    fill(&broker.bootstrap, "t", 1);
    assert_eq!(offsets(&broker.bootstrap, "t"), Vec::from_iter(30..51));
    let rows = run(&broker.bootstrap, "topic trim t --before end --yes -O json", "").succeeds().rows();
    assert_eq!(rows[0]["freed_bytes"].as_u64().map(|it| it / RECORD_BYTES), Some(21));
}

const SHORTFALL: &str = "alluvium_disk_target_shortfall_bytes";

#[test]
fn a_disk_target_that_cannot_be_reached_deletes_nothing_and_is_reported() {
    // The disk with the build is more than 1 % full, unlike a tmpfs.
    let data = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let broker = Broker::on(data.path(), &["--set=log.disk.target.min.age.ms=0"]);
    let cli = |line: &str| run(&broker.bootstrap, line, "");
    cli("topic create logs -p 1 --config disk.target.enable=true").succeeds();
    fill(&broker.bootstrap, "logs", 2);

    cli("cluster config set log.disk.target.percent=1").succeeds();
    broker.wait_for_log("the disk stays above log.disk.target.percent");
    assert_eq!(offsets(&broker.bootstrap, "logs"), [0, 1]);
    assert!(broker.metric(SHORTFALL) > 0);
    eventually("the health check names it", || cli("cluster health").stdout.contains("disk target"));
}

#[test]
#[ignore = ".ci/run system"]
fn the_disk_target_deletes_only_old_records_of_topics_that_opt_in_and_leaves_a_trace() {
    const RECORDS: u64 = 150;
    let disk = SmallDisk::mount(256);
    let broker = Broker::on(
        &disk.path().join("data"),
        &["--set=offsets.topic.num.partitions=1", "--set=wal.file.bytes=1048576"],
    );
    let cli = |line: &str| run(&broker.bootstrap, line, "").succeeds();
    cli("topic create kept -p 1");
    cli("topic create unread -p 1 --config disk.target.enable=true --config retention.wait.for.groups=g");
    cli("topic create logs -p 1 --config disk.target.enable=true");
    let topics = ["kept", "unread", "logs"];
    for topic in topics {
        fill(&broker.bootstrap, topic, RECORDS);
    }
    let remaining = || topics.map(|topic| offsets(&broker.bootstrap, topic).len() as u64);

    let percent =
        log_store::disk::Disk::used_percent(&log_store::disk::RealDisk, &disk.path()).expect("statvfs");
    cli(&format!("cluster config set log.disk.target.percent={}", percent - 2));
    broker.wait_for_log("the disk stays above log.disk.target.percent");
    assert_eq!(remaining(), [RECORDS; 3], "all records are too young");

    cli("cluster config set log.disk.target.min.age.ms=0");
    eventually("the deletion is in the events", || {
        http_get(&broker.admin, "/events").contains("records_deleted")
    });
    let [kept, unread, logs] = remaining();
    assert!([kept, unread] == [RECORDS; 2] && logs < RECORDS, "{kept} {unread} {logs}");
    assert!(http_get(&broker.admin, "/events").contains(&format!("({} records)", RECORDS - logs)));
    eventually("the target is met", || broker.metric(SHORTFALL) == 0);
    cli("cluster health --wait");
}

#[test]
#[ignore = ".ci/run system"]
fn a_disk_target_that_cannot_be_reached_still_keeps_writes_going() {
    const RECORDS: u64 = 500;
    let disk = SmallDisk::mount(256);
    let broker = Broker::on(
        &disk.path().join("data"),
        &["--set=offsets.topic.num.partitions=1", "--set=wal.file.bytes=1048576"],
    );
    let cli = |line: &str| run(&broker.bootstrap, line, "").succeeds();
    cli("topic create logs -p 1 --config disk.target.enable=true --config segment.bytes=1MiB");
    cli("topic create orders -p 1");
    fill(&broker.bootstrap, "logs", RECORDS);

    let free = broker.metric("alluvium_storage_free_bytes");
    fs::write(disk.path().join("ballast"), vec![7; free as usize - (6 << 20)]).expect("the ballast fits");
    // A scrape measures the disk.
    broker.metric("alluvium_storage_free_bytes");
    broker.wait_for_log("disk nearly full");
    cli("cluster config set log.disk.target.percent=30 log.disk.target.min.age.ms=0");

    fill(&broker.bootstrap, "orders", 1);
    let kept = offsets(&broker.bootstrap, "logs").len() as u64;
    assert!((1..RECORDS).contains(&kept), "{kept}");
    assert!(broker.metric(SHORTFALL) > 0);
}

#[test]
#[ignore = ".ci/run system"]
fn a_follower_on_a_small_disk_keeps_its_target_and_frees_space_when_full() {
    let disk = SmallDisk::mount(160);
    let mut site = Site { cuts_power: false, ..Site::new() };
    fs::create_dir(disk.path().join("data")).expect("a directory");
    std::os::unix::fs::symlink(disk.path().join("data"), site.data(3)).expect("a link");
    site = site.started(3);
    site.run("cluster maintenance on 3").succeeds();
    let bootstrap = site.nodes[&1].bootstrap.clone();
    for topic in ["old", "new"] {
        site.run(&format!("topic create {topic} -p 1 --config disk.target.enable=true")).succeeds();
        fill(&bootstrap, topic, 300);
        eventually("the follower has the records", || allocated(&site.data(3), topic) >= 300);
    }
    let percent =
        || log_store::disk::Disk::used_percent(&log_store::disk::RealDisk, &disk.path()).expect("statvfs");
    let target = percent() - 8;
    site.run(&format!("cluster config set log.disk.target.percent={target} --node 3")).succeeds();
    eventually("another node reports that the records are too young", || {
        run(&bootstrap, "cluster health", "").stdout.contains("disk target")
    });
    site.run("cluster config set log.disk.target.min.age.ms=0").succeeds();
    eventually("the target is reached", || percent() <= target);
    std::thread::sleep(std::time::Duration::from_secs(5));
    let kept = ["old", "new"].map(|topic| offsets(&bootstrap, topic).len());
    assert!((100..300).contains(&kept[0]) && kept[1] == 300, "{kept:?}");

    // The follower rejects the batches that precede the trim.
    site.run("cluster config unset log.disk.target.percent --node 3").succeeds();
    let free = site.nodes[&3].metric("alluvium_storage_free_bytes");
    fs::write(disk.path().join("ballast"), vec![7; free as usize - (12 << 20)]).expect("the ballast fits");
    site.nodes[&3].metric("alluvium_storage_free_bytes");
    site.nodes[&3].wait_for_log("disk nearly full");
    fill(&bootstrap, "new", 5);
    site.run("topic trim new --before 280 --yes").succeeds();
    eventually("all replicas free the space", || (1..=3).all(|id| allocated(&site.data(id), "new") < 100));
    fs::remove_file(disk.path().join("ballast")).expect("the ballast");
    site.end(&[1, 2, 3], StopMode::Killed);
    site.start(&[1, 2, 3]);
    site.wait_until_healthy();
    assert_eq!(offsets(&site.brokers(), "new"), Vec::from_iter(280..305));
}
