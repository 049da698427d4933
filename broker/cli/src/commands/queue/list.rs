//! `alluvium queue list`.

use std::collections::HashMap;

use alluvium_client::{Client, failure::Exit};
use clap::Args;
use hyper::Method;
use serde_json::{Value, json};

use super::{COUNTS, names, pause, with_counts};
use crate::{
    Context,
    connection::http::{Request, items, text},
    terminal::{
        error::CommandError,
        notice::warn,
        output::{Column, Report},
    },
};

#[derive(Args)]
pub(crate) struct ListArgs {
    /// Only the AMQP queues of this virtual host
    #[arg(long, value_name = "VHOST")]
    vhost: Option<String>,
}

pub(super) async fn run(context: &Context, ListArgs { vhost }: ListArgs) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let listed = match names::ask(context, None, Request::new(Method::GET, "queues".to_owned())).await? {
        Ok(listed) => listed,
        Err(failure) if vhost.is_some() => return Err(failure.into()),
        Err(failure) => {
            if failure.exit() == Exit::Unreachable {
                warn(format!("AMQP names and pauses are not shown: {}", failure.message));
            }
            Value::Null
        }
    };
    let details: HashMap<&str, &Value> =
        items(&listed["queues"]).iter().map(|queue| (text(&queue["name"]), queue)).collect();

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
        let queue = details.get(group.as_str()).copied().unwrap_or(&Value::Null);
        let amqp = &queue["amqp"];
        if *listed.protocol_type != *"share" || vhost.as_deref().is_some_and(|vhost| amqp["vhost"] != vhost) {
            continue;
        }

        let offsets = client.share_group_offsets(&group, true).await;
        let offsets = offsets.map_err(|failure| report.fail(failure)).unwrap_or_default();
        let offsets: Vec<_> = offsets.iter().collect();
        for of_topic in offsets.chunk_by(|one, next| one.0.topic == next.0.topic) {
            let topic = &*of_topic[0].0.topic;
            let mut row = json!({"group": group, "topic": topic, "state": &*listed.group_state});
            if amqp.is_object() {
                row["amqp_name"] = amqp["name"].clone();
                row["vhost"] = amqp["vhost"].clone();
                if context.terminal.is_table() {
                    row["group"] = amqp["name"].clone();
                }
            }

            let pauses = pause::covering(queue, topic, None);
            if context.terminal.is_table() {
                row["pause"] = pause::cell(&pauses, topic, None);
            } else if queue["pauses"].is_array() {
                row["pauses"] = pauses.into_iter().cloned().collect();
            }

            let partitions: Vec<_> = of_topic.iter().map(|(_, partition)| *partition).collect();
            report.row(with_counts(row, &partitions));
        }
    }
    report.print(&context.terminal)
}
