//! Compares the exact output of list and describe commands, in every format, with `outputs.txt`.
//!
//! IDs and ports are masked with the same number of letters, to preserve column widths.

use serde_json::{Value, json};

use super::{Broker, Running, rows, run_ok, run_with};
use crate::support::wait::eventually;

/// Masks every character of `found` with `letter`.
fn hide(text: &mut String, found: &str, letter: &str) {
    *text = text.replace(found, &letter.repeat(found.len()));
}

/// Checks columns, alignment, whitespace and fields for topics, groups and the cluster in every output format.
#[test]
fn listings_match_the_expected_output() {
    let broker = Broker::ephemeral();
    let run_ok = |line: &str, input: &str| {
        let ran = run_with(&broker.bootstrap, line, input);
        assert_eq!((ran.code, ran.stderr.as_str()), (0, ""), "{line}: {ran:?}");
        ran
    };
    run_ok("topic create orders --partitions 2", "");
    run_ok("topic create audit-of-orders --partitions 1", "");
    // Produce one record at a time, because disk usage depends on the number of batches.
    for n in 0..12 {
        run_ok(&format!("produce orders {n} -p {}", i32::from(n == 11)), "");
    }
    run_ok("produce audit-of-orders one", "");
    run_ok("group seek accounting --to 9 --topics orders", "");
    let mut member = Running::start(&broker.bootstrap, "consume audit-of-orders -g live --jsonl");
    member.line();
    let live = || rows(&run_with(&broker.bootstrap, "group describe live -O json", ""));
    eventually("the member has committed", || live()[0]["committed"] == 1);

    let mut volatile: Vec<(String, &str)> = rows(&run_ok("topic list -O json", ""))
        .iter()
        .map(|topic| (topic["topic_id"].as_str().expect("an id").to_owned(), "T"))
        .collect();
    volatile.push((live()[0]["member"].as_str().expect("an id").to_owned(), "M"));
    let cluster = rows(&run_ok("cluster info -O json", ""));
    volatile.push((cluster[0]["cluster_id"].as_str().expect("an id").to_owned(), "C"));
    let (_, port) = broker.bootstrap.split_at("127.0.0.1:".len());
    volatile.push((port.to_owned(), "P"));
    let mut transcript = String::new();
    for line in [
        "topic list",
        "topic describe orders audit-of-orders",
        "topic offsets orders audit-of-orders",
        "topic offsets orders -o -3",
        "group list",
        "group describe accounting live",
        "group lag accounting live",
        "cluster info",
    ] {
        for mode in ["table", "wide", "json", "jsonl", "csv", "name"] {
            let printed = run_ok(&format!("{line} -O {mode}"), "").stdout;
            transcript.push_str(&format!("$ alluvium {line} -O {mode}\n{printed}\n"));
        }
    }
    for (found, letter) in &volatile {
        hide(&mut transcript, found, letter);
    }
    assert_eq!(volatile.len(), 5, "{volatile:?}");
    if transcript != include_str!("outputs.txt") {
        let different =
            transcript.lines().zip(include_str!("outputs.txt").lines()).find(|(is, was)| is != was);
        panic!("printed, and expected: {different:#?}\nall that was printed:\n{transcript}");
    }
}

#[test]
fn csv_headers_outlast_those_of_tables() {
    for (line, header) in [("cluster health", "check,well,wrong,which\n"), ("cluster moves", ",come,go\n")] {
        let printed = run_ok(&format!("{line} -O csv")).stdout;
        assert!(printed.contains(header), "{printed}");
    }
}

/// `api versions` has a line for each API that the broker offers, with its name.
#[test]
fn api_versions_names_each_api() {
    let apis = rows(&run_ok("api versions -O json"));
    assert_eq!(apis[0], json!({"key": 0, "api": "Produce", "min": 0, "max": 13}));
    let cells = |api: &Value| {
        let name = api["api"].as_str().expect("a name").to_owned();
        [api["key"].to_string(), name, api["min"].to_string(), api["max"].to_string()]
    };
    let csv: String = apis.iter().map(|api| cells(api).join(",") + "\n").collect();
    assert_eq!(run_ok("api versions -O csv").stdout, format!("key,api,min,max\n{csv}"));
    let table = run_ok("api versions").stdout;
    let printed: Vec<Vec<&str>> =
        table.lines().skip(1).map(|line| line.split_whitespace().collect()).collect();
    assert_eq!(printed, apis.iter().map(cells).collect::<Vec<_>>());
}
