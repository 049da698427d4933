//! Endpoints to list, describe and delete groups of all types.

use std::collections::BTreeMap;

use alluvium_api::{UnknownFields, groups::QueueCounts, lag::GroupLag, pauses::PauseEntry};
use alluvium_protocol::Str;
use alluvium_seek::Offsets;
use alluvium_service::{
    caller::Caller,
    error::ServiceError,
    operations::{
        groups::{
            pauses,
            routed::{self, Commits, GroupSummary},
        },
        monitoring::lag,
        queues::{self, Counted, dead_letter_topic},
        read::Positions,
    },
};
use axum::{Json, http::StatusCode};
use consumer_groups::{assigned::Kind, pause::Pauses};
use serde::{Deserialize, Serialize};

use crate::{
    Reply, User,
    failure::HttpError,
    openapi::routes,
    parameters::{Path, Query},
    pauses::pause_entries,
};

routes! {
    get "/v1/groups" => list_groups,
    get "/v1/groups/{group}" => describe_group,
    delete "/v1/groups/{group}" => delete_group,
    get "/v1/groups/{group}/lag" => describe_lag,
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

/// List groups and queues
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/groups",
    responses((status = 200, body = Groups), (status = "default", body = crate::Failure))))]
async fn list_groups(user: User) -> Reply<Groups> {
    let mut groups = Vec::new();
    for (name, listed) in routed::list(&user).await? {
        groups.push(ListedGroup { name, kind: listed.kind, state: listed.state });
    }
    Ok(Json(Groups { groups }))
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

/// Show the members and lag of a group or queue
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/groups/{group}",
    responses((status = 200, body = Group), (status = "default", body = crate::Failure))))]
pub(super) async fn describe_group(user: User, Path(group): Path<String>) -> Reply<Group> {
    let summary = routed::describe(&user, &group).await?;
    let is_queue = summary.kind == Some(Kind::Share);
    let lags = if is_queue { Vec::new() } else { lag::of_described(&user, &group, &summary).await? };

    let pauses = pauses::active(&user, &group);
    let mut described = outline(&user, &group, summary);
    if is_queue {
        add_queue_details(&user, &group, &mut described).await?;
        return Ok(Json(described));
    }

    for progress in lags {
        let Some(offset) = progress.committed else { continue };
        described.partitions.push(Standing {
            // Whether one of the pauses covers the partition.
            paused: pauses.names(&progress.topic, progress.partition),
            topic: progress.topic,
            partition: progress.partition,
            offset,
            lag: progress.lag,
            counts: None,
        });
    }
    Ok(Json(described))
}

/// A group without its partitions.
pub(super) fn outline(caller: &Caller, group: &str, summary: GroupSummary) -> Group {
    let GroupSummary { kind, state, members } = summary;
    let members = members.into_iter().map(|member| {
        let assignment =
            member.assignment.into_iter().map(|(topic, partitions)| (topic.to_string(), partitions));
        Member {
            id: member.id,
            client: member.client_id,
            host: member.host,
            assignment: assignment.collect(),
        }
    });

    Group {
        kind: kind.map_or("classic", Kind::name),
        state,
        members: members.collect(),
        pauses: pause_entries(&pauses::active(caller, group)),
        ..Group::default()
    }
}

impl Group {
    /// Adds partitions whose lag was not measured.
    pub(super) fn with_unknown_lag(mut self, offsets: &Offsets, pauses: &Pauses) -> Self {
        for (partition, offset) in offsets {
            self.partitions.push(Standing {
                topic: partition.topic.to_string(),
                partition: partition.partition,
                offset: *offset,
                paused: pauses.names(&partition.topic, partition.partition),
                lag: None,
                counts: None,
            });
        }
        self
    }
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
struct LagParams {
    /// Read less, as suits a survey of many groups. A long backlog is then more often an upper bound.
    #[serde(default)]
    quick: bool,
}

/// Show a consumer group's lag, the records that it has lost, and whether it is catching up
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/groups/{group}/lag", params(LagParams),
    responses((status = 200, body = GroupLag), (status = "default", body = crate::Failure))))]
async fn describe_lag(
    user: User,
    Path(group): Path<String>,
    Query(query): Query<LagParams>,
) -> Reply<GroupLag> {
    Ok(Json(lag::of_group(&user, &group, query.quick).await?))
}

/// Delete a group that has no members, with its offsets
#[cfg_attr(feature = "openapi", utoipa::path(delete, path = "/v1/groups/{group}",
    responses((status = 204), (status = "default", body = crate::Failure))))]
async fn delete_group(user: User, Path(group): Path<String>) -> Result<StatusCode, HttpError> {
    routed::delete(&user, &group).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// The commits of these positions, with empty metadata.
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
                counts: share.counted.map(queue_counts),
            });
        }
    }
    Ok(partitions)
}

/// Adds up the counts of all partitions. Returns `None` if those of any partition are unknown.
pub(super) fn total_counts(partitions: &[Standing]) -> Option<QueueCounts> {
    let mut total = QueueCounts::default();
    for standing in partitions {
        let counts = standing.counts.as_ref()?;
        total.ready += counts.ready;
        total.in_flight += counts.in_flight;
        total.delayed += counts.delayed;
        total.dead_lettered += counts.dead_lettered;
        total.oldest_age_ms = total.oldest_age_ms.max(counts.oldest_age_ms);
    }
    Some(total)
}

fn queue_counts(Counted { counts, oldest_age_ms }: Counted) -> QueueCounts {
    QueueCounts {
        ready: counts.ready.cast_signed(),
        in_flight: counts.in_flight.cast_signed(),
        delayed: counts.delayed.cast_signed(),
        dead_lettered: counts.dead_lettered.cast_signed(),
        oldest_age_ms: oldest_age_ms.filter(|age_ms| *age_ms >= 0),
        unknown: UnknownFields::new(),
    }
}

/// Adds a share group's partitions, record counts, dead-letter topic and AMQP consumers to its description.
async fn add_queue_details(user: &User, group: &str, described: &mut Group) -> Result<(), ServiceError> {
    described.partitions = queues_of(user, group).await?;

    // The kind `share` is a plain share group, which was not created or declared as a queue.
    if described.state != "Empty" && queues::kind_of(user, group) != "share" {
        // An AMQP consumer reads all partitions of the queue's own topic.
        let own_partitions = described.partitions.iter().filter(|standing| standing.topic == group);
        let indexes = own_partitions.map(|standing| standing.partition).collect();
        let assignment = BTreeMap::from([(group.to_owned(), indexes)]);

        for consumer in queues::consumers(user, group).await? {
            if consumer.protocol == "amqp" {
                described.members.push(Member {
                    id: consumer.id,
                    client: consumer.client_id,
                    host: consumer.address,
                    assignment: assignment.clone(),
                });
            }
        }
    }

    described.counts = total_counts(&described.partitions);
    described.dead_letters = dead_letter_topic(user, group);
    Ok(())
}
