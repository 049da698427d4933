//! Produce (0), versions 3 to 13: appends record batches to partitions.
//!
//! | version | adds |
//! | --- | --- |
//! | 3 | record batch v2 (KIP-98); the oldest supported version |
//! | 5 | log start offset in the response (KIP-207) |
//! | 7 | zstd (KIP-110) |
//! | 8 | record errors (KIP-467) |
//! | 9 | flexible encoding |
//! | 10 | the current leader in leadership errors (KIP-951) |
//! | 11 | TRANSACTION_ABORTABLE (KIP-890) |
//! | 12 | partitions are added to the transaction implicitly (KIP-890) |
//! | 13 | topic IDs (KIP-516) |
//!
//! Batches are validated and submitted in request order, and each gets its own result. Very large batches are validated
//! on a blocking thread (`check_long`). Before a transaction's first batch in a partition, the leader verifies the
//! transaction with its coordinator. The whole request frame counts against `producer_byte_rate`.
//!
//! With acks=all, a batch fails immediately with NOT_ENOUGH_REPLICAS if the ISR is smaller than `min.insync.replicas`
//! or than a majority, which Raft needs to commit. As in Kafka, `min.insync.replicas` is capped at the replication
//! factor.

use std::{sync::Arc, time::Duration};

use alluvium_protocol::{
    ErrorCode, Str,
    messages::produce::{
        LeaderIdAndEpoch, NodeEndpoint, PartitionData, PartitionResponse, ProduceRequest, ProduceResponse,
        RecordError, TopicData, TopicResponse,
    },
};
use alluvium_service::{
    access::{
        AccessCheck,
        quotas::{TokenBucket, throttle_time_ms},
    },
    broker::{Broker, Context},
    error::HasErrorCode,
    partitions::{Lookup, Topic, TopicCounters},
    producer_memory,
};
use log_store::batch::{self, BatchError, BatchHeader, ProduceRules, Validated};
use replication::{Acks, Completion, CompletionQueue, Partition, access::Quota};
use tokio::{sync::oneshot, time::Instant};

use super::permissions::Guarded;
use crate::connection::Close;

mod checks;
mod pending;
mod transactions;

use checks::Check;
pub use pending::PendingProduce;
use pending::{BatchSlot, refuse};
use transactions::Joining;

/// As in Kafka, only acks=all requests can time out. With acks=0 or acks=1 the batch is already in the log, and an
/// error would make the client send a duplicate.
const NO_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);
/// The only client ID allowed to produce to internal topics, as in Kafka.
const ADMIN_CLIENT_ID: &str = "__admin_client";

/// Validates and submits every batch of a request.
///
/// # Errors
/// Currently never fails. A failed acks=0 request closes the connection later, in `PendingProduce::into_answer`.
pub fn start(
    broker: &Arc<Broker>,
    context: &Context,
    correlation_id: i32,
    mut request: ProduceRequest,
    number: u64,
    completions: &Arc<CompletionQueue>,
) -> Result<PendingProduce, Close> {
    let acks = match request.acks {
        -1 => Some(Acks::All),
        0 => Some(Acks::None),
        1 => Some(Acks::Leader),
        _ => None,
    };
    let account = TokenBucket::of(broker, context, Quota::Produce);
    let delay = account
        .map(|account| account.take(context.frame_bytes as f64))
        .unwrap_or_default()
        .max(context.delay);
    let now = Instant::now();
    let mut produce = PendingProduce {
        api: 0,
        started: now,
        deadline: now,
        timeout: match acks {
            Some(Acks::All) | None => Duration::from_millis(u64::try_from(request.timeout_ms).unwrap_or(0)),
            Some(Acks::None | Acks::Leader) => NO_TIMEOUT,
        },
        share: None,
        version: context.version,
        listener: context.listener,
        correlation_id,
        expects_response: request.acks != 0,
        response: ProduceResponse { throttle_time_ms: throttle_time_ms(delay), ..ProduceResponse::default() },
        slots: Vec::new(),
        unfinished: 0,
        checks: Vec::new(),
        joining: Vec::new(),
    };
    let refused = acks.is_none().then(|| {
        let reason = format!("invalid acks = {}; expected -1, 0 or 1", request.acks);
        (ErrorCode::InvalidRequiredAcks, Str::from(reason))
    });
    let access = AccessCheck::new(broker, context);
    let refused = request.screen(&access).err().map(denied).or(refused);
    let submission = Submission {
        access,
        broker,
        context,
        acks: acks.unwrap_or(Acks::All),
        transactional: request.transactional_id.is_some(),
        refused,
        number,
        completions,
    };
    for topic in request.topics {
        submission.topic(topic, &mut produce);
    }
    if let Some(id) = request.transactional_id
        && !produce.joining.is_empty()
    {
        transactions::join_all(broker, id, context.version, std::mem::take(&mut produce.joining));
    }
    Ok(produce)
}

/// State shared by all batches of a Produce request.
struct Submission<'a> {
    access: AccessCheck<'a>,
    broker: &'a Arc<Broker>,
    context: &'a Context,
    acks: Acks,
    /// Whether the request belongs to a transaction.
    transactional: bool,
    refused: Option<(ErrorCode, Str)>,
    number: u64,
    completions: &'a Arc<CompletionQueue>,
}

impl Submission<'_> {
    fn topic(&self, data: TopicData, produce: &mut PendingProduce) {
        let by_id = self.context.version >= 13;
        // Error messages omit the topic name to keep the response small: they are repeated for every partition, and a
        // request can list any number of partitions.
        let topic = match &self.refused {
            Some(refused) => Err(refused.clone()),
            None if by_id => self
                .broker
                .partitions
                .topic_by_id(data.topic_id)
                .ok_or((ErrorCode::UnknownTopicId, Str::from_static("unknown topic ID")))
                .and_then(|topic| self.access.writes(&topic.info.name).map(|()| topic).map_err(denied)),
            None if let Err(code) = self.access.writes(&data.name) => Err(denied(code)),
            None => self
                .broker
                .partitions
                .topic(&data.name)
                .ok_or((ErrorCode::UnknownTopicOrPartition, Str::from_static("the topic does not exist"))),
        };
        let index = produce.response.responses.len();
        produce.response.responses.push(TopicResponse {
            name: data.name,
            topic_id: data.topic_id,
            partitions: Vec::with_capacity(data.partitions.len()),
        });
        match topic {
            Ok(topic) => {
                let rules = ProduceRules {
                    transactional: self.transactional,
                    ..ProduceRules::new(&topic.config, self.context.version >= 7)
                };
                for partition in data.partitions {
                    let answer = self.partition(&topic, &rules, index, partition, produce);
                    produce.response.responses[index].partitions.push(answer);
                }
            }
            Err((code, message)) => {
                for partition in data.partitions {
                    let mut answer =
                        PartitionResponse { index: partition.index, ..PartitionResponse::default() };
                    refuse(&mut answer, code, message.clone());
                    produce.response.responses[index].partitions.push(answer);
                }
            }
        }
    }

    /// Submits one batch. The returned partition response is final if the batch is rejected; otherwise it is filled in
    /// when the append completes.
    fn partition(
        &self,
        topic: &Arc<Topic>,
        rules: &ProduceRules,
        topic_index: usize,
        data: PartitionData,
        produce: &mut PendingProduce,
    ) -> PartitionResponse {
        TopicCounters::add(&topic.counters.produce_requests, 1);
        let mut answer = PartitionResponse { index: data.index, ..PartitionResponse::default() };
        let mut fail = |code: ErrorCode, message: Str| {
            TopicCounters::add(&topic.counters.failed_produce_requests, 1);
            refuse(&mut answer, code, message);
        };
        if topic.is_internal() && &*self.context.client_id != ADMIN_CLIENT_ID {
            let message = Str::from_static("clients may not write to an internal topic");
            fail(ErrorCode::InvalidTopicException, message);
            return answer;
        }
        let partition = match self.broker.partitions.partition(topic, data.index) {
            Lookup::Here(partition) => partition,
            Lookup::Elsewhere => {
                let message = Str::from_static("this broker does not lead the partition");
                fail(ErrorCode::NotLeaderOrFollower, message);
                return answer;
            }
            Lookup::Unknown => {
                let message = Str::from_static("the topic has no such partition");
                fail(ErrorCode::UnknownTopicOrPartition, message);
                return answer;
            }
        };
        let records = data.records.unwrap_or_default();
        let node = &self.broker.node;
        let retriable_error = if node.has_withdrawn() {
            Some((ErrorCode::NotLeaderOrFollower, Str::from_static("the disk of this broker is stalled")))
        } else if node.may_be_replaced(&partition) {
            // NOT_LEADER_OR_FOLLOWER makes the client refresh its metadata and find the new leader.
            let message =
                Str::from_static("this broker has lost contact with a majority of the partition's replicas");
            Some((ErrorCode::NotLeaderOrFollower, message))
        } else if node.followers_are_full(&partition) && !partition.is_led_elsewhere() {
            let message = Str::from_static("the disks of the partition's other replicas are nearly full");
            Some((ErrorCode::KafkaStorageError, message))
        } else {
            let lacks = (self.acks == Acks::All).then(|| min_isr_error(topic, &partition)).flatten();
            lacks.map(|message| (ErrorCode::NotEnoughReplicas, Str::from(message)))
        };
        if let Some((code, message)) = retriable_error {
            if let Ok(header) = BatchHeader::parse(&records) {
                partition.note_refusal(&header);
            }
            fail(code, message);
            return answer;
        }
        let validated = match batch::validate_short(records, rules, self.broker.clock.now_ms()) {
            Ok(Validated::Long(_)) if topic.is_internal() => {
                let message = Str::from_static(
                    "the batch is too large for an internal topic, which coordinators must load",
                );
                fail(ErrorCode::MessageTooLarge, message);
                return answer;
            }
            Ok(validated) => validated,
            Err(error) => {
                TopicCounters::add(&topic.counters.failed_produce_requests, 1);
                refuse_batch(&mut answer, &error);
                return answer;
            }
        };
        let header = validated.header();
        if !partition.is_led_elsewhere()
            && !producer_memory::admits(self.broker, self.context, &partition, header.producer_id)
        {
            partition.note_refusal(&header);
            fail(ErrorCode::KafkaStorageError, Str::from_static(producer_memory::EXHAUSTED));
            return answer;
        }
        let slot = produce.slots.len();
        produce.slots.push(BatchSlot {
            topic: topic_index,
            partition: produce.response.responses[topic_index].partitions.len(),
            finished: false,
            counted: Arc::clone(topic),
            quorum_partition: (self.acks == Acks::All).then(|| Arc::clone(&partition)),
            bytes: 0,
            records: 0,
        });
        produce.unfinished += 1;
        let token = PendingProduce::token(self.number, slot);
        let completion = Completion::Queue(Arc::clone(self.completions), token);
        let producer = (header.producer_id, header.producer_epoch);
        if header.is_transactional()
            && let Some(asked) = partition.question(producer.0, producer.1)
        {
            let (sender, check_result) = oneshot::channel();
            produce.joining.push(Joining {
                topic: Arc::clone(&topic.info.name),
                partition: data.index,
                producer,
                batch: validated,
                asked,
                check_result: sender,
            });
            produce.checks.push(Check { slot, partition, acks: self.acks, completion, check_result });
            return answer;
        }
        match validated {
            Validated::Whole(batch) => {
                produce.slots[slot].count(&batch);
                partition.append(batch, self.acks, completion);
            }
            Validated::Long(batch) => {
                produce.checks.push(Check::start(batch, slot, partition, self.acks, completion));
            }
        }
        answer
    }
}

fn denied(code: ErrorCode) -> (ErrorCode, Str) {
    (code, Str::from_static("no ACL authorizes this write"))
}

/// Returns an error message if the ISR is too small for an acks=all write.
fn min_isr_error(topic: &Topic, partition: &Partition) -> Option<String> {
    let index = usize::try_from(partition.index()).ok()?;
    let replicas =
        topic.info.partitions.get(index).map_or(1, Vec::len) - topic.info.moving(partition.index()).0.len();
    let factor = replicas.max(topic.info.former_factor(partition.index()));
    if factor == 1 || partition.is_led_elsewhere() {
        return None;
    }
    let needed = (topic.config.min_insync_replicas as usize).min(factor).max(replicas / 2 + 1);
    let in_sync = if replicas == 1 { 1 } else { partition.replicas_in_sync(&topic.info) };
    (in_sync < needed).then(|| format!("{in_sync} of {factor} replicas are in sync, {needed} are needed"))
}

/// Sets the error code, message and record errors for a batch that failed validation.
fn refuse_batch(answer: &mut PartitionResponse, error: &BatchError) {
    let message = match error {
        BatchError::Refused(records) => format!(
            "{} record(s) rejected; first: record {}, {}",
            records.len(),
            records[0].index,
            format_reason(records[0].reason)
        ),
        other => other.to_string(),
    };
    refuse(answer, error.code(), Str::from(message));
    answer.record_errors = record_errors(error);
}

/// Formats the reason for rejecting a record, showing timestamps as dates.
fn format_reason(reason: log_store::batch::RefusalReason) -> String {
    use alluvium_formats::time::Rfc3339;
    match reason {
        log_store::batch::RefusalReason::Timestamp { timestamp, earliest, latest } => {
            let (side, limit, setting) =
                if timestamp > latest { ("ahead", latest, "after") } else { ("back", earliest, "before") };
            format!(
                "timestamp {timestamp} ({}) is too far {side}: message.timestamp.{setting}.max.ms allows up to {}",
                Rfc3339(timestamp),
                Rfc3339(limit)
            )
        }
        other => other.to_string(),
    }
}

fn record_errors(error: &BatchError) -> Vec<RecordError> {
    let BatchError::Refused(records) = error else { return Vec::new() };
    records
        .iter()
        .map(|record| RecordError {
            batch_index: record.index,
            message: Some(Str::from(format_reason(record.reason))),
        })
        .collect()
}

/// From version 10, adds the current leader and its address to each NOT_LEADER_OR_FOLLOWER result.
fn set_current_leaders(broker: &Broker, version: i16, listener: usize, response: &mut ProduceResponse) {
    if version < 10 {
        return;
    }
    let not_leader = ErrorCode::NotLeaderOrFollower.number();
    let mut named = std::collections::BTreeSet::new();
    for topic in &mut response.responses {
        if topic.partitions.iter().all(|partition| partition.error_code != not_leader) {
            continue;
        }
        let known = match version {
            13.. => broker.partitions.topic_by_id(topic.topic_id),
            _ => broker.partitions.topic(&topic.name),
        };
        let Some(known) = known else { continue };
        for partition in topic.partitions.iter_mut().filter(|partition| partition.error_code == not_leader) {
            if let Some(leader) = broker.partitions.leader(&known, partition.index) {
                partition.current_leader = LeaderIdAndEpoch { leader_id: leader.0, leader_epoch: leader.1 };
                named.insert(leader.0);
            }
        }
    }
    response.node_endpoints = node_endpoints(broker, listener, &named);
}

/// Returns the advertised addresses of `nodes` on a listener, for the leader hints sent with NOT_LEADER_OR_FOLLOWER.
pub fn node_endpoints(
    broker: &Broker,
    listener: usize,
    nodes: &std::collections::BTreeSet<i32>,
) -> Vec<NodeEndpoint> {
    if nodes.is_empty() {
        return Vec::new();
    }
    let image = broker.node.metadata();
    nodes
        .iter()
        .filter_map(|node| image.brokers.get(node))
        .filter_map(|info| {
            let (host, port) = broker.reached(info, listener)?;
            Some(NodeEndpoint { node_id: info.id, host, port, rack: info.rack.as_deref().map(Str::from) })
        })
        .collect()
}
