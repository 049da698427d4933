use std::{net::SocketAddr, time::Instant};

use bytes::{Bytes, BytesMut};
use consumer_groups::request::{OffsetCommit, PartitionCommit};
use log_store::{LogSlice, disk::RealDisk};
use replication::metadata::Configs;

use super::*;
use alluvium_kafka::api;
use alluvium_kafka::api::Started;
use crate::broker::Context;
use crate::config::Sources;
use alluvium_http::admin::Admin;
use crate::limits::Limits;
use crate::metrics;
use crate::metrics::Metrics;
use alluvium_protocol::Piece;
use alluvium_protocol::messages::delete_groups::DeleteGroupsRequest;
use alluvium_protocol::messages::delete_topics::DeleteTopicsRequest;
use alluvium_protocol::messages::describe_groups::DescribeGroupsRequest;
use alluvium_protocol::messages::heartbeat::HeartbeatRequest;
use alluvium_protocol::messages::join_group::JoinGroupRequest;
use alluvium_protocol::messages::join_group::JoinGroupRequestProtocol;
use alluvium_protocol::messages::leave_group::LeaveGroupRequest;
use alluvium_protocol::messages::leave_group::MemberIdentity;
use alluvium_protocol::messages::list_groups::ListGroupsRequest;
use alluvium_protocol::messages::offset_commit::OffsetCommitRequest;
use alluvium_protocol::messages::offset_commit::OffsetCommitRequestPartition;
use alluvium_protocol::messages::offset_commit::OffsetCommitRequestTopic;
use alluvium_protocol::messages::offset_fetch::OffsetFetchRequest;
use alluvium_protocol::messages::offset_fetch::OffsetFetchRequestGroup;
use alluvium_protocol::messages::sync_group::SyncGroupRequest;
use alluvium_top::server;
use crate::stopping::Stopping;
use crate::topics;

/// Runs a test against a fresh broker on a single thread, so spawned tasks run only when the test awaits. The first
/// argument is how long requests wait for a coordinator to load.
fn with_broker(patience: Duration, test: impl AsyncFnOnce(&Arc<Broker>)) {
    let data = tempfile::tempdir().expect("a data directory");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let mut config = Config::load(&Sources::default()).expect("the defaults");
        config.data_dir = data.path().to_owned();
        config.wal_file_bytes = 4 << 20;
        let (clock, limits) = (Clock::system(), Limits::raise());
        let fsync_seconds = metrics::fsync_seconds().expect("a histogram");
        let options = server::node_options(
            &config,
            Arc::new(RealDisk),
            &clock,
            &[],
            &Admin::new(clock.clone()),
            &limits,
            fsync_seconds.clone(),
        );
        let node = Node::start(options).await.expect("a node");
        let stopping = Arc::new(Stopping::default());
        let metrics = Metrics::new(&api::names(), fsync_seconds).expect("metrics");
        let mut broker = Broker::new(config, clock, node, Vec::new(), limits, stopping, metrics);
        broker.groups.patience = patience;
        let broker = Arc::new(broker);
        test(&broker).await;
        broker.node.shutdown().await;
    });
}

/// Polls until the condition is true.
async fn until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let end = Instant::now() + Duration::from_secs(60);
    while !condition().await {
        assert!(Instant::now() < end, "a minute went by without {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Sends a request through the API dispatcher, as a connection would.
async fn call<R: alluvium_protocol::Request>(broker: &Arc<Broker>, request: &R, version: i16) -> R::Response {
    let frame = alluvium_protocol::encode_request(request, version, 1, &"test".into());
    let frame = Bytes::copy_from_slice(&frame[4..]);
    let mut context = Context::new(SocketAddr::from(([127, 0, 0, 1], 1)), 0);
    let started = api::start(broker, &mut context, frame, 0, &Arc::default());
    let Ok(Started::Task { future, .. }) = started else { panic!("a task") };
    let Ok(answer) = future.await else { panic!("an answer") };
    let mut bytes = BytesMut::new();
    for piece in answer.pieces {
        match piece {
            Piece::Encoded(piece) | Piece::Slice(LogSlice::Bytes(piece)) => bytes.extend_from_slice(&piece),
            Piece::Slice(file) => panic!("{file:?}"),
        }
    }
    alluvium_protocol::decode_response::<R>(bytes.split_off(4).freeze(), version).expect("an answer").1
}

/// Commits an offset for partition 0 of topic `t` in the empty group `g`, and returns the error code.
async fn commit(broker: &Arc<Broker>, committed_offset: i64) -> i16 {
    let request = OffsetCommitRequest {
        group_id: "g".into(),
        generation_id_or_member_epoch: -1,
        topics: vec![OffsetCommitRequestTopic {
            name: "t".into(),
            partitions: vec![OffsetCommitRequestPartition { committed_offset, ..Default::default() }],
        }],
        ..Default::default()
    };
    call(broker, &request, 8).await.topics[0].partitions[0].error_code
}

/// Builds the state machine request equivalent to `commit`, with the given topic ID.
fn committing(topic_id: Uuid, offset: i64) -> OffsetCommit {
    let offset = PartitionCommit {
        topic: "t".into(),
        topic_id,
        partition: 0,
        offset,
        leader_epoch: -1,
        metadata: "".into(),
    };
    OffsetCommit {
        group_id: "g".into(),
        member_id: "".into(),
        instance_id: None,
        generation: -1,
        knows_group_not_found: true,
        retention_ms: None,
        offsets: vec![offset],
    }
}

/// Fetches all committed offsets of group `g`. Returns the error code and the first offset.
async fn fetch(broker: &Arc<Broker>) -> (i16, Option<i64>) {
    let request = OffsetFetchRequest { group_id: "g".into(), topics: None, ..Default::default() };
    let fetched = call(broker, &request, 7).await;
    (fetched.error_code, fetched.topics.first().map(|topic| topic.partitions[0].committed_offset))
}

/// Calls every group API for group `g`, and returns (API name, error code) pairs.
async fn codes(broker: &Arc<Broker>) -> Vec<(&'static str, i16)> {
    let g = || alluvium_protocol::Str::from("g");
    let protocol = JoinGroupRequestProtocol { name: "p".into(), ..Default::default() };
    let join = JoinGroupRequest {
        group_id: g(),
        session_timeout_ms: 30_000,
        rebalance_timeout_ms: 30_000,
        protocol_type: "consumer".into(),
        protocols: vec![protocol],
        ..Default::default()
    };
    let sync = SyncGroupRequest { group_id: g(), member_id: "m".into(), ..Default::default() };
    let beat = HeartbeatRequest { group_id: g(), member_id: "m".into(), ..Default::default() };
    let leaving = MemberIdentity { member_id: "m".into(), ..Default::default() };
    let leave = LeaveGroupRequest { group_id: g(), members: vec![leaving], ..Default::default() };
    let asked = OffsetFetchRequestGroup { group_id: g(), topics: None, ..Default::default() };
    let fetch_many = OffsetFetchRequest { groups: vec![asked], ..Default::default() };
    let describe = DescribeGroupsRequest { groups: vec![g()], ..Default::default() };
    let delete = DeleteGroupsRequest { groups_names: vec![g()] };
    vec![
        ("join", call(broker, &join, 9).await.error_code),
        ("sync", call(broker, &sync, 5).await.error_code),
        ("heartbeat", call(broker, &beat, 4).await.error_code),
        ("leave", call(broker, &leave, 5).await.error_code),
        ("commit", commit(broker, 0).await),
        ("fetch", fetch(broker).await.0),
        ("fetch of many", call(broker, &fetch_many, 8).await.groups[0].error_code),
        ("describe", call(broker, &describe, 5).await.groups[0].error_code),
        ("delete", call(broker, &delete, 2).await.results[0].error_code),
        ("list", call(broker, &ListGroupsRequest::default(), 4).await.error_code),
    ]
}

/// The error codes for requests that are invalid regardless of the group's state.
async fn codes_of_wrong_requests(broker: &Arc<Broker>) -> [i16; 5] {
    let nameless = JoinGroupRequest { session_timeout_ms: 30_000, ..Default::default() };
    let impatient = JoinGroupRequest { group_id: "g".into(), session_timeout_ms: 1, ..Default::default() };
    let sync = SyncGroupRequest { member_id: "m".into(), ..Default::default() };
    let beat = HeartbeatRequest { member_id: "m".into(), ..Default::default() };
    let leaving = MemberIdentity { member_id: "m".into(), ..Default::default() };
    let leave = LeaveGroupRequest { members: vec![leaving], ..Default::default() };
    [
        call(broker, &nameless, 9).await.error_code,
        call(broker, &impatient, 9).await.error_code,
        call(broker, &sync, 5).await.error_code,
        call(broker, &beat, 4).await.error_code,
        call(broker, &leave, 5).await.error_code,
    ]
}

/// The error codes that `codes` returns once the coordinator is loaded.
const SERVED: [i16; 10] = [79, 25, 25, 0, 0, 0, 0, 0, 0, 0];

/// Without an offsets topic, requests fail with NOT_COORDINATOR. During loading they fail with
/// COORDINATOR_LOAD_IN_PROGRESS, except heartbeats, which succeed so that members keep consuming. Invalid requests are
/// rejected in every state.
///
/// Proves: G15.
#[test]
fn a_loading_coordinator_reports_load_in_progress() {
    with_broker(Duration::ZERO, async |broker| {
        topics::create_with_defaults(broker, "t").await.expect("a topic");
        const WRONG: [i16; 5] = [24, 26, 24, 24, 24];
        assert_eq!(codes_of_wrong_requests(broker).await, WRONG);
        for (api, code) in codes(broker).await {
            let expected = match api {
                // Without the offsets topic, no group exists.
                "describe" | "list" => 0,
                "delete" => 69,
                _ => 16,
            };
            assert_eq!(code, expected, "{api}, without the offsets topic");
        }
        topics::create_with_defaults(broker, CONSUMER_OFFSETS).await.expect("the offsets topic");
        // Force a loaded coordinator to reload. The reload starts after a delay.
        let host = broker.groups.coordinators.of(broker, "g").expect("the coordinator");
        host.wait_until_loaded(PATIENCE).await;
        host.end();
        for (api, code) in codes(broker).await {
            assert_eq!(code, if api == "heartbeat" { 0 } else { 14 }, "{api}, while it loads");
        }
        assert_eq!(codes_of_wrong_requests(broker).await, WRONG);
        until("coordinators", async || codes(broker).await.iter().all(|(_, code)| *code != 14)).await;
        let served = codes(broker).await;
        assert_eq!(served.iter().map(|(_, code)| *code).collect::<Vec<_>>(), SERVED, "{served:?}");
        assert_eq!(codes_of_wrong_requests(broker).await, WRONG);
    });
}

/// A request to a coordinator that has just started loading succeeds without a retry.
#[test]
fn requests_wait_for_a_load() {
    with_broker(PATIENCE, async |broker| {
        topics::create_with_defaults(broker, "t").await.expect("a topic");
        topics::create_with_defaults(broker, CONSUMER_OFFSETS).await.expect("the offsets topic");
        let served = codes(broker).await;
        assert_eq!(served.iter().map(|(_, code)| *code).collect::<Vec<_>>(), SERVED, "{served:?}");
    });
}

/// The maximum group record size follows the offsets topic's configuration, including dynamic changes.
#[test]
fn record_limit_follows_max_message_bytes() {
    with_broker(PATIENCE, async |broker| {
        let topic = topics::create_with_defaults(broker, CONSUMER_OFFSETS).await.expect("the offsets topic");
        let host = broker.groups.coordinators.of(broker, "g").expect("the coordinator");
        host.wait_until_loaded(PATIENCE).await;
        let limit = || {
            let mut limit = 0;
            host.read(|groups| limit = groups.max_record_bytes());
            limit
        };
        let set = |name: &str, value: &str| {
            let changed = (name.to_owned(), value.to_owned());
            move |configs: &Configs| {
                let mut configs = configs.clone();
                configs.extend([changed]);
                Ok::<_, MetadataError>(configs)
            }
        };
        assert_eq!(limit(), (1 << 20) + 12 - RECORD_OVERHEAD);
        broker.node.alter_broker(None, set("message.max.bytes", "2000000")).await.expect("a default");
        assert_eq!(limit(), 2_000_000 - RECORD_OVERHEAD);
        broker.node.alter_topic(topic.id, set("max.message.bytes", "3000000")).await.expect("a setting");
        assert_eq!(limit(), 3_000_000 - RECORD_OVERHEAD);
        broker.node.alter_topic(topic.id, set("max.message.bytes", "30000000")).await.expect("a setting");
        assert!(limit() < 4 << 20, "no file of the write-ahead log could hold it");
    });
}

/// A panic during a state change or in the serving task loses only the in-memory state.
#[test]
fn a_coordinator_that_panics_is_loaded_again() {
    with_broker(Duration::ZERO, async |broker| {
        topics::create_with_defaults(broker, "t").await.expect("a topic");
        topics::create_with_defaults(broker, CONSUMER_OFFSETS).await.expect("the offsets topic");
        until("a commit", async || commit(broker, 7).await == 0).await;
        let host = broker.groups.coordinators.of(broker, "g").expect("the coordinator");
        let changing = Arc::clone(&host);
        let changed = tokio::spawn(async move { changing.change(|_, _| panic!("planted")) });
        assert!(changed.await.is_err_and(|error| error.is_panic()));
        assert_eq!(commit(broker, 7).await, 14);
        until("a fetch", async || fetch(broker).await.0 == 0).await;
        host.panics.store(true, Ordering::SeqCst);
        host.change(|_, _| Outcome::default());
        until("the second panic", async || !host.panics.load(Ordering::SeqCst)).await;
        // A commit can only complete if the serving task was restarted.
        let served = until("a commit after it", async || commit(broker, 7).await == 0);
        tokio::time::timeout(Duration::from_secs(60), served).await.expect("a coordinator that serves");
        assert_eq!(fetch(broker).await, (0, Some(7)));
    });
}

/// When an append fails, all waiting requests fail with NOT_COORDINATOR, including those of earlier appends. Only the
/// state in the log survives.
#[test]
fn a_failed_append_throws_the_state_away() {
    with_broker(Duration::ZERO, async |broker| {
        topics::create_with_defaults(broker, "t").await.expect("a topic");
        topics::create_with_defaults(broker, CONSUMER_OFFSETS).await.expect("the offsets topic");
        until("a commit", async || commit(broker, 7).await == 0).await;
        let host = broker.groups.coordinators.of(broker, "g").expect("the coordinator");
        let fails = async {
            let commit = committing(broker.partitions.topic("t").expect("the topic").info.id, 9);
            host.change(|groups, now_ms| {
                let mut outcome = groups.handle(Request::OffsetCommit(commit), Token(0), now_ms);
                // Too large for a write-ahead log file, so the append fails.
                outcome.records[0].value = Some(vec![0; 8 << 20].into());
                outcome
            });
        };
        // The three operations start in this order, before any append completes.
        let (earlier, (), later) = futures_util::join!(commit(broker, 8), fails, fetch(broker));
        assert_eq!((earlier, later.0), (16, 16));
        assert_eq!(fetch(broker).await.0, 14, "it is loaded again");
        until("a fetch", async || fetch(broker).await.0 == 0).await;
        assert_eq!(fetch(broker).await, (0, Some(8)));
        assert_eq!(commit(broker, 10).await, 0);
    });
}

/// A recreated topic has no committed offsets, even if those of the deleted topic are still stored.
///
/// Proves: O11.
#[test]
fn a_topic_does_not_inherit_offsets() {
    with_broker(PATIENCE, async |broker| {
        topics::create_with_defaults(broker, "t").await.expect("a topic");
        topics::create_with_defaults(broker, CONSUMER_OFFSETS).await.expect("the offsets topic");
        assert_eq!(commit(broker, 7).await, 0);
        assert_eq!(fetch(broker).await, (0, Some(7)));
        let host = broker.groups.coordinators.of(broker, "g").expect("the coordinator");
        host.change(|groups, now_ms| {
            let of_another = Request::OffsetCommit(committing(Uuid::from_u128(1), 9));
            groups.coordinator.handle(of_another, Token(0), 0, now_ms)
        });
        assert_eq!(fetch(broker).await, (0, None));
        assert_eq!(commit(broker, 8).await, 0);
        assert_eq!(fetch(broker).await, (0, Some(8)));
    });
}

/// Deleting the offsets topic frees its coordinators and stops their tasks.
#[test]
fn coordinators_stop_when_their_topic_is_deleted() {
    with_broker(Duration::ZERO, async |broker| {
        topics::create_with_defaults(broker, CONSUMER_OFFSETS).await.expect("the offsets topic");
        broker.groups.load(broker);
        assert_eq!(broker.groups.coordinators.len(), 50);
        let delete = DeleteTopicsRequest {
            topic_names: vec![CONSUMER_OFFSETS.into()],
            timeout_ms: 30_000,
            ..Default::default()
        };
        assert_eq!(call(broker, &delete, 5).await.responses[0].error_code, 0);
        until("an end of the coordinators", async || broker.groups.coordinators.len() == 0).await;
    });
}
