//! Fetch (1), versions 4 to 17: reads record batches starting at the given offsets.
//!
//! | version | adds |
//! | --- | --- |
//! | 4 | record batch v2, isolation level (KIP-98); the oldest supported version |
//! | 5 | log start offset (KIP-107) |
//! | 7 | incremental fetch sessions (KIP-227) |
//! | 9 | the client's current leader epoch (KIP-320) |
//! | 10 | zstd (KIP-110); as in Kafka 4, batches are never down-converted |
//! | 12 | flexible encoding; divergence detection by last fetched epoch (KIP-595) |
//! | 13 | topic IDs (KIP-516) |
//! | 16 | the current leader in leadership errors (KIP-951) |

use std::{collections::BTreeSet, time::Duration};

use alluvium_protocol::{
    ErrorCode,
    messages::fetch::{
        AbortedTransaction, AppendTime, EpochEndOffset, FetchRequest, FetchResponse, PartitionRecords,
        TopicRecords,
    },
    primitive::Records,
};
use alluvium_service::{
    access::quotas::throttle_time_ms,
    broker::Context,
    operations::read::{self, FetchOptions, FetchedPartition, Throttled, TopicKey},
};
use log_store::{EpochEnd, producer_state, segment::SegmentSummary};

use self::session::FinishedFetch;
use super::produce::{current_leader, node_endpoints, topic_fields};

pub mod session;

/// The first version that identifies topics by ID.
const TOPIC_IDS: i16 = 13;
/// A fetch request of at least this many bytes waits at most `LARGE_FRAME_WAIT`. A delayed fetch holds its share of the
/// request memory budget, so a few hundred large ones with long waits could otherwise exhaust the budget and block all
/// other requests.
const LARGE_FRAME: usize = 64 << 10;
const LARGE_FRAME_WAIT: Duration = Duration::from_secs(1);

pub async fn handle(broker: &crate::KafkaBroker, context: &Context, request: FetchRequest) -> FetchResponse {
    let by_id = context.version >= TOPIC_IDS;
    let mut fetch_context = match broker.fetch_sessions.begin(&request, by_id, broker.clock.now_ms()) {
        Ok(fetch_context) => fetch_context,
        Err(code) => return FetchResponse { error_code: code.number(), ..FetchResponse::default() },
    };

    let options = options(context, &request);
    let results = match read::fetch(broker, context, options, &mut fetch_context).await {
        Ok(results) => results,
        Err(Throttled(delay)) => {
            return FetchResponse {
                throttle_time_ms: throttle_time_ms(delay),
                session_id: fetch_context.session_id(),
                ..FetchResponse::default()
            };
        }
    };
    let FinishedFetch { included, session_id } =
        broker.fetch_sessions.finish(&fetch_context, &results, broker.clock.now_ms());

    let mut response = FetchResponse { session_id, ..FetchResponse::default() };
    let mut leaders = BTreeSet::new();
    let mut previous_key = None;
    for ((target, result), is_included) in fetch_context.targets.iter().zip(results).zip(included) {
        if !is_included {
            continue;
        }
        if let Some(leader) = result.leader {
            leaders.insert(leader.node);
        }

        // Consecutive partitions of a topic share one entry.
        let key = &target.topic;
        let mut partition = encode(context.version, result);
        if request.include_append_times && !partition.records.is_empty() {
            let segments = read::segments_read(broker, target, partition.records.len());
            let time = |segment: &SegmentSummary| AppendTime {
                end_offset: segment.end_offset,
                last_append_ms: segment.last_append_ms,
            };
            partition.append_times = segments.iter().map(time).collect();
        }
        if previous_key == Some(key)
            && let Some(topic) = response.responses.last_mut()
        {
            topic.partitions.push(partition);
        } else {
            let (name, topic_id) = topic_fields(TopicKey::clone(key));
            response.responses.push(TopicRecords { name, topic_id, partitions: vec![partition] });
        }
        previous_key = Some(key);
    }

    response.node_endpoints = node_endpoints(broker, context.listener, &leaders);
    response
}

fn options<'a>(context: &Context, request: &'a FetchRequest) -> FetchOptions<'a> {
    let max_wait = Duration::from_millis(u64::try_from(request.max_wait_ms).unwrap_or(0));
    let empty_batches = match context.version {
        // Only a mirror asks for these times.
        _ if request.include_append_times => read::EmptyBatches::All,
        ..=10 => read::EmptyBatches::None,
        _ => read::EmptyBatches::Last,
    };
    FetchOptions {
        isolation: read::isolation(request.isolation_level == 1),
        min_bytes: usize::try_from(request.min_bytes).unwrap_or(0),
        max_bytes: usize::try_from(request.max_bytes).unwrap_or(0),
        max_wait: if context.frame_bytes >= LARGE_FRAME { max_wait.min(LARGE_FRAME_WAIT) } else { max_wait },
        rack: &request.rack_id,
        is_replica: request.replica_id >= 0 || request.replica_state.replica_id >= 0,
        leader_hints: context.version >= 16,
        empty_batches,
    }
}

fn encode(version: i16, result: FetchedPartition) -> PartitionRecords {
    let error = match result.error {
        // Clients that use Fetch v5 or older do not understand KAFKA_STORAGE_ERROR.
        Some(ErrorCode::KafkaStorageError) if version <= 5 => ErrorCode::NotLeaderOrFollower,
        error => error.unwrap_or(ErrorCode::None),
    };

    let EpochEnd { epoch, end_offset } = result.diverging_epoch.unwrap_or(EpochEnd::NONE);
    let aborted = |producer_state::AbortedTransaction { producer_id, first_offset }| AbortedTransaction {
        producer_id,
        first_offset,
    };
    PartitionRecords {
        partition_index: result.partition,
        error_code: error.number(),
        high_watermark: result.high_watermark,
        last_stable_offset: result.last_stable_offset,
        log_start_offset: result.log_start_offset,
        diverging_epoch: EpochEndOffset { epoch: epoch.get(), end_offset },
        current_leader: current_leader(result.leader),
        aborted_transactions: result
            .aborted_transactions
            .map(|transactions| transactions.into_iter().map(aborted).collect()),
        preferred_read_replica: result.preferred_replica.map_or(-1, |node| node.0),
        records: Records(result.records),
        ..PartitionRecords::default()
    }
}
