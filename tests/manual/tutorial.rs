//! Runs the tutorial's shell blocks, unmodified and in order, in one shell, and compares what each prints with the page.
//!
//! The tutorial names default ports and starts brokers in the background, so it gets a network and a PID namespace.

use std::{
    fs,
    os::unix::fs::symlink,
    process::{Command, Stdio},
};

use regex::{Captures, Regex};

use super::{blocks, page};

/// The line that the script prints after each step.
const END_OF_STEP: &str = "--- end of step ---";

/// A shell block, and the `text` block after it. Without one, the commands must print nothing.
struct Step {
    commands: String,
    shown: String,
}

fn steps(page: &str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    for block in blocks(page) {
        match block.language.as_str() {
            "sh" if block.code.starts_with("# Template") => {}
            "sh" => steps.push(Step { commands: block.code, shown: String::new() }),
            "text" => steps.last_mut().expect("commands before their output").shown.push_str(&block.code),
            other => panic!("a {other} block would not be checked"),
        }
    }
    steps
}

/// Replaces what differs between runs: times, latencies, column widths, and which node has which role.
fn normalized(output: &str) -> String {
    let pattern = |pattern: &str| Regex::new(pattern).expect("a pattern");

    let output = pattern(" +").replace_all(output, " ");
    let output = pattern(r"\d{4}-\d\d-\d\dT[\d:.]+Z|\b\d{13}\b").replace_all(&output, "TIME");

    // A row of `produce` has a topic, a partition, an offset and a latency.
    let output = pattern(r"(?m)^(\w+ \d+ \d+) [\d.]+$").replace_all(&output, "$1 LATENCY");

    // A row of `topic describe` keeps its numbers of replicas and of in-sync replicas.
    let described = pattern(r"(?m)^(\w+ \d+) \d+ \d+ ([\d,]+) ([\d,]+) \d+$");
    let output = described.replace_all(&output, |row: &Captures| {
        let count = |nodes: &str| nodes.split(',').count();
        format!("{} with {} replicas, {} in sync", &row[1], count(&row[2]), count(&row[3]))
    });
    output.into_owned()
}

/// Runs a page, with `pause` after each step. It must leave no file behind.
fn check(name: &str, pause: &str) {
    let steps = steps(&page(name));
    assert!(steps.iter().any(|step| !step.shown.is_empty()), "{name} shows no output");

    let mut script = "ip link set lo up\n".to_owned();
    for step in &steps {
        script.extend([&step.commands, "echo '", END_OF_STEP, "'\n", pause, "\n"]);
    }

    let home = tempfile::tempdir().expect("a directory");
    let folder = tempfile::tempdir().expect("a directory");
    symlink(env!("CARGO_BIN_EXE_alluvium"), home.path().join("alluvium")).expect("a link");
    let path = format!("{}:{}:/usr/sbin", home.path().display(), std::env::var("PATH").expect("a path"));

    let output = Command::new("unshare")
        .args(["--map-root-user", "--net", "--pid", "--fork", "--kill-child", "timeout", "240"])
        .args(["bash", "-e", "-o", "pipefail", "-c", &script])
        .current_dir(folder.path())
        .env_clear()
        .env("HOME", home.path())
        .env("PATH", path)
        .stdin(Stdio::null())
        .output()
        .expect("unshare");
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{}\n{stdout}\n{stderr}", output.status);

    let separator = format!("{END_OF_STEP}\n");
    let printed: Vec<&str> = stdout.split_terminator(&separator).collect();
    assert_eq!(printed.len(), steps.len(), "{stdout}");
    for (step, printed) in steps.iter().zip(printed) {
        assert_eq!(normalized(printed), normalized(&step.shown), "{}\n{printed}\n{stderr}", step.commands);
    }
    assert_eq!(fs::read_dir(folder.path()).expect("a directory").count(), 0, "{name} leaves files behind");
}

#[test]
fn only_what_differs_between_runs_is_ignored() {
    for (one, other) in [
        ("orders   0   5   2487.9", "orders 0 5 3"),
        ("orders 0 1 2 2,3,1 2,3,1 1146", "orders 0 3 4 3,1,2 1,2,3 900"),
        ("orders 0 3 2027-01-04T16:31:41.552Z cho soup", "orders 0 3 2028-02-05T00:00:00.000Z cho soup"),
    ] {
        assert_eq!(normalized(one), normalized(other));
    }

    for (one, other) in [
        ("orders 0 5 1.5", "orders 0 6 1.5"),
        ("orders 0 1 2 2,3,1 2,3,1 1146", "orders 0 1 2 2,3,1 2,3 1146"),
        ("billing orders 0 4 4 0", "billing orders 0 4 4 1"),
        ("orders 0 4 1 3 0", "orders 0 4 1 2 0"),
    ] {
        assert_ne!(normalized(one), normalized(other));
    }
}

#[test]
#[ignore = ".ci/run interop"]
fn the_tutorial_prints_what_it_shows() {
    check("start.md", "");
}

#[test]
#[ignore = ".ci/run interop"]
fn the_recovery_from_a_bad_deployment_prints_what_it_shows() {
    check("guides/bad-deployment.md", "");
}

/// While a person reads, the cluster moves leaders, and the clock moves on.
#[test]
#[ignore = ".ci/run interop"]
fn the_tutorial_prints_the_same_for_a_slow_reader() {
    check("start.md", "if [ -d node3 ]; then sleep 12; else sleep 1; fi");
}
