//! Responses that clients get while a leader or coordinator fails over, shuts down or is unreachable.

use std::sync::atomic::{AtomicBool, Ordering};

use alluvium::protocol::messages::{
    create_topics::{CreatableReplicaAssignment, CreatableTopic, CreateTopicsRequest},
    describe_cluster::DescribeClusterRequest,
    describe_producers::{DescribeProducersRequest, TopicRequest},
    elect_leaders::{ElectLeadersRequest, TopicPartitions},
    fetch::FetchRequest,
    find_coordinator::FindCoordinatorRequest,
    incremental_alter_configs::{AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest},
    init_producer_id::InitProducerIdRequest,
    produce::ProduceRequest,
    txn_offset_commit::TxnOffsetCommitRequest,
    unregister_broker::UnregisterBrokerRequest,
};
use rustix::process::Signal;
use uuid::Uuid;

use super::{
    batches::{of_producer, values},
    compaction::read_committed,
    requests::{batch, describe, fetch_all, fetch_from, new_topic, produce, produce_to},
    transactions::{Transactional, commit_offset, retry_coordinator_errors, settled},
};
use crate::support::{
    broker::client_command,
    cluster::{Cluster, StopMode},
    gate::Gate,
    peer::{self, Connection},
    ports::free_addresses,
    wait::eventually,
    wire::Wire,
};

/// A fetch wait longer than the test's own timeout, so a response cannot be due to the wait expiring.
const ENDLESS_MS: i32 = 600_000;

/// Creates a single-partition topic on the nodes with these indexes, led by the first, and produces one record.
pub(crate) fn create_on(cluster: &Cluster, name: &str, nodes: &[usize]) -> Uuid {
    let broker_ids = nodes.iter().map(|at| *at as i32 + 1).collect();
    let assignments = vec![CreatableReplicaAssignment { partition_index: 0, broker_ids }];
    let topics = vec![CreatableTopic { replication_factor: -1, assignments, ..new_topic(name, -1, &[]) }];
    let mut wire = Wire::open(&cluster.bootstrap[nodes[0]]);
    let created = wire
        .call(&CreateTopicsRequest { topics, timeout_ms: 30_000, validate_only: false }, 7)
        .topics
        .remove(0);
    assert_eq!(created.error_code, 0, "{created:?}");
    eventually("all brokers report the leader, and all replicas are in sync", || {
        cluster.bootstrap.iter().all(|broker| {
            let partitions = describe(&mut Wire::open(broker), name).partitions;
            partitions
                .iter()
                .any(|it| it.leader_id == nodes[0] as i32 + 1 && it.isr_nodes.len() == nodes.len())
        })
    });
    eventually("a record is accepted", || {
        produce(&mut wire, 9, name, created.topic_id, 0, batch(&["first"])).error_code == 0
    });
    created.topic_id
}

/// The leader's process is paused, and a new leader is elected. The end offset that the new leader reports is always
/// past all acknowledged records. When the old leader resumes, it fails its pending fetch and rejects the produce
/// request queued in its socket.
#[test]
#[ignore = ".ci/run cluster"]
fn a_deposed_leader_rejects_pending_requests() {
    let cluster = Cluster::start(&mut Vec::new);
    let id = create_on(&cluster, "orders", &[0, 1, 2]);
    let [mut reader, mut writer] = [0, 0].map(|at| Wire::open(&cluster.bootstrap[at]));
    let poll = reader.send(&FetchRequest { min_bytes: 1 << 19, ..fetch_from(id, 0, 1, ENDLESS_MS) }, 16);
    assert_eq!(produce(&mut writer, 9, "orders", id, 0, batch(&["second"])).base_offset, 1);
    let old = cluster.nodes[0].as_ref().expect("the leader");
    old.signal(Signal::STOP);
    let mut others = [1, 2].map(|at| Connection::open(&cluster.bootstrap[at]).expect("a connection"));
    eventually("another node returns the end offset", || {
        others.iter_mut().any(|other| {
            let response = peer::end_offset(other, "orders").expect("a response");
            assert!([(0, 2), (6, -1)].contains(&response), "{response:?}");
            response.0 == 0
        })
    });
    let write = writer.send(&produce_to("orders", id, 0, batch(&["late"])), 9);
    old.signal(Signal::CONT);
    // NOT_LEADER_OR_FOLLOWER (6), or NOT_ENOUGH_REPLICAS (19) if the old leader has lost its followers but not yet
    // learned of the election.
    let code = writer.receive::<ProduceRequest>(9, write).responses[0].partitions[0].error_code;
    assert!([6, 19].contains(&code), "error {code}");
    assert_eq!(reader.receive::<FetchRequest>(16, poll).responses[0].partitions[0].error_code, 6);
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_failure_with_acks_0_disconnects_after_the_response_to_an_earlier_timeout() {
    let cluster = Cluster::start(&mut Vec::new);
    let id = create_on(&cluster, "orders", &[0, 1, 2]);
    for follower in cluster.nodes[1..].iter().flatten() {
        follower.signal(Signal::STOP);
    }

    let mut wire = Wire::open(&cluster.bootstrap[0]);
    let first =
        wire.send(&ProduceRequest { timeout_ms: 200, ..produce_to("orders", id, 0, batch(&["late"])) }, 9);
    wire.send(&ProduceRequest { acks: 0, ..produce_to("orders", id, 7, batch(&["nowhere"])) }, 9);

    assert_ne!(wire.receive::<ProduceRequest>(9, first).responses[0].partitions[0].error_code, 0);
    wire.assert_closed();
}

/// On graceful shutdown, a leader fails pending fetches with NOT_LEADER_OR_FOLLOWER and reports the new leader before
/// closing connections.
#[test]
#[ignore = ".ci/run cluster"]
fn a_stopping_leader_reports_its_successor() {
    let cluster = Cluster::start(&mut Vec::new);
    let id = create_on(&cluster, "orders", &[0, 1, 2]);
    let mut wire = Wire::open(&cluster.bootstrap[0]);
    assert_eq!(values(&fetch_all(&mut wire, id, 0)), ["first"]);
    let request = fetch_from(id, 0, 1, ENDLESS_MS);
    let poll = wire.send(&request, 16);
    cluster.nodes[0].as_ref().expect("the leader").terminate();
    let mut response = wire.receive::<FetchRequest>(16, poll);
    let successor = loop {
        let partition = &response.responses[0].partitions[0];
        assert_eq!(partition.error_code, 6);
        match partition.current_leader.leader_id {
            node @ 2.. => break node as usize - 1,
            _ => response = wire.call(&request, 16),
        }
    };
    let mut wire = Wire::open(&cluster.bootstrap[successor]);
    eventually("the new leader accepts records", || {
        produce(&mut wire, 9, "orders", id, 0, batch(&["second"])).error_code == 0
    });
}

/// On graceful shutdown, the controller reports its successor before closing connections, so clients do not wait for an
/// election.
#[test]
#[ignore = ".ci/run cluster"]
fn a_stopping_controller_reports_its_successor() {
    let cluster = Cluster::start(&mut Vec::new);
    let named = |wire: &mut Wire| wire.call(&DescribeClusterRequest::default(), 0).controller_id;
    let mut wires = Vec::from_iter(cluster.bootstrap.iter().map(|broker| Wire::open(broker)));
    let mut old = 0;
    eventually("all brokers report one controller", || {
        old = named(&mut wires[0]);
        wires.iter_mut().all(|wire| named(wire) == old)
    });
    let at = usize::try_from(old - 1).expect("a controller");
    cluster.nodes[at].as_ref().expect("the controller").terminate();
    while named(&mut wires[at]) == old {}
    wires.remove(at);
    eventually("the others agree on one of them", || {
        let new = named(&mut wires[0]);
        new != old && named(&mut wires[1]) == new
    });
}

/// Clients can reach the followers but not the leader. Followers report the leader, reject writes, and serve consumers
/// that give a rack. A write to the leader is stored exactly once when it becomes reachable again.
#[test]
#[ignore = ".ci/run cluster"]
fn followers_redirect_clients_to_an_unreachable_leader() {
    let advertised = free_addresses(3);
    let mut next = advertised.iter();
    let cluster = Cluster::start(&mut || {
        vec!["--advertise".to_owned(), format!("PLAINTEXT://{}", next.next().expect("an address"))]
    });
    let gates: Vec<_> =
        advertised.iter().zip(&cluster.bootstrap).map(|(gate, node)| Gate::open(gate, node)).collect();
    let id = create_on(&cluster, "orders", &[0, 1, 2]);
    gates[0].shut(true);
    let mut cut = Wire::open(&advertised[0]);
    let write = cut.send(&produce_to("orders", id, 0, batch(&["second"])), 10);
    for follower in &advertised[1..] {
        assert_eq!(peer::leader(follower, "orders", 0).expect("a leader"), advertised[0]);
        let response = produce(&mut Wire::open(follower), 10, "orders", id, 0, batch(&["refused"]));
        assert_eq!((response.error_code, response.current_leader.leader_id), (6, 1));
    }
    let near = FetchRequest { rack_id: "any".into(), ..fetch_from(id, 0, 0, ENDLESS_MS) };
    assert_eq!(values(&Wire::open(&advertised[1]).call(&near, 16).responses[0].partitions[0]), ["first"]);
    assert!(!cut.is_readable(), "a response arrived although the link is cut");
    gates[0].shut(false);
    assert_eq!(cut.receive::<ProduceRequest>(10, write).responses[0].partitions[0].base_offset, 1);
    assert_eq!(values(&fetch_all(&mut Wire::open(&advertised[0]), id, 0)), ["first", "second"]);
}

/// Broker arguments that give the internal topics one partition each, so that they are created faster.
pub(crate) fn one_coordinator() -> Vec<String> {
    ["--set", "transaction.state.log.num.partitions=1", "--set", "offsets.topic.num.partitions=1"]
        .map(str::to_owned)
        .to_vec()
}

/// The index of the node that coordinates groups (`key_type` 0) or transactions (1).
pub(crate) fn coordinator(cluster: &Cluster, key_type: i8) -> usize {
    let request = FindCoordinatorRequest { key: "any".into(), key_type, ..Default::default() };
    let mut named = [-1; 3];
    eventually("all brokers report one coordinator", || {
        named = [0, 1, 2].map(|at| Wire::open(&cluster.bootstrap[at]).call(&request, 3).node_id);
        // Leadership of the internal topic's partition returns to the preferred replica within seconds, which moves the
        // coordinator. Wait until the preferred replica is the coordinator.
        let topic = describe(
            &mut Wire::open(&cluster.bootstrap[0]),
            ["__consumer_offsets", "__transaction_state"][key_type as usize],
        );
        topic.partitions.first().is_some_and(|it| named == [it.replica_nodes[0]; 3])
    });
    named[0] as usize - 1
}

/// Every replica reports an open transaction. The commit waits for a partition whose leader is down; meanwhile the
/// producer gets the retriable error CONCURRENT_TRANSACTIONS.
#[test]
#[ignore = ".ci/run cluster"]
fn a_transaction_waits_for_a_leader_that_is_down() {
    let mut cluster = Cluster::start(&mut one_coordinator);
    let at = coordinator(&cluster, 1);
    let (leader, follower) = ((at + 1) % 3, (at + 2) % 3);
    let id = create_on(&cluster, "orders", &[leader, follower]);
    let mut wire = Wire::open(&cluster.bootstrap[at]);
    let mut producer = Transactional::begin(&mut wire, "writer");
    assert_eq!(
        producer.produce(&mut Wire::open(&cluster.bootstrap[leader]), 12, ("orders", id), "second"),
        0
    );
    let open_at = |node: usize| {
        let topics = vec![TopicRequest { name: "orders".into(), partition_indexes: vec![0] }];
        let response = Wire::open(&cluster.bootstrap[node]).call(&DescribeProducersRequest { topics }, 0);
        let partition = &response.topics[0].partitions[0];
        (partition.error_code, partition.active_producers.first().map(|it| it.current_txn_start_offset))
    };
    assert_eq!([open_at(leader), open_at(at)], [(0, Some(1)), (6, None)]);
    eventually("the follower shows the transaction", || open_at(follower) == (0, Some(1)));

    // The remaining follower is not a majority, so the partition has no leader.
    cluster.end(leader, StopMode::Killed);
    assert_eq!(retry_coordinator_errors(|| (producer.end(&mut wire, 5, true), ())).0, 0);
    assert_eq!(&*producer.describe(&mut wire).transaction_state, "PrepareCommit");
    assert_eq!(producer.verify(&mut wire, 5, "orders", 0), 51);
    assert_eq!(producer.end(&mut wire, 5, false), 51, "the abort of the next transaction");
    cluster.start_all(&mut one_coordinator);
    assert_eq!(&*producer.ended(&mut wire).transaction_state, "CompleteCommit");
    let mut wire = Wire::open(&cluster.bootstrap[leader]);
    eventually("the preferred replica leads again", || {
        describe(&mut wire, "orders").partitions[0].leader_id == leader as i32 + 1
    });
    assert_eq!(settled(&mut wire, id), ["first", "second"]);
}

/// Kills the coordinator while a transaction is Ongoing, and while it is in PrepareCommit or PrepareAbort with a marker
/// still unwritten.
#[test]
#[ignore = ".ci/run cluster"]
fn a_coordinator_is_killed_in_each_state() {
    let mut cluster = Cluster::start(&mut one_coordinator);
    let at = coordinator(&cluster, 1);
    let (leader, other) = ((at + 1) % 3, (at + 2) % 3);
    let id = create_on(&cluster, "orders", &[leader]);
    let open = |cluster: &Cluster, at: usize| Wire::open(&cluster.bootstrap[at]);
    let mut producer = Transactional::begin(&mut open(&cluster, at), "writer");
    for (value, commits) in [("aborted", false), ("committed", true)] {
        assert_eq!(producer.produce(&mut open(&cluster, leader), 12, ("orders", id), value), 0);
        cluster.end(at, StopMode::Killed);
        cluster.start_all(&mut one_coordinator);
        let mut wire = open(&cluster, coordinator(&cluster, 1));
        assert_eq!(
            retry_coordinator_errors(|| (producer.verify(&mut wire, 5, "orders", 0), ())).0,
            0,
            "the transaction is still open"
        );
        cluster.end(leader, StopMode::Killed);
        assert_eq!(retry_coordinator_errors(|| (producer.end(&mut wire, 5, commits), ())).0, 0);
        assert!(producer.describe(&mut wire).transaction_state.starts_with("Prepare"));
        for node in [at, other] {
            cluster.end(node, StopMode::Killed);
        }
        cluster.start_all(&mut one_coordinator);
        let mut wire = open(&cluster, coordinator(&cluster, 1));
        retry_coordinator_errors(|| (producer.verify(&mut wire, 5, "orders", 0), ()));
        assert_eq!(producer.ended(&mut wire).transaction_state.ends_with("Commit"), commits);
    }
    let (seen, all) = read_committed(&mut open(&cluster, leader), id);
    assert_eq!(
        (Vec::from_iter(seen.iter().map(|(_, value)| &**value)), all),
        (vec!["first", "committed"], 3)
    );
}

/// A coordinator that is cut off from the other brokers cannot write to its internal topic. It returns a coordinator
/// error such as NOT_COORDINATOR, not the partition error of the failed write.
#[test]
#[ignore = ".ci/run cluster"]
fn isolated_coordinators_return_coordinator_errors() {
    let cluster = Cluster::behind_gates(&mut one_coordinator);
    create_on(&cluster, "orders", &[0, 1, 2]);
    let [groups, transactions] = [0, 1].map(|key_type| &cluster.bootstrap[coordinator(&cluster, key_type)]);
    let (mut wire, mut group_wire) = (Wire::open(transactions), Wire::open(groups));
    let mut producer = Transactional::begin(&mut wire, "writer");
    assert_eq!(commit_offset(&mut group_wire, 5, &producer, "orders", 1), 0);
    for gate in cluster.gates.iter() {
        gate.shut(true);
    }
    let init = InitProducerIdRequest {
        transactional_id: Some("other".into()),
        transaction_timeout_ms: 60_000,
        ..Default::default()
    };
    let commit = group_wire.send(&producer.offset_request("orders", 2), 5);
    let codes = [
        producer.end(&mut wire, 5, true),
        wire.call(&producer.add_request("orders", 0), 3).results_by_topic_v3_and_below[0]
            .results_by_partition[0]
            .partition_error_code,
        wire.call(&init, 5).error_code,
        group_wire.receive::<TxnOffsetCommitRequest>(5, commit).topics[0].partitions[0].error_code,
        peer::commit(&mut Connection::open(groups).expect("a connection"), "orders", "orders", 3)
            .expect("a response"),
    ];
    assert!(codes.iter().all(|code| [14, 15, 16].contains(code)), "{codes:?}");
}

/// A group's `__consumer_offsets` partition moves to another node and back. The original node receives no request while
/// the partition is away. Afterwards, the original node must act as coordinator again.
#[test]
#[ignore = ".ci/run cluster"]
fn a_coordinator_serves_again_when_its_partition_comes_back() {
    let cluster = Cluster::start(&mut || vec!["--set=offsets.topic.num.partitions=1".to_owned()]);
    create_on(&cluster, "orders", &[0]);
    let mut first = Connection::open(&cluster.bootstrap[0]).expect("a connection");
    eventually("there is a coordinator", || peer::coordinator(&mut first, "readers").is_ok());
    let run = |line: &str| {
        let ran = client_command().args(line.split(' ')).args(["-B", &cluster.brokers()]).output();
        assert!(ran.as_ref().is_ok_and(|ran| ran.status.success()), "{line}: {ran:?}");
    };
    let reassign = |nodes: [i32; 2]| {
        run(&format!("cluster reassign __consumer_offsets 0:{},{}", nodes[0], nodes[1]));
        eventually("the reassignment completes", || {
            let partition =
                describe(&mut Wire::open(&cluster.bootstrap[0]), "__consumer_offsets").partitions.remove(0);
            partition.replica_nodes == nodes && partition.leader_id == nodes[0]
        });
    };
    run("cluster balance off");
    reassign([1, 2]);
    eventually("a commit succeeds", || {
        peer::commit(&mut first, "readers", "orders", 7).is_ok_and(|code| code == 0)
    });
    reassign([2, 3]);
    reassign([1, 2]);
    eventually("the commit is read", || {
        peer::committed(&mut first, "readers", "orders").is_ok_and(|read| read == (0, 7))
    });
}

/// ElectLeaders elects the preferred replica, and UnregisterBroker decommissions a broker.
#[test]
#[ignore = ".ci/run cluster"]
fn leaders_are_elected_and_brokers_unregistered() {
    let mut cluster = Cluster::start(&mut Vec::new);
    cluster.ignore_disk_use();
    create_on(&cluster, "orders", &[2, 0]);
    let mut wire = Wire::open(&cluster.bootstrap[1]);
    let state = |line: &str| {
        let ran = client_command().args(line.split(' ')).args(["-B", &cluster.bootstrap[1]]).output();
        assert!(ran.as_ref().is_ok_and(|ran| ran.status.success()), "{line}: {ran:?}");
    };
    let partitions = vec![TopicPartitions { topic: "orders".into(), partitions: vec![0] }];
    let elect = ElectLeadersRequest { topic_partitions: Some(partitions), ..Default::default() };
    let elect =
        |wire: &mut Wire| wire.call(&elect, 2).replica_election_results[0].partition_result[0].error_code;
    assert_eq!(elect(&mut wire), 84, "the preferred replica is already the leader");
    // The automatic preferred leader election may move the leader before the ElectLeaders request arrives. If so, swap
    // the preferred replica and try again.
    let mut preferred = [3, 1];
    eventually("a request elects the preferred replica", || {
        preferred.reverse();
        state(&format!("cluster reassign orders 0:{},{}", preferred[0], preferred[1]));
        elect(&mut wire) == 0
    });
    eventually("the preferred replica is the leader", || {
        describe(&mut wire, "orders").partitions[0].leader_id == preferred[0]
    });

    assert_eq!(wire.call(&UnregisterBrokerRequest { broker_id: 3 }, 0).error_code, 0);
    let mut third = cluster.nodes[2].take().expect("the third broker");
    eventually("its replica has moved", || {
        let nodes = describe(&mut wire, "orders").partitions.remove(0).replica_nodes;
        nodes.len() == 2 && !nodes.contains(&3)
    });
    assert!(third.wait().success(), "{}", third.log());
}

/// The active controller leaves the cluster, and then its successor does too. Metadata changes sent meanwhile all
/// succeed.
#[test]
#[ignore = ".ci/run cluster"]
fn changes_wait_for_the_next_controller() {
    let mut cluster = Cluster::start(&mut Vec::new);
    let mut staying = vec![0, 1, 2];
    for round in 0..2 {
        let response = Wire::open(&cluster.bootstrap[staying[0]]).call(&DescribeClusterRequest::default(), 0);
        let leads = usize::try_from(response.controller_id - 1).expect("a controller");
        staying.retain(|at| *at != leads);
        let (other, stopped) = (cluster.bootstrap[staying[0]].clone(), AtomicBool::new(false));
        let change = || {
            let mut wire = Wire::open(&other);
            // The range is finite, so that this thread ends even if the test fails before it sets `stopped`.
            for rate in (1_000_000..1_020_000).take_while(|_| !stopped.load(Ordering::Relaxed)) {
                let configs = vec![AlterableConfig {
                    name: "leader.replication.throttled.rate".into(),
                    config_operation: 0,
                    value: Some(rate.to_string().into()),
                }];
                let resources =
                    vec![AlterConfigsResource { resource_type: 4, resource_name: "".into(), configs }];
                let request = IncrementalAlterConfigsRequest { resources, validate_only: false };
                let changed = wire.call(&request, 1).responses.remove(0);
                assert_eq!(changed.error_code, 0, "round {round}: {changed:?}");
            }
        };
        std::thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(change);
            }
            let request = UnregisterBrokerRequest { broker_id: response.controller_id };
            let code = Wire::open(&other).call(&request, 0).error_code;
            let left = code == 0 && cluster.nodes[leads].take().expect("the leader").wait().success();
            stopped.store(true, Ordering::Relaxed);
            assert!(left, "round {round}: error {code}");
        });
    }
}

/// A new producer's first batch is rejected while a replica is down. Its second batch arrives after the replica
/// returns, and must be rejected too. Otherwise every retry of the first batch would fail with
/// OUT_OF_ORDER_SEQUENCE_NUMBER.
#[test]
#[ignore = ".ci/run cluster"]
fn no_batch_overtakes_a_rejected_first_batch() {
    let mut cluster = Cluster::start(&mut || vec!["--set=min.insync.replicas=3".to_owned()]);
    let id = create_on(&cluster, "orders", &[0, 1, 2]);
    let mut wire = Wire::open(&cluster.bootstrap[0]);
    let mut send = |batch| produce(&mut wire, 9, "orders", id, 0, batch).error_code;
    cluster.end(2, StopMode::Killed);
    eventually("the ISR shrinks", || send(batch(&["plain"])) == 19);
    assert_eq!(send(of_producer(7, 0, 0, 1)), 19);
    cluster.start_all(&mut || vec!["--set=min.insync.replicas=3".to_owned()]);
    eventually("the replica is back", || send(batch(&["plain"])) == 0);
    assert_ne!(send(of_producer(7, 0, 1, 1)), 0);
    for sequence in 0..2 {
        eventually("the batch is accepted", || send(of_producer(7, 0, sequence, 1)) == 0);
    }
}

/// A transaction's first batch is rejected because the transaction coordinator cannot verify it yet. Later batches must
/// not be accepted until the first has been.
#[test]
#[ignore = ".ci/run cluster"]
fn no_batch_overtakes_one_that_waits_for_its_coordinator() {
    let mut cluster = Cluster::start(&mut one_coordinator);
    let at = coordinator(&cluster, 1);
    let offline = (at + 1) % 3;
    let orders = ("orders", create_on(&cluster, "orders", &[at]));
    create_on(&cluster, "away", &[offline]);
    let mut wire = Wire::open(&cluster.bootstrap[at]);
    let mut producer = Transactional::begin(&mut wire, "writer");
    assert_eq!(producer.add(&mut wire, 3, "away", 0), 0);
    cluster.end(offline, StopMode::Killed);
    assert_eq!(retry_coordinator_errors(|| (producer.end(&mut wire, 3, true), ())).0, 0);
    assert_eq!(producer.produce(&mut wire, 11, orders, "second"), 19);
    cluster.start_all(&mut one_coordinator);
    assert_eq!(producer.add(&mut wire, 3, "orders", 0), 0);
    assert_ne!(Transactional { sequence: 1, ..producer.clone() }.produce(&mut wire, 11, orders, "third"), 0);
    for value in ["second", "third"] {
        assert_eq!(producer.produce(&mut wire, 11, orders, value), 0);
    }
    assert_eq!(producer.end(&mut wire, 3, true), 0);
    assert_eq!(settled(&mut wire, orders.1), ["first", "second", "third"]);
}

/// A sole replica elects itself before it replays its log. That log starts with a membership that does not include it.
#[test]
#[ignore = ".ci/run cluster"]
fn a_sole_replica_restarts_after_a_reassignment() {
    let mut cluster = Cluster::start(&mut one_coordinator);
    let id = create_on(&cluster, "moved", &[0]);
    let mut wire = Wire::open(&cluster.bootstrap[0]);
    for _ in 0..1000 {
        assert_eq!(produce(&mut wire, 9, "moved", id, 0, batch(&["x"])).error_code, 0);
    }
    let reassign = ["cluster", "reassign", "moved", "0:3", "-B", &cluster.brokers()].map(str::to_owned);
    assert!(client_command().args(reassign).output().expect("the command").status.success());
    eventually("the reassignment completes", || {
        describe(&mut wire, "moved").partitions.iter().any(|it| it.replica_nodes == [3] && it.leader_id == 3)
    });
    cluster.end(2, StopMode::Killed);
    cluster.start_all(&mut one_coordinator);
    let mut wire = Wire::open(&cluster.bootstrap[2]);
    assert_eq!(produce(&mut wire, 9, "moved", id, 0, batch(&["x"])).base_offset, 1001);
}
