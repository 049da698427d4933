//! Nodes and disks fail at either end of a mirror.

use std::{
    fs::{self, File},
    io::Write,
    os::unix::fs::symlink,
    thread,
    time::Duration,
};

use rustix::process::Signal;
use serde_json::json;

use super::{
    batch,
    scripted::Scripted,
    site::{Node, Site},
};
use crate::{
    faults::full_disk::SmallDisk,
    support::{
        broker::{LAST_RELEASE, earlier, program},
        cluster::{Cluster, StopMode},
        http::ok,
        nodes::{leader_of, random},
        seed::seed,
        wait::eventually,
    },
};

const FREQUENT_RETENTION: &str = "log.retention.check.interval.ms=100";

/// Writes batches of different lengths to the topic `t` while `faults` runs.
fn under_load(source: &Site, partitions: i32, faults: impl FnOnce() + Send) {
    thread::scope(|scope| {
        let faults = scope.spawn(faults);
        for round in (0..).take_while(|_| !faults.is_finished()) {
            let words = vec![round.to_string(); 1 + round as usize % 7].join(" ");
            // A source that changes its leader may time out.
            let (code, _) = source.produce("t", round % partitions, &batch(&words));
            assert!([0, 7, 19, 20].contains(&code), "error {code}");
            thread::sleep(Duration::from_millis(5));
        }
    });
}

#[test]
#[ignore = ".ci/run cluster"]
fn no_record_shifts_while_nodes_are_killed_frozen_and_isolated() {
    copy_through_faults(1);
}

#[test]
#[ignore = ".ci/run long, not drawn"]
fn no_record_shifts_through_repeated_faults() {
    copy_through_faults(2);
}

fn copy_through_faults(rounds: u32) {
    let seed = seed();
    let source = Node::start(&[]);
    let (mut nodes, target) = Site::three_nodes();
    source.ok("topic create t -p 6");
    source.write_transactions("t");
    target.mirror(&source);
    target.wait_for_copy(&source, "t", 6);
    under_load(&source, 6, || {
        nodes.restart(leader_of(&target.urls[0], "t"), StopMode::Killed, Duration::from_secs(2));
        for round in 0..rounds {
            nodes.inject_each_fault(random((seed, round)));
        }
    });
    source.commit("g", "t", 4);
    target.wait_for_copy(&source, "t", 6);
    target.wait_for_offset("g", "t", 4);
    target.ok("mirror verify m");
}

#[test]
#[ignore = ".ci/run long"]
fn elections_at_the_source_fail_nothing() {
    let (mut nodes, source) = Site::three_nodes();
    let target = Node::start(&[]);
    source.ok("topic create t -p 3");
    target.mirror(&source);
    target.wait_for_copy(&source, "t", 3);
    under_load(&source, 3, || {
        for (node, mode) in [StopMode::Stopped, StopMode::Killed, StopMode::Stopped].into_iter().enumerate() {
            nodes.restart(node, mode, Duration::from_secs(2));
            source.ok("cluster health --wait");
        }
    });
    target.wait_for_copy(&source, "t", 3);
    target.ok("mirror verify m");
}

/// A replica hibernates after 10 s without writes.
#[test]
#[ignore = ".ci/run long"]
fn no_record_shifts_when_a_hibernating_leader_cannot_wake_its_followers() {
    let source = Node::start(&[]);
    let (nodes, target) = Site::three_nodes();
    source.ok("topic create t");
    source.write("t", "a");
    target.mirror(&source);
    target.wait_for_copy(&source, "t", 1);
    thread::sleep(Duration::from_secs(25));
    let leader = leader_of(&target.urls[0], "t");
    let signal_followers = |signal| {
        let followers = nodes.cluster.nodes.iter().flatten().enumerate().filter(|(at, _)| *at != leader);
        for (_, node) in followers {
            node.signal(signal);
        }
    };
    signal_followers(Signal::STOP);
    under_load(&source, 1, || {
        thread::sleep(Duration::from_secs(8));
        signal_followers(Signal::CONT);
    });
    target.wait_for_copy(&source, "t", 1);
}

#[test]
#[ignore = ".ci/run system"]
fn copying_continues_at_the_same_offsets_after_a_full_disk() {
    let disk = SmallDisk::mount(160);
    let source = Node::start(&[]);
    let target = Node::start_with(Some(disk.path().join("data")), "", &[]);
    source.ok("topic create t");
    target.mirror(&source);
    target.wait_for_copy(&source, "t", 1);
    let path = disk.path().join("ballast");
    let mut ballast = File::create(&path).expect("a file");
    while ballast.write_all(&[0; 1 << 16]).and_then(|()| ballast.sync_data()).is_ok() {}
    drop(ballast);
    target.wait_for_topic("t", |it| {
        source.write("t", &"x".repeat(50_000));
        !it["problems"][0].is_null()
    });
    fs::remove_file(path).expect("free space");
    source.write("t", "last");
    target.wait_for_copy(&source, "t", 1);
}

#[test]
#[ignore = ".ci/run long"]
fn a_log_with_holes_is_compacted_here_and_reassigned() {
    let source = Scripted::start();
    let (nodes, target) = Site::three_nodes();
    nodes.cluster.ignore_disk_use();
    nodes.cluster.set_for_all("log.cleaner.backoff.ms", "100");
    let eager = [("segment.ms", "100"), ("min.cleanable.dirty.ratio", "0.01")];
    source.script().topic("t").write_with_holes().write("a=5").settings.extend(eager);
    target.mirror(&source);
    target.wait_for_topic("t", |it| it["lag"] == 0);
    let mut keys = 0..;
    eventually("the first record is compacted away", || {
        source.script().topic("t").write(&format!("{}=filler", keys.next().expect("a key")));
        target.read("t").records()[0].0 == 6
    });
    for node in [1, 2] {
        target.ok(&format!("cluster reassign t 0:{node}"));
        eventually("the replica has moved", || {
            let topic = ok(&target.urls[0], "GET /v1/topics/t", json!(null));
            topic["partitions"][0]["replicas"] == json!([node])
        });
    }
    source.script().topic("t").write("z=last");
    eventually("only that record is missing", || {
        target.read("t").records() == source.read("t").records()[1..]
    });
    target.ok("mirror verify m");
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_failover_completes_after_every_node_was_killed_during_it() {
    let source = Node::start(&[]);
    let (mut nodes, target) = Site::three_nodes();
    source.ok("topic create t -p 12");
    let mut producer = source.producer("p");
    assert_eq!(source.write_in(&mut producer, "t", "open"), 0);
    target.mirror(&source);
    target.wait_for_copy(&source, "t", 12);
    ok(&target.urls[0], "POST /v1/mirrors/m/failover", json!({"topics": []}));
    for node in 0..3 {
        nodes.cluster.end(node, StopMode::Killed);
    }
    let mut urls = target.urls.iter();
    nodes.cluster.start_all(&mut || {
        let address = urls.next().expect("a URL").trim_start_matches("http://");
        vec!["--set=offsets.topic.num.partitions=3".to_owned(), format!("--set=http.listen={address}")]
    });
    target.wait_until_stopped();
    let log = target.wait_until_stable("t");
    assert_eq!((log.end, log.aborted), (2, [(producer.producer_id, 0)].into()));
    for partition in 1..12 {
        eventually("the partition is writable", || target.produce("t", partition, &batch("ours")).0 == 0);
    }
}

#[test]
#[ignore = ".ci/run long"]
fn a_leader_with_stale_metadata_neither_copies_nor_aborts_after_a_failover() {
    let source = Node::start(&[]);
    let (nodes, target) = Site::three_nodes();
    source.ok("topic create t");
    source.write("t", "theirs");
    target.mirror(&source);
    target.wait_for_copy(&source, "t", 1);
    let mut producer = target.producer("p");
    let stale = leader_of(&target.urls[0], "t");
    let rest = target.without(stale);
    nodes.isolate(stale, || {
        eventually("another node leads", || {
            rest.leader("t", 0).is_some_and(|it| it != target.brokers[stale])
        });
        rest.fail_over();
        source.write("t", "late");
        eventually("the transaction begins", || rest.write_in(&mut producer, "t", "ours") == 0);
    });
    let replicas = format!("{},{},{}", stale + 1, (stale + 1) % 3 + 1, (stale + 2) % 3 + 1);
    rest.ok(&format!("cluster reassign t 0:{replicas}"));
    eventually("the node leads again", || rest.leader("t", 0).as_ref() == Some(&target.brokers[stale]));
    eventually("the transaction continues", || target.write_in(&mut producer, "t", "too") == 0);
    target.end(&producer, true);
    let log = target.wait_until_stable("t");
    assert_eq!((log.listing(), log.aborted.len()), ("0:theirs 1:ours 2:too".to_owned(), 0));
}

#[test]
#[ignore = ".ci/run system"]
fn nodes_of_two_versions_share_a_mirror() {
    let source = Scripted::start();
    source.script().topic("t").write("a");
    let (mut nodes, target) = Site::three_nodes();
    let mut change_version = |program| {
        nodes.cluster.program = program;
        nodes.restart(2, StopMode::Stopped, Duration::ZERO);
        target.ok("cluster health --wait");
    };
    change_version(earlier(LAST_RELEASE));
    target.ok(&format!("mirror create m --from {}", source.bootstrap()));
    target.wait_for_copy(&source, "t", 1);

    change_version(program());
    source.script().topic("t").write("b");
    target.wait_for_copy(&source, "t", 1);
}

/// Mirrors the topic `t` until the target has no room for it, and returns the end of the copy.
fn copy_until_full(source: &Site, target: &Site) -> i64 {
    source.ok("topic create t -c segment.bytes=4194304");
    target.mirror(source);
    target.wait_for_copy(source, "t", 1);
    target.wait_for_topic("t", |it| {
        for _ in 0..4 {
            source.write("t", &"x".repeat(900_000));
        }
        it["problems"][0]["reason"].as_str().is_some_and(|it| it.contains("full"))
    });
    // The round of offsets waits for records that have no room.
    target.wait_for_status(|it| it["offsets_problem"].is_string());
    target.read("t").end
}

#[test]
#[ignore = ".ci/run system"]
fn a_full_disk_follows_the_log_start_although_the_offsets_wait() {
    // The source's log start stays inside the copy, or passes its end.
    for distance in [-1, 1] {
        let disk = SmallDisk::mount(160);
        let source = Node::start(&[]);
        let target = Node::start_with(Some(disk.path().join("data")), "", &[FREQUENT_RETENTION]);
        let copied = copy_until_full(&source, &target);
        source.ok(&format!("topic trim t --before {} --yes", copied + distance));
        target.wait_for_copy(&source, "t", 1);
    }
}

#[test]
#[ignore = ".ci/run system"]
fn a_leader_with_room_follows_the_log_start_for_its_full_followers() {
    let disks = [(); 2].map(|()| SmallDisk::mount(160));
    let folder = tempfile::tempdir().expect("a directory");
    for (node, disk) in (1..).zip(&disks) {
        fs::create_dir(disk.path().join("data")).expect("a directory");
        symlink(disk.path().join("data"), folder.path().join(format!("{node}"))).expect("a link");
    }
    let settings = ["http.listen=127.0.0.1:0", FREQUENT_RETENTION].map(|it| format!("--set={it}"));
    let cluster = Cluster::on(folder, "".as_ref(), &mut || settings.to_vec());
    let urls = cluster.nodes.iter().flatten().map(|it| it.http.clone()).collect();
    let target = Site { brokers: cluster.bootstrap.clone(), urls };
    let source = Node::start(&[]);
    copy_until_full(&source, &target);
    eventually("the node with room leads", || target.leader("t", 0).as_ref() == cluster.bootstrap.get(2));
    source.ok(&format!("topic trim t --before {} --yes", target.read("t").end - 1));
    target.wait_for_copy(&source, "t", 1);
}
