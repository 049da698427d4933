//! Tests of `produce`: malformed lines, oversized records, unresponsive brokers and rate limiting.

use std::{
    io::Write,
    time::{Duration, Instant},
};

use rustix::process::Signal;

use super::{Running, document, records_in, run, run_ok, run_with, shared};
use crate::support::{
    broker::Broker,
    wait::{DEADLINE, eventually},
};

/// A malformed JSONL line is reported by number. Only the lines before it are sent.
#[test]
fn jsonl_stops_at_the_first_bad_line() {
    run_ok("topic create lines");
    let input = "{\"value\":\"one\"}\n{\"value\":\"two\"}\n{\"valu\":\"three\"}\n{\"value\":\"four\"}\n";
    let ran = run_with(shared(), "produce lines --jsonl", input);
    assert_eq!(ran.code, 2, "{ran:?}");
    assert!(ran.stderr.contains("line 3") && ran.stderr.contains("valu"), "{}", ran.stderr);
    let read = run_ok("consume lines -o start -e -f %v\\n");
    assert_eq!(read.stdout, "one\ntwo\n");
}

/// A line with an unknown partition is treated as malformed: it is reported, and only the lines before it are sent.
#[test]
fn a_wrong_partition_stops_like_a_bad_line() {
    run_ok("topic create wrong --partitions 1");
    let input = concat!(
        "{\"value\":\"one\"}\n{\"value\":\"two\"}\n\n",
        "{\"value\":\"three\",\"partition\":9}\n{\"value\":\"four\"}\n"
    );
    let ran = run_with(shared(), "produce wrong --jsonl -O json", input);
    assert_eq!(ran.code, 3, "{ran:?}");
    let document = document(&ran);
    assert_eq!(document["data"][0]["records"], 2, "{document}");
    let error = &document["errors"][0];
    assert_eq!(error["name"], "UNKNOWN_TOPIC_OR_PARTITION", "{document}");
    assert!(error["message"].as_str().expect("a message").contains("line 4"), "{document}");
    assert_eq!(run_ok("consume wrong -o start -e -f %v\\n").stdout, "one\ntwo\n");
}

/// A record larger than the producer's buffer is sent, the broker rejects it, and the command fails.
#[test]
fn a_record_beyond_the_buffer_is_rejected() {
    run_ok("topic create huge --partitions 1");
    let ran = run_with(shared(), "produce huge", &"x".repeat((32 << 20) + 1));
    assert_eq!(ran.code, 1, "{}", ran.stderr);
    assert!(ran.stderr.contains("MESSAGE_TOO_LARGE"), "{}", ran.stderr);
    assert_eq!(records_in("huge"), 0);
}

/// With `--acks 0`, each record is written exactly once, and the last records are flushed before exit.
#[test]
fn without_acknowledgements_each_record_is_written_once() {
    const RECORDS: i64 = 50_000;
    run_ok("topic create fire-and-forget --partitions 3");
    let lines: String = (0..RECORDS).map(|n| format!("value {n} {}\n", "x".repeat(100))).collect();
    let ran = run_with(shared(), "produce fire-and-forget --acks 0 -O json", &lines);
    assert_eq!(ran.code, 0, "{ran:?}");
    assert_eq!(document(&ran)["data"][0]["records"], RECORDS);
    let deadline = Instant::now() + DEADLINE;
    while records_in("fire-and-forget") < RECORDS {
        assert!(Instant::now() < deadline, "{} of {RECORDS} arrived", records_in("fire-and-forget"));
    }
    assert_eq!(records_in("fire-and-forget"), RECORDS, "some records are duplicated");
}

#[test]
fn rate_applies_to_values_given_as_arguments() {
    run_ok("topic create paced --partitions 1");
    let started = Instant::now();
    let ran = run("produce paced one two three --rate 2 -O json");
    assert!(started.elapsed() >= Duration::from_secs(1), "{:?}", started.elapsed());
    assert_eq!(ran.code, 0, "{ran:?}");
    assert_eq!(document(&ran)["data"].as_array().expect("rows").len(), 3);
}

/// `produce` warns when the broker does not respond. After one interrupt it waits briefly for responses; after a second
/// it exits immediately.
#[test]
#[ignore = ".ci/run cluster"]
fn an_unresponsive_broker_is_reported_and_interruptible() {
    let broker = Broker::ephemeral();
    let ran = run_with(&broker.bootstrap, "topic create silent --partitions 1", "");
    assert_eq!(ran.code, 0, "{ran:?}");
    for interrupts in [1, 2] {
        let mut produce = Running::start(&broker.bootstrap, "produce silent");
        produce.stdin.as_mut().expect("a pipe").write_all(b"one\n").expect("writing");
        eventually("the first record", || {
            let ran = run_with(&broker.bootstrap, "topic offsets silent -O json", "");
            document(&ran)["data"][0]["log_end"] == interrupts
        });
        broker.signal(Signal::STOP);
        produce.stdin.as_mut().expect("a pipe").write_all(b"two\n").expect("writing");
        produce.wait_for_stderr("no record has been acknowledged");
        produce.interrupt();
        if interrupts == 2 {
            // Two signals count as one if the command does not run between them.
            while produce.child.try_wait().expect("waiting").is_none() {
                produce.interrupt();
                std::thread::sleep(Duration::from_millis(200));
            }
        }
        let ran = produce.end();
        assert_eq!(ran.code, 130, "{ran:?}");
        assert_eq!(ran.stderr.contains("1 of 2 records may not be written"), interrupts == 1, "{ran:?}");
        broker.signal(Signal::CONT);
        if interrupts == 1 {
            // Recreate the topic, because in-flight records may have been written.
            let ran = run_with(&broker.bootstrap, "topic delete silent --yes", "");
            assert_eq!(ran.code, 0, "{ran:?}");
            let ran = run_with(&broker.bootstrap, "topic create silent --partitions 1", "");
            assert_eq!(ran.code, 0, "{ran:?}");
            let ran = run_with(&broker.bootstrap, "produce silent", "before\n");
            assert_eq!(ran.code, 0, "{ran:?}");
        }
    }
}

/// If the broker stays down, `produce` fails on the first record timeout, however many records are queued. The error
/// gives the line to resume from.
#[test]
#[ignore = ".ci/run cluster"]
fn produce_fails_if_the_broker_stays_down() {
    let mut broker = Broker::ephemeral();
    let ran = run_with(&broker.bootstrap, "topic create lost --partitions 1", "");
    assert_eq!(ran.code, 0, "{ran:?}");
    let mut produce = Running::start(&broker.bootstrap, "produce lost --delivery-timeout 10s");
    let mut input = produce.stdin.take().expect("a pipe");
    input.write_all(b"one\n").expect("writing");
    eventually("the first record", || {
        let ran = run_with(&broker.bootstrap, "topic offsets lost -O json", "");
        document(&ran)["data"][0]["log_end"] == 1
    });
    broker.kill();
    // Queue dozens of batches. Their delivery timeouts must run concurrently; otherwise the test itself would time out.
    if let Err(error) = input.write_all("0123456789\n".repeat(200_000).as_bytes()) {
        // On a busy machine, `produce` may hit its first delivery timeout and exit before it has read all the input.
        assert_eq!(error.kind(), std::io::ErrorKind::BrokenPipe);
    }
    drop(input);
    let ran = produce.end();
    assert_eq!(ran.code, 4, "{ran:?}");
    assert!(ran.stderr.contains("resume with --from-line 2:"), "{ran:?}");
}

/// If the topic is deleted while producing, the command fails immediately and reports the deletion.
#[test]
fn topic_deletion_is_reported() {
    run_ok("topic create passing --partitions 1");
    let mut produce = Running::start(shared(), "produce passing");
    produce.stdin.as_mut().expect("a pipe").write_all(b"one\n").expect("writing");
    eventually("the first record", || records_in("passing") == 1);
    run_ok("topic delete passing --yes");
    produce.stdin.take().expect("a pipe").write_all(b"two\n").expect("writing");
    let ran = produce.end();
    assert_eq!(ran.code, 3, "{ran:?}");
    assert!(ran.stderr.contains("UNKNOWN_TOPIC_OR_PARTITION"), "{ran:?}");
    assert!(ran.stderr.contains("1 of 2 records were not written"), "{ran:?}");
}

/// When the broker rejects a batch, all other records are written exactly once and the reported count matches the log.
/// This holds even if the producer's first batch is rejected while later ones are in flight, and also without
/// idempotence.
#[test]
fn a_rejected_record_causes_no_duplicates() {
    for acks in ["all", "1"] {
        let topic = format!("around-{acks}");
        run_ok(&format!("topic create {topic} --partitions 1"));
        let line = |n| format!("value {n} {}\n", "x".repeat(100));
        let large = "x".repeat(2_000_000) + "\n";
        let input: String =
            [&large].into_iter().cloned().chain((0..20_000).map(line)).chain([large.clone()]).collect();
        let ran = run_with(shared(), &format!("produce {topic} --acks {acks} -O json"), &input);
        assert_eq!(ran.code, 1, "{ran:?}");
        let document = document(&ran);
        assert_eq!(document["data"][0]["records"], 20_000, "{document}");
        let error = &document["errors"][0];
        assert_eq!(error["name"], "MESSAGE_TOO_LARGE", "{document}");
        assert!(error["message"].as_str().expect("a message").starts_with("2 of 20002"), "{document}");
        assert_eq!(records_in(&topic), 20_000, "acks {acks}");
    }
}

/// Batches larger than `max.message.bytes` are split until they fit.
#[test]
fn large_batches_are_split() {
    run_ok("topic create narrow --partitions 1 -c max.message.bytes=10000");
    let lines: String = (0..20_000).map(|n| format!("value {n} {}\n", "x".repeat(100))).collect();
    let ran = run_with(shared(), "produce narrow -O json", &lines);
    assert_eq!(ran.code, 0, "{ran:?}");
    assert_eq!(document(&ran)["data"][0]["records"], 20_000);
    let read = run_ok("consume narrow -o start -e -f %v\\n");
    assert_eq!(read.stdout, lines, "in order, each once");
}

#[test]
fn a_format_that_joins_lines_gets_a_warning() {
    run_ok("topic create unsplit");
    for (format, input, warns) in [
        ("%k:%v", "a:1\nb:2\n", true),
        ("%k:%v/n", "a:1\nb:2\n", true),
        ("%k:%v", "a:1\n", false),
        ("%k:%v;", "a:1\n2;", false),
        ("%k:%v\\n", "a:1\nb:2", false),
    ] {
        let ran = run_with(shared(), &format!("produce unsplit -f {format}"), input);
        assert_eq!(ran.code, 0, "{ran:?}");
        assert_eq!(ran.stderr.contains("all remaining lines become one record"), warns, "{format}: {ran:?}");
    }
    assert_eq!(records_in("unsplit"), 6);
}
