//! A bucket that is away or hangs delays its readers, and loses nothing.

use std::{
    fs::{self, File},
    path::PathBuf,
    process::Command,
    thread,
};

use serde_json::{Value, json};

use super::{
    clients::{
        KAFKA_STORAGE_ERROR, assert_drains, assert_unreadable, fetch, read_over_http, receive, settle,
        wait_for_health,
    },
    harness::{EARLIEST, EARLIEST_LOCAL, FIRST_TIMESTAMP, Tiered, numbered},
};
use crate::{
    faults::full_disk::SmallDisk,
    grpc,
    support::{
        cluster::{StopMode, copy},
        http::{ok, send_json},
        peer,
        wait::eventually,
    },
};

/// An object that is replaced by a named pipe, so that opening it blocks.
struct Hung {
    object: PathBuf,
    aside: tempfile::TempDir,
}

impl Hung {
    fn begin(object: PathBuf) -> Self {
        let aside = tempfile::tempdir().expect("a directory");
        fs::rename(&object, aside.path().join("object")).expect("moving the object");
        assert!(Command::new("mkfifo").arg(&object).status().expect("mkfifo").success());
        Self { object, aside }
    }

    fn end(self) {
        let _writer = File::options().read(true).write(true).open(&self.object).expect("the pipe");
        fs::rename(self.aside.path().join("object"), &self.object).expect("moving the object back");
    }
}

/// Asserts that no reader of these nodes takes `t` for empty.
fn assert_readers_fail(bases: &[String]) {
    thread::scope(|scope| {
        for base in bases {
            for line in [
                "GET /v1/topics/t/records",
                "GET /v1/topics/t/records?offset=@2020-01-01T00:00Z",
                "POST /v1/queues/q/receive?topic=t",
            ] {
                scope.spawn(move || {
                    let (status, body) = send_json(base, line, Value::Null);
                    assert_eq!(status, 503, "{line}: {body}");
                });
            }
            scope.spawn(|| {
                grpc::assert_fails(
                    grpc::read(&grpc::client::Client::open(base), json!({"topic": "t"})),
                    14,
                    "",
                )
            });
            scope.spawn(|| {
                let page = ok(base, "POST /v1/topics/t/search", json!({"forward": true}));
                assert_eq!([&page["unavailable"], &page["next"]], [&json!([0]), &json!("0:0")]);
            });
        }
    });
}

#[test]
#[ignore = ".ci/run cluster"]
fn an_outage_fails_health_and_cold_reads_but_no_produce() {
    let mut tiered = Tiered::one_node(&[]);
    tiered.create_released("t", 20, 1);
    tiered.begin_outage();
    tiered.restart();
    tiered.append("t", 20..40, 1);
    wait_for_health(&tiered, false);
    assert_unreadable(&tiered, 0);
    assert_eq!(tiered.look_up("t", FIRST_TIMESTAMP + 5), Err(KAFKA_STORAGE_ERROR));
    assert_eq!([EARLIEST, EARLIEST_LOCAL].map(|it| tiered.offset("t", it)), [0, 20]);
    assert_eq!(fetch(&tiered, 20).records.len(), 20);
    tiered.end_outage();
    tiered.wait_until_released("t", 40);
    tiered.assert_log("t", 0..40);
    wait_for_health(&tiered, true);
}

#[test]
#[ignore = ".ci/run long"]
fn a_hung_download_is_not_the_end_of_the_log_on_any_node() {
    let tiered = Tiered::three_nodes(&["remote.fetch.max.wait.ms=60000"]);
    tiered.create_released("t", 10, 1);
    tiered.ok("topic create local -p 1 -c retention.ms=-1");
    tiered.append("local", 0..10, 1);
    for topic in ["t", "local"] {
        tiered.ok(&format!("cluster reassign {topic} 0:1"));
        eventually("node 1 leads", || tiered.leader_at(topic) == 0);
        tiered.offset(topic, EARLIEST);
    }
    let hung = Vec::from_iter(tiered.objects("t").into_iter().map(Hung::begin));

    let mut both = peer::fetch_request("t", 0, 0, 60_000);
    both.topics.extend(peer::fetch_request("local", 0, 0, 0).topics);
    let response = tiered.connect("t", 0).unwrap().call(&both, 11).unwrap();
    let results = response.responses.iter().map(|it| &it.partitions[0]);
    let results =
        results.map(|it| (it.error_code, it.high_watermark, it.records.iter().any(|it| !it.is_empty())));
    assert_eq!(Vec::from_iter(results), [(0, 10, false), (0, 10, true)]);

    assert_readers_fail(&tiered.urls[..2]);
    for request in hung {
        request.end();
    }
    tiered.assert_log("t", 0..10);
    assert_eq!(read_over_http(&tiered.urls[1]), Vec::from_iter(0..10));
    assert_drains(&tiered.urls[1], 0..10);
}

/// The queue has scanned its records before their release, so it is their delivery that fails.
#[test]
#[ignore = ".ci/run long"]
fn a_store_fault_does_not_count_as_a_delivery() {
    let tiered = Tiered::one_node(&[]);
    let base = &tiered.urls[0];
    tiered.ok("topic create t -p 1 -c retention.ms=-1");
    tiered.append("t", 0..10, 1);
    settle(base, "ack", &receive(base, 1));
    tiered.ok("topic config set t local.retention.ms=100");
    tiered.wait_until_released("t", 10);
    let hung = Vec::from_iter(tiered.objects("t").into_iter().map(Hung::begin));
    assert_eq!(send_json(base, "POST /v1/queues/q/receive?topic=t&lock=1s", Value::Null).0, 503);
    for request in hung {
        request.end();
    }
    assert_drains(base, 1..10);
}

#[test]
#[ignore = ".ci/run long"]
fn a_queue_that_restarts_during_an_outage_is_not_empty() {
    let mut tiered = Tiered::one_node(&[]);
    tiered.create_released("t", 10, 1);
    settle(&tiered.urls[0], "ack", &receive(&tiered.urls[0], 1));
    tiered.begin_outage();
    tiered.restart();
    assert_readers_fail(&tiered.urls);
    tiered.end_outage();
    tiered.assert_log("t", 0..10);
    assert_drains(&tiered.urls[0], 1..10);
}

#[test]
#[ignore = ".ci/run system"]
fn during_an_outage_the_disk_target_trims_only_partitions_without_released_records() {
    let disk = SmallDisk::mount(160);
    let mut tiered = Tiered::one_node(&["log.disk.target.min.age.ms=0"]);
    tiered.stop(0, StopMode::Stopped);
    copy(&tiered.data(0), &disk.path().join("data"));
    fs::remove_dir_all(tiered.data(0)).unwrap();
    std::os::unix::fs::symlink(disk.path().join("data"), tiered.data(0)).unwrap();
    tiered.start_all();
    tiered.create_released("history", 10, 1);
    tiered.ok("topic config set history disk.target.enable=true");
    tiered.ok("topic create t -p 1 -c retention.ms=-1 -c disk.target.enable=true");

    tiered.begin_outage();
    tiered.append("history", 10..20, 50_000);
    tiered.append("t", 0..1400, 50_000);
    tiered.ok("cluster config set log.disk.target.percent=40 --yes");
    eventually("the disk target trims", || tiered.offset("t", super::harness::EARLIEST) > 0);

    tiered.end_outage();
    tiered.assert_log("history", 0..20);
}

/// Without local retention, only the lack of space releases records. The disk target must not delete them instead.
#[test]
#[ignore = ".ci/run system"]
fn a_disk_that_fills_during_an_outage_is_freed_by_uploads() {
    let disk = SmallDisk::mount(160);
    let mut tiered = Tiered::one_node(&[]);
    tiered.stop(0, StopMode::Stopped);
    copy(&tiered.data(0), &disk.path().join("data"));
    fs::remove_dir_all(tiered.data(0)).unwrap();
    std::os::unix::fs::symlink(disk.path().join("data"), tiered.data(0)).unwrap();
    tiered.start_all();
    tiered.ok("topic create t -p 1 -c retention.ms=-1 -c disk.target.enable=true");
    tiered.ok("cluster config set log.disk.target.percent=50");
    tiered.append("t", 0..10, 1);
    tiered.wait_until_uploaded("t", 10);

    tiered.begin_outage();
    let produce = |first: i64| tiered.produce("t", 0, &numbered(first..first + 10, 50_000)).0;
    let end = (10..).step_by(10).find(|first| produce(*first) != 0).unwrap();
    wait_for_health(&tiered, false);
    tiered.node(0).wait_for_log("too few records may be deleted");
    assert_eq!(produce(end), KAFKA_STORAGE_ERROR);
    assert!(tiered.offset("t", EARLIEST_LOCAL) <= 10);

    tiered.end_outage();
    eventually("produce works again", || produce(end) == 0);
    wait_for_health(&tiered, true);
    tiered.restart();
    tiered.assert_log("t", 0..end + 10);
}
