//! ConsumerGroupHeartbeat (68), versions 0 and 1, and ShareGroupHeartbeat (76), version 1: join a group, keep the
//! membership alive, or leave.
//!
//! From version 1, clients generate their own member IDs and consumers can subscribe by regex. The regex is matched on
//! a worker thread, against the topics that the member is authorized to describe.

use std::{collections::BTreeSet, sync::Arc};

use alluvium_protocol::{
    ErrorCode, Str,
    messages::{
        consumer_group_heartbeat::{
            Assignment, ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, TopicPartitions,
        },
        share_group_heartbeat::{ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse},
    },
};
use alluvium_service::{
    access::AccessCheck,
    broker::{Broker, Context},
    coordinators::memory,
    error::ServiceError,
    features,
    workers::Workers,
};
use consumer_groups::assigned::{Assignor, COMES_BACK, Kind, MemberHeartbeat};
use regex::Regex;
use replication::features::{GROUPS, QUEUES};
use uuid::Uuid;

pub(super) async fn consumer(
    broker: &Arc<Broker>,
    context: &Context,
    mut request: ConsumerGroupHeartbeatRequest,
) -> ConsumerGroupHeartbeatResponse {
    if context.version == 0 && request.member_epoch == 0 && request.member_id.is_empty() {
        request.member_id = Uuid::new_v4().to_string().into();
    }
    beat(broker, context, Kind::Consumer, request).await.unwrap_or_else(refusal)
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
    beat(broker, context, Kind::Share, request).await.unwrap_or_else(refusal)
}

fn refusal(refused: ServiceError) -> ConsumerGroupHeartbeatResponse {
    let (error_code, error_message) = refused.fields();
    ConsumerGroupHeartbeatResponse { error_code, error_message, ..Default::default() }
}

async fn beat(
    broker: &Arc<Broker>,
    context: &Context,
    kind: Kind,
    request: ConsumerGroupHeartbeatRequest,
) -> Result<ConsumerGroupHeartbeatResponse, ServiceError> {
    check(kind, &request)?;
    let assignor = request.server_assignor.as_deref().map(assignor).transpose()?;
    let (group, member) = (&*request.group_id, &*request.member_id);
    let text = |text: &Option<Str>| text.as_deref().map(str::to_owned);
    let pattern = text(&request.subscribed_topic_regex);
    let to_match = match &pattern {
        None if kind == Kind::Consumer && request.member_epoch > 0 => {
            broker
                .groups
                .act(broker, group, |groups, now_ms, _| Ok(groups.pattern_to_match(group, member, now_ms)))
                .await?
        }
        named => named.clone(),
    };
    let matched = match to_match {
        Some(pattern) => {
            let (broker, context) = (Arc::clone(broker), context.clone());
            static WORKERS: Workers = Workers::new(2);
            let matched = WORKERS.run(move || matching(&broker, &context, &pattern)).await;
            Some(matched.ok_or(ErrorCode::NotCoordinator)??)
        }
        None => None,
    };
    features::raise(broker, (if kind == Kind::Share { QUEUES } else { GROUPS }, 1)).await?;
    let heartbeat = MemberHeartbeat {
        kind,
        group_id: group.into(),
        member_id: member.into(),
        epoch: request.member_epoch,
        instance_id: text(&request.instance_id),
        rack: text(&request.rack_id),
        client_id: context.client_id.to_string(),
        client_host: format!("/{}", context.peer.ip()),
        rebalance_timeout_ms: Some(request.rebalance_timeout_ms).filter(|ms| *ms >= 0),
        names: request.subscribed_topic_names.map(|names| names.iter().map(Str::to_string).collect()),
        pattern,
        matched,
        assignor,
        owned: request.topic_partitions.map(|topics| topics.iter().flat_map(TopicPartitions::each).collect()),
    };
    memory::admit(broker, context, heartbeat.growth()).map_err(consumer_groups::GroupError::from)?;
    let beat = broker
        .groups
        .act(broker, group, |groups, now_ms, outcome| groups.heartbeat(heartbeat, now_ms, outcome))
        .await?;
    Ok(ConsumerGroupHeartbeatResponse {
        member_id: Some(request.member_id),
        member_epoch: beat.epoch,
        heartbeat_interval_ms: beat.interval_ms,
        assignment: beat
            .assignment
            .map(|partitions| Assignment { topic_partitions: TopicPartitions::group(partitions) }),
        ..Default::default()
    })
}

pub(super) fn check_share_member_id(id: &str) -> Result<(), ServiceError> {
    if (1..=36).contains(&id.len()) {
        Ok(())
    } else {
        Err(ServiceError::invalid("a member ID must be 1 to 36 characters long"))
    }
}

fn check(kind: Kind, request: &ConsumerGroupHeartbeatRequest) -> Result<(), ServiceError> {
    let names = &request.subscribed_topic_names;
    let ids = [Some(&request.group_id), Some(&request.member_id), request.instance_id.as_ref()];
    let wrong = match (kind, request.member_epoch) {
        _ if ids.into_iter().flatten().any(|id| id.trim().is_empty()) => {
            "the group ID, member ID and instance ID must not be empty"
        }
        (Kind::Consumer, COMES_BACK) if request.instance_id.is_some() => return Ok(()),
        (_, ..=COMES_BACK) => "invalid member epoch: use -1 to leave; only static members may use -2",
        (Kind::Share, 0) if names.as_ref().is_none_or(Vec::is_empty) => {
            "a joining member must list its subscribed topics"
        }
        (Kind::Share, _) => return check_share_member_id(&request.member_id),
        (_, 0) if request.rebalance_timeout_ms < 0 => "a joining member must set its rebalance timeout",
        (_, 0) if !request.topic_partitions.as_ref().is_some_and(Vec::is_empty) => {
            "a joining member must send an empty list of partitions"
        }
        (_, 0) if names.is_none() && request.subscribed_topic_regex.is_none() => {
            "a joining member must subscribe to topics or a pattern"
        }
        _ => return Ok(()),
    };
    Err(ServiceError::invalid(wrong))
}

fn assignor(name: &str) -> Result<Assignor, ServiceError> {
    let known = [Assignor::Uniform, Assignor::Range].into_iter().find(|it| it.name() == name);
    known.ok_or_else(|| {
        ServiceError::new(
            ErrorCode::UnsupportedAssignor,
            format!("the assignor '{name:.100}' is neither uniform nor range"),
        )
    })
}

/// Compiles a client's regex, anchored to match entire names.
pub(super) fn compile_anchored_regex(pattern: &str) -> Result<Regex, ServiceError> {
    alluvium_formats::patterns::whole(pattern).map_err(|why| {
        ServiceError::new(ErrorCode::InvalidRegularExpression, format!("the pattern '{pattern:.200}': {why}"))
    })
}

/// Returns the metadata offset and the topics that match `pattern` and are visible to the client.
fn matching(
    broker: &Broker,
    context: &Context,
    pattern: &str,
) -> Result<(i64, BTreeSet<String>), ServiceError> {
    let whole = compile_anchored_regex(pattern)?;
    let (image, access) = (broker.node.metadata(), AccessCheck::new(broker, context));
    let names = image.topics.keys().filter(|name| whole.is_match(name) && access.sees(name));
    Ok((image.next_offset, names.map(|name| name.to_string()).collect()))
}
