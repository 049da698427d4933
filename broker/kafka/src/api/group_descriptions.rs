//! ConsumerGroupDescribe (69), versions 0 and 1, and ShareGroupDescribe (77), version 1: group members and their
//! assignments.
//!
//! A group of a different type gets GROUP_ID_NOT_FOUND, which makes tools fall back to DescribeGroups. A group listed
//! twice is described once.

use std::{collections::HashSet, sync::Arc};

use alluvium_protocol::{
    Str,
    messages::{
        consumer_group_describe::{
            Assignment, ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, DescribedGroup, Member,
            TopicPartitions,
        },
        consumer_group_heartbeat, share_group_describe,
        share_group_describe::{ShareGroupDescribeRequest, ShareGroupDescribeResponse},
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    error::ServiceError,
};
use consumer_groups::assigned::{self, Kind, PartitionId};
use replication::metadata::MetadataImage;

use super::describe_groups::ALL_OPERATIONS;

pub(super) async fn consumer(
    broker: &Arc<Broker>,
    _: &Context,
    request: ConsumerGroupDescribeRequest,
) -> ConsumerGroupDescribeResponse {
    let groups =
        describe(broker, Kind::Consumer, request.group_ids, request.include_authorized_operations).await;
    ConsumerGroupDescribeResponse { groups, throttle_time_ms: 0 }
}

pub(super) async fn share(
    broker: &Arc<Broker>,
    _: &Context,
    request: ShareGroupDescribeRequest,
) -> ShareGroupDescribeResponse {
    let member = |it: Member| share_group_describe::Member {
        member_id: it.member_id,
        rack_id: it.rack_id,
        member_epoch: it.member_epoch,
        client_id: it.client_id,
        client_host: it.client_host,
        subscribed_topic_names: it.subscribed_topic_names,
        assignment: it.assignment,
    };
    let groups =
        describe(broker, Kind::Share, request.group_ids, request.include_authorized_operations).await;
    let groups = groups.into_iter().map(|it| share_group_describe::DescribedGroup {
        error_code: it.error_code,
        error_message: it.error_message,
        group_id: it.group_id,
        group_state: it.group_state,
        group_epoch: it.group_epoch,
        assignment_epoch: it.assignment_epoch,
        assignor_name: it.assignor_name,
        members: it.members.into_iter().map(member).collect(),
        authorized_operations: it.authorized_operations,
    });
    ShareGroupDescribeResponse { groups: groups.collect(), throttle_time_ms: 0 }
}

async fn describe(
    broker: &Broker,
    kind: Kind,
    mut ids: Vec<Str>,
    with_operations: bool,
) -> Vec<DescribedGroup> {
    let (mut groups, mut seen, image) = (Vec::new(), HashSet::new(), broker.node.metadata());
    ids.retain(|id| seen.insert(id.clone()));
    for group_id in ids {
        let described = broker
            .groups
            .act(broker, &group_id, |groups, now_ms, _| {
                groups.expire_consumers(now_ms);
                groups.describe(&group_id, kind)
            })
            .await;
        groups.push(match described {
            Ok(group) => DescribedGroup {
                group_id,
                group_state: group.state.name().into(),
                group_epoch: group.epoch,
                assignment_epoch: group.target_epoch,
                assignor_name: group.assignor.name().into(),
                members: group.members.into_iter().map(|(id, it)| member(&image, &id, it)).collect(),
                authorized_operations: if with_operations { ALL_OPERATIONS } else { i32::MIN },
                ..Default::default()
            },
            Err(error) => {
                let (error_code, error_message) =
                    ServiceError::from(error).of(format_args!("group '{group_id:.200}'")).fields();
                DescribedGroup { group_id, error_code, error_message, ..Default::default() }
            }
        });
    }
    groups
}

fn member(image: &MetadataImage, id: &str, member: assigned::Member) -> Member {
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
        assignment: assignment(image, member.assigned.into_keys()),
        target_assignment: assignment(image, member.target),
    }
}

fn assignment(image: &MetadataImage, partitions: impl IntoIterator<Item = PartitionId>) -> Assignment {
    let topics = consumer_group_heartbeat::TopicPartitions::group(partitions).into_iter().filter_map(|it| {
        let topic_name = Str::from(&*image.topics_by_id.get(&it.topic_id)?.name);
        Some(TopicPartitions { topic_id: it.topic_id, topic_name, partitions: it.partitions })
    });
    Assignment { topic_partitions: topics.collect() }
}
