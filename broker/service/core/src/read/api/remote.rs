//! Reads from another node by sending it Fetch and ListOffsets requests.

use alluvium_protocol::{
    Str,
    messages::{
        fetch::{FetchPartition, FetchRequest, FetchTopic},
        list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic},
    },
};
use log_store::producer_state::AbortedTransaction;
use replication::NodeId;

use super::{
    PartitionFetch, Positions,
    routed::{LoadedPartition, NodeFetch},
};
use crate::{
    caller::{Caller, CallerInternals, only},
    error::ServiceError,
};

const FETCH_VERSION: i16 = 13;
const LIST_OFFSETS_VERSION: i16 = 7;

pub(super) async fn fetch(
    caller: &Caller,
    node: NodeId,
    request: NodeFetch,
) -> Result<Vec<LoadedPartition>, ServiceError> {
    let encode = |wanted: PartitionFetch| FetchPartition {
        partition: wanted.partition,
        fetch_offset: wanted.offset,
        partition_max_bytes: wanted.max_bytes as i32,
        current_leader_epoch: wanted.current_leader_epoch.get(),
        last_fetched_epoch: wanted.last_fetched_epoch.get(),
        ..Default::default()
    };
    let reads_committed = request.reads_committed;
    let partitions = request.partitions.into_iter().map(encode).collect();
    let request = FetchRequest {
        max_wait_ms: request.max_wait.as_millis() as i32,
        min_bytes: 1,
        max_bytes: request.max_bytes as i32,
        isolation_level: reads_committed.into(),
        topics: vec![FetchTopic { topic_id: request.topic_id, partitions, ..Default::default() }],
        ..Default::default()
    };

    let response = caller.send(node, &request, FETCH_VERSION).await?;
    ServiceError::check(response.error_code, None)?;

    let loaded = only(response.responses)?.partitions.into_iter().map(|result| {
        let aborted = result.aborted_transactions.iter().flatten();
        LoadedPartition {
            partition: result.partition_index,
            error: ServiceError::check(result.error_code, None).err().map(|error| error.error.into()),
            end: if reads_committed { result.last_stable_offset } else { result.high_watermark },
            aborted_transactions: aborted
                .map(|aborted| AbortedTransaction {
                    producer_id: aborted.producer_id,
                    first_offset: aborted.first_offset,
                })
                .collect(),
            batches: result.records.into_bytes(),
        }
    });
    Ok(loaded.collect())
}

pub(super) async fn offsets(
    caller: &Caller,
    node: NodeId,
    name: Str,
    partitions: Vec<i32>,
    timestamp: i64,
    reads_committed: bool,
) -> Result<Positions, ServiceError> {
    let wanted =
        |partition_index| ListOffsetsPartition { partition_index, timestamp, current_leader_epoch: -1 };
    let topics = vec![ListOffsetsTopic { name, partitions: partitions.into_iter().map(wanted).collect() }];
    let request =
        ListOffsetsRequest { topics, isolation_level: reads_committed.into(), ..Default::default() };

    let response = caller.send(node, &request, LIST_OFFSETS_VERSION).await?;
    let results = response.topics.into_iter().flat_map(|topic| topic.partitions);
    let successful = results.filter(|result| result.error_code == 0);
    Ok(successful.map(|result| (result.partition_index, result.offset)).collect())
}
