//! Metadata and bootstrap.

use std::time::{Duration, Instant};

use alluvium::protocol::{
    ErrorCode, Str,
    messages::{
        create_topics::CreateTopicsRequest,
        delete_topics::DeleteTopicsRequest,
        fetch::FetchRequest,
        find_coordinator::FindCoordinatorRequest,
        init_producer_id::InitProducerIdRequest,
        metadata::{MetadataRequest, MetadataRequestTopic, MetadataTopic},
        produce::ProduceRequest,
    },
};
use uuid::Uuid;

use super::{
    batches::of_producer,
    requests::{batch, create, describe, fetch_from, fresh, named, new_topic, produce, produce_to, shared},
};
use crate::support::{broker::Broker, wait::DEADLINE, wire::Wire};

/// Responses contain the advertised address, never the bind address.
#[test]
fn metadata_has_advertised_addresses() {
    let mut wire = Wire::open(shared());
    let response = wire.call(&named(&[]), 12);
    let (host, port) = shared().rsplit_once(':').expect("host:port");
    let broker = &response.brokers[0];
    assert_eq!((&*broker.host, broker.port.to_string().as_str(), broker.node_id), (host, port, 1));
    assert_eq!(response.controller_id, 1, "a live broker that accepts admin requests");

    let elsewhere = Broker::ephemeral_with(&[
        "--listen",
        "PLAINTEXT://0.0.0.0:0",
        "--advertise",
        "PLAINTEXT://broker.example:0",
        "--set",
        "broker.rack=r1",
    ]);
    let port = elsewhere.bootstrap.rsplit(':').next().expect("a port");
    let response = Wire::open(&format!("127.0.0.1:{port}")).call(&named(&[]), 12);
    let broker = &response.brokers[0];
    let reported = (&*broker.host, broker.port.to_string(), broker.rack.as_deref());
    assert_eq!(reported, ("broker.example", port.to_owned(), Some("r1")));
}

/// The node ID, cluster ID, topic IDs and partitions survive a restart. Each restart increases the leader epoch, which
/// Fetch uses for fencing.
#[test]
fn identities_survive_a_restart() {
    let data = tempfile::tempdir().expect("a data directory");
    let look = |broker: &Broker| {
        let mut wire = Wire::open(&broker.bootstrap);
        let response = wire.call(&named(&["kept"]), 12);
        let epochs: Vec<i32> =
            response.topics[0].partitions.iter().map(|partition| partition.leader_epoch).collect();
        let mut fetch_knowing = |partition: i32, epoch: i32| {
            let mut request = fetch_from(response.topics[0].topic_id, partition, 0, 0);
            request.topics[0].partitions[0].current_leader_epoch = epoch;
            wire.call::<FetchRequest>(&request, 13).responses[0].partitions[0].error_code
        };
        for (partition, epoch) in (0..).zip(&epochs) {
            assert_eq!(fetch_knowing(partition, *epoch), 0, "the epoch in Metadata is the one checked");
            assert_eq!(fetch_knowing(partition, epoch + 1), 75);
            // An older epoch gets FENCED_LEADER_EPOCH (74). Epoch 0 counts as unknown.
            assert_eq!(fetch_knowing(partition, epoch - 1), if *epoch == 1 { 0 } else { 74 });
        }
        ((response.cluster_id, response.brokers[0].node_id, response.topics[0].topic_id), epochs)
    };
    let mut broker = Broker::on(data.path(), &[]);
    create(&mut Wire::open(&broker.bootstrap), "kept", 3, &[]);
    let (before, mut epochs) = look(&broker);
    assert!(before.0.as_ref().is_some_and(|id| id.len() == 22), "{before:?}");
    for graceful in [true, false] {
        if graceful {
            broker.terminate();
            assert!(broker.wait().success());
        } else {
            broker.kill();
        }
        broker = Broker::on(data.path(), &[]);
        let (after, later) = look(&broker);
        assert_eq!(after, before);
        assert!(
            later.iter().zip(&epochs).all(|(later, earlier)| later > earlier),
            "{epochs:?} then {later:?}"
        );
        epochs = later;
    }
}

/// Unknown and invalid topics are listed with an error and no partitions, never omitted.
#[test]
fn unknown_and_invalid_topics_get_errors() {
    let mut wire = Wire::open(shared());
    let long = "x".repeat(250);
    for (name, error) in
        [("no-such-topic", 3), ("", 17), (".", 17), ("..", 17), ("a b", 17), (long.as_str(), 17)]
    {
        let topic = describe(&mut wire, name);
        assert_eq!(topic.error_code, error, "{name:?}");
        assert_eq!(topic.name.as_deref(), Some(name));
        assert!(topic.partitions.is_empty());
    }
    assert_eq!(describe(&mut wire, "no-such-topic").error_code, 3, "the request did not create the topic");
}

/// Metadata auto-creates a topic if both the broker and the request allow it. The topic is usable once it is listed
/// without an error.
#[test]
fn metadata_auto_creates_topics() {
    let mut wire = Wire::open(shared());
    for version in [0, 4, 13] {
        let name = fresh("auto");
        let mut topic = wire.call(&named(&[&name]), version).topics.remove(0);
        // Retry on UNKNOWN_TOPIC_OR_PARTITION until the topic is ready.
        let deadline = Instant::now() + DEADLINE;
        while topic.error_code == 3 && Instant::now() < deadline {
            topic = wire.call(&named(&[&name]), version).topics.remove(0);
        }
        assert_eq!(topic.error_code, 0, "v{version}");
        assert_eq!(topic.partitions.len(), 1);
        assert_eq!(topic.partitions[0].leader_id, 1);
        let produced = wire.call(&produce_to(&name, topic.topic_id, 0, batch(&["at once"])), 9);
        assert_eq!(produced.responses[0].partitions[0].error_code, 0);
    }
    let rejecting = Broker::ephemeral_with(&["--set", "auto.create.topics.enable=false"]);
    let topic = Wire::open(&rejecting.bootstrap).call(&named(&["auto"]), 12).topics.remove(0);
    assert_eq!(topic.error_code, 3);
}

/// A partition that is offline after losing records is still listed, so that the key-to-partition mapping does not
/// change.
#[test]
fn a_leaderless_partition_is_still_listed() {
    let data = tempfile::tempdir().expect("a data directory");
    let mut broker = Broker::on(data.path(), &[]);
    let mut wire = Wire::open(&broker.bootstrap);
    let id = create(&mut wire, "split", 3, &[]);
    for partition in 0..3 {
        assert_eq!(produce(&mut wire, 9, "split", id, partition, batch(&["a", "b"])).error_code, 0);
    }
    broker.terminate();
    assert!(broker.wait().success());
    let log = data.path().join("split-1/00000000000000000000.log");
    let file = std::fs::OpenOptions::new().write(true).open(&log).expect("the log");
    let length = file.metadata().expect("its length").len();
    file.set_len(length - 10).expect("truncating the file");

    let broker = Broker::on(data.path(), &[]);
    let mut wire = Wire::open(&broker.bootstrap);
    let leaders = |topic: &MetadataTopic| -> Vec<_> {
        topic.partitions.iter().map(|p| (p.partition_index, p.error_code, p.leader_id)).collect()
    };
    let described = describe(&mut wire, "split");
    assert_eq!(leaders(&described), [(0, 0, 1), (1, 5, -1), (2, 0, 1)], "{}", broker.log());
    assert_eq!(produce(&mut wire, 9, "split", id, 1, batch(&["c"])).error_code, 56);
    assert_eq!(produce(&mut wire, 9, "split", id, 2, batch(&["c"])).error_code, 0);
}

/// Topics can be looked up by ID, and a recreated topic gets a new ID. Metadata v10 and v11 return IDs but do not
/// support lookup by ID.
#[test]
fn topic_ids_identify_topics() {
    let mut wire = Wire::open(shared());
    let name = fresh("ids");
    let id = create(&mut wire, &name, 1, &[]);
    assert!(!id.is_nil());
    let query = |topic_id, name: Option<&str>| MetadataRequest {
        topics: Some(vec![MetadataRequestTopic { topic_id, name: name.map(Str::from) }]),
        ..MetadataRequest::default()
    };
    let found = wire.call(&query(id, None), 12).topics.remove(0);
    assert_eq!((found.error_code, found.name.as_deref(), found.topic_id), (0, Some(name.as_str()), id));
    let missing = wire.call(&query(Uuid::from_u128(7), None), 12).topics.remove(0);
    assert_eq!((missing.error_code, missing.topic_id), (100, Uuid::from_u128(7)));
    for version in [10, 11] {
        assert_eq!(wire.call(&query(id, Some(&name)), version).topics[0].error_code, 42, "v{version}");
    }
    let delete = DeleteTopicsRequest {
        topic_names: vec![Str::from(name.as_str())],
        timeout_ms: 30_000,
        ..DeleteTopicsRequest::default()
    };
    assert_eq!(wire.call(&delete, 4).responses[0].error_code, 0);
    assert_ne!(create(&mut wire, &name, 1, &[]), id, "a new topic has a new id");
    assert_eq!(wire.call(&query(id, None), 12).topics[0].error_code, 100);
}

#[test]
fn authorized_operations_only_when_requested() {
    let mut wire = Wire::open(shared());
    let name = fresh("operations");
    create(&mut wire, &name, 1, &[]);
    let response = wire.call(&named(&[&name]), 8);
    assert_eq!(response.cluster_authorized_operations, i32::MIN);
    assert_eq!(response.topics[0].topic_authorized_operations, i32::MIN);
    let request = MetadataRequest {
        include_cluster_authorized_operations: true,
        include_topic_authorized_operations: true,
        ..named(&[&name])
    };
    let response = wire.call(&request, 8);
    assert_ne!(response.cluster_authorized_operations, i32::MIN);
    assert_eq!(response.topics[0].topic_authorized_operations, 0b1101_1111_1000);
}

/// The offsets topic is marked internal, unlike user topics. It is created by the first FindCoordinator request.
#[test]
fn internal_topics_are_marked() {
    let broker = Broker::ephemeral();
    let mut wire = Wire::open(&broker.bootstrap);
    assert_eq!(describe(&mut wire, "__consumer_offsets").error_code, 3);
    let find = FindCoordinatorRequest { key: Str::from("a group"), ..FindCoordinatorRequest::default() };
    let deadline = Instant::now() + DEADLINE;
    while wire.call(&find, 3).error_code == 15 {
        assert!(Instant::now() < deadline);
        std::thread::sleep(Duration::from_millis(10));
    }
    let internal = describe(&mut wire, "__consumer_offsets");
    assert!(internal.is_internal && internal.error_code == 0 && internal.partitions.len() == 12);
    let name = fresh("ordinary");
    create(&mut wire, &name, 1, &[]);
    assert!(!describe(&mut wire, &name).is_internal);
}

/// Metadata and leader hints give the address of the listener that the client connected to, so LISTENER_NOT_FOUND is
/// never needed.
#[test]
fn clients_get_their_listeners_address() {
    let (broker, [inside, outside]) = two_listeners(&[
        "--advertise",
        "PLAINTEXT://inside.example:0",
        "--advertise",
        "OUTSIDE://outside.example:0",
    ]);
    let mut id = None;
    for (port, host) in [(inside, "inside.example"), (outside, "outside.example")] {
        let mut wire = Wire::open(&format!("127.0.0.1:{port}"));
        let id = *id.get_or_insert_with(|| create(&mut wire, "reached", 2, &[]));
        for version in [5, 6, 12] {
            let response = wire.call(&named(&["reached"]), version);
            let reported: Vec<_> = response
                .brokers
                .iter()
                .map(|reported| (reported.node_id, &*reported.host, reported.port.to_string()))
                .collect();
            assert_eq!(reported, [(1, host, port.clone())], "v{version}");
            let leaders = response.topics[0].partitions.iter().map(|one| (one.error_code, one.leader_id));
            assert_eq!(leaders.collect::<Vec<_>>(), [(0, 1); 2], "v{version}");
        }
        let mut fenced = fetch_from(id, 0, 0, 0);
        // Older than the first epoch. -1 and 0 are not checked.
        fenced.topics[0].partitions[0].current_leader_epoch = -2;
        let response = wire.call(&fenced, 16);
        let reply = &response.responses[0].partitions[0];
        assert_eq!((reply.error_code, reply.current_leader.leader_id), (74, 1));
        let leader = &response.node_endpoints[0];
        assert_eq!((&*leader.host, leader.port.to_string()), (host, port.clone()));
    }
    drop(broker);
}

/// Starts a broker with the listeners PLAINTEXT and OUTSIDE. Returns the broker and the ports of the two listeners.
fn two_listeners(arguments: &[&str]) -> (Broker, [String; 2]) {
    let listeners = [
        "--listen",
        "PLAINTEXT://127.0.0.1:0",
        "--listen",
        "OUTSIDE://127.0.0.1:0",
        "--set",
        "listener.security.protocol.map=OUTSIDE:PLAINTEXT",
    ];
    let broker = Broker::ephemeral_with(&[&listeners, arguments].concat());
    let port = |address: &str| address.rsplit(':').next().expect("a port").to_owned();
    let (inside, admin) = (port(&broker.bootstrap), port(&broker.admin));
    let mut listening = broker.listening_ports();
    listening.retain(|port| *port != inside && *port != admin && !broker.http.ends_with(&format!(":{port}")));
    let outside = listening.pop().expect("a second listener");
    (broker, [inside, outside])
}

/// `max.connections.per.ip` applies across all listeners.
#[test]
fn connections_of_an_address_are_counted_over_all_listeners() {
    let (broker, [inside, outside]) = two_listeners(&["--set", "max.connections.per.ip=2"]);
    let open = |port: &str| Wire::open(&format!("127.0.0.1:{port}"));
    let mut first = open(&inside);
    let mut second = open(&outside);
    for wire in [&mut first, &mut second] {
        assert_eq!(wire.call(&named(&[]), 12).brokers.len(), 1);
    }
    open(&outside).assert_closed();
    open(&inside).assert_closed();
    assert_eq!(first.call(&named(&[]), 12).brokers.len(), 1);
    drop(broker);
}

/// The first replica is the preferred leader, and the leader is in sync.
#[test]
fn replicas_name_the_preferred_leader() {
    let mut wire = Wire::open(shared());
    let name = fresh("replicas");
    create(&mut wire, &name, 5, &[]);
    let topic = describe(&mut wire, &name);
    assert_eq!(topic.partitions.len(), 5);
    for (index, partition) in (0..).zip(&topic.partitions) {
        assert_eq!(partition.partition_index, index);
        assert_eq!(partition.error_code, 0);
        assert_eq!(partition.replica_nodes[0], partition.leader_id);
        assert!(partition.isr_nodes.contains(&partition.leader_id));
        assert!(partition.offline_replicas.is_empty());
    }
}

/// Metadata requests keep completing while 1,000 partitions are being created.
#[test]
fn partition_creation_does_not_block_metadata() {
    let broker = Broker::ephemeral();
    // Allow ten attempts, because on a busy machine the test may complete too few Metadata requests before topic
    // creation ends. A broker that blocks Metadata fails every attempt.
    let passes = |round| responses_during_a_creation(&broker, round) >= 5;
    assert!((0..10).any(passes), "the response waits until the partitions exist");
}

fn responses_during_a_creation(broker: &Broker, round: u32) -> u32 {
    let name = format!("many-{round}");
    let mut wire = Wire::open(&broker.bootstrap);
    let mut creating = Wire::open(&broker.bootstrap);
    let topics = vec![new_topic(&name, 1000, &[])];
    let request = CreateTopicsRequest { topics, timeout_ms: 60_000, ..CreateTopicsRequest::default() };
    let correlation = creating.send(&request, 5);
    let created = std::thread::spawn(move || {
        assert_eq!(creating.receive::<CreateTopicsRequest>(5, correlation).topics[0].error_code, 0);
    });
    let mut responses = 0;
    while !created.is_finished() {
        describe(&mut wire, &name);
        responses += 1;
    }
    created.join().expect("the creation");
    let topic = describe(&mut wire, &name);
    assert!(topic.error_code == 0 && topic.partitions.iter().all(|partition| partition.leader_id == 1));
    // Exclude the last response, which may have arrived after creation finished.
    u32::saturating_sub(responses, 1)
}

/// Checks the classification of well-known retriable and non-retriable errors. The differential tests compare all codes
/// with Kafka's exception classes.
#[test]
fn retriable_codes_are_kafkas() {
    let listed = [2, 3, 5, 6, 7, 14, 15, 16, 19, 20, 51, 56, 72, 74, 75, 78, 88, 89, 100, 103];
    for number in listed {
        assert!(ErrorCode::from_number(number).is_some_and(ErrorCode::is_retriable), "{number}");
    }
    for number in [-1, 1, 10, 17, 22, 25, 27, 35, 36, 42, 45, 47, 87] {
        assert!(ErrorCode::from_number(number).is_some_and(|code| !code.is_retriable()), "{number}");
    }
}

/// Every partition accepts writes as soon as CreateTopics succeeds: two pipelined idempotent batches per partition are
/// both accepted, in order.
#[test]
fn a_created_topic_is_immediately_writable() {
    let mut wire = Wire::open(shared());
    let name = fresh("serving");
    let id = create(&mut wire, &name, 100, &[]);
    let producer = wire.call(&InitProducerIdRequest::default(), 4);
    assert_eq!(producer.error_code, 0);
    let mut sent = Vec::new();
    for partition in 0..100 {
        for sequence in 0..2 {
            let records = of_producer(producer.producer_id, producer.producer_epoch, sequence, 1);
            let request = produce_to(&name, id, partition, records);
            sent.push((i64::from(sequence), wire.send::<ProduceRequest>(&request, 13)));
        }
    }
    for (offset, correlation) in sent {
        let response = wire.receive::<ProduceRequest>(13, correlation);
        let reply = &response.responses[0].partitions[0];
        assert_eq!((reply.error_code, reply.base_offset), (0, offset));
    }
}

/// A topic that would exceed the file descriptor limit is not auto-created.
#[test]
fn auto_creation_keeps_within_the_limits_of_the_process() {
    let broker = Broker::ephemeral_with_descriptors(2_000, &["--set", "num.partitions=5000"]);
    let mut wire = Wire::open(&broker.bootstrap);
    let name = fresh("wide");
    assert_eq!(wire.call(&named(&[&name]), 12).topics[0].error_code, 44);
    assert_eq!(describe(&mut wire, &name).error_code, 3);
}

/// The cached all-topics response is up to date, in every version, after each topic creation or deletion.
#[test]
fn cached_metadata_is_never_stale() {
    let broker = Broker::ephemeral();
    let mut wire = Wire::open(&broker.bootstrap);
    let names = ["one", "two", "three"];
    for present in 0..=names.len() {
        if let Some(name) = present.checked_sub(1).map(|last| names[last]) {
            create(&mut wire, name, 3, &[]);
        }
        for version in 0..=13 {
            let all = MetadataRequest {
                topics: if version == 0 { Some(Vec::new()) } else { None },
                ..MetadataRequest::default()
            };
            for _ in 0..2 {
                let mut reported = wire.call(&all, version);
                assert_eq!(reported.topics.len(), present, "version {version}");
                if present > 0 {
                    let mut requested = wire.call(&named(&names[..present]), version);
                    reported.topics.sort_by_key(|topic| topic.name.clone());
                    requested.topics.sort_by_key(|topic| topic.name.clone());
                    assert_eq!(reported, requested, "version {version}");
                }
            }
        }
    }
    let request = DeleteTopicsRequest {
        topic_names: vec!["two".into()],
        timeout_ms: 30_000,
        ..DeleteTopicsRequest::default()
    };
    assert_eq!(wire.call(&request, 5).responses[0].error_code, 0);
    let reported = wire.call(&MetadataRequest::default(), 12);
    assert!(
        reported.topics.iter().map(|topic| topic.name.as_deref().unwrap_or_default()).eq(["one", "three"])
    );
}

/// Many concurrent Metadata requests for thousands of partitions do not delay another client's produce.
#[test]
#[ignore = ".ci/run timing"]
fn metadata_storms_do_not_delay_others() {
    const PARTITIONS: i32 = 2_000;
    let broker = Broker::ephemeral();
    let mut wire = Wire::open(&broker.bootstrap);
    create(&mut wire, "many", PARTITIONS, &[]);
    let id = create(&mut wire, "beside", 1, &[]);
    let mut clients: Vec<Wire> = (0..100).map(|_| Wire::open(&broker.bootstrap)).collect();
    let before = broker.cpu_time();
    let sent: Vec<i32> = clients.iter_mut().map(|wire| wire.send(&MetadataRequest::default(), 12)).collect();
    let begun = Instant::now();
    assert_eq!(produce(&mut wire, 9, "beside", id, 0, batch(&["x"])).error_code, 0);
    let waited = begun.elapsed();
    for (wire, correlation) in clients.iter_mut().zip(sent) {
        let reported = wire.receive::<MetadataRequest>(12, correlation);
        assert_eq!(
            reported.topics.iter().map(|topic| topic.partitions.len()).sum::<usize>(),
            PARTITIONS as usize + 1
        );
    }
    let together = broker.cpu_time() - before;
    assert!(waited < Duration::from_millis(500), "a produce waited {waited:?}");
    assert!(together < Duration::from_secs(1), "{together:?} of CPU time for 100 responses");
}

/// The cost of creating and deleting a topic does not grow with the number of existing topics.
#[test]
#[ignore = ".ci/run timing"]
fn topic_creation_cost_is_independent_of_topic_count() {
    let broker = Broker::ephemeral();
    let mut wire = Wire::open(&broker.bootstrap);
    let churn_topics = |wire: &mut Wire| {
        let before = broker.cpu_time();
        for _ in 0..200 {
            let name = fresh("passing");
            create(wire, &name, 1, &[]);
            let request = DeleteTopicsRequest {
                topic_names: vec![name.as_str().into()],
                timeout_ms: 30_000,
                ..DeleteTopicsRequest::default()
            };
            assert_eq!(wire.call(&request, 5).responses[0].error_code, 0);
        }
        broker.cpu_time() - before
    };
    churn_topics(&mut wire);
    let few = churn_topics(&mut wire);
    for _ in 0..8 {
        let topics = (0..500).map(|_| new_topic(&fresh("other.topic"), 1, &[])).collect();
        let request = CreateTopicsRequest { topics, timeout_ms: 60_000, ..CreateTopicsRequest::default() };
        assert!(wire.call(&request, 5).topics.iter().all(|topic| topic.error_code == 0));
    }
    let many = churn_topics(&mut wire);
    assert!(many < 3 * few, "{few:?} with no other topics, {many:?} with 4000");
}
