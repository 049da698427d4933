//! `alluvium tier reset`: lets uploads continue where the bucket conflicts with this cluster, for example because it has
//! records beyond the log's end. After a preview, it discards those objects, and deletes from the log the offsets whose
//! objects are lost.

use std::ops::Range;

use alluvium_api::tier::TierOutcome;
use alluvium_cli_terminal::{
    confirmation::Consent,
    notice::{note, warn},
    output::{Column, Report},
};
use alluvium_client::failure::{Exit, Failure};
use serde::Serialize;
use serde_json::json;

use super::{
    BYTES, OBJECTS, PARTITION, RESULT, TOPIC,
    task::{Results, Row, Task, Tasks},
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

#[derive(Serialize)]
struct ReportedRow<'a> {
    #[serde(flatten)]
    row: &'a Row,
    discarded_offsets: i64,
    lost_offsets: i64,
    result: &'static str,
}

/// What a reset does in one partition.
#[derive(Default)]
struct Effect<'a> {
    reason: &'a str,
    /// The offsets that leave the bucket.
    discarded: Option<Range<i64>>,
    /// The offsets that are deleted from the log.
    lost: Option<Range<i64>>,
}

impl<'a> Effect<'a> {
    fn of(row: &'a Row) -> Self {
        let TierOutcome::Reset { reason, discarded, lost, .. } = &row.outcome else { return Self::default() };
        let to_range = |[start, end]: [i64; 2]| start..end;
        Self { reason, discarded: discarded.map(to_range), lost: lost.map(to_range) }
    }
}

pub(super) async fn run(tasks: &Tasks, consent: &Consent) -> Result<Report, Failure> {
    let preview = tasks.run(Task::Reset { is_preview: true }).await?;
    if !confirm(&preview, consent).await? {
        return Ok(report(preview, "would be reset"));
    }

    // The bucket may have changed while the user was being asked.
    let current = tasks.run(Task::Reset { is_preview: true }).await?;
    let is_agreed = |row: &Row| preview.rows.iter().any(|agreed| has_same_loss(agreed, row));
    if !current.failures.is_empty() || !current.rows.iter().all(is_agreed) {
        let message = "the bucket has changed since the preview, and nothing was done: run the command again";
        return Err(Failure::local(Exit::Failed, "NOT_RESET", "preview", message));
    }

    Ok(report(tasks.run(Task::Reset { is_preview: false }).await?, "reset"))
}

/// Shows the preview, and returns whether to reset.
async fn confirm(preview: &Results, consent: &Consent) -> Result<bool, Failure> {
    if preview.rows.is_empty() && preview.failures.is_empty() {
        note("nothing needs a reset");
    }
    if preview.rows.iter().any(|row| Effect::of(row).discarded.is_some()) {
        warn(
            "the bucket has the ONLY COPY of discarded records that are beyond the log's end or differ from the log. To keep \
             them, see 'alluvium recover' and 'alluvium restore'",
        );
    }

    // A partition that failed here, for example without a leader, might succeed in the reset, with a loss nobody has seen.
    if !preview.failures.is_empty() {
        if !consent.is_dry_run() {
            note(
                "nothing is reset, because the preview has errors: remove their cause, or name only other topics",
            );
        }
        return Ok(false);
    }

    consent.allows("Reset", preview.rows.iter().map(describe).collect(), "item").await
}

/// Whether both rows are of the same partition, and delete its records up to the same offset.
fn has_same_loss(one: &Row, other: &Row) -> bool {
    let lost_end = |row| Effect::of(row).lost.map(|lost| lost.end);
    one.topic == other.topic && one.partition == other.partition && lost_end(one) == lost_end(other)
}

fn describe(row: &Row) -> String {
    let Effect { reason, discarded, lost } = Effect::of(row);

    let mut sentences = vec![format!("{}: {reason}", row.subject())];
    if row.topic.is_none() {
        sentences.push("This cluster's metadata replaces that in the bucket".to_owned());
    }
    if let Some(Range { start, end }) = discarded {
        let last = end - 1;
        sentences.push(format!(
            "Offsets {start} to {last} leave the bucket, and are gone unless the log has them"
        ));
    }
    if let Some(Range { start, end }) = lost {
        sentences.push(format!("Offsets {start} to {} are DELETED from the topic", end - 1));
    }
    sentences.join(". ")
}

fn report(results: Results, result: &'static str) -> Report {
    let count = |offsets: Option<Range<i64>>| offsets.map_or(0, |range| range.end - range.start);

    let mut report = Report::new("tier reset", &COLUMNS);
    for row in &results.rows {
        let effect = Effect::of(row);
        let discarded_offsets = count(effect.discarded);
        let lost_offsets = count(effect.lost);
        report.row(json!(ReportedRow { row, discarded_offsets, lost_offsets, result }));
    }
    for failure in results.failures {
        report.fail(failure);
    }
    report
}
