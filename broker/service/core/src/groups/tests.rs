use std::{net::SocketAddr, time::Instant};

use alluvium_clock::Clock;
use consumer_groups::request::{
    Heartbeat, JoinGroup, LeaveGroup, LeavingMember, ListGroups, OffsetCommit, PartitionCommit, SyncGroup,
};
use log_store::disk::RealDisk;
use replication::metadata::Configs;

use super::{
    api::{self as operations, Commit, FetchOptions, OffsetQuery, OperationError, PartitionOffset},
    *,
};
use crate::{
    broker::{BrokerInternals, node_options},
    context::Context,
    error::HasErrorCode,
    limits::Limits,
    metrics::{self, Metrics},
    stopping::Stopping,
    topics::{
        self,
        api::{MutationOptions, TopicRef, delete_topics},
    },
};

/// Runs a test against a fresh broker on a single thread, so spawned tasks run only when the test awaits. The first
/// argument is how long requests wait for a coordinator to load.
fn with_broker(timeout: Duration, test: impl AsyncFnOnce(&Arc<Broker>)) {
    let data = tempfile::tempdir().expect("a data directory");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let settings = [("log.dir", data.path().to_str().expect("UTF-8")), ("wal.file.bytes", "4194304")];
        let config = Config::with(&settings).expect("a configuration");
        let (clock, limits) = (Clock::system(), Limits::raise());
        let fsync_seconds = metrics::fsync_seconds().expect("a histogram");
        let options =
            node_options(&config, Arc::new(RealDisk), &clock, &[], |_| {}, &limits, fsync_seconds.clone());
        let node = Node::start(options).await.expect("a node");
        let stopping = Arc::new(Stopping::default());
        let metrics = Metrics::new(&[], fsync_seconds).expect("metrics");
        let mut broker =
            Broker::new(&config, clock, node, Vec::new(), limits, stopping, metrics).expect("a broker");
        crate::access::register(&mut broker);
        topics::register(&mut broker);
        crate::coordinators::register(&mut broker);
        register(&mut broker);
        let mut groups = Groups::new(&broker);
        groups.load_timeout = timeout;
        groups.coordinators.panic_delay = Duration::from_millis(10);
        broker.set_state(groups);
        broker.keep_only_task("topic creation");
        let broker = Arc::new(broker);
        broker.spawn_tasks();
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

/// Commits an offset for partition 0 of topic `t` in the empty group `g`, and returns the error code.
async fn commit(broker: &Arc<Broker>, committed_offset: i64) -> i16 {
    let offset =
        PartitionOffset { partition: 0, offset: committed_offset, leader_epoch: -1, metadata: "".into() };
    let commit = Commit {
        group_id: "g".into(),
        member_id: "".into(),
        instance_id: None,
        generation: -1,
        supports_group_not_found: false,
        retention_ms: None,
        topics: vec![("t".into(), vec![offset])],
    };
    operations::commit_offsets(broker, &client(), commit).await[0].1[0].1.number()
}

fn client() -> Context {
    Context::new(SocketAddr::from(([127, 0, 0, 1], 1)), 0)
}

/// Builds a state machine request that commits `offset` for partition 0 of topic `t` in group `g`, with the given topic
/// ID.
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
        supports_group_not_found: true,
        retention_ms: None,
        offsets: vec![offset],
    }
}

/// Fetches all committed offsets of group `g`. Returns the error code and the first offset.
async fn fetch(broker: &Arc<Broker>) -> (i16, Option<i64>) {
    let fetched =
        &operations::fetch_offsets(broker, &client(), vec![all_offsets("g")], FetchOptions::default()).await
            [0];
    (fetched.error.number(), fetched.topics.first().map(|(_, partitions)| partitions[0].0.offset))
}

fn all_offsets(group: &str) -> OffsetQuery {
    OffsetQuery { group_id: group.into(), member: None, topics: None }
}

async fn join(broker: &Broker, group: &str, session_timeout_ms: i32) -> i16 {
    let join = JoinGroup {
        group_id: group.into(),
        member_id: "".into(),
        instance_id: None,
        client_id: "test".into(),
        client_host: "".into(),
        session_timeout_ms,
        rebalance_timeout_ms: 30_000,
        protocol_type: "consumer".into(),
        protocols: vec![("p".into(), Default::default())],
        requires_known_member_id: true,
        supports_skip_assignment: true,
        reason: None,
    };
    match operations::join(broker, &client(), join).await {
        Ok(_) => 0,
        Err(OperationError::Denied(code)) => code.number(),
        Err(OperationError::Failed(error)) => error.code().number(),
    }
}

/// The error codes of SyncGroup, Heartbeat and LeaveGroup requests from the unknown member `m`.
async fn member_codes(broker: &Broker, group: &str) -> [i16; 3] {
    let sync = SyncGroup {
        group_id: group.into(),
        member_id: "m".into(),
        instance_id: None,
        generation: 0,
        protocol_type: None,
        protocol: None,
        assignments: Vec::new(),
    };
    let heartbeat =
        Heartbeat { group_id: group.into(), member_id: "m".into(), instance_id: None, generation: 0 };
    let member = LeavingMember { member_id: "m".into(), instance_id: None, reason: None };
    let leave = LeaveGroup { group_id: group.into(), members: vec![member] };
    let errors = [
        operations::sync(broker, &client(), sync).await.err(),
        operations::heartbeat(broker, &client(), heartbeat).await.err(),
        operations::leave(broker, &client(), leave).await.err(),
    ];
    errors.map(|error| error.map_or(0, ErrorCode::number))
}

/// Calls every group API for group `g`, and returns (API name, error code) pairs.
async fn codes(broker: &Arc<Broker>) -> Vec<(&'static str, i16)> {
    let (joined, [sync, heartbeat, leave]) =
        (join(broker, "g", 30_000).await, member_codes(broker, "g").await);
    let (context, many) = (&client(), vec![all_offsets("g"), all_offsets("h")]);
    let describe = operations::describe_classic(broker, context, vec!["g".into()], false);
    vec![
        ("join", joined),
        ("sync", sync),
        ("heartbeat", heartbeat),
        ("leave", leave),
        ("commit", commit(broker, 0).await),
        ("fetch", fetch(broker).await.0),
        (
            "fetch of many",
            operations::fetch_offsets(broker, context, many, FetchOptions::default()).await[0].error.number(),
        ),
        ("describe", describe.await.remove(0).result.err().map_or(0, |error| error.error.number())),
        ("delete", operations::delete(broker, context, vec!["g".into()]).await[0].1.number()),
        ("list", operations::list(broker, context, ListGroups::default()).await.1.number()),
    ]
}

/// The error codes for requests that are invalid regardless of the group's state.
async fn codes_of_invalid_requests(broker: &Arc<Broker>) -> [i16; 5] {
    let [sync, heartbeat, leave] = member_codes(broker, "").await;
    [join(broker, "", 30_000).await, join(broker, "g", 1).await, sync, heartbeat, leave]
}

/// The error codes expected from the `codes` helper, one per group API, once the coordinator is loaded.
const SERVED: [i16; 10] = [79, 25, 25, 0, 0, 0, 0, 0, 0, 0];

/// Without an offsets topic, requests fail with NOT_COORDINATOR. During loading they fail with
/// COORDINATOR_LOAD_IN_PROGRESS, except heartbeats, which succeed so that members keep consuming. Invalid requests are
/// rejected in every state.
#[test]
fn a_loading_coordinator_reports_load_in_progress() {
    with_broker(Duration::ZERO, async |broker| {
        topics::create_with_defaults(broker, "t").await.expect("a topic");
        const EXPECTED: [i16; 5] = [24, 26, 24, 24, 24];
        assert_eq!(codes_of_invalid_requests(broker).await, EXPECTED);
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
        let host = broker.state::<Groups>().coordinators.of(broker, "g").expect("the coordinator");
        host.wait_until_loaded(LOAD_TIMEOUT).await;
        host.end();
        for (api, code) in codes(broker).await {
            assert_eq!(code, if api == "heartbeat" { 0 } else { 14 }, "{api}, while it loads");
        }
        assert!(!broker.state::<Groups>().are_loaded(broker).await);
        assert_eq!(codes_of_invalid_requests(broker).await, EXPECTED);
        until("coordinators", async || codes(broker).await.iter().all(|(_, code)| *code != 14)).await;
        assert!(broker.state::<Groups>().are_loaded(broker).await);
        let served = codes(broker).await;
        assert_eq!(served.iter().map(|(_, code)| *code).collect::<Vec<_>>(), SERVED, "{served:?}");
        assert_eq!(codes_of_invalid_requests(broker).await, EXPECTED);
    });
}

/// A request to a coordinator that has just started loading succeeds without a retry.
#[test]
fn requests_wait_for_a_load() {
    with_broker(LOAD_TIMEOUT, async |broker| {
        topics::create_with_defaults(broker, "t").await.expect("a topic");
        topics::create_with_defaults(broker, CONSUMER_OFFSETS).await.expect("the offsets topic");
        let served = codes(broker).await;
        assert_eq!(served.iter().map(|(_, code)| *code).collect::<Vec<_>>(), SERVED, "{served:?}");
    });
}

/// The maximum group record size follows the offsets topic's configuration, including dynamic changes.
#[test]
fn record_limit_follows_max_message_bytes() {
    with_broker(LOAD_TIMEOUT, async |broker| {
        let topic = topics::create_with_defaults(broker, CONSUMER_OFFSETS).await.expect("the offsets topic");
        let host = broker.state::<Groups>().coordinators.of(broker, "g").expect("the coordinator");
        host.wait_until_loaded(LOAD_TIMEOUT).await;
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
        let host = broker.state::<Groups>().coordinators.of(broker, "g").expect("the coordinator");
        let changing = Arc::clone(&host);
        let changed = tokio::spawn(async move { changing.change(|_, _| panic!("planted")) });
        assert!(changed.await.is_err_and(|error| error.is_panic()));
        assert_eq!(commit(broker, 7).await, 14);
        until("a fetch", async || fetch(broker).await.0 == 0).await;
        host.panics.store(true, Ordering::SeqCst);
        host.change(|_, _| Outcome::default());
        until("the second panic", async || !host.panics.load(Ordering::SeqCst)).await;
        // An offset commit can now complete only if the coordinator's task was restarted after the panic.
        let served = until("a commit after it", async || commit(broker, 7).await == 0);
        tokio::time::timeout(Duration::from_secs(60), served).await.expect("a coordinator that serves");
        assert_eq!(fetch(broker).await, (0, Some(7)));
    });
}

/// When an append fails, all waiting requests fail with NOT_COORDINATOR, even requests that wait for an earlier append.
/// Only the state that is in the log survives.
#[test]
fn a_failed_append_discards_the_state() {
    with_broker(Duration::ZERO, async |broker| {
        topics::create_with_defaults(broker, "t").await.expect("a topic");
        topics::create_with_defaults(broker, CONSUMER_OFFSETS).await.expect("the offsets topic");
        until("a commit", async || commit(broker, 7).await == 0).await;
        let host = broker.state::<Groups>().coordinators.of(broker, "g").expect("the coordinator");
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
#[test]
fn a_topic_does_not_inherit_offsets() {
    with_broker(LOAD_TIMEOUT, async |broker| {
        topics::create_with_defaults(broker, "t").await.expect("a topic");
        topics::create_with_defaults(broker, CONSUMER_OFFSETS).await.expect("the offsets topic");
        assert_eq!(commit(broker, 7).await, 0);
        assert_eq!(fetch(broker).await, (0, Some(7)));
        let host = broker.state::<Groups>().coordinators.of(broker, "g").expect("the coordinator");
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
        broker.state::<Groups>().load(broker);
        assert_eq!(broker.state::<Groups>().coordinators.len(), 12);
        let topics = vec![TopicRef::named(CONSUMER_OFFSETS.into())];
        assert!(
            delete_topics(broker, &client(), topics, MutationOptions::default(), false).await.results[0]
                .1
                .is_ok()
        );
        until("an end of the coordinators", async || broker.state::<Groups>().coordinators.len() == 0).await;
    });
}
