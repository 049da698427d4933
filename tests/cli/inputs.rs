//! Tests with real-world input files from `inputs/`. Each is either parsed correctly or rejected with a line number and
//! a hint on how to resume.

use serde_json::{Value, json};

use super::{CliOutput, document, records_in, run, run_ok, run_with, shared};

/// The path of a file in `inputs/`.
fn file(name: &str) -> String {
    format!("{}/../tests/cli/inputs/{name}", env!("CARGO_MANIFEST_DIR"))
}

/// The records of a topic with one partition, in order.
fn records(topic: &str) -> Vec<Value> {
    let ran = run_ok(&format!("consume {topic} -e --jsonl"));
    ran.stdout.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
}

/// Key and value of each record.
fn pairs(topic: &str) -> Vec<(Value, Value)> {
    records(topic).into_iter().map(|record| (record["key"].clone(), record["value"].clone())).collect()
}

/// Produces the contents of a file in `inputs/` to a new single-partition topic. The topic is named after the file.
fn produce(name: &str, options: &str) -> (String, CliOutput) {
    let topic = name.replace('.', "-");
    run_ok(&format!("topic create {topic} --partitions 1 -c retention.ms=-1"));
    let ran = run(&format!("produce {topic} {options} -F {}", file(name)));
    (topic, ran)
}

/// Line endings, encoding and byte-order mark do not affect the records produced.
#[test]
fn lines_are_read_however_they_are_saved() {
    for name in ["lines-notepad-utf16.txt", "lines-crlf-no-end.txt", "lines-bom.txt"] {
        let (topic, ran) = produce(name, "");
        assert_eq!(ran.code, 0, "{name}: {ran:?}");
        let expected = ["order 1 paid", "order 2 sent to Zürich", "order 3 costs 5 €"];
        assert_eq!(pairs(&topic), expected.map(|value| (Value::Null, value.into())), "{name}");
    }
}

/// Keys, values and timestamps are parsed from files written by kcat, pandas, jq, Postgres and Spark.
#[test]
fn records_of_other_programs_are_read() {
    for name in [
        "kcat.jsonl",
        "pandas-array.json",
        "jq-objects.json",
        "postgres-copy.jsonl",
        "spark-microseconds.jsonl",
    ] {
        let (topic, ran) = produce(name, "--jsonl");
        assert_eq!(ran.code, 0, "{name}: {ran:?}");
        // The command reports the inferred timestamp unit once.
        let guessed = match name {
            "jq-objects.json" => "line 1: a timestamp of 9 or 10 digits is taken as seconds",
            "spark-microseconds.jsonl" => "line 1: a timestamp of 15 to 17 digits is taken as microseconds",
            _ => "",
        };
        assert!(ran.stderr.contains(guessed), "{name}: {ran:?}");
        assert_eq!(ran.stderr.lines().count(), usize::from(!guessed.is_empty()), "{name}: {ran:?}");
        let read = records(&topic);
        let expected =
            [(json!("N1"), json!("on time")), (json!(null), json!("Zürich")), (json!("N3"), json!(null))];
        assert_eq!(read.len(), expected.len(), "{name}: {read:?}");
        for ((record, (key, value)), number) in read.iter().zip(expected).zip(0..) {
            let time = json!(1_358_244_000_000_i64 + number);
            assert_eq!(
                [&record["key"], &record["value"], &record["timestamp"]],
                [&key, &value, &time],
                "{name}"
            );
        }
        if name == "kcat.jsonl" {
            assert_eq!(read[0]["headers"], json!([["source", "desk"], ["checked", null]]));
        }
    }
}

/// The error for a malformed line gives its number and the expected format. Earlier lines are sent, and the suggested
/// `--from-line` sends the rest.
#[test]
fn a_bad_line_is_reported_and_can_be_skipped() {
    let (topic, ran) = produce("keyed-a-line-without-tab.tsv", r"-f %k\t%v\n");
    assert_eq!(ran.code, 2, "{ran:?}");
    for part in ["line 2", r"'\t'", "%k", "--from-line 3 to skip it"] {
        assert!(ran.stderr.contains(part), "{part}: {ran:?}");
    }
    assert_eq!(pairs(&topic), [("N1".into(), "on time".into())]);
    let name = file("keyed-a-line-without-tab.tsv");
    run_ok(&format!(r"produce {topic} -f %k\t%v\n -F {name} --from-line 3"));
    assert_eq!(pairs(&topic), [("N1".into(), "on time".into()), ("N3".into(), "on time".into())]);

    let (topic, ran) = produce("windows-1252.jsonl", "--jsonl");
    assert_eq!(ran.code, 2, "{ran:?}");
    assert!(ran.stderr.contains("line 2") && ran.stderr.contains("--encoding"), "{ran:?}");
    assert_eq!(records_in(&topic), 1);
}

#[test]
fn a_line_that_is_not_utf8_stops_the_input_until_its_encoding_is_named() {
    let (topic, ran) = produce("windows-1252.txt", "");
    assert_eq!(ran.code, 2, "{ran:?}");
    for part in ["line 2: it is not valid UTF-8", "--encoding", "--from-line 2"] {
        assert!(ran.stderr.contains(part), "{part}: {ran:?}");
    }
    assert_eq!(records_in(&topic), 1);

    run_ok(&format!("produce {topic} --encoding windows-1252 --from-line 2 -F {}", file("windows-1252.txt")));
    assert_eq!(pairs(&topic), ["on time", "Zürich", "Comé"].map(|value| (Value::Null, value.into())));
}

#[test]
fn binary_lines_are_sent_unchanged() {
    let lines = b"caf\xc3\xa9 \xff\n\x00\x01\n";
    let input = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&input, lines).expect("its lines");
    run_ok("topic create binary-lines --partitions 1");

    let produce = format!("produce binary-lines --encoding binary -F {}", input.path().display());
    assert_eq!(run(&format!("{produce} --jsonl")).code, 2);
    run_ok(&produce);
    assert_eq!(run_ok(r"consume binary-lines -e -f %v{hex}\n").stdout, "636166c3a920ff\n0001\n");
}

/// By default, `produce` reads an empty key as null, so that records without a key are spread over the partitions. With
/// `--null`, null and empty stay distinct in both input and output.
#[test]
fn text_makes_the_round_trip() {
    let (topic, ran) = produce("keyed-some-without-key.tsv", r"-f %k\t%v\n");
    assert_eq!(ran.code, 0, "{ran:?}");
    let expected =
        [("N1".into(), "on time".into()), (Value::Null, "no aircraft yet".into()), ("N3".into(), "".into())];
    assert_eq!(pairs(&topic), expected);

    run_ok("topic create nulls --partitions 1");
    let input = concat!(
        "{\"key\":null,\"value\":\"\"}\n{\"key\":\"\",\"value\":null}\n{\"key\":\"k\",\"value\":\"v\"}\n",
        "{\"key\":null,\"value\":null}\n",
    );
    assert_eq!(run_with(shared(), "produce nulls --jsonl", input).code, 0);
    let printed = run_ok(r"consume nulls -e -f %k\t%v\n --null NULL").stdout;
    assert_eq!(printed, "NULL\t\n\tNULL\nk\tv\nNULL\tNULL\n");
    run_ok("topic create nulls-again --partitions 1");
    assert_eq!(run_with(shared(), r"produce nulls-again -f %k\t%v\n --null NULL", &printed).code, 0);
    assert_eq!(pairs("nulls-again"), pairs("nulls"));
    // Table output also distinguishes null from empty.
    let table = run_ok("consume nulls -e").stdout;
    let cells: Vec<Vec<&str>> =
        table.lines().skip(1).map(|line| line.split_whitespace().skip(4).collect()).collect();
    assert_eq!(cells, [["-", "\"\""], ["\"\"", "-"], ["k", "v"], ["-", "-"]], "{table}");
}

/// If the broker rejects a record, its line number is reported and the rest of the batch is still written.
#[test]
fn a_rejected_record_does_not_fail_its_batch() {
    run_ok("topic create refusing --partitions 1 -c message.timestamp.after.max.ms=3600000");
    // Two records are dated in the year 2100, beyond `message.timestamp.after.max.ms`.
    let line = |n: usize| {
        let timestamp = if [17, 400].contains(&n) { 4_102_444_800_000_i64 } else { 1_700_000_000_000 };
        format!("{{\"value\":\"{n}\",\"timestamp\":{timestamp}}}\n")
    };
    let input: String = (1..=1000).map(line).collect();
    let ran = run_with(shared(), "produce refusing --jsonl -O json", &input);
    assert_eq!(ran.code, 1, "{ran:?}");
    let document = document(&ran);
    assert_eq!(document["data"][0]["records"], 998, "{document}");
    let message = document["errors"][0]["message"].as_str().expect("a message");
    assert!(message.starts_with("2 of 1000") && message.ends_with("lines 17, 400"), "{message}");
    let values: Vec<usize> = pairs("refusing")
        .iter()
        .map(|(_, value)| value.as_str().and_then(|value| value.parse().ok()).expect("a number"))
        .collect();
    let expected: Vec<usize> = (1..=1000).filter(|n| ![17, 400].contains(n)).collect();
    assert_eq!(values, expected, "in order, each once");
}

#[test]
fn missing_topic_error_suggests_topic_create() {
    let ran = run("produce not-there-yet value");
    assert_eq!(ran.code, 3, "{ran:?}");
    assert!(ran.stderr.contains("alluvium topic create not-there-yet"), "{ran:?}");
    run_ok("topic create invoices --partitions 1");
    let ran = run("produce invoiecs value");
    assert!(ran.stderr.contains("'invoices', if that was meant"), "{ran:?}");
}
