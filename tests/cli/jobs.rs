//! The job commands in every output format. `tests/jobs` covers their behaviour.

use super::{Broker, json::document, run_with};

/// The life of a job queue, in order. Each command has a word that it prints in every format. `QUEUE` stands for the
/// queue's name.
pub(super) const COMMANDS: [(&str, &str); 14] = [
    ("queue create QUEUE --jobs", "QUEUE"),
    ("job submit QUEUE first --id first", "first"),
    ("job list QUEUE", "first"),
    ("job list", "QUEUE"),
    ("job cancel QUEUE first", "first"),
    ("job retry QUEUE first", "first"),
    ("work QUEUE --exit -- cat", ""),
    ("job wait QUEUE first", "first"),
    ("job get QUEUE first", "first"),
    ("job schedule set QUEUE yearly @yearly", "yearly"),
    ("job schedule list QUEUE", "yearly"),
    ("job schedule delete QUEUE yearly", "yearly"),
    ("job submit QUEUE second --id second", "second"),
    ("queue purge QUEUE --yes", "QUEUE"),
];

#[test]
#[ignore = ".ci/run long"]
fn job_commands_print_in_every_format() {
    let broker = Broker::ephemeral();
    for format in ["table", "wide", "json", "jsonl", "csv", "name"] {
        let queue = format!("printed-as-{format}");
        for (line, word) in COMMANDS {
            let line = line.replace("QUEUE", &queue);
            let ran = run_with(&broker.bootstrap, &format!("-O {format} {line}"), "");
            assert_eq!(ran.code, 0, "{line} as {format}: {ran:?}");
            if line.starts_with("work") {
                assert_eq!(ran.stdout, "", "a worker reports on stderr");
                continue;
            }
            assert!(ran.stdout.contains(&word.replace("QUEUE", &queue)), "{line} as {format}: {ran:?}");
            if format == "json" {
                assert!(line.starts_with(document(&ran)["command"].as_str().expect("a name")), "{ran:?}");
            }
        }
    }
}
