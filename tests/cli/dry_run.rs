//! `produce --dry-run` names the records that a real run would not store.

use serde_json::{Value, json};

use super::{Broker, CliOutput, document, records_in, rows, run, run_ok, run_with, shared};

/// The positions that the errors name. The last error is the summary.
fn named(ran: &CliOutput) -> Vec<String> {
    assert_eq!(ran.code, 2, "{ran:?}");
    let errors = document(ran)["errors"].as_array().expect("errors").clone();
    let items = errors[..errors.len() - 1].iter().map(|error| error["item"].as_str().expect("an item"));
    items.map(|item| item.trim_start_matches("standard input, ").to_owned()).collect()
}

fn counts(ran: &CliOutput) -> Value {
    let row = rows(ran).remove(0);
    json!([row["valid"], row["invalid"]])
}

#[test]
fn every_invalid_line_is_named_and_nothing_is_stored() {
    run_ok("topic create rehearsed -p 2 -c cleanup.policy=compact -c max.message.bytes=2000");
    let lines = [
        json!({"key": "a", "value": "good"}),
        json!({"key": "b", "valu": "misspelled"}),
        json!({"value": "no key"}),
        json!({"key": "c", "value": "x".repeat(3000)}),
        json!({"key": "d", "value": "no such partition", "partition": 2}),
        json!({"key": "e", "value": "far ahead", "timestamp": 9_000_000_000_000_i64}),
        json!({"key": "f", "value": "bad header", "headers": [["alluvium-delay", "soon"]]}),
        json!({"key": "g", "value": "good"}),
    ];
    let input: String = lines.iter().map(|line| format!("{line}\n")).collect();
    let check =
        |flags: &str| run_with(shared(), &format!("produce rehearsed --jsonl --dry-run {flags}"), &input);

    let ran = check("-O json");
    assert_eq!(named(&ran), ["line 2", "line 3", "line 4", "line 5", "line 6", "line 7"]);
    assert_eq!(counts(&ran), json!([2, 6]));
    // The size limit applies to the compressed batch.
    assert_eq!(named(&check("-O json -z gzip --from-line 4")), ["line 5", "line 6", "line 7"]);
    let table = check("");
    assert!(table.stderr.contains("line 7: ") && table.stderr.contains("6 of 8 records"), "{table:?}");

    assert_eq!(named(&run("produce rehearsed a b --dry-run -O json")), ["value 1", "value 2"]);
    assert_eq!(counts(&run_ok("produce rehearsed a b -k k --dry-run --tx=rehearsal -O json")), json!([2, 0]));
    assert!(!run_ok("transaction list").stdout.contains("rehearsal"));
    assert_eq!(records_in("rehearsed"), 0);

    // A real run agrees about each line.
    for (index, line) in lines.iter().enumerate() {
        let ran = run_with(shared(), "produce rehearsed --jsonl", &line.to_string());
        assert_eq!(ran.code == 0, [0, 7].contains(&index), "{line}: {ran:?}");
    }

    assert_eq!(run("produce never-made a --dry-run").code, 3);
    assert_eq!(run("topic describe never-made").code, 3);
}

#[test]
fn rows_are_encoded_and_checked_against_the_topics_schema() {
    let broker = Broker::ephemeral();
    let run = |line: &str, input: &str| run_with(&broker.bootstrap, line, input);
    let schema = r#"{"type":"record","name":"R","fields":[{"name":"total","type":"int"}]}"#;
    assert_eq!(run("schema register typed-value -", schema).code, 0);
    assert_eq!(run("topic create typed -p 1 -c confluent.value.schema.validation=true", "").code, 0);

    let ran = run("produce typed --csv --schema latest --dry-run -O json", "total\n1\nmany\n3\nfew\n");
    assert_eq!(named(&ran), ["line 3", "line 5"]);
    assert_eq!(counts(&ran), json!([2, 2]));

    // Only the broker knows that these lack a schema ID.
    assert_eq!(named(&run("produce typed --dry-run -O json", "one\ntwo\n")), ["line 1", "line 2"]);
    assert_eq!(rows(&run("topic offsets typed -O json", ""))[0]["records"], 0);
}
