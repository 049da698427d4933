//! Sends group operations to another node as Kafka requests.

use std::collections::BTreeMap;

use alluvium_protocol::messages::{
    consumer_group_describe::{Assignment, ConsumerGroupDescribeRequest, Member},
    consumer_group_heartbeat::{ConsumerGroupHeartbeatRequest, TopicPartitions},
    delete_groups::DeleteGroupsRequest,
    describe_groups::{DescribeGroupsRequest, DescribedGroupMember},
    list_groups::ListGroupsRequest,
    offset_commit::{OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic},
    offset_fetch::{OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchRequestTopics},
    share_group_describe::{Member as ShareMember, ShareGroupDescribeRequest},
};
use consumer_groups::assigned::{Kind, MemberHeartbeatResponse, PartitionId};
use replication::NodeId;

use super::{
    ByTopic, Commit, MemberUpdate,
    routed::{Commits, GroupListing, GroupSummary, MemberSummary, classic_assignment},
};
use crate::{
    caller::{Caller, CallerInternals, only},
    error::ServiceError,
};

pub(super) async fn list(caller: &Caller, node: NodeId) -> Result<Vec<(String, GroupListing)>, ServiceError> {
    let response = caller.send(node, &ListGroupsRequest::default(), 5).await?;
    ServiceError::check(response.error_code, None)?;

    let groups = response.groups.into_iter().map(|group| {
        let listing =
            GroupListing { kind: group.group_type.to_string(), state: group.group_state.to_string() };
        (group.group_id.to_string(), listing)
    });
    Ok(groups.collect())
}

pub(super) async fn describe(
    caller: &Caller,
    node: NodeId,
    group: &str,
    kind: Option<Kind>,
) -> Result<GroupSummary, ServiceError> {
    // The three APIs have distinct types with nearly the same fields.
    macro_rules! send {
        ($request:ident.$ids:ident, $version:literal, $assignment:expr) => {{
            let request = $request { $ids: vec![group.into()], include_authorized_operations: false };
            let group = only(caller.send(node, &request, $version).await?.groups)?;
            ServiceError::check(group.error_code, None)?;
            let members = group.members.iter().map(|member| {
                let assignment = $assignment(member);
                MemberSummary::new(&member.member_id, &member.client_id, &member.client_host, assignment)
            });
            Ok(GroupSummary { kind, state: group.group_state.to_string(), members: members.collect() })
        }};
    }

    let named = |assignment: &Assignment| {
        let topics = assignment.topic_partitions.iter();
        topics.map(|topic| (topic.topic_name.as_str().into(), topic.partitions.clone())).collect()
    };
    match kind {
        None => {
            let assignment = |member: &DescribedGroupMember| classic_assignment(&member.member_assignment);
            send!(DescribeGroupsRequest.groups, 6, assignment)
        }
        Some(Kind::Consumer) => {
            let assignment = |member: &Member| named(&member.assignment);
            send!(ConsumerGroupDescribeRequest.group_ids, 1, assignment)
        }
        Some(Kind::Share) => {
            let assignment = |member: &ShareMember| named(&member.assignment);
            send!(ShareGroupDescribeRequest.group_ids, 1, assignment)
        }
    }
}

pub(super) async fn delete(caller: &Caller, node: NodeId, group: &str) -> Result<(), ServiceError> {
    let request = DeleteGroupsRequest { groups_names: vec![group.into()] };
    let result = only(caller.send(node, &request, 2).await?.results)?;
    ServiceError::check(result.error_code, None)
}

pub(super) async fn consumer_heartbeat(
    caller: &Caller,
    node: NodeId,
    update: &MemberUpdate,
) -> Result<MemberHeartbeatResponse, ServiceError> {
    let update = update.clone();
    let topic = |(topic_id, partitions)| TopicPartitions { topic_id, partitions };
    let request = ConsumerGroupHeartbeatRequest {
        group_id: update.group_id,
        member_id: update.member_id,
        member_epoch: update.epoch,
        instance_id: update.instance_id,
        rack_id: update.rack,
        rebalance_timeout_ms: update.rebalance_timeout_ms,
        subscribed_topic_names: update.topics,
        subscribed_topic_regex: update.pattern,
        server_assignor: update.assignor,
        topic_partitions: update.owned.map(|owned| owned.into_iter().map(topic).collect()),
    };

    let response = caller.send(node, &request, 1).await?;
    ServiceError::check(response.error_code, response.error_message.as_deref())?;
    let assignment = response.assignment.map(|assigned| {
        let pairs = assigned.topic_partitions.iter().flat_map(TopicPartitions::each);
        pairs.map(|(topic_id, index)| PartitionId { topic_id, index }).collect()
    });
    Ok(MemberHeartbeatResponse {
        epoch: response.member_epoch,
        interval_ms: response.heartbeat_interval_ms,
        assignment,
    })
}

pub(super) async fn committed(
    caller: &Caller,
    node: NodeId,
    group: &str,
    partitions: Option<ByTopic<i32>>,
) -> Result<BTreeMap<String, Commits>, ServiceError> {
    let topic = |(name, partition_indexes)| OffsetFetchRequestTopics {
        name,
        partition_indexes,
        ..Default::default()
    };
    let topics = partitions.map(|topics| topics.into_iter().map(topic).collect());
    let request = OffsetFetchRequest {
        groups: vec![OffsetFetchRequestGroup { group_id: group.into(), topics, ..Default::default() }],
        ..Default::default()
    };
    let group = only(caller.send(node, &request, 9).await?.groups)?;
    ServiceError::check(group.error_code, None)?;

    let topics = group.topics.into_iter().map(|topic| {
        let commits = topic.partitions.into_iter().map(|partition| {
            let metadata = partition.metadata.unwrap_or_default();
            (partition.partition_index, (partition.committed_offset, metadata))
        });
        (topic.name.to_string(), commits.collect())
    });
    Ok(topics.collect())
}

pub(super) async fn commit(caller: &Caller, node: NodeId, commit: &Commit) -> Result<(), ServiceError> {
    let commit = commit.clone();
    let topics = commit.topics.into_iter().map(|(name, partitions)| {
        let partitions = partitions.into_iter().map(|offset| OffsetCommitRequestPartition {
            partition_index: offset.partition,
            committed_offset: offset.offset,
            committed_leader_epoch: offset.leader_epoch,
            committed_metadata: Some(offset.metadata),
        });
        OffsetCommitRequestTopic { name, partitions: partitions.collect(), ..Default::default() }
    });
    let request = OffsetCommitRequest {
        group_id: commit.group_id,
        member_id: commit.member_id,
        group_instance_id: commit.instance_id,
        generation_id_or_member_epoch: commit.generation,
        topics: topics.collect(),
        ..Default::default()
    };

    let topics = caller.send(node, &request, 9).await?.topics;
    let mut partitions = topics.iter().flat_map(|topic| &topic.partitions);
    partitions.try_for_each(|partition| ServiceError::check(partition.error_code, None))
}
