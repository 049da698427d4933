//! Endpoints to list, describe, seek and delete groups of all types.

use std::collections::BTreeMap;

use alluvium_protocol::{ErrorCode, Str};
use alluvium_service::{
    caller::Caller,
    error::ServiceError,
    operations::{
        groups::routed::{self, Commits, GroupSummary},
        queues::{self, Counted, dead_letter_topic},
        read::{Positions, format_cursor, locate},
        topics::find,
    },
};
use axum::{Json, http::StatusCode};
use consumer_groups::assigned::Kind;
use serde::{Deserialize, Serialize};

use crate::{
    Reply, User, body::Sent, failure::HttpError, openapi::routes, parameters::Path, topics::previewed,
};

routes! {
    get "/v1/groups" => list_groups,
    get "/v1/groups/{group}" => describe_group,
    post "/v1/groups/{group}/seek/preview" => preview_seek,
    post "/v1/groups/{group}/seek" => seek_group,
    delete "/v1/groups/{group}" => delete_group,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Groups {
    groups: Vec<ListedGroup>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct ListedGroup {
    name: String,
    /// `classic`, `consumer`, or `share` for a queue.
    kind: String,
    state: String,
}

/// A queue's record counts, by state.
#[derive(Clone, Copy, Default, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(super) struct QueueCounts {
    ready: i64,
    in_flight: i64,
    delayed: i64,
    /// Total number of records sent to the dead-letter topic.
    dead_lettered: i64,
    /// Age of the oldest record in the backlog.
    oldest_age_ms: Option<i64>,
}

impl From<Counted> for QueueCounts {
    fn from(Counted { counts, oldest_age_ms }: Counted) -> Self {
        let [ready, in_flight, delayed, dead_lettered] =
            [counts.ready, counts.in_flight, counts.delayed, counts.dead_lettered].map(u64::cast_signed);
        Self { ready, in_flight, delayed, dead_lettered, oldest_age_ms: oldest_age_ms.filter(|ms| *ms >= 0) }
    }
}

impl QueueCounts {
    pub(super) fn sum(partitions: &[Standing]) -> Option<Self> {
        partitions.iter().try_fold(Self::default(), |sum, it| Some(sum.plus(it.counts?)))
    }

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
#[cfg_attr(test, utoipa::path(get, path = "/v1/groups",
    responses((status = 200, body = Groups), (status = "default", body = crate::Failure))))]
async fn list_groups(user: User) -> Reply<Groups> {
    let groups = routed::list(&user).await?.into_iter();
    let groups = groups.map(|(name, it)| ListedGroup { name, kind: it.kind, state: it.state });
    Ok(Json(Groups { groups: groups.collect() }))
}

#[derive(Default, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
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

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Member {
    id: String,
    client: String,
    host: String,
    /// The assigned partitions, by topic.
    assignment: BTreeMap<String, Vec<i32>>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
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

pub(super) fn without_metadata(positions: &Positions) -> Commits {
    positions.iter().map(|(index, offset)| (*index, (*offset, Str::default()))).collect()
}

/// Returns the start offset, lag and record counts of each partition of a share group.
pub(super) async fn queues_of(caller: &Caller, group: &str) -> Result<Vec<Standing>, ServiceError> {
    let topics = queues::routed::share_offsets(caller, group).await?;
    let partitions = topics.iter().flat_map(|topic| {
        topic.partitions.iter().map(|it| Standing {
            topic: topic.name.to_string(),
            partition: it.partition,
            offset: it.start_offset,
            lag: it.lag,
            counts: it.counted.map(QueueCounts::from),
        })
    });
    Ok(partitions.collect())
}

/// Show the members and lag of a group or queue
#[cfg_attr(test, utoipa::path(get, path = "/v1/groups/{group}",
    responses((status = 200, body = Group), (status = "default", body = crate::Failure))))]
async fn describe_group(user: User, Path(group): Path<String>) -> Reply<Group> {
    let GroupSummary { kind, state, members } = routed::describe(&user, &group).await?;
    let members = members
        .into_iter()
        .map(|it| Member {
            id: it.id,
            client: it.client_id,
            host: it.host,
            assignment: it
                .assignment
                .into_iter()
                .map(|(topic, partitions)| (topic.to_string(), partitions))
                .collect(),
        })
        .collect();
    let mut described =
        Group { kind: kind.map_or("classic", Kind::name), state, members, ..Group::default() };
    if kind == Some(Kind::Share) {
        let partitions = queues_of(&user, &group).await?;
        if described.state != "Empty" && queues::kind_of(&user, &group) != "share" {
            let consumers =
                queues::consumers(&user, &group).await?.into_iter().filter(|it| it.protocol == "amqp");
            let assignment = BTreeMap::from([(
                group.clone(),
                partitions.iter().filter(|it| it.topic == group).map(|it| it.partition).collect(),
            )]);
            described.members.extend(consumers.map(|it| Member {
                id: it.id,
                client: it.client_id,
                host: it.address,
                assignment: assignment.clone(),
            }));
        }
        return Ok(Json(Group {
            counts: QueueCounts::sum(&partitions),
            partitions,
            dead_letters: dead_letter_topic(&user, &group),
            ..described
        }));
    }
    let partitions = routed::lag(&user, &group).await?.into_iter().map(|it| Standing {
        topic: it.topic,
        partition: it.partition,
        offset: it.committed,
        lag: it.lag,
        counts: None,
    });
    Ok(Json(Group { partitions: partitions.collect(), ..described }))
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct Seek {
    topic: String,
    /// The target position, in the same format as the `offset` parameter for reading records.
    to: String,
    /// Seek only in this partition.
    partition: Option<i32>,
    /// From the preview. The request is rejected if the topic has been deleted and created again since.
    topic_id: Option<String>,
}

impl Seek {
    async fn positions(&self, user: &User) -> Result<Positions, ServiceError> {
        let topic = previewed(user, &self.topic, self.topic_id.as_deref()).await?;
        let mut positions = locate(user, &topic, self.partition, &self.to).await?;
        let ends = locate(user, &topic, self.partition, "end").await?;
        for (index, offset) in &mut positions {
            *offset = ends[index].min(*offset);
        }
        Ok(positions)
    }
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct SeekPreview {
    /// Pass this as `to`, to seek to exactly these offsets.
    to: String,
    topic_id: String,
    /// The number of members, which must stop before the seek.
    members: usize,
    partitions: Vec<Jump>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Jump {
    partition: i32,
    /// The current offset, or the log start offset if that is higher; null if the group has no offset.
    from: Option<i64>,
    to: i64,
}

/// Show what a seek would replay or skip, without changing anything
#[cfg_attr(test, utoipa::path(post, path = "/v1/groups/{group}/seek/preview", request_body = Seek,
    responses((status = 200, body = SeekPreview), (status = "default", body = crate::Failure))))]
async fn preview_seek(user: User, Path(group): Path<String>, Sent(seek): Sent<Seek>) -> Reply<SeekPreview> {
    let Json(now) = describe_group(user.clone(), Path(group)).await?;
    let topic = find(&user, &seek.topic, false).await?;
    let (positions, starts) =
        (seek.positions(&user).await?, locate(&user, &topic, seek.partition, "start").await?);
    let current = now.partitions.iter().filter(|it| it.topic == seek.topic && it.offset >= 0);
    let current = Positions::from_iter(current.map(|it| (it.partition, it.offset)));
    let partitions = positions.iter().map(|(&partition, &to)| Jump {
        partition,
        from: current.get(&partition).map(|it| *it.max(starts.get(&partition).unwrap_or(it))),
        to,
    });
    Ok(Json(SeekPreview {
        to: format_cursor(&positions),
        topic_id: topic.id().to_string(),
        members: now.members.len(),
        partitions: partitions.collect(),
    }))
}

/// Reset the offsets of a group or queue that has no members
#[cfg_attr(test, utoipa::path(post, path = "/v1/groups/{group}/seek", request_body = Seek,
    responses((status = 200, body = Group), (status = "default", body = crate::Failure))))]
async fn seek_group(user: User, Path(group): Path<String>, Sent(seek): Sent<Seek>) -> Reply<Group> {
    let GroupSummary { kind, members, .. } = routed::describe(&user, &group).await?;
    if !members.is_empty() {
        return Err(ServiceError::new(
            ErrorCode::NonEmptyGroup,
            format!("group '{group}' has members: stop them first"),
        )
        .into());
    }
    let positions = seek.positions(&user).await?;
    if kind == Some(Kind::Share) {
        queues::routed::alter_share_offsets(&user, &group, &seek.topic, &positions).await?;
    } else {
        routed::seek(&user, &group, &seek.topic, without_metadata(&positions)).await?;
    }
    describe_group(user, Path(group)).await
}

/// Delete a group that has no members, with its offsets
#[cfg_attr(test, utoipa::path(delete, path = "/v1/groups/{group}",
    responses((status = 204), (status = "default", body = crate::Failure))))]
async fn delete_group(user: User, Path(group): Path<String>) -> Result<StatusCode, HttpError> {
    routed::delete(&user, &group).await?;
    Ok(StatusCode::NO_CONTENT)
}
