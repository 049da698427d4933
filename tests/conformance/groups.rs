//! Classic consumer groups and committed offsets at the protocol level.

use std::{
    sync::OnceLock,
    time::{Duration, Instant},
};

use alluvium::protocol::{
    Str,
    messages::{
        delete_groups::DeleteGroupsRequest,
        delete_topics::DeleteTopicsRequest,
        describe_groups::DescribeGroupsRequest,
        find_coordinator::FindCoordinatorRequest,
        heartbeat::HeartbeatRequest,
        join_group::{JoinGroupRequest, JoinGroupRequestProtocol, JoinGroupResponse},
        leave_group::{LeaveGroupRequest, MemberIdentity},
        list_groups::ListGroupsRequest,
        list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic},
        offset_commit::{
            OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic, OffsetCommitResponse,
        },
        offset_delete::{OffsetDeleteRequest, OffsetDeleteRequestPartition, OffsetDeleteRequestTopic},
        offset_fetch::{
            OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchRequestTopic, OffsetFetchRequestTopics,
        },
        produce::ProduceRequest,
        sync_group::{SyncGroupRequest, SyncGroupRequestAssignment},
    },
};
use bytes::Bytes;

use super::{
    against_kafka::Prober,
    requests::{batch, begin_slow_sync, create, fresh, produce_to, produce_with_short_timeout},
};
use crate::support::{
    broker::{Broker, http_get},
    wait::{DEADLINE, eventually},
    wire::Wire,
};

/// The address of a shared broker started by `start_for_groups`.
pub(crate) fn groups() -> &'static str {
    static BROKER: OnceLock<Broker> = OnceLock::new();
    &BROKER.get_or_init(start_for_groups).bootstrap
}

/// Starts a broker with no initial rebalance delay and a low minimum session timeout, and waits for its coordinators to
/// load.
pub(super) fn start_for_groups() -> Broker {
    let broker = Broker::ephemeral_until_exit(&[
        "--set",
        "group.initial.rebalance.delay.ms=0",
        "--set",
        "group.min.session.timeout.ms=100",
    ]);
    let mut wire = Wire::open(&broker.bootstrap);
    let find = FindCoordinatorRequest { key: "any".into(), ..FindCoordinatorRequest::default() };
    let deadline = Instant::now() + DEADLINE;
    while wire.call(&find, 3).error_code != 0 {
        assert!(Instant::now() < deadline);
        std::thread::sleep(Duration::from_millis(10));
    }
    // Wait until no coordinator returns COORDINATOR_LOAD_IN_PROGRESS. These group IDs cover all partitions of the
    // offsets topic.
    let names = (0..500).map(|n| Str::from(format!("probe-{n}"))).collect();
    let describe = DescribeGroupsRequest { groups: names, ..DescribeGroupsRequest::default() };
    while wire.call(&describe, 5).groups.iter().any(|group| group.error_code != 0) {
        assert!(Instant::now() < deadline);
        std::thread::sleep(Duration::from_millis(10));
    }
    broker
}

/// A JoinGroup request that offers `protocols`.
pub(crate) fn join(group: &str, member: &Str, protocols: &[&str]) -> JoinGroupRequest {
    JoinGroupRequest {
        group_id: group.into(),
        session_timeout_ms: 30_000,
        rebalance_timeout_ms: 30_000,
        member_id: member.clone(),
        protocol_type: "connect".into(),
        protocols: protocols
            .iter()
            .map(|name| JoinGroupRequestProtocol {
                name: (*name).into(),
                metadata: Bytes::from(format!("\0metadata of {name}")),
            })
            .collect(),
        ..JoinGroupRequest::default()
    }
}

/// Obtains a member ID from the MEMBER_ID_REQUIRED response of JoinGroup v4+.
pub(crate) fn member_id(wire: &mut Wire, group: &str) -> Str {
    let given = wire.call(&join(group, &Str::default(), &["p1"]), 9);
    assert_eq!(given.error_code, 79);
    assert!(!given.member_id.is_empty());
    given.member_id
}

pub(crate) fn sync(
    group: &str,
    joined: &JoinGroupResponse,
    plans: &[(&Str, &'static [u8])],
) -> SyncGroupRequest {
    SyncGroupRequest {
        group_id: group.into(),
        generation_id: joined.generation_id,
        member_id: joined.member_id.clone(),
        protocol_type: joined.protocol_type.clone(),
        protocol_name: joined.protocol_name.clone(),
        assignments: plans
            .iter()
            .map(|(member, plan)| SyncGroupRequestAssignment {
                member_id: (*member).clone(),
                assignment: Bytes::from_static(plan),
            })
            .collect(),
        ..SyncGroupRequest::default()
    }
}

fn send_heartbeat(
    wire: &mut Wire,
    group: &str,
    member: &Str,
    generation_id: i32,
    instance: Option<&str>,
) -> i16 {
    let request = HeartbeatRequest {
        group_id: group.into(),
        generation_id,
        member_id: member.clone(),
        group_instance_id: instance.map(Str::from),
    };
    wire.call(&request, 4).error_code
}

/// Sends heartbeats until the error code is `expected`. Polling is needed because the request that triggers the
/// rebalance may not have been processed yet.
fn heartbeat_until(wire: &mut Wire, group: &str, member: &Str, generation: i32, expected: i16) {
    let deadline = Instant::now() + DEADLINE;
    loop {
        let code = send_heartbeat(wire, group, member, generation, None);
        if code == expected {
            return;
        }
        assert!(Instant::now() < deadline, "heartbeats fail with {code}, not {expected}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Three members use a protocol type other than `consumer`. Only the leader receives the member list, the protocol with
/// most votes wins, and an unassigned member gets empty bytes. A rejoin triggers a rebalance only if it comes from the
/// leader.
#[test]
fn three_members_agree() {
    let group = &fresh("three");
    let [mut a, mut b, mut c] = [(); 3].map(|()| Wire::open(groups()));
    let [id_a, id_b, id_c] = [&mut a, &mut b, &mut c].map(|wire| member_id(wire, group));
    let alone = a.call(&join(group, &id_a, &["p1", "p2"]), 9);
    assert_eq!((alone.error_code, alone.generation_id, &alone.leader), (0, 1, &id_a));
    assert_eq!(a.call(&sync(group, &alone, &[(&id_a, b"all")]), 5).assignment, &b"all"[..]);

    let joins = b.send(&join(group, &id_b, &["p2", "p1", "p3"]), 9);
    heartbeat_until(&mut a, group, &id_a, 1, 27);
    let pending_join = c.send(&join(group, &id_c, &["p2", "p1"]), 9);
    // When member `a` rejoins below, the join phase completes. So first wait until members `b` and `c` have both
    // joined.
    let deadline = Instant::now() + DEADLINE;
    let describe = DescribeGroupsRequest { groups: vec![group.as_str().into()], ..Default::default() };
    while a.call(&describe, 5).groups[0].members.len() < 3 {
        assert!(Instant::now() < deadline);
        std::thread::sleep(Duration::from_millis(5));
    }
    let at_a = a.call(&join(group, &id_a, &["p1", "p2"]), 9);
    let at_b = b.receive::<JoinGroupRequest>(9, joins);
    let at_c = c.receive::<JoinGroupRequest>(9, pending_join);
    for joined in [&at_a, &at_b, &at_c] {
        assert_eq!((joined.error_code, joined.generation_id), (0, 2));
        assert_eq!(joined.protocol_name.as_deref(), Some("p2"), "two votes to one");
        assert_eq!(joined.protocol_type.as_deref(), Some("connect"));
        assert_eq!(joined.leader, at_a.leader);
        let is_leader = joined.member_id == joined.leader;
        assert_eq!(joined.members.len(), if is_leader { 3 } else { 0 });
        for member in &joined.members {
            assert_eq!(member.metadata, &b"\0metadata of p2"[..]);
        }
    }
    assert_eq!(at_a.leader, id_a);

    let mut other_protocol = sync(group, &at_b, &[]);
    other_protocol.protocol_name = Some("p1".into());
    assert_eq!(b.call(&other_protocol, 5).error_code, 23);
    let waits = b.send(&sync(group, &at_b, &[]), 5);
    assert_eq!(
        a.call(&sync(group, &at_a, &[(&id_a, b"for a"), (&id_b, b"for b")]), 5).assignment,
        &b"for a"[..]
    );
    assert_eq!(b.receive::<SyncGroupRequest>(5, waits).assignment, &b"for b"[..]);
    let without = c.call(&sync(group, &at_c, &[]), 5);
    assert_eq!((without.error_code, without.assignment.len()), (0, 0));
    assert_eq!(b.call(&sync(group, &at_b, &[]), 5).assignment, &b"for b"[..], "stable: the same again");

    let again = b.call(&join(group, &id_b, &["p2", "p1", "p3"]), 9);
    assert_eq!((again.error_code, again.generation_id), (0, 2), "no rebalance without a change");
    assert_eq!(send_heartbeat(&mut b, group, &id_b, 2, None), 0);
    assert_eq!(send_heartbeat(&mut b, group, &id_b, 1, None), 22);
    a.send(&join(group, &id_a, &["p1", "p2"]), 9);
    heartbeat_until(&mut b, group, &id_b, 2, 27);
}

/// JoinGroup v0 has no rebalance timeout, so the session timeout limits how long the group waits for a live member to
/// rejoin.
#[test]
fn version_0_waits_for_the_session_time() {
    let group = &fresh("old");
    let (mut a, mut b) = (Wire::open(groups()), Wire::open(groups()));
    let request = JoinGroupRequest { session_timeout_ms: 1_500, ..join(group, &Str::default(), &["p"]) };
    let first = a.call(&request, 0);
    assert_eq!((first.error_code, first.generation_id), (0, 1));
    assert_eq!(a.call(&sync(group, &first, &[]), 0).error_code, 0);
    let joins = b.send(&request, 0);
    heartbeat_until(&mut a, group, &first.member_id, 1, 27);
    // Heartbeats keep the session alive, so only the rebalance timeout can remove the member.
    heartbeat_until(&mut a, group, &first.member_id, 1, 25);
    let second = b.receive::<JoinGroupRequest>(0, joins);
    assert_eq!((second.error_code, second.generation_id, second.members.len()), (0, 2, 1));
}

/// A restarted static member gets a new member ID without a rebalance, and its old ID is fenced. The member is the
/// group leader but must not compute a new assignment, so JoinGroup v9 sets `skip_assignment`, and older versions name
/// the old member ID as leader. LeaveGroup can remove the member by its instance ID.
#[test]
fn static_members_are_replaced() {
    let group = &fresh("static");
    let mut wire = Wire::open(groups());
    let joining = JoinGroupRequest {
        group_instance_id: Some("instance".into()),
        ..join(group, &Str::default(), &["p"])
    };
    let first = wire.call(&joining, 8);
    assert_eq!((first.error_code, first.generation_id), (0, 1), "no MEMBER_ID_REQUIRED for a static member");
    let plan = SyncGroupRequest {
        group_instance_id: Some("instance".into()),
        ..sync(group, &first, &[(&first.member_id, b"plan")])
    };
    assert_eq!(wire.call(&plan, 5).assignment, &b"plan"[..]);

    let second = wire.call(&joining, 8);
    assert_eq!((second.error_code, second.generation_id), (0, 1), "no rebalance");
    assert_ne!(second.member_id, first.member_id);
    assert_eq!(second.leader, first.member_id, "the old leader's id: do not assign");
    assert_eq!(send_heartbeat(&mut wire, group, &first.member_id, 1, Some("instance")), 82);
    assert_eq!(send_heartbeat(&mut wire, group, &second.member_id, 1, Some("instance")), 0);
    let third = wire.call(&joining, 9);
    assert_eq!((third.error_code, third.generation_id, third.skip_assignment), (0, 1, true));
    assert_eq!(third.leader, third.member_id);

    let identity = |member: &str, instance: Option<&str>| MemberIdentity {
        member_id: member.into(),
        group_instance_id: instance.map(Str::from),
        reason: None,
    };
    let leave = LeaveGroupRequest {
        group_id: group.as_str().into(),
        members: vec![identity("nobody", None), identity("", Some("instance")), identity("", Some("other"))],
        ..LeaveGroupRequest::default()
    };
    let left = wire.call(&leave, 5);
    let codes: Vec<i16> = left.members.iter().map(|member| member.error_code).collect();
    assert_eq!((left.error_code, codes), (0, vec![25, 0, 25]));
}

/// Every kind of join beyond `group.max.size` is rejected until the group has room again.
#[test]
fn a_full_group_rejects_new_members() {
    let broker = Broker::ephemeral_with(&["--set", "group.max.size=2"]);
    let group = "full";
    let mut wire = Wire::open(&broker.bootstrap);
    let find = FindCoordinatorRequest { key: group.into(), ..FindCoordinatorRequest::default() };
    eventually("a coordinator is found", || wire.call(&find, 3).error_code == 0);
    let describe = DescribeGroupsRequest { groups: vec![group.into()], ..DescribeGroupsRequest::default() };
    eventually("the coordinator has loaded", || wire.call(&describe, 5).groups[0].error_code == 0);
    let instance = |name: &str| JoinGroupRequest {
        group_instance_id: Some(name.into()),
        ..join(group, &Str::default(), &["p1"])
    };
    let first = wire.call(&instance("one"), 9);
    assert_eq!((first.error_code, first.generation_id), (0, 1));
    assert_eq!(wire.call(&sync(group, &first, &[]), 5).error_code, 0);
    let mut second = Wire::open(&broker.bootstrap);
    let joins = second.send(&instance("two"), 9);
    heartbeat_until(&mut wire, group, &first.member_id, 1, 27);
    let again =
        JoinGroupRequest { group_instance_id: Some("one".into()), ..join(group, &first.member_id, &["p1"]) };
    let first = wire.call(&again, 9);
    assert_eq!((first.error_code, second.receive::<JoinGroupRequest>(9, joins).error_code), (0, 0));
    for (what, request, version) in [
        ("without an id", join(group, &Str::default(), &["p1"]), 9),
        ("at once", join(group, &Str::default(), &["p1"]), 3),
        ("as a static member", instance("three"), 9),
    ] {
        assert_eq!(wire.call(&request, version).error_code, 81, "{what}");
    }
    assert_eq!(send_heartbeat(&mut wire, group, &first.member_id, 2, None), 0, "no rebalance was triggered");
    let leaving = MemberIdentity { group_instance_id: Some("two".into()), ..MemberIdentity::default() };
    let leave = LeaveGroupRequest { group_id: group.into(), members: vec![leaving], ..Default::default() };
    assert_eq!(wire.call(&leave, 5).members[0].error_code, 0);
    assert_eq!(wire.call(&join(group, &Str::default(), &["p1"]), 9).error_code, 79);
}

/// If the offsets topic cannot be created, FindCoordinator returns no broker and the failure is logged once.
/// Unsupported key types get INVALID_REQUEST.
#[test]
fn without_the_offsets_topic_there_is_no_coordinator() {
    let broker = Broker::ephemeral_with_descriptors(2_000, &["--set", "offsets.topic.num.partitions=5000"]);
    let mut wire = Wire::open(&broker.bootstrap);
    let request = |key_type: i8| FindCoordinatorRequest {
        key: "a".into(),
        key_type,
        coordinator_keys: vec!["a".into(), "b".into()],
    };
    for version in 0..=3 {
        let response = wire.call(&request(0), version);
        assert_eq!((response.error_code, response.node_id, response.port), (15, -1, -1), "v{version}");
    }
    for version in 4..=5 {
        let responses = wire.call(&request(0), version).coordinators;
        let reported: Vec<_> = responses.iter().map(|one| (&*one.key, one.error_code, one.node_id)).collect();
        assert_eq!(reported, [("a", 15, -1), ("b", 15, -1)], "v{version}");
    }
    let reason = "consumer groups are unavailable because __consumer_offsets cannot be created: ";
    broker.wait_for_log(reason);
    assert_eq!(broker.log().matches(reason).count(), 1, "{}", broker.log());
    let codes = [2, 7].map(|key_type| wire.call(&request(key_type), 5).coordinators[0].error_code);
    assert_eq!(codes, [42, 42]);
}

/// DescribeGroups reports an unknown group as Dead, and from v6 also returns GROUP_ID_NOT_FOUND.
#[test]
fn unknown_groups_are_dead() {
    let mut wire = Wire::open(groups());
    let request = DescribeGroupsRequest { groups: vec![fresh("unknown").into()], ..Default::default() };
    for version in 0..=6 {
        let group = wire.call(&request, version).groups.remove(0);
        assert_eq!(group.error_code, if version < 6 { 0 } else { 69 }, "v{version}");
        assert_eq!(&*group.group_state, "Dead");
    }
}

/// Tests OffsetCommit in every group state, with per-partition results. A partition without a commit has offset -1 and
/// no error.
#[test]
fn commits_follow_the_state_of_the_group() {
    let (group, topic) = (&fresh("commits"), fresh("commits"));
    let (mut a, mut b) = (Wire::open(groups()), Wire::open(groups()));
    create(&mut a, &topic, 2, &[]);
    let partition = |partition_index, metadata: &str| OffsetCommitRequestPartition {
        partition_index,
        committed_offset: 7,
        committed_metadata: Some(metadata.into()),
        ..OffsetCommitRequestPartition::default()
    };
    let long = "x".repeat(4097);
    let commit = |group: &str, member: &Str, generation| OffsetCommitRequest {
        group_id: group.into(),
        generation_id_or_member_epoch: generation,
        member_id: member.clone(),
        topics: vec![
            OffsetCommitRequestTopic {
                name: topic.as_str().into(),
                partitions: vec![partition(0, "note"), partition(1, &long), partition(9, "")],
                ..Default::default()
            },
            OffsetCommitRequestTopic {
                name: "no-such-topic".into(),
                partitions: vec![partition(0, "")],
                ..Default::default()
            },
        ],
        ..OffsetCommitRequest::default()
    };
    let codes = |wire: &mut Wire, request: &OffsetCommitRequest, version| -> Vec<i16> {
        let topics = wire.call(request, version).topics;
        topics.iter().flat_map(|topic| topic.partitions.iter().map(|one| one.error_code)).collect()
    };
    let ghost = "m".into();
    assert_eq!(codes(&mut a, &commit(&fresh("ghost"), &ghost, 3), 8)[0], 22);
    assert_eq!(codes(&mut a, &commit(&fresh("ghost"), &ghost, 3), 9)[0], 69);

    let id = member_id(&mut a, group);
    let joined = a.call(&join(group, &id, &["p1"]), 9);
    assert_eq!(codes(&mut a, &commit(group, &id, 1), 9)[0], 27, "the assignment is not there yet");
    assert_eq!(a.call(&sync(group, &joined, &[]), 5).error_code, 0);
    assert_eq!(codes(&mut a, &commit(group, &id, 1), 9), [0, 12, 3, 3]);
    let other = member_id(&mut b, group);
    b.send(&join(group, &other, &["p1"]), 9);
    heartbeat_until(&mut a, group, &id, 1, 27);
    assert_eq!(codes(&mut a, &commit(group, &id, 1), 9)[0], 0, "a rebalance that is being prepared");
    assert_eq!(codes(&mut a, &commit(group, &id, 5), 9)[0], 22);
    assert_eq!(a.call(&join(group, &id, &["p1"]), 9).generation_id, 2);
    for (member, generation, code) in [(&id, 1, 22), (&ghost, 2, 25)] {
        let mut stale = commit(group, member, generation);
        stale.topics[0].partitions[0].committed_offset = 3;
        assert_eq!(codes(&mut a, &stale, 9)[0], code, "an old generation, or no member");
    }

    let fetch = OffsetFetchRequest {
        group_id: group.as_str().into(),
        topics: Some(vec![OffsetFetchRequestTopic {
            name: topic.as_str().into(),
            partition_indexes: vec![0, 1, 9],
        }]),
        ..OffsetFetchRequest::default()
    };
    for version in 1..=7 {
        let response = a.call(&fetch, version);
        let found: Vec<_> = response.topics[0]
            .partitions
            .iter()
            .map(|one| {
                (one.committed_offset, one.committed_leader_epoch, one.metadata.as_deref(), one.error_code)
            })
            .collect();
        let none = (-1, -1, Some(""), 0);
        assert_eq!(found, [(7, -1, Some("note"), 0), none, none], "v{version}");
    }
}

/// On a new broker, the first group request after FindCoordinator succeeds without a retry.
#[test]
fn the_first_group_is_served_at_once() {
    for _ in 0..3 {
        let broker = Broker::ephemeral();
        let mut wire = Wire::open(&broker.bootstrap);
        let find = FindCoordinatorRequest { key: "g".into(), ..FindCoordinatorRequest::default() };
        assert_eq!(wire.call(&find, 3).error_code, 0);
        assert_eq!(wire.call(&ListGroupsRequest::default(), 5).error_code, 0);
        let delete = DeleteGroupsRequest { groups_names: vec!["other".into()] };
        assert_eq!(wire.call(&delete, 2).results[0].error_code, 69);
        assert_eq!(committed_offset(&mut wire, "g", "none"), -1);
    }
}

/// Group metadata must fit the offsets topic's `max.message.bytes`, which defaults to `message.max.bytes`.
#[test]
fn a_group_may_be_as_large_as_a_message() {
    let plan: &'static [u8] = vec![b'x'; 2_000_000].leak();
    for (arguments, expected) in [(&[][..], -1), (&["--set", "message.max.bytes=3000000"][..], 0)] {
        let broker =
            Broker::ephemeral_with(&[arguments, &["--set", "group.initial.rebalance.delay.ms=0"]].concat());
        let mut wire = Wire::open(&broker.bootstrap);
        find_coordinator(&mut wire, "large");
        let id = member_id(&mut wire, "large");
        let joined = wire.call(&join("large", &id, &["p"]), 9);
        let synced = wire.call(&sync("large", &joined, &[(&id, plan)]), 5);
        assert_eq!(synced.error_code, expected, "{arguments:?}");
        assert_eq!(synced.assignment.len(), if expected == 0 { plan.len() } else { 0 });
    }
}

/// A request that deletes the offsets of these partitions.
fn deleting_offsets(group: &str, topics: &[(&str, &[i32])]) -> OffsetDeleteRequest {
    let partition = |index: &i32| OffsetDeleteRequestPartition { partition_index: *index };
    let topics = topics.iter().map(|(name, partitions)| OffsetDeleteRequestTopic {
        name: (*name).into(),
        partitions: partitions.iter().map(partition).collect(),
    });
    OffsetDeleteRequest { group_id: group.into(), topics: topics.collect() }
}

/// Sends OffsetDelete. Returns the top-level error code and a sorted list of (topic, partition, error code).
fn deleted_offsets(wire: &mut Wire, request: &OffsetDeleteRequest) -> (i16, Vec<(String, i32, i16)>) {
    let response = wire.call(request, 0);
    let topics = response.topics.iter().flat_map(|topic| {
        let name = topic.name.to_string();
        topic.partitions.iter().map(move |one| (name.clone(), one.partition_index, one.error_code))
    });
    let mut partitions: Vec<_> = topics.collect();
    partitions.sort();
    (response.error_code, partitions)
}

/// Commits an offset and deletes it. Called for every advertised OffsetDelete version.
pub(crate) fn deletes_offsets(wire: &mut Wire, version: i16) {
    let (group, topic) = (fresh("deletes"), fresh("deletes"));
    create(wire, &topic, 1, &[]);
    assert_eq!(commit_offset(wire, &group, &topic, 4), 0);
    let response = wire.call(&deleting_offsets(&group, &[(&topic, &[0])]), version);
    assert_eq!((response.error_code, response.topics[0].partitions[0].error_code), (0, 0));
    assert_eq!(committed_offset(wire, &group, &topic), -1);
}

/// Joins a consumer group with a subscription to `topic`. Returns the member ID and generation.
fn reading(wire: &mut Wire, group: &str, topic: &str) -> (Str, i32) {
    let length = (topic.len() as u16).to_be_bytes();
    let parts: [&[u8]; 5] = [&[0; 2], &[0, 0, 0, 1], &length, topic.as_bytes(), &[0xff; 4]];
    let joining = |member: &Str| JoinGroupRequest {
        protocol_type: "consumer".into(),
        protocols: vec![JoinGroupRequestProtocol { name: "range".into(), metadata: parts.concat().into() }],
        ..join(group, member, &[])
    };
    let id = wire.call(&joining(&Str::default()), 9).member_id;
    let joined = wire.call(&joining(&id), 9);
    assert_eq!((joined.error_code, joined.generation_id), (0, 1));
    assert_eq!(wire.call(&sync(group, &joined, &[]), 5).error_code, 0);
    (id, joined.generation_id)
}

/// Offsets can be deleted, per partition, for topics that no member subscribes to. A partition without a commit is not
/// an error.
#[test]
fn offsets_of_unsubscribed_topics_can_be_deleted() {
    let (group, read, other) = (&fresh("forgets"), &fresh("read"), &fresh("other"));
    let mut wire = Wire::open(groups());
    for topic in [read, other] {
        create(&mut wire, topic, 2, &[]);
        assert_eq!(commit_offset(&mut wire, group, topic, 4), 0);
    }
    let (id, _) = reading(&mut wire, group, read);
    let all = deleting_offsets(group, &[(read, &[0, 1, 7]), (other, &[0, 1]), ("no-such-topic", &[0])]);
    let expected = |code: i16| {
        let of = |topic: &String, partition, code| (topic.clone(), partition, code);
        let mut expected = vec![
            of(read, 0, code),
            of(read, 1, code),
            of(read, 7, 3),
            of(other, 0, 0),
            of(other, 1, 0),
            of(&"no-such-topic".to_owned(), 0, 3),
        ];
        expected.sort();
        (0, expected)
    };
    assert_eq!(deleted_offsets(&mut wire, &all), expected(86));
    let left = [read, other].map(|topic| committed_offset(&mut wire, group, topic));
    assert_eq!(left, [4, -1]);
    let leaving = MemberIdentity { member_id: id, ..MemberIdentity::default() };
    let leave = LeaveGroupRequest {
        group_id: group.as_str().into(),
        members: vec![leaving],
        ..LeaveGroupRequest::default()
    };
    assert_eq!(wire.call(&leave, 5).members[0].error_code, 0);
    assert_eq!(deleted_offsets(&mut wire, &all), expected(0));
    assert_eq!(committed_offset(&mut wire, group, read), -1);

    let whole =
        |wire: &mut Wire, group: &str| deleted_offsets(wire, &deleting_offsets(group, &[(read, &[0])]));
    assert_eq!(whole(&mut wire, &fresh("unknown")), (69, vec![]));
    assert_eq!(whole(&mut wire, ""), (24, vec![]));
    // The coordinator can parse subscriptions only for the `consumer` protocol type, so OffsetDelete on any other
    // active group fails with NON_EMPTY_GROUP.
    let connect = &fresh("connect");
    let id = member_id(&mut wire, connect);
    assert_eq!(wire.call(&join(connect, &id, &["p"]), 9).error_code, 0);
    assert_eq!(whole(&mut wire, connect), (68, vec![]));
}

impl Prober {
    /// Records the OffsetDelete response in every group state, for comparison with Kafka.
    pub(crate) fn deleted_offsets(&mut self) {
        let name = |what: &str| self.name(what);
        let (read, other) = (name("records"), name("deleted-offsets"));
        let (group, foreign) = (name("deletes"), name("deletes-foreign"));
        let wire = &mut self.wire;
        create(wire, &other, 1, &[]);
        eventually("a commit succeeds", || commit_offset(wire, &group, &other, 4) == 0);
        let (id, generation_id) = reading(wire, &group, &read);
        let both: &[(&str, &[i32])] = &[(&read, &[0, 999]), (&other, &[0, 0]), ("no-such-topic", &[0, 1])];
        let mut query = |wire: &mut Wire, what: &str, request: OffsetDeleteRequest| {
            let (code, partitions) = deleted_offsets(wire, &request);
            // Identify each topic by the length of its name, because the names have a generated prefix of fixed length.
            let partitions: Vec<_> = partitions
                .into_iter()
                .map(|(topic, partition, code)| (topic.len(), partition, code))
                .collect();
            self.responses.note(format!("OffsetDelete {what}"), (code, partitions));
        };
        query(wire, "of members", deleting_offsets(&group, both));
        query(wire, "of nothing", deleting_offsets(&group, &[]));
        query(wire, "of no partition", deleting_offsets(&group, &[(&other, &[])]));
        query(wire, "of no group", deleting_offsets("nobody-here", both));
        query(wire, "of no group and no topic", deleting_offsets("nobody-here", &[("no-such-topic", &[0])]));
        query(wire, "without group", deleting_offsets("", both));
        let id_of_other = member_id(wire, &foreign);
        let joined = wire.call(&join(&foreign, &id_of_other, &["p"]), 9);
        query(wire, "of another type", deleting_offsets(&foreign, both));
        let leave = |group: &str, id: &Str| LeaveGroupRequest {
            group_id: group.into(),
            members: vec![MemberIdentity { member_id: id.clone(), ..MemberIdentity::default() }],
            ..LeaveGroupRequest::default()
        };
        assert_eq!((generation_id, joined.generation_id), (1, 1));
        for (group, id) in [(&group, &id), (&foreign, &id_of_other)] {
            assert_eq!(wire.call(&leave(group, id), 5).error_code, 0);
            query(wire, &format!("of {} when empty", group.len()), deleting_offsets(group, both));
        }
    }
}

/// A killed coordinator restores its groups: the member keeps its generation, assignment and offsets. While loading,
/// the coordinator returns COORDINATOR_LOAD_IN_PROGRESS.
#[test]
fn groups_survive_their_coordinator() {
    let data = tempfile::tempdir().expect("a data directory");
    let settings = ["--set", "group.initial.rebalance.delay.ms=0"];
    let mut broker = Broker::on(data.path(), &settings);
    let mut wire = Wire::open(&broker.bootstrap);
    create(&mut wire, "kept", 1, &[]);
    let find = FindCoordinatorRequest { key: "kept".into(), ..FindCoordinatorRequest::default() };
    let deadline = Instant::now() + DEADLINE;
    while wire.call(&find, 3).error_code != 0 {
        assert!(Instant::now() < deadline);
        std::thread::sleep(Duration::from_millis(10));
    }
    while wire.call(&join("kept", &Str::default(), &["p1"]), 9).error_code == 14 {
        assert!(Instant::now() < deadline);
        std::thread::sleep(Duration::from_millis(10));
    }
    let id = member_id(&mut wire, "kept");
    let joined = wire.call(&join("kept", &id, &["p1"]), 9);
    assert_eq!(joined.error_code, 0);
    assert_eq!(wire.call(&sync("kept", &joined, &[(&id, b"plan")]), 5).error_code, 0);
    let commit = OffsetCommitRequest {
        group_id: "kept".into(),
        generation_id_or_member_epoch: 1,
        member_id: id.clone(),
        topics: vec![OffsetCommitRequestTopic {
            name: "kept".into(),
            partitions: vec![OffsetCommitRequestPartition {
                committed_offset: 42,
                ..OffsetCommitRequestPartition::default()
            }],
            ..Default::default()
        }],
        ..OffsetCommitRequest::default()
    };
    assert_eq!(wire.call(&commit, 9).topics[0].partitions[0].error_code, 0);

    broker.kill();
    broker = Broker::on(data.path(), &settings);
    let mut wire = Wire::open(&broker.bootstrap);
    // As in Kafka, heartbeats succeed while the group is still loading, so use SyncGroup to detect when loading is
    // done.
    let mut synced = wire.call(&sync("kept", &joined, &[]), 5);
    while synced.error_code == 14 {
        assert!(Instant::now() < deadline);
        std::thread::sleep(Duration::from_millis(5));
        synced = wire.call(&sync("kept", &joined, &[]), 5);
    }
    assert_eq!((synced.error_code, &synced.assignment[..]), (0, &b"plan"[..]));
    assert_eq!(send_heartbeat(&mut wire, "kept", &id, joined.generation_id, None), 0);
    let fetch = OffsetFetchRequest {
        group_id: "kept".into(),
        topics: Some(vec![OffsetFetchRequestTopic { name: "kept".into(), partition_indexes: vec![0] }]),
        ..OffsetFetchRequest::default()
    };
    assert_eq!(wire.call(&fetch, 7).topics[0].partitions[0].committed_offset, 42);
}

/// During a slow fsync, no response exposes state that is not yet durable. OffsetCommit, OffsetFetch, SyncGroup and a
/// static member's rejoin all wait. A group with no pending writes is still served.
#[test]
fn responses_wait_for_their_entries_to_commit() {
    // An attempt is valid only if it finished before the fsync did. Retry if the machine was too slow.
    assert!(
        (0..10).any(|_| checked_before_commit()),
        "this machine is too slow to observe the intermediate state"
    );
}

fn checked_before_commit() -> bool {
    let data = tempfile::tempdir().expect("a data directory");
    let settings = ["--set", "group.initial.rebalance.delay.ms=0", "--simulate-power-cuts", "slow-sync=300"];
    let broker = Broker::on(data.path(), &settings);
    let mut wire = Wire::open(&broker.bootstrap);
    let id = create(&mut wire, "slow", 1, &[]);
    // Each group maps to a different partition of the offsets topic, so none waits for another's writes.
    let (committing, assigning, replacing, idle) = ("a", "b", "c", "d");
    for group in [committing, assigning, replacing, idle] {
        find_coordinator(&mut wire, group);
        assert_eq!(commit_offset(&mut wire, group, "slow", 3), 0);
    }
    let member = member_id(&mut wire, assigning);
    let unassigned = wire.call(&join(assigning, &member, &["p"]), 9);
    let instance = |member: &Str| JoinGroupRequest {
        group_instance_id: Some("instance".into()),
        ..join(replacing, member, &["p"])
    };
    let replaced = wire.call(&instance(&Str::default()), 9);
    let plan = SyncGroupRequest {
        group_instance_id: Some("instance".into()),
        ..sync(replacing, &replaced, &[(&replaced.member_id, b"plan")])
    };
    assert_eq!((unassigned.error_code, wire.call(&plan, 5).error_code), (0, 0));
    let mut requesters = [(); 5].map(|()| {
        let mut wire = Wire::open(&broker.bootstrap);
        assert_eq!(committed_offset(&mut wire, idle, "slow"), 3);
        wire
    });

    let [produces, commits, reads, assigns, replaces] = &mut requesters;
    begin_slow_sync(&mut wire, "slow", id);
    // This batch is written before the records of the group requests below. So until the batch is acknowledged, none of
    // those records can be durable.
    let produced = produces.send(&produce_to("slow", id, 0, batch(&["x"])), 9);
    assert_eq!(committed_offset(&mut wire, idle, "slow"), 3);
    let committed = commits.send(&committing_offset(committing, "slow", 4), 8);
    assert_eq!(
        committed_offset(&mut wire, idle, "slow"),
        3,
        "OffsetFetch is served while the commit is pending"
    );
    let read = reads.send(&fetching_offset(committing, "slow"), 7);
    let assigned = assigns.send(&sync(assigning, &unassigned, &[(&member, b"plan")]), 5);
    let joined = replaces.send(&instance(&Str::default()), 9);
    // Wait 200 ms by sending a produce request with that timeout. If the broker answered any request above without
    // waiting for the fsync, that response has arrived by then.
    produce_with_short_timeout(&mut wire, "slow", id);
    let reported = [&*commits, reads, assigns, replaces].map(|wire| wire.is_readable());
    let in_between = !produces.is_readable();
    if in_between {
        assert_eq!(reported, [false; 4], "commit, read, assignment, successor");
    }
    assert_eq!(produces.receive::<ProduceRequest>(9, produced).responses[0].partitions[0].error_code, 0);
    assert_eq!(commits.receive::<OffsetCommitRequest>(8, committed).topics[0].partitions[0].error_code, 0);
    assert_eq!(reads.receive::<OffsetFetchRequest>(7, read).topics[0].partitions[0].committed_offset, 4);
    assert_eq!(assigns.receive::<SyncGroupRequest>(5, assigned).assignment, &b"plan"[..]);
    let successor = replaces.receive::<JoinGroupRequest>(9, joined);
    assert_eq!((successor.error_code, successor.generation_id), (0, replaced.generation_id));
    assert_ne!(successor.member_id, replaced.member_id);
    in_between
}

/// The size of a `__consumer_offsets` partition stays bounded: the coordinator appends the current offsets again and
/// deletes the older records, so there is little to replay on load. The latest offsets survive a kill.
#[test]
fn the_offsets_log_is_rewritten_and_trimmed() {
    const PARTITIONS: i32 = 200;
    let data = tempfile::tempdir().expect("a data directory");
    let arguments = ["--set", "offsets.topic.num.partitions=1", "--set", "offset.metadata.max.bytes=4096"];
    let mut broker = Broker::on(data.path(), &arguments);
    let mut wire = Wire::open(&broker.bootstrap);
    create(&mut wire, "many", PARTITIONS, &[]);
    let find = FindCoordinatorRequest { key: "g".into(), ..FindCoordinatorRequest::default() };
    eventually("a coordinator is found", || wire.call(&find, 3).error_code == 0);
    let partitions = |round: i64| {
        (0..PARTITIONS)
            .map(|partition_index| OffsetCommitRequestPartition {
                partition_index,
                committed_offset: round * 1000 + i64::from(partition_index),
                committed_metadata: Some("m".repeat(4000).into()),
                ..OffsetCommitRequestPartition::default()
            })
            .collect()
    };
    let commit = |round| OffsetCommitRequest {
        group_id: "g".into(),
        topics: vec![OffsetCommitRequestTopic {
            name: "many".into(),
            partitions: partitions(round),
            ..Default::default()
        }],
        ..OffsetCommitRequest::default()
    };
    let committed = |response: OffsetCommitResponse| {
        response.topics[0].partitions.iter().all(|partition| partition.error_code == 0)
    };
    eventually("a commit succeeds", || committed(wire.call(&commit(0), 8)));
    let rounds = 80;
    for round in 1..=rounds {
        assert!(committed(wire.call(&commit(round), 8)), "round {round}");
    }
    // The test has written 64 MB of offset commits, of which only the last 0.8 MB is still current. From time to time,
    // the coordinator rewrites the current offsets at the end of the log and advances the log start offset.
    let offsets = ListOffsetsRequest {
        topics: vec![ListOffsetsTopic {
            name: "__consumer_offsets".into(),
            partitions: [-2]
                .map(|timestamp| ListOffsetsPartition { timestamp, ..Default::default() })
                .to_vec(),
        }],
        ..ListOffsetsRequest::default()
    };
    let written = i64::from(PARTITIONS) * (rounds + 1);
    eventually("the log is trimmed", || wire.call(&offsets, 7).topics[0].partitions[0].offset > written / 2);

    broker.kill();
    broker = Broker::on(data.path(), &arguments);
    let mut wire = Wire::open(&broker.bootstrap);
    let fetch = OffsetFetchRequest { group_id: "g".into(), topics: None, ..OffsetFetchRequest::default() };
    let mut response = wire.call(&fetch, 5);
    eventually("the coordinator has loaded", || {
        response = wire.call(&fetch, 5);
        response.error_code == 0
    });
    let found = &response.topics[0].partitions;
    assert_eq!(found.len(), PARTITIONS as usize);
    for partition in found {
        assert_eq!(partition.committed_offset, rounds * 1000 + i64::from(partition.partition_index));
    }
}

/// The log that a new coordinator has to replay does not grow with the number of commits, so an old cluster fails over
/// as fast as a new one.
#[test]
fn small_commits_leave_a_short_log() {
    let data = tempfile::tempdir().expect("a data directory");
    let broker = Broker::on(data.path(), &["--set", "offsets.topic.num.partitions=1"]);
    let mut wire = Wire::open(&broker.bootstrap);
    create(&mut wire, "few", 100, &[]);
    find_coordinator(&mut wire, "g");
    for committed_offset in 0..300 {
        let partition = |partition_index| OffsetCommitRequestPartition {
            partition_index,
            committed_offset,
            ..Default::default()
        };
        let topic = OffsetCommitRequestTopic {
            name: "few".into(),
            partitions: (0..100).map(partition).collect(),
            ..Default::default()
        };
        let commit = OffsetCommitRequest { group_id: "g".into(), topics: vec![topic], ..Default::default() };
        assert_eq!(wire.call(&commit, 8).topics[0].partitions[0].error_code, 0);
    }
    let mut offset_at = |timestamp| {
        let partitions = vec![ListOffsetsPartition { timestamp, ..Default::default() }];
        let topics = vec![ListOffsetsTopic { name: "__consumer_offsets".into(), partitions }];
        wire.call(&ListOffsetsRequest { topics, ..Default::default() }, 7).topics[0].partitions[0].offset
    };
    eventually("most of the 30,000 records are trimmed", || offset_at(-1) - offset_at(-2) < 7000);
}

/// Waits until the group's coordinator exists and has loaded.
pub(crate) fn find_coordinator(wire: &mut Wire, group: &str) {
    let find = FindCoordinatorRequest { key: group.into(), ..FindCoordinatorRequest::default() };
    eventually("a coordinator is found", || wire.call(&find, 3).error_code == 0);
    let describe = DescribeGroupsRequest { groups: vec![group.into()], ..DescribeGroupsRequest::default() };
    eventually("the coordinator has loaded", || wire.call(&describe, 5).groups[0].error_code == 0);
}

/// Commits an offset for partition 0 without joining the group. Returns the error code.
pub(crate) fn commit_offset(wire: &mut Wire, group: &str, topic: &str, committed_offset: i64) -> i16 {
    let commit = committing_offset(group, topic, committed_offset);
    wire.call(&commit, 8).topics[0].partitions[0].error_code
}

fn committing_offset(group: &str, topic: &str, committed_offset: i64) -> OffsetCommitRequest {
    let partition =
        OffsetCommitRequestPartition { committed_offset, ..OffsetCommitRequestPartition::default() };
    OffsetCommitRequest {
        group_id: group.into(),
        topics: vec![OffsetCommitRequestTopic {
            name: topic.into(),
            partitions: vec![partition],
            ..Default::default()
        }],
        ..OffsetCommitRequest::default()
    }
}

/// The offset that a group has committed for partition 0.
fn committed_offset(wire: &mut Wire, group: &str, topic: &str) -> i64 {
    let response = wire.call(&fetching_offset(group, topic), 7);
    assert_eq!(response.error_code, 0);
    response.topics[0].partitions[0].committed_offset
}

fn fetching_offset(group: &str, topic: &str) -> OffsetFetchRequest {
    let topics = vec![OffsetFetchRequestTopic { name: topic.into(), partition_indexes: vec![0] }];
    OffsetFetchRequest { group_id: group.into(), topics: Some(topics), ..OffsetFetchRequest::default() }
}

fn delete_topic(wire: &mut Wire, topic: &str) {
    let request = DeleteTopicsRequest {
        topic_names: vec![topic.into()],
        timeout_ms: 30_000,
        ..DeleteTopicsRequest::default()
    };
    assert_eq!(wire.call(&request, 5).responses[0].error_code, 0);
}

/// A recreated topic has no committed offsets, even if the broker is killed right after the deletion. Other topics keep
/// theirs.
#[test]
fn topic_deletion_removes_committed_offsets() {
    let data = tempfile::tempdir().expect("a data directory");
    let mut broker = Broker::on(data.path(), &[]);
    let mut wire = Wire::open(&broker.bootstrap);
    create(&mut wire, "kept", 1, &[]);
    create(&mut wire, "recreated", 1, &[]);
    find_coordinator(&mut wire, "g");
    assert_eq!(commit_offset(&mut wire, "g", "kept", 3), 0);
    for round in 0..3 {
        assert_eq!(committed_offset(&mut wire, "g", "recreated"), -1, "round {round}");
        assert_eq!(commit_offset(&mut wire, "g", "recreated", 5), 0);
        assert_eq!(committed_offset(&mut wire, "g", "recreated"), 5);
        delete_topic(&mut wire, "recreated");
        assert_eq!(commit_offset(&mut wire, "g", "recreated", 5), 3);
        if round > 0 {
            broker.kill();
            broker = Broker::on(data.path(), &[]);
            wire = Wire::open(&broker.bootstrap);
        }
        create(&mut wire, "recreated", 1, &[]);
        find_coordinator(&mut wire, "g");
        assert_eq!(committed_offset(&mut wire, "g", "kept"), 3);
    }
    assert_eq!(committed_offset(&mut wire, "g", "recreated"), -1);
}

/// A group or partition that is repeated in a request appears once in the response.
#[test]
fn duplicate_entries_get_one_result() {
    let mut wire = Wire::open(groups());
    let (group, topic) = (&fresh("again"), &fresh("again"));
    create(&mut wire, topic, 2, &[]);
    assert_eq!(commit_offset(&mut wire, group, topic, 4), 0);
    let describe =
        DescribeGroupsRequest { groups: vec![group.as_str().into(); 3], ..DescribeGroupsRequest::default() };
    assert_eq!(wire.call(&describe, 5).groups.len(), 1);
    let of_topic =
        OffsetFetchRequestTopic { name: topic.as_str().into(), partition_indexes: vec![0, 0, 1, 0] };
    let fetch = OffsetFetchRequest {
        group_id: group.as_str().into(),
        topics: Some(vec![of_topic; 2]),
        ..OffsetFetchRequest::default()
    };
    let responses = wire.call(&fetch, 7).topics;
    let responses = responses.iter().flat_map(|topic| &topic.partitions);
    let responses: Vec<_> = responses.map(|one| (one.partition_index, one.committed_offset)).collect();
    assert_eq!(responses, [(0, 4), (1, -1)]);

    // OffsetFetch also removes duplicates when a group is listed several times with different sets of partitions.
    let requested = |topics: Option<Vec<i32>>| OffsetFetchRequestGroup {
        group_id: group.as_str().into(),
        topics: topics.map(|partition_indexes| {
            vec![OffsetFetchRequestTopics {
                name: topic.as_str().into(),
                partition_indexes,
                ..Default::default()
            }]
        }),
        ..OffsetFetchRequestGroup::default()
    };
    let several =
        [Some(vec![0, 5]), Some(vec![0, 6]), Some(vec![6, 5]), None, Some(vec![]), None].map(requested);
    let fetch = OffsetFetchRequest { groups: several.to_vec(), ..OffsetFetchRequest::default() };
    let responses = wire.call(&fetch, 8).groups;
    let responses: Vec<Vec<_>> = responses
        .iter()
        .map(|group| {
            group.topics.iter().flat_map(|topic| &topic.partitions).map(|one| one.partition_index).collect()
        })
        .collect();
    assert_eq!(responses, [vec![0, 5], vec![6], vec![0], vec![]]);
}

/// No acknowledged offset commit is lost while other topics are created and deleted.
#[test]
fn commits_survive_the_deletion_of_other_topics() {
    let mut wire = Wire::open(groups());
    let deleting = std::thread::spawn(|| {
        let mut wire = Wire::open(groups());
        for _ in 0..50 {
            let topic = fresh("passing");
            create(&mut wire, &topic, 1, &[]);
            delete_topic(&mut wire, &topic);
        }
    });
    let mut committed = Vec::new();
    while !deleting.is_finished() && committed.len() < 300 {
        let topic = fresh("lasting");
        create(&mut wire, &topic, 1, &[]);
        let group = fresh("g");
        assert_eq!(commit_offset(&mut wire, &group, &topic, 8), 0);
        committed.push((group, topic));
    }
    deleting.join().expect("topics are created and deleted");
    for (group, topic) in committed {
        assert_eq!(committed_offset(&mut wire, &group, &topic), 8, "{group} of {topic}");
    }
}

/// Repeatedly creating, consuming and deleting topics leaks no offsets, metric series or memory.
#[test]
#[ignore = ".ci/run long"]
fn topic_churn_leaks_nothing() {
    const TOPICS: usize = 150;
    let broker = Broker::ephemeral_with(&["--set", "offsets.topic.num.partitions=5"]);
    let mut wire = Wire::open(&broker.bootstrap);
    create(&mut wire, "lasting", 1, &[]);
    let names: Vec<String> = (0..5).map(|number| format!("group-{number}")).collect();
    let resident = || {
        let text = http_get(&broker.admin, "/metrics");
        assert!(!text.contains("passing"), "{text}");
        let line = text.lines().find_map(|line| line.strip_prefix("process_resident_memory_bytes "));
        line.expect("memory").parse::<f64>().expect("a number")
    };
    find_coordinator(&mut wire, &names[0]);
    let mut after_rounds = [0.0; 3];
    for after in &mut after_rounds {
        for number in 0..TOPICS {
            let topic = format!("passing-{number}");
            create(&mut wire, &topic, 1, &[]);
            for group in &names {
                assert_eq!(commit_offset(&mut wire, group, &topic, 1), 0);
            }
            delete_topic(&mut wire, &topic);
        }
        *after = resident();
    }
    for group in &names {
        assert_eq!(commit_offset(&mut wire, group, "lasting", 1), 0);
        let all = OffsetFetchRequest { group_id: group.as_str().into(), topics: None, ..Default::default() };
        let topics = wire.call(&all, 7).topics;
        assert_eq!(topics.iter().map(|topic| &*topic.name).collect::<Vec<_>>(), ["lasting"]);
    }
    // Ignore the first iteration, which warms up buffers and allocator pools.
    let [_, second, third] = after_rounds;
    assert!(third - second < 5e6, "{after_rounds:?} bytes after each {TOPICS} topics");
}

/// Deleting the offsets topic stops its coordinators and fails pending requests immediately. After the topic is
/// recreated, the coordinators start with empty state.
#[test]
fn coordinators_end_with_their_topic() {
    let broker = Broker::ephemeral_with(&["--set", "offsets.topic.num.partitions=1"]);
    let mut wire = Wire::open(&broker.bootstrap);
    create(&mut wire, "read", 1, &[]);
    find_coordinator(&mut wire, "g");
    assert_eq!(commit_offset(&mut wire, "g", "read", 4), 0);
    let [first, second] = [(); 2].map(|()| member_id(&mut wire, "held"));
    let patient_join = |member| JoinGroupRequest {
        session_timeout_ms: 600_000,
        rebalance_timeout_ms: 600_000,
        ..join("held", member, &["p"])
    };
    assert_eq!(wire.call(&patient_join(&first), 9).error_code, 0);
    // The first member never rejoins, so the second would wait for longer than the test does.
    let mut waiting = Wire::open(&broker.bootstrap);
    let waits = waiting.send(&patient_join(&second), 9);
    let describe = DescribeGroupsRequest { groups: vec!["held".into()], ..DescribeGroupsRequest::default() };
    eventually("the group has two members", || wire.call(&describe, 5).groups[0].members.len() == 2);
    delete_topic(&mut wire, "__consumer_offsets");
    assert_eq!(waiting.receive::<JoinGroupRequest>(9, waits).error_code, 16);
    assert_eq!(commit_offset(&mut wire, "g", "read", 5), 16);
    find_coordinator(&mut wire, "g");
    assert_eq!(committed_offset(&mut wire, "g", "read"), -1);
    assert_eq!(commit_offset(&mut wire, "g", "read", 6), 0);
    assert_eq!(committed_offset(&mut wire, "g", "read"), 6);
}
