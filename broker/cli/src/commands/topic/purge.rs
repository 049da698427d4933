//! `--purge` for topics that are deleted already, and for removed records.

use std::{collections::BTreeMap, sync::Arc};

use alluvium_client::{
    Client,
    failure::{Exit, Failure},
};
use serde_json::{Value, json};
use uuid::Uuid;

use super::{
    delete::uuid_of,
    named::{matches_pattern, matches_topic},
    undo::Undo,
};
use crate::{connection::http::text, terminal::output::Report};

/// What a command's arguments name.
pub(super) struct Selection {
    /// Entries of `Undo::list`.
    pub(super) deleted: Vec<Value>,
    /// The names and patterns to look up among the topics that exist.
    pub(super) live: Vec<String>,
}

impl Selection {
    /// For a prompt.
    pub(super) fn lines(&self) -> impl Iterator<Item = String> {
        self.deleted
            .iter()
            .map(|deleted| format!("{}: deleted already ({})", text(&deleted["name"]), text(&deleted["id"])))
    }
}

/// An argument names deleted topics only if it matches no topic that exists, or if there is an `id`.
pub(super) async fn select(
    client: &Client,
    undo: &Undo,
    given: &[String],
    id: Option<Uuid>,
) -> Result<Selection, Failure> {
    let existing = client.metadata(None).await?.topics;
    let (mut live, others): (Vec<String>, Vec<String>) = given
        .iter()
        .cloned()
        .partition(|pattern| id.is_none() && existing.iter().any(|topic| matches_topic(pattern, topic)));
    if others.is_empty() {
        return Ok(Selection { deleted: Vec::new(), live });
    }

    let has_pattern = others.iter().any(|pattern| pattern.contains('*'));
    let mut deleted = undo.list(if has_pattern { &[] } else { &others }).await?;
    let is_named = |entry: &Value, pattern: &String| matches_pattern(pattern, text(&entry["name"]));
    deleted.retain(|entry| others.iter().any(|pattern| is_named(entry, pattern)));

    if let Some(id) = id {
        deleted.retain(|entry| entry["id"] == id.to_string());
        if deleted.is_empty() {
            let message = format!("the bucket has no deletion of {} with the ID {id}", given.join(", "));
            return Err(Failure::local(Exit::NotFound, "NO_SUCH_TOPIC", "--id", message)
                .hint("alluvium topic list --deleted"));
        }
        return Ok(Selection { deleted, live });
    }

    // The lookup reports those that match nothing at all.
    live.extend(others.into_iter().filter(|pattern| !deleted.iter().any(|entry| is_named(entry, pattern))));
    Ok(Selection { deleted, live })
}

pub(super) async fn erase(undo: &Undo, selection: &Selection, is_dry_run: bool, report: &mut Report) {
    for deleted in &selection.deleted {
        let name = text(&deleted["name"]);
        if !is_dry_run && let Err(failure) = undo.purge(name, text(&deleted["id"])).await {
            report.fail(failure);
            continue;
        }
        let result = if is_dry_run { "would be erased" } else { "erased" };
        report.row(
            json!({"name": name, "partitions": deleted["partitions"], "records": null, "result": result}),
        );
    }
}

/// Erases what trims and retention have removed from these topics.
pub(super) async fn erase_removed(client: &Client, undo: &Undo, topics: &[Arc<str>]) -> Result<(), Failure> {
    if topics.is_empty() || !undo.has_bucket() {
        return Ok(());
    }

    let erased = async {
        let mut ids = BTreeMap::new();
        for topic in client.metadata(Some(topics)).await?.topics {
            let (id, name) = (uuid_of(&topic), topic.name.as_deref().unwrap_or_default().to_owned());
            undo.purge(&name, &id).await?;
            ids.insert(id, name);
        }
        // An interrupted undelete may have copied them.
        undo.purge_all(&ids).await
    };
    erased.await.map_err(|failure| failure.hint("the bucket may still have the records: repeat the command"))
}
