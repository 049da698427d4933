//! Encodes and decodes topic records and their deltas. The parent module documents the format.

use std::{collections::BTreeSet, io, sync::Arc};

use bytes::{Buf, BufMut, BytesMut};
use log_store::ReplicaId;

use super::fields::{
    LENGTH_BYTES, get_configs, get_list, get_text, get_uuid, malformed, put_configs, put_text,
};
use crate::{
    Moves, NodeId, TopicInfo, UndeleteStage, Undeleted,
    delta::{Assignment, TopicDelta},
};

// The versions of a topic record.
const CONSECUTIVE_IDS: u16 = 0;
const LISTED_IDS: u16 = 1;
const WITH_ADDED_REPLICAS: u16 = 2;
const WITH_REASSIGNMENT: u16 = 3;
pub(super) const UNDELETED: u16 = 4;

// The tags in the list of added replicas. The top byte is the tag, and the rest is its value.
const TAG_VALUE_MASK: u64 = (1 << 56) - 1;
const PINNED: u64 = 0x80 << 56;
const ABANDONED: u64 = 0x81 << 56;
const FORMER_FACTOR: u64 = 0x82 << 56;
const REPLACEMENT: u64 = 0x83 << 56;

const NODE_BYTES: usize = size_of::<i32>();
const REPLICA_BYTES: usize = size_of::<u64>();

/// The oldest version that can express the topic.
pub(super) fn version(topic: &TopicInfo) -> u16 {
    if topic.undeleted.is_some() {
        UNDELETED
    } else if !topic.is_settled() {
        WITH_REASSIGNMENT
    } else if topic.moves != Moves::default() {
        WITH_ADDED_REPLICAS
    } else if topic.first_replica().is_none() {
        LISTED_IDS
    } else {
        CONSECUTIVE_IDS
    }
}

pub(super) fn put(out: &mut BytesMut, topic: &TopicInfo, version: u16) {
    put_text(out, &topic.name);
    out.put_slice(topic.id.as_bytes());

    if version == CONSECUTIVE_IDS
        && let Some(first) = topic.first_replica()
    {
        out.put_u64(first.0);
        out.put_u32(topic.partitions.len() as u32);
        for nodes in &topic.partitions {
            out.put_u32(nodes.len() as u32);
            for node in nodes {
                out.put_i32(node.0);
            }
        }
    } else {
        out.put_u32(topic.partitions.len() as u32);
        for (nodes, replicas) in topic.partitions.iter().zip(&topic.replicas) {
            put_assignment(out, nodes, replicas);
        }
    }

    put_configs(out, &topic.configs);
    put_moves(out, &topic.moves, version);
    if let Some(undeleted) = topic.undeleted {
        out.put_slice(undeleted.directory.as_bytes());
        out.put_u8(undeleted.stage as u8);
    }
}

pub(super) fn get(bytes: &mut &[u8], version: u16) -> io::Result<TopicInfo> {
    let name = Arc::from(get_text(bytes)?);
    let id = get_uuid(bytes)?;

    let (partitions, replicas) = if version == CONSECUTIVE_IDS {
        let first = bytes.try_get_u64()?;
        let partitions = get_list(bytes, LENGTH_BYTES, get_nodes)?;
        let replicas = consecutive_ids(first, &partitions)?;
        (partitions, replicas)
    } else {
        get_list(bytes, LENGTH_BYTES, get_assignment)?.into_iter().unzip()
    };

    let configs = get_configs(bytes)?;
    let moves = get_moves(bytes, version)?;
    let undeleted = if version >= UNDELETED { Some(get_undeleted(bytes)?) } else { None };
    Ok(TopicInfo { name, id, partitions, replicas, configs, moves, undeleted })
}

fn get_undeleted(bytes: &mut &[u8]) -> io::Result<Undeleted> {
    let directory = get_uuid(bytes)?;
    let stage = match bytes.try_get_u8()? {
        0 => UndeleteStage::Groups,
        1 => UndeleteStage::Replicas,
        2 => UndeleteStage::Done,
        other => return Err(malformed(format!("unknown stage {other} of an undelete"))),
    };
    Ok(Undeleted { directory, stage })
}

fn get_nodes(bytes: &mut &[u8]) -> io::Result<Vec<NodeId>> {
    get_list(bytes, NODE_BYTES, |bytes| Ok(NodeId(bytes.try_get_i32()?)))
}

/// Numbers the replicas partition by partition.
fn consecutive_ids(first: u64, partitions: &[Vec<NodeId>]) -> io::Result<Vec<Vec<ReplicaId>>> {
    let mut start = first;
    let mut replicas = Vec::with_capacity(partitions.len());
    for nodes in partitions {
        let end = start.checked_add(nodes.len() as u64).ok_or_else(replica_id_overflow)?;
        replicas.push((start..end).map(ReplicaId).collect());
        start = end;
    }
    Ok(replicas)
}

pub(super) fn put_delta(out: &mut BytesMut, delta: &TopicDelta) {
    out.put_slice(delta.id.as_bytes());

    out.put_u32(delta.assignments.len() as u32);
    for Assignment { partition, nodes, replicas } in &delta.assignments {
        out.put_u32(*partition);
        put_assignment(out, nodes, replicas);
    }

    put_configs(out, &delta.configs);
    put_moves(out, &delta.gained, WITH_REASSIGNMENT);
    put_moves(out, &delta.lost, WITH_REASSIGNMENT);
}

pub(super) fn get_delta(bytes: &mut &[u8]) -> io::Result<TopicDelta> {
    let id = get_uuid(bytes)?;

    let assignments = get_list(bytes, size_of::<u32>() + LENGTH_BYTES, |bytes| {
        let partition = bytes.try_get_u32()?;
        let (nodes, replicas) = get_assignment(bytes)?;
        Ok(Assignment { partition, nodes, replicas })
    })?;

    let configs = get_configs(bytes)?;
    let gained = get_moves(bytes, WITH_REASSIGNMENT)?;
    let lost = get_moves(bytes, WITH_REASSIGNMENT)?;
    Ok(TopicDelta { id, assignments, configs, gained, lost })
}

fn put_assignment(out: &mut BytesMut, nodes: &[NodeId], replicas: &[ReplicaId]) {
    out.put_u32(nodes.len() as u32);
    for (node, replica) in nodes.iter().zip(replicas) {
        out.put_i32(node.0);
        out.put_u64(replica.0);
    }
}

/// Reads one partition's nodes and replica IDs.
fn get_assignment(bytes: &mut &[u8]) -> io::Result<(Vec<NodeId>, Vec<ReplicaId>)> {
    let pairs = get_list(bytes, NODE_BYTES + REPLICA_BYTES, |bytes| {
        let node = NodeId(bytes.try_get_i32()?);
        let replica = bytes.try_get_u64()?;
        // The image stores the ID that follows the highest one.
        if replica == u64::MAX {
            return Err(replica_id_overflow());
        }
        Ok((node, ReplicaId(replica)))
    })?;
    Ok(pairs.into_iter().unzip())
}

fn put_moves(out: &mut BytesMut, moves: &Moves, version: u16) {
    let Moves { added, joining, replacements, leaving, fixed, pinned, abandoned, former_factor } = moves;

    if version >= WITH_ADDED_REPLICAS {
        let mut with_tags = added.clone();
        for partition in pinned {
            with_tags.insert(ReplicaId(PINNED | u64::from(partition.unsigned_abs())));
        }
        for replica in abandoned {
            with_tags.insert(ReplicaId(ABANDONED | replica.0));
        }
        for replica in replacements {
            with_tags.insert(ReplicaId(REPLACEMENT | replica.0));
        }
        if let Some(factor) = former_factor {
            with_tags.insert(ReplicaId(FORMER_FACTOR | *factor as u64));
        }
        put_replicas(out, &with_tags);
        out.put_u8((*fixed).into());
    }

    if version >= WITH_REASSIGNMENT {
        put_replicas(out, joining);
        put_replicas(out, leaving);
    }
}

fn get_moves(bytes: &mut &[u8], version: u16) -> io::Result<Moves> {
    let mut moves = Moves::default();

    if version >= WITH_ADDED_REPLICAS {
        for ReplicaId(number) in get_replicas(bytes)? {
            let tag = number & !TAG_VALUE_MASK;
            let value = number & TAG_VALUE_MASK;
            match tag {
                PINNED => moves.pinned.extend(i32::try_from(value).ok()),
                ABANDONED => _ = moves.abandoned.insert(ReplicaId(value)),
                REPLACEMENT => _ = moves.replacements.insert(ReplicaId(value)),
                FORMER_FACTOR => moves.former_factor = usize::try_from(value).ok(),
                // A replica ID, or a newer version's tag, which must be written back unchanged.
                _ => _ = moves.added.insert(ReplicaId(number)),
            }
        }
        moves.fixed = bytes.try_get_u8()? != 0;
    }

    if version >= WITH_REASSIGNMENT {
        moves.joining = get_replicas(bytes)?;
        moves.leaving = get_replicas(bytes)?;
    }
    Ok(moves)
}

fn put_replicas(out: &mut BytesMut, replicas: &BTreeSet<ReplicaId>) {
    out.put_u32(replicas.len() as u32);
    for replica in replicas {
        out.put_u64(replica.0);
    }
}

fn get_replicas(bytes: &mut &[u8]) -> io::Result<BTreeSet<ReplicaId>> {
    let replicas = get_list(bytes, REPLICA_BYTES, |bytes| Ok(ReplicaId(bytes.try_get_u64()?)))?;
    Ok(replicas.into_iter().collect())
}

fn replica_id_overflow() -> io::Error {
    malformed("replica ID overflow".to_owned())
}
