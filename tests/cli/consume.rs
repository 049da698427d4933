//! `consume`: members of groups that come and go, and brokers that go away.

use alluvium::protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};

use super::{Broker, Running, document, rows, run, run_with, shared, topic, well};
use crate::support::{wait::eventually, wire::Wire};

/// The value of a line of JSONL.
fn value(line: &str) -> String {
    let record: serde_json::Value = serde_json::from_str(line).expect("JSON");
    record["value"].as_str().expect("a value").to_owned()
}

/// What a group committed in all.
fn committed(group: &str) -> i64 {
    rows(&well(&format!("group lag {group} -O json")))
        .iter()
        .filter_map(|row| row["committed"].as_i64())
        .sum()
}

/// A broker that ends and does not come back ends a read with exit code 4, with a whole document of what was read.
#[test]
fn a_broker_that_goes_away_ends_a_read() {
    let mut broker = Broker::ephemeral();
    assert_eq!(run_with(&broker.bootstrap, "topic create gone --partitions 1", "").code, 0);
    assert_eq!(run_with(&broker.bootstrap, "produce gone first second", "").code, 0);
    let mut running = Running::start(&broker.bootstrap, "consume gone -O json");
    // The beginning of the document and a record, which ends where the next begins.
    let printed = format!("{}\n{}\n", running.line(), running.line());
    broker.kill();
    let mut ran = running.end();
    assert_eq!(ran.code, 4, "{ran:?}");
    assert!(ran.stderr.contains("trying on for"), "it says that it waits for a lost broker: {ran:?}");
    ran.stdout = printed + &ran.stdout;
    let document = document(&ran);
    assert_eq!(document["data"][0]["value"], "first");
    assert_eq!(document["errors"][0]["item"], broker.bootstrap.as_str(), "{document}");
}

/// A group whose commit is outside of the log goes on from where -o says, and says so.
#[test]
fn a_group_outside_of_the_log_begins_where_the_option_says() {
    topic("outside", 10);
    // No command commits there, but any client may.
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
            }],
            ..OffsetCommitRequest::default()
        };
        let answer = Wire::open(shared()).call(&request, 8);
        assert!(answer.topics[0].partitions.iter().all(|partition| partition.error_code == 0), "{answer:?}");
    };
    well("group seek outsiders --to start --topics outside");
    commit();
    let ran = well("consume outside -g outsiders -n 10 --jsonl");
    assert_eq!(ran.stdout.lines().count(), 10);
    assert!(ran.stderr.contains("offset 1000 of outside-0"), "{}", ran.stderr);
    assert_eq!(committed("outsiders"), 10);
    commit();
    assert_eq!(well("consume outside -g outsiders -o -1 -n 2 --jsonl").stdout.lines().count(), 2);
    assert_eq!(committed("outsiders"), 10);
}

/// After a rebalance a member does not print again the records of partitions that it keeps, though nothing is committed.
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
    // The second member has its half, so the first has been through the rebalance, or is in it.
    let ran = run_with(
        shared(),
        "produce shared-out --jsonl",
        "{\"value\":\"new\",\"partition\":0}\n{\"value\":\"new\",\"partition\":1}\n",
    );
    assert_eq!(ran.code, 0, "{ran:?}");
    assert_eq!(value(&second.line()), "new");
    assert_eq!(value(&first.line()), "new");
    // And back again.
    second.interrupt();
    assert_eq!(second.end().code, 130);
    assert_eq!(value(&first.line()), "new", "of the partition that came back, what it had not printed");
    first.interrupt();
    let rest = first.end();
    assert_eq!((rest.code, rest.stdout.as_str()), (130, ""));
    seen.sort();
    seen.dedup();
    assert_eq!(seen.len(), 20);
}

/// A read that fails commits what it printed before it leaves the group.
#[test]
fn a_failed_read_commits_what_it_printed() {
    topic("stays", 2);
    topic("goes", 2);
    let mut running = Running::start(shared(), "consume stays goes -g failing --jsonl");
    for _ in 0..4 {
        running.line();
    }
    eventually("the first commit", || run("group describe failing").code == 0 && committed("failing") == 4);
    well("produce stays one-more -k k0");
    assert_eq!(value(&running.line()), "one-more");
    well("topic delete goes --yes");
    let ran = running.end();
    assert_eq!(ran.code, 3, "{ran:?}");
    let lag = rows(&well("group lag failing -O json"));
    let behind: i64 =
        lag.iter().filter(|row| row["topic"] == "stays").filter_map(|row| row["lag"].as_i64()).sum();
    assert_eq!(behind, 0, "{lag:?}");
    well("group delete failing --yes");
}

/// An offset that no partition has come to yet is refused, also by a read that ends.
#[test]
fn an_offset_beyond_every_end_is_refused() {
    well("topic create ahead --partitions 2");
    assert_eq!(run_with(shared(), "produce ahead", "a\n").code, 0);
    let ran = run("consume ahead -o 500 -e");
    assert_eq!(ran.code, 1, "{ran:?}");
    assert!(ran.stderr.contains("OFFSET_OUT_OF_RANGE"), "{ran:?}");
    assert_eq!(well("consume ahead -o 0 -e -f %v\\n").stdout, "a\n");
}

/// With a range each partition gives the records that it has, none if it ends before the range; with `-e` the command does not wait.
#[test]
fn a_range_takes_what_each_partition_has() {
    well("topic create uneven --partitions 2");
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
    let group = well("consume uneven -g uneven -o 15 -e -f %v\\n");
    assert_eq!(group.stdout, (25..30).map(|n| format!("{n}\n")).collect::<String>());
}

/// A read that goes on begins where each partition has the offset, and waits in those that do not have it yet.
#[test]
fn an_offset_that_one_partition_lacks_stops_nobody() {
    well("topic create partly --partitions 2");
    let line = |n, partition| format!("{{\"value\":\"{n}\",\"partition\":{partition}}}\n");
    let input: String = (0..30).map(|n| line(n, i32::from(n >= 10))).collect();
    assert_eq!(run_with(shared(), "produce partly --jsonl", &input).code, 0);
    let mut running = Running::start(shared(), "consume partly -o 15 -f %p:%o\\n");
    let read: Vec<String> = (0..5).map(|_| running.line()).collect();
    assert_eq!(read, (15..20).map(|offset| format!("1:{offset}")).collect::<Vec<_>>());
    // what partition 0 has below 15 was not asked for
    let input: String = (0..6).map(|n| line(n, 0)).collect();
    assert_eq!(run_with(shared(), "produce partly --jsonl", &input).code, 0);
    assert_eq!(running.line(), "0:15");
    running.interrupt();
    let ran = running.end();
    assert_eq!((ran.code, ran.stdout.as_str()), (130, ""), "{ran:?}");
}

/// The words of other tools are understood, and one that may mean something else is not guessed.
#[test]
fn places_have_the_names_of_other_tools() {
    topic("named", 4);
    for place in ["-o start", "-o earliest", "-o beginning", "--from-beginning"] {
        assert_eq!(well(&format!("consume named {place} -e -f %v\\n")).stdout.lines().count(), 4, "{place}");
    }
    for place in ["end", "latest"] {
        assert_eq!(well(&format!("consume named -o {place} -e")).stdout.lines().count(), 1, "{place}");
    }
    // seconds since 1970, meant as a time
    let ran = run("consume named -o 1358244000 -e");
    assert_eq!(ran.code, 1, "{ran:?}");
    assert!(ran.stderr.contains("-o @1358244000, which is the time 2013-01-15T10:00:00.000Z"), "{ran:?}");
    let ran = well("consume named -o @2013-01-15 -e");
    assert!(ran.stderr.contains("taken as UTC"), "{ran:?}");
    assert_eq!(well("consume named -o @2013-01-15T00:00Z -e").stderr, "");
}

/// A group goes on where it committed, whatever `-o` says, and says so once.
#[test]
fn a_group_says_that_its_commits_win() {
    topic("won", 10);
    assert_eq!(well("consume won -g winners -o start -n 10 -f %v\\n").stderr, "");
    let ran = well("consume won -g winners -o start -e -f %v\\n");
    assert_eq!(ran.stdout, "");
    assert!(ran.stderr.contains("group seek winners"), "{ran:?}");
    assert_eq!(well("consume won -g winners -e -f %v\\n").stderr, "", "without -o there is nothing to say");
}

/// A second member that joins while the first is stuck tells the user what it waits for.
#[test]
fn a_member_says_what_it_waits_for() {
    topic("stuck", 2);
    let mut first = Running::start(shared(), "consume stuck -g stuck --jsonl");
    first.line();
    first.signal(rustix::process::Signal::STOP);
    let second = Running::start(shared(), "consume stuck -g stuck --jsonl");
    std::thread::sleep(std::time::Duration::from_secs(8));
    second.interrupt();
    first.signal(rustix::process::Signal::CONT);
    let ran = second.end();
    assert!(ran.stderr.contains("waiting for group 'stuck'"), "{ran:?}");
}

/// A member of a group goes on where it was, when its broker comes back.
#[test]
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
    // Longer than the interval of commits, so one of them finds no broker.
    std::thread::sleep(std::time::Duration::from_secs(3));
    let _broker = Broker::again(data.path(), &address, &[]);
    assert_eq!(run_with(&address, "produce lasting after", "").code, 0);
    assert_eq!(value(&running.line()), "after");
    running.interrupt();
    let ran = running.end();
    assert_eq!((ran.code, ran.stdout.as_str()), (130, ""), "{ran:?}");
    let lag = rows(&run_with(&address, "group lag lasting -O json", ""));
    assert_eq!(lag[0]["lag"], 0, "{lag:?}");
}

/// A partition that cannot be served is reported; the others are read, and the topic can be deleted.
#[test]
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
    std::fs::create_dir(&segment).expect("a folder in its place");
    let broker = Broker::on(data.path(), &[]);

    assert_eq!(run(&broker, "consume halved -p 1 -e -f %v\\n", "").stdout, "b\n");
    assert_eq!(run(&broker, "produce halved -p 1 more", "").code, 0);
    // The others are read: to the end, with a failure for the one that is offline; without an end; and by a group.
    for line in ["consume halved -e -f %v\\n", "consume halved -g half -e -f %v\\n"] {
        let ran = run(&broker, line, "");
        assert_eq!((ran.code, ran.stdout.as_str()), (1, "b\nmore\n"), "{line}: {ran:?}");
        assert!(ran.stderr.contains("halved-0"), "{line}: {ran:?}");
    }
    let mut running = Running::start(&broker.bootstrap, "consume halved -f %v\\n");
    assert_eq!([running.line(), running.line()], ["b", "more"]);
    running.interrupt();
    let ran = running.end();
    assert!(ran.code == 130 && ran.stderr.contains("halved-0"), "{ran:?}");
    let offsets = run(&broker, "topic offsets halved -O json", "");
    assert_eq!(offsets.code, 1, "{offsets:?}");
    let document = document(&offsets);
    assert_eq!((&document["data"][0]["partition"], &document["data"][0]["records"]), (&1.into(), &2.into()));
    assert_eq!(document["errors"][0]["item"], "halved-0", "{document}");
    let lag = run(&broker, "group lag halves -O json", "");
    assert_eq!(lag.code, 1, "{lag:?}");
    let lag = self::document(&lag);
    assert_eq!((&lag["data"][0]["lag"], &lag["data"][1]["lag"]), (&serde_json::Value::Null, &1.into()));
    let deleted = run(&broker, "topic delete halved --yes -O json", "");
    assert_eq!(deleted.code, 0, "{deleted:?}");
    assert!(self::document(&deleted)["data"][0]["records"].is_null(), "{deleted:?}");
    assert!(!data.path().join("halved-0").exists(), "{deleted:?}");
}

/// The second record is held back for longer than a fetch may take.
#[test]
fn a_quota_is_waited_for() {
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
