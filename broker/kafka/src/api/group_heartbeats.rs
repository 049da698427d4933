//! ConsumerGroupHeartbeat (68), versions 0 and 1, and ShareGroupHeartbeat (76), version 1: join a group, keep the
//! membership alive, or leave.
//!
//! From ConsumerGroupHeartbeat v1, clients generate their own member IDs and consumers can subscribe by regex. The
//! regex is matched on a worker thread, against the topics that the member is authorized to describe.

use std::sync::Arc;

use alluvium_protocol::messages::{
    consumer_group_heartbeat::{
        Assignment, ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, TopicPartitions,
    },
    share_group_heartbeat::{ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse},
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::{
        clients::SourceKind,
        groups::{MemberUpdate, member_heartbeat},
    },
};
use consumer_groups::assigned::Kind;
use uuid::Uuid;

pub(super) async fn consumer(
    broker: &Arc<Broker>,
    context: &Context,
    mut request: ConsumerGroupHeartbeatRequest,
) -> ConsumerGroupHeartbeatResponse {
    if context.version == 0 && request.member_epoch == 0 && request.member_id.is_empty() {
        request.member_id = Uuid::new_v4().to_string().into();
    }

    let group = request.group_id.clone();
    let response = heartbeat(broker, context, Kind::Consumer, request).await;
    if response.error_code == 0 && response.member_epoch > 0 {
        context.connection.polls(SourceKind::Group, &group);
    }
    response
}

pub(super) async fn share(
    broker: &Arc<Broker>,
    context: &Context,
    request: ShareGroupHeartbeatRequest,
) -> ShareGroupHeartbeatResponse {
    let ShareGroupHeartbeatRequest { group_id, member_id, member_epoch, rack_id, subscribed_topic_names } =
        request;
    let request = ConsumerGroupHeartbeatRequest {
        group_id,
        member_id,
        member_epoch,
        rack_id,
        subscribed_topic_names,
        ..Default::default()
    };
    heartbeat(broker, context, Kind::Share, request).await
}

async fn heartbeat(
    broker: &Arc<Broker>,
    context: &Context,
    kind: Kind,
    request: ConsumerGroupHeartbeatRequest,
) -> ConsumerGroupHeartbeatResponse {
    let update = MemberUpdate {
        group_id: request.group_id,
        member_id: request.member_id.clone(),
        epoch: request.member_epoch,
        instance_id: request.instance_id,
        rack: request.rack_id,
        rebalance_timeout_ms: request.rebalance_timeout_ms,
        topics: request.subscribed_topic_names,
        pattern: request.subscribed_topic_regex,
        assignor: request.server_assignor,
        owned: request
            .topic_partitions
            .map(|topics| topics.into_iter().map(|topic| (topic.topic_id, topic.partitions)).collect()),
    };

    match member_heartbeat(broker, context, kind, update).await {
        Ok(member) => ConsumerGroupHeartbeatResponse {
            member_id: Some(request.member_id),
            member_epoch: member.epoch,
            heartbeat_interval_ms: member.interval_ms,
            assignment: member.assignment.map(|partitions| {
                let pairs = partitions.into_iter().map(|partition| (partition.topic_id, partition.index));
                Assignment { topic_partitions: TopicPartitions::group(pairs) }
            }),
            ..Default::default()
        },
        Err(error) => {
            let (error_code, error_message) = error.fields();
            ConsumerGroupHeartbeatResponse { error_code, error_message, ..Default::default() }
        }
    }
}
