//! Membership in KIP-848 consumer groups and share groups, whose coordinator computes the assignment.

use std::{collections::BTreeSet, sync::Arc};

use alluvium_protocol::{ErrorCode, Str};
use consumer_groups::assigned::{
    Assignor, Kind, MemberHeartbeat, MemberHeartbeatResponse, PartitionId, STATIC_LEAVE_EPOCH,
};
use regex::Regex;
use uuid::Uuid;

use super::client_host;
use crate::{
    access::AccessCheck,
    broker::{Broker, BrokerInternals},
    caller::Caller,
    context::Context,
    coordinators::memory,
    error::ServiceError,
    groups::Groups,
    partitions::Topic,
    tasks::blocking::Workers,
};

/// The member epoch of a heartbeat that joins a group.
const JOIN_EPOCH: i32 = 0;

/// A member's heartbeat before validation. A field that is `None` has not changed since the member's last heartbeat.
#[derive(Clone, Default)]
pub struct MemberUpdate {
    pub group_id: Str,
    pub member_id: Str,
    /// 0 to join, -1 to leave, or -2 for a static member that leaves temporarily.
    pub epoch: i32,
    pub instance_id: Option<Str>,
    pub rack: Option<Str>,
    /// Negative if unchanged.
    pub rebalance_timeout_ms: i32,
    pub topics: Option<Vec<Str>>,
    /// Subscribes to the matching topics that the member may describe.
    pub pattern: Option<Str>,
    pub assignor: Option<Str>,
    /// The partitions that the member is consuming, by topic ID.
    pub owned: Option<Vec<(Uuid, Vec<i32>)>>,
}

/// Checks READ on the group, before a front end allocates state for a consumer.
pub fn authorize_join(caller: &Caller, group_id: &str) -> Result<(), ErrorCode> {
    AccessCheck::new(&caller.broker, &caller.context).require_group_read(group_id)
}

/// Resolves a topic ID from an assignment. Requires DESCRIBE on the topic.
pub fn assigned_topic(caller: &Caller, topic_id: Uuid) -> Result<Arc<Topic>, ErrorCode> {
    let topic = caller.broker.partitions.topic_by_id(topic_id).ok_or(ErrorCode::UnknownTopicId)?;
    AccessCheck::new(&caller.broker, &caller.context).describes(&topic.info.name)?;
    Ok(topic)
}

/// Joins a group, keeps the membership alive, or leaves. Requires READ on the group and DESCRIBE on each topic that is
/// subscribed by name.
pub async fn member_heartbeat(
    broker: &Arc<Broker>,
    context: &Context,
    kind: Kind,
    update: MemberUpdate,
) -> Result<MemberHeartbeatResponse, ServiceError> {
    let access = AccessCheck::new(broker, context);
    access.require_group_read(&update.group_id).map_err(ServiceError::code_only)?;
    for name in update.topics.iter().flatten() {
        access.describes(name).map_err(ServiceError::code_only)?;
    }

    apply(broker, context, kind, update).await
}

async fn apply(
    broker: &Arc<Broker>,
    context: &Context,
    kind: Kind,
    update: MemberUpdate,
) -> Result<MemberHeartbeatResponse, ServiceError> {
    validate(kind, &update)?;
    let assignor = update.assignor.as_deref().map(assignor).transpose()?;
    let group = &*update.group_id;
    let member = &*update.member_id;
    let text = |text: &Option<Str>| text.as_deref().map(str::to_owned);

    let pattern = text(&update.pattern);
    let to_match = if pattern.is_none() && kind == Kind::Consumer && update.epoch > 0 {
        // The pattern is unchanged, so the coordinator says whether there is one to match again.
        let groups = broker.state::<Groups>();
        groups
            .execute(broker, group, |coordinator, now_ms, _| {
                Ok(coordinator.pattern_to_match(group, member, now_ms))
            })
            .await?
    } else {
        pattern.clone()
    };
    let matched = match to_match {
        Some(pattern) => Some(matching_on_worker(broker, context, pattern).await?),
        None => None,
    };

    let heartbeat = MemberHeartbeat {
        kind,
        group_id: group.into(),
        member_id: member.into(),
        epoch: update.epoch,
        instance_id: text(&update.instance_id),
        rack: text(&update.rack),
        client_id: context.client_id.to_string(),
        client_host: client_host(context),
        rebalance_timeout_ms: Some(update.rebalance_timeout_ms).filter(|ms| *ms >= 0),
        names: update.topics.map(|names| names.iter().map(Str::to_string).collect()),
        pattern,
        matched,
        assignor,
        owned: update.owned.map(|topics| {
            topics
                .iter()
                .flat_map(|(id, indexes)| indexes.iter().map(|index| PartitionId::new(*id, *index)))
                .collect()
        }),
    };

    memory::admit(broker, context, heartbeat.growth()).map_err(consumer_groups::GroupError::from)?;
    let response = broker
        .state::<Groups>()
        .execute(broker, group, |groups, now_ms, outcome| groups.heartbeat(heartbeat, now_ms, outcome));
    Ok(response.await?)
}

pub fn check_share_member_id(id: &str) -> Result<(), ServiceError> {
    if (1..=36).contains(&id.len()) {
        Ok(())
    } else {
        Err(ServiceError::invalid("a member ID must be 1 to 36 characters long"))
    }
}

fn validate(kind: Kind, update: &MemberUpdate) -> Result<(), ServiceError> {
    let ids = [Some(&update.group_id), Some(&update.member_id), update.instance_id.as_ref()];
    if ids.into_iter().flatten().any(|id| id.trim().is_empty()) {
        return Err(ServiceError::invalid("the group ID, member ID and instance ID must not be empty"));
    }

    let names = &update.topics;
    let message = match (kind, update.epoch) {
        (Kind::Consumer, STATIC_LEAVE_EPOCH) if update.instance_id.is_some() => return Ok(()),
        (_, ..=STATIC_LEAVE_EPOCH) => "invalid member epoch: use -1 to leave; only static members may use -2",
        (Kind::Share, JOIN_EPOCH) if names.as_ref().is_none_or(Vec::is_empty) => {
            "a joining member must list its subscribed topics"
        }
        (Kind::Share, _) => return check_share_member_id(&update.member_id),
        (_, JOIN_EPOCH) if update.rebalance_timeout_ms < 0 => {
            "a joining member must set its rebalance timeout"
        }
        (_, JOIN_EPOCH) if !update.owned.as_ref().is_some_and(Vec::is_empty) => {
            "a joining member must send an empty list of partitions"
        }
        (_, JOIN_EPOCH) if names.is_none() && update.pattern.is_none() => {
            "a joining member must subscribe to topics or a pattern"
        }
        _ => return Ok(()),
    };
    Err(ServiceError::invalid(message))
}

fn assignor(name: &str) -> Result<Assignor, ServiceError> {
    let known = [Assignor::Uniform, Assignor::Range].into_iter().find(|assignor| assignor.name() == name);
    known.ok_or_else(|| {
        ServiceError::new(
            ErrorCode::UnsupportedAssignor,
            format!("the assignor '{name:.100}' is neither uniform nor range"),
        )
    })
}

/// Compiles a client's regex, anchored to match entire names.
pub fn compile_anchored_regex(pattern: &str) -> Result<Regex, ServiceError> {
    alluvium_formats::patterns::whole(pattern).map_err(|error| {
        ServiceError::new(
            ErrorCode::InvalidRegularExpression,
            format!("the pattern '{pattern:.200}': {error}"),
        )
    })
}

/// Runs [`matching`] on a blocking worker.
async fn matching_on_worker(
    broker: &Arc<Broker>,
    context: &Context,
    pattern: String,
) -> Result<(i64, BTreeSet<String>), ServiceError> {
    static WORKERS: Workers = Workers::new(2);

    let broker = Arc::clone(broker);
    let context = context.clone();
    let matched = WORKERS.run(move || matching(&broker, &context, &pattern)).await;
    matched.ok_or(ErrorCode::NotCoordinator)?
}

/// Finds the topics that match `pattern` and that the client may describe. Returns the metadata log offset of the image
/// that was searched, and the topic names.
fn matching(
    broker: &Broker,
    context: &Context,
    pattern: &str,
) -> Result<(i64, BTreeSet<String>), ServiceError> {
    let regex = compile_anchored_regex(pattern)?;
    let image = broker.node.metadata();
    let access = AccessCheck::new(broker, context);
    let names = image.topics.keys().filter(|name| regex.is_match(name) && access.may_describe_topic(name));
    Ok((image.next_offset, names.map(|name| name.to_string()).collect()))
}
