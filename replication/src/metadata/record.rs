//! The metadata record format. Each is stored as the value of a keyless Kafka record. Integers are big-endian; strings
//! and lists have a u32 length prefix.
//!
//! ```text
//!  u16 kind | u16 version | body
//!  1 cluster          0  text id
//!  2 broker           0  i32 id, u8 has rack, text rack, endpoints { text listener, text host, u16 port }
//!                     1  the same, text peer address, u64 metadata replica, directory id 16
//!  3 topic            0  text name, id 16, u64 first replica, partitions { replicas { i32 node } }, configs { text, text }
//!                     1  text name, id 16, partitions { replicas { i32 node, u64 replica } }, configs { text, text }
//!                     2  the same, added replicas { u64 replica }, u8 replication factor is fixed
//!                     3  the same, replicas that join { u64 replica }, replicas that leave { u64 replica }
//!  4 topic deleted    0  id 16
//!  5 producer ids     0  i64 first unallocated id
//!  6 replicas         0  u64 first unallocated id
//!  7 broker configs   0  i32 broker (-1: all of them), configs { text, text }
//!  8 broker gone      0  directory id 16, i32 id, u64 metadata replica
//!  9 features         0  i64 epoch, levels { text name, i16 level }
//! 10 credential       0  text user, i8 mechanism, u32 iterations (0: removed, and nothing follows), u64 user id,
//!                        bytes salt, stored key, server key
//! 11 decoy key        0  bytes key
//! 12 ACL added        0  i8 resource type, pattern, operation, permission, text name, principal, host
//! 13 ACL removed      0  the same
//! 14 quota            0  user, client id, address, each u8 (0 absent, 1 default, 2 a text follows), i8 quota, f64 value (0: removed)
//! 15 group configs    0  text group, configs { text, text }
//! 16 topic changed    0  id 16, partitions { u32 index, replicas { i32 node, u64 replica } }, configs { text, text },
//!                        the fields after the configs of topic version 3 with what the lists gain, the same with what they lose
//! 17 catalog entry    0  topic id 16, text name, u8 exists, bytes value
//! 18 definition       0  bytes key, u8 exists, bytes value
//! 19 access key       0  text id, u8 exists (0: nothing follows), text user, u64 user id, i64 creation time, bytes secret
//! 20 mirror entry     0  text key, u8 exists, bytes value
//! 21 archive          0  id 16, text URL, text cluster id of the owner, u32 generation
//! ```
//! A topic, broker or broker configs record replaces earlier records for the same topic or broker.
//!
//! A topic record's list of added replicas can hold tags as well as replica IDs. A value is a tag if its most
//! significant byte is one of those below. Older versions ignore tags but preserve them.
//!
//! ```text
//!  0x80  a partition with an explicit assignment
//!  0x81  a replica that an unclean election abandoned
//!  0x82  the replication factor to grow back to
//!  0x83  a joining replica that replaces a lost or corrupt one
//! ```
//!
//! Records use the oldest version that can express them, so that older releases can read the log for as long as
//! possible:
//! - Topic version 0 requires consecutive replica IDs, partition by partition. Version 1 is needed when partitions were
//!   added after other topics were created, version 2 when replicas were added or the replication factor is fixed, and
//!   version 3 during a reassignment.
//! - Broker version 1 is written only for cluster members.
//! - Kind 7 appears only after a dynamic broker config change.
//! - Kind 9 appears once a feature level is raised, which the first record of kinds 10 to 21 also does.

mod access;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use log_store::{RecordBatch, ReplicaId, batch::BatchBuilder};
use uuid::Uuid;

use super::{
    ArchiveInfo, BrokerInfo, Configs, Gone, Moves, PeerInfo, TopicInfo, access::AccessChange,
    delta::TopicDelta, features::FeatureLevels,
};

/// A record of the metadata log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MetadataRecord {
    /// The cluster's id.
    Cluster { id: String },
    /// Registers or updates a broker.
    Broker(BrokerInfo),
    /// Creates or updates a topic.
    Topic(TopicInfo),
    /// Updates some of a topic's partitions.
    TopicChanged(TopicDelta),
    /// A topic was deleted, and with it its replicas.
    TopicDeleted { id: Uuid },
    /// Producer IDs below `next` are allocated.
    ProducerIds { next: i64 },
    /// Replica IDs below `next` are allocated.
    Replicas { next: u64 },
    /// The dynamic configs of one broker, or the cluster-wide defaults for `None`.
    BrokerConfigs { broker: Option<i32>, configs: Configs },
    /// A node was decommissioned. No node is allowed to rejoin the cluster with that node's data directory.
    BrokerGone { directory: Uuid, gone: Gone },
    /// The cluster's feature levels.
    Features(FeatureLevels),
    /// A change of users, ACLs or quotas.
    Access(AccessChange),
    /// The settings of a group.
    GroupConfigs { group: String, configs: Configs },
    /// Stores an entry of the catalog, or deletes it if `value` is `None`.
    CatalogEntry { topic: Uuid, name: String, value: Option<Bytes> },
    /// Stores a definition, or deletes it if `value` is `None`.
    Definition { key: Bytes, value: Option<Bytes> },
    /// Stores a part of the mirrors' state, or deletes it if `value` is `None`.
    MirrorEntry { key: String, value: Option<Bytes> },
    /// The place of tiered storage.
    Archive(ArchiveInfo),
}

/// The broker ID that encodes cluster-wide configs.
const ALL_BROKERS: i32 = -1;

const MARK_VALUE: u64 = (1 << 56) - 1;
const PINNED: u64 = 0x80 << 56;
const ABANDONED: u64 = 0x81 << 56;
const FORMER_FACTOR: u64 = 0x82 << 56;
const REPLACEMENT: u64 = 0x83 << 56;

impl MetadataRecord {
    /// One batch with all these records.
    pub(crate) fn batch(records: &[Self], now_ms: i64) -> RecordBatch {
        let mut batch = BatchBuilder::default();
        for record in records {
            batch.append(now_ms, None, Some(&record.encode()), &[]);
        }
        batch.build()
    }

    /// Splits records into groups that each fit into one batch, even with the smallest write-ahead log files.
    pub(crate) fn chunks(mut records: &[Self]) -> impl Iterator<Item = &[Self]> {
        const MAX_BYTES: usize = 256 << 10;
        std::iter::from_fn(move || {
            let mut bytes = 0;
            let fitting = records.iter().take(super::REWRITE_BATCH.get()).take_while(|record| {
                bytes += record.encode().len();
                bytes <= MAX_BYTES
            });
            let count = fitting.count().max(1);
            records.split_off(..count)
        })
    }

    /// The record's type code and format version.
    fn head(&self) -> (u16, u16) {
        match self {
            Self::Cluster { .. } => (1, 0),
            Self::Broker(broker) => (2, broker.peer.is_some().into()),
            Self::Topic(topic) if !topic.is_settled() => (3, 3),
            Self::Topic(topic) if topic.moves != Moves::default() => (3, 2),
            Self::Topic(topic) => (3, topic.first_replica().is_none().into()),
            Self::TopicChanged(_) => (16, 0),
            Self::TopicDeleted { .. } => (4, 0),
            Self::ProducerIds { .. } => (5, 0),
            Self::Replicas { .. } => (6, 0),
            Self::BrokerConfigs { .. } => (7, 0),
            Self::BrokerGone { .. } => (8, 0),
            Self::Features(_) => (9, 0),
            Self::GroupConfigs { .. } => (15, 0),
            Self::CatalogEntry { .. } => (17, 0),
            Self::Definition { .. } => (18, 0),
            Self::MirrorEntry { .. } => (20, 0),
            Self::Archive(_) => (21, 0),
            Self::Access(change) => (access::kind(change), 0),
        }
    }

    pub(crate) fn encode(&self) -> BytesMut {
        let mut out = BytesMut::with_capacity(128);
        let (kind, version) = self.head();
        out.put_u16(kind);
        out.put_u16(version);
        match self {
            Self::Cluster { id } => put_text(&mut out, id),
            Self::Broker(broker) => {
                out.put_i32(broker.id);
                out.put_u8(broker.rack.is_some().into());
                put_text(&mut out, broker.rack.as_deref().unwrap_or_default());
                out.put_u32(broker.endpoints.len() as u32);
                for (listener, host, port) in &broker.endpoints {
                    put_text(&mut out, listener);
                    put_text(&mut out, host);
                    out.put_u16(*port);
                }
                if let Some(PeerInfo { address, replica, directory }) = &broker.peer {
                    put_text(&mut out, address);
                    out.put_u64(replica.0);
                    out.put_slice(directory.as_bytes());
                }
            }
            Self::Access(change) => access::put(&mut out, change),
            Self::Topic(topic) => put_topic(&mut out, topic, version),
            Self::TopicChanged(delta) => put_delta(&mut out, delta),
            Self::TopicDeleted { id } => out.put_slice(id.as_bytes()),
            Self::ProducerIds { next } => out.put_i64(*next),
            Self::Replicas { next } => out.put_u64(*next),
            Self::BrokerConfigs { broker, configs } => {
                out.put_i32(broker.unwrap_or(ALL_BROKERS));
                put_configs(&mut out, configs);
            }
            Self::GroupConfigs { group, configs } => {
                put_text(&mut out, group);
                put_configs(&mut out, configs);
            }
            Self::CatalogEntry { topic, name, value } => {
                out.put_slice(topic.as_bytes());
                put_text(&mut out, name);
                out.put_u8(value.is_some().into());
                put_bytes(&mut out, value.as_deref().unwrap_or_default());
            }
            Self::Definition { key, value } => {
                put_bytes(&mut out, key);
                out.put_u8(value.is_some().into());
                put_bytes(&mut out, value.as_deref().unwrap_or_default());
            }
            Self::MirrorEntry { key, value } => {
                put_text(&mut out, key);
                out.put_u8(value.is_some().into());
                put_bytes(&mut out, value.as_deref().unwrap_or_default());
            }
            Self::Archive(archive) => {
                out.put_slice(archive.id.as_bytes());
                put_text(&mut out, &archive.url);
                put_text(&mut out, &archive.owner);
                out.put_u32(archive.generation);
            }
            Self::BrokerGone { directory, gone } => {
                out.put_slice(directory.as_bytes());
                out.put_i32(gone.node);
                out.put_u64(gone.replica.0);
            }
            Self::Features(FeatureLevels { epoch, levels }) => {
                out.put_i64(*epoch);
                out.put_u32(levels.len() as u32);
                for (name, level) in levels {
                    put_text(&mut out, name);
                    out.put_i16(*level);
                }
            }
        }
        out
    }

    pub(crate) fn decode(mut bytes: &[u8]) -> io::Result<Self> {
        let bytes = &mut bytes;
        let kind = bytes.try_get_u16()?;
        let version = bytes.try_get_u16()?;
        let record = match (kind, version) {
            (1, 0) => Self::Cluster { id: get_text(bytes)? },
            (2, 0 | 1) => {
                let id = bytes.try_get_i32()?;
                let has_rack = bytes.try_get_u8()? != 0;
                let rack = get_text(bytes)?;
                let endpoints = get_list(bytes, 10, |bytes| {
                    Ok((get_text(bytes)?, get_text(bytes)?, bytes.try_get_u16()?))
                })?;
                let peer = match version {
                    0 => None,
                    _ => Some(PeerInfo {
                        address: get_text(bytes)?,
                        replica: ReplicaId(bytes.try_get_u64()?),
                        directory: get_uuid(bytes)?,
                    }),
                };
                Self::Broker(BrokerInfo { id, endpoints, rack: has_rack.then_some(rack), peer })
            }
            (3, 0..=3) => Self::Topic(get_topic(bytes, version)?),
            (4, 0) => Self::TopicDeleted { id: get_uuid(bytes)? },
            (5, 0) => Self::ProducerIds { next: bytes.try_get_i64()? },
            (6, 0) => Self::Replicas { next: bytes.try_get_u64()? },
            (7, 0) => {
                let broker = bytes.try_get_i32()?;
                let configs = get_configs(bytes)?;
                Self::BrokerConfigs { broker: (broker != ALL_BROKERS).then_some(broker), configs }
            }
            (8, 0) => Self::BrokerGone {
                directory: get_uuid(bytes)?,
                gone: Gone { node: bytes.try_get_i32()?, replica: ReplicaId(bytes.try_get_u64()?) },
            },
            (9, 0) => {
                let epoch = bytes.try_get_i64()?;
                let levels = get_list(bytes, 6, |bytes| Ok((get_text(bytes)?, bytes.try_get_i16()?)))?;
                Self::Features(FeatureLevels { epoch, levels: levels.into_iter().collect() })
            }
            (15, 0) => Self::GroupConfigs { group: get_text(bytes)?, configs: get_configs(bytes)? },
            (16, 0) => Self::TopicChanged(get_delta(bytes)?),
            (17, 0) => {
                let (topic, name, exists) = (get_uuid(bytes)?, get_text(bytes)?, bytes.try_get_u8()? != 0);
                Self::CatalogEntry { topic, name, value: Some(get_bytes(bytes)?.into()).filter(|_| exists) }
            }
            (18, 0) => {
                let (key, exists) = (get_bytes(bytes)?.into(), bytes.try_get_u8()? != 0);
                Self::Definition { key, value: Some(get_bytes(bytes)?.into()).filter(|_| exists) }
            }
            (20, 0) => {
                let key = get_text(bytes)?;
                let exists = bytes.try_get_u8()? != 0;
                Self::MirrorEntry { key, value: Some(get_bytes(bytes)?.into()).filter(|_| exists) }
            }
            (21, 0) => Self::Archive(ArchiveInfo {
                id: get_uuid(bytes)?,
                url: get_text(bytes)?,
                owner: get_text(bytes)?,
                generation: bytes.try_get_u32()?,
            }),
            (10..=14 | 19, 0) => Self::Access(access::get(bytes, kind)?),
            _ => {
                return Err(malformed(format!(
                    "unsupported record of kind {kind}, version {version}: it was written by a newer release; use that \
                     release or a later one"
                )));
            }
        };
        match bytes.is_empty() {
            true => Ok(record),
            false => Err(malformed(format!("{} trailing bytes after a record of kind {kind}", bytes.len()))),
        }
    }
}

fn put_topic(out: &mut BytesMut, topic: &TopicInfo, version: u16) {
    put_text(out, &topic.name);
    out.put_slice(topic.id.as_bytes());
    let first_replica = topic.first_replica().filter(|_| version == 0);
    if let Some(ReplicaId(first)) = first_replica {
        out.put_u64(first);
    }
    out.put_u32(topic.partitions.len() as u32);
    for (nodes, replicas) in topic.partitions.iter().zip(&topic.replicas) {
        out.put_u32(nodes.len() as u32);
        for (node, ReplicaId(replica)) in nodes.iter().zip(replicas) {
            out.put_i32(*node);
            if first_replica.is_none() {
                out.put_u64(*replica);
            }
        }
    }
    put_configs(out, &topic.configs);
    put_moves(out, &topic.moves, version);
}

fn put_delta(out: &mut BytesMut, delta: &TopicDelta) {
    out.put_slice(delta.id.as_bytes());
    out.put_u32(delta.assignments.len() as u32);
    for (index, nodes, replicas) in &delta.assignments {
        out.put_u32(*index);
        out.put_u32(nodes.len() as u32);
        for (node, ReplicaId(replica)) in nodes.iter().zip(replicas) {
            out.put_i32(*node);
            out.put_u64(*replica);
        }
    }
    put_configs(out, &delta.configs);
    put_moves(out, &delta.gained, 3);
    put_moves(out, &delta.lost, 3);
}

fn get_delta(bytes: &mut &[u8]) -> io::Result<TopicDelta> {
    let id = get_uuid(bytes)?;
    let assignments = get_list(bytes, 8, |bytes| {
        let (index, (nodes, replicas)) = (bytes.try_get_u32()?, get_assignment(bytes)?);
        Ok((index, nodes, replicas))
    })?;
    let configs = get_configs(bytes)?;
    Ok(TopicDelta { id, assignments, configs, gained: get_moves(bytes, 3)?, lost: get_moves(bytes, 3)? })
}

/// Reads one partition's nodes and replica IDs.
fn get_assignment(bytes: &mut &[u8]) -> io::Result<(Vec<i32>, Vec<ReplicaId>)> {
    let placement = |bytes: &mut &[u8]| match (bytes.try_get_i32()?, bytes.try_get_u64()?) {
        (_, u64::MAX) => Err(malformed("replica ID overflow".to_owned())),
        (node, replica) => Ok((node, ReplicaId(replica))),
    };
    Ok(get_list(bytes, 12, placement)?.into_iter().unzip())
}

fn put_moves(out: &mut BytesMut, moves: &Moves, version: u16) {
    let Moves { added, joining, replacements, leaving, fixed, pinned, abandoned, former_factor } = moves;
    if version >= 2 {
        let marks = (pinned.iter().map(|partition| PINNED | u64::from(partition.unsigned_abs())))
            .chain(abandoned.iter().map(|replica| ABANDONED | replica.0))
            .chain(replacements.iter().map(|replica| REPLACEMENT | replica.0))
            .chain(former_factor.map(|factor| FORMER_FACTOR | factor as u64));
        put_replicas(out, &added.iter().copied().chain(marks.map(ReplicaId)).collect());
        out.put_u8((*fixed).into());
    }
    if version >= 3 {
        put_replicas(out, joining);
        put_replicas(out, leaving);
    }
}

fn get_topic(bytes: &mut &[u8], version: u16) -> io::Result<TopicInfo> {
    let name = Arc::from(get_text(bytes)?);
    let id = get_uuid(bytes)?;
    let (partitions, replicas) = if version == 0 {
        let mut next = bytes.try_get_u64()?;
        let partitions = get_list(bytes, 4, |bytes| get_list(bytes, 4, |bytes| Ok(bytes.try_get_i32()?)))?;
        let mut number = |_: &i32| {
            let replica = ReplicaId(next);
            next = next.checked_add(1).ok_or_else(|| malformed("replica ID overflow".to_owned()))?;
            Ok(replica)
        };
        let numbers = partitions.iter().map(|nodes| nodes.iter().map(&mut number).collect());
        let replicas = numbers.collect::<io::Result<_>>()?;
        (partitions, replicas)
    } else {
        get_list(bytes, 4, get_assignment)?.into_iter().unzip()
    };
    let configs = get_configs(bytes)?;
    Ok(TopicInfo { name, id, partitions, replicas, configs, moves: get_moves(bytes, version)? })
}

fn get_moves(bytes: &mut &[u8], version: u16) -> io::Result<Moves> {
    let mut moves = Moves::default();
    if version >= 2 {
        for ReplicaId(number) in get_replicas(bytes)? {
            let value = number & MARK_VALUE;
            match number & !MARK_VALUE {
                PINNED => moves.pinned.extend(i32::try_from(value).ok()),
                ABANDONED => _ = moves.abandoned.insert(ReplicaId(value)),
                REPLACEMENT => _ = moves.replacements.insert(ReplicaId(value)),
                FORMER_FACTOR => moves.former_factor = usize::try_from(value).ok(),
                _ => _ = moves.added.insert(ReplicaId(number)),
            }
        }
        moves.fixed = bytes.try_get_u8()? != 0;
    }
    if version >= 3 {
        moves.joining = get_replicas(bytes)?;
        moves.leaving = get_replicas(bytes)?;
    }
    Ok(moves)
}

fn put_replicas(out: &mut BytesMut, replicas: &BTreeSet<ReplicaId>) {
    out.put_u32(replicas.len() as u32);
    replicas.iter().for_each(|replica| out.put_u64(replica.0));
}

fn get_replicas(bytes: &mut &[u8]) -> io::Result<BTreeSet<ReplicaId>> {
    Ok(get_list(bytes, 8, |bytes| Ok(ReplicaId(bytes.try_get_u64()?)))?.into_iter().collect())
}

fn put_configs(out: &mut BytesMut, configs: &Configs) {
    out.put_u32(configs.len() as u32);
    for (name, value) in configs {
        put_text(out, name);
        put_text(out, value);
    }
}

fn get_configs(bytes: &mut &[u8]) -> io::Result<Configs> {
    let configs = get_list(bytes, 8, |bytes| Ok((get_text(bytes)?, get_text(bytes)?)))?;
    Ok(BTreeMap::from_iter(configs))
}

fn put_text(out: &mut BytesMut, text: &str) {
    put_bytes(out, text.as_bytes());
}

fn get_text(bytes: &mut &[u8]) -> io::Result<String> {
    String::from_utf8(get_bytes(bytes)?).map_err(|error| malformed(error.to_string()))
}

fn put_bytes(out: &mut BytesMut, bytes: &[u8]) {
    out.put_u32(bytes.len() as u32);
    out.put_slice(bytes);
}

fn get_bytes(bytes: &mut &[u8]) -> io::Result<Vec<u8>> {
    let len = bytes.try_get_u32()? as usize;
    let taken =
        bytes.split_off(..len).ok_or_else(|| malformed(format!("truncated string of {len} bytes")))?;
    Ok(taken.to_vec())
}

fn get_uuid(bytes: &mut &[u8]) -> io::Result<Uuid> {
    Ok(Uuid::from_u128(bytes.try_get_u128()?))
}

/// Reads a list in which each element takes at least `element` bytes. If the remaining bytes are too few for the
/// declared element count, fails before allocating any memory.
fn get_list<T>(
    bytes: &mut &[u8],
    element: usize,
    mut get: impl FnMut(&mut &[u8]) -> io::Result<T>,
) -> io::Result<Vec<T>> {
    let count = bytes.try_get_u32()? as usize;
    if count > bytes.len() / element {
        return Err(malformed(format!("{count} elements in {} bytes", bytes.len())));
    }
    (0..count).map(|_| get(bytes)).collect()
}

fn malformed(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

/// A placeholder directory ID that stands for all lost nodes that the surviving node does not know about. The `Gone`
/// record for this ID holds a metadata replica ID. The record fences every unregistered data directory that has a lower
/// metadata replica ID.
pub(crate) const UNKNOWN_DIRECTORIES: Uuid = Uuid::max();
