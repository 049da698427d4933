//! Compares the exact output of list and describe commands, in every format, with `outputs.txt`.
//!
//! IDs and ports are masked with the same number of letters, to preserve column widths.

use serde_json::{Value, json};

use super::{Broker, Running, rows, run_ok, run_with, topic_at};
use crate::support::wait::eventually;

/// Masks every character of `found` with `letter`.
fn hide(text: &mut String, found: &str, letter: &str) {
    *text = text.replace(found, &letter.repeat(found.len()));
}

/// Replaces the free space in the output of `cluster info` with `F`. That column's position depends on the version, and
/// its width on the disk, so this also removes its padding.
fn hide_free_bytes(printed: &str) -> String {
    let mut masked = String::new();
    for line in printed.lines() {
        let without_number = line.trim_end_matches(|character: char| character.is_ascii_digit());
        if let Some((before, after)) = line.split_once("\"free_bytes\":") {
            let after = after.trim_start_matches(|character: char| character.is_ascii_digit());
            masked.push_str(&format!("{before}\"free_bytes\":F{after}"));
        } else if let Some(before) = line.strip_suffix("FREE-BYTES") {
            masked.push_str(&format!("{}  FREE-BYTES", before.trim_end()));
        } else if without_number.ends_with(' ') {
            masked.push_str(&format!("{}  F", without_number.trim_end()));
        } else if without_number.ends_with(',') {
            masked.push_str(&format!("{without_number}F"));
        } else {
            masked.push_str(line);
        }
        masked.push('\n');
    }
    masked
}

/// Removes the field `progress` of `group describe`, whose figures depend on timing.
fn remove_progress(printed: &mut String) {
    while let Some(start) = printed.find("\"progress\":{") {
        let length = printed[start..].find("},").expect("the end of the object") + "},".len();
        printed.replace_range(start..start + length, "");
    }
}

/// Checks columns, alignment, whitespace and fields for topics, groups and the cluster in every output format.
#[test]
fn listings_match_the_expected_output() {
    let broker = Broker::ephemeral();
    let run_ok = |line: &str, input: &str| {
        let ran = run_with(&broker.bootstrap, line, input);
        let is_explanation = |text: &str| line.starts_with("group describe") && text.starts_with("note: ");
        assert!(ran.code == 0 && ran.stderr.lines().all(is_explanation), "{line}: {ran:?}");
        ran
    };
    run_ok("topic create orders --partitions 2", "");
    run_ok("topic create audit-of-orders --partitions 1", "");
    // Produce one record at a time, because disk usage depends on the number of batches.
    for n in 0..12 {
        run_ok(&format!("produce orders {n} -p {}", i32::from(n == 11)), "");
    }
    run_ok("produce audit-of-orders one", "");
    run_ok("group seek accounting --to-file - --create", "orders 0 9\norders 1 1\n");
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
            let mut printed = run_ok(&format!("{line} -O {mode}"), "").stdout;
            if line == "cluster info" {
                printed = hide_free_bytes(&printed);
            }
            remove_progress(&mut printed);
            transcript.push_str(&format!("$ alluvium {line} -O {mode}\n{printed}\n"));
        }
    }
    for (found, letter) in &volatile {
        hide(&mut transcript, found, letter);
    }
    transcript =
        transcript.replace(concat!(env!("CARGO_PKG_VERSION"), " (", env!("BUILT_FROM_COMMIT"), ")"), "V");
    assert_eq!(volatile.len(), 5, "{volatile:?}");
    if transcript != include_str!("outputs.txt") {
        let different =
            transcript.lines().zip(include_str!("outputs.txt").lines()).find(|(is, was)| is != was);
        panic!("printed, and expected: {different:#?}\nall that was printed:\n{transcript}");
    }
}

#[test]
fn the_version_names_the_commit() {
    let expected = concat!("alluvium ", env!("CARGO_PKG_VERSION"), " (", env!("BUILT_FROM_COMMIT"), ")\n");
    assert_eq!(run_ok("--version").stdout, expected);
}

#[test]
fn csv_headers_outlast_those_of_tables() {
    for (line, header) in
        [("cluster health", "check,well,wrong,which\n"), ("cluster moves", ",come,go,waiting\n")]
    {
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

/// Scripts depend on CSV headers and values, so they stay the same when the table output is reworded.
#[test]
fn csv_is_independent_of_table_wording() {
    let broker = Broker::ephemeral();
    topic_at(&broker.bootstrap, "t", 4);
    let stdout = |line: &str| {
        let ran = run_with(&broker.bootstrap, line, "");
        assert_eq!(ran.code, 0, "{line}: {ran:?}");
        ran.stdout
    };
    stdout("consume t -g g -o start -e");
    for (line, csv, table) in [
        ("topic describe t", "behind,to-compact,compacted-away", "LAG-BYTES DIRTY-BYTES RECLAIMED-BYTES"),
        ("topic config set t retention.ms=1000 --dry-run", "name,now,then", "NAME CURRENT NEW"),
        ("topic add-partitions t -p +1 --dry-run", "name,now,then", "NAME CURRENT NEW"),
        ("topic trim t --before 1 --dry-run", "log-start,then", "LOG-START NEW-LOG-START"),
        ("group seek g --to start --dry-run", "partition,now,then", "PARTITION CURRENT NEW"),
        ("group config g", "value,from,meaning", "VALUE SOURCE DESCRIPTION"),
        ("queue seek q t --to start --create", "start,unfinished", "START BACKLOG"),
        ("cluster info", "controller,leads", "CONTROLLER LEADERS"),
        ("cluster health --wait", "well,wrong,which\nbrokers that answer", "OK COUNT FAILING brokers up"),
        ("cluster maintenance off 1", "state,leads\n1,serves", "STATE LEADERS 1 active"),
        ("cluster balance on", "moves,under-way", "ENABLED IN-PROGRESS"),
        ("cluster moves", "come,go", "ADDING REMOVING"),
        ("cluster quorum", "log-end,behind", "LOG-END LAG"),
        ("cluster features", "newest,meaning", "MAX-SUPPORTED DESCRIPTION"),
        ("server --check-config", "setting,value,from", "SETTING VALUE SOURCE"),
    ] {
        let printed = stdout(&format!("{line} -O csv"));
        assert!(printed.contains(csv), "{line}: {printed}");
        let printed = stdout(&format!("{line} -O wide"));
        assert!(
            printed.split_whitespace().collect::<Vec<_>>().join(" ").contains(table),
            "{line}: {printed}"
        );
    }
}
