//! Endpoints to move the offsets of groups and queues.

use std::time::Duration;

use alluvium_protocol::ErrorCode;
use alluvium_service::{
    error::ServiceError,
    operations::{
        groups::{
            pauses::{self, Uncommitted},
            routed::{self, GroupSummary},
            seek::{self, Offsets},
        },
        queues,
        read::{Positions, format_cursor, locate},
        topics::find,
    },
};
use axum::Json;
use consumer_groups::assigned::Kind;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::{
    Reply, User,
    body::Sent,
    groups::{Group, describe_group},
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

/// Where to go: `topic` with `to` or `by`, or else `offsets`.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct Seek {
    topic: Option<String>,
    /// The target position, in the same format as the `offset` parameter for reading records.
    to: Option<String>,
    /// The distance from the committed offset: 1 skips a record, and -10 replays ten.
    by: Option<i64>,
    /// Seek only in this partition.
    partition: Option<i32>,
    /// From the preview. The request is rejected if the topic has been deleted and created again since.
    topic_id: Option<String>,
    /// Offsets in any topics of a consumer group, which are moved all or none.
    #[serde(default, deserialize_with = "crate::body::bounded")]
    offsets: Vec<SeekOffset>,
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

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct SeekOffset {
    topic: String,
    partition: i32,
    offset: i64,
}

impl Seek {
    /// The offsets to which the group would go now.
    async fn resolve(&self, user: &User, group: &str) -> Result<Offsets, ServiceError> {
        let Some(name) = &self.topic else { return self.listed_offsets(user).await };
        let topic = previewed(user, name, self.topic_id.as_deref()).await?;
        if !self.offsets.is_empty() {
            return Err(no_single_target());
        }

        let mut positions = match (&self.to, self.by) {
            (Some(to), None) => locate(user, &topic, self.partition, to).await?,
            (None, Some(distance)) => {
                let current = current_offsets(user, group, name).await?;
                let starts = locate(user, &topic, self.partition, "start").await?;
                self.shifted(group, name, starts, &current, distance)?
            }
            _ => return Err(no_single_target()),
        };

        let ends = locate(user, &topic, self.partition, "end").await?;
        for (index, offset) in &mut positions {
            *offset = ends[index].min(*offset);
        }
        Ok(Offsets::from([(name.clone(), positions)]))
    }

    /// Counts `distance` from the `current` offset of each partition in `starts`, or from its log start offset if that is
    /// higher or the group has no offset. No result is below the log start offset.
    fn shifted(
        &self,
        group: &str,
        topic: &str,
        starts: Positions,
        current: &Positions,
        distance: i64,
    ) -> Result<Positions, ServiceError> {
        let mut positions = starts;
        for (index, offset) in &mut positions {
            // `End` says that the group does not continue at the log start offset, so the count cannot begin there.
            if self.uncommitted == Some(Uncommitted::End) && !current.contains_key(index) {
                let reason =
                    format!("group '{group}' has no committed offset in {topic}-{index} to count from");
                return Err(ServiceError::invalid(reason));
            }

            let start = *offset;
            let from = current.get(index).map_or(start, |committed| start.max(*committed));
            *offset = from.saturating_add(distance).max(start);
        }
        Ok(positions)
    }

    /// Returns the request's `offsets`, each clamped between its partition's log start offset and end offset.
    async fn listed_offsets(&self, user: &User) -> Result<Offsets, ServiceError> {
        if self.offsets.is_empty() || self.to.is_some() || self.by.is_some() || self.partition.is_some() {
            return Err(no_single_target());
        }

        let mut offsets = Offsets::new();
        for listed in &self.offsets {
            offsets.entry(listed.topic.clone()).or_default().insert(listed.partition, listed.offset);
        }

        for (name, positions) in &mut offsets {
            let topic = find(user, name, /* auto_create */ false).await?;
            let starts = locate(user, &topic, None, "start").await?;
            let ends = locate(user, &topic, None, "end").await?;
            for (index, offset) in positions {
                let (Some(start), Some(end)) = (starts.get(index), ends.get(index)) else {
                    let reason = format!("topic '{name}' has no partition {index}");
                    return Err(ServiceError::new(ErrorCode::UnknownTopicOrPartition, reason));
                };
                *offset = (*offset).min(*end).max(*start);
            }
        }
        Ok(offsets)
    }

    fn max_wait(&self) -> Duration {
        self.max_wait_ms.map_or(DEFAULT_MAX_WAIT, Duration::from_millis).min(LONGEST_MAX_WAIT)
    }
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct SeekPreview {
    /// Pass this as `to`, to seek to exactly these offsets.
    to: String,
    topic_id: String,
    /// The number of members. If there are any, the seek must be `live`, or the partitions paused.
    members: usize,
    partitions: Vec<Jump>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct Jump {
    partition: i32,
    /// The current offset, or the log start offset if that is higher; null if the group has no offset.
    from: Option<i64>,
    to: i64,
}

/// Show what a seek in one topic would replay or skip, without changing anything
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/groups/{group}/seek/preview", request_body = Seek,
    responses((status = 200, body = SeekPreview), (status = "default", body = crate::Failure))))]
async fn preview_seek(user: User, Path(group): Path<String>, Sent(seek): Sent<Seek>) -> Reply<SeekPreview> {
    let Json(described) = describe_group(user.clone(), Path(group.clone())).await?;
    let offsets = seek.resolve(&user, &group).await?;
    let (name, positions) = only_topic(offsets, "a preview")?;

    let topic = find(&user, &name, /* auto_create */ false).await?;
    let starts = locate(&user, &topic, seek.partition, "start").await?;
    let current = offsets_in(&described, &name);

    let mut partitions = Vec::new();
    for (&partition, &to) in &positions {
        let start = starts.get(&partition).copied().unwrap_or(0);
        partitions.push(Jump {
            partition,
            from: current.get(&partition).map(|offset| start.max(*offset)),
            to,
        });
    }

    Ok(Json(SeekPreview {
        to: format_cursor(&positions),
        topic_id: topic.id().to_string(),
        members: described.members.len(),
        partitions,
    }))
}

/// Reset the offsets of a group, or of a queue that has no members
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/groups/{group}/seek", request_body = Seek,
    responses((status = 200, body = Group), (status = "default", body = crate::Failure))))]
async fn seek_group(user: User, Path(group): Path<String>, Sent(seek): Sent<Seek>) -> Reply<Group> {
    let GroupSummary { kind, members, .. } = routed::describe(&user, &group).await?;
    let offsets = seek.resolve(&user, &group).await?;

    if kind == Some(Kind::Share) {
        seek_queue(&user, &group, offsets, !members.is_empty()).await?;
    } else if seek.live {
        // In a task, so that the partitions are resumed even if the client disconnects.
        let task = tokio::spawn(seek_live(user.clone(), group.clone(), seek, offsets));
        let aborted =
            |_| ServiceError::new(ErrorCode::UnknownServerError, "the seek was aborted; see the broker log");
        task.await.map_err(aborted)??;
    } else if members.is_empty() {
        seek::commit(&user, &group, &offsets, Instant::now()).await?;
    } else {
        seek_paused(&user, &group, &seek, &offsets).await?;
    }
    describe_group(user, Path(group)).await
}

async fn seek_queue(
    user: &User,
    group: &str,
    offsets: Offsets,
    has_members: bool,
) -> Result<(), ServiceError> {
    if has_members {
        let reason = format!("group '{group}' has members: stop them first");
        return Err(ServiceError::new(ErrorCode::NonEmptyGroup, reason));
    }

    let (topic, positions) = only_topic(offsets, "the seek of a queue")?;
    queues::routed::alter_share_offsets(user, group, &topic, &positions).await
}

/// Pauses the partitions, seeks, and ends that pause whether or not the seek succeeded.
async fn seek_live(user: User, group: String, seek: Seek, planned: Offsets) -> Result<(), ServiceError> {
    let added_pauses = seek::pause(&user, &group, &planned, seek.max_wait(), seek.uncommitted).await?;
    let result = seek_paused(&user, &group, &seek, &planned).await;

    // A failure here must not look like one of the seek, which the client would repeat. The pause expires by itself.
    if let Err(error) = pauses::end(&user, &group, &added_pauses).await {
        tracing::warn!(
            group,
            reason = error.reason,
            "a group stays paused after a seek, until the pause expires"
        );
    }
    result
}

/// Waits until the members have given up the paused partitions, and then seeks.
async fn seek_paused(user: &User, group: &str, seek: &Seek, planned: &Offsets) -> Result<(), ServiceError> {
    let deadline = Instant::now() + seek.max_wait();
    seek::wait_for_release(user, group, planned, deadline).await?;

    // Resolve the target again, because the members may have committed since `planned` was computed.
    let offsets = seek.resolve(user, group).await?;
    seek::commit(user, group, &offsets, deadline).await
}

fn no_single_target() -> ServiceError {
    ServiceError::invalid("the body needs either 'topic' with one of 'to' and 'by', or 'offsets'")
}

/// Fails unless the offsets are all in one topic. `what` names the operation that needs this.
fn only_topic(mut offsets: Offsets, what: &str) -> Result<(String, Positions), ServiceError> {
    match offsets.pop_first() {
        Some(only) if offsets.is_empty() => Ok(only),
        _ => Err(ServiceError::invalid(format!("{what} covers one topic at a time"))),
    }
}

/// The offsets that a group or queue has in a topic.
async fn current_offsets(user: &User, group: &str, topic: &str) -> Result<Positions, ServiceError> {
    let described = describe_group(user.clone(), Path(group.to_owned())).await;
    let Json(described) = described.map_err(|failure| failure.0)?;
    Ok(offsets_in(&described, topic))
}

fn offsets_in(group: &Group, topic: &str) -> Positions {
    let known = group.partitions.iter().filter(|standing| standing.topic == topic && standing.offset >= 0);
    known.map(|standing| (standing.partition, standing.offset)).collect()
}
