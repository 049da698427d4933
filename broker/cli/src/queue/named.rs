//! `alluvium queue create`, `queue purge` and `queue delete`.

use alluvium_client::failure::{Exit, Failure};
use alluvium_formats::time::parse_seconds_or_duration;
use clap::Args;
use hyper::Method;
use serde_json::{Value, json};

use crate::{
    Context,
    confirmation::Consent,
    error::CommandError,
    http::{Api, Request, UrlArgs, encoded, failure},
    notice::note,
    output::{Column, Report},
    preview::{self, Change, Edits},
};

#[derive(Args)]
pub(crate) struct CreateArgs {
    /// The name of the queue's topic and share group
    name: String,
    /// Hold jobs, which have a status, a history and a result
    #[arg(long)]
    jobs: bool,
    /// Declare it for the clients of this protocol, with their defaults and without NAME.dead
    #[arg(long, value_parser = ["amqp", "sqs"], conflicts_with = "jobs")]
    protocol: Option<String>,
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

pub(super) async fn create(context: &Context, it: CreateArgs) -> Result<Exit, CommandError> {
    let mut body = json!({
        "jobs": it.jobs, "partitions": it.partitions, "dead_letters": !it.no_dead_letters && it.protocol.is_none(), "attempts": it.attempts,
        "backoff": it.backoff, "lock": it.lock, "ttl": it.ttl, "max_records": it.max_records, "order": it.order,
    });
    // An older broker rejects this field.
    if let Some(protocol) = it.protocol {
        body["protocol"] = protocol.into();
    }
    let request = Request::new(Method::PUT, format!("queues/{}", encoded(&it.name))).body(body.to_string());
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
    if let Some(ttl_ms) = it.ttl.as_deref().and_then(parse_seconds_or_duration) {
        let settings = Edits::from([("share.record.ttl.ms".to_owned(), Some(ttl_ms.to_string()))]);
        planned.push(Change::GroupSettings { group: it.name.clone(), settings });
    }
    if preview::accept(context, &it.consent, &planned, Vec::new(), "Change the queue?").await? {
        report.row(api.call(&it.name, request).await?);
    } else {
        note("nothing was created or changed");
    }
    report.print(&context.terminal)
}

#[derive(Args)]
pub(crate) struct PurgeArgs {
    /// The share group
    group: String,
    /// The topic [default: the one that is named like the group]
    topic: Option<String>,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    urls: UrlArgs,
}

pub(super) async fn purge(context: &Context, it: PurgeArgs) -> Result<Exit, CommandError> {
    let api = Api::connect(context, &it.urls).await?;
    let mut row = json!({"queue": it.group, "purged": null, "result": "would be purged"});
    let topic = it.topic.clone().unwrap_or_else(|| it.group.clone());
    preview::show(context, &[Change::Purge { group: it.group.clone(), topic }]).await;
    if it.consent.allows("Purge", vec![it.group.clone()], "queue").await? {
        let (mut purged, mut cursor) = (0, Some("start".to_owned()));
        while let Some(from) = cursor {
            let step = purge_step(&api, &it, &from).await?;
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

async fn purge_step(api: &Api, it: &PurgeArgs, cursor: &str) -> Result<Value, Failure> {
    let request = Request::new(Method::POST, format!("queues/{}/purge", encoded(&it.group)))
        .with("topic", it.topic.as_ref())
        .with("cursor", Some(cursor));
    api.call(&it.group, request).await
}

#[derive(Args)]
pub(crate) struct DeleteArgs {
    /// The queue
    name: String,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    urls: UrlArgs,
}

pub(super) async fn delete(
    context: &Context,
    DeleteArgs { name, consent, urls }: DeleteArgs,
) -> Result<Exit, CommandError> {
    let api = Api::connect(context, &urls).await?;
    let request = |method| Request::new(method, format!("queues/{}", encoded(&name)));
    let mut topics = match api.send(&request(Method::GET)).await? {
        (200, queue) => queue["owned_topics"].clone(),
        // Deleting does not need the permission to describe the group.
        (403, _) if !consent.is_dry_run() => Value::Null,
        (status, body) => return Err(failure(&name, status, &body).into()),
    };
    let target = match topics.as_array() {
        Some(all) if !all.is_empty() => format!("{name}, with the topics {topics}"),
        _ => name.clone(),
    };
    preview::show(context, &[Change::DeleteQueue { queue: name.clone() }]).await;
    if consent.confirm_deletion(vec![target], "queue").await? {
        topics = api.call(&name, request(Method::DELETE)).await?["deleted_topics"].take();
    }
    let columns =
        [Column::left("QUEUE", "queue"), Column::left("TOPICS", "topics"), Column::left("RESULT", "result")];
    let mut report = Report::new("queue delete", &columns);
    report.row(json!({"queue": name, "topics": topics, "result": consent.result()}));
    report.print(&context.terminal)
}
