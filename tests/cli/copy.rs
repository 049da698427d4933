//! Tests of `topic copy`. They read the target with `read_uncommitted`, which shows every duplicate.

use std::{collections::BTreeMap, process::Command};

use rustix::process::Signal;
use serde_json::{Value, json};

use super::{CliOutput, Running, command, document, records_in, rows, run, run_ok, run_with, shared, topic};
use crate::{
    manual,
    support::{
        broker::{Broker, http_get},
        cluster::{Cluster, StopMode},
        wait::eventually,
    },
};

#[track_caller]
fn succeed(broker: &str, line: &str, input: &str) -> CliOutput {
    let ran = run_with(broker, line, input);
    assert_eq!(ran.code, 0, "{line}: {ran:?}");
    ran
}

/// Runs a command that must exit with `code`, and name each of `texts` on stderr.
#[track_caller]
fn fail(line: &str, code: i32, texts: &[&str]) {
    let ran = run(line);
    assert_eq!(ran.code, code, "{line}: {ran:?}");
    for text in texts {
        assert!(ran.stderr.contains(text), "{line}: no '{text}' in {}", ran.stderr);
    }
}

/// The number of records that a successful run reports.
#[track_caller]
fn copied(line: &str) -> i64 {
    document(&run_ok(&format!("{line} -O json")))["total"]["records"].as_i64().expect("a count")
}

/// Writes records with distinct values under 50 keys.
fn fill(broker: &str, topic: &str, numbers: std::ops::Range<usize>) {
    let lines: String = numbers.map(|number| format!("k{}:{number}\n", number % 50)).collect();
    succeed(broker, &format!("produce {topic} -f %k:%v\\n"), &lines);
}

fn create_pair(broker: &str, name: &str, target_partitions: usize, records: usize) {
    succeed(broker, &format!("topic create {name} -p 3"), "");
    succeed(broker, &format!("topic create {name}-to -p {target_partitions}"), "");
    fill(broker, name, 0..records);
}

/// A topic's records without their topic and offset, grouped by a field and in order.
fn records_by(broker: &str, topic: &str, field: &str) -> BTreeMap<String, Vec<Value>> {
    let mut groups: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    for line in succeed(broker, &format!("consume {topic} -e --jsonl"), "").stdout.lines() {
        let record: Value = serde_json::from_str(line).expect("JSON");
        let kept = json!([record["key"], record["value"], record["headers"], record["timestamp"]]);
        groups.entry(record[field].to_string()).or_default().push(kept);
    }
    groups
}

#[track_caller]
fn assert_is_copied(broker: &str, name: &str) {
    let source = records_by(broker, name, "key");
    let target = records_by(broker, &format!("{name}-to"), "key");
    let count = |groups: &BTreeMap<String, Vec<Value>>| groups.values().map(Vec::len).sum::<usize>();
    assert_eq!(count(&target), count(&source));
    assert!(source == target, "the records of a key differ, or their order");
}

fn count_in(broker: &str, topic: &str) -> i64 {
    let offsets = rows(&run_with(broker, &format!("topic offsets {topic} -O json"), ""));
    offsets.iter().filter_map(|row| row["records"].as_i64()).sum()
}

/// Starts a copy, and waits until it has written something.
fn start_copy(broker: &str, line: &str, target: &str) -> Running {
    let before = count_in(broker, target);
    let running = Running::start(broker, line);
    eventually("the copy writes", || count_in(broker, target) > before);
    running
}

fn distinct_placements(topic: &str) -> usize {
    let placed = run_ok(&format!("consume {topic} -e -f %k/%p\\n")).stdout;
    placed.lines().collect::<std::collections::BTreeSet<_>>().len()
}

#[test]
fn several_sources_are_checked_first_and_each_is_copied_once() {
    topic("merged.a", 2);
    topic("merged.b", 3);
    topic("merged.c", 1);
    run_ok("topic create merged.to -p 2");

    fail("topic copy merged.a", 2, &["needs a source and a target"]);
    fail("topic copy merged.a merged.t*", 2, &["cannot be a pattern"]);
    fail("topic copy merged.a merged.to merged.to", 2, &["both the source and the target"]);
    fail("topic copy merged.a merged.t* merged.to", 3, &["except the target"]);
    fail("topic copy merged.a merged.missing merged.to --yes", 3, &["merged.missing"]);
    fail("topic copy merged.a merged.b merged.to", 2, &["'merged.a', 'merged.b'", "--yes"]);
    assert_eq!(records_in("merged.to"), 0);

    assert_eq!(copied("topic copy merged.a --rate 1000 merged.to"), 2);
    assert_eq!(copied("topic copy merged.* merged.b merged.to --yes"), 4);
    run_ok("produce merged.b newer");
    assert_eq!(copied("topic copy merged.* merged.to"), 1);
    assert_eq!(records_in("merged.to"), 7);
}

#[test]
fn a_copy_keeps_the_records_and_is_not_made_twice() {
    run_ok("topic create intact intact-to -p 2");
    let lines = [
        r#"{"key":"a","value":"1","partition":1,"timestamp":1000000000000,"headers":[["h","x"],["h",null]]}"#,
        r#"{"key":"a","value":null,"partition":1}"#,
        r#"{"key":null,"value":{"base64":"/wA="},"partition":0}"#,
        r#"{"key":"","value":"","partition":0}"#,
    ];
    succeed(shared(), "produce intact --jsonl -z zstd", &lines.join("\n"));

    for mode in ["table", "wide", "jsonl", "csv", "name"] {
        assert!(
            run_ok(&format!("topic copy intact intact-to --dry-run -O {mode}")).stdout.contains("intact")
        );
    }
    assert_eq!(copied("topic copy intact intact-to --dry-run"), 4);
    assert_eq!(records_in("intact-to"), 0);

    assert_eq!(copied("topic copy intact intact-to"), 4);
    assert_eq!(copied("topic copy intact intact-to"), 0);
    run_ok("produce intact newer");
    assert_eq!(copied("topic copy intact intact-to"), 1);
    assert_eq!(records_by(shared(), "intact-to", "partition"), records_by(shared(), "intact", "partition"));
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_killed_copy_continues_with_its_first_range_and_partitions_by_key() {
    create_pair(shared(), "killed", 12, 6000);
    let line = "topic copy killed killed-to -o @-2h";
    for _ in 0..8 {
        drop(start_copy(shared(), &format!("{line} --rate 500"), "killed-to"));
    }
    let expected = records_by(shared(), "killed", "key");
    fill(shared(), "killed", 6000..6100);

    assert!(run_ok(line).stderr.contains("continuing the copy"));
    assert!(records_by(shared(), "killed-to", "key") == expected);

    fill(shared(), "killed-to", 0..50);
    assert_eq!(distinct_placements("killed-to"), 50, "producers choose the same partitions");
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_second_run_takes_over_from_the_first() {
    create_pair(shared(), "twice", 3, 3000);
    let line = "topic copy twice twice-to --rate 300";
    let running = start_copy(shared(), line, "twice-to");
    let suspended = Running::start(shared(), line);

    let first = running.end();
    assert!(first.code == 1 && first.stderr.contains("taken over"), "{first:?}");

    // A run that is stopped before it has read the progress would find nothing left to copy, and succeed.
    let copied_by_first = count_in(shared(), "twice-to");
    eventually("the second run writes", || count_in(shared(), "twice-to") > copied_by_first);
    suspended.signal(Signal::STOP);
    run_ok("topic copy twice twice-to");
    suspended.signal(Signal::CONT);
    assert_eq!(suspended.end().code, 1);
    assert_is_copied(shared(), "twice");
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_range_and_a_filter_select_committed_records() {
    run_ok("topic create picked picked-time picked-key picked-all -p 1");
    let record = |second: i64| {
        format!(
            "{{\"key\":\"k{}\",\"value\":\"{second}\",\"timestamp\":{}}}\n",
            second % 2,
            1_700_000_000 + second
        )
    };
    succeed(shared(), "produce picked --jsonl", &[1, 2, 9, 3, 0, 4].map(record).concat());
    let aborted = run_with(shared(), "produce picked --jsonl --tx", &(record(2) + "invalid\n"));
    assert!(aborted.stderr.contains("aborted"), "{aborted:?}");
    succeed(shared(), "produce picked --jsonl --tx", &record(5));
    let values = |topic: &str| run_ok(&format!("consume {topic} -e -f %v,")).stdout;

    run_ok("topic copy picked picked-all");
    assert_eq!(values("picked-all"), "1,2,9,3,0,4,5,");

    let by_time = "topic copy picked picked-time -o @1700000002:1700000004";
    run_ok(by_time);
    succeed(shared(), "produce picked --jsonl", &record(3));
    assert_eq!(copied(by_time), 1);
    assert_eq!(values("picked-time"), "2,3,3,");

    run_ok("topic copy picked picked-key -o 1:5 --key k1");
    fail("topic copy picked picked-key -o 1:5 --key k0", 2, &["already has records", "--yes"]);
    run_ok("topic copy picked picked-key -o 1:5 --key k0 --yes");
    assert_eq!(values("picked-key"), "9,3,2,0,");
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_rejected_record_stops_the_copy_until_it_is_accepted_or_skipped() {
    topic("strict", 10);
    succeed(shared(), "produce strict -p 1 -k large", &"x".repeat(5000));
    succeed(
        shared(),
        "produce strict --jsonl",
        r#"{"key":"old","value":"v","partition":0,"timestamp":1000000000000}"#,
    );
    run_ok("produce strict -p 0 -k last v");

    run_ok("topic create strict-to -p 2 -c max.message.bytes=2000");
    let too_large = ["offset 5 of strict-1", "max.message.bytes=5090", "--skip-rejected"];
    fail("topic copy strict strict-to --dry-run", 1, &too_large);
    let rehearsed = rows(&run("topic copy strict strict-to --dry-run -O json"));
    assert_eq!(rehearsed[1]["result"], "would stop");
    fail("topic copy strict strict-to", 1, &too_large);
    run_ok("topic config set strict-to max.message.bytes=5090");
    assert_eq!(copied("topic copy strict strict-to"), 1);
    assert_is_copied(shared(), "strict");

    // Partition 1 gets its batch of the round in which partition 0 rejects one.
    run_ok("topic create strict-recent -p 2 -c message.timestamp.before.max.ms=1d");
    fail("topic copy strict strict-recent", 1, &["offset 5 of strict-0", "message.timestamp.before.max.ms"]);
    assert_eq!(records_in("strict-recent"), 6);
    let skipping = document(&run_ok("topic copy strict strict-recent --skip-rejected -O json"));
    assert_eq!(skipping["total"], json!({"records": 6, "rejected": 1}));
    assert_eq!(records_in("strict-recent"), 12);
}

#[test]
#[ignore = ".ci/run cluster"]
fn unusable_topics_are_refused() {
    topic("refused", 4);
    fail("topic copy refused refused", 2, &["both the source and the target"]);
    fail("topic copy refused-nothing refused", 3, &["refused-nothing"]);
    fail("topic copy refused refused-to", 3, &["alluvium topic create refused-to -p 2"]);

    run_ok("topic create refused-to -c message.timestamp.type=LogAppendTime");
    fail("topic copy refused refused-to -p 2", 3, &["partitions 0 to 1"]);
    fail("topic copy refused refused-to -o 1700000000", 2, &["@1700000000"]);
    fail("topic copy refused refused-to", 2, &["replaces the timestamps"]);
    assert_eq!(records_in("refused-to"), 0);
}

#[test]
#[ignore = ".ci/run cluster"]
fn deleted_records_and_topics_are_reported() {
    create_pair(shared(), "gone", 3, 3000);
    let line = "topic copy gone gone-to";
    let slow = "topic copy gone gone-to --rate 50";

    let running = start_copy(shared(), slow, "gone-to");
    run_ok("topic delete gone-to --yes");
    run_ok("topic create gone-to -p 3");
    let ran = running.end();
    assert!(ran.code == 3 && ran.stderr.contains("deleted during the copy"), "{ran:?}");
    run_ok("topic delete gone-to --yes");
    run_ok("topic create gone-to -p 3");

    let running = start_copy(shared(), slow, "gone-to");
    running.interrupt();
    assert_eq!(running.end().code, 130);
    let before = records_in("gone-to");
    run_ok("topic trim gone --before -10 --yes");
    fail(line, 1, &["gone-2: offsets 0 to", "incomplete"]);
    fail(line, 1, &["were deleted before they were read"]);
    assert_eq!(records_in("gone-to"), before + 30);

    run_ok("topic delete gone --yes");
    topic("gone", 5);
    fail(line, 2, &["new copy"]);
    assert_eq!(copied(&format!("{line} --yes")), 5);
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_copy_leaves_a_group_without_lag_whose_deletion_allows_another() {
    let broker = Broker::ephemeral();
    let at = broker.bootstrap.as_str();
    create_pair(at, "left", 3, 100);
    succeed(at, "consume left -g left-reader -n 1", "");
    let copy = rows(&succeed(at, "topic copy left left-to -O json", ""));
    let group = copy[0]["group"].as_str().expect("a name");

    for line in ["group list", "group lag"] {
        let listed = succeed(at, line, "").stdout;
        assert!(listed.contains("left-reader") && !listed.contains("alluvium-copy"), "{line}: {listed}");
    }

    eventually("lag is exported", || http_get(&broker.admin, "/metrics").contains("left-reader"));
    let metrics = http_get(&broker.admin, "/metrics");
    assert!(!metrics.lines().any(|line| line.contains("_lag") && line.contains(group)), "{metrics}");

    for change in ["topic delete left", "topic trim left --before end", "topic delete left-to"] {
        let preview = succeed(at, &format!("{change} --dry-run"), "");
        assert!(!format!("{preview:?}").contains(group), "{preview:?}");
    }
    let preview = succeed(at, &format!("group delete {group} --dry-run"), "");
    assert!(!format!("{preview:?}").contains("has not read"), "{preview:?}");

    succeed(at, &format!("group delete {group} --yes"), "");
    succeed(at, "topic copy left left-to --yes", "");
    assert_eq!(count_in(at, "left-to"), 200);
}

/// Writes `count` records under 50 keys to a topic of 3 partitions, adds one, and writes as many again.
fn create_grown(name: &str, count: usize, padding: usize) {
    let write = |numbers: std::ops::Range<usize>| {
        let mut lines = String::new();
        for number in numbers {
            let (key, value) = (format!("k{}", number % 50), format!("{number} {}", "x".repeat(padding)));
            let record = json!({"key": key, "value": value, "timestamp": 1_700_000_000_000 + number});
            lines += &format!("{record}\n");
        }
        succeed(shared(), &format!("produce {name} --jsonl"), &lines);
    };

    run_ok(&format!("topic create {name} -p 3"));
    write(0..count);
    run_ok(&format!("topic add-partitions {name} -p 4"));
    write(count..2 * count);
}

#[track_caller]
fn assert_keys_are_in_order(topic: &str, count: usize) {
    let mut timestamps: BTreeMap<String, Vec<i64>> = BTreeMap::new();
    for (key, records) in records_by(shared(), topic, "key") {
        timestamps.insert(key, records.iter().map(|record| record[3].as_i64().expect("a time")).collect());
    }

    assert_eq!(timestamps.values().map(Vec::len).sum::<usize>(), count);
    for (key, times) in timestamps {
        assert!(times.is_sorted_by(|earlier, later| earlier < later), "{key} is out of order");
    }
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_key_in_two_source_partitions_stays_in_order_across_kills() {
    create_grown("grown", 1000, 0);
    run_ok("topic create grown-to -p 12");
    for _ in 0..4 {
        drop(start_copy(shared(), "topic copy grown grown-to --rate 500", "grown-to"));
    }
    run_ok("topic copy grown grown-to");
    assert_keys_are_in_order("grown-to", 2000);
}

#[test]
#[ignore = ".ci/run long, not drawn"]
fn a_merge_keeps_the_order_of_more_than_its_buffer_holds() {
    create_grown("bulky", 4000, 10_000);
    run_ok("topic create bulky-to -p 12");
    run_ok("topic copy bulky bulky-to");
    assert_keys_are_in_order("bulky-to", 8000);
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_copy_partitions_as_the_producers_of_the_source_do() {
    let crc32 = |key: &str, count: u32| crc32fast::hash(key.as_bytes()) % count;
    let write = |topic: &str, partition_of: &dyn Fn(&str) -> u32| {
        let mut lines = String::new();
        for number in 0..50 {
            let key = format!("k{number}");
            lines += &format!("{}\n", json!({"key": key, "value": "v", "partition": partition_of(&key)}));
        }
        succeed(shared(), &format!("produce {topic} --jsonl"), &lines);
    };
    run_ok("topic create hashed hashed-custom -p 3");
    run_ok("topic create hashed-to hashed-java hashed-custom-to -p 12");
    run_ok("topic create hashed-indexed -p 12 -c key.index.enable=true");

    write("hashed", &|key| crc32(key, 3));
    assert_eq!(run_ok("topic copy hashed hashed-to").stderr.matches("with crc32").count(), 1);
    write("hashed-to", &|key| crc32(key, 12));
    assert_eq!(distinct_placements("hashed-to"), 50);
    fail("topic copy hashed hashed-to --partitioner murmur2", 2, &["partitions with crc32"]);

    run_ok("topic copy hashed hashed-java --partitioner murmur2");
    fill(shared(), "hashed-java", 0..50);
    assert_eq!(distinct_placements("hashed-java"), 50);
    assert_eq!(copied("topic copy hashed hashed-indexed"), 50);

    write("hashed-custom", &|key| (crc32(key, 3) + 1) % 3);
    assert!(run_ok("topic copy hashed-custom hashed-custom-to").stderr.contains("fit neither"));
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_filter_applies_to_encoded_records_with_decode() {
    let broker = Broker::ephemeral();
    let at = broker.bootstrap.as_str();
    let schema = r#"{"type": "record", "name": "Order", "fields": [{"name": "cents", "type": "long"}]}"#;
    succeed(at, "topic create orders refunds -p 1", "");
    succeed(at, "schema register orders-value -", schema);
    succeed(at, "produce orders --schema latest", "{\"cents\": 1}\n{\"cents\": -1}\n");

    let line = "topic copy orders refunds --where cents<0";
    let undecided = super::run_with(at, line, "");
    assert!(undecided.code == 1 && undecided.stderr.contains("--decode is needed"), "{undecided:?}");
    let repeated = super::run_with(at, line, "");
    assert!(repeated.code == 1 && repeated.stderr.contains("an earlier run left out"), "{repeated:?}");
    // The records are undecided only for a range that includes them.
    for (range, code) in [("@2026-02-14:1h", 7), ("@-1h:2h", 1)] {
        let searched = super::run_with(at, &format!("search orders --where cents<0 -o {range}"), "");
        assert_eq!(searched.code, code, "{searched:?}");
    }

    succeed(at, &format!("{line} --decode"), "");
    assert_eq!(records_by(at, "refunds", "key")["null"], records_by(at, "orders", "key")["null"][1..]);
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_repeated_copy_adds_all_that_its_range_has_gained() {
    run_ok("topic create gaining -p 1");
    fill(shared(), "gaining", 0..10);
    // Each range, with the records that it has at first, and those that it gains.
    let cases = [("-5", 5, 20), ("@-1h:2h", 10, 20), ("5:15", 5, 5), ("@2200-01-01", 0, 0)];
    let copy = |index: usize, range: &str| copied(&format!("topic copy gaining gaining-{index} -o {range}"));

    for (index, (range, first, _)) in cases.into_iter().enumerate() {
        run_ok(&format!("topic create gaining-{index} -p 1"));
        assert_eq!(copy(index, range), first, "{range}");
    }
    fill(shared(), "gaining", 10..30);
    for (index, (range, _, gained)) in cases.into_iter().enumerate() {
        assert_eq!(copy(index, range), gained, "{range}");
    }
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_repeated_copy_includes_added_partitions() {
    create_pair(shared(), "widened", 3, 50);
    let first = rows(&run_ok("topic copy widened widened-to -O json"));
    // Even so, the copy's group gets no offset in the added partition.
    let group = first[0]["group"].as_str().expect("a name");
    run_ok(&format!("group config {group} offsets.new.partitions.from.start=true"));

    run_ok("topic add-partitions widened -p 4");
    fill(shared(), "widened", 50..100);
    succeed(shared(), "produce widened --jsonl", r#"{"key":"k1","value":"late","timestamp":1000000000000}"#);
    assert_eq!(copied("topic copy widened widened-to"), 51);
    assert_eq!(distinct_placements("widened-to"), 50);
    assert_eq!(copied("topic copy widened widened-to"), 0);
}

#[test]
#[ignore = ".ci/run long"]
fn a_copy_survives_the_loss_of_each_broker() {
    let mut small = || {
        ["offsets.topic", "transaction.state.log"]
            .map(|name| format!("--set={name}.num.partitions=3"))
            .to_vec()
    };
    let mut cluster = Cluster::start(&mut small);
    let brokers = cluster.brokers();
    succeed(&brokers, "cluster health --wait", "");
    create_pair(&brokers, "failover", 5, 20_000);

    let running = start_copy(&brokers, "topic copy failover failover-to --rate 1000", "failover-to");
    for node in 0..3 {
        cluster.end(node, StopMode::Killed);
        let before = count_in(&brokers, "failover-to");
        eventually("the copy goes on", || count_in(&brokers, "failover-to") > before);
        cluster.start_nodes(&[node], &mut small);
    }

    let ran = running.end();
    assert_eq!(ran.code, 0, "{ran:?}");
    assert_is_copied(&brokers, "failover");
}

#[test]
#[ignore = ".ci/run cluster"]
fn produce_warns_of_split_keys_and_can_ignore_partitions() {
    create_pair(shared(), "split", 12, 50);
    run_ok("topic create split-same -p 3");
    run_ok("topic create split-by-key -p 2");
    let dump = run_ok("consume split -e --jsonl").stdout;

    assert_eq!(succeed(shared(), "produce split-same --jsonl", &dump).stderr, "");
    let warned = succeed(shared(), "produce split-to --jsonl", &dump).stderr;
    assert_eq!(warned.matches("--ignore-partitions").count(), 1, "{warned}");

    let stopped =
        run_with(shared(), "produce split-by-key --jsonl", r#"{"key":"k","value":"v","partition":2}"#);
    assert!(stopped.code == 3 && stopped.stderr.contains("--ignore-partitions --from-line 1"), "{stopped:?}");
    assert_eq!(succeed(shared(), "produce split-by-key --jsonl --ignore-partitions", &dump).stderr, "");
    fill(shared(), "split-by-key", 0..50);
    assert_eq!(distinct_placements("split-by-key"), 50);
}

#[test]
#[ignore = ".ci/run cluster"]
fn the_examples_of_the_guide_work() {
    let broker = Broker::ephemeral();
    succeed(&broker.bootstrap, "topic create orders suspects -p 3", "");
    succeed(&broker.bootstrap, "produce orders", "{\"cents\":100}\n{\"cents\":5000}\n");

    let blocks = manual::blocks(&manual::page("guides/copy-a-topic.md"));
    let mut script = String::from("alluvium() { \"$PROGRAM\" \"$@\"; }\n");
    for block in blocks.iter().filter(|block| block.language == "sh" && !block.code.contains("-profile")) {
        script.push_str(&block.code);
    }
    let mut shell = Command::new("bash");
    shell.args(["-ec", &script]).env("PROGRAM", env!("CARGO_BIN_EXE_alluvium"));
    let output = command(shell, &broker.bootstrap, "").wait_with_output().expect("the exit status");
    assert!(output.status.success(), "{output:?}");

    let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
    let shown = blocks.iter().find(|block| block.language == "text").expect("the output");
    let heading = words(shown.code.lines().next().expect("a heading"));
    let printed: Vec<String> = String::from_utf8_lossy(&output.stdout).lines().map(words).collect();
    assert!(printed.contains(&heading), "{printed:?}");
    // The dry run counts the one large order.
    assert_eq!(printed.last().expect("a total"), "TOTAL 1 0");
    assert_eq!(count_in(&broker.bootstrap, "orders-v2"), 2);
    assert_eq!(count_in(&broker.bootstrap, "suspects"), 0);
}
