//! `alluvium topic list`.

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    error::CommandError,
    output::{Column, OutputMode, Report},
};
use alluvium_client::{Client, connection::kafka_failure, failure::Exit};
use alluvium_config::topic_names::is_listed_as_internal;
use alluvium_protocol::messages::metadata::MetadataTopic;
use clap::Args;
use serde_json::json;

use super::{
    REMOTE_BYTES,
    named::{matches_pattern, matches_topic, no_matching_topic},
    undelete,
};

const COLUMNS: [Column; 7] = [
    Column::left("NAME", "name"),
    Column::right("PARTITIONS", "partitions"),
    Column::right("REPLICAS", "replicas"),
    Column::left("INTERNAL", "internal").wide(),
    Column::left("TOPIC-ID", "topic_id").wide(),
    Column::right("BYTES", "bytes").wide(),
    REMOTE_BYTES.wide(),
];

#[derive(Args)]
pub(crate) struct ListArgs {
    /// Topics, or patterns such as 'orders.*' [default: all]
    #[arg(value_name = "TOPIC")]
    topics: Vec<String>,
    /// Also list internal topics, such as __consumer_offsets
    #[arg(short, long)]
    internal: bool,
    /// List the deleted topics and records that can be undeleted instead
    #[arg(long, conflicts_with = "internal")]
    deleted: bool,
}

impl ListArgs {
    fn selects(&self, topic: &MetadataTopic) -> bool {
        if self.topics.is_empty() {
            return self.internal || !is_internal(topic);
        }
        self.topics.iter().any(|pattern| self.matches(pattern, topic))
    }

    /// With `--internal`, any pattern can match an internal topic.
    fn matches(&self, pattern: &str, topic: &MetadataTopic) -> bool {
        if self.internal {
            matches_pattern(pattern, topic.name.as_deref().unwrap_or_default())
        } else {
            matches_topic(pattern, topic)
        }
    }
}

pub(super) async fn run(context: &Context, arguments: &ListArgs) -> Result<Exit, CommandError> {
    if arguments.deleted {
        return undelete::list(context, &arguments.topics).await;
    }

    let client = Client::connect(&context.settings).await?;
    let mut topics = client.metadata(None).await?.topics;
    topics.sort_by(|left, right| left.name.cmp(&right.name));

    let mut report = Report::new("topic list", &COLUMNS);
    for pattern in &arguments.topics {
        if !topics.iter().any(|topic| arguments.matches(pattern, topic)) {
            report.fail(no_matching_topic(pattern));
        }
    }

    // The sizes cost a request to each broker, and these modes do not show them.
    let disk = match context.terminal.mode {
        OutputMode::Table | OutputMode::Name => None,
        _ => Some(client.disk_usage().await),
    };

    for topic in topics.iter().filter(|topic| arguments.selects(topic)) {
        let name = topic.name.as_deref().unwrap_or_default();
        if topic.error_code != 0 {
            report.fail(kafka_failure(topic.error_code, name, &format!("topic '{name}'"), None));
            continue;
        }

        // One item for each partition: `None` if no broker has reported it, or the sizes were not requested.
        let usages =
            || topic.partitions.iter().map(|partition| disk.as_ref()?.of(name, partition.partition_index));
        // A total is unknown as soon as the size of one partition is.
        let bytes: Option<i64> = usages().map(|usage| Some(usage?.bytes)).sum();
        let remote_bytes: Option<i64> = usages().map(|usage| usage?.remote_bytes).sum();

        report.row(json!({
            "name": name,
            "bytes": bytes,
            "remote_bytes": remote_bytes,
            "partitions": topic.partitions.len(),
            "replicas": topic.partitions.first().map_or(0, |partition| partition.replica_nodes.len()),
            "internal": is_internal(topic),
            "topic_id": topic.topic_id.to_string(),
        }));
    }
    report.print(&context.terminal)
}

fn is_internal(topic: &MetadataTopic) -> bool {
    topic.is_internal || topic.name.as_deref().is_some_and(is_listed_as_internal)
}
