//! Asks the broker what a change would lose, and shows that before the change is made.

use std::{collections::BTreeMap, time::Duration};

pub(crate) use alluvium_api::preview::{Edits, PlannedChange as Change};
use alluvium_api::preview::{LossPreview, PlannedChanges, UndoProspect};
use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request},
};
use alluvium_cli_terminal::{confirmation::Consent, notice::warn};
use alluvium_client::{TopicPartition, failure::Failure};
use hyper::Method;
use serde_json::json;

/// A preview of many topics, or of one whose leader is down, takes longer than other requests.
const TIMEOUT: Duration = Duration::from_secs(30);
/// This keeps a request below the broker's limits.
const CHANGES_PER_REQUEST: usize = 1000;

/// What the broker says of some changes.
#[derive(Default)]
pub(crate) struct Preview {
    /// A line for each loss, or `None` if the broker has no preview.
    pub(crate) lines: Option<Vec<String>>,
    /// Whether the changes can be undone. Many changes take several requests, which may differ in that.
    pub(crate) undo: Vec<UndoProspect>,
}

/// The changes that delete the records before these offsets.
pub(crate) fn trims(offsets: &BTreeMap<TopicPartition, i64>) -> Vec<Change> {
    by_topic(offsets).into_iter().map(|(topic, before)| Change::Trim { topic, before }).collect()
}

/// The changes that move a group to these offsets.
pub(crate) fn seeks(group: &str, offsets: &BTreeMap<TopicPartition, i64>) -> Vec<Change> {
    let seek = |(topic, offsets)| Change::Seek { group: group.to_owned(), topic, offsets };
    by_topic(offsets).into_iter().map(seek).collect()
}

/// Converts settings with their new values. `None` resets a setting to its default.
pub(crate) fn edits_of(changes: &[(&str, Option<&str>)]) -> Edits {
    changes.iter().map(|(name, value)| ((*name).to_owned(), value.map(str::to_owned))).collect()
}

/// Prints the losses, for a command that always asks for confirmation. Returns whether the changes can be undone.
pub(crate) async fn show(context: &Context, changes: &[Change]) -> Vec<UndoProspect> {
    let Preview { lines, undo } = of(context, changes).await;
    for line in lines.unwrap_or_default() {
        warn(line);
    }
    undo
}

/// Prints the losses, asks a person at a terminal if there are any, and returns whether to go ahead. `suspected` has
/// the warnings to print instead if the broker offers no preview, as with Kafka.
pub(crate) async fn accept(
    context: &Context,
    consent: &Consent,
    changes: &[Change],
    suspected: Vec<String>,
    question: &str,
) -> Result<bool, Failure> {
    let lines = losses(context, changes).await.unwrap_or(suspected);
    consent.accepts_loss(&lines, question).await
}

/// What `accept` shows for a risky setting if the broker has no preview.
pub(crate) fn uncounted(subject: &str, setting: &str) -> String {
    format!("{subject}: this change of {setting} can delete records, and this broker does not say how many.")
}

/// A line for each loss, or `None` if the broker has no preview.
pub(crate) async fn losses(context: &Context, changes: &[Change]) -> Option<Vec<String>> {
    of(context, changes).await.lines
}

/// A failed preview does not fail the command, but counts as a loss.
pub(crate) async fn of(context: &Context, changes: &[Change]) -> Preview {
    if changes.is_empty() {
        return Preview { lines: Some(Vec::new()), undo: Vec::new() };
    }

    fetch(context, changes).await.unwrap_or_else(|failure| Preview {
        lines: Some(vec![format!("the loss is unknown: {}.", failure.message)]),
        undo: Vec::new(),
    })
}

async fn fetch(context: &Context, changes: &[Change]) -> Result<Preview, Failure> {
    let Some(api) = Api::over_kafka(context).await? else { return Ok(Preview::default()) };

    let mut lines = Vec::new();
    let mut undo = Vec::new();
    for chunk in changes.chunks(CHANGES_PER_REQUEST) {
        let body = PlannedChanges { changes: chunk.to_vec() };
        let mut request = Request::new(Method::POST, "preview".to_owned()).body(json!(body).to_string());
        request.timeout = TIMEOUT;

        let preview: LossPreview = api.call_for("preview", request).await?;
        lines.extend(preview.lines);
        undo.extend(preview.undo);
    }
    Ok(Preview { lines: Some(lines), undo })
}

fn by_topic(offsets: &BTreeMap<TopicPartition, i64>) -> BTreeMap<String, BTreeMap<i32, i64>> {
    let mut topics: BTreeMap<String, BTreeMap<i32, i64>> = BTreeMap::new();
    for (partition, offset) in offsets {
        topics.entry(partition.topic.to_string()).or_default().insert(partition.partition, *offset);
    }
    topics
}
