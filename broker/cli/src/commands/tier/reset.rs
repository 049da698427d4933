//! `alluvium tier reset`, with a preview.

use alluvium_client::failure::{Exit, Failure};
use serde_json::{Value, json};

use super::{BYTES, OBJECTS, PARTITION, RESULT, TOPIC, subject, task::Tasks};
use crate::{
    connection::http::text,
    terminal::{
        confirmation::Consent,
        notice::{note, warn},
        output::{Column, Report},
    },
};

const COLUMNS: [Column; 8] = [
    TOPIC,
    PARTITION,
    OBJECTS,
    BYTES,
    Column::right("DISCARDED", "discarded_offsets"),
    Column::right("LOST", "lost_offsets"),
    RESULT,
    Column::left("REASON", "reason"),
];

pub(super) async fn run(tasks: &Tasks, consent: &Consent) -> Result<Report, Failure> {
    let reset = |is_preview: bool| tasks.run("reset", json!({"dry_run": is_preview}));
    let mut results = reset(true).await?;
    if results.rows.is_empty() && results.failures.is_empty() {
        note("nothing needs a reset");
    }
    if results.rows.iter().any(|it| range(&it["discarded"]).is_some()) {
        warn(
            "the bucket has the ONLY COPY of discarded records that are beyond the log's end or differ from the log. To keep \
             them, see 'alluvium recover' and 'alluvium restore'",
        );
    }
    // Otherwise a partition whose leader returns would be reset without a preview.
    let is_complete = results.failures.is_empty();
    if !is_complete && !consent.is_dry_run() {
        note(
            "nothing is reset, because the preview has errors: remove their cause, or name only other topics",
        );
    }
    let shown = results.rows.iter().map(describe).collect();
    let applies = is_complete && consent.allows("Reset", shown, "item").await?;
    if applies {
        let again = reset(true).await?;
        let is_agreed = |row: &Value| results.rows.iter().any(|it| loss(it) == loss(row));
        if !again.failures.is_empty() || !again.rows.iter().all(is_agreed) {
            let message =
                "the bucket has changed since the preview, and nothing was done: run the command again";
            return Err(Failure::local(Exit::Failed, "NOT_RESET", "preview", message));
        }
        results = reset(false).await?;
    }
    let mut report = Report::new("tier reset", &COLUMNS);
    for mut row in results.rows {
        for (field, count) in [("discarded", "discarded_offsets"), ("lost", "lost_offsets")] {
            row[count] = range(&row[field]).map_or(0, |(start, end)| end - start).into();
        }
        row["result"] = if applies { "reset" } else { "would be reset" }.into();
        report.row(row);
    }
    for failure in results.failures {
        report.fail(failure);
    }
    Ok(report)
}

fn loss(row: &Value) -> [&Value; 3] {
    [&row["topic"], &row["partition"], &row["lost"][1]]
}

fn range(offsets: &Value) -> Option<(i64, i64)> {
    offsets[0].as_i64().zip(offsets[1].as_i64())
}

fn describe(row: &Value) -> String {
    let mut sentences = vec![format!("{}: {}", subject(row), text(&row["reason"]))];
    if row["topic"].is_null() {
        sentences.push("This cluster's metadata replaces that in the bucket".to_owned());
    }
    for (field, effect) in [
        ("discarded", "leave the bucket, and are gone unless the log has them"),
        ("lost", "are DELETED from the topic"),
    ] {
        sentences.extend(
            range(&row[field]).map(|(start, end)| format!("Offsets {start} to {} {effect}", end - 1)),
        );
    }
    sentences.join(". ")
}
