//! The memory used for producer state is bounded.

use std::{thread, time::Duration};

use alluvium::protocol::messages::{
    create_topics::{CreatableReplicaAssignment, CreatableTopic, CreateTopicsRequest},
    find_coordinator::FindCoordinatorRequest,
};
use log_store::batch::BatchBuilder;

use super::{SMALL_BUDGET, run_ok};
use crate::{
    conformance::transactions::{Transactional, retry_coordinator_errors},
    support::{
        broker::{Broker, http_get},
        cluster::Cluster,
        peer::{self, Connection},
        wait::eventually,
        wire::Wire,
    },
};

/// Sends one batch per producer ID. Returns the last batch's error code and offset.
pub(super) fn produce(
    connection: &mut Connection,
    partition: i32,
    producers: std::ops::Range<i64>,
    sequence: i32,
) -> (i16, i64) {
    let mut requests = producers.map(|producer| {
        let mut batch = BatchBuilder::default().producer(producer, 0, sequence);
        batch.append(peer::now_ms(), None, Some(b"x"), &[]);
        peer::produce_request("t", partition, batch.build().to_bytes(), 30_000)
    });
    let mut request = requests.next().expect("a producer");
    request.topic_data.extend(requests.flat_map(|it| it.topic_data));
    let responses = connection.call(&request, 9).expect("a response").responses;
    let last = &responses.last().expect("a topic").partition_responses[0];
    (last.error_code, last.base_offset)
}

/// `SMALL_BUDGET` allows enough memory for the state of 262,144 producers. At that limit, new producers are rejected,
/// but known producers can still write.
#[test]
#[ignore = ".ci/run long"]
fn memory_limit_rejects_only_new_producers() {
    let broker = Broker::ephemeral_with(&SMALL_BUDGET);
    run_ok(&broker, "topic create t", "");
    let mut wire = Wire::open(&broker.bootstrap);
    let transactional = Transactional::begin(&mut wire, "writer");
    let commit_offset = |wire: &mut Wire, producer: &Transactional, group: i32| {
        let mut request = producer.offset_request("t", 0);
        request.group_id = format!("group-{group}").into();
        wire.call(&request, 5).topics[0].partitions[0].error_code
    };
    wire.call(&FindCoordinatorRequest { key: "group-0".into(), ..Default::default() }, 3);
    let mut committer = Transactional::begin(&mut wire, "committer");
    eventually("an offset is committed", || commit_offset(&mut wire, &committer, 0) == 0);
    assert_eq!(committer.end(&mut wire, 5, true), 0);
    committer.ended(&mut wire);
    let mut connection = Connection::open(&broker.bootstrap).expect("a connection");
    let mut produce = |producers, sequence| produce(&mut connection, 0, producers, sequence);
    let rejected =
        (1..=263).map(|at| (at, produce(at * 1000..(at + 1) * 1000, 0).0)).find(|(_, code)| *code != 0);
    assert!(matches!(rejected, Some((197.., 56))), "{rejected:?}");
    broker.wait_for_log("memory for producer state");
    let mut add = transactional.add_request("t", 0);
    add.v3_and_below_topics[0].partitions = vec![0; 9000];
    assert_eq!(
        wire.call(&add, 3).results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code,
        15
    );
    let rejects_commit = |id| {
        let producer = Transactional::begin(&mut wire, &format!("id-{id}"));
        (0..50).any(|group| commit_offset(&mut wire, &producer, group) == 15)
    };
    assert!((0..400).any(rejects_commit), "offset commits add producer state without a limit");
    assert_eq!(commit_offset(&mut wire, &committer, 0), 0, "a running producer begins its next transaction");
    assert_eq!(produce(1000..1001, 0), (0, 0), "a retry is still recognized");
    assert_eq!(produce(1000..1001, 1).0, 0);
}

/// Adds producers in thousands, until a retry is rejected too. Returns how many thousands were admitted.
fn fill(connection: &mut Connection, partition: i32) -> i64 {
    for thousand in 1000..1263 {
        let mut is_admitted = || {
            let mut code = 0;
            eventually("the leader accepts or rejects the producer", || {
                code = produce(connection, partition, thousand * 1000..(thousand + 1) * 1000, 0).0;
                matches!(code, 0 | 56)
            });
            code == 0
        };
        if is_admitted() {
            continue;
        }
        // The leader asks its followers every 2 s, and counts every second.
        thread::sleep(Duration::from_millis(3500));
        if !is_admitted() {
            return thousand - 1000;
        }
    }
    panic!("the user's share has no limit");
}

/// Each node has memory for 24,576 entries.
fn small_cluster() -> Cluster {
    Cluster::start(&mut || vec!["--set=node.memory.bytes=268435456".to_owned()])
}

#[test]
#[ignore = ".ci/run long"]
fn leaders_share_a_follower_by_need_and_leave_room_for_other_users() {
    let cluster = small_cluster();
    let first = cluster.nodes[0].as_ref().expect("a node");
    run_ok(first, "topic create t -p 2 -r 2", "");
    run_ok(first, "cluster reassign t 0:1,3 1:2,3", "");
    let mut leaders = [0, 1].map(|partition| {
        let mut connection = Connection::open(&cluster.bootstrap[partition as usize]).expect("a connection");
        eventually("the preferred replica leads", || produce(&mut connection, partition, 0..1, 0).0 == 0);
        connection
    });

    // More than a third of node 3, which is a leader's quota.
    for thousand in 1..=12 {
        let producers = thousand * 1000..(thousand + 1) * 1000;
        eventually("they are admitted", || produce(&mut leaders[0], 0, producers.clone(), 0).0 == 0);
    }
    let thousands = fill(&mut leaders[1], 1);
    assert!((4..=7).contains(&thousands), "{thousands}");

    let mut other_user = Connection::open_from("127.0.0.2", &cluster.bootstrap[1]);
    eventually("another user is admitted", || produce(&mut other_user, 1, 1..100, 0).0 == 0);
}

/// Node 3 has memory for 262,144 producer state entries. One user fills its share of that, and then writes 90,000
/// markers with empty transactions. Node 3 must still admit another user's new producers. Node 1 coordinates the
/// transactions and has no replica of the topic.
#[test]
#[ignore = ".ci/run long, not drawn"]
fn markers_of_empty_transactions_do_not_lock_out_new_producers() {
    let cluster = Cluster::start(&mut || SMALL_BUDGET.map(str::to_owned).into());
    let leader = cluster.nodes[2].as_ref().expect("a node");
    run_ok(leader, "cluster balance off", "");
    let mut wire = Wire::open(&cluster.bootstrap[0]);
    let on_leader = |partition_index| CreatableReplicaAssignment { partition_index, broker_ids: vec![3] };
    let topic = CreatableTopic {
        name: "t".into(),
        num_partitions: -1,
        replication_factor: -1,
        assignments: (0..100).map(on_leader).collect(),
        ..Default::default()
    };
    let create = CreateTopicsRequest { topics: vec![topic], timeout_ms: 30_000, ..Default::default() };
    assert_eq!(wire.call(&create, 7).topics[0].error_code, 0);
    let mut connection = Connection::open(&cluster.bootstrap[2]).expect("a connection");
    eventually("node 3 leads", || produce(&mut connection, 0, 0..1, 0).0 == 0);
    fill(&mut connection, 0);
    let mut other_user = Connection::open_from("127.0.0.2", &cluster.bootstrap[2]);
    let mut ended = 0;
    for id in (0..).map(|number| format!("id-{number}")) {
        let find = FindCoordinatorRequest { key: id.as_str().into(), key_type: 1, ..Default::default() };
        let (_, coordinator) = retry_coordinator_errors(|| {
            let found = wire.call(&find, 3);
            (found.error_code, found.node_id)
        });
        if coordinator != 1 {
            continue;
        }
        let producer = Transactional::begin(&mut wire, &id);
        let mut add = producer.add_request("t", 0);
        add.v3_and_below_topics[0].partitions = (0..100).collect();
        let added = wire.call(&add, 3).results_by_topic_v3_and_below;
        assert_eq!(added[0].results_by_partition[0].partition_error_code, 0);
        assert_eq!(producer.clone().end(&mut wire, 3, false), 0);
        ended += 1;
        if ended % 20 == 0 {
            producer.ended(&mut wire);
            let (code, _) = produce(&mut other_user, 1, 900_000 + ended..900_020 + ended, 0);
            assert_eq!(code, 0, "another user's new producer is rejected after {ended} transactions");
        }
        if ended == 900 {
            break;
        }
    }
    assert_eq!(produce(&mut connection, 0, 2_000_000..2_001_000, 0).0, 56, "markers renew the user's share");
}

/// A known producer is admitted without a charge, whatever epoch it claims.
#[test]
fn rejected_transactional_writes_do_not_use_up_producer_state() {
    let broker = Broker::ephemeral_with(&SMALL_BUDGET);
    run_ok(&broker, "topic create t", "");
    let mut wire = Wire::open(&broker.bootstrap);
    let mut producer = Transactional::begin(&mut wire, "committer");
    wire.call(&FindCoordinatorRequest { key: "t".into(), ..Default::default() }, 3);
    let mut commit =
        |it: &Transactional| wire.call(&it.offset_request("t", 0), 5).topics[0].partitions[0].error_code;
    eventually("an offset is committed", || commit(&producer) == 0);
    let usage = || {
        let metrics = http_get(&broker.admin, "/metrics");
        let line = metrics.lines().find(|line| line.starts_with("alluvium_producer_state_usage_ratio"));
        line.expect("the metric").to_owned()
    };
    let before = usage();
    for epoch in 1..200 {
        producer.epoch = epoch;
        assert_ne!(commit(&producer), 0);
    }
    assert_eq!(usage(), before);
}
