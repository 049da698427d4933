//! Endpoints to list, describe, seek and delete groups of all types.

use std::collections::BTreeMap;

use alluvium_protocol::{
    ErrorCode, Str,
    messages::{
        alter_share_group_offsets::{AlterShareGroupOffsetsRequest, RequestPartition, RequestTopic},
        consumer_group_describe::ConsumerGroupDescribeRequest,
        delete_groups::DeleteGroupsRequest,
        describe_groups::DescribeGroupsRequest,
        describe_share_group_offsets::{DescribeShareGroupOffsetsRequest, RequestGroup},
        list_groups::ListGroupsRequest,
        offset_commit::{OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic},
        offset_fetch::{OffsetFetchRequest, OffsetFetchRequestGroup},
        share_group_describe::ShareGroupDescribeRequest,
    },
};
use alluvium_service::{
    caller::{Caller, END, RetryBackoff, RouteTarget, only},
    error::ServiceError,
    groups::settings::{DEAD_LETTERS, GroupSettings},
};
use axum::{Json, extract::Path, http::StatusCode};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa_axum::{router::OpenApiRouter, routes};

use super::{
    Failure, Reply, User,
    body::Sent,
    cursor::{Positions, locate},
    topics::find,
};
use crate::failure::HttpError;

pub(super) fn routes() -> OpenApiRouter {
    OpenApiRouter::new()
        .routes(routes!(list_groups))
        .routes(routes!(describe_group, delete_group))
        .routes(routes!(seek_group))
}

#[derive(Serialize, ToSchema)]
struct Groups {
    groups: Vec<ListedGroup>,
}

#[derive(Serialize, ToSchema)]
struct ListedGroup {
    name: String,
    /// `classic`, `consumer`, or `share` for a queue.
    kind: String,
    state: String,
}

/// A queue's record counts, by state.
#[derive(Clone, Copy, Default, Serialize, ToSchema)]
struct QueueCounts {
    ready: i64,
    in_flight: i64,
    delayed: i64,
    /// Total number of records sent to the dead-letter topic.
    dead_lettered: i64,
    /// Age of the oldest record in the backlog.
    oldest_age_ms: Option<i64>,
}

impl QueueCounts {
    fn plus(self, other: Self) -> Self {
        Self {
            ready: self.ready + other.ready,
            in_flight: self.in_flight + other.in_flight,
            delayed: self.delayed + other.delayed,
            dead_lettered: self.dead_lettered + other.dead_lettered,
            oldest_age_ms: self.oldest_age_ms.max(other.oldest_age_ms),
        }
    }
}

/// List groups and queues
#[utoipa::path(get, path = "/v1/groups",
    responses((status = 200, body = Groups), (status = "default", body = Failure)))]
async fn list_groups(user: User) -> Reply<Groups> {
    let (mut groups, patience) = (BTreeMap::new(), RetryBackoff::new());
    for node in user.broker.node.metadata().brokers.keys() {
        while user.broker.node.is_alive(*node) {
            let answer = user.ask(Some(*node), &ListGroupsRequest::default(), 5).await;
            match answer
                .and_then(|answer| ServiceError::check(answer.error_code, None).map(|()| answer.groups))
            {
                Ok(listed) => {
                    groups.extend(listed.into_iter().map(|it| (it.group_id.to_string(), it)));
                    break;
                }
                Err(refused) => patience.back_off(refused).await?,
            }
        }
    }
    let groups = groups.into_iter().map(|(name, it)| ListedGroup {
        name,
        kind: it.group_type.to_string(),
        state: it.group_state.to_string(),
    });
    Ok(Json(Groups { groups: groups.collect() }))
}

#[derive(Default, Serialize, ToSchema)]
struct Group {
    /// `classic`, `consumer`, or `share` for a queue.
    kind: &'static str,
    state: String,
    members: Vec<Member>,
    partitions: Vec<Standing>,
    /// The queue's dead-letter topic.
    dead_letters: Option<String>,
    /// Record counts. Present only for queues, and only if all partition leaders respond.
    #[serde(skip_serializing_if = "Option::is_none")]
    counts: Option<QueueCounts>,
}

#[derive(Serialize, ToSchema)]
struct Member {
    id: String,
    client: String,
    host: String,
}

#[derive(Serialize, ToSchema)]
pub(super) struct Standing {
    pub(super) topic: String,
    partition: i32,
    /// The committed offset. For a queue, the offset of the first record in the backlog.
    offset: i64,
    /// Number of records left to process; null if the partition leader is unavailable.
    lag: Option<i64>,
    /// Record counts. Present only for queues, and only if the partition leader responds.
    #[serde(skip_serializing_if = "Option::is_none")]
    counts: Option<QueueCounts>,
}

/// Returns a group's type, state and members. Each group type has its own describe API, so this tries them in turn.
async fn members(caller: &Caller, name: &str) -> Result<Group, ServiceError> {
    macro_rules! try_as {
        ($kind:literal, $request:ident.$ids:ident, $version:literal) => {
            let request = $request { $ids: vec![name.into()], include_authorized_operations: false };
            let described =
                caller.send_with_retries(RouteTarget::Coordinator(name), &request, $version, |answer| {
                    let group = only(answer.groups)?;
                    ServiceError::check(group.error_code, None)?;
                    let members = group.members.iter().map(|it| Member {
                        id: it.member_id.to_string(),
                        client: it.client_id.to_string(),
                        host: it.client_host.trim_start_matches('/').to_owned(),
                    });
                    let state = group.group_state.to_string();
                    Ok(Group { kind: $kind, state, members: members.collect(), ..Group::default() })
                });
            match described.await {
                Err(ServiceError { error: ErrorCode::GroupIdNotFound, .. }) => {}
                found => return found,
            }
        };
    }
    try_as!("classic", DescribeGroupsRequest.groups, 6);
    try_as!("consumer", ConsumerGroupDescribeRequest.group_ids, 1);
    try_as!("share", ShareGroupDescribeRequest.group_ids, 1);
    Err(ServiceError::new(ErrorCode::GroupIdNotFound, format!("there is no group '{name:.200}'")))
}

/// Offsets with their metadata, by partition.
pub(super) type Commits = BTreeMap<i32, (i64, Str)>;

/// Returns a group's committed offsets, by topic.
pub(super) async fn committed(
    caller: &Caller,
    group: &str,
) -> Result<BTreeMap<String, Positions>, ServiceError> {
    let offsets =
        |commits: Commits| commits.into_iter().map(|(index, (offset, _))| (index, offset)).collect();
    Ok(commits_of(caller, group)
        .await?
        .into_iter()
        .map(|(topic, commits)| (topic, offsets(commits)))
        .collect())
}

/// Returns a group's committed offsets and their metadata, by topic.
pub(super) async fn commits_of(
    caller: &Caller,
    group: &str,
) -> Result<BTreeMap<String, Commits>, ServiceError> {
    let request = OffsetFetchRequest {
        groups: vec![OffsetFetchRequestGroup { group_id: group.into(), ..Default::default() }],
        ..Default::default()
    };
    let fetched = caller.send_with_retries(RouteTarget::Coordinator(group), &request, 9, |answer| {
        let group = only(answer.groups)?;
        ServiceError::check(group.error_code, None)?;
        let topics = group.topics.iter().map(|topic| {
            let stored = topic.partitions.iter().filter(|it| it.committed_offset >= 0);
            let stored = stored.map(|it| {
                (it.partition_index, (it.committed_offset, it.metadata.clone().unwrap_or_default()))
            });
            (topic.name.to_string(), stored.collect())
        });
        Ok(topics.collect())
    });
    fetched.await
}

pub(super) fn without_metadata(positions: &Positions) -> Commits {
    positions.iter().map(|(index, offset)| (*index, (*offset, Str::default()))).collect()
}

/// Commits offsets. `member` is the member ID and epoch, or `None` to commit for an empty group.
pub(super) async fn commit(
    caller: &Caller,
    group: &str,
    member: Option<(Str, i32)>,
    topic: &str,
    commits: Commits,
) -> Result<(), ServiceError> {
    let partition = |(partition_index, (committed_offset, metadata))| OffsetCommitRequestPartition {
        partition_index,
        committed_offset,
        committed_metadata: Some(metadata),
        ..Default::default()
    };
    let topics = vec![OffsetCommitRequestTopic {
        name: topic.into(),
        partitions: commits.into_iter().map(partition).collect(),
    }];
    let (member_id, generation_id_or_member_epoch) = member.unwrap_or((Str::default(), -1));
    let request = OffsetCommitRequest {
        group_id: group.into(),
        member_id,
        generation_id_or_member_epoch,
        topics,
        ..Default::default()
    };
    let committed = caller.send_with_retries(RouteTarget::Coordinator(group), &request, 9, |answer| {
        only(answer.topics)?.partitions.iter().try_for_each(|it| ServiceError::check(it.error_code, None))
    });
    committed.await
}

/// Returns the start offset, lag and record counts of each partition of a share group.
pub(super) async fn queues_of(caller: &Caller, group: &str) -> Result<Vec<Standing>, ServiceError> {
    let request = DescribeShareGroupOffsetsRequest {
        groups: vec![RequestGroup { group_id: group.into(), topics: None }],
        with_counts: true,
    };
    let described = caller.send_with_retries(RouteTarget::Coordinator(group), &request, 1, |answer| {
        let group = only(answer.groups)?;
        ServiceError::check(group.error_code, group.error_message.as_deref())?;
        let all = group.topics.iter().flat_map(|topic| {
            topic.partitions.iter().map(|it| Standing {
                topic: topic.topic_name.to_string(),
                partition: it.partition_index,
                offset: it.start_offset,
                lag: (it.lag >= 0).then_some(it.lag),
                counts: (it.ready >= 0).then_some(QueueCounts {
                    ready: it.ready,
                    in_flight: it.in_flight,
                    delayed: it.delayed,
                    dead_lettered: it.dead_lettered,
                    oldest_age_ms: (it.oldest_age_ms >= 0).then_some(it.oldest_age_ms),
                }),
            })
        });
        Ok(all.collect())
    });
    described.await
}

pub(super) fn dead_letters_of(caller: &Caller, group: &str) -> Option<String> {
    let image = caller.broker.node.metadata();
    Some(GroupSettings::of(&caller.broker.config, &image, group).text(DEAD_LETTERS).to_owned())
        .filter(|topic| !topic.is_empty())
}

/// Show the members and lag of a group or queue
#[utoipa::path(get, path = "/v1/groups/{group}",
    responses((status = 200, body = Group), (status = "default", body = Failure)))]
async fn describe_group(user: User, Path(group): Path<String>) -> Reply<Group> {
    let mut described = members(&user, &group).await?;
    if described.kind == "share" {
        let partitions = queues_of(&user, &group).await?;
        return Ok(Json(Group {
            counts: partitions.iter().try_fold(QueueCounts::default(), |sum, it| Some(sum.plus(it.counts?))),
            partitions,
            dead_letters: dead_letters_of(&user, &group),
            ..described
        }));
    }
    for (topic, positions) in committed(&user, &group).await? {
        let Some(known) = user.broker.partitions.topic(&topic) else { continue };
        let ends = user.offsets(&known.info, positions.keys().copied().collect(), END, false).await;
        let standing = |(partition, offset): (i32, i64)| Standing {
            topic: topic.clone(),
            partition,
            offset,
            lag: ends.get(&partition).map(|end| (end - offset).max(0)),
            counts: None,
        };
        described.partitions.extend(positions.into_iter().map(standing));
    }
    Ok(Json(described))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Seek {
    topic: String,
    /// The target position, in the same format as the `offset` parameter for reading records.
    to: String,
    /// Seek only in this partition.
    partition: Option<i32>,
}

/// Reset the offsets of a group or queue that has no members
#[utoipa::path(post, path = "/v1/groups/{group}/seek", request_body = Seek,
    responses((status = 200, body = Group), (status = "default", body = Failure)))]
async fn seek_group(user: User, Path(group): Path<String>, Sent(seek): Sent<Seek>) -> Reply<Group> {
    let Group { kind, members, .. } = members(&user, &group).await?;
    if !members.is_empty() {
        return Err(ServiceError::new(
            ErrorCode::NonEmptyGroup,
            format!("group '{group}' has members: stop them first"),
        )
        .into());
    }
    let topic = find(&user, &seek.topic, false).await?;
    let mut positions = locate(&user, &topic, seek.partition, &seek.to).await?;
    let ends = locate(&user, &topic, seek.partition, "end").await?;
    positions.iter_mut().for_each(|(index, offset)| *offset = ends[index].min(*offset));
    if kind == "share" {
        let partitions = positions
            .into_iter()
            .map(|(partition_index, start_offset)| RequestPartition { partition_index, start_offset })
            .collect();
        let request = AlterShareGroupOffsetsRequest {
            group_id: group.as_str().into(),
            topics: vec![RequestTopic { topic_name: seek.topic.into(), partitions }],
        };
        let moved = user.send_with_retries(RouteTarget::Coordinator(&group), &request, 0, |answer| {
            ServiceError::check(answer.error_code, answer.error_message.as_deref())?;
            only(answer.responses)?
                .partitions
                .iter()
                .try_for_each(|it| ServiceError::check(it.error_code, None))
        });
        moved.await?;
    } else {
        commit(&user, &group, None, &seek.topic, without_metadata(&positions)).await?;
    }
    describe_group(user, Path(group)).await
}

/// Delete a group or a queue that has no members
#[utoipa::path(delete, path = "/v1/groups/{group}",
    responses((status = 204), (status = "default", body = Failure)))]
async fn delete_group(user: User, Path(group): Path<String>) -> Result<StatusCode, HttpError> {
    let request = DeleteGroupsRequest { groups_names: vec![group.as_str().into()] };
    user.send_with_retries(RouteTarget::Coordinator(&group), &request, 2, |answer| {
        ServiceError::check(only(answer.results)?.error_code, None)
    })
    .await?;
    Ok(StatusCode::NO_CONTENT)
}
