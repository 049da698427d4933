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

use std::{
    collections::BTreeSet,
    ops::{Deref, DerefMut},
    sync::Arc,
    time::Duration,
};

use alluvium_protocol::{
    ErrorCode, Str, encode_response,
    messages::produce::{
        LeaderIdAndEpoch, NodeEndpoint, PartitionResponse, ProduceRequest, ProduceResponse, RecordError,
        TopicResponse,
    },
};
use alluvium_service::{
    access::quotas::throttle_time_ms,
    broker::{Broker, BrokerAddress, Context},
    memory::Share,
    operations::{
        append::{AppendError, AppendOptions, PendingAppend, Submission, TopicKey, Transaction},
        read::{CurrentLeader, node_address},
    },
};
use replication::{Acks, CompletionQueue, NodeId};
use uuid::Uuid;

use crate::{connection::Close, output::EncodedResponse};

/// Validates and submits every batch of a request.
///
/// A rejected batch gets an error in the response. With acks=0, `PendingProduce::into_response` then closes the
/// connection.
pub fn start(
    broker: &Arc<Broker>,
    context: &Context,
    correlation_id: i32,
    request: ProduceRequest,
    number: u64,
    completions: &Arc<CompletionQueue>,
) -> PendingProduce {
    let version = context.version;
    let options = AppendOptions {
        request_bytes: context.frame_bytes,
        acks: decode_acks(request.acks),
        timeout: Duration::from_millis(u64::try_from(request.timeout_ms).unwrap_or(0)),
        transaction: request.transactional_id.map(|id| Transaction {
            id,
            adds_partitions: version >= 12,
            supports_abortable: version >= 11,
        }),
        allows_zstd: version >= 7,
        leader_hints: version >= 10,
    };

    let mut submission = Submission::new(broker, context, options, number, completions);
    let mut responses = Vec::with_capacity(request.topics.len());
    for topic in request.topics {
        let key = topic_key(version >= 13, topic.name, topic.topic_id);
        let mut partitions = Vec::with_capacity(topic.partitions.len());
        let batches = topic
            .partitions
            .into_iter()
            .map(|partition| (partition.index, partition.records.unwrap_or_default()));
        submission.submit(&key, batches, |index, result| {
            partitions.push(match result {
                Ok(()) => PartitionResponse { index, ..PartitionResponse::default() },
                Err(error) => failed(index, error),
            });
        });

        let (name, topic_id) = topic_fields(key);
        responses.push(TopicResponse { name, topic_id, partitions });
    }

    let throttle_time_ms = throttle_time_ms(submission.throttle_time().max(context.delay));
    PendingProduce {
        // `api::start` sets `api`, and the connection sets `share`.
        api: 0,
        share: None,
        version,
        listener: context.listener,
        correlation_id,
        expects_response: request.acks != 0,
        response: ProduceResponse { responses, throttle_time_ms, ..ProduceResponse::default() },
        append: submission.finish(),
    }
}

/// A submitted Produce request that is waiting for its results.
#[derive(Debug)]
pub struct PendingProduce {
    /// Position in [`alluvium_protocol::apis::APIS`].
    pub api: usize,
    /// The memory reserved for the request frame.
    pub share: Option<Share>,
    pub version: i16,
    /// Index into `Broker::endpoints` of the listener that received the request.
    pub listener: usize,
    pub correlation_id: i32,
    /// Whether the client expects a response. False for acks=0.
    pub expects_response: bool,
    /// The response, complete except for the results of pending batches.
    pub response: ProduceResponse,
    /// The appends in progress. They yield one result for each partition in `response` that does not already have an
    /// error.
    pub append: PendingAppend,
}

impl PendingProduce {
    /// The memory of the response, which has replaced the decoded request.
    pub(crate) fn memory(&self) -> usize {
        let mut bytes = 0;
        for topic in &self.response.responses {
            bytes += size_of::<TopicResponse>();
            for partition in &topic.partitions {
                bytes += size_of::<PartitionResponse>()
                    + size_of_val(&partition.record_errors[..])
                    + partition.error_message.as_ref().map_or(0, |message| message.len());
            }
        }
        bytes
    }

    pub fn is_finished(&self) -> bool {
        self.append.is_finished()
    }

    pub fn is_checking(&self) -> bool {
        self.append.is_checking()
    }

    /// Encodes the response. Returns `None` for acks=0.
    ///
    /// # Errors
    /// A batch failed with acks=0, so the connection must be closed.
    pub fn into_response(mut self, broker: &Broker) -> Result<Option<EncodedResponse>, Close> {
        let mut leaders = BTreeSet::new();
        let partitions = self.response.responses.iter_mut().flat_map(|topic| &mut topic.partitions);
        let submitted = partitions.filter(|partition| partition.error_code == 0);
        for (partition, result) in submitted.zip(self.append.into_results(broker)) {
            match result {
                Ok(appended) => {
                    partition.base_offset = appended.base_offset;
                    partition.log_append_time_ms = appended.log_append_time;
                    partition.log_start_offset = appended.log_start;
                }
                Err(error) => {
                    if let Some(leader) = error.leader {
                        leaders.insert(leader.node);
                    }
                    *partition = failed(partition.index, error);
                }
            }
        }

        if !self.expects_response {
            let mut partitions = self.response.responses.iter().flat_map(|topic| &topic.partitions);
            if let Some(failed) = partitions.find(|partition| partition.error_code != 0) {
                let message = failed.error_message.as_deref().unwrap_or("error");
                return Err(Close::AcksZeroFailed(message.to_owned()));
            }
            return Ok(None);
        }

        self.response.node_endpoints = node_endpoints(broker, self.listener, &leaders);
        let pieces = encode_response::<ProduceRequest>(&self.response, self.version, self.correlation_id);
        Ok(Some(pieces.into()))
    }
}

impl Deref for PendingProduce {
    type Target = PendingAppend;

    fn deref(&self) -> &PendingAppend {
        &self.append
    }
}

impl DerefMut for PendingProduce {
    fn deref_mut(&mut self) -> &mut PendingAppend {
        &mut self.append
    }
}

fn decode_acks(acks: i16) -> Result<Acks, AppendError> {
    match acks {
        -1 => Ok(Acks::All),
        0 => Ok(Acks::None),
        1 => Ok(Acks::Leader),
        _ => Err(AppendError::new(
            ErrorCode::InvalidRequiredAcks,
            format!("invalid acks = {acks}; expected -1, 0 or 1"),
        )),
    }
}

fn failed(index: i32, error: AppendError) -> PartitionResponse {
    let record_error = |(batch_index, message)| RecordError { batch_index, message: Some(message) };
    PartitionResponse {
        index,
        error_code: error.code.number(),
        error_message: Some(error.message),
        record_errors: error.records.into_iter().map(record_error).collect(),
        current_leader: current_leader(error.leader),
        ..PartitionResponse::default()
    }
}

pub(super) fn topic_key(by_id: bool, name: Str, topic_id: Uuid) -> TopicKey {
    if by_id { TopicKey::Id(topic_id) } else { TopicKey::Name(name) }
}

/// The `name` and `topic_id` fields of a Produce or Fetch response. Each API version encodes only one of them.
pub(super) fn topic_fields(key: TopicKey) -> (Str, Uuid) {
    match key {
        TopicKey::Name(name) => (name, Uuid::nil()),
        TopicKey::Id(id) => (Str::default(), id),
    }
}

pub(super) fn current_leader(leader: Option<CurrentLeader>) -> LeaderIdAndEpoch {
    let CurrentLeader { node, epoch } = leader.unwrap_or(CurrentLeader::UNKNOWN);
    LeaderIdAndEpoch { leader_id: node.0, leader_epoch: epoch.get() }
}

/// Returns the advertised addresses of `nodes` on a listener, for the leader hints sent with NOT_LEADER_OR_FOLLOWER.
pub fn node_endpoints(broker: &Broker, listener: usize, nodes: &BTreeSet<NodeId>) -> Vec<NodeEndpoint> {
    let endpoint = |node_id: NodeId| {
        let BrokerAddress { host, port, rack, .. } = node_address(broker, listener, node_id)?;
        Some(NodeEndpoint { node_id: node_id.0, host, port, rack })
    };
    nodes.iter().copied().filter_map(endpoint).collect()
}
