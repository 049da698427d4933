//! `group describe` explains a group's lag, and it, `group lag` and `group list` show pauses.

use std::{
    io::{BufRead, BufReader},
    process::Command,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use rustix::process::Signal;
use serde_json::{Value, json};

use super::{Broker, Running, command, rows, run_ok, run_with, shared, topic};
use crate::support::wait::{eventually, wait_for};

fn progress(broker: &str, group: &str) -> Value {
    let described = rows(&run_with(broker, &format!("group describe {group} -O json"), ""));
    described.first().map_or(Value::Null, |row| row["progress"].clone())
}

#[test]
fn describe_says_why_a_group_lags() {
    topic("unread", 4);
    run_ok("group seek absent --topics unread --to start --create");

    let table = run_ok("group describe absent");
    assert!(table.stderr.contains("group 'absent' has no members"), "{table:?}");
    assert!(table.stderr.contains("lag 4 records"), "{table:?}");
    assert_eq!(table.stdout.lines().count(), 3, "only the rows are data");
    assert_eq!(progress(shared(), "absent")["status"], "no_members");
    assert_eq!(run_ok("group describe absent -O csv").stderr, "");

    run_ok("consume unread -g absent -e");
    let caught_up = progress(shared(), "absent");
    assert_eq!((&caught_up["status"], &caught_up["behind_ms"]), (&json!("caught_up"), &json!(0)));
}

/// Consumes at most 500 records a second until `stop` is set. Leaves after a minute if the test has failed.
fn consume_slowly(broker: &str, topic: &str, stop: &AtomicBool) {
    let line = format!("consume {topic} -g {topic} -o start -f %v\\n");
    let mut consumer = command(Command::new(env!("CARGO_BIN_EXE_alluvium")), broker, &line);
    let printed = BufReader::new(consumer.stdout.take().expect("a pipe"));
    for _ in printed.lines().take(30_000) {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        thread::sleep(Duration::from_millis(2));
    }

    consumer.kill().expect("stopping the consumer");
    consumer.wait().expect("its exit status");
}

#[test]
#[ignore = ".ci/run long"]
fn describe_has_the_rates_and_the_time_to_catch_up() {
    let broker = Broker::ephemeral();
    let at = broker.bootstrap.as_str();
    let produce = |topic: &str, count: usize| {
        let lines = format!("{}\n", "x".repeat(2000)).repeat(count);
        assert_eq!(run_with(at, &format!("produce {topic} --compression none"), &lines).code, 0);
    };
    assert_eq!(run_with(at, "topic create draining filling --partitions 1", "").code, 0);
    produce("draining", 30_000);
    produce("filling", 30_000);

    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| consume_slowly(at, "draining", &stop));
        scope.spawn(|| consume_slowly(at, "filling", &stop));

        let behind = wait_for(|| {
            produce("filling", 1000);
            thread::sleep(Duration::from_millis(500));
            Some(progress(at, "filling")).filter(|progress| progress["status"] == "falling_behind")
        });
        assert!(behind["produced_per_second"].as_f64() > behind["consumed_per_second"].as_f64(), "{behind}");
        assert!(behind["catch_up_ms"].is_null(), "{behind}");

        let ahead = wait_for(|| {
            Some(progress(at, "draining")).filter(|progress| progress["status"] == "catching_up")
        });
        let consumed = ahead["consumed_per_second"].as_f64().expect("a rate");
        assert!((10.0..700.0).contains(&consumed), "{ahead}");
        assert!(
            ahead["behind_ms"].as_i64() > Some(1000) && ahead["catch_up_ms"].as_i64() > Some(1000),
            "{ahead}"
        );

        let notes = run_with(at, "group describe draining", "").stderr;
        for part in ["is catching up, in about ", " behind, consuming ", "producers write "] {
            assert!(notes.contains(part), "{notes}");
        }
        stop.store(true, Ordering::Relaxed);
    });
}

#[test]
#[ignore = ".ci/run cluster"]
fn pauses_are_shown_beside_the_lag() {
    let broker = Broker::ephemeral();
    let run_ok = |line: &str, input: &str| {
        let ran = run_with(&broker.bootstrap, line, input);
        assert_eq!(ran.code, 0, "{line}: {ran:?}");
        ran
    };
    super::topic_at(&broker.bootstrap, "orders", 4);
    run_ok("group seek billing --topics orders --to end --create", "");
    run_ok("group seek other --topics orders --to end --create", "");
    let commands = ["group list", "group lag", "group lag billing", "group describe billing"];
    let as_csv = || commands.map(|line| run_ok(&format!("{line} -O csv"), "").stdout);
    let before = as_csv();

    // 2100-01-01T00:00:00Z.
    run_ok("group config billing paused=orders:1@4102444800000", "");
    let pause = json!({
        "pauses": [{"topic": "orders", "partition": 1, "until_ms": 4_102_444_800_000_i64}],
        "released": true,
        "without_effect": null,
    });
    for line in commands {
        let table = run_ok(line, "").stdout;
        assert_eq!(table.matches("until 2100-01-01T00:00:00.000Z (released)").count(), 1, "{table}");

        let listed = rows(&run_ok(&format!("{line} -O json"), ""));
        let pauses: Vec<&Value> = listed.iter().filter_map(|row| row.get("pause")).collect();
        assert_eq!(pauses, [&pause], "{line}");
    }

    assert_eq!(as_csv(), before);
    let mut watch = Running::start(&broker.bootstrap, "group lag billing --watch -O csv");
    assert_eq!(watch.line(), "group,topic,partition,committed,log-end,lag");
    let table = run_ok("group lag billing", "").stdout;
    run_ok("group seek restored --to-file - --create", &table);
    assert_eq!(run_ok("group export restored", "").stdout, "orders 0 2\norders 1 2\n");

    run_ok("produce orders -p 1 late", "");
    assert_eq!(progress(&broker.bootstrap, "billing")["status"], "paused");

    run_ok("group config billing paused=orders:1@1", "");
    eventually("the pause has expired", || !run_ok("group list", "").stdout.contains("PAUSED"));
}

#[test]
#[ignore = ".ci/run long"]
fn describe_names_the_member_that_holds_a_paused_partition() {
    let broker = Broker::ephemeral();
    let run = |line: &str| run_with(&broker.bootstrap, line, "");
    super::topic_at(&broker.bootstrap, "orders", 2);
    let mut member = Running::start(&broker.bootstrap, "consume orders -g billing --jsonl --client-id slow");
    member.line();

    member.signal(Signal::STOP);
    assert_eq!(run("group config billing paused=*").code, 0);
    let held = run("group describe billing");
    assert_eq!(held.stdout.matches("until resumed (releasing)").count(), 2, "{held:?}");
    assert!(held.stderr.contains("Not yet released by slow on 127.0.0.1"), "{held:?}");

    member.signal(Signal::CONT);
    eventually("the member has let go", || run("group list").stdout.contains("all until resumed (released)"));
}
