//! Group operations that find the coordinator themselves, and retry during a failover.

use std::collections::{BTreeMap, HashMap};

use alluvium_protocol::{ErrorCode, Str};
use consumer_groups::{
    assigned::{Kind, MemberHeartbeatResponse, PartitionId},
    consumer_protocol::{TopicPartitions, decode_assignment},
    request::ListGroups,
};
use replication::NodeId;
use uuid::Uuid;

use super::{
    AssignedGroup, ByTopic, Commit, FetchOptions, MemberUpdate, OffsetQuery, PartitionOffset, remote,
};
use crate::{
    access::AccessCheck,
    broker::BrokerInternals,
    caller::{Caller, CallerInternals, only},
    error::ServiceError,
    groups::{GroupUser, coordinator_of},
    items::truncated,
    rpc::routing::RetryBackoff,
};

/// Offsets with their metadata, by partition.
pub type Commits = BTreeMap<i32, (i64, Str)>;

pub struct GroupListing {
    /// `classic`, `consumer` or `share`.
    pub kind: String,
    pub state: String,
}

pub struct GroupSummary {
    /// `None` for a classic group.
    pub kind: Option<Kind>,
    pub state: String,
    pub members: Vec<MemberSummary>,
}

pub struct MemberSummary {
    pub id: String,
    pub client_id: String,
    pub host: String,
    /// The assigned partitions, in the topics that the caller may describe.
    pub assignment: TopicPartitions,
}

impl MemberSummary {
    pub(super) fn new(id: &str, client_id: &str, client_host: &str, assignment: TopicPartitions) -> Self {
        let host = client_host.trim_start_matches('/').into();
        Self { id: id.into(), client_id: client_id.into(), host, assignment }
    }
}

/// Decodes the assignment of a classic group's member. It is empty unless the group uses the consumer protocol.
pub(super) fn classic_assignment(bytes: &[u8]) -> TopicPartitions {
    decode_assignment(bytes).map(|(partitions, _)| partitions).unwrap_or_default()
}

/// Lists the groups of all live nodes, by group ID.
pub async fn list(caller: &Caller) -> Result<BTreeMap<String, GroupListing>, ServiceError> {
    let local = |Caller { broker, context }| async move {
        let (groups, code) = super::list(&broker, &context, ListGroups::default()).await;
        check(code)?;
        let groups = groups.into_iter().map(|group| {
            let listing = GroupListing { kind: group.kind.into(), state: group.state.name().into() };
            (group.group_id.to_string(), listing)
        });
        Ok(groups.collect())
    };

    let mut groups = BTreeMap::new();
    let retries = RetryBackoff::new();
    for &node in caller.broker.node.metadata().brokers.keys() {
        while caller.broker.node.is_alive(node) {
            match on_node(caller, node, "ListGroups", local, remote::list(caller, node)).await {
                Ok(listed) => {
                    groups.extend(listed);
                    break;
                }
                Err(error) => retries.back_off(error).await?,
            }
        }
    }
    groups.retain(|id, _| !consumer_groups::is_copy_group(id));
    Ok(groups)
}

/// Describes a group of any type. Each type has its own describe API, so this tries them in turn.
pub async fn describe(caller: &Caller, group: &str) -> Result<GroupSummary, ServiceError> {
    for (kind, api) in [
        (None, "DescribeGroups"),
        (Some(Kind::Consumer), "ConsumerGroupDescribe"),
        (Some(Kind::Share), "ShareGroupDescribe"),
    ] {
        let group_id = truncated(group);
        let local = move |caller| summarize(caller, group_id, kind);
        let remote = |node| remote::describe(caller, node, group, kind);
        match on_coordinator(caller, group, api, local, remote).await {
            Err(ServiceError { error: ErrorCode::GroupIdNotFound, .. }) => {}
            Err(error) => return Err(error),
            Ok(mut summary) => {
                let access = AccessCheck::new(&caller.broker, &caller.context);
                for member in &mut summary.members {
                    member.assignment.retain(|(topic, _)| access.may_describe_topic(topic));
                }
                return Ok(summary);
            }
        }
    }
    Err(ServiceError::new(ErrorCode::GroupIdNotFound, format!("there is no group '{group:.200}'")))
}

async fn summarize(caller: Caller, group_id: Str, kind: Option<Kind>) -> Result<GroupSummary, ServiceError> {
    let Caller { broker, context } = &caller;
    let (state, members) = if let Some(kind) = kind {
        let described = only(super::describe_assigned(broker, context, kind, vec![group_id], false).await)?;
        let AssignedGroup { description: group, topic_names } =
            described.result.map_err(|failure| failure.error)?;
        let members = group.members.iter().map(|(id, member)| {
            let assignment = named_assignment(member.assigned.keys(), &topic_names);
            MemberSummary::new(id, &member.client_id, &member.client_host, assignment)
        });
        (group.state, members.collect())
    } else {
        let described = only(super::describe_classic(broker, context, vec![group_id], false).await)?;
        let group = described.result.map_err(|failure| failure.error)?.ok_or(ErrorCode::GroupIdNotFound)?;
        let members = group.members.iter().map(|member| {
            let assignment = classic_assignment(&member.assignment);
            MemberSummary::new(&member.member_id, &member.client_id, &member.client_host, assignment)
        });
        (group.state, members.collect())
    };
    Ok(GroupSummary { kind, state: state.name().into(), members })
}

/// Groups sorted partitions by topic name. Omits the topics that are not in `topic_names`.
fn named_assignment<'a>(
    partitions: impl Iterator<Item = &'a PartitionId>,
    topic_names: &HashMap<Uuid, Str>,
) -> TopicPartitions {
    let partitions: Vec<_> = partitions.collect();
    let mut assignment = TopicPartitions::new();
    for of_topic in partitions.chunk_by(|one, next| one.topic_id == next.topic_id) {
        if let Some(name) = topic_names.get(&of_topic[0].topic_id) {
            let indexes = of_topic.iter().map(|partition| partition.index).collect();
            assignment.push((name.as_str().into(), indexes));
        }
    }
    assignment
}

pub async fn delete(caller: &Caller, group: &str) -> Result<(), ServiceError> {
    let group_id = truncated(group);
    let local = move |Caller { broker, context }| async move {
        let (_, code) = only(super::delete(&broker, &context, vec![group_id]).await)?;
        check(code)
    };
    let remote = |node| remote::delete(caller, node, group);
    let Err(failure) = on_coordinator(caller, group, "DeleteGroups", local, remote).await else {
        return Ok(());
    };

    let broker = &caller.broker;
    let is_needed = broker.extensions::<dyn GroupUser>().iter().any(|user| user.needs(broker, group));
    if failure.error == ErrorCode::NonEmptyGroup && is_needed {
        let reason = format!("group '{group}' belongs to a queue: delete the queue instead");
        return Err(ServiceError::new(failure.error, reason));
    }
    Err(failure)
}

/// Sends the heartbeat of a member of a KIP-848 consumer group.
pub async fn consumer_heartbeat(
    caller: &Caller,
    update: &MemberUpdate,
) -> Result<MemberHeartbeatResponse, ServiceError> {
    check_subscription(update.topics.as_ref().map_or(0, Vec::len))?;

    let copy = with_truncated_strings(update);
    let local = move |Caller { broker, context }| async move {
        super::member_heartbeat(&broker, &context, Kind::Consumer, copy).await
    };
    let remote = |node| remote::consumer_heartbeat(caller, node, update);
    on_coordinator(caller, &update.group_id, "ConsumerGroupHeartbeat", local, remote).await
}

fn with_truncated_strings(update: &MemberUpdate) -> MemberUpdate {
    let mut copy = update.clone();
    let topics = copy.topics.iter_mut().flatten();
    let required = [&mut copy.group_id, &mut copy.member_id];
    let optional = [&mut copy.instance_id, &mut copy.rack, &mut copy.pattern].into_iter().flatten();
    for text in topics.chain(required).chain(optional) {
        if text.len() > MAX_STRING_BYTES {
            *text = truncated(text);
        }
    }
    copy
}

/// Returns a group's committed offsets in the topics that the caller may describe.
pub async fn committed(caller: &Caller, group: &str) -> Result<BTreeMap<String, Commits>, ServiceError> {
    committed_in(caller, group, None).await
}

/// Like [`committed`]. A member names its new `partitions`, by which the coordinator knows that it has its positions.
pub async fn committed_in(
    caller: &Caller,
    group: &str,
    partitions: Option<ByTopic<i32>>,
) -> Result<BTreeMap<String, Commits>, ServiceError> {
    let group_id = truncated(group);
    let topics = partitions.clone();
    let local = move |Caller { broker, context }| async move {
        let queries = vec![OffsetQuery { group_id, member: None, topics }];
        let group = only(super::fetch_offsets(&broker, &context, queries, FetchOptions::default()).await)?;
        check(group.error)?;

        let topics = group.topics.into_iter().map(|(name, partitions)| {
            let commits = partitions
                .into_iter()
                .map(|(stored, _)| (stored.partition, (stored.offset, stored.metadata)));
            (name.to_string(), commits.collect())
        });
        Ok(topics.collect())
    };
    let remote = |node| remote::committed(caller, node, group, partitions.clone());
    let mut topics = on_coordinator(caller, group, "OffsetFetch", local, remote).await?;

    for commits in topics.values_mut() {
        commits.retain(|_, (offset, _)| *offset >= 0);
    }
    Ok(topics)
}

/// Commits offsets in one topic. `member` is the member ID and epoch, or `None` to commit for a group without members.
pub async fn commit(
    caller: &Caller,
    group: &str,
    member: Option<(Str, i32)>,
    topic: &str,
    commits: Commits,
) -> Result<(), ServiceError> {
    commit_topics(caller, group, member, BTreeMap::from([(topic.to_owned(), commits)])).await
}

/// Like [`commit`], for several topics in one request.
pub(super) async fn commit_topics(
    caller: &Caller,
    group: &str,
    member: Option<(Str, i32)>,
    topics: BTreeMap<String, Commits>,
) -> Result<(), ServiceError> {
    let mut by_topic = Vec::new();
    for (topic, commits) in topics {
        let partitions = commits.into_iter().map(|(partition, (offset, metadata))| PartitionOffset {
            partition,
            offset,
            leader_epoch: -1,
            metadata: truncated(&metadata),
        });
        by_topic.push((topic.into(), partitions.collect()));
    }

    let (member_id, generation) = member.unwrap_or((Str::default(), -1));
    let commit = Commit {
        group_id: truncated(group),
        member_id,
        instance_id: None,
        generation,
        supports_group_not_found: true,
        retention_ms: None,
        topics: by_topic,
    };

    let copy = commit.clone();
    let local = move |Caller { broker, context }| async move {
        let topics = super::commit_offsets(&broker, &context, copy).await;
        topics.into_iter().flat_map(|(_, partitions)| partitions).try_for_each(|(_, code)| check(code))
    };
    on_coordinator(caller, group, "OffsetCommit", local, |node| remote::commit(caller, node, &commit)).await
}

pub async fn on_coordinator<T, L, R>(
    caller: &Caller,
    group: &str,
    api: &'static str,
    local: impl FnOnce(Caller) -> L + Clone,
    remote: impl Fn(NodeId) -> R,
) -> Result<T, ServiceError>
where
    T: Send + 'static,
    L: Future<Output = Result<T, ServiceError>> + Send + 'static,
    R: Future<Output = Result<T, ServiceError>>,
{
    let attempt = |node| on_node(caller, node, api, local.clone(), remote(node));
    RetryBackoff::new().route(&caller.broker, coordinator_of(group), attempt).await
}

/// Runs `local` if `node` is this node, or else `remote`. `api` names the operation in the audit log.
async fn on_node<T, L>(
    caller: &Caller,
    node: NodeId,
    api: &'static str,
    local: impl FnOnce(Caller) -> L,
    remote: impl Future<Output = Result<T, ServiceError>>,
) -> Result<T, ServiceError>
where
    T: Send + 'static,
    L: Future<Output = Result<T, ServiceError>> + Send + 'static,
{
    if !caller.is_local(node) {
        return remote.await;
    }
    let mut caller = caller.forwarded();
    caller.context.api = api;
    caller.run(local).await
}

fn check(code: ErrorCode) -> Result<(), ServiceError> {
    if code == ErrorCode::None { Ok(()) } else { Err(code.into()) }
}

const MAX_STRING_BYTES: usize = i16::MAX as usize;

/// Limits the topics in a subscription, because every heartbeat copies and authorizes each topic name.
const MAX_SUBSCRIBED_TOPICS: usize = 100_000;

fn check_subscription(topics: usize) -> Result<(), ServiceError> {
    if topics > MAX_SUBSCRIBED_TOPICS {
        return Err(ServiceError::invalid(format!(
            "a subscription may name {MAX_SUBSCRIBED_TOPICS} topics, not {topics}: use a pattern"
        )));
    }
    Ok(())
}
