//! `alluvium topic list --deleted` and `alluvium topic undelete`.
//!
//! The bucket keeps a deleted topic for a while, and also the records that a trim or a lowered retention has removed. Each
//! such *deletion* has an ID, and can be brought back as a topic. `Undo` lists them over the HTTP API.

use alluvium_api::deleted_topics::{DeletedKind, DeletedTopic, Undelete, Undeletion};
use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request},
};
use alluvium_cli_terminal::{
    error::CommandError,
    notice::{note, warn},
    output::{Column, Report, count_of},
};
use alluvium_client::failure::{Exit, Failure};
use alluvium_formats::time::Rfc3339;
use alluvium_protocol::ErrorCode;
use clap::Args;
use hyper::Method;
use serde::Serialize;
use serde_json::json;
use uuid::Uuid;

use super::{
    named::{has_wildcard, matches_pattern},
    undo::{REQUEST_TIMEOUT, Undo},
};

const LIST_COLUMNS: [Column; 7] = [
    Column::left("NAME", "name"),
    Column::left("KIND", "kind"),
    Column::right("PARTITIONS", "partitions"),
    Column::left("DELETED", "deleted"),
    Column::left("UNTIL", "until"),
    Column::left("MISSING", "missing"),
    Column::left("ID", "id"),
];

const UNDELETE_COLUMNS: [Column; 4] = [
    Column::left("NAME", "name"),
    Column::left("FROM", "from"),
    Column::left("KIND", "kind"),
    Column::left("RESULT", "result"),
];

#[derive(Args)]
pub(crate) struct UndeleteArgs {
    /// The name that the topic had
    #[arg(value_name = "TOPIC")]
    topic: String,
    /// The name of the new topic [default: the old name]
    #[arg(long = "as", value_name = "NEW")]
    name: Option<String>,
    /// Which deletion of that name, from 'topic list --deleted' [default: the latest]
    #[arg(long, value_name = "ID")]
    id: Option<Uuid>,
    /// Leave out the records of objects that the bucket has lost, instead of failing
    #[arg(long)]
    accept_loss: bool,
}

/// A row of `topic list --deleted`: the broker's entry, and some of it in words.
#[derive(Serialize)]
struct ListedDeletion<'a> {
    #[serde(flatten)]
    entry: &'a DeletedTopic,
    deleted: Option<String>,
    until: String,
    missing: Option<String>,
}

pub(super) async fn list(context: &Context, patterns: &[String]) -> Result<Exit, CommandError> {
    let mut report = Report::new("topic list", &LIST_COLUMNS);

    let undo = Undo::connect(context).await?;
    if !undo.has_bucket() {
        note("this cluster writes no bucket, so its deletions are final");
    }

    let names = if has_wildcard(patterns) { &[] } else { patterns };
    for entry in undo.list(names).await? {
        if !patterns.is_empty() && !patterns.iter().any(|pattern| matches_pattern(pattern, &entry.name)) {
            continue;
        }

        report.row(json!(ListedDeletion {
            entry: &entry,
            deleted: entry.deleted_ms.map(|time_ms| Rfc3339(time_ms).to_string()),
            until: Rfc3339(entry.expires_ms).to_string(),
            missing: missing(&entry),
        }));
    }
    report.print(&context.terminal)
}

/// What the bucket may lack of a deleted topic.
pub(super) fn missing(deleted: &DeletedTopic) -> Option<String> {
    let mut parts = Vec::new();
    let incomplete = deleted.incomplete.len();
    if incomplete > 0 {
        parts.push(format!("the last records of {}", count_of(incomplete, "partition")));
    }
    if !deleted.has_all_groups {
        parts.push("group offsets".to_owned());
    }
    (!parts.is_empty()).then(|| parts.join(" and "))
}

pub(super) async fn run(context: &Context, arguments: &UndeleteArgs) -> Result<Exit, CommandError> {
    let topic = &arguments.topic;
    let name = arguments.name.as_ref().unwrap_or(topic);
    let undo = Undo::connect(context).await?;
    let deleted = choose(&undo, arguments).await?;

    let body = Undelete { name: Some(name.clone()), accept_loss: arguments.accept_loss };
    let undeletion = undelete_and_wait(undo.api(topic)?, topic, &deleted.id, &body).await?;

    if let Some(missing) = missing(&deleted) {
        warn(format!("topic '{name}' may lack {missing}"));
    }

    if let Some(dead_letters) = undeletion.missing_dead_letter_topic {
        warn(format!(
            "its dead-letter topic '{dead_letters}' is missing: see 'alluvium topic list --deleted'"
        ));
    }

    let mut report = Report::new("topic undelete", &UNDELETE_COLUMNS);
    report.row(json!({"name": name, "from": topic, "kind": deleted.kind, "result": "undeleted"}));
    report.print(&context.terminal)
}

/// Repeats the request until the broker says that the topic is back.
async fn undelete_and_wait(api: &Api, topic: &str, id: &str, body: &Undelete) -> Result<Undeletion, Failure> {
    let mut id = id.to_owned();
    let mut attempts = 0;
    loop {
        let path = format!("deleted-topics/{id}/undelete");
        let mut request = Request::new(Method::POST, path).body(json!(body).to_string());
        request.timeout = REQUEST_TIMEOUT;

        let progress: Undeletion =
            api.call_for(topic, request).await.map_err(|failure| with_hint(failure, topic))?;
        if progress.done {
            return Ok(progress);
        }

        // Removed records are first copied within the bucket, and the next request must name that copy's ID.
        id = progress.id;
        attempts += 1;
        if attempts == 2 {
            note("waiting for the records to be copied or downloaded; the nodes' logs show any failure");
        }
    }
}

fn with_hint(failure: Failure, topic: &str) -> Failure {
    if failure.error_code() == Some(ErrorCode::TopicAlreadyExists) {
        return failure.hint(format!("alluvium topic undelete {topic} --as NEW"));
    }
    failure
}

/// The deletion to undo: that of `--id`, or else the latest. The copy that an interrupted undelete has left is listed too,
/// but only `--id` selects it, because it may be out of date.
async fn choose(undo: &Undo, arguments: &UndeleteArgs) -> Result<DeletedTopic, Failure> {
    let topic = &arguments.topic;
    let mut candidates = undo.list(std::slice::from_ref(topic)).await?;
    candidates.retain(|deleted| match arguments.id {
        Some(id) => deleted.id == id.to_string(),
        None => matches!(deleted.kind, DeletedKind::Topic | DeletedKind::Records),
    });

    let Some(latest) = candidates.pop() else {
        let reason = if undo.has_bucket() {
            "the bucket has no such deletion"
        } else {
            "this cluster writes no bucket, so its deletions are final"
        };
        let message = format!("topic '{topic}' cannot be undeleted: {reason}");
        return Err(Failure::local(Exit::NotFound, "NO_SUCH_TOPIC", topic, message)
            .hint("alluvium topic list --deleted"));
    };

    if !candidates.is_empty() {
        note(format!(
            "this undoes the latest deletion of '{topic}'. For another, see 'topic list --deleted' and --id"
        ));
    }
    Ok(latest)
}
