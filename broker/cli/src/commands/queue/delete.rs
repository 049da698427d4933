//! `alluvium queue delete`: deletes a queue with the topics that it owns.
//!
//! A queue's *stored* name is that of its topic and share group. It can differ from the AMQP name that the user has *given*.

use alluvium_api::named_queues::DeletedQueue;
use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request, UrlArgs, encoded},
};
use alluvium_cli_terminal::{
    confirmation::Consent,
    error::CommandError,
    output::{Column, Report},
};
use alluvium_client::failure::Exit;
use clap::Args;
use hyper::Method;
use serde_json::json;

use super::{
    details::{self, Lookup},
    names::{self, VhostArgs},
    purge::show_losses,
};
use crate::commands::preview::Change;

const COLUMNS: [Column; 3] =
    [Column::left("QUEUE", "queue"), Column::left("TOPICS", "topics"), Column::left("RESULT", "result")];

#[derive(Args)]
pub(crate) struct DeleteArgs {
    /// The queue
    name: String,
    #[command(flatten)]
    vhost: VhostArgs,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    urls: UrlArgs,
}

pub(super) async fn run(context: &Context, arguments: DeleteArgs) -> Result<Exit, CommandError> {
    let DeleteArgs { name, vhost, consent, urls } = arguments;
    let queue = names::find(context, Some(&urls), &name, vhost.name()).await?;
    let api = Api::connect(context, &urls).await?;

    let mut topics = match details::look_up(&api, &queue.stored, &queue.stored).await? {
        Lookup::Found(description) => Some(description.owned_topics),
        Lookup::Forbidden(failure) if consent.is_dry_run() => return Err((*failure).into()),
        // Deleting does not need the permission to describe the group.
        Lookup::Forbidden(_) => None,
    };
    show_losses(context, &queue, Change::DeleteQueue { queue: queue.stored.clone() }).await;

    let mut target = queue.in_full();
    if let Some(owned) = &topics
        && !owned.is_empty()
    {
        target = format!("{}, with the topics {}", queue.given, json!(owned));
    }

    if consent.confirm_deletion(vec![target], "queue").await? {
        let request = Request::new(Method::DELETE, format!("queues/{}", encoded(&queue.stored)));
        let deleted: DeletedQueue = api.call_for(&queue.stored, request).await?;
        topics = Some(deleted.deleted_topics);
    }

    let mut report = Report::new("queue delete", &COLUMNS);
    report.row(json!({"queue": queue.shown(context), "topics": topics, "result": consent.result()}));
    report.print(&context.terminal)
}
