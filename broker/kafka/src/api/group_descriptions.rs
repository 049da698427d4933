//! ConsumerGroupDescribe (69), versions 0 and 1, and ShareGroupDescribe (77), version 1: group members and their
//! assignments.
//!
//! A group of a different type gets GROUP_ID_NOT_FOUND, which makes tools fall back to DescribeGroups. A group listed
//! twice is described once.

use std::{collections::HashMap, sync::Arc};

use alluvium_protocol::{
    Str,
    messages::{
        consumer_group_describe::{
            Assignment, ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, DescribedGroup, Member,
            TopicPartitions,
        },
        consumer_group_heartbeat,
        metadata::OPERATIONS_NOT_ASKED,
        share_group_describe,
        share_group_describe::{ShareGroupDescribeRequest, ShareGroupDescribeResponse},
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::groups::{AssignedGroup, Described, describe_assigned},
};
use consumer_groups::assigned::{self, Kind, PartitionId};
use uuid::Uuid;

pub(super) async fn consumer(
    broker: &Arc<Broker>,
    context: &Context,
    request: ConsumerGroupDescribeRequest,
) -> ConsumerGroupDescribeResponse {
    let groups =
        describe(broker, context, Kind::Consumer, request.group_ids, request.include_authorized_operations)
            .await;
    ConsumerGroupDescribeResponse { groups, throttle_time_ms: 0 }
}

pub(super) async fn share(
    broker: &Arc<Broker>,
    context: &Context,
    request: ShareGroupDescribeRequest,
) -> ShareGroupDescribeResponse {
    let share_member = |member: Member| share_group_describe::Member {
        member_id: member.member_id,
        rack_id: member.rack_id,
        member_epoch: member.member_epoch,
        client_id: member.client_id,
        client_host: member.client_host,
        subscribed_topic_names: member.subscribed_topic_names,
        assignment: member.assignment,
    };

    let groups =
        describe(broker, context, Kind::Share, request.group_ids, request.include_authorized_operations)
            .await;
    let groups = groups.into_iter().map(|group| share_group_describe::DescribedGroup {
        error_code: group.error_code,
        error_message: group.error_message,
        group_id: group.group_id,
        group_state: group.group_state,
        group_epoch: group.group_epoch,
        assignment_epoch: group.assignment_epoch,
        assignor_name: group.assignor_name,
        members: group.members.into_iter().map(share_member).collect(),
        authorized_operations: group.authorized_operations,
    });
    ShareGroupDescribeResponse { groups: groups.collect(), throttle_time_ms: 0 }
}

async fn describe(
    broker: &Broker,
    context: &Context,
    kind: Kind,
    ids: Vec<Str>,
    with_operations: bool,
) -> Vec<DescribedGroup> {
    let groups = describe_assigned(broker, context, kind, ids, with_operations).await;
    let groups =
        groups.into_iter().map(|Described { group_id, result, authorized_operations }| match result {
            Ok(AssignedGroup { description: group, topic_names }) => DescribedGroup {
                group_id,
                group_state: group.state.name().into(),
                group_epoch: group.epoch,
                assignment_epoch: group.target_epoch,
                assignor_name: group.assignor.name().into(),
                members: group
                    .members
                    .into_iter()
                    .map(|(id, state)| member(&topic_names, &id, state))
                    .collect(),
                authorized_operations: authorized_operations.unwrap_or(OPERATIONS_NOT_ASKED),
                ..Default::default()
            },
            Err(error) => {
                let (error_code, error_message) = error.fields();
                DescribedGroup { group_id, error_code, error_message, ..Default::default() }
            }
        });
    groups.collect()
}

fn member(names: &HashMap<Uuid, Str>, id: &str, member: assigned::Member) -> Member {
    Member {
        member_id: id.into(),
        member_type: i8::from(!member.is_classic()),
        instance_id: member.instance_id.map(Str::from),
        rack_id: member.rack.map(Str::from),
        member_epoch: member.epoch,
        client_id: member.client_id.into(),
        client_host: member.client_host.into(),
        subscribed_topic_names: member.subscription.names.into_iter().map(Str::from).collect(),
        subscribed_topic_regex: Some(member.subscription.pattern.unwrap_or_default().into()),
        assignment: assignment(names, member.assigned.into_keys()),
        target_assignment: assignment(names, member.target),
    }
}

/// Omits the topics that are missing from `names`.
fn assignment(names: &HashMap<Uuid, Str>, partitions: impl IntoIterator<Item = PartitionId>) -> Assignment {
    let pairs = partitions.into_iter().map(|partition| (partition.topic_id, partition.index));
    let by_topic = consumer_group_heartbeat::TopicPartitions::group(pairs);
    let topics = by_topic.into_iter().filter_map(|topic| {
        let topic_name = names.get(&topic.topic_id)?.clone();
        Some(TopicPartitions { topic_id: topic.topic_id, topic_name, partitions: topic.partitions })
    });
    Assignment { topic_partitions: topics.collect() }
}
