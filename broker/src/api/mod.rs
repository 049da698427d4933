//! The requests that the broker answers: one file per API, and here the table that leads to them.
//!
//! A handler is one async function from a typed request to a typed response. It never sees the socket; a partition
//! that fails is a code in the response. Only Produce is no async function: the connection itself submits and answers it
//! (`produce/pending.rs`), so that a batch costs no task.
//!
//! ```text
//! frame -> key, version -> [`APIS`] -> header -> body -> permissions -> handler -> response -> pieces
//! ```

use std::{future::Future, pin::Pin, sync::Arc, time::Duration};

use bytes::Bytes;
use log_store::LogSlice;
use replication::{ClientHandler, CompletionQueue};

use crate::{
    broker::{Broker, Context},
    connection::Close,
    elsewhere::{context_of, pass_on},
    output::Answer,
    protocol::{
        DecodeError, ErrorCode, Piece, Request, RequestHeader, Str, decode_request, encode_response,
        header::key_and_version,
        messages::{
            add_offsets_to_txn::AddOffsetsToTxnRequest, add_partitions_to_txn::AddPartitionsToTxnRequest,
            alter_client_quotas::AlterClientQuotasRequest, alter_configs::AlterConfigsRequest,
            alter_partition_reassignments::AlterPartitionReassignmentsRequest,
            alter_share_group_offsets::AlterShareGroupOffsetsRequest,
            alter_user_scram_credentials::AlterUserScramCredentialsRequest, api_versions::ApiVersionsRequest,
            consumer_group_describe::ConsumerGroupDescribeRequest,
            consumer_group_heartbeat::ConsumerGroupHeartbeatRequest, create_acls::CreateAclsRequest,
            create_partitions::CreatePartitionsRequest, create_topics::CreateTopicsRequest,
            delete_acls::DeleteAclsRequest, delete_groups::DeleteGroupsRequest,
            delete_records::DeleteRecordsRequest, delete_share_group_offsets::DeleteShareGroupOffsetsRequest,
            delete_topics::DeleteTopicsRequest, describe_acls::DescribeAclsRequest,
            describe_client_quotas::DescribeClientQuotasRequest, describe_cluster::DescribeClusterRequest,
            describe_configs::DescribeConfigsRequest, describe_groups::DescribeGroupsRequest,
            describe_log_dirs::DescribeLogDirsRequest, describe_producers::DescribeProducersRequest,
            describe_quorum::DescribeQuorumRequest,
            describe_share_group_offsets::DescribeShareGroupOffsetsRequest,
            describe_topic_partitions::DescribeTopicPartitionsRequest,
            describe_transactions::DescribeTransactionsRequest,
            describe_user_scram_credentials::DescribeUserScramCredentialsRequest,
            elect_leaders::ElectLeadersRequest, end_txn::EndTxnRequest, fetch::FetchRequest,
            find_coordinator::FindCoordinatorRequest, heartbeat::HeartbeatRequest,
            incremental_alter_configs::IncrementalAlterConfigsRequest,
            init_producer_id::InitProducerIdRequest, join_group::JoinGroupRequest,
            leave_group::LeaveGroupRequest, list_config_resources::ListConfigResourcesRequest,
            list_groups::ListGroupsRequest, list_offsets::ListOffsetsRequest,
            list_partition_reassignments::ListPartitionReassignmentsRequest,
            list_transactions::ListTransactionsRequest, metadata::MetadataRequest,
            offset_commit::OffsetCommitRequest, offset_delete::OffsetDeleteRequest,
            offset_fetch::OffsetFetchRequest, offset_for_leader_epoch::OffsetForLeaderEpochRequest,
            produce::ProduceRequest, sasl_authenticate::SaslAuthenticateRequest,
            sasl_handshake::SaslHandshakeRequest, share_acknowledge::ShareAcknowledgeRequest,
            share_fetch::ShareFetchRequest, share_group_describe::ShareGroupDescribeRequest,
            share_group_heartbeat::ShareGroupHeartbeatRequest, sync_group::SyncGroupRequest,
            txn_offset_commit::TxnOffsetCommitRequest, unregister_broker::UnregisterBrokerRequest,
            update_features::UpdateFeaturesRequest, write_txn_markers::WriteTxnMarkersRequest,
        },
        primitive::Field,
        repeat_response,
    },
    queues, records,
    security::quotas::{self, throttle_time_ms},
};

pub(crate) mod acls;
mod add_offsets_to_txn;
mod add_partitions_to_txn;
mod alter_client_quotas;
mod alter_configs;
mod alter_partition_reassignments;
mod alter_user_scram_credentials;
pub mod api_versions;
mod create_partitions;
mod create_topics;
pub mod delete_groups;
mod delete_records;
mod delete_topics;
mod describe_client_quotas;
mod describe_cluster;
mod describe_configs;
pub mod describe_groups;
mod describe_log_dirs;
mod describe_producers;
mod describe_quorum;
mod describe_topic_partitions;
mod describe_transactions;
mod describe_user_scram_credentials;
mod elect_leaders;
mod end_txn;
pub mod fetch;
pub mod find_coordinator;
mod group_descriptions;
mod group_heartbeats;
pub mod heartbeat;
mod incremental_alter_configs;
pub mod init_producer_id;
pub mod join_group;
pub mod leave_group;
mod list_config_resources;
pub mod list_groups;
pub mod list_offsets;
mod list_partition_reassignments;
mod list_transactions;
pub(crate) mod metadata;
pub mod offset_commit;
pub mod offset_delete;
pub mod offset_fetch;
pub mod offset_for_leader_epoch;
mod permissions;
pub mod produce;
mod sasl;
mod share_fetch;
pub(crate) mod share_offsets;
pub mod sync_group;
mod txn_offset_commit;
mod unregister_broker;
mod update_features;
mod write_txn_markers;

pub(crate) use permissions::Asker;
use permissions::Guarded;
use produce::PendingProduce;

/// An API that is served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Api {
    /// Kafka's name.
    pub name: &'static str,
    /// Its number.
    pub key: i16,
    /// Lowest version announced to clients.
    pub min: i16,
    /// Highest version.
    pub max: i16,
    /// Lowest version that is really served: Produce announces 0 for the sake of old librdkafka (KAFKA-18659).
    pub served_from: i16,
}

macro_rules! apis {
    ($($name:literal $request:ty, $min:literal..=$max:literal, $handler:expr;)*) => {
        /// Every API that is served, by key; ApiVersions announces this table, and `broker/README.md` shows it.
        pub const APIS: &[Api] = &[
            Api {
                name: "Produce",
                key: ProduceRequest::KEY,
                min: 0,
                max: 13,
                served_from: 3,
            },
            $(Api {
                name: $name,
                key: <$request as Request>::KEY,
                min: $min,
                max: $max,
                served_from: $min,
            },)*
        ];

        /// Starts the handler of a request other than Produce.
        fn start_task(
            broker: &Arc<Broker>,
            context: &Context,
            header: RequestHeader,
            body: crate::protocol::Reader,
        ) -> Result<Pin<Box<dyn Future<Output = Handled> + Send>>, DecodeError> {
            match header.api_key {
                $(<$request as Request>::KEY => {
                    let request: $request = decode_request(body)?;
                    let (broker, context) = (Arc::clone(broker), context.clone());
                    Ok(Box::pin(async move {
                        let handler = |request| $handler(&broker, &context, request);
                        Ok(answer(&broker, &context, header.correlation_id, request, handler).await)
                    }))
                })*
                _ => Err(DecodeError::Malformed("an API without a handler")),
            }
        }

        /// The answer in which every part of a request has this error; none if the request cannot be read.
        pub(crate) fn refusal(frame: Bytes, code: ErrorCode) -> Option<Vec<Piece>> {
            match served(&frame)?.key {
                $(<$request as Request>::KEY => refusal_of::<$request>(frame, code),)*
                _ => refusal_of::<ProduceRequest>(frame, code),
            }
        }

        fn flexible_from(key: i16) -> i16 {
            match key {
                $(<$request as Request>::KEY => <$request as Request>::FLEXIBLE,)*
                _ => ProduceRequest::FLEXIBLE,
            }
        }
    };
}

apis! {
    "Fetch" FetchRequest, 4..=17, fetch::handle;
    "ListOffsets" ListOffsetsRequest, 1..=10, list_offsets::handle;
    "Metadata" MetadataRequest, 0..=13, metadata::handle;
    "OffsetCommit" OffsetCommitRequest, 2..=9, offset_commit::handle;
    "OffsetFetch" OffsetFetchRequest, 1..=9, offset_fetch::handle;
    "FindCoordinator" FindCoordinatorRequest, 0..=5, find_coordinator::handle;
    "JoinGroup" JoinGroupRequest, 0..=9, join_group::handle;
    "Heartbeat" HeartbeatRequest, 0..=4, heartbeat::handle;
    "LeaveGroup" LeaveGroupRequest, 0..=5, leave_group::handle;
    "SyncGroup" SyncGroupRequest, 0..=5, sync_group::handle;
    "DescribeGroups" DescribeGroupsRequest, 0..=6, describe_groups::handle;
    "ListGroups" ListGroupsRequest, 0..=5, list_groups::handle;
    "SaslHandshake" SaslHandshakeRequest, 0..=1, sasl::handshake;
    "ApiVersions" ApiVersionsRequest, 0..=4, api_versions::handle;
    "CreateTopics" CreateTopicsRequest, 0..=7, create_topics::handle;
    "DeleteTopics" DeleteTopicsRequest, 0..=6, delete_topics::handle;
    "DeleteRecords" DeleteRecordsRequest, 0..=2, delete_records::handle;
    "InitProducerId" InitProducerIdRequest, 0..=5, init_producer_id::handle;
    "OffsetForLeaderEpoch" OffsetForLeaderEpochRequest, 2..=4, offset_for_leader_epoch::handle;
    "AddPartitionsToTxn" AddPartitionsToTxnRequest, 0..=5, add_partitions_to_txn::handle;
    "AddOffsetsToTxn" AddOffsetsToTxnRequest, 0..=4, add_offsets_to_txn::handle;
    "EndTxn" EndTxnRequest, 0..=5, end_txn::handle;
    "WriteTxnMarkers" WriteTxnMarkersRequest, 1..=2, write_txn_markers::handle;
    "TxnOffsetCommit" TxnOffsetCommitRequest, 0..=5, txn_offset_commit::handle;
    "DescribeAcls" DescribeAclsRequest, 1..=3, acls::describe;
    "CreateAcls" CreateAclsRequest, 1..=3, acls::create;
    "DeleteAcls" DeleteAclsRequest, 1..=3, acls::delete;
    "DescribeConfigs" DescribeConfigsRequest, 0..=4, describe_configs::handle;
    "AlterConfigs" AlterConfigsRequest, 0..=2, alter_configs::handle;
    "DescribeLogDirs" DescribeLogDirsRequest, 1..=4, describe_log_dirs::handle;
    "SaslAuthenticate" SaslAuthenticateRequest, 0..=2, sasl::authenticate;
    "CreatePartitions" CreatePartitionsRequest, 0..=3, create_partitions::handle;
    "DeleteGroups" DeleteGroupsRequest, 0..=2, delete_groups::handle;
    "ElectLeaders" ElectLeadersRequest, 0..=2, elect_leaders::handle;
    "IncrementalAlterConfigs" IncrementalAlterConfigsRequest, 0..=1, incremental_alter_configs::handle;
    "AlterPartitionReassignments" AlterPartitionReassignmentsRequest, 0..=1, alter_partition_reassignments::handle;
    "ListPartitionReassignments" ListPartitionReassignmentsRequest, 0..=0, list_partition_reassignments::handle;
    "OffsetDelete" OffsetDeleteRequest, 0..=0, offset_delete::handle;
    "DescribeClientQuotas" DescribeClientQuotasRequest, 0..=1, describe_client_quotas::handle;
    "AlterClientQuotas" AlterClientQuotasRequest, 0..=1, alter_client_quotas::handle;
    "DescribeUserScramCredentials" DescribeUserScramCredentialsRequest, 0..=0, describe_user_scram_credentials::handle;
    "AlterUserScramCredentials" AlterUserScramCredentialsRequest, 0..=0, alter_user_scram_credentials::handle;
    "DescribeQuorum" DescribeQuorumRequest, 0..=2, describe_quorum::handle;
    "UpdateFeatures" UpdateFeaturesRequest, 0..=2, update_features::handle;
    "DescribeCluster" DescribeClusterRequest, 0..=2, describe_cluster::handle;
    "DescribeProducers" DescribeProducersRequest, 0..=0, describe_producers::handle;
    "UnregisterBroker" UnregisterBrokerRequest, 0..=0, unregister_broker::handle;
    "DescribeTransactions" DescribeTransactionsRequest, 0..=0, describe_transactions::handle;
    "ListTransactions" ListTransactionsRequest, 0..=2, list_transactions::handle;
    "ConsumerGroupHeartbeat" ConsumerGroupHeartbeatRequest, 0..=1, group_heartbeats::consumer;
    "ConsumerGroupDescribe" ConsumerGroupDescribeRequest, 0..=1, group_descriptions::consumer;
    "ListConfigResources" ListConfigResourcesRequest, 0..=1, list_config_resources::handle;
    "DescribeTopicPartitions" DescribeTopicPartitionsRequest, 0..=0, describe_topic_partitions::handle;
    "ShareGroupHeartbeat" ShareGroupHeartbeatRequest, 1..=1, group_heartbeats::share;
    "ShareGroupDescribe" ShareGroupDescribeRequest, 1..=1, group_descriptions::share;
    "ShareFetch" ShareFetchRequest, 1..=2, share_fetch::fetch;
    "ShareAcknowledge" ShareAcknowledgeRequest, 1..=2, share_fetch::acknowledge;
    "DescribeShareGroupOffsets" DescribeShareGroupOffsetsRequest, 0..=1, share_offsets::describe;
    "AlterShareGroupOffsets" AlterShareGroupOffsetsRequest, 0..=0, share_offsets::alter;
    "DeleteShareGroupOffsets" DeleteShareGroupOffsetsRequest, 0..=0, share_offsets::delete;
}

/// What a handler returns.
pub(crate) enum Reply<T> {
    Typed(T),
    /// A frame that was encoded before, for a client without ACLs or delay.
    Encoded(Bytes),
}

impl<T> From<T> for Reply<T> {
    fn from(response: T) -> Self {
        Self::Typed(response)
    }
}

/// Answers a request: checks its permissions, has it handled here or by the broker that decides, and adds the client's delay.
async fn answer<R: Guarded, F: Future<Output: Into<Reply<R::Response>>>>(
    broker: &Broker,
    context: &Context,
    correlation_id: i32,
    mut request: R,
    handler: impl FnOnce(R) -> F,
) -> Answer {
    let asker = Asker::new(broker, context);
    let amend = match request.screen(&asker) {
        Ok(amend) => amend,
        Err(code) => return finish::<R>(context, correlation_id, request.refusal(code.number())),
    };
    let may_pass_on = const { is_decided_by_one(R::KEY) } && !context.is_passed_on;
    let deciding = if may_pass_on { broker.node.deciding().await } else { None };
    let mut response = if may_pass_on
        && deciding.is_none()
        && let Ok(decided) = pass_on(broker, context, &request, DECISION_WAIT).await
    {
        decided
    } else {
        // A request that could not be passed on fails here, with the error that makes clients try again.
        match handler(request).await.into() {
            Reply::Typed(response) => response,
            Reply::Encoded(frame) => return repeat_response(&frame, correlation_id).into(),
        }
    };
    amend(&mut response);
    finish::<R>(context, correlation_id, response)
}

fn finish<R: Request>(context: &Context, correlation_id: i32, mut response: R::Response) -> Answer {
    let mut delay_ms = throttle_time_ms(context.delay);
    if let Some(field) = response.throttle_time_ms() {
        delay_ms = delay_ms.max(*field);
        *field = delay_ms;
    }
    let pieces = encode_response::<R>(&response, context.version, correlation_id);
    Answer { pieces, delay: Duration::from_millis(delay_ms.unsigned_abs().into()) }
}

fn refusal_of<R: Guarded>(frame: Bytes, code: ErrorCode) -> Option<Vec<Piece>> {
    let (header, body) = RequestHeader::decode(frame, R::FLEXIBLE).ok()?;
    let response = decode_request::<R>(body).ok()?.refusal(code.number());
    Some(encode_response::<R>(&response, header.api_version, header.correlation_id))
}

/// The API of a frame, if it is served in that version.
pub(crate) fn served(frame: &[u8]) -> Option<Api> {
    let (key, version) = key_and_version(frame)?;
    Some(APIS[position(key)?]).filter(|api| (api.served_from..=api.max).contains(&version))
}

/// The bytes of an answer without records.
pub(crate) fn joined(pieces: Vec<Piece>) -> Bytes {
    let encoded = pieces.into_iter().filter_map(|piece| match piece {
        Piece::Encoded(bytes) => Some(bytes),
        Piece::Slice(_) => None,
    });
    Bytes::from(encoded.collect::<Vec<_>>().concat())
}

/// The result of a request: an answer, or the reason to close the connection.
pub type Handled = Result<Answer, Close>;

/// A request that was started.
#[expect(
    clippy::large_enum_variant,
    reason = "it is matched at once, and a box would cost each produce an allocation"
)]
pub enum Started {
    /// Its batches are submitted.
    Produce(PendingProduce),
    /// Its handler is to be polled.
    Task {
        /// Position in [`APIS`].
        api: usize,
        /// The handler.
        future: Pin<Box<dyn Future<Output = Handled> + Send>>,
    },
}

/// Whether a frame is a Produce request.
pub fn is_produce(frame: &[u8]) -> bool {
    key_and_version(frame).is_some_and(|(key, _)| key == ProduceRequest::KEY)
}

/// Whether a frame asks for leaders or coordinators.
pub fn is_lookup(frame: &[u8]) -> bool {
    key_and_version(frame)
        .is_some_and(|(key, _)| key == MetadataRequest::KEY || key == FindCoordinatorRequest::KEY)
}

/// In builds for tests, a request with this client id panics, to test what a panic ends.
#[cfg(debug_assertions)]
pub const PANIC_CLIENT_ID: &str = "alluvium-test-panic";

/// Whether an API's handler copies what it needs of the request before it waits, so that the frame's share of the byte budget
/// can be returned: a rebalance may take minutes, and must not keep other requests from being read.
pub fn lets_go_of_frame(api: usize) -> bool {
    [JoinGroupRequest::KEY, SyncGroupRequest::KEY].contains(&APIS[api].key)
}

/// Whether the answer may wait for other clients: for members of a group, or for records.
pub fn may_wait(api: usize) -> bool {
    lets_go_of_frame(api) || [FetchRequest::KEY, ShareFetchRequest::KEY].contains(&APIS[api].key)
}

/// Whether the records in an API's responses are sent from segments, without a copy.
pub(crate) fn sends_from_files(api: usize) -> bool {
    APIS[api].key == FetchRequest::KEY
}

/// The names of [`APIS`], in its order.
pub fn names() -> Vec<&'static str> {
    APIS.iter().map(|api| api.name).collect()
}

/// Requests that change the cluster's metadata, or ask about its leader: one broker handles them, and every other one passes them on.
const fn is_decided_by_one(key: i16) -> bool {
    matches!(
        key,
        AlterClientQuotasRequest::KEY
            | AlterConfigsRequest::KEY
            | AlterPartitionReassignmentsRequest::KEY
            | AlterUserScramCredentialsRequest::KEY
            | CreateAclsRequest::KEY
            | CreatePartitionsRequest::KEY
            | CreateTopicsRequest::KEY
            | DeleteAclsRequest::KEY
            | DeleteTopicsRequest::KEY
            | DescribeQuorumRequest::KEY
            | IncrementalAlterConfigsRequest::KEY
            | UnregisterBrokerRequest::KEY
            | UpdateFeaturesRequest::KEY
    )
}

/// How long a broker looks for the one that decides.
const DECISION_WAIT: Duration = Duration::from_secs(30);

/// Answers requests that other brokers pass on.
pub(crate) fn passed_on(broker: &Arc<Broker>) -> ClientHandler {
    let broker = Arc::downgrade(broker);
    Arc::new(move |frame| {
        let broker = broker.upgrade();
        Box::pin(async move {
            let broker = broker?;
            if let Some((call, user)) = queues::calls::Call::in_frame(&frame) {
                return Some(call.answer(broker, user).await);
            }
            let header = RequestHeader::decode(frame.clone(), i16::MAX).ok();
            let Some(context) = header.and_then(|(header, _)| context_of(&header.client_id)) else {
                return Some(Bytes::new());
            };
            // of all elections, only the unclean ones are forwarded
            let needs_controller = |(key, _)| is_decided_by_one(key) || key == ElectLeadersRequest::KEY;
            let _deciding = match key_and_version(&frame).is_some_and(needs_controller) {
                true => Some(broker.node.deciding().await?),
                false => None,
            };
            Some(answer_whole(Arc::clone(&broker), context, frame).await)
        })
    })
}

/// The whole frame of the answer to a request that did not come over a client's connection; nothing if there is none.
pub(crate) async fn answer_whole(broker: Arc<Broker>, mut context: Context, frame: Bytes) -> Bytes {
    if context.is_deleted(&broker) {
        return refusal(frame, ErrorCode::ClusterAuthorizationFailed).map(joined).unwrap_or_default();
    }
    let completions = Arc::default();
    let answer = match start(&broker, &mut context, frame, 0, &completions) {
        Ok(Started::Task { future, .. }) => future.await.ok(),
        Ok(Started::Produce(mut produce)) => {
            produce.complete(&completions).await;
            produce.into_answer(&broker).ok().flatten()
        }
        Err(_) => None,
    };
    let pieces = answer.map(|answer| answer.pieces).unwrap_or_default();
    if pieces.iter().all(|piece| matches!(piece, Piece::Encoded(_))) {
        return joined(pieces);
    }
    let answer = Answer::from(pieces);
    let Ok(memory) = broker.budget.reserve(answer.memory(false)).await else { return Bytes::new() };
    let pieces = answer.pieces;
    let slice = |piece| match piece {
        Piece::Encoded(bytes) => LogSlice::Bytes(bytes),
        Piece::Slice(slice) => slice,
    };
    let slices: Vec<_> = pieces.into_iter().map(slice).collect();
    tokio::task::spawn_blocking(move || memory.attach(records::joined(&slices).unwrap_or_default()))
        .await
        .unwrap_or_default()
}

/// The position in [`APIS`] of an API.
fn position(key: i16) -> Option<usize> {
    APIS.iter().position(|api| api.key == key)
}

/// Starts the request in a frame. `number` identifies a produce in its completions.
///
/// # Errors
/// Why the connection has to be closed.
pub fn start(
    broker: &Arc<Broker>,
    context: &mut Context,
    frame: Bytes,
    number: u64,
    completions: &Arc<CompletionQueue>,
) -> Result<Started, Close> {
    let Some((key, version)) = key_and_version(&frame) else {
        let reason = format!("a frame of {} bytes", frame.len());
        return Err(Close::Malformed { api: "request header", version: -1, reason });
    };
    let unsupported =
        |name: &'static str, client_id: String| Close::Unsupported { api: name, key, version, client_id };
    let Some(api) = position(key) else {
        return Err(unsupported("unknown", client_of(&frame, context)));
    };
    let row = APIS[api];
    let correlation_id = frame.get(4..8).and_then(|bytes| bytes.try_into().ok()).map(i32::from_be_bytes);
    if key == ApiVersionsRequest::KEY
        && !(row.served_from..=row.max).contains(&version)
        && let Some(correlation_id) = correlation_id
    {
        let pieces = encode_response::<ApiVersionsRequest>(&api_versions::unsupported(), 0, correlation_id);
        return Ok(Started::Task { api, future: Box::pin(std::future::ready(Ok(pieces.into()))) });
    }
    if version < row.served_from || version > row.max {
        return Err(unsupported(row.name, client_of(&frame, context)));
    }
    let malformed =
        |error: DecodeError| Close::Malformed { api: row.name, version, reason: error.to_string() };
    context.api = row.name;
    context.version = version;
    context.frame_bytes = frame.len();
    let (header, body) = RequestHeader::decode(frame, flexible_from(key)).map_err(malformed)?;
    if context.client_id != header.client_id {
        // A copy: the connection keeps it, and a slice would keep the whole buffer that the frame came in.
        context.client_id = Str::from(&*header.client_id);
    }
    #[cfg(debug_assertions)]
    assert!(&*context.client_id != PANIC_CLIENT_ID, "a client asked for it");
    quotas::charge_time(broker, context);
    if key == ProduceRequest::KEY {
        let request: ProduceRequest = decode_request(body).map_err(malformed)?;
        let produce = produce::start(broker, context, header.correlation_id, request, number, completions)?;
        return Ok(Started::Produce(PendingProduce { api, ..produce }));
    }
    if key == ApiVersionsRequest::KEY {
        context.software = software(&body);
    }
    let future = start_task(broker, context, header, body).map_err(malformed)?;
    Ok(Started::Task { api, future })
}

/// What an ApiVersions request says of the client's software, for the log.
fn software(body: &crate::protocol::Reader) -> Str {
    let request: Result<ApiVersionsRequest, _> = decode_request(body.clone());
    match request {
        Ok(request) if !request.client_software_name.is_empty() => {
            Str::from(format!("{} {}", request.client_software_name, request.client_software_version))
        }
        _ => Str::default(),
    }
}

/// The client's name in a frame of unknown version: all headers so far begin alike.
fn client_of(frame: &Bytes, context: &Context) -> String {
    let name = RequestHeader::decode(frame.clone(), i16::MAX)
        .map(|(header, _)| header.client_id)
        .unwrap_or_default();
    let name =
        if context.software.is_empty() { name.to_string() } else { format!("{name} ({})", context.software) };
    // It goes into the log, where a line break would begin a forged line.
    format!("{name:.512}").escape_debug().to_string()
}

/// The table of [`APIS`] as `broker/README.md` shows it.
pub fn table() -> String {
    let mut text = String::from("| key | API | versions |\n| --- | --- | --- |\n");
    for api in APIS {
        let told = match api.served_from == api.min {
            true => String::new(),
            false => format!(" (told as {} to {} for the sake of old librdkafka)", api.min, api.max),
        };
        let versions = match api.served_from == api.max {
            true => api.max.to_string(),
            false => format!("{} to {}", api.served_from, api.max),
        };
        text.push_str(&format!("| {} | {} | {versions}{told} |\n", api.key, api.name));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readme_shows_the_table() {
        let readme = include_str!("../../README.md");
        assert!(readme.contains(&table()), "broker/README.md lacks this table:\n{}", table());
    }

    #[test]
    fn every_api_stands_in_the_table_once() {
        for (index, api) in APIS.iter().enumerate() {
            assert!(api.min <= api.served_from && api.served_from <= api.max, "{api:?}");
            assert_eq!(position(api.key), Some(index), "{api:?}");
        }
    }
}
