//! Commits the offsets of a seek, without joining the group.

use std::{collections::BTreeMap, sync::Arc};

use alluvium_client::{
    Client, TopicPartition, connection::is_retriable, failure::Failure, group_member::commit_topics,
};
use alluvium_protocol::{
    ErrorCode, Str,
    messages::{
        offset_commit::{OffsetCommitRequest, OffsetCommitResponse},
        relay_http::RelayHttpRequest,
    },
};
use consumer_groups::SEEK_GENERATION;

use super::Offsets;

/// Kafka's generation ID for a commit from outside the group.
const NO_GENERATION: i32 = -1;

/// The error code of each partition in a commit.
pub(super) type Codes = BTreeMap<TopicPartition, i16>;

/// Commits offsets for a group, which must be empty or have these partitions paused.
pub(super) async fn commit_offsets(
    client: &Client,
    group: &str,
    offsets: &Offsets,
) -> Result<Codes, Failure> {
    // A special generation tells Alluvium that the commit is a seek. It would otherwise take it for a consumer's if a
    // failover has replaced the connection. Only Alluvium has the RelayHttp API.
    let is_alluvium = client.any_broker().await?.supports::<RelayHttpRequest>();
    let request = OffsetCommitRequest {
        group_id: Str::from(group),
        generation_id_or_member_epoch: if is_alluvium { SEEK_GENERATION } else { NO_GENERATION },
        topics: commit_topics(offsets),
        ..Default::default()
    };
    let response = client.request_coordinator(group, &request, code_to_retry).await?;

    let mut codes = Codes::new();
    for topic in response.topics {
        let name: Arc<str> = (&*topic.name).into();
        for partition in topic.partitions {
            let key = TopicPartition { topic: Arc::clone(&name), partition: partition.partition_index };
            codes.insert(key, partition.error_code);
        }
    }
    Ok(codes)
}

/// The first error code for which the commit is retried, or 0. A missing partition is reported instead.
fn code_to_retry(response: &OffsetCommitResponse) -> i16 {
    let partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
    partitions
        .map(|partition| partition.error_code)
        .find(|code| is_retriable(*code) && *code != ErrorCode::UnknownTopicOrPartition.number())
        .unwrap_or(0)
}
