//! Stores copied group offsets at their coordinators.

use std::sync::Arc;

use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    caller::{Caller, CallerInternals},
    error::ServiceError,
    groups::{Groups, coordinator_of},
    rpc::Call,
};
use alluvium_service_queues::queues::calls::notify_leaders;
use consumer_groups::{
    Coordinator, GroupError,
    assigned::PartitionId,
    request::{OffsetCommit, PartitionCommit},
};
use log_store::config::MirrorState;
use serde::{Deserialize, Serialize};

use super::calls::CopyOffsets;

const OFFSETS_PER_COMMIT: usize = 1000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GroupKind {
    Consumer,
    /// Its offsets are start offsets.
    Share,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupOffset {
    /// With the topic's ID in this cluster.
    pub partition: PartitionId,
    pub offset: i64,
    pub metadata: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupOffsets {
    pub group: String,
    pub kind: GroupKind,
    pub offsets: Vec<GroupOffset>,
}

impl GroupOffsets {
    /// Each part fits into one commit.
    pub(super) fn parts(&self) -> Vec<Self> {
        let part = |offsets: &[GroupOffset]| Self {
            group: self.group.clone(),
            kind: self.kind,
            offsets: offsets.to_vec(),
        };
        self.offsets.chunks(OFFSETS_PER_COMMIT).map(part).collect()
    }
}

/// A partition in which a group keeps another offset than the source's.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct HeldOffset {
    pub partition: PartitionId,
    pub source: i64,
    pub here: Option<i64>,
    /// Whether a consumer in this cluster has committed `here`. If not, the copy was rejected because the group has
    /// members here.
    pub is_own: bool,
}

/// Makes one attempt to commit a copy at its coordinator.
pub(super) async fn send(broker: &Arc<Broker>, copy: &GroupOffsets) -> Result<Vec<HeldOffset>, ServiceError> {
    let mut held = Vec::new();
    for offsets in copy.parts() {
        let call = CopyOffsets { offsets, replaces: false };
        held.extend(call.send(broker, coordinator_of(&copy.group)).await?);
    }
    Ok(held)
}

/// Serves `CopyOffsets` on the coordinator. With `replaces`, the copy also overwrites what the group has committed
/// here.
pub(super) async fn commit(
    broker: &Arc<Broker>,
    copied: GroupOffsets,
    replaces: bool,
) -> Result<Vec<HeldOffset>, ServiceError> {
    let offsets = copied.offsets.into_iter().filter_map(|source| {
        let topic = broker.partitions().topic_by_id(source.partition.topic_id);
        let Some(topic) = topic else { return Some(Err(GroupError::NotAvailable)) };
        if !topic.config.mirror.is_some_and(MirrorState::is_copying) {
            return None;
        }
        Some(Ok(PartitionCommit {
            topic: Arc::clone(topic.name()),
            topic_id: topic.id(),
            partition: source.partition.index,
            offset: source.offset,
            leader_epoch: -1,
            metadata: source.metadata.into(),
        }))
    });
    let offsets = offsets.collect::<Result<Vec<_>, _>>()?;
    let group: Arc<str> = copied.group.into();
    let groups = broker.state::<Groups>();
    let context = Caller::of(broker).context;
    // A commit from outside the group, with no member ID or generation. It serves only the admission check.
    let commit = OffsetCommit {
        group_id: Arc::clone(&group),
        member_id: "".into(),
        instance_id: None,
        generation: -1,
        supports_group_not_found: true,
        retention_ms: None,
        offsets: offsets.clone(),
    };
    if copied.kind == GroupKind::Consumer {
        groups.admit_commit(broker, &context, commit)?;
        let held = groups.execute(broker, &group, |coordinator, now_ms, outcome| {
            if replaces {
                coordinator.release_to_mirror(&group, &offsets, now_ms, outcome)?;
            }
            coordinator.commit_mirrored(&group, &offsets, now_ms, outcome)?;
            Ok(held_offsets(coordinator, &group, &offsets))
        });
        return Ok(held.await?);
    }
    // The rest is for a share group.
    if offsets.is_empty() {
        return Ok(Vec::new());
    }

    let has_other_consumers = alluvium_service_core::groups::has_other_consumers(broker, &group);
    if has_other_consumers && replaces {
        return Err(GroupError::NonEmptyGroup.into());
    }
    groups.admit_commit(broker, &context, commit)?;
    let advanced = groups.execute(broker, &group, |coordinator, now_ms, outcome| {
        let has_moved = if replaces {
            coordinator.reset_mirrored(&group, &offsets, now_ms, outcome)?
        } else {
            !has_other_consumers && coordinator.advance_mirrored(&group, &offsets, now_ms, outcome)?
        };
        Ok((has_moved, held_starts(coordinator, &group, &offsets)))
    });
    let (has_moved, held) = advanced.await?;
    if has_moved {
        notify_leaders(broker, &group).await;
    }
    Ok(held)
}

fn held_offsets(coordinator: &Coordinator, group: &str, offsets: &[PartitionCommit]) -> Vec<HeldOffset> {
    let mut held = Vec::new();
    for commit in offsets {
        let here = coordinator.committed_offset(group, &commit.topic, commit.partition);
        if here != Some(commit.offset) {
            held.push(HeldOffset {
                partition: PartitionId::new(commit.topic_id, commit.partition),
                source: commit.offset,
                here,
                is_own: coordinator.has_own_offset(group, commit),
            });
        }
    }
    held
}

fn held_starts(coordinator: &Coordinator, group: &str, offsets: &[PartitionCommit]) -> Vec<HeldOffset> {
    let progress = coordinator.ledger().progress_by_partition(group);
    let mut held = Vec::new();
    for commit in offsets {
        let partition = PartitionId::new(commit.topic_id, commit.partition);
        let here = progress.get(&partition).map(|progress| progress.start);
        if here != Some(commit.offset) {
            held.push(HeldOffset {
                partition,
                source: commit.offset,
                here,
                is_own: here > Some(commit.offset),
            });
        }
    }
    held
}
