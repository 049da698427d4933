//! Calls every advertised API version with a valid request and checks that the response reflects it.

use std::{ops::RangeInclusive, sync::OnceLock};

use alluvium::{
    api::APIS,
    protocol::{
        Request, Str,
        messages::{
            add_offsets_to_txn::AddOffsetsToTxnRequest,
            add_partitions_to_txn::AddPartitionsToTxnRequest,
            alter_configs::{self, AlterConfigsRequest},
            alter_partition_reassignments::{
                AlterPartitionReassignmentsRequest, ReassignablePartition, ReassignableTopic,
            },
            alter_replica_log_dirs::{
                AlterReplicaLogDir, AlterReplicaLogDirTopic, AlterReplicaLogDirsRequest,
            },
            api_versions::ApiVersionsRequest,
            create_partitions::{CreatePartitionsRequest, CreatePartitionsTopic},
            create_topics::CreateTopicsRequest,
            delete_groups::DeleteGroupsRequest,
            delete_records::{DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic},
            delete_topics::{DeleteTopicState, DeleteTopicsRequest},
            describe_client_quotas::{ComponentData, DescribeClientQuotasRequest},
            describe_cluster::DescribeClusterRequest,
            describe_configs::{DescribeConfigsRequest, DescribeConfigsResource},
            describe_groups::{DescribeGroupsRequest, DescribedGroup},
            describe_log_dirs::{DescribableLogDirTopic, DescribeLogDirsRequest},
            describe_producers::{DescribeProducersRequest, TopicRequest},
            describe_quorum::{DescribeQuorumRequest, PartitionRequest, TopicRequest as QuorumTopicRequest},
            describe_topic_partitions::{DescribeTopicPartitionsRequest, TopicRequest as DescribedTopic},
            describe_transactions::DescribeTransactionsRequest,
            describe_user_scram_credentials::{DescribeUserScramCredentialsRequest, UserName},
            elect_leaders::{ElectLeadersRequest, TopicPartitions},
            end_txn::EndTxnRequest,
            fetch::FetchRequest,
            find_coordinator::FindCoordinatorRequest,
            heartbeat::HeartbeatRequest,
            incremental_alter_configs::{self, IncrementalAlterConfigsRequest},
            init_producer_id::InitProducerIdRequest,
            join_group::{JoinGroupRequest, JoinGroupResponse},
            leave_group::{LeaveGroupRequest, MemberIdentity},
            list_config_resources::ListConfigResourcesRequest,
            list_groups::ListGroupsRequest,
            list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic},
            list_partition_reassignments::{
                ListPartitionReassignmentsRequest, ListPartitionReassignmentsTopics,
            },
            list_transactions::ListTransactionsRequest,
            metadata::{MetadataRequest, MetadataRequestTopic},
            offset_commit::{
                OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
                OffsetCommitResponse,
            },
            offset_delete::OffsetDeleteRequest,
            offset_fetch::{
                OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchRequestTopic,
                OffsetFetchRequestTopics,
            },
            offset_for_leader_epoch::{
                OffsetForLeaderEpochRequest, OffsetForLeaderPartition, OffsetForLeaderTopic,
            },
            produce::ProduceRequest,
            sync_group::SyncGroupRequest,
            txn_offset_commit::TxnOffsetCommitRequest,
            unregister_broker::UnregisterBrokerRequest,
            update_features::{FeatureUpdate, UpdateFeaturesRequest},
            write_txn_markers::WriteTxnMarkersRequest,
        },
    },
};
use uuid::Uuid;

use super::{
    batches::{now, of_producer, values},
    groups::{deletes_offsets, join, start_for_groups, sync},
    requests::{
        batch, batch_at, create, describe, fetch_all, fetch_from, fresh, named, new_topic, produce,
        produce_to,
    },
    transactions::call_in,
};
use crate::support::{broker::Broker, wire::Wire};

/// An API key, its version range, and the function that tests it.
type Calls = (i16, RangeInclusive<i16>, fn(&mut Wire, i16));

const CALLS: &[Calls] = &[
    (ProduceRequest::KEY, 3..=13, produces),
    (FetchRequest::KEY, 4..=17, fetches),
    (ListOffsetsRequest::KEY, 1..=11, lists_offsets),
    (MetadataRequest::KEY, 0..=13, returns_metadata),
    (OffsetCommitRequest::KEY, 2..=9, commits),
    (OffsetCommitRequest::KEY, 10..=10, super::offsets_by_id::commits),
    (OffsetFetchRequest::KEY, 1..=9, fetches_offsets),
    (OffsetFetchRequest::KEY, 10..=10, super::offsets_by_id::fetches),
    (FindCoordinatorRequest::KEY, 0..=5, finds_coordinators),
    (JoinGroupRequest::KEY, 0..=9, joins),
    (HeartbeatRequest::KEY, 0..=4, heartbeats),
    (LeaveGroupRequest::KEY, 0..=5, leaves),
    (SyncGroupRequest::KEY, 0..=5, syncs),
    (DescribeGroupsRequest::KEY, 0..=6, describes_groups),
    (ListGroupsRequest::KEY, 0..=5, lists_groups),
    (ApiVersionsRequest::KEY, 0..=5, lists_api_versions),
    (CreateTopicsRequest::KEY, 0..=7, creates_topics),
    (DeleteTopicsRequest::KEY, 0..=6, deletes_topics),
    (InitProducerIdRequest::KEY, 0..=5, allocates_producer_ids),
    (OffsetForLeaderEpochRequest::KEY, 2..=4, returns_epoch_end_offsets),
    (DescribeConfigsRequest::KEY, 0..=4, describes_configs),
    (DeleteGroupsRequest::KEY, 0..=2, deletes_groups),
    (OffsetDeleteRequest::KEY, 0..=0, deletes_offsets),
    (DescribeClusterRequest::KEY, 0..=2, describes_the_cluster),
    (DeleteRecordsRequest::KEY, 0..=2, deletes_records),
    (DescribeUserScramCredentialsRequest::KEY, 0..=0, describes_credentials),
    (AlterConfigsRequest::KEY, 0..=2, replaces_configs),
    (IncrementalAlterConfigsRequest::KEY, 0..=1, alters_configs),
    (CreatePartitionsRequest::KEY, 0..=3, adds_partitions),
    (AlterReplicaLogDirsRequest::KEY, 1..=2, accepts_its_own_log_dir),
    (DescribeLogDirsRequest::KEY, 1..=4, describes_log_dirs),
    (ListPartitionReassignmentsRequest::KEY, 0..=0, lists_reassignments),
    (DescribeClientQuotasRequest::KEY, 0..=1, describes_quotas),
    (DescribeProducersRequest::KEY, 0..=0, describes_producers),
    (ListConfigResourcesRequest::KEY, 0..=1, lists_resources),
    (DescribeTopicPartitionsRequest::KEY, 0..=0, describes_partitions),
    (AlterPartitionReassignmentsRequest::KEY, 0..=1, reassigns),
    (ElectLeadersRequest::KEY, 0..=2, elects_leaders),
    (DescribeQuorumRequest::KEY, 0..=2, describes_the_quorum),
    (UnregisterBrokerRequest::KEY, 0..=0, unregisters_brokers),
    (UpdateFeaturesRequest::KEY, 0..=2, rejects_features),
    (AddPartitionsToTxnRequest::KEY, 0..=5, |wire, version| {
        call_in(wire, AddPartitionsToTxnRequest::KEY, version)
    }),
    (AddOffsetsToTxnRequest::KEY, 0..=4, |wire, version| call_in(wire, AddOffsetsToTxnRequest::KEY, version)),
    (EndTxnRequest::KEY, 0..=5, |wire, version| call_in(wire, EndTxnRequest::KEY, version)),
    (WriteTxnMarkersRequest::KEY, 1..=2, |wire, version| call_in(wire, WriteTxnMarkersRequest::KEY, version)),
    (TxnOffsetCommitRequest::KEY, 0..=5, |wire, version| call_in(wire, TxnOffsetCommitRequest::KEY, version)),
    (DescribeTransactionsRequest::KEY, 0..=0, |wire, version| {
        call_in(wire, DescribeTransactionsRequest::KEY, version)
    }),
    (ListTransactionsRequest::KEY, 0..=2, |wire, version| {
        call_in(wire, ListTransactionsRequest::KEY, version)
    }),
];

/// The address of a broker dedicated to this module. Some responses describe the whole broker, so other tests would
/// interfere with them.
fn own_broker() -> &'static str {
    static BROKER: OnceLock<Broker> = OnceLock::new();
    &BROKER.get_or_init(start_for_groups).bootstrap
}

/// Fails if an API or version is added to the dispatch table without an entry in `CALLS`.
#[test]
fn every_advertised_version_is_served() {
    let mut wire = Wire::open(own_broker());
    // `tests/security` covers every version of these APIs, on a broker with authentication and ACLs.
    let is_of_security = |name: &str| {
        name.starts_with("Sasl")
            || name.ends_with("Acls")
            || ["AlterClientQuotas", "AlterUserScramCredentials"].contains(&name)
    };
    // `tests/queues` covers these APIs.
    let is_of_queues = |name: &str| name.contains("Share") || name.starts_with("ConsumerGroup");
    for api in APIS.iter().filter(|api| !is_of_security(api.name) && !is_of_queues(api.name)) {
        for version in api.served_from..=api.max {
            let calls = CALLS.iter().find(|(key, known, _)| *key == api.key && known.contains(&version));
            let (.., call) =
                calls.unwrap_or_else(|| panic!("{} is never called in version {version}", api.name));
            eprintln!("{} version {version}", api.name);
            call(&mut wire, version);
        }
    }
}

const UNKNOWN_MEMBER: i16 = 25;
const FENCED_INSTANCE: i16 = 82;
const UNKNOWN_EPOCH: i16 = 75;

/// A leader epoch higher than any the tests reach.
const FUTURE_EPOCH: i32 = 1_000;

/// The `group.instance.id` of the static member in every test group.
const INSTANCE: &str = "instance";

/// A stable group of one static member.
struct Live {
    group: String,
    joined: JoinGroupResponse,
}

/// A JoinGroup request for the static member.
fn joining(group: &str) -> JoinGroupRequest {
    JoinGroupRequest {
        group_instance_id: Some(INSTANCE.into()),
        reason: Some("every version".into()),
        ..join(group, &Str::default(), &["p1", "p2"])
    }
}

impl Live {
    fn new(wire: &mut Wire) -> Self {
        let live = Self::without_assignment(wire);
        let sync = sync(&live.group, &live.joined, &[(&live.joined.member_id, b"plan")]);
        assert_eq!(wire.call(&sync, 5).error_code, 0);
        live
    }

    fn without_assignment(wire: &mut Wire) -> Self {
        let group = fresh("live");
        let joined = wire.call(&joining(&group), 9);
        assert_eq!((joined.error_code, joined.generation_id), (0, 1));
        Self { group, joined }
    }

    fn heartbeat_request(&self) -> HeartbeatRequest {
        HeartbeatRequest {
            group_id: self.group.as_str().into(),
            generation_id: self.joined.generation_id,
            member_id: self.joined.member_id.clone(),
            group_instance_id: Some(INSTANCE.into()),
        }
    }

    fn described(&self, wire: &mut Wire) -> DescribedGroup {
        let request =
            DescribeGroupsRequest { groups: vec![self.group.as_str().into()], ..Default::default() };
        wire.call(&request, 5).groups.remove(0)
    }

    fn leave(&self, wire: &mut Wire) {
        let members =
            vec![MemberIdentity { member_id: self.joined.member_id.clone(), ..MemberIdentity::default() }];
        let leave = LeaveGroupRequest { group_id: self.group.as_str().into(), members, ..Default::default() };
        assert_eq!(wire.call(&leave, 5).members[0].error_code, 0);
    }

    /// A request that commits offset 7 with leader epoch 5.
    fn commit(&self, topic: &str) -> OffsetCommitRequest {
        let partition = OffsetCommitRequestPartition {
            partition_index: 1,
            committed_offset: 7,
            committed_leader_epoch: 5,
            committed_metadata: Some("note".into()),
        };
        OffsetCommitRequest {
            group_id: self.group.as_str().into(),
            generation_id_or_member_epoch: self.joined.generation_id,
            member_id: self.joined.member_id.clone(),
            group_instance_id: Some(INSTANCE.into()),
            retention_time_ms: 3_600_000,
            topics: vec![OffsetCommitRequestTopic {
                name: topic.into(),
                partitions: vec![partition],
                ..Default::default()
            }],
        }
    }
}

/// The expected error when a different member ID uses the static member's `group.instance.id`. `static_from` is the
/// API's first version with static membership; earlier versions return UNKNOWN_MEMBER_ID.
fn impostor(version: i16, static_from: i16) -> i16 {
    if version < static_from { UNKNOWN_MEMBER } else { FENCED_INSTANCE }
}

fn joins(wire: &mut Wire, version: i16) {
    for instance in [None, Some(INSTANCE)] {
        let group = fresh("joined");
        let mut request = JoinGroupRequest { group_instance_id: instance.map(Str::from), ..joining(&group) };
        let mut joined = wire.call(&request, version);
        let reported = if version >= 5 { instance } else { None };
        if version >= 4 && reported.is_none() {
            assert_eq!((joined.error_code, joined.generation_id), (79, -1), "MEMBER_ID_REQUIRED comes first");
            request.member_id = joined.member_id;
            joined = wire.call(&request, version);
            assert_eq!(joined.member_id, request.member_id);
        }
        assert_eq!((joined.error_code, joined.generation_id, joined.throttle_time_ms), (0, 1, 0));
        assert!(!joined.member_id.is_empty());
        assert_eq!(joined.leader, joined.member_id);
        assert_eq!(joined.protocol_type.as_deref(), (version >= 7).then_some("connect"));
        assert_eq!(joined.protocol_name.as_deref(), Some("p1"));
        assert!(!joined.skip_assignment);
        let [member] = &joined.members[..] else { panic!("{:?}", joined.members) };
        assert_eq!((&member.member_id, member.group_instance_id.as_deref()), (&joined.member_id, reported));
        assert_eq!(member.metadata, &b"\0metadata of p1"[..]);
        let heartbeat_request = Live { group, joined }.heartbeat_request();
        assert_eq!(wire.call(&heartbeat_request, 0).error_code, 0, "it is a member");
    }
}

fn syncs(wire: &mut Wire, version: i16) {
    let live = Live::without_assignment(wire);
    let id = &live.joined.member_id;
    let request = SyncGroupRequest {
        group_instance_id: Some(INSTANCE.into()),
        ..sync(&live.group, &live.joined, &[(id, b"plan")])
    };
    let stranger = SyncGroupRequest { member_id: "somebody".into(), ..request.clone() };
    assert_eq!(wire.call(&stranger, version).error_code, impostor(version, 3));
    let synced = wire.call(&request, version);
    assert_eq!((synced.error_code, &synced.assignment[..]), (0, &b"plan"[..]));
    let named = (version >= 5).then_some(("connect", "p1"));
    assert_eq!(synced.protocol_type.as_deref().zip(synced.protocol_name.as_deref()), named);
    let described = live.described(wire);
    assert_eq!(
        (&*described.group_state, &described.members[0].member_assignment[..]),
        ("Stable", &b"plan"[..])
    );
    let outdated = SyncGroupRequest { generation_id: 9, ..request };
    assert_eq!(wire.call(&outdated, version).error_code, 22);
}

fn heartbeats(wire: &mut Wire, version: i16) {
    let live = Live::new(wire);
    assert_eq!(wire.call(&live.heartbeat_request(), version).error_code, 0);
    assert_eq!(
        wire.call(&HeartbeatRequest { generation_id: 9, ..live.heartbeat_request() }, version).error_code,
        22
    );
    let stranger = HeartbeatRequest { member_id: "somebody".into(), ..live.heartbeat_request() };
    assert_eq!(wire.call(&stranger, version).error_code, impostor(version, 3));
}

fn leaves(wire: &mut Wire, version: i16) {
    let live = Live::new(wire);
    let member = |member_id: &Str| MemberIdentity {
        member_id: member_id.clone(),
        reason: Some("every version".into()),
        ..MemberIdentity::default()
    };
    let request = |member_id: &Str| LeaveGroupRequest {
        group_id: live.group.as_str().into(),
        member_id: member_id.clone(),
        members: vec![member(&"somebody".into()), member(member_id)],
    };
    if version < 3 {
        assert_eq!(wire.call(&request(&"somebody".into()), version).error_code, UNKNOWN_MEMBER);
        assert_eq!(live.described(wire).members.len(), 1);
    }
    let left = wire.call(&request(&live.joined.member_id), version);
    assert_eq!(left.error_code, 0);
    let codes: Vec<_> = left.members.iter().map(|one| (&*one.member_id, one.error_code)).collect();
    let expected = [("somebody", UNKNOWN_MEMBER), (&*live.joined.member_id, 0)];
    assert_eq!(codes, if version < 3 { &[][..] } else { &expected });
    let described = live.described(wire);
    assert_eq!((&*described.group_state, described.members.len()), ("Empty", 0));
}

fn commits(wire: &mut Wire, version: i16) {
    let live = Live::new(wire);
    let topic = fresh("committed");
    create(wire, &topic, 2, &[]);
    let code = |response: OffsetCommitResponse| {
        let topic = &response.topics[0];
        (topic.name.to_string(), topic.partitions[0].partition_index, topic.partitions[0].error_code)
    };
    let stranger = OffsetCommitRequest { member_id: "somebody".into(), ..live.commit(&topic) };
    assert_eq!(code(wire.call(&stranger, version)), (topic.clone(), 1, impostor(version, 7)));
    let outdated = OffsetCommitRequest { generation_id_or_member_epoch: 9, ..live.commit(&topic) };
    assert_eq!(code(wire.call(&outdated, version)), (topic.clone(), 1, 22));
    assert_eq!(committed(wire, &live, &topic, 7), (-1, -1, Some("".into())), "neither commit was stored");
    assert_eq!(code(wire.call(&live.commit(&topic), version)), (topic.clone(), 1, 0));
    let epoch = if version < 6 { -1 } else { 5 };
    assert_eq!(committed(wire, &live, &topic, 7), (7, epoch, Some("note".into())));
}

/// The group's committed offset, leader epoch and metadata for partition 1, read with the given OffsetFetch version.
fn committed(wire: &mut Wire, live: &Live, topic: &str, version: i16) -> (i64, i32, Option<Str>) {
    let (group_id, name) = (Str::from(live.group.as_str()), Str::from(topic));
    let old = OffsetFetchRequestTopic { name: name.clone(), partition_indexes: vec![1] };
    let new = OffsetFetchRequestTopics { name, partition_indexes: vec![1], ..Default::default() };
    let request = OffsetFetchRequest {
        group_id: group_id.clone(),
        topics: Some(vec![old]),
        groups: vec![OffsetFetchRequestGroup { group_id, topics: Some(vec![new]), ..Default::default() }],
        require_stable: true,
    };
    let mut response = wire.call(&request, version);
    assert_eq!(response.error_code, 0);
    if version < 8 {
        let mut found = response.topics.remove(0);
        assert_eq!((&*found.name, found.partitions.len()), (topic, 1));
        let found = found.partitions.remove(0);
        assert_eq!((found.partition_index, found.error_code), (1, 0));
        (found.committed_offset, found.committed_leader_epoch, found.metadata)
    } else {
        let mut group = response.groups.remove(0);
        assert_eq!((&*group.group_id, group.error_code), (live.group.as_str(), 0));
        let mut found = group.topics.remove(0);
        assert_eq!((&*found.name, found.partitions.len()), (topic, 1));
        let found = found.partitions.remove(0);
        assert_eq!((found.partition_index, found.error_code), (1, 0));
        (found.committed_offset, found.committed_leader_epoch, found.metadata)
    }
}

fn fetches_offsets(wire: &mut Wire, version: i16) {
    let (live, other) = (Live::new(wire), Live::new(wire));
    let topic = fresh("committed");
    create(wire, &topic, 2, &[]);
    assert_eq!(wire.call(&live.commit(&topic), 9).topics[0].partitions[0].error_code, 0);
    let epoch = if version < 5 { -1 } else { 5 };
    assert_eq!(committed(wire, &live, &topic, version), (7, epoch, Some("note".into())));
    assert_eq!(committed(wire, &other, &topic, version), (-1, -1, Some("".into())));
    // OffsetFetch can request all topics from v2, and multiple groups from v8.
    let of = |live: &Live| OffsetFetchRequestGroup {
        group_id: live.group.as_str().into(),
        ..OffsetFetchRequestGroup::default()
    };
    let all = OffsetFetchRequest {
        group_id: live.group.as_str().into(),
        groups: vec![of(&live), of(&other)],
        ..OffsetFetchRequest::default()
    };
    match version {
        ..2 => {}
        2..8 => {
            let response = wire.call(&all, version);
            let [found] = &response.topics[..] else { panic!("{response:?}") };
            assert_eq!((&*found.name, found.partitions[0].committed_offset), (topic.as_str(), 7));
        }
        8.. => {
            let [group, empty] = &wire.call(&all, version).groups[..] else { panic!("two groups") };
            assert_eq!(
                (&*group.topics[0].name, group.topics[0].partitions[0].committed_offset),
                (&*topic, 7)
            );
            assert_eq!((&*empty.group_id, empty.topics.len()), (&*other.group, 0));
        }
    }
}

fn finds_coordinators(wire: &mut Wire, version: i16) {
    let request = FindCoordinatorRequest {
        key: "one".into(),
        key_type: 0,
        coordinator_keys: vec!["one".into(), "two".into()],
    };
    let here = endpoint();
    let found = wire.call(&request, version);
    if version < 4 {
        assert_eq!((found.error_code, found.node_id, (&*found.host, found.port)), (0, 1, here));
    } else {
        let reported = found
            .coordinators
            .iter()
            .map(|one| (&*one.key, one.error_code, one.node_id, (&*one.host, one.port)));
        assert_eq!(reported.collect::<Vec<_>>(), [("one", 0, 1, here), ("two", 0, 1, here)]);
    }
    // `key_type` was added in FindCoordinator v1.
    for (key_type, code) in [(1, 0), (9, 42)] {
        let found = wire.call(&FindCoordinatorRequest { key_type, ..request.clone() }, version);
        let found = if version < 4 { found.error_code } else { found.coordinators[1].error_code };
        assert_eq!(found, if version < 1 { 0 } else { code });
    }
}

/// Host and port of the broker.
fn endpoint() -> (&'static str, i32) {
    let (host, port) = own_broker().rsplit_once(':').expect("host and port");
    (host, port.parse().expect("a port"))
}

fn describes_groups(wire: &mut Wire, version: i16) {
    let live = Live::new(wire);
    for requested in [false, true] {
        let request = DescribeGroupsRequest {
            groups: vec![live.group.as_str().into(), "no-such-group".into()],
            include_authorized_operations: requested,
        };
        let response = wire.call(&request, version);
        let [group, unknown] = &response.groups[..] else { panic!("{response:?}") };
        assert_eq!((group.error_code, &*group.group_id, &*group.group_state), (0, &*live.group, "Stable"));
        assert_eq!((&*group.protocol_type, &*group.protocol_data), ("connect", "p1"));
        assert_eq!(group.authorized_operations != i32::MIN, requested && version >= 3);
        let [member] = &group.members[..] else { panic!("{group:?}") };
        assert_eq!(member.member_id, live.joined.member_id);
        assert_eq!(member.group_instance_id.as_deref(), (version >= 4).then_some(INSTANCE));
        assert_eq!(&*member.client_id, "alluvium-tests");
        assert!(member.client_host.contains("127.0.0.1"), "{}", member.client_host);
        assert_eq!(member.member_metadata, &b"\0metadata of p1"[..]);
        assert_eq!(member.member_assignment, &b"plan"[..]);
        assert_eq!((&*unknown.group_id, &*unknown.group_state), ("no-such-group", "Dead"));
        assert_eq!(unknown.error_code, if version < 6 { 0 } else { 69 });
        assert_eq!(unknown.error_message.is_some(), version >= 6);
    }
}

fn lists_groups(wire: &mut Wire, version: i16) {
    let live = Live::new(wire);
    let mut listed = |states: &[&str], types: &[&str]| {
        let names = |names: &[&str]| names.iter().map(|name| Str::from(*name)).collect();
        let request = ListGroupsRequest { states_filter: names(states), types_filter: names(types) };
        let response = wire.call(&request, version);
        assert_eq!(response.error_code, 0);
        response.groups.into_iter().find(|group| *group.group_id == *live.group)
    };
    let found = listed(&[], &[]).expect("the group is listed");
    assert_eq!(&*found.protocol_type, "connect");
    assert_eq!(&*found.group_state, if version < 4 { "" } else { "Stable" });
    assert_eq!(&*found.group_type, if version < 5 { "" } else { "classic" });
    assert!(listed(&["Stable"], &["classic"]).is_some());
    assert_eq!(listed(&["Empty"], &[]).is_none(), version >= 4, "the states filter applies");
    assert_eq!(listed(&[], &["consumer"]).is_none(), version >= 5, "the types filter applies");
}

fn deletes_groups(wire: &mut Wire, version: i16) {
    let live = Live::new(wire);
    let mut delete = || {
        let names = vec![live.group.as_str().into(), "no-such-group".into()];
        let response = wire.call(&DeleteGroupsRequest { groups_names: names }, version);
        let [group, unknown] = &response.results[..] else { panic!("{response:?}") };
        assert_eq!((&*group.group_id, &*unknown.group_id), (&*live.group, "no-such-group"));
        assert_eq!(unknown.error_code, 69);
        group.error_code
    };
    assert_eq!(delete(), 68, "it has a member");
    live.leave(&mut Wire::open(own_broker()));
    assert_eq!(delete(), 0);
    assert_eq!(delete(), 69);
    assert_eq!(&*live.described(wire).group_state, "Dead");
}

fn produces(wire: &mut Wire, version: i16) {
    let topic = fresh("produced");
    let id = create(wire, &topic, 2, &[]);
    for (offset, pair) in [(0, ["a", "b"]), (2, ["c", "d"])] {
        let response = wire.call(&produce_to(&topic, id, 1, batch(&pair)), version).responses.remove(0);
        assert_eq!(
            (&*response.name, response.topic_id),
            if version < 13 { (&*topic, Uuid::nil()) } else { ("", id) }
        );
        let [partition] = &response.partitions[..] else { panic!("{response:?}") };
        assert_eq!((partition.index, partition.error_code, partition.base_offset), (1, 0, offset));
        assert_eq!(partition.log_append_time_ms, -1);
        assert_eq!(partition.log_start_offset, if version < 5 { -1 } else { 0 });
    }
    assert_eq!(values(&fetch_all(wire, id, 1)), ["a", "b", "c", "d"]);
    let rejected = produce(wire, version, &topic, id, 7, batch(&["x"]));
    assert_eq!((rejected.error_code, rejected.base_offset), (3, -1));
}

fn fetches(wire: &mut Wire, version: i16) {
    let topic = fresh("fetched");
    let id = create(wire, &topic, 2, &[]);
    assert_eq!(produce(wire, 9, &topic, id, 1, batch(&["a", "b"])).error_code, 0);
    let request = |offset, epoch| {
        let mut request = fetch_from(id, 1, offset, 0);
        request.topics[0].name = topic.as_str().into();
        request.topics[0].partitions[0].current_leader_epoch = epoch;
        request
    };
    let begin = FetchRequest { session_epoch: 0, ..request(0, -1) };
    let response = wire.call(&begin, version);
    assert_eq!((response.error_code, response.session_id != 0), (0, version >= 7));
    let [of_topic] = &response.responses[..] else { panic!("{response:?}") };
    assert_eq!(
        (&*of_topic.name, of_topic.topic_id),
        if version < 13 { (&*topic, Uuid::nil()) } else { ("", id) }
    );
    let [partition] = &of_topic.partitions[..] else { panic!("{of_topic:?}") };
    assert_eq!((partition.partition_index, partition.error_code), (1, 0));
    assert_eq!((partition.high_watermark, partition.last_stable_offset), (2, 2));
    assert_eq!(partition.log_start_offset, if version < 5 { -1 } else { 0 });
    assert_eq!(partition.preferred_read_replica, -1);
    assert_eq!(values(partition), ["a", "b"]);
    if version >= 7 {
        let next =
            FetchRequest { session_id: response.session_id, session_epoch: 1, topics: vec![], ..begin };
        let next = wire.call(&next, version);
        assert_eq!((next.error_code, next.session_id), (0, response.session_id));
    }
    let mut code =
        |offset, epoch| wire.call(&request(offset, epoch), version).responses[0].partitions[0].error_code;
    assert_eq!(code(3, -1), 1, "past the end");
    assert_eq!(code(0, FUTURE_EPOCH), if version < 9 { 0 } else { UNKNOWN_EPOCH });
}

fn lists_offsets(wire: &mut Wire, version: i16) {
    let topic = fresh("listed");
    let id = create(wire, &topic, 2, &[]);
    let first = now() - 1_000;
    assert_eq!(produce(wire, 9, &topic, id, 1, batch_at(&["a", "b", "c"], first)).error_code, 0);
    let mut list = |timestamp, current_leader_epoch| {
        let wanted = ListOffsetsPartition { partition_index: 1, current_leader_epoch, timestamp };
        let request = ListOffsetsRequest {
            topics: vec![ListOffsetsTopic { name: topic.as_str().into(), partitions: vec![wanted] }],
            timeout_ms: 30_000,
            ..ListOffsetsRequest::default()
        };
        let response = wire.call(&request, version).topics.remove(0);
        assert_eq!((&*response.name, response.partitions[0].partition_index), (&*topic, 1));
        response.partitions[0].clone()
    };
    for (timestamp, offset, found) in [(-1, 3, -1), (-2, 0, -1), (first + 1, 1, first + 1)] {
        let response = list(timestamp, -1);
        assert_eq!((response.error_code, response.offset, response.timestamp), (0, offset, found));
        assert_eq!(response.leader_epoch >= 0, version >= 4);
    }
    assert_eq!(list(-1, FUTURE_EPOCH).error_code, if version < 4 { 0 } else { UNKNOWN_EPOCH });
    let special = [-3, -4, -5, -6].map(|timestamp| list(timestamp, -1).error_code == 0);
    assert_eq!(special, [version >= 7, version >= 8, version >= 9, version >= 11]);
}

fn returns_metadata(wire: &mut Wire, version: i16) {
    let topic = fresh("told");
    let id = create(wire, &topic, 2, &[]);
    for requested in [false, true] {
        let request = MetadataRequest {
            include_cluster_authorized_operations: requested,
            include_topic_authorized_operations: requested,
            ..named(&[&topic])
        };
        let response = wire.call(&request, version);
        let [broker] = &response.brokers[..] else { panic!("{response:?}") };
        assert_eq!((broker.node_id, (&*broker.host, broker.port)), (1, endpoint()));
        assert_eq!(response.controller_id, if version < 1 { -1 } else { 1 });
        assert_eq!(response.cluster_id.is_some(), version >= 2);
        let reported = requested && (8..=10).contains(&version);
        assert_eq!(response.cluster_authorized_operations != i32::MIN, reported);
        let [of_topic] = &response.topics[..] else { panic!("{response:?}") };
        assert_eq!((of_topic.error_code, of_topic.name.as_deref()), (0, Some(&*topic)));
        assert_eq!(of_topic.topic_id, if version < 10 { Uuid::nil() } else { id });
        assert_eq!(of_topic.topic_authorized_operations != i32::MIN, requested && version >= 8);
        assert_eq!(of_topic.partitions.len(), 2);
        for (index, partition) in (0..).zip(&of_topic.partitions) {
            assert_eq!((partition.error_code, partition.partition_index, partition.leader_id), (0, index, 1));
            assert_eq!(partition.leader_epoch >= 0, version >= 7);
            assert_eq!((&partition.replica_nodes[..], &partition.isr_nodes[..]), (&[1][..], &[1][..]));
            assert!(partition.offline_replicas.is_empty());
        }
    }
    let missing = MetadataRequest { allow_auto_topic_creation: false, ..named(&[&fresh("untold")]) };
    let code = wire.call(&missing, version).topics[0].error_code;
    assert_eq!(code == 3, version >= 4, "before version 4 it is created: {code}");
    if version >= 12 {
        let by_id = MetadataRequest {
            topics: Some(vec![MetadataRequestTopic { name: None, topic_id: id }]),
            ..MetadataRequest::default()
        };
        assert_eq!(wire.call(&by_id, version).topics[0].name.as_deref(), Some(&*topic));
    }
}

fn creates_topics(wire: &mut Wire, version: i16) {
    let topic = fresh("created");
    let mut call = |validate_only| {
        let topics = vec![new_topic(&topic, 3, &[("retention.ms", "77")])];
        let response = wire.call(&CreateTopicsRequest { topics, timeout_ms: 30_000, validate_only }, version);
        assert_eq!(&*response.topics[0].name, topic);
        response.topics[0].clone()
    };
    if version >= 1 {
        assert_eq!(call(true).error_code, 0, "the request creates nothing");
    }
    let made = call(false);
    assert_eq!((made.error_code, made.error_message), (0, None));
    assert_eq!((made.num_partitions, made.replication_factor), if version < 5 { (-1, -1) } else { (3, 1) });
    let configs = made.configs.unwrap_or_default();
    let retention = configs.iter().find(|config| &*config.name == "retention.ms");
    let retention = retention.and_then(|config| config.value.as_deref());
    assert_eq!(retention, (version >= 5).then_some("77"));
    let again = call(false);
    assert_eq!((again.error_code, again.error_message.is_some()), (36, version >= 1));
    let described = describe(wire, &topic);
    assert_eq!((described.error_code, described.partitions.len()), (0, 3));
    assert_eq!(made.topic_id, if version < 7 { Uuid::nil() } else { described.topic_id });
}

fn deletes_topics(wire: &mut Wire, version: i16) {
    let (by_name, by_id) = (fresh("deleted"), fresh("deleted"));
    create(wire, &by_name, 1, &[]);
    let id = create(wire, &by_id, 1, &[]);
    let request = DeleteTopicsRequest {
        is_final: false,
        topics: vec![
            DeleteTopicState { name: Some(by_name.as_str().into()), topic_id: Uuid::nil() },
            DeleteTopicState { name: None, topic_id: id },
        ],
        topic_names: vec![by_name.as_str().into(), by_id.as_str().into()],
        timeout_ms: 30_000,
    };
    for code in [[0, 0], [3, if version < 6 { 3 } else { 100 }]] {
        let response = wire.call(&request, version);
        assert_eq!(response.responses.iter().map(|one| one.error_code).collect::<Vec<_>>(), code);
        assert_eq!(response.responses[0].name.as_deref(), Some(&*by_name));
        assert_eq!(response.responses[1].topic_id, if version < 6 { Uuid::nil() } else { id });
        let explained = version >= 5 && code[0] != 0;
        assert_eq!(response.responses[0].error_message.is_some(), explained);
        assert_eq!([&by_name, &by_id].map(|topic| describe(wire, topic).error_code), [3, 3]);
    }
}

fn allocates_producer_ids(wire: &mut Wire, version: i16) {
    let mut query = |producer_id, producer_epoch| {
        let transaction_timeout_ms = 60_000;
        let request = InitProducerIdRequest {
            transaction_timeout_ms,
            producer_id,
            producer_epoch,
            ..Default::default()
        };
        let response = wire.call(&request, version);
        (response.error_code, response.producer_id, response.producer_epoch)
    };
    let (first, second) = (query(-1, -1), query(-1, -1));
    assert_eq!([(first.0, first.2), (second.0, second.2)], [(0, 0); 2]);
    assert!(first.1 >= 0 && second.1 > first.1, "{first:?} {second:?}");
    // An epoch without a producer ID is invalid. Both fields were added in InitProducerId v3.
    assert_eq!(query(-1, 0).0, if version < 3 { 0 } else { 42 });
}

fn returns_epoch_end_offsets(wire: &mut Wire, version: i16) {
    let topic = fresh("epochs");
    let id = create(wire, &topic, 2, &[]);
    assert_eq!(produce(wire, 9, &topic, id, 1, batch(&["a", "b"])).error_code, 0);
    let epoch = describe(wire, &topic).partitions[1].leader_epoch;
    for (current, expected) in
        [(-1, (0, epoch, 2)), (epoch, (0, epoch, 2)), (FUTURE_EPOCH, (UNKNOWN_EPOCH, -1, -1))]
    {
        let wanted =
            OffsetForLeaderPartition { partition: 1, current_leader_epoch: current, leader_epoch: epoch };
        let request = OffsetForLeaderEpochRequest {
            topics: vec![OffsetForLeaderTopic { topic: topic.as_str().into(), partitions: vec![wanted] }],
            ..OffsetForLeaderEpochRequest::default()
        };
        let response = wire.call(&request, version).topics.remove(0);
        assert_eq!((&*response.topic, response.partitions[0].partition), (&*topic, 1));
        let end = &response.partitions[0];
        assert_eq!((end.error_code, end.leader_epoch, end.end_offset), expected);
    }
}

fn describes_configs(wire: &mut Wire, version: i16) {
    let topic = fresh("configured");
    create(wire, &topic, 1, &[("retention.ms", "77")]);
    for requested in [false, true] {
        let resource = DescribeConfigsResource {
            resource_type: 2,
            resource_name: topic.as_str().into(),
            configuration_keys: Some(vec!["retention.ms".into(), "segment.bytes".into()]),
        };
        let request = DescribeConfigsRequest {
            resources: vec![resource],
            include_synonyms: requested,
            include_documentation: requested,
        };
        let response = wire.call(&request, version).results.remove(0);
        assert_eq!((response.error_code, response.resource_type, &*response.resource_name), (0, 2, &*topic));
        assert_eq!(response.configs.len(), 2);
        let entry = |name| response.configs.iter().find(|entry| &*entry.name == name).expect("the setting");
        let (own, default) = (entry("retention.ms"), entry("segment.bytes"));
        assert_eq!(own.value.as_deref(), Some("77"));
        if version < 1 {
            assert_eq!((own.is_default, default.is_default), (false, true));
        } else {
            assert_eq!((own.config_source, default.config_source), (1, 5));
        }
        assert_eq!(own.synonyms.is_empty(), !requested || version < 1);
        assert_eq!(own.config_type, if version < 3 { 0 } else { 5 });
        assert_eq!(own.documentation.is_some(), requested && version >= 3);
    }
}

fn describes_the_cluster(wire: &mut Wire, version: i16) {
    for requested in [false, true] {
        let request = DescribeClusterRequest {
            include_cluster_authorized_operations: requested,
            ..DescribeClusterRequest::default()
        };
        let response = wire.call(&request, version);
        assert_eq!((response.error_code, response.controller_id, response.endpoint_type), (0, 1, 1));
        assert!(!response.cluster_id.is_empty());
        assert_eq!(response.cluster_authorized_operations != i32::MIN, requested);
        let [broker] = &response.brokers[..] else { panic!("{response:?}") };
        assert_eq!((broker.broker_id, (&*broker.host, broker.port)), (1, endpoint()));
        assert!(!broker.is_fenced);
    }
    // `endpoint_type` was added in DescribeCluster v1. Type 2 is the controller endpoint.
    let request = DescribeClusterRequest { endpoint_type: 2, ..DescribeClusterRequest::default() };
    assert_eq!(wire.call(&request, version).error_code, if version < 1 { 0 } else { 114 });
}

/// A topic's `retention.ms`.
fn retention(wire: &mut Wire, topic: &str) -> Option<Str> {
    let resource = DescribeConfigsResource {
        resource_type: 2,
        resource_name: topic.into(),
        configuration_keys: Some(vec!["retention.ms".into()]),
    };
    let request = DescribeConfigsRequest { resources: vec![resource], ..Default::default() };
    wire.call(&request, 4).results.remove(0).configs.remove(0).value
}

fn replaces_configs(wire: &mut Wire, version: i16) {
    let topic = fresh("replaced");
    create(wire, &topic, 1, &[]);
    for (value, code) in [("5000", 0), ("soon", 40)] {
        let config =
            alter_configs::AlterableConfig { name: "retention.ms".into(), value: Some(value.into()) };
        let resource = alter_configs::AlterConfigsResource {
            resource_type: 2,
            resource_name: topic.as_str().into(),
            configs: vec![config],
        };
        let request = AlterConfigsRequest { resources: vec![resource], validate_only: false };
        let response = wire.call(&request, version).responses.remove(0);
        assert_eq!((response.error_code, response.error_message.is_some()), (code, code != 0));
        assert_eq!((response.resource_type, &*response.resource_name), (2, &*topic));
        assert_eq!(retention(wire, &topic).as_deref(), Some("5000"));
    }
}

fn alters_configs(wire: &mut Wire, version: i16) {
    let topic = fresh("altered");
    create(wire, &topic, 1, &[]);
    for (operation, value, code, seen) in
        [(0, Some("5000"), 0, "5000"), (0, Some("soon"), 40, "5000"), (1, None, 0, "604800000")]
    {
        let config = incremental_alter_configs::AlterableConfig {
            name: "retention.ms".into(),
            config_operation: operation,
            value: value.map(Str::from),
        };
        let resource = incremental_alter_configs::AlterConfigsResource {
            resource_type: 2,
            resource_name: topic.as_str().into(),
            configs: vec![config],
        };
        let request = IncrementalAlterConfigsRequest { resources: vec![resource], validate_only: false };
        let response = wire.call(&request, version).responses.remove(0);
        assert_eq!((response.error_code, response.error_message.is_some()), (code, code != 0));
        assert_eq!(retention(wire, &topic).as_deref(), Some(seen));
    }
}

fn adds_partitions(wire: &mut Wire, version: i16) {
    let topic = fresh("grown");
    create(wire, &topic, 1, &[]);
    for code in [0, 37] {
        let topics = vec![CreatePartitionsTopic { name: topic.as_str().into(), count: 3, assignments: None }];
        let request = CreatePartitionsRequest { topics, timeout_ms: 30_000, validate_only: false };
        let response = wire.call(&request, version).results.remove(0);
        assert_eq!((&*response.name, response.error_code), (&*topic, code));
        assert_eq!(response.error_message.is_some(), code != 0);
        assert_eq!(describe(wire, &topic).partitions.len(), 3);
    }
}

fn describes_credentials(wire: &mut Wire, version: i16) {
    for (users, codes) in
        [(None, vec![]), (Some(vec!["ann"]), vec![91]), (Some(vec!["ann", "ann", "bob"]), vec![92, 91])]
    {
        let named = |names: Vec<&str>| names.into_iter().map(|name| UserName { name: name.into() }).collect();
        let request = DescribeUserScramCredentialsRequest { users: users.map(named) };
        let response = wire.call(&request, version);
        let found: Vec<_> = response.results.iter().map(|user| user.error_code).collect();
        assert_eq!((response.error_code, found), (0, codes));
    }
}

fn deletes_records(wire: &mut Wire, version: i16) {
    let topic = fresh("trimmed");
    let id = create(wire, &topic, 2, &[]);
    assert_eq!(produce(wire, 9, &topic, id, 1, batch(&["a", "b", "c"])).error_code, 0);
    let wanted = [(1, 2), (1, 4), (7, 0)]
        .map(|(partition_index, offset)| DeleteRecordsPartition { partition_index, offset });
    let topics = vec![DeleteRecordsTopic { name: topic.as_str().into(), partitions: wanted.to_vec() }];
    let response = wire
        .call(&DeleteRecordsRequest { is_final: false, topics, timeout_ms: 30_000 }, version)
        .topics
        .remove(0);
    assert_eq!(&*response.name, topic.as_str());
    let rows: Vec<_> =
        response.partitions.iter().map(|p| (p.partition_index, p.low_watermark, p.error_code)).collect();
    assert_eq!(rows, [(1, 2, 0), (1, -1, 1), (7, -1, 3)]);
}

fn accepts_its_own_log_dir(wire: &mut Wire, version: i16) {
    let topic = fresh("placed");
    create(wire, &topic, 2, &[]);
    let own = wire.call(&DescribeLogDirsRequest::default(), 4).results.remove(0).log_dir;
    let mut codes = |path: &str, name: &str| {
        let topics = vec![AlterReplicaLogDirTopic { name: name.into(), partitions: vec![1, 2] }];
        let dirs = vec![AlterReplicaLogDir { path: path.into(), topics }];
        let result = wire.call(&AlterReplicaLogDirsRequest { dirs }, version).results.remove(0);
        assert_eq!(&*result.topic_name, name);
        result.partitions.iter().map(|it| (it.partition_index, it.error_code)).collect::<Vec<_>>()
    };

    assert_eq!(codes(&own, &topic), [(1, 0), (2, 3)]);
    assert_eq!(codes(&own, "no-such-topic"), [(1, 3), (2, 3)]);
    assert_eq!(codes(&format!("{own}/other"), &topic), [(1, 57), (2, 57)]);
}

fn describes_log_dirs(wire: &mut Wire, version: i16) {
    let topic = fresh("stored");
    let id = create(wire, &topic, 2, &[]);
    let records = batch(&["a"]);
    let size = records.len() as i64;
    assert_eq!(produce(wire, 9, &topic, id, 1, records).error_code, 0);
    let topics = vec![DescribableLogDirTopic { topic: topic.as_str().into(), partitions: vec![1] }];
    let response = wire.call(&DescribeLogDirsRequest { topics: Some(topics) }, version);
    let [directory] = &response.results[..] else { panic!("{response:?}") };
    assert_eq!((response.error_code, directory.error_code), (0, 0));
    let [found] = &directory.topics[..] else { panic!("{response:?}") };
    let [partition] = &found.partitions[..] else { panic!("{response:?}") };
    assert_eq!((&*found.name, partition.partition_index, partition.partition_size), (&*topic, 1, size));
    assert_eq!(directory.total_bytes > 0, version >= 4);
}

fn lists_reassignments(wire: &mut Wire, version: i16) {
    let named = ListPartitionReassignmentsTopics { name: "any".into(), partition_indexes: vec![0] };
    let request = ListPartitionReassignmentsRequest { topics: Some(vec![named]), ..Default::default() };
    let response = wire.call(&request, version);
    assert_eq!((response.error_code, response.topics.len()), (0, 0));
}

fn describes_quotas(wire: &mut Wire, version: i16) {
    for (kind, code) in [("user", 0), ("team", 35)] {
        let part = ComponentData { entity_type: kind.into(), match_type: 2, matched: None };
        let request = DescribeClientQuotasRequest { components: vec![part], strict: true };
        let response = wire.call(&request, version);
        assert_eq!((response.error_code, response.entries.is_some()), (code, code == 0));
    }
}

fn describes_producers(wire: &mut Wire, version: i16) {
    let topic = fresh("produced");
    let id = create(wire, &topic, 1, &[]);
    assert_eq!(produce(wire, 9, &topic, id, 0, of_producer(5, 1, 0, 3)).error_code, 0);
    let topics = vec![TopicRequest { name: topic.as_str().into(), partition_indexes: vec![0] }];
    let response = wire.call(&DescribeProducersRequest { topics }, version).topics.remove(0);
    let [producer] = &response.partitions[0].active_producers[..] else { panic!("{response:?}") };
    assert_eq!((producer.producer_id, producer.producer_epoch, producer.last_sequence), (5, 1, 2));
}

fn lists_resources(wire: &mut Wire, version: i16) {
    // ListConfigResources v1 added `resource_types`. v0 lists only client metrics resources, of which there are none.
    let request = ListConfigResourcesRequest { resource_types: vec![4] };
    let response = wire.call(&request, version);
    let found: Vec<_> =
        response.config_resources.iter().map(|r| (r.resource_type, &*r.resource_name)).collect();
    assert_eq!((response.error_code, found), (0, if version < 1 { vec![] } else { vec![(4, "1")] }));
}

fn describes_partitions(wire: &mut Wire, version: i16) {
    let topic = fresh("paged");
    let id = create(wire, &topic, 3, &[]);
    let topics = vec![DescribedTopic { name: topic.as_str().into() }];
    let request = DescribeTopicPartitionsRequest { topics, response_partition_limit: 2, cursor: None };
    let response = wire.call(&request, version);
    let [found] = &response.topics[..] else { panic!("{response:?}") };
    assert_eq!((found.error_code, found.topic_id, found.partitions.len()), (0, id, 2));
    let next = response.next_cursor.expect("another page");
    assert_eq!((&*next.topic_name, next.partition_index), (&*topic, 2));
}

fn lists_api_versions(wire: &mut Wire, version: i16) {
    let request = ApiVersionsRequest {
        client_software_name: "every-version".into(),
        client_software_version: "1.0".into(),
        ..Default::default()
    };
    let response = wire.call(&request, version);
    assert_eq!(response.error_code, 0);
    let mut reported: Vec<_> =
        response.api_keys.iter().map(|api| (api.api_key, api.min_version, api.max_version)).collect();
    let mut expected: Vec<_> = APIS.iter().map(|api| (api.key, api.min, api.max)).collect();
    reported.sort();
    expected.sort();
    assert_eq!(reported, expected);
    // The client software name was added in ApiVersions v3 and is validated from then on.
    let nameless = ApiVersionsRequest { client_software_name: Str::default(), ..request };
    assert_eq!(wire.call(&nameless, version).error_code, if version < 3 { 0 } else { 42 });
}

/// Invalid reassignments: an unknown broker, a cancellation with none in progress, and a disallowed replication factor
/// change.
fn reassigns(wire: &mut Wire, version: i16) {
    let topic = fresh("placed");
    create(wire, &topic, 1, &[]);
    let mut query = |replicas: Option<Vec<i32>>, allow_replication_factor_change: bool| {
        let partitions = vec![ReassignablePartition { partition_index: 0, replicas }];
        let topics = vec![ReassignableTopic { name: topic.as_str().into(), partitions }];
        let request = AlterPartitionReassignmentsRequest {
            topics,
            allow_replication_factor_change,
            ..Default::default()
        };
        let response = wire.call(&request, version);
        assert_eq!(response.error_code, 0);
        response.responses[0].partitions[0].error_code
    };
    assert_eq!(query(Some(vec![1]), true), 0);
    assert_eq!(query(Some(vec![9]), true), 39);
    assert_eq!(query(None, true), 85);
    if version >= 1 {
        assert_eq!(query(Some(vec![1, 2]), false), 38);
    }
}

fn elects_leaders(wire: &mut Wire, version: i16) {
    let topic = fresh("led");
    create(wire, &topic, 1, &[]);
    let partitions = vec![TopicPartitions { topic: topic.as_str().into(), partitions: vec![0] }];
    let request = ElectLeadersRequest { topic_partitions: Some(partitions), ..Default::default() };
    let response = wire.call(&request, version);
    assert_eq!(response.replica_election_results[0].partition_result[0].error_code, 84);
    let all = ElectLeadersRequest { topic_partitions: None, ..Default::default() };
    assert!(wire.call(&all, version).replica_election_results.is_empty());
}

fn describes_the_quorum(wire: &mut Wire, version: i16) {
    let partitions = vec![PartitionRequest { partition_index: 0 }];
    let topics = vec![QuorumTopicRequest { topic_name: "__cluster_metadata".into(), partitions }];
    let response = wire.call(&DescribeQuorumRequest { topics }, version);
    let partition = &response.topics[0].partitions[0];
    assert_eq!((response.error_code, partition.error_code, partition.leader_id), (0, 0, 1));
    assert_eq!((partition.current_voters.len(), partition.observers.len()), (1, 0));
    assert_eq!(partition.current_voters[0].log_end_offset, partition.high_watermark);
    assert_eq!(response.nodes.len(), usize::from(version >= 2));
}

fn unregisters_brokers(wire: &mut Wire, version: i16) {
    for (broker_id, code) in [(99, 102), (1, 44)] {
        let response = wire.call(&UnregisterBrokerRequest { broker_id }, version);
        assert_eq!(response.error_code, code, "{:?}", response.error_message);
    }
}

fn rejects_features(wire: &mut Wire, version: i16) {
    let mut update = |feature: &str, level: i16, validate_only: bool| {
        let update =
            FeatureUpdate { feature: feature.into(), max_version_level: level, ..Default::default() };
        let request =
            UpdateFeaturesRequest { feature_updates: vec![update], validate_only, ..Default::default() };
        let response = wire.call(&request, version);
        assert_eq!(response.results.len(), usize::from(version < 2));
        assert!(response.results.iter().all(|result| result.error_code == response.error_code));
        response.error_code
    };
    assert_eq!(update("metadata.version", 7, false), 95);
    assert_eq!(update("alluvium.version", 100, false), 95);
    // The broker is shared, so send only updates that change nothing.
    assert_eq!(update("alluvium.version", 0, false), 95);
    assert_eq!(update("alluvium.version", 1, false), 0);
    if version >= 1 {
        assert_eq!(update("alluvium.version", 1, true), 0);
    }
}
