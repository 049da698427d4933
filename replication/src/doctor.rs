//! Metadata and Raft helpers for the offline repair of a data directory.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use log_store::{
    GroupState, Log, LogId, LogStoreError, RecordBatch, ReplicaId, config::LogConfig, leader_epochs,
    repair::doctor::NamedReplica,
};
use openraft::{EmptyNode, Membership, StoredMembership};

use crate::{
    metadata::{
        METADATA_REPLICA, METADATA_TOPIC, METADATA_TOPIC_ID, MetadataImage, MetadataRecord, TopicInfo,
    },
    partition::replicas::log_config,
    raft::{
        entry::{Payload, to_raft},
        snapshot::{Released, SnapshotContents},
    },
};

/// The initial state of the metadata replica.
pub fn metadata_replica() -> GroupState {
    GroupState::new(METADATA_REPLICA, METADATA_TOPIC_ID, METADATA_TOPIC.to_owned(), 0)
}

/// Reads the metadata log `log` to find the replicas assigned to `node`. Returns an initial state for each of them.
///
/// # Errors
/// The metadata cannot be read, or belongs to a multi-node cluster although `is_in_cluster` is false.
pub fn replicas_of(log: &Log, node: i32, is_in_cluster: bool) -> Result<Vec<NamedReplica>, LogStoreError> {
    let image = MetadataImage::of(log).map_err(|error| {
        LogStoreError::Rejected(format!("the cluster's metadata cannot be read: {error}"))
    })?;
    if image.brokers.len() > 1 && !is_in_cluster {
        return Err(LogStoreError::Rejected(log_store::repair::doctor::REPLACE_NODE.to_owned()));
    }
    let mut replicas = Vec::new();
    let mut defaults = image.log_defaults(node, &LogConfig::default());
    defaults.remote.is_enabled = true;
    for topic in image.topics.values() {
        let placed = topic.placed_on(node);
        // The records before the first segment may be in the bucket. The leader takes the log start from the manifest.
        let config = log_config(topic, &defaults);
        // A user's topic may have become compacted after a release.
        let was_always_local =
            config.has_key_index || config.cleanup_policy.compact && topic.name.starts_with("__");
        let is_uploaded = image.archive.is_some() && config.remote.is_enabled;
        let may_have_released = is_uploaded && !was_always_local;
        let released =
            SnapshotContents { released: Some(Released::default()), ..SnapshotContents::default() };
        let snapshot = if may_have_released { released.encode() } else { Bytes::new() };
        replicas.extend(placed.map(|(partition, replica)| NamedReplica {
            state: GroupState {
                snapshot: snapshot.clone(),
                ..GroupState::new(replica, topic.id, topic.name.to_string(), partition)
            },
            keeps_start: is_uploaded && config.has_key_index && !topic.name.starts_with("__"),
        }));
    }
    Ok(replicas)
}

/// The replicas that are in a Raft group's last committed membership or in any later, uncommitted membership. Empty if
/// no membership is known.
pub fn members_of(state: &GroupState) -> BTreeSet<ReplicaId> {
    let snapshot = SnapshotContents::decode(&state.snapshot).ok().flatten();
    let snapshot = snapshot.iter().flat_map(|it| it.membership.nodes());
    let mut members: BTreeSet<_> = snapshot.map(|(id, _)| ReplicaId(*id)).collect();
    for control in &state.controls {
        if let Ok(Payload::Membership(membership)) = Payload::decode_control(&control.payload) {
            if Some(control.log_id) <= state.committed {
                members.clear();
            }
            members.extend(membership.nodes().map(|(id, _)| ReplicaId(*id)));
        }
    }
    members
}

/// The voters of a Raft group's last membership, committed or not.
pub(crate) fn voters_of(state: &GroupState) -> Vec<ReplicaId> {
    let in_log =
        state.controls.iter().rev().find_map(|control| match Payload::decode_control(&control.payload) {
            Ok(Payload::Membership(membership)) => Some(membership),
            _ => None,
        });
    let in_snapshot =
        || Some(SnapshotContents::decode(&state.snapshot).ok()??.membership.membership().clone());
    in_log.or_else(in_snapshot).unwrap_or_default().voter_ids().map(ReplicaId).collect()
}

/// Rebuilds topic records from the replicas found on a node. The topic configs are lost, so retention is unlimited
/// until the operator sets it again.
pub fn rebuild_topic_records(replicas: &[GroupState], node: i32, now_ms: i64) -> RecordBatch {
    let mut topics: BTreeMap<_, TopicInfo> = BTreeMap::new();
    for state in replicas {
        let Ok(partition) = usize::try_from(state.partition) else { continue };
        let topic = topics.entry(state.topic_id).or_insert_with(|| TopicInfo {
            name: state.topic.as_str().into(),
            id: state.topic_id,
            partitions: Vec::new(),
            replicas: Vec::new(),
            configs: BTreeMap::from([("retention.ms".to_owned(), "-1".to_owned())]),
            moves: Default::default(),
        });
        let count = topic.partitions.len().max(partition + 1);
        // Partitions that this node knows nothing about get an empty replica list.
        topic.partitions.resize(count, Vec::new());
        topic.replicas.resize(count, Vec::new());
        topic.partitions[partition] = vec![node];
        topic.replicas[partition] = vec![state.replica];
    }
    let records: Vec<_> = topics.into_values().map(MetadataRecord::Topic).collect();
    MetadataRecord::batch(&records, now_ms)
}

/// The records that stay in the bucket if the local log begins at `local_start`.
fn released_before(state: &GroupState, named: &GroupState, local_start: i64) -> Option<Released> {
    let released_in = |it: &GroupState| SnapshotContents::decode(&it.snapshot).ok()??.released;
    // The state may be older than the first release.
    let log_start = state.local_start();
    let mut released = released_in(state).or_else(|| Some(Released { log_start, ..released_in(named)? }))?;
    for control in &state.controls {
        if let Ok(Payload::Trim { log_start }) = Payload::decode_control(&control.payload) {
            released.log_start = released.log_start.max(log_start);
        }
    }
    let last = released.epochs.last().map(|(epoch, _)| *epoch);
    let later = leader_epochs::rows(&state.terms, released.log_start, local_start).into_iter();
    released.epochs.extend(later.filter(|(epoch, offset)| Some(*epoch) > last && *offset < local_start));
    (released.log_start < local_start).then_some(released)
}

/// The log start offset of a replica that is not open, if it has released records.
pub(crate) fn released_start(state: &GroupState) -> Option<i64> {
    released_before(state, state, state.local_start()).map(|it| it.log_start)
}

/// Builds a Raft snapshot at `log_id` and `next_offset` with this replica as the only voter. `named` is its state
/// from [`replicas_of`].
pub fn single_voter_snapshot(
    replica: &GroupState,
    named: &GroupState,
    log_id: LogId,
    next_offset: i64,
) -> Bytes {
    let id = replica.replica.0;
    let nodes = BTreeMap::from([(id, EmptyNode {})]);
    let membership = Membership::new(vec![BTreeSet::from([id])], nodes).unwrap_or_default();
    let membership = StoredMembership::new(Some(to_raft(log_id)), membership);
    SnapshotContents {
        log_id: Some(log_id),
        membership,
        next_offset,
        log_start: next_offset,
        released: released_before(replica, named, next_offset),
        producers: Bytes::new(),
    }
    .encode()
}
