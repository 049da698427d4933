//! `alluvium queue create`, `queue purge` and `queue delete`.

use alluvium_client::failure::{Exit, Failure};
use alluvium_config::topic_names::creation_error;
use alluvium_formats::time::parse_seconds_or_duration;
use clap::Args;
use hyper::Method;
use serde_json::{Value, json};

use super::names::{self, QueueName, VhostArgs};
use crate::{
    Context,
    commands::{
        preview::{self, Change, Edits},
        topic::undo::Undo,
    },
    connection::http::{Api, Request, UrlArgs, encoded, failure, items, text},
    terminal::{
        confirmation::Consent,
        error::CommandError,
        notice::{note, warn},
        output::{Column, Report},
    },
};

#[derive(Args)]
pub(crate) struct CreateArgs {
    /// The name of the queue's topic and share group, or its AMQP name
    name: String,
    /// Hold jobs, which have a status, a history and a result
    #[arg(long)]
    jobs: bool,
    /// Declare it for the clients of this protocol, with their defaults and without NAME.dead
    #[arg(long, value_parser = ["amqp", "sqs"], conflicts_with = "jobs")]
    protocol: Option<String>,
    /// Declare it for AMQP clients in this virtual host
    #[arg(long, value_name = "VHOST", conflicts_with = "jobs")]
    vhost: Option<String>,
    /// The number of partitions of a new queue [default: 1]
    #[arg(short, long, value_name = "N")]
    partitions: Option<i32>,
    /// Delivery attempts per record, or 0 for no limit [default: 5]
    #[arg(long, value_name = "N")]
    attempts: Option<u16>,
    /// The delay before the first retry, which doubles with each attempt [default: 1s for jobs, otherwise none]
    #[arg(long, value_name = "DURATION")]
    backoff: Option<String>,
    /// How long a record stays locked for its consumer, up to 12h [default: 30s]
    #[arg(long, value_name = "DURATION")]
    lock: Option<String>,
    /// Dead-letter a record that is still waiting after this long
    #[arg(long, value_name = "DURATION")]
    ttl: Option<String>,
    /// Reject appends to a partition that has this many unfinished records
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    max_records: Option<i64>,
    /// With key, deliver the records of each key one at a time, in order
    #[arg(long, value_name = "ORDER", value_parser = ["none", "key"])]
    order: Option<String>,
    /// Do not create the dead-letter topic NAME.dead
    #[arg(long)]
    no_dead_letters: bool,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    urls: UrlArgs,
}

/// Finds the queue if it exists. Clears the protocol and the virtual host where no declaration is needed, and sets the
/// virtual host where the broker has to choose the stored name.
async fn plan_declaration(context: &Context, arguments: &mut CreateArgs) -> Result<QueueName, Failure> {
    let name = arguments.name.as_str();
    let unchanged = QueueName::new(name, name);

    match (arguments.protocol.as_deref(), &arguments.vhost) {
        (Some("sqs"), Some(_)) => return Err(Failure::usage("--vhost", "an SQS queue has no virtual host")),
        (None, None) => return names::look_up(context, Some(&arguments.urls), name, None).await,
        (Some("amqp"), None) if creation_error(name).is_some() => arguments.vhost = Some("/".to_owned()),
        (Some(_), None) => return Ok(unchanged),
        (_, Some(_)) => {}
    }

    match names::find(context, Some(&arguments.urls), name, arguments.vhost.as_deref()).await {
        Ok(queue) => {
            arguments.protocol = None;
            arguments.vhost = None;
            arguments.no_dead_letters = true;
            Ok(queue)
        }
        Err(failure) if failure.exit() == Exit::NotFound => {
            arguments.protocol = Some("amqp".to_owned());
            Ok(unchanged)
        }
        Err(failure) => Err(failure),
    }
}

pub(super) async fn create(context: &Context, mut it: CreateArgs) -> Result<Exit, CommandError> {
    let queue = plan_declaration(context, &mut it).await?;

    let body = json!({
        "jobs": it.jobs, "partitions": it.partitions, "dead_letters": !it.no_dead_letters && it.protocol.is_none(), "attempts": it.attempts,
        "backoff": it.backoff, "lock": it.lock, "ttl": it.ttl, "max_records": it.max_records, "order": it.order,
        "vhost": it.vhost, "protocol": it.protocol,
    });
    let request =
        Request::new(Method::PUT, format!("queues/{}", encoded(&queue.stored))).body(body.to_string());
    let columns = [
        Column::left("QUEUE", "name").in_csv("name"),
        Column::left("JOBS", "jobs"),
        Column::right("PARTITIONS", "partitions"),
        Column::left("DEAD-LETTERS", "dead_letters").in_csv("dead_letters"),
    ];
    let mut report = Report::new("queue create", &columns);
    let api = Api::connect(context, &it.urls).await?;

    // On a topic that exists, a shorter time to live gives up records.
    let mut planned = Vec::new();
    if let Some(ttl_ms) = it.ttl.as_deref().and_then(parse_seconds_or_duration)
        && it.vhost.as_deref().is_none_or(|vhost| vhost == "/")
    {
        let settings = Edits::from([("share.record.ttl.ms".to_owned(), Some(ttl_ms.to_string()))]);
        planned.push(Change::GroupSettings { group: queue.stored.clone(), settings });
    }
    if preview::accept(context, &it.consent, &planned, Vec::new(), "Change the queue?").await? {
        let mut row = api.call(&queue.given, request).await?;
        if let Some(vhost) = &queue.other_vhost {
            let name = &queue.given;
            let hint = names::vhost_hint(name, vhost);
            warn(format!(
                "created a separate queue '{name}', and left the one in the virtual host '{vhost}' unchanged; {hint}"
            ));
        }
        if context.terminal.is_table() {
            row["name"] = queue.given.into();
        }
        report.row(row);
    } else {
        note("nothing was created or changed");
    }
    report.print(&context.terminal)
}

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

pub(super) async fn purge(context: &Context, it: PurgeArgs) -> Result<Exit, CommandError> {
    let queue = names::find(context, Some(&it.urls), &it.group, it.vhost.vhost.as_deref()).await?;
    let topic = queue.topic(it.topic.as_deref());
    let api = Api::connect(context, &it.urls).await?;

    let mut row = json!({"queue": queue.shown(context), "purged": null, "result": "would be purged"});
    show_losses(context, &queue, Change::Purge { group: queue.stored.clone(), topic: topic.clone() }).await;
    if it.consent.allows("Purge", vec![queue.in_full()], "queue").await? {
        let (mut purged, mut cursor) = (0, Some("start".to_owned()));
        while let Some(from) = cursor {
            let step = purge_step(&api, &queue, &topic, &from).await?;
            purged += step["purged"].as_u64().unwrap_or_default();
            cursor = step["next"].as_str().map(str::to_owned);
        }
        (row["purged"], row["result"]) = (purged.into(), "purged".into());
    }
    let columns =
        [Column::left("QUEUE", "queue"), Column::right("PURGED", "purged"), Column::left("RESULT", "result")];
    let mut report = Report::new("queue purge", &columns);
    report.row(row);
    report.print(&context.terminal)
}

async fn show_losses(context: &Context, queue: &QueueName, change: Change) {
    for line in preview::losses(context, &[change]).await.unwrap_or_default() {
        warn(queue.reword(&line));
    }
}

async fn purge_step(api: &Api, queue: &QueueName, topic: &str, cursor: &str) -> Result<Value, Failure> {
    let request = Request::new(Method::POST, format!("queues/{}/purge", encoded(&queue.stored)))
        .with("topic", Some(topic))
        .with("cursor", Some(cursor));
    api.call(&queue.given, request).await
}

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

pub(super) async fn delete(
    context: &Context,
    DeleteArgs { name, vhost, consent, urls }: DeleteArgs,
) -> Result<Exit, CommandError> {
    let queue = names::find(context, Some(&urls), &name, vhost.vhost.as_deref()).await?;
    let name = queue.stored.clone();
    let api = Api::connect(context, &urls).await?;
    let request = |method| Request::new(method, format!("queues/{}", encoded(&name)));
    let mut topics = match api.send(&request(Method::GET)).await? {
        (200, queue) => queue["owned_topics"].clone(),
        // Deleting does not need the permission to describe the group.
        (403, _) if !consent.is_dry_run() => Value::Null,
        (status, body) => return Err(failure(&name, status, &body).into()),
    };
    let target = match topics.as_array() {
        Some(all) if !all.is_empty() => format!("{}, with the topics {topics}", queue.given),
        _ => queue.in_full(),
    };
    show_losses(context, &queue, Change::DeleteQueue { queue: name.clone() }).await;
    let owned: Vec<String> = items(&topics).iter().map(|topic| text(topic).to_owned()).collect();
    if !owned.is_empty() {
        let purges = false;
        let undo = Undo::before_deletion(context, purges).await?;
        if undo.has_bucket() {
            note(undo.prospect("Its topics", &owned, purges));
        }
    }
    if consent.confirm_deletion(vec![target], "queue").await? {
        topics = api.call(&name, request(Method::DELETE)).await?["deleted_topics"].take();
    }
    let columns =
        [Column::left("QUEUE", "queue"), Column::left("TOPICS", "topics"), Column::left("RESULT", "result")];
    let mut report = Report::new("queue delete", &columns);
    report.row(json!({"queue": queue.shown(context), "topics": topics, "result": consent.result()}));
    report.print(&context.terminal)
}
