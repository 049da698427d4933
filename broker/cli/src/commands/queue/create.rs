//! `alluvium queue create`: creates a queue, or changes its settings.

use alluvium_api::{
    named_queues::{NamedQueue, NewQueue},
    raw_json::raw_json,
};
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
use alluvium_config::topic_names::creation_error;
use alluvium_formats::quantity::time_to_live;
use clap::Args;
use hyper::Method;
use serde_json::json;

use super::names::{self, QueueName};
use crate::commands::preview::{self, Change, Edits};

const COLUMNS: [Column; 4] = [
    Column::left("QUEUE", "name").in_csv("name"),
    Column::left("JOBS", "jobs"),
    Column::right("PARTITIONS", "partitions"),
    Column::left("DEAD-LETTERS", "dead_letters").in_csv("dead_letters"),
];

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
    #[arg(long, value_name = "DURATION", value_parser = time_to_live)]
    ttl: Option<i64>,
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

pub(super) async fn run(context: &Context, mut arguments: CreateArgs) -> Result<Exit, CommandError> {
    let queue = plan_declaration(context, &mut arguments).await?;
    let api = Api::connect(context, &arguments.urls).await?;
    let mut report = Report::new("queue create", &COLUMNS);

    let changes = risky_changes(&arguments, &queue);
    if !preview::accept(context, &arguments.consent, &changes, Vec::new(), "Change the queue?").await? {
        note("nothing was created or changed");
        return report.print(&context.terminal);
    }

    let body = json!(request_body(arguments)).to_string();
    let request = Request::new(Method::PUT, format!("queues/{}", encoded(&queue.stored))).body(body);
    let mut created: NamedQueue = api.call_for(&queue.given, request).await?;

    if let Some(vhost) = &queue.other_vhost {
        let name = &queue.given;
        let hint = names::vhost_hint(name, vhost);
        warn(format!(
            "created a separate queue '{name}', and left the one in the virtual host '{vhost}' unchanged; {hint}"
        ));
    }
    if context.terminal.is_table() {
        created.name = queue.given;
    }
    report.row(json!(created));
    report.print(&context.terminal)
}

/// Finds the queue's stored name, and adjusts `arguments` for the request. The stored name is that of its topic and
/// share group. The broker derives it from an AMQP name that is no legal topic name, or is outside the virtual host `/`.
async fn plan_declaration(context: &Context, arguments: &mut CreateArgs) -> Result<QueueName, Failure> {
    let name = arguments.name.as_str();
    let as_given = QueueName::new(name, name);

    match (arguments.protocol.as_deref(), &arguments.vhost) {
        (Some("sqs"), Some(_)) => return Err(Failure::usage("--vhost", "an SQS queue has no virtual host")),
        (None, None) => return names::look_up(context, Some(&arguments.urls), name, None).await,
        // No topic can have this name. With a virtual host in the request, the broker chooses the stored name.
        (Some("amqp"), None) if creation_error(name).is_some() => arguments.vhost = Some("/".to_owned()),
        (Some(_), None) => return Ok(as_given),
        (_, Some(_)) => {}
    }

    match names::find(context, Some(&arguments.urls), name, arguments.vhost.as_deref()).await {
        // The AMQP queue exists, so the request only changes its settings, and declares nothing.
        Ok(queue) => {
            arguments.protocol = None;
            arguments.vhost = None;
            arguments.no_dead_letters = true;
            Ok(queue)
        }
        Err(failure) if failure.exit() == Exit::NotFound => {
            arguments.protocol = Some("amqp".to_owned());
            Ok(as_given)
        }
        Err(failure) => Err(failure),
    }
}

/// The changes whose losses the user must see first: on a topic that exists, a shorter time to live drops records.
fn risky_changes(arguments: &CreateArgs, queue: &QueueName) -> Vec<Change> {
    let Some(ttl_ms) = arguments.ttl else {
        return Vec::new();
    };
    // A virtual host other than `/` remains in the arguments only for a new queue, which has no records.
    if arguments.vhost.as_deref().is_some_and(|vhost| vhost != "/") {
        return Vec::new();
    }

    let settings = Edits::from([("share.record.ttl.ms".to_owned(), Some(ttl_ms.to_string()))]);
    vec![Change::GroupSettings { group: queue.stored.clone(), settings }]
}

fn request_body(arguments: CreateArgs) -> NewQueue {
    NewQueue {
        jobs: Some(arguments.jobs),
        dead_letters: Some(!arguments.no_dead_letters && arguments.protocol.is_none()),
        protocol: arguments.protocol,
        vhost: arguments.vhost,
        partitions: arguments.partitions,
        attempts: arguments.attempts,
        backoff: arguments.backoff.map(raw_json),
        lock: arguments.lock.map(raw_json),
        ttl: arguments.ttl.map(|ms| raw_json(format!("{ms}ms"))),
        max_records: arguments.max_records,
        order: arguments.order,
    }
}
