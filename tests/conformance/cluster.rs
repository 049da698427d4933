//! Client-visible behaviour of a three-broker cluster.

use std::{thread, time::Duration};

use alluvium::protocol::{
    ErrorCode, Str,
    messages::{
        create_topics::{CreatableTopic, CreateTopicsRequest},
        delete_topics::DeleteTopicsRequest,
        fetch::FetchRequest,
        find_coordinator::FindCoordinatorRequest,
        init_producer_id::InitProducerIdRequest,
        metadata::{MetadataRequest, MetadataResponse},
    },
};

use super::{
    batches::records,
    failover::create_on,
    requests::{batch, describe, fetch_from, new_topic, produce},
};
use crate::support::{
    broker::{Broker, client_command, http_get},
    cluster::{Cluster, StopMode},
    peer::{self, Connection},
    ports::free_addresses,
    wait::eventually,
    wire::Wire,
};

/// Three brokers in the racks a, b and c.
pub(super) fn start() -> Cluster {
    let mut racks = ["a", "b", "c"].into_iter().cycle();
    let mut next = || vec!["--set".to_owned(), format!("broker.rack={}", racks.next().expect("a rack"))];
    Cluster::start(&mut next)
}

fn all_topics(broker: &str) -> MetadataResponse {
    Wire::open(broker).call(&MetadataRequest { topics: None, ..MetadataRequest::default() }, 12)
}

/// Creates a topic with replication factor `replicas` and returns the error code.
fn create(broker: &str, name: &str, replicas: i16, configs: &[(&str, &str)]) -> i16 {
    let topics = vec![CreatableTopic { replication_factor: replicas, ..new_topic(name, 3, configs) }];
    let request = CreateTopicsRequest { topics, timeout_ms: 30_000, ..CreateTopicsRequest::default() };
    let mut wire = Wire::open(broker);
    let code = wire.call(&request, 7).topics[0].error_code;
    // On a busy machine another replica may be elected first; it transfers leadership within seconds.
    eventually("the preferred replicas lead", || {
        let partitions = describe(&mut wire, name).partitions;
        code != 0 || partitions.iter().filter(|it| it.leader_id == it.replica_nodes[0]).count() == 3
    });
    code
}

/// Any broker accepts metadata changes, and all brokers return the same metadata afterwards.
#[test]
#[ignore = ".ci/run cluster"]
fn any_broker_accepts_metadata_changes() {
    let cluster = start();
    let brokers = &cluster.bootstrap;
    for (replicas, broker) in [(1, 0), (2, 1), (3, 2)] {
        assert_eq!(create(&brokers[broker], &format!("of-{replicas}"), replicas, &[]), 0);
    }
    assert_eq!(create(&brokers[2], "of-4", 4, &[]), ErrorCode::InvalidReplicationFactor.number());
    assert_eq!(create(&brokers[1], "of-3", 3, &[]), ErrorCode::TopicAlreadyExists.number());
    eventually("all brokers report the preferred leaders", || {
        let responses: Vec<_> = brokers.iter().map(|broker| all_topics(broker)).collect();
        let mut partitions = responses[0].topics.iter().flat_map(|topic| &topic.partitions);
        partitions
            .all(|it| it.leader_id == it.replica_nodes[0] && it.isr_nodes.len() == it.replica_nodes.len())
            && responses.iter().all(|response| *response == responses[0])
    });
    let response = all_topics(&brokers[0]);
    assert_eq!(response.brokers.len(), 3);
    assert!(response.brokers.iter().any(|broker| broker.node_id == response.controller_id));
    for topic in &response.topics {
        let name = topic.name.as_deref().unwrap_or_default();
        let replicas: usize = name.trim_start_matches("of-").parse().expect("the number of replicas");
        for partition in &topic.partitions {
            assert_eq!(partition.replica_nodes.len(), replicas, "{name}");
            assert_eq!(partition.isr_nodes.len(), replicas, "{name}");
            assert_eq!(partition.leader_id, partition.replica_nodes[0], "{name}");
        }
    }
    let mut ids: Vec<i64> = (0..30)
        .map(|turn| {
            let request = InitProducerIdRequest {
                producer_id: -1,
                producer_epoch: -1,
                ..InitProducerIdRequest::default()
            };
            let response = Wire::open(&brokers[turn % 3]).call(&request, 4);
            assert_eq!(response.error_code, 0);
            response.producer_id
        })
        .collect();
    ids.sort_unstable();
    ids.dedup();
    assert_eq!(ids.len(), 30, "an ID was allocated twice");
    for (turn, name) in ["of-1", "of-2", "of-3"].into_iter().enumerate() {
        let request = DeleteTopicsRequest {
            topic_names: vec![Str::from_static(name)],
            timeout_ms: 30_000,
            ..DeleteTopicsRequest::default()
        };
        assert_eq!(Wire::open(&brokers[turn]).call(&request, 5).responses[0].error_code, 0, "{name}");
    }
    eventually("the topics are gone everywhere", || {
        brokers.iter().all(|broker| all_topics(broker).topics.is_empty())
    });
}

/// A write needs both `min.insync.replicas` and a majority. A consumer that gives its rack is redirected to the replica
/// in that rack, which serves committed records.
#[test]
#[ignore = ".ci/run cluster"]
fn min_isr_and_follower_fetching() {
    let mut cluster = start();
    let brokers = cluster.bootstrap.clone();
    assert_eq!(create(&brokers[0], "all", 3, &[("min.insync.replicas", "3")]), 0);
    assert_eq!(create(&brokers[0], "two", 3, &[("min.insync.replicas", "2")]), 0);
    let topic = describe(&mut Wire::open(&brokers[0]), "two");
    let leader = topic.partitions[0].leader_id;
    let at = |node: i32| brokers[node as usize - 1].as_str();
    let mut wire = Wire::open(at(leader));
    assert_eq!(produce(&mut wire, 9, "two", topic.topic_id, 0, batch(&["x", "y"])).error_code, 0);

    let near = leader % 3 + 1;
    let rack = ["a", "b", "c"][near as usize - 1];
    let from = |wire: &mut Wire, rack: &str| {
        let request = FetchRequest { rack_id: Str::from(rack), ..fetch_from(topic.topic_id, 0, 0, 5000) };
        wire.call(&request, 13).responses.remove(0).partitions.remove(0)
    };
    eventually("the follower has the records", || from(&mut wire, rack).preferred_read_replica == near);
    let response = from(&mut wire, rack);
    assert_eq!((response.error_code, response.preferred_read_replica), (0, near));
    assert!(records(&response).is_empty());
    assert_eq!(records(&from(&mut wire, "elsewhere")).len(), 2);
    let mut follower = Wire::open(at(near));
    assert_eq!(records(&from(&mut follower, rack)).len(), 2);
    assert_eq!(from(&mut follower, "").error_code, ErrorCode::NotLeaderOrFollower.number());

    let all = describe(&mut Wire::open(&brokers[0]), "all");
    let gone =
        (1..=3).find(|node| *node != leader && *node != all.partitions[0].leader_id).expect("a follower");
    let admin = cluster.nodes[leader as usize - 1].as_ref().expect("a broker").admin.clone();
    let ready = |path: &str| http_get(&admin, path).starts_with("HTTP/1.1 200");
    eventually("all replicas are in sync", || ready("/readyz?strict=1"));
    eventually("the probe has passed once", || ready("/readyz?caught-up=1"));
    cluster.end(gone as usize - 1, StopMode::Killed);
    eventually("no other broker may stop now", || !ready("/readyz?strict=1"));
    assert!(ready("/readyz") && ready("/readyz?caught-up=1"));
    let mut leads_all = Wire::open(at(all.partitions[0].leader_id));
    eventually("a record that needs three replicas is rejected", || {
        let response = produce(&mut leads_all, 9, "all", all.topic_id, 0, batch(&["x"]));
        response.error_code == ErrorCode::NotEnoughReplicas.number()
    });
    assert_eq!(produce(&mut wire, 9, "two", topic.topic_id, 0, batch(&["z"])).error_code, 0);
}

/// A broker is killed while the first elections of a new topic are running, and stays down.
#[test]
#[ignore = ".ci/run long"]
fn a_topic_gets_leaders_if_a_broker_dies_while_it_is_created() {
    let mut cluster = start();
    let topics = vec![CreatableTopic { replication_factor: 3, ..new_topic("new", 150, &[]) }];
    let request = CreateTopicsRequest { topics, timeout_ms: 30_000, ..CreateTopicsRequest::default() };
    let mut creating = Wire::open(&cluster.bootstrap[1]);
    creating.send(&request, 7);
    let mut wire = Wire::open(&cluster.bootstrap[1]);
    let mut leaders = || Vec::from_iter(describe(&mut wire, "new").partitions.iter().map(|it| it.leader_id));
    eventually("the first leader is elected", || leaders().iter().any(|leader| *leader > 0));
    cluster.end(0, StopMode::Killed);
    eventually("the other brokers lead", || leaders().iter().filter(|leader| **leader > 1).count() == 150);
}

/// All brokers agree on a group's coordinator, other brokers reject the group's requests, and committed offsets survive
/// a coordinator crash.
#[test]
#[ignore = ".ci/run cluster"]
fn commits_outlive_their_coordinator() {
    let mut cluster = start();
    let brokers = cluster.bootstrap.clone();
    assert_eq!(create(&brokers[0], "read", 3, &[]), 0);
    let find = |broker: &str| {
        let request =
            FindCoordinatorRequest { key: Str::from_static("readers"), ..FindCoordinatorRequest::default() };
        let response = Wire::open(broker).call(&request, 3);
        (response.error_code == 0).then_some(response.node_id)
    };
    eventually("there is a coordinator", || find(&brokers[0]).is_some());
    // Otherwise a preferred leader election could move the coordinator during the test.
    eventually("the preferred replicas lead", || {
        let partitions = describe(&mut Wire::open(&brokers[0]), "__consumer_offsets").partitions;
        !partitions.is_empty() && partitions.iter().all(|it| it.leader_id == it.replica_nodes[0])
    });
    let first = find(&brokers[0]).expect("a coordinator");
    eventually("all brokers report it", || brokers.iter().all(|broker| find(broker) == Some(first)));
    let commit = |node: i32, offset: i64| {
        let mut connection = Connection::open(&brokers[node as usize - 1]).expect("a connection");
        peer::commit(&mut connection, "readers", "read", offset).expect("a response")
    };
    eventually("a commit succeeds", || commit(first, 7) == 0);
    assert_eq!(commit(first % 3 + 1, 8), ErrorCode::NotCoordinator.number());
    // Create one single-replica topic per broker, so that the group coordinator leads one topic and has no replica of
    // the other two.
    for at in 0..3 {
        let name = format!("on-{at}");
        create_on(&cluster, &name, &[at]);
        let mut coordinator = Connection::open(&brokers[first as usize - 1]).expect("a connection");
        assert_eq!(peer::commit(&mut coordinator, "readers", &name, 0).expect("a response"), 0);
    }
    let admin = &cluster.nodes[first as usize - 1].as_ref().expect("the coordinator").admin;
    eventually("the coordinator reports the total lag", || {
        http_get(admin, "/metrics").contains(r#"alluvium_consumer_group_lag_sum{group="readers"} 3"#)
    });
    cluster.end(first as usize - 1, StopMode::Killed);
    let living = &brokers[(first % 3) as usize];
    eventually("another broker is the coordinator", || find(living).is_some_and(|node| node != first));
    let next = find(living).expect("a coordinator");
    let mut connection = Connection::open(&brokers[next as usize - 1]).expect("a connection");
    let mut committed = || peer::committed(&mut connection, "readers", "read").expect("a response");
    eventually("the coordinator has loaded", || committed().0 == 0);
    assert_eq!(committed(), (0, 7));
    assert_eq!(commit(next, 9), 0);
}

/// A fourth broker joins. Broker 1 enters maintenance mode, where it leads no partitions, and is then decommissioned
/// with one command: its replicas move to the new broker under load, and its process exits.
#[test]
#[ignore = ".ci/run cluster"]
fn a_broker_is_replaced() {
    let mut cluster = start();
    assert_eq!(create(&cluster.bootstrap[0], "orders", 3, &[]), 0);
    // Block replica moves with a 0% disk limit before the fourth broker joins. Otherwise the balancer would give it
    // replicas.
    cluster.set_for_all("replica.moves.disk.max.percent", "0");
    let address = free_addresses(2);
    let arguments: Vec<String> = [
        ("--node-id", "4".to_owned()),
        ("--peer-listen", address[0].clone()),
        ("--seeds", cluster.seeds.join(",")),
        ("--set", "wal.file.bytes=4194304".to_owned()),
    ]
    .into_iter()
    .flat_map(|(name, value)| [name.to_owned(), value])
    .collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let fourth = Broker::restart(&cluster.folder.path().join("4"), &address[1], &arguments);
    let run = |line: &str| {
        let ran = client_command().args(line.split(' ')).args(["--brokers", &fourth.bootstrap]).output();
        let ran = ran.expect("the binary");
        assert!(ran.status.success(), "{line}: {}", String::from_utf8_lossy(&ran.stderr));
        String::from_utf8_lossy(&ran.stdout).into_owned()
    };
    let brokers = cluster.brokers();
    let write = |count: usize| {
        for value in 0..count {
            eventually("a record is accepted", || {
                let leader = peer::leader(&brokers, "orders", 0).and_then(|leader| Connection::open(&leader));
                let sent = leader.and_then(|mut leader| {
                    peer::produce(&mut leader, "orders", 0, peer::batch(&[value.to_string()]))
                });
                sent.is_ok_and(|(code, _)| code == 0)
            });
        }
    };
    write(20);
    create_on(&cluster, "single", &[0]);
    assert!(run("cluster maintenance on 1 --wait --force").contains("maintenance"));
    assert!(all_topics(&fourth.bootstrap).topics[0].partitions.iter().all(|it| it.leader_id != 1));
    eventually("the reason is reported", || {
        let mut nodes = cluster.nodes.iter().flatten();
        nodes.any(|node| http_get(&node.admin, "/events").contains("replica moves are blocked: the disks"))
    });
    // While moves are paused, broker 1 keeps its replicas and its decommission can still be cancelled.
    run("cluster balance pause");
    cluster.ignore_disk_use();
    run("cluster decommission 1");
    let cancelled = run("cluster decommission 1 --cancel -O csv");
    assert!(cancelled.contains("1,serves,4,"), "{cancelled}");
    run("cluster reassign single 0:2");
    thread::sleep(Duration::from_secs(3));
    assert!(run("cluster moves").contains("single"), "a paused move has ended");
    let first = cluster.nodes[0].as_ref().expect("the first broker");
    eventually("a paused move does not block a restart", || {
        http_get(&first.admin, "/readyz?strict=1").starts_with("HTTP/1.1 200")
    });
    run("cluster balance on");
    let leaving = thread::scope(|scope| {
        let leaving = scope.spawn(|| run("cluster decommission 1 --wait"));
        write(20);
        leaving.join().expect("the command")
    });
    assert!(leaving.contains("gone"), "{leaving}");
    let mut first = cluster.nodes[0].take().expect("the first broker");
    assert!(first.wait().success(), "{}", first.log());
    run("cluster health --wait");
    let response = all_topics(&fourth.bootstrap);
    assert_eq!(response.brokers.iter().map(|broker| broker.node_id).collect::<Vec<_>>(), [2, 3, 4]);
    for partition in &response.topics[0].partitions {
        let mut nodes = partition.replica_nodes.clone();
        nodes.sort_unstable();
        assert_eq!(nodes, [2, 3, 4]);
    }
    assert_eq!(peer::read_at_leader(&fourth.bootstrap, "orders", 0).len(), 40);
    assert!(run("cluster quorum").contains("leader"));
}

/// franz-go stops checking for truncation once it sees an epoch of -1.
#[test]
#[ignore = ".ci/run cluster"]
fn a_partition_without_a_leader_keeps_its_epoch() {
    let mut cluster = start();
    let topics = [("only-replica", &[2][..]), ("lost-leader", &[2, 0]), ("lost-follower", &[0, 2])];
    let epochs = topics.map(|(name, nodes)| {
        create_on(&cluster, name, nodes);
        (name, describe(&mut Wire::open(&cluster.bootstrap[0]), name).partitions[0].leader_epoch)
    });
    cluster.end(2, StopMode::Killed);
    for broker in &cluster.bootstrap[..2] {
        for (name, epoch) in epochs {
            let partition = || describe(&mut Wire::open(broker), name).partitions.remove(0);
            eventually("the partition has no leader", || partition().leader_id == -1);
            assert_eq!(partition().leader_epoch, epoch, "{name} at {broker}");
        }
    }
}
