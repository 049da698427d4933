//! Lists, describes and deletes groups.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    sync::Arc,
};

use alluvium_protocol::{ErrorCode, Str};
use consumer_groups::{
    GroupError, Request, Response, State,
    assigned::{Description, Kind},
    request::{GroupDescription, ListGroups, ListedGroup},
};
use replication::metadata::{
    MetadataImage,
    access::acl::{
        Operation::{Delete, Describe, Read},
        ResourceType::{Group, Topic},
    },
};
use uuid::Uuid;

use super::{code_of, has_offsets_topic};
use crate::{
    access::{
        AccessCheck, CLUSTER, authorize_each,
        trail::{self, Actor, Change},
    },
    broker::{Broker, BrokerInternals},
    configs::queue_policy,
    context::Context,
    error::{HasErrorCode, ServiceError},
    groups::{GroupUser, Groups, has_other_consumers, history::recorder::PendingChange},
};

/// Bit set of all group operations: READ, DELETE, DESCRIBE, DESCRIBE_CONFIGS and ALTER_CONFIGS.
const ALL_OPERATIONS: i32 = 1 << 3 | 1 << 6 | 1 << 8 | 1 << 10 | 1 << 11;

pub struct Described<T> {
    pub group_id: Str,
    pub result: Result<T, ServiceError>,
    /// Bit set of the operations that the client may perform on the group (KIP-430), if requested.
    pub authorized_operations: Option<i32>,
}

/// The description of a KIP-848 consumer group or a share group. For a share group, the description has no target
/// assignments.
pub struct AssignedGroup {
    pub description: Description,
    /// The topics in the members' assignments, except for deleted ones.
    pub topic_names: HashMap<Uuid, Str>,
}

/// Lists the groups that this node coordinates. Without DESCRIBE on the cluster, a client sees only the groups that it
/// may describe. If the error code is set, the list is incomplete.
pub async fn list(
    broker: &Broker,
    context: &Context,
    mut filter: ListGroups,
) -> (Vec<ListedGroup>, ErrorCode) {
    // The states are filtered here, because `shown_state` may differ from what the coordinator knows.
    let states = std::mem::take(&mut filter.states);
    let access = AccessCheck::new(broker, context);

    let mut groups = Vec::new();
    let mut code = ErrorCode::None;
    for response in broker.state::<Groups>().submit_to_all(broker, Request::ListGroups(filter)).await {
        match response {
            Ok(Response::ListGroups(listed)) => groups.extend(listed),
            Ok(other) => unreachable!("unexpected response to ListGroups: {other:?}"),
            Err(error) => code = error.code(),
        }
    }

    groups.retain_mut(|group| {
        group.state = shown_state(broker, &group.group_id, group.state);
        states.is_empty() || states.iter().any(|wanted| wanted.eq_ignore_ascii_case(group.state.name()))
    });
    if !access.is_allowed(Describe, CLUSTER) {
        groups.retain(|group| access.is_allowed(Describe, (Group, &group.group_id)));
    }
    (groups, code)
}

/// Requires DESCRIBE on each group. The description is `None` if no classic group has that ID.
pub async fn describe_classic(
    broker: &Broker,
    context: &Context,
    group_ids: Vec<Str>,
    with_operations: bool,
) -> Vec<Described<Option<GroupDescription>>> {
    let access = AccessCheck::new(broker, context);
    let (group_ids, denied) = authorize_describe(&access, group_ids);

    let mut groups = Vec::new();
    for group_id in group_ids {
        let request = Request::DescribeGroup(Arc::from(&*group_id));
        let result = match broker.state::<Groups>().submit(broker, &group_id, request).await {
            Ok(Response::DescribeGroup(description)) => Ok(description),
            Ok(other) => unreachable!("unexpected response to DescribeGroup: {other:?}"),
            Err(GroupError::NotCoordinator) if !has_offsets_topic(broker) => Ok(None),
            Err(error) => Err(error.into()),
        };
        let authorized_operations = with_operations.then(|| authorized_operations(&access, &group_id));
        groups.push(Described { group_id, result, authorized_operations });
    }
    groups.extend(denied);
    groups
}

/// Requires DESCRIBE on each group and on every topic in its assignments. A group whose type is not `kind` gets
/// GROUP_ID_NOT_FOUND.
pub async fn describe_assigned(
    broker: &Broker,
    context: &Context,
    kind: Kind,
    group_ids: Vec<Str>,
    with_operations: bool,
) -> Vec<Described<AssignedGroup>> {
    let access = AccessCheck::new(broker, context);
    let (group_ids, denied) = authorize_describe(&access, group_ids);

    let image = broker.node.metadata();
    let mut groups = Vec::new();
    for group_id in group_ids {
        let description = broker.state::<Groups>().execute(broker, &group_id, |groups, now_ms, _| {
            groups.expire_consumers(now_ms);
            groups.describe(&group_id, kind)
        });
        let result = match description.await {
            Ok(mut description) => {
                description.state = shown_state(broker, &group_id, description.state);
                authorize_assignments(&access, &image, kind, description)
            }
            Err(error) => Err(ServiceError::from(error).of(format_args!("group '{group_id:.200}'"))),
        };
        let authorized_operations =
            (with_operations && result.is_ok()).then(|| authorized_operations(&access, &group_id));
        groups.push(Described { group_id, result, authorized_operations });
    }
    groups.extend(denied);
    groups
}

/// Deletes empty groups with their offsets. Requires DELETE on each group.
pub async fn delete(broker: &Arc<Broker>, context: &Context, group_ids: Vec<Str>) -> Vec<(Str, ErrorCode)> {
    let access = AccessCheck::new(broker, context);
    let (group_ids, denied) = authorize_each(group_ids, |id| {
        access.require(Delete, (Group, id))?;
        // As for the deletion of a queue's offsets.
        queue_policy::require_not_denied(&access, Read, (Topic, id))
            .or(Err(ErrorCode::GroupAuthorizationFailed))
    });

    let mut results = Vec::with_capacity(group_ids.len());
    for group_id in group_ids {
        let is_protected = !context.is_broker_request
            && broker.extensions::<dyn GroupUser>().iter().any(|user| user.needs(broker, &group_id));
        let code = if is_protected {
            ErrorCode::NonEmptyGroup
        } else {
            code_of(&delete_group(broker, &group_id).await)
        };
        if code == ErrorCode::None {
            let what = format!("deleted group '{group_id}' with its offsets");
            let change = Change::new("group_deleted", (Group, &group_id), what);
            trail::record(broker, Actor::Client(context), change);
        }
        results.push((group_id, code));
    }
    results.extend(denied);
    results
}

async fn delete_group(broker: &Arc<Broker>, group_id: &str) -> Result<(), GroupError> {
    if !has_offsets_topic(broker) {
        return Err(GroupError::GroupNotFound);
    }

    let change = PendingChange::begin(broker, group_id).await;
    let request = Request::DeleteGroup(Arc::from(group_id));
    match broker.state::<Groups>().submit(broker, group_id, request).await? {
        Response::DeleteGroup(result) => result?,
        other => unreachable!("unexpected response to DeleteGroup: {other:?}"),
    }
    change.record(broker);

    for user in broker.extensions::<dyn GroupUser>() {
        user.deleted(broker, group_id).await;
    }
    Ok(())
}

/// Returns the IDs of the groups that the caller may describe, and an error result for each other group. The allowed
/// IDs are deduplicated, so that a small request cannot produce a huge response.
fn authorize_describe<T>(access: &AccessCheck<'_>, group_ids: Vec<Str>) -> (Vec<Str>, Vec<Described<T>>) {
    access.context.connection.note_described_groups();

    let (mut allowed, denied) = authorize_each(group_ids, |id| access.require(Describe, (Group, id)));
    let mut seen = HashSet::new();
    allowed.retain(|id| seen.insert(id.clone()));

    let denied = denied.into_iter().map(|(group_id, code)| Described {
        group_id,
        result: Err(ServiceError::code_only(code)),
        authorized_operations: None,
    });
    (allowed, denied.collect())
}

fn authorize_assignments(
    access: &AccessCheck<'_>,
    image: &MetadataImage,
    kind: Kind,
    mut description: Description,
) -> Result<AssignedGroup, ServiceError> {
    if kind == Kind::Share {
        for member in description.members.values_mut() {
            member.target.clear();
        }
    }

    let partitions =
        description.members.values().flat_map(|member| member.assigned.keys().chain(&member.target));
    let topic_ids: BTreeSet<_> = partitions.map(|partition| partition.topic_id).collect();
    let topics = topic_ids.into_iter().filter_map(|id| image.topics_by_id.get(&id));
    let topic_names: HashMap<_, _> = topics.map(|topic| (topic.id, Str::from(&*topic.name))).collect();

    if !topic_names.values().all(|name| access.may_describe_topic(name)) {
        return Err(ServiceError::code_only(ErrorCode::TopicAuthorizationFailed));
    }
    Ok(AssignedGroup { description, topic_names })
}

fn authorized_operations(access: &AccessCheck<'_>, group_id: &str) -> i32 {
    let mut operations = ALL_OPERATIONS;
    access.narrow(&mut operations, (Group, group_id));
    operations
}

/// An empty group is shown as stable while it has consumers that its coordinator does not know.
fn shown_state(broker: &Broker, group: &str, state: State) -> State {
    if state == State::Empty && has_other_consumers(broker, group) { State::Stable } else { state }
}
