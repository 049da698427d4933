//! `alluvium topic list --deleted` and `alluvium topic undelete`.

use alluvium_client::failure::{Exit, Failure};
use alluvium_formats::time::Rfc3339;
use clap::Args;
use hyper::Method;
use serde_json::{Value, json};
use uuid::Uuid;

use super::{
    named::matches_pattern,
    undo::{REQUEST_TIMEOUT, Undo},
};
use crate::{
    Context,
    connection::http::{Request, items, number, text},
    terminal::{
        error::CommandError,
        notice::{note, warn},
        output::{Column, Report, count_of},
    },
};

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

pub(super) async fn list(context: &Context, patterns: &[String]) -> Result<Exit, CommandError> {
    let mut report = Report::new(
        "topic list",
        &[
            Column::left("NAME", "name"),
            Column::left("KIND", "kind"),
            Column::right("PARTITIONS", "partitions"),
            Column::left("DELETED", "deleted"),
            Column::left("UNTIL", "until"),
            Column::left("MISSING", "missing"),
            Column::left("ID", "id"),
        ],
    );

    let undo = Undo::connect(context).await?;
    if !undo.has_bucket() {
        note("this cluster writes no bucket, so its deletions are final");
    }

    let has_pattern = patterns.iter().any(|pattern| pattern.contains('*'));
    for mut row in undo.list(if has_pattern { &[] } else { patterns }).await? {
        if !patterns.is_empty()
            && !patterns.iter().any(|pattern| matches_pattern(pattern, text(&row["name"])))
        {
            continue;
        }
        row["deleted"] = json!(row["deleted_ms"].as_i64().map(|time_ms| Rfc3339(time_ms).to_string()));
        row["until"] = json!(Rfc3339(number(&row["expires_ms"])).to_string());
        row["missing"] = json!(missing(&row));
        report.row(row);
    }
    report.print(&context.terminal)
}

/// What the bucket may lack of a deleted topic.
pub(super) fn missing(deleted: &Value) -> Option<String> {
    let mut parts = Vec::new();
    let incomplete = items(&deleted["incomplete"]).len();
    if incomplete > 0 {
        parts.push(format!("the last records of {}", count_of(incomplete, "partition")));
    }
    if deleted["has_all_groups"] == false {
        parts.push("group offsets".to_owned());
    }
    (!parts.is_empty()).then(|| parts.join(" and "))
}

pub(super) async fn run(context: &Context, arguments: &UndeleteArgs) -> Result<Exit, CommandError> {
    let topic = &arguments.topic;
    let name = arguments.name.as_ref().unwrap_or(topic);
    let undo = Undo::connect(context).await?;
    let deleted = choose(&undo, arguments).await?;
    let api = undo.api(topic)?;

    let mut id = text(&deleted["id"]).to_owned();
    for attempt in 0.. {
        let path = format!("deleted-topics/{id}/undelete");
        let body = json!({"name": name, "accept_loss": arguments.accept_loss});
        let mut request = Request::new(Method::POST, path).body(body.to_string());
        request.timeout = REQUEST_TIMEOUT;
        let progress = api.call(topic, request).await.map_err(|failure| with_hint(failure, topic))?;
        if progress["done"] == true {
            break;
        }

        text(&progress["id"]).clone_into(&mut id);
        if attempt == 1 {
            note("waiting for the records to be copied or downloaded; the nodes' logs show any failure");
        }
    }

    if let Some(missing) = missing(&deleted) {
        warn(format!("topic '{name}' may lack {missing}"));
    }
    let dead_letters = format!("{topic}.dead");
    let others = undo.list(std::slice::from_ref(&dead_letters)).await.unwrap_or_default();
    if deleted["kind"] == "topic" && others.iter().any(|other| other["kind"] == "topic") {
        warn(format!("its dead-letter topic is still deleted: alluvium topic undelete {dead_letters}"));
    }

    let columns = [
        Column::left("NAME", "name"),
        Column::left("FROM", "from"),
        Column::left("KIND", "kind"),
        Column::left("RESULT", "result"),
    ];
    let mut report = Report::new("topic undelete", &columns);
    report.row(json!({"name": name, "from": topic, "kind": deleted["kind"], "result": "undeleted"}));
    report.print(&context.terminal)
}

fn with_hint(failure: Failure, topic: &str) -> Failure {
    if failure.error_code() == Some(alluvium_protocol::ErrorCode::TopicAlreadyExists) {
        return failure.hint(format!("alluvium topic undelete {topic} --as NEW"));
    }
    failure
}

/// The deletion to undo. A copy that was interrupted is continued only on request, because it may be out of date.
async fn choose(undo: &Undo, arguments: &UndeleteArgs) -> Result<Value, Failure> {
    let topic = &arguments.topic;
    let mut candidates = undo.list(std::slice::from_ref(topic)).await?;
    candidates.retain(|deleted| match arguments.id {
        Some(id) => deleted["id"] == id.to_string(),
        None => deleted["kind"] == "topic" || deleted["kind"] == "records",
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
