//! Implements `--purge` for what was deleted earlier: whole topics, and the records that a trim or retention has removed.
//!
//! The bucket keeps those for a while, so that they can be undeleted, and a purge erases them at once. `Undo` lists and
//! erases them over the HTTP API.

use std::{collections::BTreeMap, sync::Arc};

use alluvium_api::deleted_topics::DeletedTopic;
use alluvium_cli_terminal::output::Report;
use alluvium_client::{
    Client,
    failure::{Exit, Failure},
};
use serde_json::json;
use uuid::Uuid;

use super::{
    delete::uuid_of,
    named::{has_wildcard, matches_pattern, matches_topic},
    undo::Undo,
};

/// What a command's arguments name.
pub(super) struct Selection {
    /// The earlier deletions that the bucket still has.
    pub(super) deleted: Vec<DeletedTopic>,
    /// The names and patterns to look up among the topics that exist.
    pub(super) live: Vec<String>,
}

impl Selection {
    /// A line of the prompt for each earlier deletion.
    pub(super) fn lines(&self) -> impl Iterator<Item = String> {
        self.deleted.iter().map(|deleted| format!("{}: deleted already ({})", deleted.name, deleted.id))
    }
}

/// Sorts the arguments into earlier deletions and topics that exist.
///
/// An argument names deleted topics only if it matches no topic that exists, or if there is an `id`.
pub(super) async fn select(
    client: &Client,
    undo: &Undo,
    given: &[String],
    id: Option<Uuid>,
) -> Result<Selection, Failure> {
    let existing = client.metadata(None).await?.topics;
    let (mut live, unmatched): (Vec<String>, Vec<String>) = given
        .iter()
        .cloned()
        .partition(|pattern| id.is_none() && existing.iter().any(|topic| matches_topic(pattern, topic)));
    if unmatched.is_empty() {
        return Ok(Selection { deleted: Vec::new(), live });
    }

    let mut deleted = undo.list(if has_wildcard(&unmatched) { &[] } else { &unmatched }).await?;
    let is_named = |entry: &DeletedTopic, pattern: &String| matches_pattern(pattern, &entry.name);
    deleted.retain(|entry| unmatched.iter().any(|pattern| is_named(entry, pattern)));

    if let Some(id) = id {
        deleted.retain(|entry| entry.id == id.to_string());
        if deleted.is_empty() {
            let message = format!("the bucket has no deletion of {} with the ID {id}", given.join(", "));
            return Err(Failure::local(Exit::NotFound, "NO_SUCH_TOPIC", "--id", message)
                .hint("alluvium topic list --deleted"));
        }
        return Ok(Selection { deleted, live });
    }

    // An argument that matches nothing at all counts as live, so that the caller's lookup reports it as missing.
    live.extend(
        unmatched.into_iter().filter(|pattern| !deleted.iter().any(|entry| is_named(entry, pattern))),
    );
    Ok(Selection { deleted, live })
}

/// Erases the selected earlier deletions from the bucket, and reports each.
pub(super) async fn erase(undo: &Undo, selection: &Selection, is_dry_run: bool, report: &mut Report) {
    for deleted in &selection.deleted {
        let name = &deleted.name;
        if !is_dry_run && let Err(failure) = undo.purge(name, &deleted.id).await {
            report.fail(failure);
            continue;
        }

        let result = if is_dry_run { "would be erased" } else { "erased" };
        report
            .row(json!({"name": name, "partitions": deleted.partitions, "records": null, "result": result}));
    }
}

/// Erases what trims and retention have removed from these topics.
pub(super) async fn erase_removed(client: &Client, undo: &Undo, topics: &[Arc<str>]) -> Result<(), Failure> {
    if topics.is_empty() || !undo.has_bucket() {
        return Ok(());
    }

    let erased = erase_by_topic_id(client, undo, topics).await;
    erased.map_err(|failure| failure.hint("the bucket may still have the records: repeat the command"))
}

async fn erase_by_topic_id(client: &Client, undo: &Undo, topics: &[Arc<str>]) -> Result<(), Failure> {
    let mut names_by_id = BTreeMap::new();
    for topic in client.metadata(Some(topics)).await?.topics {
        let id = uuid_of(&topic);
        let name = topic.name.as_deref().unwrap_or_default().to_owned();
        undo.purge(&name, &id).await?;
        names_by_id.insert(id, name);
    }

    // An interrupted undelete may have left a copy of the records, under an ID of its own.
    undo.purge_all(&names_by_id).await
}
