//! Tables as input and output, and the notes of the job commands. The unit tests of `cli::table` cover the conversions.

use super::{Broker, CliOutput, run, run_ok, run_with, shared};
use crate::support::terminal::answer_prompt;

fn succeed(broker: &str, line: &str, input: &str) -> CliOutput {
    let ran = run_with(broker, line, input);
    assert_eq!(ran.code, 0, "{line}: {ran:?}");
    ran
}

#[test]
fn a_spreadsheet_is_encoded_with_its_schemas() {
    let broker = Broker::ephemeral();
    let run = |line: &str, input: &str| succeed(&broker.bootstrap, line, input);
    let fields = r#"[{"name":"total","type":"double"},{"name":"paid","type":["null","boolean"]}]"#;
    run("topic create sheet --partitions 1", "");
    run("schema register sheet-value -", &format!(r#"{{"type":"record","name":"R","fields":{fields}}}"#));
    run("schema register sheet-key -", r#"syntax = "proto3"; message Key { int32 id = 1; }"#);
    run(
        "produce sheet --csv --schema latest --key-schema latest --key-column id --timestamp-column at",
        "id;total;paid;at;;\r\n7;1.200;TRUE;1/31/2024;;\r\n8;19,5;;2/1/2024;;\r\n",
    );
    let printed = run(r"consume sheet -e --decode -f %d{rfc3339}%k%v\n", "").stdout;
    let expected = [
        r#"2024-01-31T00:00:00.000Z{"id":7}{"total":1200.0,"paid":true}"#,
        r#"2024-02-01T00:00:00.000Z{"id":8}{"total":19.5,"paid":null}"#,
    ];
    assert_eq!(Vec::from_iter(printed.lines()), expected);
    assert_eq!(run("consume sheet -e", "").stderr.matches("--decode").count(), 1);
    assert_eq!(run("consume sheet -e --decode", "").stderr, "");
}

#[test]
fn a_stated_encoding_is_converted_and_checked() {
    let folder = tempfile::tempdir().expect("a directory");
    let file = folder.path().join("input");
    let produce = |flags: &str, bytes: &[u8]| {
        std::fs::write(&file, bytes).expect("a file");
        run(&format!("produce encodings {flags} -F {}", file.display()))
    };
    run_ok("topic create encodings --partitions 1");
    // The second byte of ポ is the separator.
    let japanese = b"a|b\n\x93\x8c\x8b\x9e|\x83\x7c\n";
    let ran = produce("--csv", b"a\n\x8f\x5a\n");
    assert!(ran.code == 2 && ran.stderr.contains("--encoding"), "{ran:?}");
    assert_eq!(produce("--csv --encoding cp932", japanese).code, 0);
    assert_eq!(produce("--key-column k --encoding windows-1251", b"{\"k\":\"\xe4\xe0\"}").code, 0);
    let ran = produce("--encoding shift_jis", b"fine\n\x93\n");
    assert!(ran.code == 2 && ran.stderr.contains("line 2: it is not valid Shift_JIS"), "{ran:?}");
    let ran = produce("", b"o\0k\0\n\0");
    assert!(ran.code == 2 && ran.stderr.contains("line 1: it contains a NUL"), "{ran:?}");
    assert_eq!(produce("--encoding utf-16le", b"o\0k\0\n\0").code, 0);
    let printed = run_ok(r"consume encodings -e -f %k%v\n").stdout;
    assert_eq!(
        Vec::from_iter(printed.lines()),
        [r#"{"a":"東京","b":"ポ"}"#, r#"да{"k":"да"}"#, "fine", "ok"]
    );
}

#[test]
fn skipped_title_lines_do_not_decide_the_separator() {
    run_ok("topic create titled --partitions 1");
    let table = "Report\r\n\r\nA;B\r\n1;2\r\n";
    assert_eq!(succeed(shared(), "produce titled --csv --columns a,b --from-line 4", table).stderr, "");
    let ran = run_with(shared(), "produce titled --csv --columns a,b --from-line 2", "Sales, May\nx;2,5\n");
    assert!(ran.code != 0 && ran.stderr.contains("may be ',' or ';'"), "{ran:?}");
    assert_eq!(run_ok("consume titled -e -f %v").stdout, r#"{"a":"1","b":"2"}"#);
    let titles = format!("Sales, May\n{}x,2\n", "Note\n".repeat(30));
    let ran = run_with(shared(), "produce titled --csv --columns a,b --from-line 32", &titles);
    assert!(ran.stderr.contains("',' is taken as the separator"), "{ran:?}");
}

#[test]
fn a_load_that_resumes_at_a_sparse_row_still_drops_the_spaces_after_separators() {
    run_ok("topic create sparse --partitions 1");
    succeed(shared(), "produce sparse --csv --columns a,b --from-line 3", "1, a\n2, b\n3,\n4, d\n");
    assert_eq!(run_ok("consume sparse -o 1 -e -f %v").stdout, r#"{"a":"4","b":"d"}"#);
}

#[test]
fn long_keys_do_not_shift_the_values() {
    run_ok("topic create long-keys --partitions 2");
    let records = "0,a,VALUE\n1,0b9e6f0e-4a53-4f0c-9d0e-7d1c2f3a4b5c,VALUE\n1,b,VALUE\n";
    succeed(shared(), r"produce long-keys -f %p,%k,%v\n", records);
    for (flags, lines) in [("-e", 4), ("-p 1 -n 2", 3)] {
        let table = run_ok(&format!("consume long-keys {flags}")).stdout;
        let starts = Vec::from_iter(table.lines().filter_map(|it| it.find("VALUE")));
        assert_eq!(starts, vec![starts[0]; lines], "{table}");
    }
}

#[test]
fn a_new_job_queue_is_announced() {
    let broker = Broker::ephemeral();
    let notes = |line| succeed(&broker.bootstrap, line, "").stderr;
    assert_eq!(notes("job submit reports x"), "note: created the job queue 'reports'\n");
    assert_eq!(notes("job submit reports x"), "");
    assert!(notes("job submit reprots x").contains("did you mean 'reports'?"));
    assert!(notes("job schedule set backups yearly @yearly").contains("created the job queue 'backups'"));
}

#[test]
fn a_result_is_escaped_only_on_a_terminal() {
    let broker = Broker::ephemeral();
    let result = "\u{1b}]0;title\u{7}\u{202e}done";
    succeed(&broker.bootstrap, "job submit q --id 1", result);
    succeed(&broker.bootstrap, "work q --exit -- cat", "");
    assert_eq!(succeed(&broker.bootstrap, "job wait q 1", "").stdout, result);
    let shown = answer_prompt(&broker.bootstrap, "job wait q 1", String::new);
    assert_eq!(shown, (Some(0), r"\u{1b}]0;title\u{7}\u{202e}done".to_owned()));
}

#[test]
fn a_first_row_with_an_amount_is_no_second_header() {
    run_ok("topic create amounts");
    for price in ["5 €", "$5", "EUR 5", "12%"] {
        let table = format!("name;city;price\nJosé;Köln;{price}\nZoë;Åre;7\n");
        let ran = succeed(shared(), "produce amounts --csv", &table);
        assert!(!ran.stderr.contains("header"), "{price}: {ran:?}");
    }
}
