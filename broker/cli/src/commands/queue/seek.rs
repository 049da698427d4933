//! `alluvium queue seek`: resets the start offsets of a queue that has no members.

use std::collections::BTreeMap;

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{confirmation::Consent, notice::note};
use alluvium_client::{Client, TopicPartition, failure::Failure};
use alluvium_formats::offset_spec::OffsetSpec;
use alluvium_protocol::messages::alter_share_group_offsets::{
    AlterShareGroupOffsetsRequest, RequestPartition, RequestTopic,
};
use clap::Args;

use super::names::{QueueName, VhostArgs};
use crate::commands::seek::{accept_skips, selection::Selection};

#[derive(Args)]
pub(crate) struct SeekArgs {
    /// The queue
    pub(super) group: String,
    /// The topic [default: the queue's own]
    topic: Option<String>,
    /// start, end, 10, -5 (the last 5 of each partition), @2026-02-14 or @-1h
    #[arg(long, value_name = "PLACE", allow_hyphen_values = true)]
    to: String,
    /// Only these partitions [default: all]
    #[arg(short, long, value_name = "N,..", value_delimiter = ',')]
    partitions: Vec<i32>,
    #[command(flatten)]
    pub(super) vhost: VhostArgs,
    #[command(flatten)]
    consent: Consent,
}

/// Moves the queue. Returns whether it did, which it does not in a dry run.
pub(super) async fn run(
    context: &Context,
    client: &Client,
    queue: &QueueName,
    arguments: &SeekArgs,
) -> Result<bool, Failure> {
    let SeekArgs { topic, to, partitions, consent, .. } = arguments;
    let group = &queue.stored;
    let topic = queue.topic(topic.as_deref());
    let Ok((OffsetSpec { from, to: None }, _)) = OffsetSpec::parse(to, context.clock.now_ms()) else {
        return Err(Failure::usage("--to", format!("--to {to}: not a valid offset or time"))
            .hint("start, end, 10, -5, @2026-02-14 or @-1h"));
    };

    let watermarks = client.watermarks(&client.partitions(&[topic.as_str().into()]).await?).await?;
    let mut starts = client.resolve(from, &watermarks).await?;
    // Keep only the partitions that `--partitions` names.
    Selection::parse(&[], partitions)?.apply(&mut starts)?;
    for (partition, offset) in &mut starts {
        let (log_start, log_end) = watermarks[partition];
        *offset = (*offset).clamp(log_start, log_end);
    }

    let mut current = BTreeMap::new();
    for (partition, state) in client.share_group_offsets(group, false).await? {
        if state.start_offset >= 0 {
            current.insert(partition, state.start_offset);
        }
    }
    if !accept_skips(context, consent, group, &current, &starts).await? {
        note("nothing was changed; these are the current offsets");
        return Ok(false);
    }

    alter_offsets(client, group, &topic, starts).await?;
    Ok(true)
}

async fn alter_offsets(
    client: &Client,
    group: &str,
    topic: &str,
    starts: BTreeMap<TopicPartition, i64>,
) -> Result<(), Failure> {
    let partitions = starts
        .into_iter()
        .map(|(partition, start_offset)| RequestPartition {
            partition_index: partition.partition,
            start_offset,
        })
        .collect();
    let request = AlterShareGroupOffsetsRequest {
        group_id: group.into(),
        topics: vec![RequestTopic { topic_name: topic.into(), partitions }],
    };

    let moved = client.request_coordinator(group, &request, |response| {
        let partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
        let mut codes = partitions.map(|partition| partition.error_code);
        codes.find(|code| *code != 0).unwrap_or(response.error_code)
    });
    moved.await?;
    Ok(())
}
