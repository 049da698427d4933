//! Protocol tests for share groups. Each group is named after its single-partition topic.

use alluvium::protocol::messages::{
    share_fetch::{AcknowledgementBatch, FetchPartition, FetchTopic, ShareFetchRequest, ShareFetchResponse},
    share_group_heartbeat::ShareGroupHeartbeatRequest,
};
use log_store::batch::{BatchBuilder, TRANSACTIONAL_BIT};
use serde_json::{Value, json};
use uuid::Uuid;

use super::{configure, consumers::commit, run, run_ok, start, topic};
use crate::support::{
    cluster::Cluster,
    http::{each, ok},
    peer::{self, Connection},
    wait::{eventually, wait_for},
    wire::Wire,
};

/// Acquired ranges, as (first offset, last offset, delivery count).
pub(super) type Acquired = Vec<(i64, i64, i16)>;
/// Acknowledgement batches, as (first offset, last offset, acknowledge types).
type AckBatches<'a> = &'a [(i64, i64, &'a [i8])];

pub(super) struct Member {
    wire: Wire,
    heartbeat: ShareGroupHeartbeatRequest,
    topic_id: Uuid,
    /// The share session epoch.
    epoch: i32,
}

fn joining(group: &str) -> ShareGroupHeartbeatRequest {
    let member_id = log_store::data_directory::kafka_uuid(Uuid::new_v4()).into();
    ShareGroupHeartbeatRequest {
        group_id: group.into(),
        member_id,
        subscribed_topic_names: Some(vec![group.into()]),
        ..Default::default()
    }
}

/// Appends a batch of `count` records.
pub(super) fn append(at: &str, name: &str, count: usize) {
    let batch = peer::batch(&vec!["x".to_owned(); count]);
    wait_for(|| {
        peer::produce(&mut Connection::open(at).ok()?, name, 0, batch.clone())
            .ok()
            .filter(|(code, _)| *code == 0)
    });
}

/// Creates a topic with batches of these sizes, and joins a new share group that starts at the earliest offset.
pub(super) fn begin(at: &str, name: &str, batches: &[usize]) -> Member {
    topic(at, name, 1);
    configure(at, name, "share.auto.offset.reset=earliest");
    for count in batches.iter() {
        append(at, name, *count);
    }
    Member::join(at, name)
}

fn acquired(response: &ShareFetchResponse) -> Acquired {
    assert_eq!(response.error_code, 0);
    let ranges = response.responses.iter().flat_map(|it| &it.partitions).flat_map(|it| &it.acquired_records);
    ranges.map(|it| (it.first_offset, it.last_offset, it.delivery_count)).collect()
}

impl Member {
    fn join(at: &str, group: &str) -> Self {
        let (mut wire, mut heartbeat) = (Wire::open(at), joining(group));
        let topic_id = wait_for(|| {
            let response = wire.call(&heartbeat, 1);
            assert_eq!((response.error_code, response.heartbeat_interval_ms), (0, 5000));
            heartbeat.member_epoch = response.member_epoch;
            Some(response.assignment?.topic_partitions.first()?.topic_id)
        });
        Self { wire, heartbeat, topic_id, epoch: 0 }
    }

    fn leave(mut self) {
        assert_eq!(
            self.wire
                .call(&ShareGroupHeartbeatRequest { member_epoch: -1, ..self.heartbeat }, 1)
                .member_epoch,
            -1
        );
    }

    /// Builds the next ShareFetch request of this member's session.
    fn next(&mut self, max_records: i32, ack_batches: AckBatches<'_>) -> ShareFetchRequest {
        let batch = |&(first_offset, last_offset, types): &(i64, i64, &[i8])| AcknowledgementBatch {
            first_offset,
            last_offset,
            acknowledge_types: types.to_vec(),
        };
        let partitions = vec![FetchPartition {
            partition_index: 0,
            acknowledgement_batches: ack_batches.iter().map(batch).collect(),
        }];
        self.epoch += 1;
        ShareFetchRequest {
            group_id: Some(self.heartbeat.group_id.clone()),
            member_id: Some(self.heartbeat.member_id.clone()),
            share_session_epoch: self.epoch - 1,
            max_wait_ms: 300,
            min_bytes: 1,
            max_records,
            batch_size: 500,
            topics: vec![FetchTopic { topic_id: self.topic_id, partitions }],
            ..Default::default()
        }
    }

    pub(super) fn fetch(&mut self, max_records: i32, share_acquire_mode: i8) -> Acquired {
        let request = ShareFetchRequest { share_acquire_mode, ..self.next(max_records, &[]) };
        acquired(&self.wire.call(&request, 1 + i16::from(share_acquire_mode)))
    }

    #[track_caller]
    pub(super) fn take(&mut self, max_records: i32, mode: i8) -> Acquired {
        wait_for(|| Some(self.fetch(max_records, mode)).filter(|ranges| !ranges.is_empty()))
    }

    pub(super) fn send_acks(&mut self, ack_batches: AckBatches<'_>, is_renew_ack: bool) -> i16 {
        let ShareFetchRequest { group_id, member_id, share_session_epoch, topics, .. } =
            self.next(0, ack_batches);
        let request = make!(share_acknowledge::ShareAcknowledgeRequest {
            group_id,
            member_id,
            share_session_epoch,
            topics,
            is_renew_ack
        });
        let response = self.wire.call(&request, 1 + i16::from(is_renew_ack));
        response.responses.first().map_or(response.error_code, |topic| topic.partitions[0].error_code)
    }
}

pub(crate) fn members(at: &str) {
    let Member { wire, heartbeat, .. } = &mut begin(at, "members", &[]);
    let join = || joining("members");
    for (request, code) in [
        (ShareGroupHeartbeatRequest { member_id: "x".repeat(37).into(), ..join() }, 42),
        (ShareGroupHeartbeatRequest { subscribed_topic_names: Some(Vec::new()), ..join() }, 42),
        (ShareGroupHeartbeatRequest { member_epoch: -2, ..join() }, 42),
        (ShareGroupHeartbeatRequest { member_epoch: 1, ..join() }, 25),
        (ShareGroupHeartbeatRequest { member_epoch: 1, ..joining("none") }, 69),
        (ShareGroupHeartbeatRequest { member_epoch: 99, ..heartbeat.clone() }, 110),
    ] {
        assert_eq!(wire.call(&request, 1).error_code, code, "{request:?}");
    }
    let group_id = || heartbeat.group_id.clone();
    let classic = make!(join_group::JoinGroupRequest {
        group_id: group_id(),
        session_timeout_ms: 10_000,
        protocol_type: "consumer".into(),
        protocols: vec![Default::default()]
    });
    assert_eq!((wire.call(&classic, 5).error_code, commit(wire, "members", ("", -1), 0, 9)), (23, 69));
    assert_eq!(wire.call(&make!(heartbeat::HeartbeatRequest { group_id: group_id() }), 4).error_code, 25);
    Member::join(at, "members");
    let groups = wire
        .call(
            &make!(share_group_describe::ShareGroupDescribeRequest {
                group_ids: vec![group_id(), "none".into()]
            }),
            1,
        )
        .groups;
    assert_eq!(
        (&*groups[0].group_state, &*groups[0].assignor_name, groups[0].members.len(), groups[1].error_code),
        ("Stable", "simple", 2, 69)
    );
    let listed =
        wire.call(&make!(list_groups::ListGroupsRequest { types_filter: vec!["share".into()] }), 5).groups;
    assert!(
        listed.iter().any(|it| it.group_id == group_id())
            && listed.iter().all(|it| &*it.protocol_type == "share")
    );
    assert!(run_ok(at, "cluster features -O csv", "").contains("share.version,1"));
}

pub(crate) fn sessions(at: &str) {
    let mut a = begin(at, "sessions", &[3]);
    for (epoch, ack_batches, code) in
        [(5, &[][..], 122), (0, &[(0, 0, &[1_i8][..])], 42), (0, &[], 0), (5, &[], 123)]
    {
        let request = ShareFetchRequest { share_session_epoch: epoch, ..a.next(0, ack_batches) };
        assert_eq!(a.wire.call(&request, 1).error_code, code);
    }
    a.epoch = 0;
    assert_eq!(a.send_acks(&[], false), 123);
    assert_eq!(a.take(9, 0), [(0, 2, 1)]);
    let mut b = Member::join(at, "sessions");
    assert_eq!(b.fetch(9, 0), []);
    let waiting = ShareFetchRequest { max_wait_ms: 20_000, topics: Vec::new(), ..b.next(9, &[]) };
    let sent = b.wire.send(&waiting, 1);
    drop(a);
    assert_eq!(acquired(&b.wire.receive::<ShareFetchRequest>(1, sent)), [(0, 2, 2)]);
    b.epoch = -1;
    assert_eq!(b.send_acks(&[(0, 1, &[1])], false), 0);
    assert_eq!(Member::join(at, "sessions").take(9, 0), [(2, 2, 3)]);
    b.topic_id = Uuid::new_v4();
    let unknown = b.next(9, &[]);
    let response = b.wire.call(&unknown, 1);
    // For an unknown topic ID, Alluvium fails the partition with UNKNOWN_TOPIC_ID (100), while Kafka 4.3.1 fails the
    // whole request with UNKNOWN_SERVER_ERROR (-1).
    assert!(
        response.error_code == -1 || response.responses[0].partitions[0].error_code == 100,
        "{response:?}"
    );
}

pub(crate) fn acknowledgements(at: &str) {
    let (mut a, mut b) = (begin(at, "acks", &[5, 5]), Member::join(at, "acks"));
    assert_eq!([a.take(3, 0), b.take(2, 1)], [[(0, 4, 1)], [(5, 6, 1)]]);
    let wrong: [(AckBatches<'_>, i16); 8] = [
        (&[(2, 1, &[1])], 42),
        (&[(2, 3, &[1]), (0, 1, &[1])], 42),
        (&[(0, 1, &[])], 42),
        (&[(0, 2, &[1, 1])], 42),
        (&[(0, 0, &[9])], 42),
        (&[(0, 0, &[4])], 42),
        (&[(50, 50, &[1])], 42),
        (&[(0, 0, &[1]), (5, 5, &[1])], 121),
    ];
    for (ack_batches, code) in wrong {
        assert_eq!(a.send_acks(ack_batches, false), code, "{ack_batches:?}");
    }
    assert_eq!(a.send_acks(&[(0, 4, &[4])], true), 0);
    assert_eq!(a.send_acks(&[(0, 4, &[1, 3, 2, 0, 1])], false), 0);
    assert_eq!([a.send_acks(&[(0, 0, &[1])], false), a.send_acks(&[(4, 4, &[1])], false)], [0, 121]);
    assert_eq!(b.take(1, 1), [(2, 2, 2)]);
    configure(at, "acks", "share.renew.acknowledge.enable=false");
    wait_for(|| (b.send_acks(&[(2, 2, &[4])], true) == 121).then_some(()));
    let renewing = ShareFetchRequest { is_renew_ack: true, ..b.next(1, &[]) };
    assert_eq!(b.wire.call(&renewing, 2).error_code, 42);
}

pub(crate) fn limits_and_locks(at: &str) {
    let mut a = begin(at, "limits", &[1]);
    for count in 1..=5 {
        assert_eq!((a.take(9, 0), a.send_acks(&[(0, 0, &[2])], false)), (vec![(0, 0, count)], 0));
    }
    configure(at, "limits", "share.record.lock.duration.ms=1000");
    assert_eq!(a.fetch(9, 0), []);
    append(at, "limits", 1);
    assert_eq!([a.take(9, 0), Member::join(at, "limits").take(9, 0)], [[(1, 1, 1)], [(1, 1, 2)]]);
    assert_eq!(a.send_acks(&[(1, 1, &[1])], false), 121);
}

pub(crate) fn start_offsets(at: &str) {
    topic(at, "places", 1);
    let mut a = Member::join(at, "places");
    append(at, "places", 2);
    wait_for(|| {
        (a.fetch(9, 0).is_empty() && run(at, "queue describe places -O csv", "").stdout.contains("places,0,"))
            .then_some(())
    });
    let first = wait_for(|| {
        append(at, "places", 1);
        a.fetch(1, 1).first().copied()
    });
    assert!(first.0 >= 2, "a new queue begins at the end");

    let mut b = begin(at, "trimmed", &[2, 2, 2]);
    assert_eq!((b.take(1, 0), b.send_acks(&[(0, 1, &[2])], false)), (vec![(0, 1, 1)], 0));
    run_ok(at, "topic trim trimmed --before 4 --yes", "");
    assert_eq!(b.take(9, 0), [(4, 5, 1)]);

    topic(at, "recent", 1);
    configure(at, "recent", "share.auto.offset.reset=by_duration:PT1H");
    run_ok(at, "produce recent --jsonl", r#"{"value": "old", "timestamp": "2020-01-01T00:00Z"}"#);
    run_ok(at, "produce recent", "new");
    assert_eq!(Member::join(at, "recent").take(9, 0), [(1, 1, 1)]);
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_member_gets_only_its_part_of_a_large_batch() {
    let broker = start(&[]);
    let mut member = begin(&broker.bootstrap, "large", &[5000]);
    assert_eq!(member.take(3, 1), [(0, 2, 1)]);

    let request = ShareFetchRequest { share_acquire_mode: 1, ..member.next(2, &[]) };
    let response = member.wire.call(&request, 2);
    assert_eq!(acquired(&response), [(3, 4, 1)]);
    let batches = response.responses[0].partitions[0].records.clone().into_bytes();
    let sets = crate::support::batches::decode_all(batches).expect("valid batches");
    let offsets: Vec<_> = sets.iter().flat_map(|set| &set.records).map(|record| record.offset).collect();
    assert_eq!(offsets, [3, 4]);
}

pub(crate) fn administration(at: &str) {
    let (mut a, wire) = (begin(at, "admin", &[4, 4]), &mut Wire::open(at));
    let assert_state = |row: &str| {
        wait_for(|| run(at, "queue describe admin -O csv", "").stdout.contains(row).then_some(()))
    };
    assert_eq!((a.take(4, 0), a.send_acks(&[(0, 3, &[2, 1, 1, 1])], false)), (vec![(0, 3, 1)], 0));
    assert_state("admin,0,0,5");
    let forget = |wire: &mut Wire, group: &str| {
        let topics = vec![make!(delete_share_group_offsets::RequestTopic { topic_name: "admin".into() })];
        let response = wire.call(
            &make!(delete_share_group_offsets::DeleteShareGroupOffsetsRequest {
                group_id: group.into(),
                topics
            }),
            0,
        );
        response.responses.first().map_or(response.error_code, |topic| topic.error_code)
    };
    let delete = make!(delete_groups::DeleteGroupsRequest { groups_names: vec!["admin".into()] });
    assert_eq!(
        [forget(wire, "admin"), forget(wire, "none"), wire.call(&delete, 2).results[0].error_code],
        [68, 69, 68]
    );
    assert!(run(at, "queue seek admin admin --to 6", "").stderr.contains("NON_EMPTY_GROUP"));
    a.leave();
    run_ok(at, "queue seek admin admin --to 6", "");
    assert_state("admin,0,6,");
    assert_eq!(run_ok(at, "consume admin --share-group admin -n 2 -f %o", ""), "67");
    assert_eq!(
        [forget(wire, "admin"), forget(wire, "admin"), wire.call(&delete, 2).results[0].error_code],
        [0, 3, 0]
    );
    let groups = vec![make!(describe_share_group_offsets::RequestGroup { group_id: "admin".into() })];
    let group = wire
        .call(&make!(describe_share_group_offsets::DescribeShareGroupOffsetsRequest { groups }), 0)
        .groups
        .remove(0);
    assert_eq!((group.error_code, group.topics.len()), (0, 0));
}

#[test]
fn sessions_and_bytes_are_limited() {
    let broker = start(&["group.share.max.share.sessions=1"]);
    let at = &broker.bootstrap;
    let (mut a, mut b) = (begin(at, "few", &[9, 9]), Member::join(at, "few"));
    run_ok(at, "quota set --for-client * consumer_byte_rate=10", "");
    let (first, rejected) = (a.next(1, &[]), b.next(1, &[]));
    assert!(a.wire.call(&first, 1).throttle_time_ms > 0);
    assert_eq!(b.wire.call(&rejected, 1).error_code, 133);
    let throttled = Wire::open(at).call(&a.next(9, &[]), 1);
    assert!(throttled.throttle_time_ms > 0 && acquired(&throttled).is_empty());
}

#[test]
fn a_command_over_its_quota_does_not_take_a_queue_for_empty() {
    let broker = start(&[]);
    let at = &broker.bootstrap;
    let mut a = begin(at, "slow", &[]);
    run_ok(at, "produce slow", &"x".repeat(13_000));
    append(at, "slow", 1);
    run_ok(at, "quota set --for-user * consumer_byte_rate=1000", "");
    assert_eq!(a.take(1, 1), [(0, 0, 1)]);
    assert_eq!(run_ok(at, "consume slow --share-group slow -e -f %o", ""), "1");
}

/// When a member opens a share session on a new connection, the records acquired by its old session are released. The
/// old connection stays open on the broker, as after a silent network failure.
#[test]
fn a_session_at_a_new_connection_frees_the_records_of_the_old_one() {
    let broker = start(&["group.share.record.lock.duration.ms=60000"]);
    let mut a = begin(&broker.bootstrap, "moved", &[2]);
    assert_eq!(a.take(9, 0), [(0, 1, 1)]);
    let old = std::mem::replace(&mut a.wire, Wire::open(&broker.bootstrap));
    a.epoch = 0;
    assert_eq!(a.take(9, 0), [(0, 1, 2)]);
    drop(old);
    assert_eq!(a.send_acks(&[(0, 1, &[1])], false), 0);
}

/// A consumer that closes acknowledges in the request that ends its session. The end of the session also ends the locks of
/// jobs, every 100 ms, and must not overtake the acknowledgement.
#[test]
#[ignore = ".ci/run cluster"]
fn the_last_acknowledgement_of_a_session_completes_its_job() {
    const CONSUMERS: usize = 16;
    const JOBS_EACH: usize = 100;
    let broker = start(&[]);
    let at = &broker.bootstrap;
    ok(&broker.http, "PUT /v1/queues/q", json!({"jobs": true, "partitions": 1}));
    let topic_id = Member::join(at, "q").topic_id;
    let consume = |consumer: usize| {
        for job in 0..JOBS_EACH {
            ok(&broker.http, &format!("POST /v1/jobs/q?id={consumer}-{job}"), json!("input"));
            let mut member = Member { wire: Wire::open(at), heartbeat: joining("q"), topic_id, epoch: 0 };
            let (offset, _, deliveries) = member.take(1, 1)[0];
            member.epoch = -1;
            assert_eq!((member.send_acks(&[(offset, offset, &[1])], false), deliveries), (0, 1));
        }
    };
    std::thread::scope(|scope| {
        for consumer in 0..CONSUMERS {
            scope.spawn(move || consume(consumer));
        }
    });
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_job_returns_to_its_queue_if_the_consumer_disconnects_during_its_fetch() {
    let broker = start(&[]);
    let at = &broker.bootstrap;
    let queue = json!({"jobs": true, "partitions": 1, "lock": "1h", "backoff": 0});
    ok(&broker.http, "PUT /v1/queues/q", queue);
    let topic_id = Member::join(at, "q").topic_id;
    for job in 0..200 {
        ok(&broker.http, &format!("POST /v1/jobs/q?id={job}"), json!("input"));
        let mut member = Member { wire: Wire::open(at), heartbeat: joining("q"), topic_id, epoch: 0 };
        let fetch = member.next(1, &[]);
        member.wire.send(&fetch, 1);
        std::thread::sleep(std::time::Duration::from_micros(job * 20));
    }
    eventually("no job is running", || {
        ok(&broker.http, "GET /v1/jobs/q?limit=1", Value::Null)["counts"]["running"] == 0
    });
}

#[test]
fn aborted_records_are_never_delivered() {
    let broker = start(&[]);
    let (at, wire) = (&broker.bootstrap, &mut Wire::open(&broker.bootstrap));
    let mut a = begin(at, "isolated", &[]);
    configure(at, "isolated", "share.isolation.level=read_committed");
    wire.call(&make!(find_coordinator::FindCoordinatorRequest { key: "x".into(), key_type: 1 }), 3);
    let init = make!(init_producer_id::InitProducerIdRequest {
        transactional_id: Some("x".into()),
        transaction_timeout_ms: 60_000
    });
    let producer_id = wait_for(|| Some(wire.call(&init, 5).producer_id).filter(|id| *id >= 0));
    let mut batch = BatchBuilder::default().producer(producer_id, 0, 0).attributes(TRANSACTIONAL_BIT);
    batch.append(1, None, Some(b"aborted"), &[]);
    let partitions = vec![make!(produce::PartitionData { records: Some(batch.build().to_bytes()) })];
    let topics = vec![make!(produce::TopicData { topic_id: a.topic_id, partitions })];
    wire.call(
        &make!(produce::ProduceRequest {
            transactional_id: Some("x".into()),
            acks: -1,
            timeout_ms: 30_000,
            topics
        }),
        13,
    );
    append(at, "isolated", 1);
    assert_eq!(a.fetch(9, 0), []);
    let read =
        |query: &str| ok(&broker.http, &format!("GET /v1/topics/isolated/records?{query}"), Value::Null);
    assert_eq!(read("isolation=read_committed&offset=end")["next"], "0:0", "before the open transaction");
    wire.call(&init, 5);
    assert_eq!(a.take(9, 0), [(1, 1, 1)]);
    assert_eq!(each(&read("isolation=read_committed")["records"], "value"), json!(["x"]));
}

#[test]
#[ignore = ".ci/run cluster"]
fn other_nodes_name_the_leader() {
    let cluster = Cluster::start(&mut || vec!["--set=offsets.topic.num.partitions=1".to_owned()]);
    let topic_id = topic(&cluster.bootstrap[0], "led", 1);
    let leader = peer::leader(&cluster.brokers(), "led", 0).expect("a leader");
    for at in cluster.bootstrap.iter().filter(|at| **at != leader) {
        let mut member = Member { wire: Wire::open(at), heartbeat: joining("led"), topic_id, epoch: 0 };
        let request = member.next(1, &[]);
        let response =
            wait_for(|| Some(member.wire.call(&request, 1)).filter(|it| !it.node_endpoints.is_empty()));
        let (partition, named) = (&response.responses[0].partitions[0], &response.node_endpoints[0]);
        assert_eq!((partition.error_code, partition.current_leader.leader_id), (6, named.node_id));
        assert_eq!(format!("{}:{}", named.host, named.port), leader);
    }
}
