//! `alluvium search`: conditions, ranges, order, output, and what it says when it cannot cover everything.

use std::process::Command;

use regex::Regex;
use serde_json::{Value, json};

use super::{Broker, CliOutput, Running, command, json::document, rows, run, run_ok, run_with, shared};
use crate::{manual, support::wait::eventually};

/// 2026-02-14T00:00:00Z.
const MIDNIGHT: i64 = 1_771_027_200_000;

fn record(partition: i32, second: i64, key: &str, value: &str) -> Value {
    json!({"partition": partition, "timestamp": MIDNIGHT + 1000 * second, "key": key, "value": value})
}

/// Creates a topic with three partitions.
fn fill(broker: &str, topic: &str, records: &[Value]) {
    let created =
        run_with(broker, &format!("topic create {topic} --partitions 3 --config retention.ms=-1"), "");
    assert_eq!(created.code, 0, "{created:?}");

    let lines: String = records.iter().map(|record| format!("{record}\n")).collect();
    let produced = run_with(broker, &format!("produce {topic} --jsonl"), &lines);
    assert_eq!(produced.code, 0, "{produced:?}");
}

/// The matches as `PARTITION:OFFSET`, separated by commas.
fn places(line: &str) -> String {
    run_ok(&format!("search {line} -f %p:%o,")).stdout.trim_end_matches(',').to_owned()
}

#[track_caller]
fn assert_ends(ran: &CliOutput, code: i32, message: &str) {
    assert!(ran.code == code && ran.stderr.contains(message), "{ran:?}");
}

#[test]
fn records_are_found_by_key_header_field_and_text() {
    let mut traced = record(1, 2, "Bob", r#"{"cents": -5, "city": "Kyoto"}"#);
    traced["headers"] = json!({"version": "2.4"});
    let records = [
        record(0, 1, "ann", r#"{"cents": 10, "city": "Oslo"}"#),
        traced,
        record(0, 3, "ann", r#"{"cents": -7, "city": "Kyoto"}"#),
        record(2, 4, "annie", "not JSON"),
    ];
    fill(shared(), "sought", &records);

    for (flags, expected) in [
        ("--key ann", "0:0,0:1"),
        ("--key Bob", "1:0"),
        ("--where city=kyoto --ignore-case", "1:0,0:1"),
        ("--where city!=Oslo", "1:0,0:1"),
        ("--where city=Oslo --invert", "1:0,0:1,2:0"),
        ("--undecodable", "2:0"),
        ("--header version=2.4", "1:0"),
        ("--where cents<0", "1:0,0:1"),
        ("--where cents<0 --key ann", "0:1"),
        ("--where cents<0 --first", "1:0"),
        ("--text kyoto --reverse", "0:1,1:0"),
        ("--text ann -p 1,2", "2:0"),
        ("--text ann -n 2", "0:0,0:1"),
        ("-o 1:2", "0:1"),
        ("-o @2026-02-14T00:00:02Z:2s", "1:0,0:1"),
    ] {
        assert_eq!(places(&format!("sought {flags}")), expected, "{flags}");
    }

    let table = run_ok("search sought --key Bob").stdout;
    let cells: Vec<&str> = table.split_whitespace().take(10).collect();
    assert_eq!(
        cells.join(" "),
        "TOPIC PARTITION OFFSET TIMESTAMP KEY VALUE sought 1 0 2026-02-14T00:00:02.000Z"
    );

    assert_ends(&run("search sought --key bob"), 7, "no record of 'sought' matches");
    assert_ends(&run("search sought --where city=kyoto"), 7, "no record of 'sought' matches");
    assert_ends(&run("search sought --where city<>Oslo"), 2, "'<>' is not an operator");
    assert_ends(&run("search sought --where cents"), 2, "--where");
    assert_ends(&run("search sought -p 3"), 3, "no such partition");
}

#[test]
#[ignore = ".ci/run cluster"]
fn the_first_match_is_the_earliest_although_timestamps_are_out_of_order() {
    // One producer's clock is a day ahead, in a batch of its own that is larger than a broker reads at once.
    fill(shared(), "skewed", &[record(0, 86_400, "k", &"good ".repeat(100_000))]);
    let rest = [
        record(0, 10, "k", "bad"),
        record(0, 11, "k", "bad"),
        record(1, 20, "k", "bad"),
        record(2, 1, "k", "good"),
        record(2, 15, "k", "bad"),
    ];
    let lines: String = rest.iter().map(|record| format!("{record}\n")).collect();
    assert_eq!(run_with(shared(), "produce skewed --jsonl", &lines).code, 0);

    assert_eq!(places("skewed --text bad --first"), "0:1");
    assert_eq!(places("skewed --text bad --first-per-partition"), "0:1,2:1,1:0");
    assert_eq!(places("skewed -o @2026-02-14T00:00:11Z:5s --first-per-partition"), "0:2,2:1");
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_search_of_many_pages_prints_each_match_once() {
    let records: Vec<Value> =
        (0..6000).map(|n| record(n % 3, n.into(), &n.to_string(), ["even", "odd"][n as usize % 2])).collect();
    fill(shared(), "paged", &records);
    let keys = |flags: &str| -> Vec<i32> {
        let printed = run_ok(&format!("search paged --text odd -f %k\\n {flags}")).stdout;
        printed.lines().map(|key| key.parse().expect("a number")).collect()
    };

    let mut odd: Vec<i32> = (1..6000).step_by(2).collect();
    assert_eq!(keys(""), odd);
    assert_eq!(keys("-n 777"), odd[..777]);
    assert_eq!(keys("--first-per-partition"), [1, 3, 5]);
    odd.reverse();
    assert_eq!(keys("--reverse"), odd);
}

#[test]
#[ignore = ".ci/run cluster"]
fn matches_are_printed_whole_and_as_consume_prints_them() {
    let mut binary = record(0, 2, "", "");
    binary["key"] = Value::Null;
    binary["value"] = json!({"base64": "/wAb"});
    binary["headers"] = json!([["twice", "a"], ["twice", null]]);
    let long = record(0, 1, &"k".repeat(2000), &format!("{}end", "ü".repeat(300_000)));
    fill(shared(), "unabridged", &[long, binary]);

    for format in ["--jsonl", "-O csv", "-O wide --hex", "-f %k{hex}|%v{base64}|%h{%k=%v,}\\n"] {
        let searched = run_ok(&format!("search unabridged {format}")).stdout;
        let consumed = run_ok(&format!("consume unabridged -e {format}")).stdout;
        assert!(searched.split_whitespace().eq(consumed.split_whitespace()), "{format}");
    }
    assert_eq!(places("unabridged --text üend"), "0:0");
}

#[test]
#[ignore = ".ci/run cluster"]
fn encoded_records_are_searched_as_json_with_decode() {
    let broker = Broker::ephemeral();
    let run = |line: &str, input: &str| run_with(&broker.bootstrap, line, input);
    let schema = r#"{"type": "record", "name": "Order", "fields": [{"name": "cents", "type": "long"}]}"#;
    assert_eq!(run("topic create orders --partitions 1", "").code, 0);
    assert_eq!(run("schema register orders-value -", schema).code, 0);
    assert_eq!(run("produce orders --schema latest", "{\"cents\": 1}\n{\"cents\": -1}\n").code, 0);

    assert_ends(&run("search orders --where cents<0", ""), 1, "--decode is needed");

    let found = rows(&run("search orders --where cents<0 --decode -O json", ""));
    assert_eq!(found.len(), 1);
    assert_eq!((&found[0]["value"], &found[0]["value_schema_id"]), (&json!(r#"{"cents":-1}"#), &json!(1)));
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_match_in_an_aborted_transaction_is_pointed_out() {
    fill(shared(), "undone", &[record(0, 1, "k", "good")]);
    let mut producer = Running::start(shared(), "produce undone -p 0 --tx=undoing");
    std::io::Write::write_all(producer.stdin.as_mut().expect("a pipe"), b"bad\n").expect("writing");
    let search = || run("search undone --text bad --isolation read_uncommitted");
    eventually("the record is written", || search().code == 0);
    assert_ends(&search(), 0, "undone-0, offset 1 is in an open transaction");
    assert_ends(
        &run("search undone --text bad"),
        1,
        "offset 1: the open transaction at offset 1 holds it back",
    );
    assert_eq!(places("undone --text good"), "0:0");
    assert_eq!(places("undone --first"), "0:0");
    assert_eq!(places("undone -o @2026-02-14:1h"), "0:0");

    drop(producer);
    run_ok("transaction abort undoing --yes");
    eventually("the abort shows", || search().stderr.contains("an aborted transaction"));
    assert_eq!(run("search undone --text bad").code, 7);
}

#[test]
#[ignore = ".ci/run long"]
fn an_offline_partition_makes_the_search_incomplete() {
    let data = tempfile::tempdir().expect("a data directory");
    let mut broker = Broker::on(data.path(), &[]);
    fill(&broker.bootstrap, "halved", &[record(0, 1, "a", "bad"), record(1, 2, "b", "bad")]);
    broker.terminate();
    assert!(broker.wait().success());

    let segment = data.path().join("halved-0/00000000000000000000.log");
    std::fs::remove_file(&segment).expect("removing");
    std::fs::create_dir(&segment).expect("a directory in its place");
    let broker = Broker::on(data.path(), &[]);
    let run = |flags: &str| run_with(&broker.bootstrap, &format!("search halved {flags} --timeout 5s"), "");

    let partial = run("--text bad --first -O json");
    assert_ends(&partial, 1, "the search is incomplete");
    let partial = document(&partial);
    assert_eq!(
        (&partial["data"][0]["key"], &partial["errors"][0]["item"]),
        (&json!("b"), &json!("halved-0"))
    );

    // Without a match in the other partitions, the status must not claim that there is none.
    assert_ends(&run("--key a"), 1, "halved-0");
    assert_eq!(run("--text bad -p 1").code, 0);
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_record_that_is_too_large_to_search_is_reported() {
    run_ok("topic create haystack-huge --partitions 1");
    let lines = format!("{}\nneedle\n", "x".repeat(17 << 20));
    assert_eq!(run_with(shared(), "produce haystack-huge --compression zstd", &lines).code, 0);

    let ran = run("search haystack-huge --text needle -f %o\\n");
    assert_ends(&ran, 1, "haystack-huge-0, offset 0: the record is too large");
    assert_eq!(ran.stdout, "1\n");
}

#[test]
#[ignore = ".ci/run cluster"]
fn the_examples_of_the_guide_work() {
    let broker = Broker::ephemeral();
    let folder = tempfile::tempdir().expect("a directory");
    let page = manual::page("guides/search.md");
    let script = format!("alluvium() {{ \"$PROGRAM\" \"$@\"; }}\n{}", manual::script(&page));

    let mut shell = Command::new("bash");
    shell.args(["-ec", &script]).current_dir(folder.path()).env("PROGRAM", env!("CARGO_BIN_EXE_alluvium"));
    let output = command(shell, &broker.bootstrap, "").wait_with_output().expect("the exit status");
    assert!(output.status.success(), "{output:?}");

    let timestamp = Regex::new(r"\d{4}-\S+Z").expect("a pattern");
    let shown = manual::blocks(&page).into_iter().find(|block| block.language == "text").expect("the output");
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(
        timestamp.replace_all(&printed, "").contains(&*timestamp.replace_all(&shown.code, "")),
        "{printed}"
    );

    let offsets = std::fs::read_to_string(folder.path().join("offsets.txt")).expect("the offsets");
    assert_eq!(offsets, "payments 0 0\npayments 2 1\n");
}

#[test]
#[ignore = ".ci/run cluster"]
fn repeated_conditions_must_all_hold() {
    run_ok("topic create repeated repeated-copy --partitions 1");
    run_ok(r#"produce repeated --header a=1 {"x":1,"y":1}"#);
    run_ok(r#"produce repeated --header b=2 --header a=1 {"x":1,"y":2}"#);
    run_ok(r#"produce repeated --header b=2 {"x":2,"y":2}"#);

    for conditions in ["-H a -H b=2", "-H b -H a", "--where x=1 --where y=2"] {
        assert_eq!(places(&format!("repeated {conditions}")), "0:1", "{conditions}");
    }
    assert_ends(&run("search repeated -H a -H b=3"), 7, "no record");
    assert_ends(&run("search repeated --where x=1 --where y"), 2, "--where");
    let too_many = run(&format!("search repeated{}", " -H a".repeat(9)));
    assert!(too_many.code != 0 && too_many.stderr.contains("at most 8"), "{too_many:?}");

    run_ok("topic copy repeated repeated-copy -H a -H b");
    assert_eq!(places("repeated-copy"), "0:0");
}

#[test]
fn decoding_is_suggested_only_for_a_record_that_is_not_decoded() {
    fill(shared(), "hinted-type", &[record(0, 1, "k", r#"{"n":"abc"}"#)]);
    fill(shared(), "hinted-damage", &[record(0, 1, "k", r#"{"n":"#)]);

    for reader in ["search", "consume -e"] {
        for (topic, is_suggested) in [("hinted-type", false), ("hinted-damage", true)] {
            let ran = run(&format!("{reader} {topic} --where n>2"));
            assert_ends(&ran, 1, "the result is incomplete");
            assert_eq!(ran.stderr.contains("--undecodable"), is_suggested, "{ran:?}");
        }
    }
}

#[test]
fn consume_search_and_copy_select_the_same_records() {
    fill(shared(), "alike.a", &[record(0, 1, "cus_aB", "one"), record(0, 3, "cus_Ab", "three")]);
    fill(shared(), "alike.b", &[record(0, 2, "cus_aB", "two")]);
    fill(shared(), "alike-copy", &[record(1, 0, "other", "zero")]);
    let printed = |line: &str| run_ok(&format!("{line} -f %v,")).stdout;

    assert_eq!(printed("search alike.*"), "one,two,three,");
    assert_eq!(printed("search alike.b alike.a --reverse -n 2"), "three,two,");
    assert_eq!(printed("search alike.* --key cus_aB --invert"), "three,");
    assert_eq!(printed("consume alike.* -e --key cus_aB --invert"), "three,");
    run_ok("topic copy alike.a alike-copy --key cus_aB --yes");
    assert_eq!(printed("consume alike-copy -e -p 0"), "one,");

    for reader in ["search alike.a", "consume alike.a -e", "topic copy alike.a alike-copy"] {
        assert_ends(&run(&format!("{reader} -o 50")), 2, "no partition has reached it");
    }
    assert_ends(&run("consume alike.a -e -g alike --key cus_aB"), 2, "a group cannot filter");
    assert_ends(&run("consume alike.a -e -g alike -f yaml"), 2, "would print nothing of the records");
    assert_eq!(
        run_ok("consume alike.a -e --format json").stdout,
        run_ok("consume alike.a -e --jsonl").stdout
    );
}

#[test]
fn conditions_follow_the_schema_and_name_what_does_not_decode() {
    let broker = Broker::ephemeral();
    let run = |line: &str, input: &str| run_with(&broker.bootstrap, line, input);
    let schema = json!({"type": "record", "name": "Order", "fields": [
        {"name": "at", "type": {"type": "long", "logicalType": "timestamp-micros"}},
        {"name": "day", "type": ["null", {"type": "int", "logicalType": "date"}]},
        {"name": "total", "type": {"type": "bytes", "logicalType": "decimal", "precision": 30, "scale": 2}},
    ]});
    let orders = r#"{"at": 1750000000000001, "day": 1, "total": "12345678901234567890.10"}
{"at": 1780000000000000, "day": null, "total": "0.50"}
"#;
    assert_eq!(run("topic create orders again copy --partitions 1", "").code, 0);
    assert_eq!(run("schema register orders-value -", &schema.to_string()).code, 0);
    assert_eq!(run("produce orders --schema latest", orders).code, 0);

    let exported = run("consume orders -e --decode --jsonl", "").stdout;
    let first =
        r#""value":{"at":"2025-06-15T15:06:40.000001Z","day":"1970-01-02","total":12345678901234567890.10}"#;
    assert!(exported.contains(first), "{exported}");
    assert_eq!(run("search orders --decode --jsonl", "").stdout, exported);
    assert_eq!(run("produce again --jsonl --schema 1", &exported).code, 0);
    let stored = |topic: &str| run(&format!("consume {topic} -e -f %d:%v{{hex}},"), "").stdout;
    assert_eq!(stored("again"), stored("orders"));

    // No schema has the ID 9.
    assert_eq!(run("produce orders --jsonl", r#"{"value": {"base64": "AAAAAAk="}}"#).code, 0);
    for reader in ["search orders", "consume orders -e"] {
        let select = |flags: &str| run(&format!("{reader} --decode -f %o, {flags}"), "");
        for (flags, offsets) in [
            ("--where at<2026-01-01T00:00:00Z", "0,"),
            ("--where at<2026-01-01 --invert", "1,"),
            ("--where day=1970-01-02", "0,"),
            ("--where day<-1h", "0,"),
        ] {
            let ran = select(flags);
            assert_ends(&ran, 1, "orders-0, offset 2: the conditions cannot be applied: schema 9");
            assert_eq!(ran.stdout, offsets, "{reader} {flags}");
        }

        let undecodable = select("--undecodable");
        assert_eq!((undecodable.code, &*undecodable.stdout), (0, "2,"), "{reader}");
        let misspelt = select("--where totl>1");
        assert!(misspelt.code != 0 && misspelt.stderr.contains("has the field 'totl'"), "{misspelt:?}");
    }

    assert_ends(&run("topic copy orders copy --decode --where totl>1", ""), 2, "has the field 'totl'");
    assert_ends(&run("topic copy orders copy --decode --where total<1", ""), 1, "orders-0, offset 2");
    assert_eq!(run("consume copy -e -f %o,", "").stdout, "0,");

    let schema = r#"{"type": "record", "name": "Count", "fields": [{"name": "n", "type": "int"}]}"#;
    assert_eq!(run("topic create counts --partitions 1", "").code, 0);
    assert_eq!(run("produce counts garbage", "").code, 0);
    assert_eq!(run("schema register counts-value -", schema).code, 0);
    assert_eq!(run("produce counts --schema latest", r#"{"n": 1}"#).code, 0);
    for reader in ["search counts", "consume counts -e"] {
        let select = |flags: &str| run(&format!("{reader} {flags}"), "");
        let inverted = select("--decode --where n>0 --invert -f %o,");
        assert_ends(&inverted, 1, "counts-0, offset 0: the conditions cannot be applied");
        assert_eq!(inverted.stdout, "", "{reader}");

        let mistyped = select("--decode --where n=abc");
        assert!(mistyped.code != 0 && mistyped.stderr.contains("is a number"), "{mistyped:?}");
        assert_eq!(select("--undecodable --invert -f %v{hex}").stdout, "000000000202", "{reader}");
    }
}
