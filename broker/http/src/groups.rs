//! Endpoints to list, describe and delete groups of all types.

use std::collections::BTreeMap;

use alluvium_protocol::Str;
use alluvium_service::{
    caller::Caller,
    error::ServiceError,
    operations::{
        groups::{
            pauses,
            routed::{self, Commits, GroupSummary},
        },
        queues::{self, Counted, dead_letter_topic},
        read::Positions,
    },
};
use axum::{Json, http::StatusCode};
use consumer_groups::assigned::Kind;
use serde::Serialize;

use crate::{Reply, User, failure::HttpError, openapi::routes, parameters::Path, pauses::PauseEntry};

routes! {
    get "/v1/groups" => list_groups,
    get "/v1/groups/{group}" => describe_group,
    delete "/v1/groups/{group}" => delete_group,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct Groups {
    groups: Vec<ListedGroup>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct ListedGroup {
    name: String,
    /// `classic`, `consumer`, or `share` for a queue.
    kind: String,
    state: String,
}

/// A queue's record counts, by state.
#[derive(Clone, Copy, Default, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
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
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/groups",
    responses((status = 200, body = Groups), (status = "default", body = crate::Failure))))]
async fn list_groups(user: User) -> Reply<Groups> {
    let groups = routed::list(&user).await?.into_iter();
    let groups = groups.map(|(name, it)| ListedGroup { name, kind: it.kind, state: it.state });
    Ok(Json(Groups { groups: groups.collect() }))
}

#[derive(Default, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub(super) struct Group {
    /// `classic`, `consumer`, or `share` for a queue.
    kind: &'static str,
    state: String,
    pub(super) members: Vec<Member>,
    pub(super) partitions: Vec<Standing>,
    /// The pauses that are in effect.
    pauses: Vec<PauseEntry>,
    /// The queue's dead-letter topic.
    dead_letters: Option<String>,
    /// Record counts. Present only for queues, and only if all partition leaders respond.
    #[serde(skip_serializing_if = "Option::is_none")]
    counts: Option<QueueCounts>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub(super) struct Member {
    id: String,
    client: String,
    host: String,
    /// The assigned partitions, by topic.
    assignment: BTreeMap<String, Vec<i32>>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub(super) struct Standing {
    pub(super) topic: String,
    pub(super) partition: i32,
    /// The committed offset. For a queue, the offset of the first record in the backlog.
    pub(super) offset: i64,
    paused: bool,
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
    let pauses = pauses::active(caller, group);

    let mut partitions = Vec::new();
    for topic in &topics {
        for share in &topic.partitions {
            partitions.push(Standing {
                topic: topic.name.to_string(),
                partition: share.partition,
                offset: share.start_offset,
                paused: pauses.names(&topic.name, share.partition),
                lag: share.lag,
                counts: share.counted.map(QueueCounts::from),
            });
        }
    }
    Ok(partitions)
}

/// Show the members and lag of a group or queue
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/groups/{group}",
    responses((status = 200, body = Group), (status = "default", body = crate::Failure))))]
pub(super) async fn describe_group(user: User, Path(group): Path<String>) -> Reply<Group> {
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
    let pauses = pauses::active(&user, &group);
    let mut described = Group {
        kind: kind.map_or("classic", Kind::name),
        state,
        members,
        pauses: PauseEntry::list(&pauses),
        ..Group::default()
    };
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
        paused: pauses.names(&it.topic, it.partition),
        topic: it.topic,
        partition: it.partition,
        offset: it.committed,
        lag: it.lag,
        counts: None,
    });
    Ok(Json(Group { partitions: partitions.collect(), ..described }))
}

/// Delete a group that has no members, with its offsets
#[cfg_attr(feature = "openapi", utoipa::path(delete, path = "/v1/groups/{group}",
    responses((status = 204), (status = "default", body = crate::Failure))))]
async fn delete_group(user: User, Path(group): Path<String>) -> Result<StatusCode, HttpError> {
    routed::delete(&user, &group).await?;
    Ok(StatusCode::NO_CONTENT)
}
