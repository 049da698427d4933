//! `alluvium queue list`: the counts come from the Kafka API, and the AMQP names and pauses from the HTTP API.

use std::collections::{BTreeMap, HashMap};

use alluvium_api::queue_descriptions::{ListedQueue, Queues};
use alluvium_cli_connection::{context::Context, http::Request};
use alluvium_cli_terminal::{
    error::CommandError,
    notice::warn,
    output::{Column, Report},
};
use alluvium_client::{
    Client,
    failure::{Exit, Failure},
};
use clap::Args;
use hyper::Method;
use serde_json::{Value, json};

use super::{COUNTS, names, pause, with_counts};

#[derive(Args)]
pub(crate) struct ListArgs {
    /// Only the AMQP queues of this virtual host
    #[arg(long, value_name = "VHOST")]
    vhost: Option<String>,
}

pub(super) async fn run(context: &Context, ListArgs { vhost }: ListArgs) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let details = fetch_details(context, vhost.is_some()).await?;

    let mut columns = vec![
        Column::left("QUEUE", "group").in_csv("group"),
        Column::left("VHOST", "vhost").optional(),
        Column::left("TOPIC", "topic"),
        Column::left("STATE", "state"),
    ];
    columns.extend(COUNTS);
    columns.push(pause::PAUSED);
    let mut report = Report::new("queue list", &columns);

    let (groups, failures) = client.groups().await?;
    for failure in failures {
        report.fail(failure);
    }
    for (group, (_, listed)) in groups {
        let queue = details.get(group.as_str());
        let amqp = queue.and_then(|queue| queue.amqp.as_ref());
        let is_in_vhost = vhost.as_ref().is_none_or(|vhost| amqp.is_some_and(|amqp| amqp.vhost == *vhost));
        if *listed.protocol_type != *"share" || !is_in_vhost {
            continue;
        }

        let offsets = match client.share_group_offsets(&group, true).await {
            Ok(offsets) => offsets,
            Err(failure) => {
                report.fail(failure);
                continue;
            }
        };
        let mut by_topic: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        for (partition, state) in &offsets {
            by_topic.entry(&partition.topic).or_default().push(state);
        }

        for (topic, partitions) in by_topic {
            let mut row = json!({"group": group, "topic": topic, "state": &*listed.group_state});
            if let Some(queue) = queue {
                add_details(context, &mut row, queue, topic);
            }
            report.row(with_counts(row, &partitions));
        }
    }
    report.print(&context.terminal)
}

/// What the HTTP API knows of each queue, by the ID of its share group.
/// A failed request is an error if `is_required`, and otherwise gives an empty map.
async fn fetch_details(
    context: &Context,
    is_required: bool,
) -> Result<HashMap<String, ListedQueue>, Failure> {
    let request = Request::new(Method::GET, "queues".to_owned());
    match names::ask::<Queues>(context, None, request).await? {
        Ok(listed) => Ok(listed.queues.into_iter().map(|queue| (queue.name.clone(), queue)).collect()),
        Err(failure) if is_required => Err(failure),
        Err(failure) => {
            if failure.exit() == Exit::Unreachable {
                warn(format!("AMQP names and pauses are not shown: {}", failure.message));
            }
            Ok(HashMap::new())
        }
    }
}

/// Adds the queue's AMQP name and pauses to the row of one of its topics.
fn add_details(context: &Context, row: &mut Value, queue: &ListedQueue, topic: &str) {
    if let Some(amqp) = &queue.amqp {
        row["amqp_name"] = json!(amqp.name);
        row["vhost"] = json!(amqp.vhost);
        if context.terminal.is_table() {
            row["group"] = json!(amqp.name);
        }
    }

    let pauses = pause::covering(&queue.pauses, topic, None);
    if context.terminal.is_table() {
        row["pause"] = pause::cell(&pauses, topic, None).into();
    } else {
        row["pauses"] = json!(pauses);
    }
}
