//! Tests of `alluvium topic`: name patterns, changes and deletion.

use serde_json::json;

use super::{document, records_in, rows, run, run_ok, run_with, shared, topic};
use crate::support::terminal::answer_prompt;

/// Runs the CLI command `line` with `-O name` and returns the names that it prints.
fn names(line: &str) -> Vec<String> {
    run_ok(&format!("{line} -O name")).stdout.lines().map(str::to_owned).collect()
}

/// `*` matches any sequence of characters in a topic name. All other characters are literal.
#[test]
fn a_pattern_selects_matching_topics() {
    run_ok("topic create pat.eu pat.us pat-eu patter");
    assert_eq!(names("topic list pat.*"), ["pat.eu", "pat.us"]);
    assert_eq!(names("topic list pat*eu patter"), ["pat-eu", "pat.eu", "patter"]);
    assert_eq!(names("topic describe pat.* patter pat.us"), ["pat.eu", "pat.us", "patter"]);
    assert_eq!(names("topic offsets *er"), ["patter"]);
    assert_eq!(rows(&run_ok("topic describe pat.* --configs -O json"))[0]["topic"], "pat.eu");
    assert!(
        !names("topic list *").iter().any(|name| name.starts_with("__")),
        "internal topics are not listed"
    );
    for line in
        ["topic list nothing.*", "topic describe nothing.*", "topic list pat", "topic delete nothing.* --yes"]
    {
        let ran = run(line);
        assert_eq!(ran.code, 3, "{line}: {ran:?}");
        assert!(ran.stderr.contains(line.split(' ').nth(2).expect("a topic")), "{line}: {ran:?}");
    }
    // The output has a row for the existing topic and an error for the unknown one.
    let both = run("topic list pat.eu nothing -O json");
    let both = (both.code, document(&both));
    assert_eq!(
        (both.0, &both.1["data"][0]["name"], &both.1["errors"][0]["item"]),
        (3, &"pat.eu".into(), &"nothing".into())
    );
}

/// `topic delete` first lists the topics that match a pattern, then deletes exactly those.
#[test]
fn a_pattern_deletes_what_it_showed() {
    for name in ["gone.a", "gone.b", "gone-not"] {
        topic(name, 4);
    }
    let rejected = run("topic delete gone.*");
    assert_eq!(rejected.code, 2, "{rejected:?}");
    assert!(rejected.stderr.contains("Delete 2 topics with 8 records?"), "{rejected:?}");

    // On a terminal, the command lists the topics and prompts for confirmation.
    let response = |response: &str| answer_prompt(shared(), "topic delete gone.*", || response.to_owned());
    let (code, shown) = response("n\n");
    assert_eq!(code, Some(1), "{shown}");
    for line in ["gone.a: 4 records", "gone.b: 4 records", "Delete 2 topics with 8 records?"] {
        assert!(shown.contains(line), "{line}: {shown}");
    }
    assert_eq!(names("topic list gone*"), ["gone-not", "gone.a", "gone.b"]);
    let (code, shown) = response("yes\n");
    assert_eq!(code, Some(0), "{shown}");
    assert_eq!(names("topic list gone*"), ["gone-not"]);
}

#[test]
fn dry_run_respects_delete_topic_enable() {
    let broker = super::Broker::ephemeral_with(&["--set", "delete.topic.enable=false"]);
    assert_eq!(run_with(&broker.bootstrap, "topic create kept", "").code, 0);
    for how in ["--dry-run", "--yes", ""] {
        let ran = run_with(&broker.bootstrap, &format!("topic delete kept {how}"), "");
        assert_eq!(ran.code, 1, "{how}: {ran:?}");
        assert!(ran.stderr.contains("delete.topic.enable is false"), "{how}: {ran:?}");
    }
}

#[test]
fn a_setting_that_is_not_stored_gets_a_warning() {
    for line in
        ["topic create lagged -c remote.copy.lag.ms=9", "topic config set lagged remote.copy.lag.ms=9"]
    {
        let ran = run_ok(line);
        assert!(ran.stderr.contains("'remote.copy.lag.ms' has no effect"), "{line}: {ran:?}");
    }
}

/// `topic config` gets, sets and removes configs and shows the previous value. Values that the broker rejects fail in a
/// dry run too.
#[test]
fn topic_config_changes_settings() {
    run_ok("topic create conf.a conf.b -c retention.ms=1000");
    let value = |topic: &str, key: &str| {
        let row = rows(&run_ok(&format!("topic config get {topic} {key} -O json"))).remove(0);
        (
            row["value"].as_str().expect("a value").to_owned(),
            row["source"].as_str().expect("a source").to_owned(),
        )
    };
    let was = |value: &str, source: &str| (value.to_owned(), source.to_owned());
    let set = "topic config set conf.* retention.ms=2000 max.message.bytes=5000 -O json";
    let expected = |result: &str| {
        let row = |topic: &str, name: &str, now: &str, then: &str| json!({"topic": topic, "name": name, "now": now, "then": then, "result": result});
        vec![
            row("conf.a", "retention.ms", "1000", "2000"),
            row("conf.a", "max.message.bytes", "1048588", "5000"),
            row("conf.b", "retention.ms", "1000", "2000"),
            row("conf.b", "max.message.bytes", "1048588", "5000"),
        ]
    };
    assert_eq!(rows(&run_ok(&format!("{set} --dry-run"))), expected("would be set"));
    assert_eq!(value("conf.a", "retention.ms"), was("1000", "topic"));
    assert_eq!(rows(&run_ok(set)), expected("set"));
    assert_eq!(value("conf.b", "retention.ms"), was("2000", "topic"));
    assert_eq!(value("conf.b", "max.message.bytes"), was("5000", "topic"));

    let unset = rows(&run_ok("topic config unset conf.a retention.ms -O json"));
    let row = json!({"topic": "conf.a", "name": "retention.ms", "now": "2000", "then": "604800000", "result": "unset"});
    assert_eq!(unset, [row]);
    assert_eq!(value("conf.a", "retention.ms"), was("604800000", "default"));
    assert_eq!(value("conf.a", "max.message.bytes"), was("5000", "topic"), "the others stay");

    for how in ["", "--dry-run"] {
        for (line, code, expected_text) in [
            ("set conf.a retention.ms=soon", 1, "retention.ms"),
            ("set conf.a retention.msec=1", 2, "did you mean 'retention.ms',"),
            ("unset conf.a retention.msec", 2, "did you mean 'retention.ms',"),
            ("set conf.a log.retention.ms=1", 2, "the topic setting 'retention.ms'?"),
            ("unset conf.a log.retention.hours", 2, "which is in milliseconds"),
            ("set conf.a retention.ms", 2, "not KEY=VALUE"),
            ("set no-such-topic retention.ms=1", 3, "no-such-topic"),
        ] {
            let ran = run(&format!("topic config {line} {how}"));
            assert_eq!(ran.code, code, "{line} {how}: {ran:?}");
            assert!(ran.stderr.contains(expected_text), "{line} {how}: {ran:?}");
        }
    }
    assert_eq!(value("conf.a", "retention.ms"), was("604800000", "default"));
}

#[test]
fn topic_add_partitions_says_that_keys_move() {
    run_ok("topic create rehashed --partitions 2 -c cleanup.policy=compact");
    for (flags, percent) in [("-p 3 --dry-run", 67), ("-p 4 --dry-run", 50), ("-p 5", 80)] {
        let ran = run_ok(&format!("topic add-partitions rehashed {flags}"));
        assert!(ran.stderr.contains(&format!("about {percent} % of the keys will move")), "{ran:?}");
    }
    assert!(!run("topic add-partitions rehashed -p 3").stderr.contains("will move"));
}

/// `topic add-partitions` accepts either the new total or an increment.
#[test]
fn topic_add_partitions_adds() {
    run_ok("topic create grown --partitions 2");
    let added = |line: &str| {
        let row = rows(&run_ok(&format!("topic add-partitions grown {line} -O json"))).remove(0);
        (row["now"].as_i64(), row["then"].as_i64(), row["result"].as_str().expect("a result").to_owned())
    };
    assert_eq!(added("-p 3 --dry-run"), (Some(2), Some(3), "would be added".to_owned()));
    assert_eq!(added("-p 3"), (Some(2), Some(3), "added".to_owned()));
    assert_eq!(added("-p +2"), (Some(3), Some(5), "added".to_owned()));
    assert_eq!(rows(&run_ok("topic describe grown -O json")).len(), 5);
    run_ok("produce grown value -p 4");
    for how in ["", "--dry-run"] {
        for (line, code) in
            [("grown -p 5", 1), ("grown -p 4", 1), ("grown -p none", 2), ("grown", 2), ("nothing -p 3", 3)]
        {
            assert_eq!(run(&format!("topic add-partitions {line} {how}")).code, code, "{line} {how}");
        }
    }
    assert_eq!(rows(&run_ok("topic describe grown -O json")).len(), 5);
}

/// `topic trim` reports how many records precede an offset, then deletes them. Compact-only topics cannot be trimmed.
#[test]
fn topic_trim_deletes_the_oldest_records() {
    topic("trimmed", 20);
    let rejected = run("topic trim trimmed --before 4");
    assert_eq!(rejected.code, 2, "{rejected:?}");
    assert!(rejected.stderr.contains("Delete 8 records from the start of 2 partitions?"), "{rejected:?}");
    let row = |partition: i64, start: i64, then: i64, result: &str| json!({"topic": "trimmed", "partition": partition, "log_start": start, "then": then, "records": then - start, "result": result});
    let planned = rows(&run_ok("topic trim trimmed --before 4 --dry-run -O json"));
    assert_eq!(planned, [row(0, 0, 4, "would be deleted"), row(1, 0, 4, "would be deleted")]);
    assert_eq!(records_in("trimmed"), 20);
    let done = rows(&run_ok("topic trim trimmed --before 4 --yes -O json"));
    assert_eq!(done, [row(0, 0, 4, "deleted"), row(1, 0, 4, "deleted")]);
    assert_eq!(records_in("trimmed"), 12);
    assert_eq!(run_ok("consume trimmed -p 0 -o start -n 1 -f %o:%v").stdout, "4:value 8");
    let utc = run_ok("topic trim trimmed --before @2013-01-15 --dry-run");
    assert!(utc.stderr.contains("taken as UTC"), "{utc:?}");
    // Keep only the last record of one partition. An offset before the log start deletes nothing.
    assert_eq!(rows(&run_ok("topic trim trimmed --before -1 -p 1 --yes -O json")), [row(1, 4, 9, "deleted")]);
    assert_eq!(
        rows(&run_ok("topic trim trimmed --before 2 -p 0 -O json")),
        [row(0, 4, 4, "nothing to delete")]
    );
    assert_eq!(rows(&run_ok("topic trim trimmed --before end --yes -O json")).len(), 2);
    assert_eq!(records_in("trimmed"), 0);

    run_ok("topic create compacts -c cleanup.policy=compact");
    for how in ["--yes", "--dry-run", ""] {
        for (line, code, expected_text) in [
            ("compacts --before end", 1, "cleanup.policy"),
            ("nothing --before end", 3, "nothing"),
            ("trimmed --before end -p 7", 3, "trimmed-7"),
            ("trimmed --before 1:2", 2, "range"),
            ("trimmed --before @2200-01-01", 2, "is in the future"),
            ("trimmed --before 1358244000", 2, "--before @1358244000"),
            ("trimmed", 2, "--before"),
        ] {
            let ran = run(&format!("topic trim {line} {how}"));
            assert_eq!(ran.code, code, "{line} {how}: {ran:?}");
            assert!(ran.stderr.contains(expected_text), "{line} {how}: {ran:?}");
        }
    }
}

/// `topic list -O wide` and `topic describe` show disk usage, which grows as records are written.
#[test]
fn disk_use_is_shown() {
    run_ok("topic create sized --partitions 2");
    let bytes = || rows(&run_ok("topic list sized -O json"))[0]["bytes"].as_i64().expect("a number");
    let before = bytes();
    let value = "x".repeat(100_000);
    run_ok(&format!("produce sized {value} -p 1 -z none"));
    assert!(bytes() >= before + 100_000, "{before} {}", bytes());
    let partitions = rows(&run_ok("topic describe sized -O json"));
    let of = |partition: usize| partitions[partition]["bytes"].as_i64().expect("a number");
    assert_eq!(of(0) + of(1), bytes());
    assert!(of(1) >= 100_000 && of(0) < 100_000, "{partitions:?}");
    assert!(run_ok("topic list sized -O wide").stdout.contains("BYTES"));
    assert!(!run_ok("topic list sized").stdout.contains("BYTES"));
}

/// The server logs topic creation, config changes, added partitions and deletion, and what retention removed and why.
#[test]
fn topic_changes_and_retention_are_logged() {
    let broker = super::Broker::ephemeral_with(&["--set", "log.retention.check.interval.ms=100"]);
    for (line, expected_text) in [
        ("topic create logged", "topic created topic=logged"),
        ("produce logged value", "ready"),
        ("topic config set logged retention.ms=1", "topic altered topic=logged"),
        ("topic offsets logged", "reason=\"older than retention.ms=1\""),
        ("topic add-partitions logged -p 2", "partitions added topic=logged"),
        ("topic delete logged --yes", "topic deleted topic=logged"),
    ] {
        let ran = run_with(&broker.bootstrap, line, "");
        assert_eq!(ran.code, 0, "{line}: {ran:?}");
        broker.wait_for_log(expected_text);
    }
}
