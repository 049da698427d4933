//! Produce (0), versions 3 to 13: record batches for partitions.
//!
//! | version | brings |
//! | --- | --- |
//! | 3 | record batch v2 (KIP-98); the first that is served |
//! | 5 | log start offset in the answer (KIP-207) |
//! | 7 | zstd (KIP-110) |
//! | 8 | record errors (KIP-467) |
//! | 9 | flexible |
//! | 10 | the current leader where this is not it (KIP-951) |
//! | 11 | error 120: the transaction has to be aborted (KIP-890) |
//! | 12 | partitions become part of a transaction by themselves (KIP-890) |
//! | 13 | topic ids (KIP-516) |
//!
//! Every batch is checked, submitted in the order of the request, and answered by itself. A batch with very many records is checked on
//! another thread (`produce/checks.rs`). Before the first batch of a transaction the partition's leader asks its coordinator
//! (`produce/transactions.rs`). The whole frame counts against `producer_byte_rate`.
//!
//! With acks=all a batch is refused at once (error 19) while fewer replicas are in sync than `min.insync.replicas`, or than a majority, without
//! which nothing can be committed. As in Kafka the setting counts for no more replicas than there are.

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
        Asker,
        quotas::{Account, throttle_time_ms},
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
use pending::{Place, refuse};
use transactions::Joining;

/// As in Kafka, only a client that waits for all replicas gets a timeout error. With other acks the batch is in the log
/// already, and a client that got an error would send it again.
const NO_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);
/// The client id whose writes to internal topics are taken, as in Kafka.
const ADMIN_CLIENT_ID: &str = "__admin_client";

/// Checks and submits every batch of a request.
///
/// # Errors
/// None so far: a produce without acks closes the connection only once it failed (see [`PendingProduce::into_answer`]).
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
    let account = Account::of(broker, context, Quota::Produce);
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
        answered: request.acks != 0,
        response: ProduceResponse { throttle_time_ms: throttle_time_ms(delay), ..ProduceResponse::default() },
        places: Vec::new(),
        unfinished: 0,
        checks: Vec::new(),
        joining: Vec::new(),
    };
    let refused = acks.is_none().then(|| {
        let reason = format!("acks = {} is none of -1, 0 and 1", request.acks);
        (ErrorCode::InvalidRequiredAcks, Str::from(reason))
    });
    let asker = Asker::new(broker, context);
    let refused = request.screen(&asker).err().map(denied).or(refused);
    let submission = Submission {
        asker,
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

/// What all batches of a request have in common.
struct Submission<'a> {
    asker: Asker<'a>,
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
        // Error messages leave out the topic's name: the answer repeats them for each partition, and a client may name any number.
        let topic = match &self.refused {
            Some(refused) => Err(refused.clone()),
            None if by_id => self
                .broker
                .partitions
                .topic_by_id(data.topic_id)
                .ok_or((ErrorCode::UnknownTopicId, Str::from_static("there is no topic of this id")))
                .and_then(|topic| self.asker.writes(&topic.info.name).map(|()| topic).map_err(denied)),
            None if let Err(code) = self.asker.writes(&data.name) => Err(denied(code)),
            None => self.broker.partitions.topic(&data.name).ok_or((
                ErrorCode::UnknownTopicOrPartition,
                Str::from_static("there is no topic of this name"),
            )),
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

    /// Submits one batch. If it is refused, the returned answer is final.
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
        let not_now = if node.has_withdrawn() {
            Some((ErrorCode::NotLeaderOrFollower, Str::from_static("the disk of this broker is stalled")))
        } else if node.may_be_replaced(&partition) {
            // with this error clients look for the leader again
            let message = Str::from_static("this broker does not hear most of the partition's others");
            Some((ErrorCode::NotLeaderOrFollower, message))
        } else if node.followers_are_full(&partition) && !partition.is_led_elsewhere() {
            let message = Str::from_static("the disks of the partition's other replicas are nearly full");
            Some((ErrorCode::KafkaStorageError, message))
        } else {
            let lacks = (self.acks == Acks::All).then(|| lacks_replicas(topic, &partition)).flatten();
            lacks.map(|message| (ErrorCode::NotEnoughReplicas, Str::from(message)))
        };
        if let Some((code, message)) = not_now {
            if let Ok(header) = BatchHeader::parse(&records) {
                partition.note_refusal(&header);
            }
            fail(code, message);
            return answer;
        }
        let validated = match batch::validate_short(records, rules, self.broker.clock.now_ms()) {
            Ok(Validated::Long(_)) if topic.is_internal() => {
                let message = Str::from_static("coordinators load internal topics: a batch has to be small");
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
        let place = produce.places.len();
        produce.places.push(Place {
            topic: topic_index,
            partition: produce.response.responses[topic_index].partitions.len(),
            finished: false,
            counted: Arc::clone(topic),
            confirmed_by: (self.acks == Acks::All).then(|| Arc::clone(&partition)),
            bytes: 0,
            records: 0,
        });
        produce.unfinished += 1;
        let token = PendingProduce::token(self.number, place);
        let completion = Completion::Queue(Arc::clone(self.completions), token);
        let producer = (header.producer_id, header.producer_epoch);
        if header.is_transactional()
            && let Some(asked) = partition.question(producer.0, producer.1)
        {
            let (sender, verdict) = oneshot::channel();
            produce.joining.push(Joining {
                topic: Arc::clone(&topic.info.name),
                partition: data.index,
                producer,
                batch: validated,
                asked,
                verdict: sender,
            });
            produce.checks.push(Check { place, partition, acks: self.acks, completion, verdict });
            return answer;
        }
        match validated {
            Validated::Whole(batch) => {
                produce.places[place].count(&batch);
                partition.append(batch, self.acks, completion);
            }
            Validated::Long(batch) => {
                produce.checks.push(Check::start(batch, place, partition, self.acks, completion));
            }
        }
        answer
    }
}

fn denied(code: ErrorCode) -> (ErrorCode, Str) {
    (code, Str::from_static("no ACL allows this client to write here"))
}

/// Why a batch that all replicas in sync should have is not taken, if too few are in sync.
fn lacks_replicas(topic: &Topic, partition: &Partition) -> Option<String> {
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

/// Turns an answer into that of a refused batch.
fn refuse_batch(answer: &mut PartitionResponse, error: &BatchError) {
    let message = match error {
        BatchError::Refused(records) => format!(
            "{} record(s) refused, the first: record {}, {}",
            records.len(),
            records[0].index,
            in_words(records[0].reason)
        ),
        other => other.to_string(),
    };
    refuse(answer, error.code(), Str::from(message));
    answer.record_errors = record_errors(error);
}

/// Writes times as dates.
fn in_words(reason: log_store::batch::RefusalReason) -> String {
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
            message: Some(Str::from(in_words(record.reason))),
        })
        .collect()
}

/// From version 10 on an answer with error 6 names the leader and its address.
fn name_leaders(broker: &Broker, version: i16, listener: usize, response: &mut ProduceResponse) {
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

/// The addresses of brokers for clients of a listener, as answers with error 6 have them.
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
