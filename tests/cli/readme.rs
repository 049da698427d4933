//! Runs the example commands in `README.md` and in the demo's banner verbatim, and checks that they behave as
//! documented. `pages` runs those that need the default ports.

mod pages;

use std::{
    fs::{Permissions, create_dir, write},
    os::unix::fs::{PermissionsExt, symlink},
    path::Path,
    process::{Command, Stdio},
};

use super::{Broker, CliOutput, Running, demo, rows, run_with};
use crate::support::{toolchain, wait::eventually};

const README: &str = include_str!("../../README.md");
const LOAD_FILES: &str = include_str!("../../deploy/manual/guides/load-files.md");

/// Text that locates two code blocks: `CLIENTS` precedes the README's client examples, and `REAL_DATA` the guide's examples
/// that use the flights data set.
const CLIENTS: &str = "Against the demo:\n";
const REAL_DATA: &str = "in another terminal:\n";

/// The lines of the code block that follows `sentence`.
fn block(page: &'static str, sentence: &str) -> Vec<&'static str> {
    let (_, behind) = page.split_once(sentence).expect(sentence);
    behind.split("```").nth(1).expect("a block").lines().skip(1).collect()
}

/// A temporary directory whose `bin` holds the programs that the examples run.
fn folder() -> tempfile::TempDir {
    let folder = tempfile::tempdir().expect("a directory");
    let bin = folder.path().join("bin");
    create_dir(&bin).expect("a directory");
    symlink(env!("CARGO_BIN_EXE_alluvium"), bin.join("alluvium")).expect("a link");
    folder
}

/// Installs the program that `line` invokes into `folder/bin`.
fn provide(folder: &Path, line: &str) {
    let script = |name: &str, command: String| {
        let path = folder.join("bin").join(name);
        write(&path, format!("#!/bin/sh\nexec {command} \"$@\"\n")).expect("writing");
        std::fs::set_permissions(&path, Permissions::from_mode(0o755)).expect("a program");
    };
    match line.split(' ').next().expect("a program") {
        "alluvium" | "curl" => {}
        "kcat" => drop(toolchain::kcat()),
        "python3" => script("python3", toolchain::python().display().to_string()),
        "kafka-console-consumer" => {
            let java = "java -Xmx256m -XX:TieredStopAtLevel=1 -cp";
            let class = "org.apache.kafka.tools.consumer.ConsoleConsumer";
            script(
                "kafka-console-consumer",
                format!("{java} '{}/*' {class}", toolchain::kafka_jars().display()),
            );
        }
        other => panic!("{other}: no check for this README line"),
    }
}

/// Runs `line` in a shell. The default broker is `broker`, or 127.0.0.1:9092 if `None`.
fn start(folder: &Path, broker: Option<&str>, line: &str) -> Running {
    let path = std::env::var("PATH").expect("a path");
    let mut command = Command::new("bash");
    command
        .args(["-o", "pipefail", "-c", line])
        .current_dir(folder)
        .env("PATH", format!("{}/bin:{path}", folder.display()))
        .env("HOME", folder)
        .env_remove("ALLUVIUM_BROKERS")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    if let Some(broker) = broker {
        command.env("ALLUVIUM_BROKERS", broker);
    }
    Running::of(command.spawn().expect("bash"))
}

fn run_ok(folder: &Path, broker: Option<&str>, line: &str) -> CliOutput {
    let ran = start(folder, broker, line).end();
    assert_eq!(ran.code, 0, "{line}: {ran:?}");
    ran
}

/// Every client example in the demo's banner works against the demo: `alluvium`, `curl`, `kcat` and Python.
#[test]
#[ignore = ".ci/run interop"]
fn the_client_lines_work_against_the_demo() {
    let folder = folder();
    let (mut demo, mut banner, bootstrap) = demo::start(folder.path(), &[]);
    while !banner.contains("Ctrl-C") {
        banner = banner + "\n" + &demo.line();
    }
    demo::wait_for_stable_group(&bootstrap);
    eventually("each partition has its five events", || {
        let ran = run_with(&bootstrap, "topic offsets orders -O json", "");
        rows(&ran).iter().all(|row| row["records"].as_i64() >= Some(5))
    });
    // The commands that the demo prints at startup already include the broker address.
    let lines =
        ["alluvium", "curl", "kcat", "python3"].map(|program| demo::commands(&banner, program)).concat();
    assert_eq!(lines.len(), 9, "{lines:?}");

    for line in lines {
        provide(folder.path(), &line);
        if line.contains("Consumer(") {
            // This consumer never exits on its own.
            let mut running = start(folder.path(), None, &format!("exec {line}"));
            let event: serde_json::Value = serde_json::from_str(&running.line()).expect("an event");
            assert!(event["order"].is_u64(), "{line}: {event}");
            continue;
        }
        let ran = run_ok(folder.path(), None, &line);
        let printed: Vec<&str> = ran.stdout.lines().collect();
        match line.split(' ').take(2).collect::<Vec<_>>()[..] {
            ["kcat", _] => assert_eq!(printed.len(), 5, "{line}: {ran:?}"),
            ["curl", _] => assert!(ran.stdout.contains(r#""topic":"orders""#), "{line}: {ran:?}"),
            ["alluvium", "queue"] => assert!(ran.stdout.contains("emails"), "{line}: {ran:?}"),
            ["alluvium", "consume"] if line.contains("emails.dead") => {
                assert_eq!(printed.len(), 1, "{line}: {ran:?}")
            }
            ["alluvium", "consume"] => assert_eq!(printed.len(), 1 + 5, "{line}: {ran:?}"),
            ["alluvium", "group"] => assert_eq!(printed.len(), 1 + 6, "{line}: {ran:?}"),
            ["alluvium", "produce"] => {
                let read = run_with(&bootstrap, "consume orders -e -f %k=%v\\n", "").stdout;
                let ours = |record: &&str| *record == r#"me={"hello":"world"}"#;
                assert_eq!(read.lines().filter(ours).count(), 1, "{line}");
            }
            _ => panic!("{line}: no expected output is defined"),
        }
    }
    demo.interrupt();
    assert_eq!(demo.end().code, 130);
}

/// The guide's real-data examples work in order, on a generated file in the format of the flights data set.
#[test]
#[ignore = ".ci/run interop"]
fn the_lines_for_real_data_work() {
    toolchain::jq();
    let folder = folder();
    // As in the real data set, the rows are not in time order.
    let row = |n: usize| {
        let (carrier, day) = (["AA", "UA", "UA"][n % 3], ["20", "10"][n % 2]);
        format!("{carrier},{n},N{n:03},EWR,IAH,2013-01-{day}T05:00:00Z\n")
    };
    let csv =
        "carrier,flight,tailnum,origin,dest,time_hour\n".to_owned() + &(0..300).map(row).collect::<String>();
    write(folder.path().join("flights.csv"), csv).expect("writing");
    symlink(Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests"), folder.path().join("tests"))
        .expect("a link");
    let broker = Broker::ephemeral();
    for line in block(LOAD_FILES, REAL_DATA) {
        let ran = run_ok(folder.path(), Some(&broker.bootstrap), line);
        let rows: Vec<Vec<&str>> = ran.stdout.lines().map(|line| line.split_whitespace().collect()).collect();
        match line.split_whitespace().take(4).collect::<Vec<_>>()[..] {
            ["alluvium", "topic", "create", ..] => {}
            ["python3", ..] | ["alluvium", "produce", ..] => {}
            ["alluvium", "consume", _, "-g"] => {
                assert_eq!(rows, [["100", "AA"], ["200", "UA"]], "{line}");
            }
            ["alluvium", "group", "lag", ..] => {
                assert_eq!(rows.len(), 1 + 12, "{line}: {ran:?}");
                assert!(rows[1..].iter().all(|row| row.last() == Some(&"0")), "{line}: {ran:?}");
            }
            ["alluvium", "consume", _, "-o"] => {
                let ["flights", "0", _, "2013-01-20T05:00:00.000Z", ..] = rows[1][..] else {
                    panic!("{line}: {ran:?}")
                };
                assert_eq!(rows.len(), 2, "{line}: {ran:?}");
            }
            _ => panic!("{line}: no expected result is defined"),
        }
    }
    let ran = run_with(&broker.bootstrap, "topic offsets flights -O json", "");
    let records: Vec<_> = self::rows(&ran).iter().filter_map(|row| row["records"].as_i64()).collect();
    assert_eq!((records.len(), records.iter().sum::<i64>()), (12, 300), "{ran:?}");
}

/// Every README line that starts with a program in `programs` is in one of the code blocks that these tests
/// execute.
#[test]
fn no_line_of_readme_is_left_out() {
    let run: Vec<&str> = block(README, CLIENTS);
    let programs = ["alluvium", "kcat", "kafka-console-consumer"];
    for line in
        README.lines().filter(|line| line.split(' ').next().is_some_and(|word| programs.contains(&word)))
    {
        assert!(run.contains(&line), "{line}");
    }
}
