//! Kafka request handlers, one module per API, and the table that dispatches to them.
//!
//! A handler is an async function from a typed request to a typed response. It never touches the socket, and reports
//! partition failures as error codes in the response. Produce is the exception: the connection drives it directly
//! through `PendingProduce`, to avoid a task per batch.
//!
//! ```text
//! frame -> key, version -> [`APIS`] -> header -> body -> handler -> service -> response -> encoded frame
//! ```

use std::{future::Future, pin::Pin, sync::Arc, time::Duration};

use alluvium_formats::records;
pub use alluvium_protocol::apis::APIS;
use alluvium_protocol::{
    DecodeError, ErrorCode, Piece, Request, RequestHeader, Str,
    apis::{Api, EXTENSIONS},
    decode_counted, decode_request, encode_response,
    header::key_and_version,
    messages::{
        add_offsets_to_txn::AddOffsetsToTxnRequest, add_partitions_to_txn::AddPartitionsToTxnRequest,
        alter_client_quotas::AlterClientQuotasRequest, alter_configs::AlterConfigsRequest,
        alter_partition_reassignments::AlterPartitionReassignmentsRequest,
        alter_replica_log_dirs::AlterReplicaLogDirsRequest,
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
        incremental_alter_configs::IncrementalAlterConfigsRequest, init_producer_id::InitProducerIdRequest,
        join_group::JoinGroupRequest, leave_group::LeaveGroupRequest,
        list_config_resources::ListConfigResourcesRequest, list_groups::ListGroupsRequest,
        list_offsets::ListOffsetsRequest, list_partition_reassignments::ListPartitionReassignmentsRequest,
        list_transactions::ListTransactionsRequest, metadata::MetadataRequest,
        offset_commit::OffsetCommitRequest, offset_delete::OffsetDeleteRequest,
        offset_fetch::OffsetFetchRequest, offset_for_leader_epoch::OffsetForLeaderEpochRequest,
        produce::ProduceRequest, relay_http::RelayHttpRequest, sasl_authenticate::SaslAuthenticateRequest,
        sasl_handshake::SaslHandshakeRequest, share_acknowledge::ShareAcknowledgeRequest,
        share_fetch::ShareFetchRequest, share_group_describe::ShareGroupDescribeRequest,
        share_group_heartbeat::ShareGroupHeartbeatRequest, sync_group::SyncGroupRequest,
        txn_offset_commit::TxnOffsetCommitRequest, unregister_broker::UnregisterBrokerRequest,
        update_features::UpdateFeaturesRequest, write_txn_markers::WriteTxnMarkersRequest,
    },
    primitive::Field,
    repeat_response,
};
use alluvium_service::{
    access::{quotas, quotas::throttle_time_ms},
    broker::Context,
};
use bytes::Bytes;
use log_store::LogSlice;
use replication::CompletionQueue;

use crate::{KafkaBroker, connection::Close, output::EncodedResponse};

mod acls;
mod add_offsets_to_txn;
mod add_partitions_to_txn;
mod alter_client_quotas;
mod alter_configs;
mod alter_partition_reassignments;
mod alter_replica_log_dirs;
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
mod error_response;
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
pub mod produce;
mod relay_http;
mod sasl;
mod share_fetch;
pub(crate) mod share_offsets;
pub mod sync_group;
mod txn_offset_commit;
mod unregister_broker;
mod update_features;
mod write_txn_markers;

use error_response::ErrorResponse;
use produce::PendingProduce;

macro_rules! apis {
    ($($request:ty => $handler:expr;)*) => {
        /// Starts the handler of a request other than Produce. `api` is its index into `names`.
        fn start_task(
            broker: &Arc<KafkaBroker>,
            context: &Context,
            header: RequestHeader,
            body: alluvium_protocol::Reader,
            api: usize,
        ) -> Result<StartedRequest, DecodeError> {
            match header.api_key {
                $(<$request as Request>::KEY => {
                    let (request, decoded_bytes) = decode_counted::<$request>(body)?;

                    let broker = Arc::clone(broker);
                    let context = context.clone();
                    let future = Box::pin(async move {
                        Ok(match Reply::<<$request as Request>::Response>::from($handler(&broker, &context, request).await) {
                            Reply::Typed(response) => finish::<$request>(&context, header.correlation_id, response),
                            Reply::Encoded(frame) => repeat_response(&frame, header.correlation_id).into(),
                        })
                    });
                    Ok(StartedRequest { started: Started::Task { api, future }, decoded_bytes })
                })*
                _ => Err(DecodeError::Malformed("an API without a handler")),
            }
        }

        /// Encodes a response that fails every item of the request with `code`. Returns `None` if the request cannot be
        /// decoded.
        pub fn error_response(frame: Bytes, code: ErrorCode) -> Option<Vec<Piece>> {
            match served(&frame)?.key {
                $(<$request as Request>::KEY => encode_error::<$request>(frame, code),)*
                _ => encode_error::<ProduceRequest>(frame, code),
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
    FetchRequest => fetch::handle;
    ListOffsetsRequest => list_offsets::handle;
    MetadataRequest => metadata::handle;
    OffsetCommitRequest => offset_commit::handle;
    OffsetFetchRequest => offset_fetch::handle;
    FindCoordinatorRequest => find_coordinator::handle;
    JoinGroupRequest => join_group::handle;
    HeartbeatRequest => heartbeat::handle;
    LeaveGroupRequest => leave_group::handle;
    SyncGroupRequest => sync_group::handle;
    DescribeGroupsRequest => describe_groups::handle;
    ListGroupsRequest => list_groups::handle;
    SaslHandshakeRequest => sasl::handshake;
    ApiVersionsRequest => api_versions::handle;
    CreateTopicsRequest => create_topics::handle;
    DeleteTopicsRequest => delete_topics::handle;
    DeleteRecordsRequest => delete_records::handle;
    InitProducerIdRequest => init_producer_id::handle;
    OffsetForLeaderEpochRequest => offset_for_leader_epoch::handle;
    AddPartitionsToTxnRequest => add_partitions_to_txn::handle;
    AddOffsetsToTxnRequest => add_offsets_to_txn::handle;
    EndTxnRequest => end_txn::handle;
    WriteTxnMarkersRequest => write_txn_markers::handle;
    TxnOffsetCommitRequest => txn_offset_commit::handle;
    DescribeAclsRequest => acls::describe;
    CreateAclsRequest => acls::create;
    DeleteAclsRequest => acls::delete;
    DescribeConfigsRequest => describe_configs::handle;
    AlterConfigsRequest => alter_configs::handle;
    AlterReplicaLogDirsRequest => alter_replica_log_dirs::handle;
    DescribeLogDirsRequest => describe_log_dirs::handle;
    SaslAuthenticateRequest => sasl::authenticate;
    CreatePartitionsRequest => create_partitions::handle;
    DeleteGroupsRequest => delete_groups::handle;
    ElectLeadersRequest => elect_leaders::handle;
    IncrementalAlterConfigsRequest => incremental_alter_configs::handle;
    AlterPartitionReassignmentsRequest => alter_partition_reassignments::handle;
    ListPartitionReassignmentsRequest => list_partition_reassignments::handle;
    OffsetDeleteRequest => offset_delete::handle;
    DescribeClientQuotasRequest => describe_client_quotas::handle;
    AlterClientQuotasRequest => alter_client_quotas::handle;
    DescribeUserScramCredentialsRequest => describe_user_scram_credentials::handle;
    AlterUserScramCredentialsRequest => alter_user_scram_credentials::handle;
    DescribeQuorumRequest => describe_quorum::handle;
    UpdateFeaturesRequest => update_features::handle;
    DescribeClusterRequest => describe_cluster::handle;
    DescribeProducersRequest => describe_producers::handle;
    UnregisterBrokerRequest => unregister_broker::handle;
    DescribeTransactionsRequest => describe_transactions::handle;
    ListTransactionsRequest => list_transactions::handle;
    ConsumerGroupHeartbeatRequest => group_heartbeats::consumer;
    ConsumerGroupDescribeRequest => group_descriptions::consumer;
    ListConfigResourcesRequest => list_config_resources::handle;
    DescribeTopicPartitionsRequest => describe_topic_partitions::handle;
    ShareGroupHeartbeatRequest => group_heartbeats::share;
    ShareGroupDescribeRequest => group_descriptions::share;
    ShareFetchRequest => share_fetch::fetch;
    ShareAcknowledgeRequest => share_fetch::acknowledge;
    DescribeShareGroupOffsetsRequest => share_offsets::describe;
    AlterShareGroupOffsetsRequest => share_offsets::alter;
    DeleteShareGroupOffsetsRequest => share_offsets::delete;
    RelayHttpRequest => relay_http::handle;
}

/// A handler's return value.
pub(crate) enum Reply<T> {
    Typed(T),
    /// A cached, already encoded frame. Only used for clients that are subject to neither ACLs nor throttling.
    Encoded(Bytes),
}

impl<T> From<T> for Reply<T> {
    fn from(response: T) -> Self {
        Self::Typed(response)
    }
}

/// Encodes a response. Its throttle time is the handler's or `context.delay`, whichever is longer.
fn finish<R: Request>(context: &Context, correlation_id: i32, mut response: R::Response) -> EncodedResponse {
    let mut delay_ms = throttle_time_ms(context.delay);
    if let Some(field) = response.throttle_time_ms() {
        delay_ms = delay_ms.max(*field);
        *field = delay_ms;
    }

    let pieces = encode_response::<R>(&response, context.version, correlation_id);
    EncodedResponse { pieces, delay: Duration::from_millis(delay_ms.unsigned_abs().into()) }
}

fn encode_error<R: ErrorResponse>(frame: Bytes, code: ErrorCode) -> Option<Vec<Piece>> {
    let (header, body) = RequestHeader::decode(frame, R::FLEXIBLE).ok()?;
    let response = decode_request::<R>(body).ok()?.error_response(code.number());
    Some(encode_response::<R>(&response, header.api_version, header.correlation_id))
}

/// Returns the frame's API, or `None` if its key or version is unsupported.
pub(crate) fn served(frame: &[u8]) -> Option<Api> {
    let (key, version) = key_and_version(frame)?;
    let api = api_at(position(key)?);
    serves_version(&api, version).then_some(api)
}

fn serves_version(api: &Api, version: i16) -> bool {
    (api.served_from..=api.max).contains(&version)
}

/// Concatenates the pieces of a response that contains no records.
pub(crate) fn joined(pieces: Vec<Piece>) -> Bytes {
    let encoded = pieces.into_iter().filter_map(|piece| match piece {
        Piece::Encoded(bytes) => Some(bytes),
        Piece::Slice(_) => None,
    });
    Bytes::from(encoded.collect::<Vec<_>>().concat())
}

/// The result of a request: a response, or the reason to close the connection.
pub type HandlerResult = Result<EncodedResponse, Close>;

/// An in-flight request.
pub enum Started {
    /// A Produce request whose batches have been submitted to their partitions.
    Produce(PendingProduce),
    /// Any other request. The caller must poll its handler future.
    Task {
        /// Index into `names`.
        api: usize,
        future: Pin<Box<dyn Future<Output = HandlerResult> + Send>>,
    },
}

/// A request that has just started, with the memory that its caller must charge for it.
pub struct StartedRequest {
    pub started: Started,
    /// The memory that the request holds besides its frame.
    pub decoded_bytes: usize,
}

/// Whether a frame is a Produce request.
pub fn is_produce(frame: &[u8]) -> bool {
    key_and_version(frame).is_some_and(|(key, _)| key == ProduceRequest::KEY)
}

/// Whether a frame is a Metadata or FindCoordinator request.
pub fn is_lookup(frame: &[u8]) -> bool {
    key_and_version(frame)
        .is_some_and(|(key, _)| key == MetadataRequest::KEY || key == FindCoordinatorRequest::KEY)
}

/// In debug builds, a request with this client ID panics, so that tests can check that the panic is contained.
#[cfg(debug_assertions)]
pub const PANIC_CLIENT_ID: &str = "alluvium-test-panic";

/// Whether the API's handler drops the request buffer before it starts waiting. If so, the request's memory reservation
/// can be released early. This matters because a rebalance can take minutes, and a reservation held that long could
/// keep other requests from being read.
pub fn releases_frame_early(api: usize) -> bool {
    [JoinGroupRequest::KEY, SyncGroupRequest::KEY].contains(&api_at(api).key)
}

/// Whether the API's response can be delayed while waiting for other group members or for new records.
pub fn may_wait(api: usize) -> bool {
    let long_polls = [FetchRequest::KEY, ShareFetchRequest::KEY, RelayHttpRequest::KEY];
    releases_frame_early(api) || long_polls.contains(&api_at(api).key)
}

/// Whether the connection must withhold the API's response if the user was deleted while the request waited. The
/// handler of RelayHttp decides that itself.
pub fn rechecks_user(api: usize) -> bool {
    may_wait(api) && api_at(api).key != RelayHttpRequest::KEY
}

/// The API names, in the order of `APIS` and `EXTENSIONS`.
pub fn names() -> Vec<&'static str> {
    APIS.iter().chain(EXTENSIONS).map(|api| api.name).collect()
}

/// Handles a request forwarded by another node and returns the complete response frame, or empty bytes if there is no
/// response.
pub(crate) async fn handle_frame(broker: Arc<KafkaBroker>, mut context: Context, frame: Bytes) -> Bytes {
    if broker.has_deleted(&context) {
        return error_response(frame, ErrorCode::ClusterAuthorizationFailed).map(joined).unwrap_or_default();
    }

    let completions = Arc::default();
    let request = start(&broker, &mut context, frame, 0, &completions);
    let decoded_bytes = request.as_ref().map_or(0, |request| request.decoded_bytes);
    let _decoded_memory = broker.budget.charge(decoded_bytes);
    let response = match request.map(|request| request.started) {
        Ok(Started::Task { future, .. }) => future.await.ok(),
        Ok(Started::Produce(mut produce)) => {
            produce.complete(&completions).await;
            produce.into_response(&broker).ok().flatten()
        }
        Err(_) => None,
    };

    let pieces = response.map(|response| response.pieces).unwrap_or_default();
    if pieces.iter().all(|piece| matches!(piece, Piece::Encoded(_))) {
        return joined(pieces);
    }
    join_with_records(&broker, EncodedResponse::from(pieces)).await
}

/// Copies a response that contains records into one buffer, which is charged to the memory budget. The records may have
/// to be read from disk. Returns empty bytes on failure.
async fn join_with_records(broker: &KafkaBroker, response: EncodedResponse) -> Bytes {
    let Ok(memory) = broker.budget.reserve(response.size()).await else { return Bytes::new() };

    let to_slice = |piece| match piece {
        Piece::Encoded(bytes) => LogSlice::Bytes(bytes),
        Piece::Slice(slice) => slice,
    };
    let slices: Vec<_> = response.pieces.into_iter().map(to_slice).collect();
    tokio::task::spawn_blocking(move || memory.attach(records::joined(&slices).unwrap_or_default()))
        .await
        .unwrap_or_default()
}

/// The index of an API in `names`.
fn position(key: i16) -> Option<usize> {
    APIS.iter().chain(EXTENSIONS).position(|api| api.key == key)
}

fn api_at(position: usize) -> Api {
    APIS.get(position).copied().unwrap_or_else(|| EXTENSIONS[position - APIS.len()])
}

/// Decodes a frame and starts handling the request. For Produce, append results arrive in the `completions` queue,
/// tagged with the request's sequence number on the connection (`number`).
///
/// # Errors
/// The reason why the connection must be closed.
pub fn start(
    broker: &Arc<KafkaBroker>,
    context: &mut Context,
    frame: Bytes,
    number: u64,
    completions: &Arc<CompletionQueue>,
) -> Result<StartedRequest, Close> {
    let Some((key, version)) = key_and_version(&frame) else {
        let reason = format!("a frame of {} bytes", frame.len());
        return Err(Close::Malformed { api: "request header", version: -1, reason });
    };

    let unsupported =
        |name: &'static str, client_id: String| Close::Unsupported { api: name, key, version, client_id };
    let Some(api) = position(key) else {
        return Err(unsupported("unknown", client_of(&frame, context)));
    };
    let row = api_at(api);
    if !serves_version(&row, version) {
        // A client learns the supported versions from ApiVersions, so that request is answered whatever its version.
        if key == ApiVersionsRequest::KEY
            && let Some(correlation_id) = correlation_id(&frame)
        {
            let pieces =
                encode_response::<ApiVersionsRequest>(&api_versions::unsupported(), 0, correlation_id);
            let future = Box::pin(std::future::ready(Ok(pieces.into())));
            return Ok(StartedRequest { started: Started::Task { api, future }, decoded_bytes: 0 });
        }
        return Err(unsupported(row.name, client_of(&frame, context)));
    }

    let malformed =
        |error: DecodeError| Close::Malformed { api: row.name, version, reason: error.to_string() };
    context.api = row.name;
    context.version = version;
    context.frame_bytes = frame.len();
    let (header, body) = RequestHeader::decode(frame, flexible_from(key)).map_err(malformed)?;
    if context.client_id != header.client_id {
        // Copy the client ID: it lives as long as the connection, and a slice would keep the whole request buffer
        // alive.
        context.client_id = Str::from(&*header.client_id);
        describe_connection(context);
    }
    #[cfg(debug_assertions)]
    assert!(&*context.client_id != PANIC_CLIENT_ID, "test panic requested by a client");

    quotas::charge_time(broker, context);
    if key == ProduceRequest::KEY {
        let request: ProduceRequest = decode_request(body).map_err(malformed)?;
        let produce = produce::start(broker, context, header.correlation_id, request, number, completions);
        let decoded_bytes = produce.memory();
        let started = Started::Produce(PendingProduce { api, ..produce });
        return Ok(StartedRequest { started, decoded_bytes });
    }

    if key == ApiVersionsRequest::KEY {
        context.software = software(&body);
        describe_connection(context);
    }
    start_task(broker, context, header, body, api).map_err(malformed)
}

/// Reads the correlation ID, which follows the API key and version, without decoding the header.
fn correlation_id(frame: &[u8]) -> Option<i32> {
    let bytes = frame.get(4..8)?.try_into().ok()?;
    Some(i32::from_be_bytes(bytes))
}

pub(crate) fn describe_connection(context: &Context) {
    context.connection.describe("kafka", &context.client_id, &context.software);
}

/// Extracts the client software name and version from an ApiVersions request, for logging. Long ones are cut, because
/// the connection keeps them.
fn software(body: &alluvium_protocol::Reader) -> Str {
    let request: Result<ApiVersionsRequest, _> = decode_request(body.clone());
    match request {
        Ok(request) if !request.client_software_name.is_empty() => Str::from(format!(
            "{:.256} {:.256}",
            &*request.client_software_name, &*request.client_software_version
        )),
        _ => Str::default(),
    }
}

/// Extracts the client ID from a request with an unsupported API or version. This works because all header versions so
/// far start with the same fields.
fn client_of(frame: &Bytes, context: &Context) -> String {
    let name = RequestHeader::decode(frame.clone(), i16::MAX)
        .map(|(header, _)| header.client_id)
        .unwrap_or_default();
    let name =
        if context.software.is_empty() { name.to_string() } else { format!("{name} ({})", context.software) };

    // Escape the name, because a line break in it could forge a log line.
    format!("{name:.512}").escape_debug().to_string()
}

/// Renders `APIS` as the Markdown table in `deploy/manual/reference/kafka.md`.
pub fn table() -> String {
    let mut text = String::from("| key | API | versions |\n| --- | --- | --- |\n");
    for api in APIS {
        let advertised = if api.served_from == api.min {
            String::new()
        } else {
            format!(" (advertised as {} to {}, which old librdkafka needs)", api.min, api.max)
        };
        let versions = if api.served_from == api.max {
            api.max.to_string()
        } else {
            format!("{} to {}", api.served_from, api.max)
        };
        text.push_str(&format!("| {} | {} | {versions}{advertised} |\n", api.key, api.name));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_shows_the_table() {
        let page = include_str!("../../../../deploy/manual/reference/kafka.md");
        assert!(page.contains(&table()), "manual/reference/kafka.md lacks this table:\n{}", table());
    }

    #[test]
    fn every_api_is_listed_once() {
        for (index, api) in APIS.iter().enumerate() {
            assert!(api.min <= api.served_from && api.served_from <= api.max, "{api:?}");
            assert_eq!(position(api.key), Some(index), "{api:?}");
        }
    }
}
