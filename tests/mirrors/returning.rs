//! `mirror return` takes the new records and the group offsets back to the source.

use std::{thread, time::Duration};

use log_store::batch::{BatchBuilder, compression::Codec};
use serde_json::{Value, json};

use super::{
    POLICY_VIOLATION, Running, batch, batch_with,
    site::{Node, Site},
};
use crate::support::{
    cluster::StopMode,
    http::{ok, send_json},
    machine::heavy_test,
    nodes::{leader_of, random},
    seed::seed,
    toolchain,
    wait::eventually,
};

const RETURN: &str = "mirror return m --yes";
const COMPACTED: &str = "-c cleanup.policy=compact -c segment.ms=100 -c min.cleanable.dirty.ratio=0.01";
const QUICK_CLEANING: [&str; 2] = ["log.cleaner.backoff.ms=100", "log.retention.check.interval.ms=100"];

/// Mirrors these topics, which have one partition, and makes them writable.
fn cut_over(source: &Site, target: &Site, topics: &[&str]) {
    target.mirror(source);
    for topic in topics {
        target.wait_for_copy(source, topic, 1);
    }
    target.fail_over();
}

/// Runs a command that must refuse, and returns its messages.
#[track_caller]
fn refused(target: &Site, line: &str, words: &[&str]) -> String {
    let ran = target.run(line);
    assert_eq!(ran.code, Some(6), "{}{}", ran.stdout, ran.stderr);
    for expected in words {
        assert!(ran.stderr.contains(expected), "no '{expected}' in {}", ran.stderr);
    }
    ran.stderr
}

/// The committed records of a topic, without their offsets, by partition.
fn contents(site: &Site, topic: &str) -> Vec<Value> {
    let lines = site.ok(&format!("consume {topic} -o start -e --isolation read_committed --jsonl"));
    let mut records: Vec<Value> =
        lines.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    records.sort_by_key(|record| record["partition"].as_i64());
    for record in &mut records {
        record["offset"].take();
    }
    records
}

/// Writes holes, an open transaction and every kind of group offset, and returns. `t` must be empty at the source.
fn returns_records_and_offsets(source: &Site, target: &Site) {
    source.write("t", "a b c");
    for group in ["moved", "stayed", "rewound"] {
        source.commit(group, "t", 2);
    }
    target.mirror(source);
    for group in ["moved", "stayed", "rewound"] {
        target.wait_for_offset(group, "t", 2);
    }
    target.wait_for_copy(source, "t", 1);
    target.fail_over();

    source.commit("stayed", "t", 3);
    target.write_transactions("t");
    assert_eq!(target.produce("t", 0, &batch_with(BatchBuilder::new(Codec::Zstd), "k=d e")), (0, 7));
    let mut open = target.producer("open");
    assert_eq!(target.write_in(&mut open, "t", "open"), 0);
    target.write("t", "f");
    let offsets = [("moved", 11, 7), ("rewound", 1, 1), ("in-a-hole", 5, 4), ("in-a-batch", 8, 5)];
    for (group, here, _) in offsets {
        target.commit(group, "t", here);
    }

    let preview = target.run("mirror return m --dry-run -O jsonl");
    assert!(preview.success && preview.stderr.contains("group 'in-a-hole'"), "{}", preview.stderr);
    assert_eq!(target.run("mirror return m").code, Some(2), "it asks");
    assert_eq!(source.read("t").end, 3);

    let row: Value = serde_json::from_str(&target.ok("mirror return m --yes -O jsonl")).expect("one row");
    assert_eq!(json!([row["records"], row["bytes"], row["groups"]]), json!([4, 19, 4]), "{row}");
    assert_eq!(source.read("t").listing(), "0:a 1:b 2:c 3:committed 4:d 5:e 6:f");
    for (group, here, there) in offsets {
        assert_eq!(source.committed(group, "t"), (there, -1, format!("at {here}")), "{group}");
    }
    assert_eq!(source.committed("stayed", "t").0, 3);
    assert_ne!(target.write_in(&mut open, "t", "late"), 0);

    // Clients run at the source again.
    source.write("t", "g");
    source.commit("moved", "t", 8);
    assert!(target.ok(RETURN).contains("already returned"));
    assert_eq!((source.read("t").end, source.committed("moved", "t").0), (8, 8));
    target.ok("mirror status m");
}

#[test]
fn committed_records_and_translated_offsets_return_and_the_topic_stays_blocked() {
    let source = Node::start(&[]);
    let mut target = Node::start(&[]);
    source.ok("topic create t -p 1");
    returns_records_and_offsets(&source, &target);
    assert_eq!(contents(&source, "t")[..7], contents(&target, "t"));

    target.restart();
    target.wait_for_topic("t", |topic| topic["state"] == "returned" && topic["lag"].is_null());
    target.ok("mirror delete m");
    assert_eq!(target.produce("t", 0, &batch("x")).0, POLICY_VIOLATION);
    let (code, response) = send_json(&target.urls[0], "POST /v1/topics/t/records", json!([{"value": "x"}]));
    assert!(code >= 400 && response.to_string().contains("mirror return --cancel"), "{code} {response}");
    assert!(!target.run("topic add-partitions t -p 2").success);

    target.ok("mirror return m --cancel");
    target.write("t", "x");
}

#[test]
fn a_refusal_names_its_cause_and_blocks_nothing() {
    let source = Node::start(&[]);
    let target = Node::start(&[]);
    let topics = ["written", "expired", "large", "grown"];
    source.ok(&format!("topic create {} -p 1", topics.join(" ")));
    source.write("written", "a");
    cut_over(&source, &target, &topics);

    target.ok("topic create new unused -p 1");
    for topic in ["written", "expired", "large", "grown", "new"] {
        target.write(topic, "b");
    }
    source.write("written", "b");
    target.ok("topic trim expired --before end --yes");
    target.write("large", &"x".repeat(2000));
    source.ok("topic config set large max.message.bytes=1000");
    target.ok("topic add-partitions grown -p 2");
    assert_eq!(target.produce("grown", 1, &batch("added")).0, 0);

    let causes = [
        "written-0 cannot return: others have written to it at the source, from offset 1 on",
        "expired-0 cannot return: its records at offsets 0 to 0 have expired",
        "large-0 cannot return: the source would reject the record at offset 1",
        "2 partitions here, and 1 at the source",
        "'new' cannot return: it was created here",
        "'unused' is left out",
    ];
    refused(&target, RETURN, &causes);
    refused(&target, &format!("{RETURN} --to {}", target.bootstrap()), &["belongs to cluster"]);
    assert_eq!(target.run("mirror return m missing --yes").code, Some(3));
    for topic in ["written", "expired", "large", "grown", "new"] {
        target.write(topic, "c");
    }

    source.ok("topic config set large max.message.bytes=3000");
    source.ok("topic add-partitions grown -p 2");
    source.ok("topic create new -p 1");
    target.ok("mirror set m topics.exclude=written,expired");
    let ran = target.run(RETURN);
    assert!(ran.success && ran.stderr.contains("'written' is left out"), "{}", ran.stderr);
    for topic in ["large", "grown", "new"] {
        assert_eq!(contents(&source, topic), contents(&target, topic), "{topic}");
        target.wait_for_topic(topic, |status| status["state"] == "returned");
    }
    target.write("written", "d");

    source.ok("topic delete written --yes");
    source.ok("topic create written -p 1");
    refused(&target, "mirror return m written --yes", &["deleted and created again"]);
}

#[test]
#[ignore = ".ci/run long"]
fn running_groups_are_refused_and_share_groups_and_mirrored_topics_get_their_offsets() {
    let source = Node::start(&["group.initial.rebalance.delay.ms=0"]);
    let target = Node::start(&["group.initial.rebalance.delay.ms=0"]);
    source.ok("topic create t copy -p 1");
    source.write("copy", "a b");
    target.mirror(&source);
    for topic in ["t", "copy"] {
        target.wait_for_copy(&source, topic, 1);
    }
    target.ok("mirror failover m t --yes");
    target.write_transactions("t");
    target.write("t", "a b");
    target.commit("early", "copy", 2);
    target.ok("queue seek workers t --to 5 --yes --create");

    for (site, group, words) in
        [(&target, "here", "members here"), (&source, "there", "members at the source")]
    {
        target.commit(group, "t", 4);
        let _consumer = Running::start(&mut site.command(&format!("consume t --group {group}")));
        eventually(words, || target.run("mirror return m --dry-run").stderr.contains(words));
        refused(&target, RETURN, &[&format!("group '{group}' still has {words}")]);
        target.ok(&format!("mirror set m groups.exclude=here,{group}"));
    }

    let ran = target.run(RETURN);
    assert!(ran.success && ran.stderr.contains("group 'there' do not return"), "{}", ran.stderr);
    assert_eq!(source.committed("early", "copy").0, 2);
    assert!(source.ok("consume t --share-group workers -n 1").ends_with(" b\n"));
    target.wait_for_topic("copy", |topic| topic["state"] == "mirroring");
}

#[test]
#[ignore = ".ci/run long"]
fn a_failovers_abort_markers_hide_no_record_of_the_source() {
    let source = Node::start(&[]);
    let target = Node::start(&[]);
    source.ok("topic create aborted written -p 1");
    let mut producer = source.producer("open");
    assert_eq!(source.write_in(&mut producer, "aborted", "open"), 0);
    let mut other = source.producer("other");
    assert_eq!(source.write_in(&mut other, "written", "open"), 0);
    cut_over(&source, &target, &["aborted", "written"]);
    assert_eq!(target.write("aborted", "a b"), 2);
    target.commit("g", "aborted", 3);

    refused(&target, "mirror return m aborted --yes", &["a transaction is open at the source"]);
    source.end(&producer, false);
    source.end(&other, true);
    for topic in ["aborted", "written"] {
        source.wait_until_stable(topic);
    }
    refused(&target, "mirror return m written --yes", &["from offset 1 on"]);

    target.ok("mirror return m aborted --yes");
    assert_eq!(source.read("aborted").listing(), "0:open 2:a 3:b");
    assert_eq!(source.committed("g", "aborted").0, 3);
}

/// Compacts away all records that contain "old".
fn compact(site: &Site, topic: &str) {
    eventually("the topic is compacted", || {
        site.write(topic, "filler=x");
        !site.read(topic).listing().contains("old")
    });
}

#[test]
#[ignore = ".ci/run long"]
fn compaction_here_leaves_holes_and_an_expired_tombstone_is_refused() {
    let source = Node::start(&[]);
    let target = Node::start(&QUICK_CLEANING);
    source.ok(&format!("topic create t -p 1 {COMPACTED}"));
    source.write("t", "kept=1 deleted=old");
    cut_over(&source, &target, &["t"]);
    target.ok("topic config set t delete.retention.ms=1 --yes");

    let mut tombstone = BatchBuilder::default();
    tombstone.append(crate::support::peer::now_ms(), Some(b"deleted"), None, &[]);
    target.write("t", "a=old b=2 a=3");
    assert_eq!(target.produce("t", 0, &tombstone.build()), (0, 5));
    target.commit("g", "t", 4);
    compact(&target, "t");
    eventually("the tombstone has expired", || {
        target.write("t", "filler=x");
        target.read("t").records().iter().all(|(offset, _)| *offset != 5)
    });
    refused(&target, RETURN, &["the key of the source's record at offset 1 was deleted here"]);

    target.write("t", "deleted=again");
    target.ok(RETURN);
    assert!(source.read("t").listing().starts_with("0:1 1:old 2:2 3:3"));
    assert_eq!(source.committed("g", "t").0, 3);
}

#[test]
#[ignore = ".ci/run long"]
fn a_returning_topic_keeps_its_records_and_its_mirror() {
    let source = Node::start(&[]);
    let target = Node::start(&QUICK_CLEANING);
    source.ok("topic create expiring compacted -p 1");
    cut_over(&source, &target, &["expiring", "compacted"]);
    target.ok("topic config set compacted segment.ms=100 --yes");
    for words in ["k=old", "k=new", "other=x"] {
        target.write("expiring", words);
        target.write("compacted", words);
        thread::sleep(Duration::from_millis(150));
    }

    // As a run that is killed right after the block.
    let url = &target.urls[0];
    let topics = ok(url, "GET /v1/mirrors/m/return", Value::Null)["topics"].take();
    let block =
        json!({"topic_ids": [topics[0]["id"], topics[1]["id"]], "producer": {"id": 7000, "epoch": 0}});
    ok(url, "POST /v1/mirrors/m/return/block", block);
    target.ok("topic config set expiring retention.ms=1 --yes");
    target.ok("topic config set compacted cleanup.policy=compact min.cleanable.dirty.ratio=0.01 --yes");
    assert!(target.run("topic trim expiring --before end --yes").stderr.contains("POLICY_VIOLATION"));
    assert!(target.run("mirror delete m").stderr.contains("still returning"));
    refused(&target, "mirror status m", &["still returning"]);
    thread::sleep(Duration::from_secs(2));

    target.ok(RETURN);
    for topic in ["expiring", "compacted"] {
        assert_eq!(source.read(topic).listing(), "0:old 1:new 2:x");
        eventually("records are removed again", || !target.read(topic).listing().contains("old"));
    }

    // A request of that run arrives late.
    let late = batch_with(BatchBuilder::default().producer(7000, 0, 0), "k=old");
    source.produce("expiring", 0, &late);
    assert_eq!(source.read("expiring").end, 3);
}

const KILLED_TOPICS: [&str; 3] = ["plain", "appended", "compacted"];

/// Kills the command at random moments until a run succeeds. `disturb` gets the number of each round.
fn return_despite_kills(source: &Site, target: &Site, mut disturb: impl FnMut(u64)) {
    const BATCHES: u64 = 120;
    const PER_BATCH: u64 = 50;

    source.ok("topic create plain -p 1");
    source.ok("topic create appended -p 1 -c message.timestamp.type=LogAppendTime");
    source.ok(&format!("topic create compacted -p 1 {COMPACTED}"));
    cut_over(source, target, &KILLED_TOPICS);
    target.ok("topic config set compacted cleanup.policy=delete --yes");

    let padding = "x".repeat(1000);
    for topic in KILLED_TOPICS {
        for round in 0..BATCHES {
            let words: Vec<_> = (0..PER_BATCH).map(|key| format!("{key}={round}-{key}-{padding}")).collect();
            target.write(topic, &words.join(" "));
        }
    }
    target.write_transactions("plain");
    let last = target.write("plain", "y z");
    target.commit("g", "plain", last + 1);
    target.commit("g", "compacted", 4321);

    let seed = seed();
    let written = || KILLED_TOPICS.map(|topic| source.ok(&format!("topic offsets {topic}"))).concat();
    for round in 0..8 {
        let before = written();
        let mut run = Running::start(&mut target.command(RETURN));
        eventually("the run has appended or ended", || {
            run.child.try_wait().expect("a status").is_some() || written() != before
        });
        thread::sleep(Duration::from_millis(random((seed, round)) % 20));
        drop(run);
        disturb(round);
    }
    target.ok(RETURN);

    let values = |site: &Site, topic| site.read(topic).records().into_iter().map(|(_, value)| value);
    for topic in ["plain", "appended"] {
        assert!(
            values(source, topic).eq(values(target, topic).filter(|value| value != "aborted")),
            "{topic}"
        );
    }
    let all = target.read("compacted").records();
    let kept = source.read("compacted").records();
    assert!(kept.iter().all(|record| all[record.0 as usize] == *record) && kept.last() == all.last());
    assert_eq!(source.committed("g", "plain").0, (BATCHES * PER_BATCH) as i64 + 2);
    assert_eq!(source.committed("g", "compacted").0, 4321);
}

#[test]
#[ignore = ".ci/run long"]
fn killed_runs_and_brokers_leave_no_duplicate() {
    let _turn = heavy_test();
    let mut source = Node::start(&QUICK_CLEANING);
    let (mut nodes, target) = Site::three_nodes();
    let site = Site::clone(&source);
    return_despite_kills(&site, &target, |round| match round {
        0 => {
            nodes.restart(leader_of(&target.urls[0], "plain"), StopMode::Killed, Duration::from_secs(2));
            target.ok("cluster health --wait");
            assert_eq!(target.produce("plain", 0, &batch("x")).0, POLICY_VIOLATION);
        }
        1 => source.restart(),
        _ => {}
    });
}

#[test]
#[ignore = ".ci/run interop"]
fn topics_return_to_kafka_also_after_kills() {
    let _turn = heavy_test();
    let kafka = toolchain::kafka_with(super::kafka::settings);
    let source = Site::at(&kafka.bootstrap);
    return_despite_kills(&source, &Node::start(&[]), |_| {});

    source.ok(&format!("topic delete {} --yes", KILLED_TOPICS.join(" ")));
    source.ok("topic create t -p 1");
    returns_records_and_offsets(&source, &Node::start(&[]));
}
