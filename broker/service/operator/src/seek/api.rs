//! Plans and runs seeks. A plan requires DESCRIBE on the group and its topics, and that of a distance also READ on the topic.
//! Without READ, the figures of other plans are upper bounds.

use std::{collections::BTreeSet, time::Duration};

use alluvium_api::{pauses::Uncommitted, seeks::Jump};
use alluvium_formats::{
    offset_spec::{Bound, OffsetSpec, SeekTarget},
    topic_partition::TopicPartition,
};
use alluvium_protocol::ErrorCode;
use alluvium_seek::{Approach, Cluster, Offsets, PausedSeek, Plan, Request, Target};
use alluvium_service_core::{
    caller::Caller,
    error::ServiceError,
    groups::api::{
        history::{self, EarlierOffset, EarlierOffsets},
        pauses,
        routed::{self, GroupSummary},
    },
    read::api::parse_cursor,
    topics::api::find,
};
use consumer_groups::{
    assigned::Kind,
    pause::{Pauses, Scope},
};

use super::cluster::{LocalCluster, partition_of};

pub enum Destination {
    /// An offset expression, or offsets by partition as in `0:12,1:40`.
    Position(String),
    /// Records to skip, or if negative to replay.
    Distance(i64),
    Offsets(Offsets),
    /// The offsets that the group had committed at this time.
    CommittedAt(i64),
    Undo,
}

pub struct Seek {
    pub destination: Destination,
    /// `None` selects all of the group's topics.
    pub topic: Option<String>,
    pub partition: Option<i32>,
    pub uncommitted: Option<Uncommitted>,
    /// What a preview has shown. The seek is held to it.
    pub shown: Option<Vec<Jump>>,
}

pub struct Planned {
    pub request: Request,
    pub plan: Plan,
    /// When the offsets from the history were recorded, or the time of the seek that is undone.
    pub recorded_ms: Option<i64>,
    /// Each is a client ID and host.
    pub members: Vec<String>,
    cluster: LocalCluster,
    shown: Option<Vec<Jump>>,
}

impl Planned {
    /// # Errors
    /// NON_EMPTY_GROUP if members read the partitions. The members of a queue must always stop.
    pub fn approach(&self, is_live: bool) -> Result<Approach, ServiceError> {
        let LocalCluster { caller, group, is_queue, .. } = &self.cluster;
        let active = if *is_queue { Pauses::default() } else { pauses::active(caller, group) };
        let approach = Approach::choose(is_live && !is_queue, self.members.clone(), &active, &self.plan);
        approach.map_err(|refusal| self.cluster.error(refusal))
    }
}

/// Works out what the seek would do now, and changes nothing. The group must exist.
pub async fn plan(caller: &Caller, group: &str, seek: Seek) -> Result<Planned, ServiceError> {
    let summary = routed::describe(caller, group).await?;
    let cluster = LocalCluster {
        caller: caller.clone(),
        group: group.to_owned(),
        is_queue: summary.kind == Some(Kind::Share),
        uncommitted: seek.uncommitted,
    };

    let now_ms = caller.broker.clock.now_ms();
    let earlier = match (&seek.destination, &seek.shown) {
        (Destination::CommittedAt(time_ms), _) => Some(history::offsets_at(caller, group, *time_ms).await?),
        (Destination::Undo, None) => Some(history::offsets_before_seek(caller, group).await?),
        _ => None,
    };
    let mut warnings = Vec::new();
    let recorded = match &earlier {
        Some(earlier) => seek.recorded_offsets(earlier, &mut warnings)?,
        None => Offsets::new(),
    };

    let target = seek.target(&cluster, &summary, recorded, now_ms).await?;
    let request = Request { target, back_only: false, uncommitted: seek.uncommitted, now_ms };
    let mut plan = request.plan(&cluster).await?;
    plan.warnings.extend(warnings);
    if let Some(shown) = &seek.shown {
        plan.hold_to(&request, shown).map_err(|refusal| cluster.error(refusal))?;
    }

    let members = summary.members.iter().map(|member| format!("{} at {}", member.client_id, member.host));
    Ok(Planned {
        request,
        plan,
        recorded_ms: earlier.map(|earlier| earlier.time_ms),
        members: members.collect(),
        cluster,
        shown: seek.shown,
    })
}

/// Moves all offsets or none, and returns them. Requires READ on the group and its topics, and for a live seek the
/// permission to pause.
///
/// Do not cancel this, or the partitions stay paused until the pause expires.
pub async fn run(planned: Planned, is_live: bool, max_wait: Duration) -> Result<Offsets, ServiceError> {
    let approach = planned.approach(is_live)?;
    let Planned { request, plan, cluster, shown, .. } = planned;
    if approach == Approach::Direct {
        let offsets = plan.offsets();
        cluster.commit(&offsets).await?;
        return Ok(offsets);
    }

    let mut paused = PausedSeek::new(cluster.clone(), max_wait);
    let mut held = Ok(());
    if approach == Approach::Live {
        held = paused.pause(&cluster, &request, &plan).await;
    }
    let result = match held {
        Ok(()) => paused.commit(&cluster, &request, &plan, shown.as_deref()).await,
        Err(error) => Err(error),
    };

    if let Err((error, _)) = paused.resume(&cluster).await {
        let group = cluster.group.as_str();
        tracing::warn!(
            group,
            reason = error.reason,
            "a group stays paused after a seek, until the pause expires"
        );
    }
    result.map(|(committed, ())| committed.offsets())
}

/// Fails if an earlier pause would keep the scopes paused at `until_ms`. Requires DESCRIBE on the group.
pub async fn check_pause_ends(
    caller: &Caller,
    group: &str,
    scopes: &[Scope],
    until_ms: i64,
) -> Result<(), ServiceError> {
    let active = pauses::status(caller, group).await?.pauses;
    alluvium_seek::check_pause_ends(&active, scopes, until_ms)
        .map_err(|refusal| ServiceError::invalid(refusal.message(group)))
}

impl Seek {
    fn selects(&self, topic: &str, partition: i32) -> bool {
        self.topic.as_deref().is_none_or(|only| only == topic)
            && self.partition.is_none_or(|only| only == partition)
    }

    /// The selected offsets of the history. Adds a warning if the group had none in some partitions.
    fn recorded_offsets(
        &self,
        earlier: &EarlierOffsets,
        warnings: &mut Vec<String>,
    ) -> Result<Offsets, ServiceError> {
        let mut offsets = Offsets::new();
        let mut left_out = 0;
        for EarlierOffset { topic, partition, offset } in &earlier.partitions {
            match offset {
                _ if !self.selects(topic, *partition) => {}
                Some(offset) => drop(offsets.insert(partition_of(topic, *partition), *offset)),
                None => left_out += 1,
            }
        }

        if offsets.is_empty() {
            let reason = "the group had no offsets in these partitions then";
            return Err(ServiceError::new(ErrorCode::ResourceNotFound, reason));
        }
        if left_out > 0 {
            warnings.push(format!(
                "the seek leaves out the partitions in which the group had no offset then: {left_out}"
            ));
        }
        Ok(offsets)
    }

    async fn target(
        &self,
        cluster: &LocalCluster,
        summary: &GroupSummary,
        recorded: Offsets,
        now_ms: i64,
    ) -> Result<Target, ServiceError> {
        let place = match (&self.destination, &self.shown) {
            (Destination::Offsets(offsets), _) => return Ok(Target::Offsets(offsets.clone())),
            (Destination::CommittedAt(_), _) => return Ok(Target::Offsets(recorded)),
            (Destination::Undo, None) => return Ok(Target::Undo(recorded)),
            // If the request is repeated, the history has the undo itself as the last seek.
            (Destination::Undo, Some(shown)) => {
                let offsets = shown.iter().map(|jump| (partition_of(&jump.topic, jump.partition), jump.to));
                return Ok(Target::Undo(offsets.collect()));
            }
            (Destination::Distance(distance), _) => SeekTarget::Shift(*distance),
            (Destination::Position(text), _) => {
                if let Some(offsets) = self.listed_offsets(text) {
                    return Ok(Target::Offsets(offsets));
                }
                let Ok((OffsetSpec { from, to: None }, _)) = OffsetSpec::parse(text, now_ms) else {
                    return Err(ServiceError::invalid(format!(
                        "'{text:.100}' is not a valid position: use start, end, 10, @2026-02-14T08:00Z, @-1h or 0:12,1:40"
                    )));
                };
                if matches!(from, Bound::AfterStart(_) | Bound::BeforeEnd(_)) {
                    return Err(ServiceError::invalid(format!(
                        "'{text:.100}' does not say where it counts from: use 'by' for a distance from the committed offset, or in 'to' start, end, an offset or a time"
                    )));
                }
                SeekTarget::Bound(from)
            }
        };
        Ok(Target::Place { place, partitions: Some(self.partitions(cluster, summary).await?) })
    }

    /// `None` unless `text` has offsets by partition.
    fn listed_offsets(&self, text: &str) -> Option<Offsets> {
        let topic = self.topic.as_deref()?;
        let (positions, _) = parse_cursor(text)?;
        let selected = positions.into_iter().filter(|(index, _)| self.selects(topic, *index));
        Some(selected.map(|(index, offset)| (partition_of(topic, index), offset)).collect())
    }

    async fn partitions(
        &self,
        cluster: &LocalCluster,
        summary: &GroupSummary,
    ) -> Result<Vec<TopicPartition>, ServiceError> {
        let mut topics: BTreeSet<String> = self.topic.iter().cloned().collect();
        if topics.is_empty() {
            topics.extend(cluster.committed().await?.keys().map(|partition| partition.topic.to_string()));
            for member in &summary.members {
                topics.extend(member.assignment.iter().map(|(topic, _)| topic.to_string()));
            }
        }

        let is_distance = matches!(self.destination, Destination::Distance(_));
        if topics.len() > 1 && (is_distance || self.partition.is_some()) {
            return Err(ServiceError::invalid("choose one topic for a distance or a partition"));
        }

        let mut partitions = Vec::new();
        for name in topics {
            let topic = find(&cluster.caller, &name, /* auto_create */ false).await?;
            match self.partition {
                Some(index) => partitions.push(partition_of(&name, topic.check_partition(index)?)),
                None => partitions
                    .extend((0..topic.partition_count() as i32).map(|index| partition_of(&name, index))),
            }
        }
        Ok(partitions)
    }
}
