//! `alluvium queue redrive`: sends dead-letter records back to their source partitions.

use std::time::Duration;

use alluvium_api::redrive::{Redriven, Selected};
use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request, UrlArgs, encoded},
};
use alluvium_cli_terminal::{
    error::CommandError,
    notice::warn,
    output::{Column, Report},
};
use alluvium_client::{
    Client,
    failure::{Exit, Failure},
};
use alluvium_config::group::{DEAD_LETTER_EXCHANGE, DEAD_LETTERS};
use alluvium_formats::redrive::Selection;
use clap::Args;
use hyper::Method;
use serde_json::json;

use super::{
    names::{self, QueueName, VhostArgs},
    offsets_of,
};
use crate::commands::group::settings_of;

/// The broker responds only when it has sent all records back.
const REDRIVE_TIMEOUT: Duration = Duration::from_secs(3600);
const COLUMNS: [Column; 4] = [
    Column::left("DEAD-LETTER-TOPIC", "topic").in_csv("from"),
    Column::right("SENT", "sent"),
    Column::right("NO-PAYLOAD", "omitted").in_csv("without-record"),
    Column::right("REJECTED", "refused").in_csv("refused"),
];

#[derive(Args)]
pub(crate) struct RedriveArgs {
    /// The queue
    group: String,
    /// Only the records at these positions in the dead-letter topic
    #[arg(long, value_name = "PARTITION:OFFSET,..", value_delimiter = ',')]
    letters: Vec<String>,
    /// Only records with this text in their key, value or headers
    #[arg(long, value_name = "TEXT")]
    filter: Option<String>,
    /// The queue that holds them, if a dead-letter exchange routes to several
    #[arg(long = "from-queue", value_name = "QUEUE")]
    from: Option<String>,
    #[command(flatten)]
    vhost: VhostArgs,
    #[command(flatten)]
    urls: UrlArgs,
}

pub(super) async fn run(context: &Context, arguments: RedriveArgs) -> Result<Exit, CommandError> {
    let vhost = arguments.vhost.name();
    let queue = names::find(context, None, &arguments.group, vhost).await?;
    let holder = match &arguments.from {
        Some(holder) => Some(names::find(context, None, holder, vhost).await?),
        None => None,
    };

    let mut result = send_back(context, &arguments, &queue.stored, holder.as_ref()).await;
    if let Err(CommandError::Failure(failure)) = &mut result {
        // The broker names queues by their topics. Put back the AMQP names that the user gave.
        for name in holder.iter().chain([&queue]) {
            failure.message = name.reword(&failure.message);
        }
    }
    result
}

/// Redrives the dead letters of `group`. `holder` is the queue that has them, if the user has named one.
async fn send_back(
    context: &Context,
    arguments: &RedriveArgs,
    group: &str,
    holder: Option<&QueueName>,
) -> Result<Exit, CommandError> {
    let RedriveArgs { letters, filter, urls, .. } = arguments;
    let client = Client::connect(&context.settings).await?;
    // These two only check that the queue exists, and that the flags are valid. A missing queue would otherwise be
    // reported as having no dead-letter topic.
    offsets_of(&client, group).await?;
    Selection::parse(letters, filter.clone()).map_err(|reason| Failure::usage(group, reason))?;

    let settings = settings_of(&client, group).await?;
    let setting = |name: &str| {
        let found = settings.iter().find(|setting| *setting.name == *name)?;
        found.value.as_deref().filter(|value| !value.is_empty())
    };

    // Where the dead letters are. Only the report uses this name.
    let source = if let Some(holder) = holder {
        Some(holder.shown(context))
    } else if setting(DEAD_LETTER_EXCHANGE).is_some() {
        // An AMQP exchange has routed them to another queue, which is left to the broker to find.
        None
    } else if let Some(topic) = setting(DEAD_LETTERS) {
        Some(topic)
    } else {
        let failure = Failure::usage(group, format!("group '{group}' has no dead-letter topic"));
        return Err(failure.hint(format!("alluvium group config {group} {DEAD_LETTERS}=TOPIC")).into());
    };

    let selected = Selected {
        letters: (!letters.is_empty()).then(|| letters.clone()),
        filter: filter.clone(),
        from: holder.map(|holder| holder.stored.clone()),
    };
    let mut request = Request::new(Method::POST, format!("queues/{}/redrive", encoded(group)))
        .body(json!(selected).to_string());
    request.timeout = REDRIVE_TIMEOUT;

    let redriven = Api::connect(context, urls).await?.call_for(group, request).await?;
    print(context, source, redriven)
}

fn print(context: &Context, topic: Option<&str>, redriven: Redriven) -> Result<Exit, CommandError> {
    let Redriven { sent, omitted, refused } = redriven;
    if refused > 0 {
        warn(
            "their topic has rejected some records: it is compacted or has other limits, or a job with this ID exists",
        );
    }

    let mut report = Report::new("queue redrive", &COLUMNS);
    report.row(json!({"topic": topic, "sent": sent, "omitted": omitted, "refused": refused}));
    let exit = report.print(&context.terminal)?;
    Ok(if refused > 0 { Exit::Failed } else { exit })
}
