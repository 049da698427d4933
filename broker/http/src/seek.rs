//! Endpoints to move the offsets of groups and queues.

use std::{collections::BTreeMap, time::Duration};

use alluvium_api::{pauses::Uncommitted, preview::PlannedChange, seeks::Jump};
use alluvium_formats::topic_partition::TopicPartition;
use alluvium_protocol::ErrorCode;
use alluvium_seek::{Approach, Offsets};
use alluvium_service::{
    error::ServiceError,
    operations::{
        groups::{
            pauses, routed,
            seek::{self, Destination, Planned},
        },
        read::{Positions, format_cursor},
    },
};
use axum::Json;
use serde::{Deserialize, Serialize};

use crate::{
    Reply, User,
    body::Sent,
    groups::{Group, describe_group, outline},
    openapi::routes,
    parameters::Path,
    topics::previewed,
};

routes! {
    post "/v1/groups/{group}/seek/preview" => preview_seek,
    post "/v1/groups/{group}/seek" => seek_group,
}

const DEFAULT_MAX_WAIT: Duration = Duration::from_secs(300);
const LONGEST_MAX_WAIT: Duration = Duration::from_secs(3600);

/// Where to go: one of `to`, `by`, `offsets`, `committed_at_ms` and `undo`.
#[derive(Clone, Default, Deserialize, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct Seek {
    /// Seek only in this topic; by default in all that the group reads.
    topic: Option<String>,
    /// The target position, in the same format as the `offset` parameter for reading records, except for `+N` and `-N`.
    to: Option<String>,
    /// The distance from the committed offset: 1 skips the next record that the group would get, and -10 replays ten records.
    by: Option<i64>,
    /// Return to the offsets that the group had committed at this time.
    committed_at_ms: Option<i64>,
    /// Take back the last seek. This needs `shown`.
    #[serde(default)]
    undo: bool,
    /// Seek only in this partition.
    partition: Option<i32>,
    /// From the preview. The request is rejected if the topic has been deleted and created again since.
    topic_id: Option<String>,
    /// Offsets in any topics of a consumer group, which are moved all or none.
    #[serde(default, deserialize_with = "crate::body::bounded")]
    offsets: Vec<SeekOffset>,
    /// The `partitions` of the preview. A skip is rejected if its next record has changed since, and an undo moves no
    /// partition in another direction.
    #[serde(default, deserialize_with = "crate::body::bounded")]
    shown: Vec<Jump>,
    /// Pause the partitions of a consumer group, wait until its members have given them up, seek, and resume them.
    #[serde(default)]
    live: bool,
    /// How long to wait for the members; by default five minutes, and at most an hour.
    max_wait_ms: Option<u64>,
    /// Where a running group continues in partitions that have records but no committed offset: `start` skips nothing, and
    /// `end` skips what it has not read yet. It is required only if there are such partitions.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    uncommitted: Option<Uncommitted>,
}

#[derive(Clone, Deserialize, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct SeekOffset {
    topic: String,
    partition: i32,
    offset: i64,
}

impl Seek {
    async fn plan(&self, user: &User, group: &str) -> Result<Planned, ServiceError> {
        if let Some(topic) = &self.topic
            && self.topic_id.is_some()
        {
            previewed(user, topic, self.topic_id.as_deref()).await?;
        }

        let request = seek::Seek {
            destination: self.destination()?,
            topic: self.topic.clone(),
            partition: self.partition,
            uncommitted: self.uncommitted,
            shown: (!self.shown.is_empty()).then(|| self.shown.clone()),
        };
        seek::plan(user, group, request).await
    }

    fn destination(&self) -> Result<Destination, ServiceError> {
        let is_narrowed = self.topic.is_some() || self.partition.is_some();
        match (&self.to, self.by, self.committed_at_ms, self.undo, &self.offsets[..]) {
            (Some(position), None, None, false, []) => Ok(Destination::Position(position.clone())),
            (None, Some(distance), None, false, []) => Ok(Destination::Distance(distance)),
            (None, None, Some(time_ms), false, []) => Ok(Destination::CommittedAt(time_ms)),
            (None, None, None, true, []) => Ok(Destination::Undo),
            (None, None, None, false, listed @ [_, ..]) if !is_narrowed => {
                let mut offsets = Offsets::new();
                for SeekOffset { topic, partition, offset } in listed {
                    offsets.insert(
                        TopicPartition { topic: topic.as_str().into(), partition: *partition },
                        *offset,
                    );
                }
                Ok(Destination::Offsets(offsets))
            }
            _ => Err(ServiceError::invalid(
                "the body needs exactly one of 'to', 'by', 'committed_at_ms', 'undo' and 'offsets', and 'offsets' takes no 'topic' or 'partition'",
            )),
        }
    }

    /// The request that does what the preview of this one has shown. `only` is set if that is within one topic.
    fn confirmed(self, jumps: &[Jump], only: Option<&OnlyTopic>) -> Self {
        let mut confirmed =
            Self { max_wait_ms: self.max_wait_ms, uncommitted: self.uncommitted, ..Self::default() };
        if let Some(only) = only {
            confirmed.topic = Some(only.name.clone());
            confirmed.topic_id = Some(only.id.clone());
        }

        if self.by.is_some() || self.undo {
            return Self {
                by: self.by,
                undo: self.undo,
                partition: self.partition,
                shown: jumps.to_vec(),
                ..confirmed
            };
        }
        if let Some(only) = only {
            return Self { to: Some(only.cursor.clone()), ..confirmed };
        }

        let offset = |jump: &Jump| SeekOffset {
            topic: jump.topic.clone(),
            partition: jump.partition,
            offset: jump.to,
        };
        Self { offsets: jumps.iter().map(offset).collect(), ..confirmed }
    }
}

/// The topic of a seek that has only one.
struct OnlyTopic {
    name: String,
    id: String,
    /// The new offsets.
    cursor: String,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct SeekPreview {
    /// Send this to `seek`, to do what the preview shows. It is null if the members must stop first, as those of a queue must.
    request: Option<Seek>,
    /// Pass this as `to`, to seek to exactly these offsets. It is null if they are in several topics.
    to: Option<String>,
    topic_id: Option<String>,
    /// The number of members. If there are any, the seek must be `live`, or the partitions paused.
    members: usize,
    partitions: Vec<Jump>,
    /// The effect in words, such as "replays 5 records". It is null if the group has no offset in these partitions.
    outcome: Option<String>,
    warnings: Vec<String>,
    /// The time that `to` was understood as.
    time_ms: Option<i64>,
    /// When the offsets of `committed_at_ms` were recorded, or the time of the seek that `undo` takes back.
    recorded_ms: Option<i64>,
    /// Send these to `POST /v1/preview`, to measure what is skipped.
    changes: Vec<PlannedChange>,
}

/// Show what a seek would replay or skip, without changing anything
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/groups/{group}/seek/preview", request_body = Seek,
    responses((status = 200, body = SeekPreview), (status = "default", body = crate::Failure))))]
async fn preview_seek(user: User, Path(group): Path<String>, Sent(seek): Sent<Seek>) -> Reply<SeekPreview> {
    let planned = seek.plan(&user, &group).await?;
    let plan = &planned.plan;

    let mut topics = by_topic(&plan.offsets());
    let only = match topics.pop_first() {
        Some((name, positions)) if topics.is_empty() => {
            let id = previewed(&user, &name, None).await?.id().to_string();
            Some(OnlyTopic { name, id, cursor: format_cursor(&positions) })
        }
        _ => None,
    };

    let approach = planned.approach(false).or_else(|_| planned.approach(true)).ok();
    let confirmed = seek.confirmed(&plan.jumps, only.as_ref());

    // A skip has counted its records itself.
    let mut changes = Vec::new();
    if planned.request.records_to_skip().is_none() {
        for (topic, offsets) in by_topic(&plan.forward()) {
            changes.push(PlannedChange::Seek { group: group.clone(), topic, offsets });
        }
    }

    Ok(Json(SeekPreview {
        request: approach.map(|approach| Seek { live: approach == Approach::Live, ..confirmed }),
        to: only.as_ref().map(|only| only.cursor.clone()),
        topic_id: only.map(|only| only.id),
        members: planned.members.len(),
        partitions: plan.jumps.clone(),
        outcome: plan.outcome(),
        warnings: plan.warnings.iter().cloned().chain(plan.unknown_effect(&group)).collect(),
        time_ms: planned.request.time_ms(),
        recorded_ms: planned.recorded_ms,
        changes,
    }))
}

/// Reset the offsets of a group, or of a queue that has no members
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/groups/{group}/seek", request_body = Seek,
    responses((status = 200, body = Group), (status = "default", body = crate::Failure))))]
async fn seek_group(user: User, Path(group): Path<String>, Sent(seek): Sent<Seek>) -> Reply<Group> {
    if seek.undo && seek.shown.is_empty() {
        let reason = "an undo may replay or skip records: preview it, and send the preview's 'request'";
        return Err(ServiceError::invalid(reason).into());
    }

    let planned = seek.plan(&user, &group).await?;
    let max_wait = seek.max_wait_ms.map_or(DEFAULT_MAX_WAIT, Duration::from_millis).min(LONGEST_MAX_WAIT);

    let before = outline(&user, &group, routed::describe(&user, &group).await?);

    // In a task, so that the partitions are resumed even if the client disconnects.
    let task = tokio::spawn(seek::run(planned, seek.live, max_wait));
    let aborted =
        |_| ServiceError::new(ErrorCode::UnknownServerError, "the seek was aborted; see the broker log");
    let moved = task.await.map_err(aborted)??;

    // The seek has succeeded. After an error, a client would repeat it, and a distance would move the group twice.
    let active = pauses::active(&user, &group);
    let described = describe_group(user, Path(group)).await;
    Ok(described.unwrap_or_else(|_| Json(before.with_unknown_lag(&moved, &active))))
}

fn by_topic(offsets: &Offsets) -> BTreeMap<String, Positions> {
    let mut topics: BTreeMap<String, Positions> = BTreeMap::new();
    for (partition, offset) in offsets {
        topics.entry(partition.topic.to_string()).or_default().insert(partition.partition, *offset);
    }
    topics
}
