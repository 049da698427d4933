//! `alluvium topic add-partitions`: increases the partition count of topics.

use std::{str::FromStr, sync::Arc};

use alluvium_client::{Client, connection::kafka_failure, failure::Exit};
use clap::Args;
use serde_json::json;

use super::{
    super::{
        Context,
        output::{Column, Report},
    },
    named::resolve_topics,
};
use crate::error::CommandError;

/// Partitions cannot be removed, and changing their number changes the key-to-partition mapping in most clients.
#[derive(Args)]
pub(crate) struct AddPartitionsArgs {
    /// Topics, or patterns such as 'orders.*'
    #[arg(required = true, value_name = "TOPIC")]
    topics: Vec<String>,
    /// New total number of partitions, or +N to add N
    #[arg(short, long, value_name = "N")]
    partitions: Count,
    /// Validate the request without adding partitions
    #[arg(long)]
    dry_run: bool,
}

#[derive(Clone, Copy)]
enum Count {
    Total(i32),
    More(i32),
}

impl FromStr for Count {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let number = text.strip_prefix('+').unwrap_or(text).parse().ok().filter(|number| *number > 0);
        let number = number.ok_or("expected a positive partition count or +N")?;
        Ok(if text.starts_with('+') { Self::More(number) } else { Self::Total(number) })
    }
}

pub(super) async fn run(context: &Context, arguments: &AddPartitionsArgs) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let mut report = Report::new(
        "topic add-partitions",
        &[
            Column::left("NAME", "name"),
            Column::right("CURRENT", "now").in_csv("now"),
            Column::right("NEW", "then").in_csv("then"),
            Column::left("RESULT", "result"),
        ],
    );
    let (topics, missing) = resolve_topics(&client, &arguments.topics).await?;
    for failure in missing {
        report.fail(failure);
    }
    let (mut now, mut wanted) = (Vec::new(), Vec::new());
    for topic in client.metadata(Some(&topics)).await?.topics {
        let name: Arc<str> = topic.name.as_deref().unwrap_or_default().into();
        if topic.error_code != 0 {
            let what = format!("no partitions were added to topic '{name}'");
            report.fail(kafka_failure(topic.error_code, &name, &what, None));
            continue;
        }
        let partitions = i32::try_from(topic.partitions.len()).unwrap_or(i32::MAX);
        now.push(partitions);
        wanted.push(match arguments.partitions {
            Count::Total(total) => (name, total),
            Count::More(more) => (name, partitions.saturating_add(more)),
        });
    }
    let responses = if wanted.is_empty() {
        Vec::new()
    } else {
        client.add_partitions(&wanted, arguments.dry_run).await?
    };
    for ((name, then), now) in wanted.into_iter().zip(now) {
        let response = responses.iter().find(|response| *response.name == *name);
        if let Some(response) = response.filter(|response| response.error_code != 0) {
            let what = format!("no partitions were added to topic '{name}'");
            report.fail(kafka_failure(response.error_code, &name, &what, response.error_message.as_deref()));
            continue;
        }
        report.row(json!({
            "name": &*name,
            "now": now,
            "then": then,
            "result": if arguments.dry_run { "would be added" } else { "added" },
        }));
    }
    report.print(&context.terminal)
}
