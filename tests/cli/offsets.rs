//! End-to-end tests of offset expressions in `-o` and `--to`. They use these partitions:
//!
//! ```text
//! partition   log start   log end   timestamp of the record at offset n
//! grammar-0   5           12        MINUTE_0 + n * 60 s
//! grammar-1   0           8         MINUTE_0 + n * 120 s + 30 s
//! ```

use std::{collections::BTreeMap, sync::OnceLock};

use serde_json::Value;

use super::{Broker, CliOutput, Running, rows, run_with};
use crate::support::wait::eventually;

/// The base timestamp of the test records, in milliseconds: 2023-11-14T22:13:20Z.
const MINUTE_0: i64 = 1_700_000_000_000;

/// The address of a broker with the test topic `grammar`. Retention has deleted the first segment (offsets 0 to 4) of
/// its partition 0.
fn broker() -> &'static str {
    static BROKER: OnceLock<Broker> = OnceLock::new();
    &BROKER
        .get_or_init(|| {
            let broker = Broker::ephemeral_until_exit(&["--set", "log.retention.check.interval.ms=50"]);
            // Each record is a batch of its own, and a segment has five of them.
            let settings = "-c segment.bytes=1048576 -c retention.bytes=700000 -c retention.ms=-1";
            let ran = run_with(&broker.bootstrap, &format!("topic create grammar -p 2 {settings}"), "");
            assert_eq!(ran.code, 0, "{ran:?}");
            let record = |partition: i64, seconds: i64| {
                let (value, timestamp) = ("x".repeat(200_000), MINUTE_0 + seconds * 1000);
                format!("{{\"partition\":{partition},\"timestamp\":{timestamp},\"value\":\"{value}\"}}\n")
            };
            let minutes = (0..12).map(|n| record(0, 60 * n));
            let halves = (0..8).map(|n| record(1, 120 * n + 30));
            let input: String = minutes.chain(halves).collect();
            let ran = run_with(&broker.bootstrap, "produce grammar --jsonl", &input);
            assert_eq!(ran.code, 0, "{ran:?}");
            eventually("retention deletes a segment", || {
                let ran = run_with(&broker.bootstrap, "topic offsets grammar -O json", "");
                let limits = |row: &Value| (row["log_start"].as_i64(), row["log_end"].as_i64());
                rows(&ran).iter().map(limits).collect::<Vec<_>>() == [(Some(5), Some(12)), (Some(0), Some(8))]
            });
            broker
        })
        .bootstrap
}

/// Runs a command and asserts that it succeeds.
fn run_ok(line: &str) -> CliOutput {
    let ran = run_with(broker(), line, "");
    assert_eq!(ran.code, 0, "{line}: {ran:?}");
    ran
}

/// Runs a command and returns `field` for partitions 0 and 1.
fn both(line: &str, field: &str) -> [Option<i64>; 2] {
    let rows = rows(&run_ok(&format!("{line} -O json")));
    assert_eq!(rows.len(), 2, "{line}: {rows:?}");
    for (row, partition) in rows.iter().zip(0..) {
        assert_eq!((&row["topic"], &row["partition"]), (&"grammar".into(), &partition.into()), "{line}");
    }
    [0, 1].map(|partition| rows[partition][field].as_i64())
}

/// Runs a `consume` command and returns each partition's offsets in the order printed.
fn read(line: &str) -> [Vec<i64>; 2] {
    let mut offsets = [Vec::new(), Vec::new()];
    for line in run_ok(&format!("{line} -f %p:%o\\n")).stdout.lines() {
        let (partition, offset) = line.split_once(':').expect("partition:offset");
        offsets[partition.parse::<usize>().expect("a number")].push(offset.parse().expect("a number"));
    }
    offsets
}

/// Offset expressions, with the offset each resolves to in partitions 0 and 1.
fn offset_expressions() -> Vec<(String, [i64; 2])> {
    let minute = |minute: i64| MINUTE_0 + 60_000 * minute;
    let mut offset_expressions = vec![
        (format!("@{}", minute(7)), [7, 4]),
        (format!("@{}", minute(7) + 1), [8, 4]),
        (format!("@{}", minute(7) / 1000), [7, 4]),
        (format!("@{}", minute(0)), [5, 0]),
        (format!("@{}", minute(60)), [12, 8]),
    ];
    offset_expressions.extend(
        [
            ("start", [5, 0]),
            ("end", [12, 8]),
            ("6", [6, 6]),
            ("+2", [7, 2]),
            ("+100", [12, 8]),
            ("-3", [9, 5]),
            ("-100", [5, 0]),
            ("@2023-11-14T22:20:20Z", [7, 4]),
            ("@2023-11-14T23:20:20.001+01:00", [8, 4]),
            ("@-1m", [12, 8]),
        ]
        .map(|(position, offsets)| (position.to_owned(), offsets)),
    );
    offset_expressions
}

/// `topic offsets -o` shows the resolved offset of each partition next to its log start and end offsets.
#[test]
fn topic_offsets_resolves_an_expression() {
    for (position, offsets) in offset_expressions() {
        let line = format!("topic offsets grammar -o {position}");
        assert_eq!(both(&line, "offset"), offsets.map(Some), "{position}");
        assert_eq!(both(&line, "log_start"), [Some(5), Some(0)], "{position}");
        assert_eq!(both(&line, "log_end"), [Some(12), Some(8)], "{position}");
        assert_eq!(both(&line, "records"), [Some(7), Some(8)], "{position}");
    }
}

/// `consume -o` reads each partition from the resolved offset, in order and without duplicates.
#[test]
fn consume_starts_at_the_resolved_offset() {
    for (position, [first, second]) in offset_expressions() {
        let offsets = [(first..12).collect::<Vec<_>>(), (second..8).collect()];
        assert_eq!(read(&format!("consume grammar -o {position} -e")), offsets, "{position}");
    }
}

/// Consuming a range terminates without `-e`. The end is exclusive and, like the start, is resolved per partition.
#[test]
fn consume_reads_a_range_and_ends() {
    let minute = |minute: i64| MINUTE_0 + 60_000 * minute;
    let times = [
        (format!("@{}:{}", minute(7), minute(10)), [7..10, 4..5]),
        (format!("@{}:{}", minute(7), minute(10) + 1), [7..11, 4..5]),
        (format!("@{}:3m", minute(7)), [7..10, 4..5]),
        (format!("@{}:end", minute(7)), [7..12, 4..8]),
        (format!("@:{}", minute(7)), [5..7, 0..4]),
    ];
    let others = [
        (":end", [5..12, 0..8]),
        ("start:end", [5..12, 0..8]),
        (":7", [5..7, 0..7]),
        ("6:9", [6..9, 6..8]),
        ("3:5", [5..5, 3..5]),
        ("start:+2", [5..7, 0..2]),
        ("+1:-2", [6..10, 1..6]),
        ("-3:end", [9..12, 5..8]),
        ("-3:-1", [9..11, 5..7]),
        ("@2023-11-14T22:20:20Z:2023-11-14T22:23:20Z", [7..10, 4..5]),
        ("@2023-11-14T22:20:20Z:3m", [7..10, 4..5]),
    ];
    for (range, offsets) in
        times.into_iter().chain(others.map(|(range, offsets)| (range.to_owned(), offsets)))
    {
        let offsets = offsets.map(Iterator::collect::<Vec<i64>>);
        assert_eq!(read(&format!("consume grammar -o {range}")), offsets, "{range}");
    }
}

/// A time range returns exactly the records with timestamps in the range, even if the log is not in timestamp order.
#[test]
fn a_time_range_filters_by_timestamp() {
    run_ok("topic create strewn --partitions 2 -c retention.ms=-1");
    // One record per minute, shuffled.
    let minutes = (0..60).map(|n| n * 37 % 60);
    let record = |minute: i64| {
        let timestamp = MINUTE_0 + 60_000 * minute;
        format!("{{\"key\":\"{minute}\",\"value\":\"{minute}\",\"timestamp\":{timestamp}}}\n")
    };
    let input: String = minutes.map(record).collect();
    assert_eq!(run_with(broker(), "produce strewn --jsonl", &input).code, 0);
    let at = |minute: i64| MINUTE_0 + 60_000 * minute;
    for (range, expected) in [
        (format!("@{}:{}", at(10), at(20)), 10..20),
        (format!("@{}:@{}", at(10), at(20)), 10..20),
        (format!("@{}:5m", at(50)), 50..55),
        (format!("@:{}", at(7)), 0..7),
    ] {
        let mut read: Vec<i64> = run_ok(&format!("consume strewn -o {range} -f %v\\n"))
            .stdout
            .lines()
            .map(|value| value.parse().expect("a number"))
            .collect();
        read.sort_unstable();
        assert_eq!(read, expected.collect::<Vec<_>>(), "{range}");
    }
}

/// The offset expression `end` means the log end offset when the command starts. `-o end` reads records produced later,
/// but a range that stops at `end` does not.
#[test]
fn end_is_resolved_at_startup() {
    run_ok("topic create tail --partitions 1");
    run_ok("produce tail old older");
    let mut tail = Running::start(broker(), "consume tail -o end -O csv");
    assert!(tail.line().starts_with("topic,partition,offset,"), "the start offset is resolved");
    let mut last = Running::start(broker(), "consume tail -o -1 -f %o:%v\\n");
    assert_eq!(last.line(), "1:older");
    run_ok("produce tail new");
    let line = tail.line();
    assert!(line.starts_with("tail,0,2,") && line.contains(",new"), "{line}");
    assert_eq!(last.line(), "2:new");
    for running in [tail, last] {
        running.interrupt();
        let ran = running.end();
        assert_eq!((ran.code, ran.stdout.as_str()), (130, ""), "{ran:?}");
    }
    assert_eq!(run_ok("consume tail -o end -e -f %o\\n").stdout, "");
}

/// `group seek` commits the resolved offsets and prints the old and new values. `+N` and `-N` are relative to the
/// committed offset.
#[test]
fn group_seek_commits_the_resolved_offsets() {
    let mut committed: [Option<i64>; 2] = [None, None];
    let seven = MINUTE_0 + 7 * 60_000;
    for (to, [first, second]) in [
        ("6", [6, 6]),
        ("+1", [7, 7]),
        ("+3", [10, 8]),
        ("-4", [6, 4]),
        (&*format!("@{seven}"), [7, 4]),
        (&format!("@{}", seven + 1), [8, 4]),
        ("2023-11-14T22:20:20Z", [7, 4]),
        ("end", [12, 8]),
        ("-2", [10, 6]),
        ("start", [5, 0]),
        ("-1", [5, 0]),
        ("+2", [7, 2]),
        ("@-1m", [12, 8]),
        ("5", [5, 5]),
        ("8", [8, 8]),
        ("6", [6, 6]),
    ] {
        let line = format!("group seek mover --topics grammar --to {to} --create");
        let then = [Some(first), Some(second)];
        let replayed = [0, 1].map(|at| committed[at].map(|now| (now - then[at].unwrap_or_default()).max(0)));
        let skipped = [0, 1].map(|at| committed[at].map(|now| (then[at].unwrap_or_default() - now).max(0)));
        for (field, expected) in
            [("now", committed), ("then", then), ("replayed", replayed), ("skipped", skipped)]
        {
            assert_eq!(both(&format!("{line} --dry-run"), field), expected, "{to}: {field}");
        }
        if committed[0].is_some() {
            assert_eq!(both("group lag mover", "committed"), committed, "{to}: a dry run");
        }
        assert_eq!(both(&line, "then"), then, "{to}");
        assert_eq!(both("group lag mover", "committed"), then, "{to}");
        assert_eq!(both("group lag mover", "lag"), [Some(12 - first), Some(8 - second)], "{to}");
        committed = then;
    }
}

/// A target that the log lacks is rejected, and so is a misspelled group. A dry run rejects the same input as a real run.
#[test]
fn group_seek_rejects_likely_mistakes() {
    run_ok("group seek careful --topics grammar --to 6 --create");
    let ran = run_with(broker(), "group seek careful --to 1700000420", "");
    assert_eq!(ran.code, 2, "{ran:?}");
    assert!(ran.stderr.contains("--to @1700000420, which is the time 2023-11-14T22:20:20.000Z"), "{ran:?}");
    for (line, code, reason) in [
        ("group seek careful --to 9", 2, "grammar-1 has no offset 9"),
        ("group seek careful --to 4", 2, "grammar-0 has no offset 4"),
        ("group seek careful --to @2999-01-01T00:00Z", 2, "2999-01-01T00:00:00.000Z is in the future"),
        ("group seek carful --topics grammar --to 6 --live", 3, "there is no group 'carful'"),
        ("queue seek carful grammar --to 6", 3, "there is no queue 'carful'"),
        ("queue seek carful grammar --to 9 --create", 2, "grammar-1 has no offset 9"),
    ] {
        let ran = run_with(broker(), line, "");
        assert!(ran.code == code && ran.stderr.contains(reason), "{line}: {ran:?}");
    }
    assert_eq!(run_with(broker(), "group describe carful", "").code, 3);
    assert_eq!(both("group lag careful", "committed"), [Some(6), Some(6)]);

    let mut member = Running::start(broker(), "consume grammar -g careful -f %o\\n");
    member.line();
    for dry_run in ["", " --dry-run"] {
        let ran = run_with(broker(), &format!("group seek careful --to start{dry_run}"), "");
        assert_eq!(ran.code, 1, "{dry_run}: {ran:?}");
        assert!(ran.stderr.contains("stop 1 member first"), "{dry_run}: {ran:?}");
    }
    member.interrupt();
    assert_eq!(member.end().code, 130);
}

/// `group seek` restores offsets from the output of `group lag`, and from a file exported by Kafka's tool and saved on
/// Windows.
#[test]
fn group_seek_reads_what_other_commands_write() {
    run_ok("group seek kept --topics grammar --to 6 --create");
    let folder = tempfile::tempdir().expect("a directory");
    let file = folder.path().join("offsets");
    for text in [
        run_ok("group lag kept").stdout,
        run_ok("group lag kept -O csv").stdout,
        "\u{feff}\"grammar\",0,6\r\n\"grammar\",1,6".to_owned(),
    ] {
        std::fs::write(&file, &text).expect("writing");
        run_ok("group seek kept --to end");
        run_ok(&format!("group seek kept --to-file {}", file.display()));
        assert_eq!(both("group lag kept", "committed"), [Some(6), Some(6)], "{text}");
    }
    std::fs::write(&file, "grammar 0 6\n\ngrammar one 6\n").expect("writing");
    let ran = run_with(broker(), &format!("group seek kept --to-file {}", file.display()), "");
    assert_eq!(ran.code, 2, "{ran:?}");
    assert!(ran.stderr.contains("line 3") && ran.stderr.contains("grammar one 6"), "{ran:?}");
}

/// `group seek --to-group` copies another group's offsets, for all its topics or only the given ones.
#[test]
fn group_seek_follows_another_group() {
    run_ok("topic create aside --partitions 1");
    run_ok("produce aside a b c");
    run_ok("group seek leader --topics grammar --to end --create");
    run_ok("group seek leader --topics grammar --to -3");
    run_ok("group seek leader --topics aside --to 2");
    let committed = |group: &str| -> BTreeMap<String, i64> {
        rows(&run_ok(&format!("group lag {group} -O json")))
            .iter()
            .map(|row| {
                let partition = format!("{}-{}", row["topic"].as_str().expect("a name"), row["partition"]);
                (partition, row["committed"].as_i64().expect("an offset"))
            })
            .collect()
    };
    let at = |pairs: &[(&str, i64)]| -> BTreeMap<String, i64> {
        pairs.iter().map(|(partition, offset)| ((*partition).to_owned(), *offset)).collect()
    };
    let everything = at(&[("aside-0", 2), ("grammar-0", 9), ("grammar-1", 5)]);
    assert_eq!(committed("leader"), everything);
    run_ok("group seek follower --to-group leader --create");
    assert_eq!(committed("follower"), everything);
    run_ok("group seek leader --topics grammar --to start");
    run_ok("group seek follower --to-group leader --topics grammar");
    assert_eq!(committed("follower"), at(&[("aside-0", 2), ("grammar-0", 5), ("grammar-1", 0)]));
    assert_eq!(committed("leader"), committed("follower"));
    for (line, code) in [
        ("group seek follower --to-group nobody", 3),
        ("group seek follower --to-group leader --topics tail-less", 3),
        ("group seek follower --to-group leader --to end", 2),
    ] {
        let ran = run_with(broker(), line, "");
        assert_eq!(ran.code, code, "{line}: {ran:?}");
    }
    assert_eq!(committed("follower"), committed("leader"));
}
