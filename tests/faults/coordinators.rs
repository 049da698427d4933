//! A coordinator or share-partition leader that may have been deposed must not respond from its local state.

use std::time::{Duration, Instant};

use kafka_protocol::{
    messages::{
        AddOffsetsToTxnRequest, EndTxnRequest, FindCoordinatorRequest, InitProducerIdRequest, ProducerId,
    },
    protocol::StrBytes,
};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::{
    cluster::Cluster,
    http::{ok, send_within},
    peer::{self, Connection},
    ports::free_addresses,
    wait::{DEADLINE, wait_for},
};

fn find_coordinator(cluster: &Cluster, key: &'static str, key_type: i8) -> Option<(i32, Connection)> {
    let find =
        FindCoordinatorRequest::default().with_key(StrBytes::from_static_str(key)).with_key_type(key_type);
    let found =
        Connection::open(&cluster.bootstrap[0]).ok()?.call(&find, 3).ok().filter(|it| it.error_code == 0)?;
    Some((found.node_id.0, Connection::open(&format!("{}:{}", found.host, found.port)).ok()?))
}

fn pause_all_but(cluster: &Cluster, node: i32) {
    for (_, other) in (1..).zip(cluster.nodes.iter().flatten()).filter(|(other, _)| *other != node) {
        other.signal(Signal::STOP);
    }
}

/// Before Kafka 4, a producer uses one epoch for all its transactions. A stale coordinator could therefore mistake the
/// commit of a newer transaction for a retry of an earlier commit. If the coordinator reported success, the newer
/// transaction would be lost.
#[test]
#[ignore = ".ci/run cluster"]
fn a_coordinator_without_a_majority_acknowledges_no_commit() {
    let cluster = Cluster::start(&mut || vec!["--set=transaction.state.log.num.partitions=1".to_owned()]);
    let id = || StrBytes::from_static_str("writer");
    let (node, mut coordinator, commit) = wait_for(|| {
        let (node, mut coordinator) = find_coordinator(&cluster, "writer", 1)?;
        let init = InitProducerIdRequest::default()
            .with_transactional_id(Some(id().into()))
            .with_transaction_timeout_ms(60_000)
            .with_producer_id(ProducerId(-1))
            .with_producer_epoch(-1);
        let producer = coordinator.call(&init, 4).ok().filter(|it| it.error_code == 0)?;
        let add = AddOffsetsToTxnRequest::default()
            .with_transactional_id(id().into())
            .with_producer_id(producer.producer_id)
            .with_producer_epoch(producer.producer_epoch)
            .with_group_id(id().into());
        coordinator.call(&add, 3).ok().filter(|it| it.error_code == 0)?;
        let commit = EndTxnRequest::default()
            .with_transactional_id(id().into())
            .with_producer_id(producer.producer_id)
            .with_producer_epoch(producer.producer_epoch)
            .with_committed(true);
        // Commit twice. The second request is a retry, which succeeds once the markers are written.
        for _ in 0..2 {
            let code = wait_for(|| {
                Some(coordinator.call(&commit, 3).expect("a response").error_code).filter(|it| *it != 51)
            });
            (code == 0).then_some(())?;
        }
        Some((node, coordinator, commit))
    });
    pause_all_but(&cluster, node);
    assert_eq!(coordinator.call(&commit, 3).expect("a response").error_code, 16);
}

/// When a group coordinator loses its quorum, a new coordinator may already be available to clients. The old
/// coordinator must therefore fail requests without waiting for the 5 s commit timeout.
#[test]
#[ignore = ".ci/run timing"]
fn a_coordinator_without_a_majority_fails_requests_soon() {
    let cluster = Cluster::start(&mut || vec!["--set=offsets.topic.num.partitions=1".to_owned()]);
    let mut first = Connection::open(&cluster.bootstrap[0]).expect("a connection");
    assert_eq!(peer::create_topic(&mut first, "orders", 1).expect("a response"), 0);
    let commit = |coordinator: &mut Connection, offset| {
        let response = coordinator.call(&peer::commit_request("readers", "orders", offset), 8);
        response.expect("a response").topics[0].partitions[0].error_code
    };
    let (node, mut coordinator) = wait_for(|| {
        let (node, mut coordinator) = find_coordinator(&cluster, "readers", 0)?;
        (commit(&mut coordinator, 1) == 0).then_some((node, coordinator))
    });
    pause_all_but(&cluster, node);
    let begun = Instant::now();
    assert_eq!(commit(&mut coordinator, 2), 16);
    assert!(begun.elapsed() < Duration::from_secs(3), "{:?}", begun.elapsed());
}

/// An isolated share-partition leader must not deliver records, because consumers may already have accepted them at a
/// new leader.
#[test]
#[ignore = ".ci/run cluster"]
fn a_queue_without_a_majority_delivers_nothing() {
    let (addresses, mut at) = (free_addresses(3), 0..);
    let cluster = Cluster::start(&mut || {
        let http = format!("--set=http.listen={}", addresses[at.next().expect("a node")]);
        vec![http, "--set=offsets.topic.num.partitions=1".to_owned()]
    });
    let base = |at: usize| format!("http://{}", addresses[at]);
    ok(&base(0), "POST /v1/topics", json!({"name": "jobs", "partitions": 1}));
    ok(&base(0), "POST /v1/topics/jobs/records", json!({"records": [{"value": "a"}, {"value": "b"}]}));
    let leader = wait_for(|| peer::leader(&cluster.brokers(), "jobs", 0).ok());
    let at = cluster.bootstrap.iter().position(|it| *it == leader).expect("a node");
    let line = "POST /v1/queues/g/receive?topic=jobs&limit=1";
    let receive = |timeout| send_within(timeout, &base(at), line, &[], &[]).1["records"][0].clone();
    wait_for(|| Some(receive(DEADLINE)).filter(|record| record["value"] == "a"));
    pause_all_but(&cluster, at as i32 + 1);
    assert_eq!(receive(Duration::from_secs(2)), Value::Null);
}
