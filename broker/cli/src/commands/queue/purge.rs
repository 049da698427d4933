//! `alluvium queue purge`: drops the records that wait in a queue.

use alluvium_api::named_queues::Purged;
use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request, UrlArgs, encoded},
};
use alluvium_cli_terminal::{
    confirmation::Consent,
    error::CommandError,
    notice::{note, warn},
    output::{Column, Report},
};
use alluvium_client::failure::{Exit, Failure};
use clap::Args;
use hyper::Method;
use serde_json::json;

use super::names::{self, QueueName, VhostArgs};
use crate::commands::preview::{self, Change};

const COLUMNS: [Column; 3] =
    [Column::left("QUEUE", "queue"), Column::right("PURGED", "purged"), Column::left("RESULT", "result")];

#[derive(Args)]
pub(crate) struct PurgeArgs {
    /// The queue
    group: String,
    /// The topic [default: the queue's own]
    topic: Option<String>,
    #[command(flatten)]
    vhost: VhostArgs,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    urls: UrlArgs,
}

pub(super) async fn run(context: &Context, arguments: PurgeArgs) -> Result<Exit, CommandError> {
    let PurgeArgs { group, topic, vhost, consent, urls } = arguments;
    let queue = names::find(context, Some(&urls), &group, vhost.name()).await?;
    let topic = queue.topic(topic.as_deref());
    let api = Api::connect(context, &urls).await?;

    show_losses(context, &queue, Change::Purge { group: queue.stored.clone(), topic: topic.clone() }).await;
    let mut purged = None;
    if consent.allows("Purge", vec![queue.in_full()], "queue").await? {
        purged = Some(purge(&api, &queue, &topic).await?);
    }

    let result = if purged.is_some() { "purged" } else { "would be purged" };
    let mut report = Report::new("queue purge", &COLUMNS);
    report.row(json!({"queue": queue.shown(context), "purged": purged, "result": result}));
    report.print(&context.terminal)
}

/// Warns of the records that a change would lose, and says whether it can be undone, if the broker tells that.
pub(super) async fn show_losses(context: &Context, queue: &QueueName, change: Change) {
    let preview = preview::of(context, &[change]).await;
    for line in preview.lines.unwrap_or_default() {
        warn(queue.reword(&line));
    }
    for prospect in preview.undo {
        note(prospect.text);
    }
}

/// Purges in short requests that are safe to repeat, and returns the number of records. Each response has the cursor
/// for the next request, until none is needed.
async fn purge(api: &Api, queue: &QueueName, topic: &str) -> Result<u64, Failure> {
    let mut purged = 0;
    let mut cursor = Some("start".to_owned());
    while cursor.is_some() {
        let request = Request::new(Method::POST, format!("queues/{}/purge", encoded(&queue.stored)))
            .with("topic", Some(topic))
            .with("cursor", cursor);
        let step: Purged = api.call_for(&queue.given, request).await?;
        purged += step.purged;
        cursor = step.next;
    }
    Ok(purged)
}
