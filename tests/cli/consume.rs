//! Tests of `consume`: group membership changes and broker failures.

use std::{io::Read, process::Command};

use alluvium::protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};

use super::{Broker, Running, command, document, rows, run, run_ok, run_with, shared, topic};
use crate::support::{wait::eventually, wire::Wire};

/// The record value in a line of JSONL output.
fn value(line: &str) -> String {
    let record: serde_json::Value = serde_json::from_str(line).expect("JSON");
    record["value"].as_str().expect("a value").to_owned()
}

/// The sum of a group's committed offsets.
fn committed(group: &str) -> i64 {
    rows(&run_ok(&format!("group lag {group} -O json")))
        .iter()
        .filter_map(|row| row["committed"].as_i64())
        .sum()
}

/// If the broker stays down, `consume` exits with status 4 and still completes its JSON document.
#[test]
#[ignore = ".ci/run cluster"]
fn consume_fails_if_the_broker_stays_down() {
    let mut broker = Broker::ephemeral();
    assert_eq!(run_with(&broker.bootstrap, "topic create gone --partitions 1", "").code, 0);
    assert_eq!(run_with(&broker.bootstrap, "produce gone first second", "").code, 0);
    let mut running = Running::start(&broker.bootstrap, "consume gone -O json");
    // Read the JSON document's opening line and the first record. The second record cannot be read yet, because a
    // record's line ends only when the next record is printed.
    let printed = format!("{}\n{}\n", running.line(), running.line());
    broker.kill();
    let mut ran = running.end();
    assert_eq!(ran.code, 4, "{ran:?}");
    assert!(
        ran.stderr.contains("retrying for"),
        "the command reports that it is waiting for the broker: {ran:?}"
    );
    ran.stdout = printed + &ran.stdout;
    let document = document(&ran);
    assert_eq!(document["data"][0]["value"], "first");
    assert_eq!(document["errors"][0]["item"], broker.bootstrap.as_str(), "{document}");
}

/// If the committed offset is out of range, `consume` reports it and starts at the position given by `-o`.
#[test]
fn out_of_range_commit_falls_back_to_the_offset_option() {
    topic("outside", 10);
    // The CLI never commits an out-of-range offset, so send the request directly.
    let commit = || {
        let partition = |partition_index| OffsetCommitRequestPartition {
            partition_index,
            committed_offset: 1000,
            ..OffsetCommitRequestPartition::default()
        };
        let request = OffsetCommitRequest {
            group_id: "outsiders".into(),
            topics: vec![OffsetCommitRequestTopic {
                name: "outside".into(),
                partitions: [0, 1].map(partition).to_vec(),
                ..Default::default()
            }],
            ..OffsetCommitRequest::default()
        };
        let response = Wire::open(shared()).call(&request, 8);
        assert!(
            response.topics[0].partitions.iter().all(|partition| partition.error_code == 0),
            "{response:?}"
        );
    };
    run_ok("group seek outsiders --to start --topics outside --create");
    commit();
    let ran = run_ok("consume outside -g outsiders -n 10 --jsonl");
    assert_eq!(ran.stdout.lines().count(), 10);
    assert!(ran.stderr.contains("offset 1000 of outside-0"), "{}", ran.stderr);
    assert_eq!(committed("outsiders"), 10);
    commit();
    assert_eq!(run_ok("consume outside -g outsiders -o -1 -n 2 --jsonl").stdout.lines().count(), 2);
    assert_eq!(committed("outsiders"), 10);
}

/// After a rebalance, a member does not reprint records from partitions it keeps, even without committed offsets.
#[test]
fn a_rebalance_repeats_nothing() {
    topic("shared-out", 20);
    let line = "consume shared-out -g sharers --no-commit --jsonl";
    let mut first = Running::start(shared(), line);
    let mut seen: Vec<String> = (0..20).map(|_| value(&first.line())).collect();
    let mut second = Running::start(shared(), line);
    for _ in 0..10 {
        value(&second.line());
    }
    // The second member has its assignment, so the first has at least started rebalancing.
    let ran = run_with(
        shared(),
        "produce shared-out --jsonl",
        "{\"value\":\"new\",\"partition\":0}\n{\"value\":\"new\",\"partition\":1}\n",
    );
    assert_eq!(ran.code, 0, "{ran:?}");
    assert_eq!(value(&second.line()), "new");
    assert_eq!(value(&first.line()), "new");
    // Stop the second member, so that its partition returns to the first.
    second.interrupt();
    assert_eq!(second.end().code, 130);
    assert_eq!(value(&first.line()), "new", "only the unprinted records of the reassigned partition");
    first.interrupt();
    let rest = first.end();
    assert_eq!((rest.code, rest.stdout.as_str()), (130, ""));
    seen.sort();
    seen.dedup();
    assert_eq!(seen.len(), 20);
}

/// When `consume` fails, it commits the offsets of the printed records before leaving the group.
#[test]
fn a_failed_read_commits_what_it_printed() {
    topic("stays", 2);
    topic("goes", 2);
    let mut running = Running::start(shared(), "consume stays goes -g failing --jsonl");
    for _ in 0..4 {
        running.line();
    }
    eventually("the first commit", || run("group describe failing").code == 0 && committed("failing") == 4);
    run_ok("produce stays one-more -k k0");
    assert_eq!(value(&running.line()), "one-more");
    run_ok("topic delete goes --yes");
    let ran = running.end();
    assert_eq!(ran.code, 3, "{ran:?}");
    let lag = rows(&run_ok("group lag failing -O json"));
    let behind: i64 =
        lag.iter().filter(|row| row["topic"] == "stays").filter_map(|row| row["lag"].as_i64()).sum();
    assert_eq!(behind, 0, "{lag:?}");
    run_ok("group delete failing --yes");
}

/// An offset beyond the end of every partition is rejected, even with `-e`.
#[test]
fn an_offset_beyond_every_end_is_rejected() {
    run_ok("topic create ahead --partitions 2");
    assert_eq!(run_with(shared(), "produce ahead", "a\n").code, 0);
    let ran = run("consume ahead -o 500 -e");
    assert!(ran.code == 2 && ran.stderr.contains("no partition has reached it"), "{ran:?}");
    assert_eq!(run_ok("consume ahead -o 0 -e -f %v\\n").stdout, "a\n");
}

/// An offset range returns the existing records of each partition, or none if the partition ends before the range
/// starts. With `-e`, the command does not wait for more.
#[test]
fn a_range_returns_the_existing_records() {
    run_ok("topic create uneven --partitions 2");
    let line = |n, partition| format!("{{\"value\":\"{n}\",\"partition\":{partition}}}\n");
    let input: String = (0..30).map(|n| line(n, i32::from(n >= 10))).collect();
    assert_eq!(run_with(shared(), "produce uneven --jsonl", &input).code, 0);
    for (range, expected) in [
        ("-o 15:18", 25..28),
        ("-o 15 -e", 25..30),
        ("-o 15:1000", 25..30),
        ("-o 15:1000 -e", 25..30),
        ("-p 0 -o :1000 -e", 0..10),
        ("-p 1 -o 15:1000 -e", 25..30),
    ] {
        let ran = run(&format!("consume uneven {range} -f %v\\n"));
        assert_eq!(ran.code, 0, "{range}: {ran:?}");
        let expected: String = expected.map(|n| format!("{n}\n")).collect();
        assert_eq!(ran.stdout, expected, "{range}");
    }
    let group = run_ok("consume uneven -g uneven -o 15 -e -f %v\\n");
    assert_eq!(group.stdout, (25..30).map(|n| format!("{n}\n")).collect::<String>());
}

/// Without `-e`, `consume` reads the partitions that have reached the requested offset, and waits for shorter
/// partitions to grow to that offset.
#[test]
fn a_short_partition_does_not_block_the_others() {
    run_ok("topic create partly --partitions 2");
    let line = |n, partition| format!("{{\"value\":\"{n}\",\"partition\":{partition}}}\n");
    let input: String = (0..30).map(|n| line(n, i32::from(n >= 10))).collect();
    assert_eq!(run_with(shared(), "produce partly --jsonl", &input).code, 0);
    let mut running = Running::start(shared(), "consume partly -o 15 -f %p:%o\\n");
    let read: Vec<String> = (0..5).map(|_| running.line()).collect();
    assert_eq!(read, (15..20).map(|offset| format!("1:{offset}")).collect::<Vec<_>>());
    // Records of partition 0 below the start offset, 15, must be skipped.
    let input: String = (0..6).map(|n| line(n, 0)).collect();
    assert_eq!(run_with(shared(), "produce partly --jsonl", &input).code, 0);
    assert_eq!(running.line(), "0:15");
    running.interrupt();
    let ran = running.end();
    assert_eq!((ran.code, ran.stdout.as_str()), (130, ""), "{ran:?}");
}

/// Other tools' names for offsets are accepted. Ambiguous values are not guessed.
#[test]
fn accepts_offset_names_of_other_tools() {
    topic("named", 4);
    for start_flag in ["-o start", "-o earliest", "-o beginning", "--from-beginning"] {
        assert_eq!(
            run_ok(&format!("consume named {start_flag} -e -f %v\\n")).stdout.lines().count(),
            4,
            "{start_flag}"
        );
    }
    for start_flag in ["end", "latest"] {
        assert_eq!(
            run_ok(&format!("consume named -o {start_flag} -e")).stdout.lines().count(),
            1,
            "{start_flag}"
        );
    }
    // A Unix timestamp in seconds, mistakenly given as an offset.
    let ran = run("consume named -o 1358244000 -e");
    assert_eq!(ran.code, 2, "{ran:?}");
    assert!(
        ran.stderr.contains("--offset @1358244000, which is the time 2013-01-15T10:00:00.000Z"),
        "{ran:?}"
    );
    let ran = run_ok("consume named -o @2013-01-15 -e");
    assert!(ran.stderr.contains("taken as UTC"), "{ran:?}");
    assert_eq!(run_ok("consume named -o @2013-01-15T00:00Z -e").stderr, "");
}

/// Committed offsets take precedence over `-o`, and `consume` reports this once.
#[test]
fn committed_offsets_override_the_offset_option() {
    topic("won", 10);
    assert_eq!(run_ok("consume won -g winners -o start -n 10 -f %v\\n").stderr, "");
    let ran = run_ok("consume won -g winners -o start -e -f %v\\n");
    assert_eq!(ran.stdout, "");
    assert!(ran.stderr.contains("group seek winners"), "{ran:?}");
    assert_eq!(run_ok("consume won -g winners -e -f %v\\n").stderr, "", "no warning without -o");
}

/// A stalled member blocks another member's join. The joining member reports that it is waiting for the group.
#[test]
#[ignore = ".ci/run long"]
fn a_member_reports_a_blocked_join() {
    topic("stuck", 2);
    let mut first = Running::start(shared(), "consume stuck -g stuck --jsonl");
    first.line();
    first.signal(rustix::process::Signal::STOP);
    let second = Running::start(shared(), "consume stuck -g stuck --jsonl");
    second.wait_for_stderr("waiting for group 'stuck'");
    second.interrupt();
    first.signal(rustix::process::Signal::CONT);
    second.end();
}

/// A group member resumes at its position after the broker restarts.
#[test]
#[ignore = ".ci/run long"]
fn a_member_outlives_a_restart_of_the_broker() {
    let data = tempfile::tempdir().expect("a data directory");
    let mut broker = Broker::on(data.path(), &[]);
    let address = broker.bootstrap.clone();
    assert_eq!(run_with(&address, "topic create lasting --partitions 1", "").code, 0);
    let mut running = Running::start(&address, "consume lasting -g lasting --jsonl");
    for n in 0..3 {
        let value = format!("before-{n}");
        assert_eq!(run_with(&address, &format!("produce lasting {value}"), "").code, 0);
        assert_eq!(self::value(&running.line()), value);
    }
    broker.kill();
    // Sleep longer than the commit interval, so that a commit is attempted while the broker is down.
    std::thread::sleep(std::time::Duration::from_secs(3));
    let _broker = Broker::restart(data.path(), &address, &[]);
    assert_eq!(run_with(&address, "produce lasting after", "").code, 0);
    assert_eq!(value(&running.line()), "after");
    running.interrupt();
    let ran = running.end();
    assert_eq!((ran.code, ran.stdout.as_str()), (130, ""), "{ran:?}");
    let lag = rows(&run_with(&address, "group lag lasting -O json", ""));
    assert_eq!(lag[0]["lag"], 0, "{lag:?}");
}

/// An offline partition is reported. The other partitions remain readable, and the topic can be deleted.
#[test]
#[ignore = ".ci/run cluster"]
fn an_offline_partition_does_not_hold_up_the_others() {
    let data = tempfile::tempdir().expect("a data directory");
    let mut broker = Broker::on(data.path(), &[]);
    let run = |broker: &Broker, line: &str, input: &str| run_with(&broker.bootstrap, line, input);
    assert_eq!(run(&broker, "topic create halved --partitions 2", "").code, 0);
    let input = "{\"value\":\"a\",\"partition\":0}\n{\"value\":\"b\",\"partition\":1}\n";
    assert_eq!(run(&broker, "produce halved --jsonl", input).code, 0);
    assert_eq!(run(&broker, "consume halved -g halves -e", "").code, 0);
    broker.terminate();
    assert!(broker.wait().success());
    let segment = data.path().join("halved-0/00000000000000000000.log");
    std::fs::remove_file(&segment).expect("removing");
    std::fs::create_dir(&segment).expect("a directory in its place");
    let broker = Broker::on(data.path(), &[]);

    assert_eq!(run(&broker, "consume halved -p 1 -e -f %v\\n", "").stdout, "b\n");
    assert_eq!(run(&broker, "produce halved -p 1 more", "").code, 0);
    // The online partition is readable with `-e` (which reports an error for the offline one), without `-e`, and in a
    // group.
    let lines = [
        "consume halved -e -f %v\\n",
        "consume halved -g half -e -f %v\\n",
        "topic offsets halved -O json",
        "group lag halves -O json",
    ];
    let bootstrap = broker.bootstrap.as_str();
    // Each command waits out its timeout, so they run at once.
    let [alone, in_group, offsets, lag] = std::thread::scope(|scope| {
        let commands =
            lines.map(|line| scope.spawn(move || run_with(bootstrap, &format!("{line} --timeout 4s"), "")));
        commands.map(|command| command.join().expect("a command"))
    });
    for (line, ran) in [(lines[0], alone), (lines[1], in_group)] {
        assert_eq!((ran.code, ran.stdout.as_str()), (1, "b\nmore\n"), "{line}: {ran:?}");
        assert!(ran.stderr.contains("halved-0"), "{line}: {ran:?}");
    }
    let mut running = Running::start(&broker.bootstrap, "consume halved -f %v\\n --timeout 4s");
    assert_eq!([running.line(), running.line()], ["b", "more"]);
    running.interrupt();
    let ran = running.end();
    assert!(ran.code == 130 && ran.stderr.contains("halved-0"), "{ran:?}");
    assert_eq!(offsets.code, 1, "{offsets:?}");
    let document = document(&offsets);
    assert_eq!((&document["data"][0]["partition"], &document["data"][0]["records"]), (&1.into(), &2.into()));
    assert_eq!(document["errors"][0]["item"], "halved-0", "{document}");
    assert_eq!(lag.code, 1, "{lag:?}");
    let lag = self::document(&lag);
    assert_eq!((&lag["data"][0]["lag"], &lag["data"][1]["lag"]), (&serde_json::Value::Null, &1.into()));
    let deleted = run(&broker, "topic delete halved --yes -O json --timeout 4s", "");
    assert_eq!(deleted.code, 0, "{deleted:?}");
    assert!(self::document(&deleted)["data"][0]["records"].is_null(), "{deleted:?}");
    assert!(!data.path().join("halved-0").exists(), "{deleted:?}");
}

/// `consume` keeps waiting when a quota delays the second record for longer than the fetch timeout.
#[test]
#[ignore = ".ci/run long"]
fn consume_waits_while_throttled() {
    let broker = Broker::ephemeral();
    let record = "x".repeat(8500);
    for line in
        ["topic create t -p 1", "produce t", "produce t", "quota set --for-user * consumer_byte_rate=1000"]
    {
        assert_eq!(run_with(&broker.bootstrap, line, &record).code, 0, "{line}");
    }
    let ran = run_with(&broker.bootstrap, "consume t -o start -e -f %o", "");
    assert_eq!((ran.code, &*ran.stdout, &*ran.stderr), (0, "01", ""));
}

#[test]
fn a_bounded_read_ends_if_its_remaining_records_are_deleted() {
    run_ok("topic create emptied --partitions 1");
    // More than the fetcher reads ahead.
    let input = format!("{}\n", "x".repeat(600_000)).repeat(12);
    assert_eq!(run_with(shared(), "produce emptied", &input).code, 0);

    let mut program = Command::new("timeout");
    program.args(["60", env!("CARGO_BIN_EXE_alluvium")]);
    let mut reader = command(program, shared(), "consume emptied -e -f %v\\n");
    // From the first byte on, the full pipe holds the reader back.
    reader.stdout.as_mut().expect("a pipe").read_exact(&mut [0]).expect("a record");
    run_ok("topic trim emptied --before end --yes");

    let output = reader.wait_with_output().expect("the exit status");
    assert_eq!(output.status.code(), Some(0));
    assert!(String::from_utf8_lossy(&output.stderr).contains("were removed before they were read"));
}
