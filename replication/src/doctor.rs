//! Metadata and Raft helpers for the offline repair of a data directory.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use log_store::{
    GroupState, Log, LogId, LogStoreError, RecordBatch, ReplicaId, config::LogConfig, leader_epochs,
    repair::doctor::NamedReplica,
};
use openraft::{EmptyNode, Membership, StoredMembership};

use crate::{
    NodeId,
    metadata::{
        METADATA_REPLICA, METADATA_TOPIC, METADATA_TOPIC_ID, MetadataImage, MetadataRecord, TopicInfo,
    },
    raft::{
        entry::{Payload, to_raft},
        snapshot::{Released, SnapshotContents},
    },
    replicas::log_config,
};

/// The initial state of the metadata replica.
pub fn metadata_replica() -> GroupState {
    GroupState::new(METADATA_REPLICA, METADATA_TOPIC_ID, METADATA_TOPIC.to_owned(), 0)
}

/// Reads the metadata log `log` to find the replicas assigned to `node`. Returns an initial state for each of them.
///
/// # Errors
/// The metadata cannot be read, or belongs to a multi-node cluster although `is_in_cluster` is false.
pub fn replicas_of(log: &Log, node: NodeId, is_in_cluster: bool) -> Result<Vec<NamedReplica>, LogStoreError> {
    let image = MetadataImage::of(log).map_err(|error| {
        LogStoreError::Rejected(format!("the cluster's metadata cannot be read: {error}"))
    })?;
    if image.brokers.len() > 1 && !is_in_cluster {
        return Err(LogStoreError::Rejected(log_store::repair::doctor::REPLACE_NODE.to_owned()));
    }

    let mut defaults = image.log_defaults(node, &LogConfig::default());
    defaults.remote.is_enabled = true;

    let mut replicas = Vec::new();
    for topic in image.topics.values() {
        let config = log_config(topic, &defaults);
        let is_internal = topic.name.starts_with("__");
        let is_uploaded = image.archive.is_some() && config.remote.is_enabled;
        // A user's topic may have become compacted after its records were released, that is, left only in the bucket.
        let was_always_local = config.has_key_index || (config.cleanup_policy.compact && is_internal);

        // The records before the first segment may be in the bucket. The leader takes the log start from the manifest.
        let snapshot = if is_uploaded && !was_always_local {
            SnapshotContents { released: Some(Released::default()), ..SnapshotContents::default() }.encode()
        } else {
            Bytes::new()
        };
        let keeps_start = is_uploaded && config.has_key_index && !is_internal;

        for (partition, replica) in topic.placed_on(node) {
            let empty = GroupState::new(replica, topic.id, topic.name.to_string(), partition);
            replicas.push(NamedReplica {
                state: GroupState { snapshot: snapshot.clone(), ..empty },
                keeps_start,
            });
        }
    }
    Ok(replicas)
}

/// A replica's Raft snapshot. `None` if it has none, or if it cannot be decoded.
fn snapshot_of(state: &GroupState) -> Option<SnapshotContents> {
    SnapshotContents::decode(&state.snapshot).ok().flatten()
}

/// The replicas that are in a Raft group's last committed membership or in any later, uncommitted membership. Empty if
/// no membership is known.
pub fn members_of(state: &GroupState) -> BTreeSet<ReplicaId> {
    let mut members = BTreeSet::new();
    if let Some(snapshot) = snapshot_of(state) {
        members.extend(snapshot.membership.nodes().map(|(id, _)| ReplicaId(*id)));
    }

    for control in &state.controls {
        if let Ok(Payload::Membership(membership)) = Payload::decode_control(&control.payload) {
            let is_committed = Some(control.log_id) <= state.committed;
            if is_committed {
                members.clear();
            }
            members.extend(membership.nodes().map(|(id, _)| ReplicaId(*id)));
        }
    }
    members
}

/// The voters of a Raft group's last membership, committed or not.
pub(crate) fn voters_of(state: &GroupState) -> Vec<ReplicaId> {
    for control in state.controls.iter().rev() {
        if let Ok(Payload::Membership(membership)) = Payload::decode_control(&control.payload) {
            return membership.voter_ids().map(ReplicaId).collect();
        }
    }

    let Some(snapshot) = snapshot_of(state) else { return Vec::new() };
    snapshot.membership.membership().voter_ids().map(ReplicaId).collect()
}

/// Rebuilds topic records from the replicas found on a node. The topic configs are lost, so retention is unlimited
/// until the operator sets it again.
pub fn rebuild_topic_records(replicas: &[GroupState], node: NodeId, now_ms: i64) -> RecordBatch {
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
            undeleted: None,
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

/// The records that stay in the bucket if the local log begins at `local_start`. `named` is the replica's state from
/// [`replicas_of`].
fn released_before(state: &GroupState, named: &GroupState, local_start: i64) -> Option<Released> {
    let mut released = match snapshot_of(state).and_then(|snapshot| snapshot.released) {
        Some(released) => released,
        // The state may be older than the first release.
        None => Released { log_start: state.local_start(), ..snapshot_of(named)?.released? },
    };

    for control in &state.controls {
        if let Ok(Payload::Trim { log_start }) = Payload::decode_control(&control.payload) {
            released.log_start = released.log_start.max(log_start);
        }
    }

    // Add the leader epochs that began after the snapshot, and before the local log.
    let last_epoch = released.epochs.last().map(|start| start.epoch);
    for start in leader_epochs::rows(&state.terms, released.log_start, local_start) {
        if Some(start.epoch) > last_epoch && start.start_offset < local_start {
            released.epochs.push(start);
        }
    }

    (released.log_start < local_start).then_some(released)
}

/// The log start offset of a replica that is not open. `None` unless its oldest records are only in the bucket.
pub(crate) fn released_start(state: &GroupState) -> Option<i64> {
    released_before(state, state, state.local_start()).map(|released| released.log_start)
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
        local_start: next_offset,
        released: released_before(replica, named, next_offset),
        producers: Bytes::new(),
    }
    .encode()
}
