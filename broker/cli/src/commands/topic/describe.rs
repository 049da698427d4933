//! `alluvium topic describe`: shows the partitions of topics, with their replicas and sizes.

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    error::CommandError,
    output::{Column, Report},
};
use alluvium_client::{Client, connection::kafka_failure, failure::Exit};
use clap::Args;
use serde_json::json;

use super::{REMOTE_BYTES, config, named::resolve_or_report};

const COLUMNS: [Column; 14] = [
    Column::left("TOPIC", "topic"),
    Column::right("PARTITION", "partition"),
    Column::right("LEADER", "leader"),
    Column::right("EPOCH", "epoch"),
    Column::left("REPLICAS", "replicas"),
    Column::left("ISR", "isr"),
    Column::left("OFFLINE", "offline").wide(),
    Column::left("TOPIC-ID", "topic_id").wide(),
    Column::right("BYTES", "bytes"),
    REMOTE_BYTES,
    Column::right("LAG-BYTES", "bytes_behind").in_csv("behind").wide(),
    Column::right("DIRTY-BYTES", "bytes_to_compact").in_csv("to-compact").wide(),
    Column::right("RECLAIMED-BYTES", "bytes_compacted_away").in_csv("compacted-away").wide(),
    Column::left("WRITE-CACHING", "write_caching").optional(),
];

#[derive(Args)]
pub(crate) struct DescribeArgs {
    /// Topics, or patterns such as 'orders.*'
    #[arg(required = true, value_name = "TOPIC")]
    topics: Vec<String>,
    /// Show settings instead of partitions
    #[arg(short, long)]
    configs: bool,
}

pub(super) async fn run(context: &Context, arguments: &DescribeArgs) -> Result<Exit, CommandError> {
    if arguments.configs {
        return config::show(context, "topic describe", &arguments.topics, &[]).await;
    }

    let client = Client::connect(&context.settings).await?;
    let mut report = Report::new("topic describe", &COLUMNS);
    let topics = resolve_or_report(&client, &arguments.topics, &mut report).await?;

    let metadata = client.metadata(Some(&topics)).await?;
    let disk = client.disk_usage().await;
    let caching = config::caching_topics(&client, &topics).await;

    for topic in &metadata.topics {
        let name = topic.name.as_deref().unwrap_or_default();
        if topic.error_code != 0 {
            report.fail(kafka_failure(topic.error_code, name, &format!("topic '{name}'"), None));
            continue;
        }

        let mut partitions: Vec<_> = topic.partitions.iter().collect();
        partitions.sort_by_key(|partition| partition.partition_index);
        for partition in partitions {
            let usage = disk.of(name, partition.partition_index);
            let (to_compact, compacted_away) = usage.and_then(|usage| usage.compacted).unzip();
            report.row(json!({
                "topic": name,
                "partition": partition.partition_index,
                "leader": (partition.leader_id >= 0).then_some(partition.leader_id),
                "epoch": partition.leader_epoch,
                "replicas": partition.replica_nodes,
                "isr": partition.isr_nodes,
                "bytes": usage.map(|usage| usage.bytes),
                "remote_bytes": usage.and_then(|usage| usage.remote_bytes),
                "bytes_behind": usage.map(|usage| usage.behind),
                "bytes_to_compact": to_compact,
                "bytes_compacted_away": compacted_away,
                "offline": partition.offline_replicas,
                "topic_id": topic.topic_id.to_string(),
                "write_caching": caching.contains(name).then_some(true),
            }));

            if partition.error_code != 0 {
                let item = format!("{name}-{}", partition.partition_index);
                report.fail(kafka_failure(partition.error_code, &item, &format!("partition {item}"), None));
            }
        }
    }
    report.print(&context.terminal)
}
