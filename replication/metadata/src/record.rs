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
//!                     4  the same, directory in the archive 16, u8 stage of the undelete
//!  4 topic deleted    0  id 16
//!  5 producer ids     0  i64 first unallocated id
//!  6 replicas         0  u64 first unallocated id
//!  7 broker configs   0  i32 broker (-1: all of them; -2: the stated settings), configs { text, text }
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
//!                     1  the same, u8 is paused, u64 token of the marker
//!                     2  nothing: the cluster has no archive any more
//! 22 erasure          0  see `erasure`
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
//!   version 3 during a reassignment. Version 4 is for undeleted topics.
//! - Broker version 1 is written only for cluster members.
//! - Older releases take the stated settings for the configs of a broker that does not exist, and keep them.
//! - Kind 9 keeps out the releases that cannot read kinds 10 to 22.

mod access;
mod erasure;
mod fields;
mod topic;

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use log_store::{RecordBatch, ReplicaId, batch::BatchBuilder};
use uuid::Uuid;

use self::fields::{
    LENGTH_BYTES, get_bytes, get_configs, get_list, get_optional, get_text, get_uuid, malformed, put_bytes,
    put_configs, put_optional, put_text,
};
use super::{
    ArchiveInfo, BrokerInfo, Configs, Gone, NodeId, PeerInfo, REWRITE_BATCH, TopicInfo, access::AccessChange,
    delta::TopicDelta, erasures::ErasureChange, features::FeatureLevels, stated::StatedSettings,
};

/// A placeholder directory ID that stands for all lost nodes that the surviving node does not know about. The `Gone`
/// record for this ID holds a metadata replica ID. The record fences every unregistered data directory that has a lower
/// metadata replica ID.
pub const UNKNOWN_DIRECTORIES: Uuid = Uuid::max();

/// The broker ID that encodes cluster-wide configs.
const ALL_BROKERS: i32 = -1;
const STATED_SETTINGS: i32 = -2;

/// The maximum size of a group from `MetadataRecord::chunks`.
const MAX_CHUNK_BYTES: usize = 256 << 10;

// The versions of a broker record.
const STANDALONE_BROKER: u16 = 0;
const CLUSTER_BROKER: u16 = 1;

// The versions of an archive record.
const UNMOVED_ARCHIVE: u16 = 0;
const MOVABLE_ARCHIVE: u16 = 1;
const REMOVED_ARCHIVE: u16 = 2;

/// The type codes of the records.
mod kind {
    pub(super) const CLUSTER: u16 = 1;
    pub(super) const BROKER: u16 = 2;
    pub(super) const TOPIC: u16 = 3;
    pub(super) const TOPIC_DELETED: u16 = 4;
    pub(super) const PRODUCER_IDS: u16 = 5;
    pub(super) const REPLICAS: u16 = 6;
    pub(super) const BROKER_CONFIGS: u16 = 7;
    pub(super) const BROKER_GONE: u16 = 8;
    pub(super) const FEATURES: u16 = 9;
    pub(super) const CREDENTIAL: u16 = 10;
    pub(super) const DECOY_KEY: u16 = 11;
    pub(super) const ACL_ADDED: u16 = 12;
    pub(super) const ACL_REMOVED: u16 = 13;
    pub(super) const QUOTA: u16 = 14;
    pub(super) const GROUP_CONFIGS: u16 = 15;
    pub(super) const TOPIC_CHANGED: u16 = 16;
    pub(super) const CATALOG_ENTRY: u16 = 17;
    pub(super) const DEFINITION: u16 = 18;
    pub(super) const ACCESS_KEY: u16 = 19;
    pub(super) const MIRROR_ENTRY: u16 = 20;
    pub(super) const ARCHIVE: u16 = 21;
    pub(super) const ERASURE: u16 = 22;
}

/// A record of the metadata log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MetadataRecord {
    /// The cluster's id.
    Cluster {
        id: String,
    },
    /// Registers or updates a broker.
    Broker(BrokerInfo),
    /// Creates or updates a topic.
    Topic(TopicInfo),
    /// Updates some of a topic's partitions.
    TopicChanged(TopicDelta),
    /// A topic was deleted, and with it its replicas.
    TopicDeleted {
        id: Uuid,
    },
    /// Producer IDs below `next` are allocated.
    ProducerIds {
        next: i64,
    },
    /// Replica IDs below `next` are allocated.
    Replicas {
        next: u64,
    },
    /// The dynamic configs of one broker, or the cluster-wide defaults for `None`.
    BrokerConfigs {
        broker: Option<NodeId>,
        configs: Configs,
    },
    Stated(StatedSettings),
    /// A node was decommissioned. No node is allowed to rejoin the cluster with that node's data directory.
    BrokerGone {
        directory: Uuid,
        gone: Gone,
    },
    /// The cluster's feature levels.
    Features(FeatureLevels),
    /// A change of users, ACLs or quotas.
    Access(AccessChange),
    /// The settings of a group.
    GroupConfigs {
        group: String,
        configs: Configs,
    },
    /// Stores an entry of the catalog, or deletes it if `value` is `None`.
    CatalogEntry {
        topic: Uuid,
        name: String,
        value: Option<Bytes>,
    },
    /// Stores a definition, or deletes it if `value` is `None`.
    Definition {
        key: Bytes,
        value: Option<Bytes>,
    },
    /// Stores a part of the mirrors' state, or deletes it if `value` is `None`.
    MirrorEntry {
        key: String,
        value: Option<Bytes>,
    },
    /// The place of tiered storage.
    Archive(ArchiveInfo),
    /// The cluster has stopped using tiered storage.
    ArchiveRemoved,
    Erasure(ErasureChange),
}

impl MetadataRecord {
    /// One batch with all these records.
    pub fn batch(records: &[Self], now_ms: i64) -> RecordBatch {
        let mut batch = BatchBuilder::default();
        for record in records {
            batch.append(now_ms, None, Some(&record.encode()), &[]);
        }
        batch.build()
    }

    /// Splits records into groups that each fit into one batch, even with the smallest write-ahead log files.
    pub fn chunks(mut records: &[Self]) -> impl Iterator<Item = &[Self]> {
        std::iter::from_fn(move || {
            let mut count = 0;
            let mut bytes = 0;
            for record in records.iter().take(REWRITE_BATCH.get()) {
                bytes += record.encode().len();
                if bytes > MAX_CHUNK_BYTES {
                    break;
                }
                count += 1;
            }

            // An oversized record gets a group of its own. Once no record is left, this returns `None`.
            records.split_off(..count.max(1))
        })
    }

    fn kind(&self) -> u16 {
        match self {
            Self::Cluster { .. } => kind::CLUSTER,
            Self::Broker(_) => kind::BROKER,
            Self::Topic(_) => kind::TOPIC,
            Self::TopicChanged(_) => kind::TOPIC_CHANGED,
            Self::TopicDeleted { .. } => kind::TOPIC_DELETED,
            Self::ProducerIds { .. } => kind::PRODUCER_IDS,
            Self::Replicas { .. } => kind::REPLICAS,
            Self::BrokerConfigs { .. } | Self::Stated(_) => kind::BROKER_CONFIGS,
            Self::BrokerGone { .. } => kind::BROKER_GONE,
            Self::Features(_) => kind::FEATURES,
            Self::GroupConfigs { .. } => kind::GROUP_CONFIGS,
            Self::CatalogEntry { .. } => kind::CATALOG_ENTRY,
            Self::Definition { .. } => kind::DEFINITION,
            Self::MirrorEntry { .. } => kind::MIRROR_ENTRY,
            Self::Archive(_) | Self::ArchiveRemoved => kind::ARCHIVE,
            Self::Erasure(_) => kind::ERASURE,
            Self::Access(change) => access::kind_of(change),
        }
    }

    /// The oldest format version that can express the record.
    fn version(&self) -> u16 {
        match self {
            Self::Broker(broker) if broker.peer.is_some() => CLUSTER_BROKER,
            Self::Broker(_) => STANDALONE_BROKER,
            Self::Topic(topic) => topic::version(topic),
            Self::Archive(archive) if archive.is_paused || archive.marker_token != 0 => MOVABLE_ARCHIVE,
            Self::ArchiveRemoved => REMOVED_ARCHIVE,
            _ => 0,
        }
    }

    pub fn encode(&self) -> BytesMut {
        let version = self.version();
        let mut out = BytesMut::with_capacity(128);
        out.put_u16(self.kind());
        out.put_u16(version);

        match self {
            Self::Cluster { id } => put_text(&mut out, id),
            Self::Broker(broker) => put_broker(&mut out, broker),
            Self::Access(change) => access::put(&mut out, change),
            Self::Topic(topic) => topic::put(&mut out, topic, version),
            Self::TopicChanged(delta) => topic::put_delta(&mut out, delta),
            Self::TopicDeleted { id } => out.put_slice(id.as_bytes()),
            Self::ProducerIds { next } => out.put_i64(*next),
            Self::Replicas { next } => out.put_u64(*next),
            Self::BrokerConfigs { broker, configs } => {
                out.put_i32(broker.map_or(ALL_BROKERS, |node| node.0));
                put_configs(&mut out, configs);
            }
            Self::Stated(stated) => {
                out.put_i32(STATED_SETTINGS);
                put_configs(&mut out, &stated.encode());
            }
            Self::GroupConfigs { group, configs } => {
                put_text(&mut out, group);
                put_configs(&mut out, configs);
            }
            Self::CatalogEntry { topic, name, value } => {
                out.put_slice(topic.as_bytes());
                put_text(&mut out, name);
                put_optional(&mut out, value.as_deref());
            }
            Self::Definition { key, value } => {
                put_bytes(&mut out, key);
                put_optional(&mut out, value.as_deref());
            }
            Self::MirrorEntry { key, value } => {
                put_text(&mut out, key);
                put_optional(&mut out, value.as_deref());
            }
            Self::Archive(archive) => {
                out.put_slice(archive.id.as_bytes());
                put_text(&mut out, &archive.url);
                put_text(&mut out, &archive.owner);
                out.put_u32(archive.generation);
                if version == MOVABLE_ARCHIVE {
                    out.put_u8(archive.is_paused.into());
                    out.put_u64(archive.marker_token);
                }
            }
            Self::Erasure(change) => erasure::put(&mut out, change),
            Self::ArchiveRemoved => {}
            Self::BrokerGone { directory, gone } => {
                out.put_slice(directory.as_bytes());
                out.put_i32(gone.node.0);
                out.put_u64(gone.replica.0);
            }
            Self::Features(features) => put_features(&mut out, features),
        }
        out
    }

    pub fn decode(mut bytes: &[u8]) -> io::Result<Self> {
        let kind = bytes.try_get_u16()?;
        let version = bytes.try_get_u16()?;
        let record = Self::decode_body(&mut bytes, kind, version)?;

        if !bytes.is_empty() {
            return Err(malformed(format!("{} trailing bytes after a record of kind {kind}", bytes.len())));
        }
        Ok(record)
    }

    /// Fields are read in the order in which they stand here.
    fn decode_body(bytes: &mut &[u8], kind: u16, version: u16) -> io::Result<Self> {
        Ok(match (kind, version) {
            (kind::CLUSTER, 0) => Self::Cluster { id: get_text(bytes)? },
            (kind::BROKER, STANDALONE_BROKER | CLUSTER_BROKER) => Self::Broker(get_broker(bytes, version)?),
            (kind::TOPIC, 0..=topic::UNDELETED) => Self::Topic(topic::get(bytes, version)?),
            (kind::TOPIC_CHANGED, 0) => Self::TopicChanged(topic::get_delta(bytes)?),
            (kind::TOPIC_DELETED, 0) => Self::TopicDeleted { id: get_uuid(bytes)? },
            (kind::PRODUCER_IDS, 0) => Self::ProducerIds { next: bytes.try_get_i64()? },
            (kind::REPLICAS, 0) => Self::Replicas { next: bytes.try_get_u64()? },
            (kind::BROKER_CONFIGS, 0) => {
                let broker = bytes.try_get_i32()?;
                let configs = get_configs(bytes)?;
                if broker == STATED_SETTINGS {
                    let stated = StatedSettings::decode(configs);
                    Self::Stated(
                        stated
                            .ok_or_else(|| malformed("an unknown key in the stated settings".to_owned()))?,
                    )
                } else {
                    Self::BrokerConfigs { broker: (broker != ALL_BROKERS).then_some(NodeId(broker)), configs }
                }
            }
            (kind::BROKER_GONE, 0) => Self::BrokerGone {
                directory: get_uuid(bytes)?,
                gone: Gone { node: NodeId(bytes.try_get_i32()?), replica: ReplicaId(bytes.try_get_u64()?) },
            },
            (kind::FEATURES, 0) => Self::Features(get_features(bytes)?),
            (kind::GROUP_CONFIGS, 0) => {
                Self::GroupConfigs { group: get_text(bytes)?, configs: get_configs(bytes)? }
            }
            (kind::CATALOG_ENTRY, 0) => Self::CatalogEntry {
                topic: get_uuid(bytes)?,
                name: get_text(bytes)?,
                value: get_optional(bytes)?,
            },
            (kind::DEFINITION, 0) => {
                Self::Definition { key: get_bytes(bytes)?.into(), value: get_optional(bytes)? }
            }
            (kind::MIRROR_ENTRY, 0) => {
                Self::MirrorEntry { key: get_text(bytes)?, value: get_optional(bytes)? }
            }
            (kind::ARCHIVE, UNMOVED_ARCHIVE | MOVABLE_ARCHIVE) => Self::Archive(ArchiveInfo {
                id: get_uuid(bytes)?,
                url: get_text(bytes)?,
                owner: get_text(bytes)?,
                generation: bytes.try_get_u32()?,
                is_paused: version == MOVABLE_ARCHIVE && bytes.try_get_u8()? != 0,
                marker_token: if version == MOVABLE_ARCHIVE { bytes.try_get_u64()? } else { 0 },
            }),
            (kind::ERASURE, 0) => Self::Erasure(erasure::get(bytes)?),
            (kind::ARCHIVE, REMOVED_ARCHIVE) => Self::ArchiveRemoved,
            (kind::CREDENTIAL, 0) => Self::Access(access::get_credential_change(bytes)?),
            (kind::DECOY_KEY, 0) => Self::Access(AccessChange::DecoyKey(access::get_secret(bytes)?)),
            (kind::ACL_ADDED, 0) => Self::Access(AccessChange::AclAdded(access::get_acl(bytes)?)),
            (kind::ACL_REMOVED, 0) => Self::Access(AccessChange::AclRemoved(access::get_acl(bytes)?)),
            (kind::QUOTA, 0) => Self::Access(access::get_quota_change(bytes)?),
            (kind::ACCESS_KEY, 0) => Self::Access(access::get_key_change(bytes)?),
            _ => {
                return Err(malformed(format!(
                    "unsupported record of kind {kind}, version {version}: it was written by a newer release; use that \
                     release or a later one"
                )));
            }
        })
    }
}

fn put_broker(out: &mut BytesMut, broker: &BrokerInfo) {
    out.put_i32(broker.id.0);
    put_optional(out, broker.rack.as_deref().map(str::as_bytes));

    out.put_u32(broker.endpoints.len() as u32);
    for (listener, host, port) in &broker.endpoints {
        put_text(out, listener);
        put_text(out, host);
        out.put_u16(*port);
    }

    if let Some(PeerInfo { address, replica, directory }) = &broker.peer {
        put_text(out, address);
        out.put_u64(replica.0);
        out.put_slice(directory.as_bytes());
    }
}

fn get_broker(bytes: &mut &[u8], version: u16) -> io::Result<BrokerInfo> {
    let id = NodeId(bytes.try_get_i32()?);
    let has_rack = bytes.try_get_u8()? != 0;
    let rack = get_text(bytes)?;

    let endpoints = get_list(bytes, 2 * LENGTH_BYTES + size_of::<u16>(), |bytes| {
        let listener = get_text(bytes)?;
        let host = get_text(bytes)?;
        let port = bytes.try_get_u16()?;
        Ok((listener, host, port))
    })?;

    let peer = if version == CLUSTER_BROKER {
        Some(PeerInfo {
            address: get_text(bytes)?,
            replica: ReplicaId(bytes.try_get_u64()?),
            directory: get_uuid(bytes)?,
        })
    } else {
        None
    };
    Ok(BrokerInfo { id, endpoints, rack: has_rack.then_some(rack), peer })
}

fn put_features(out: &mut BytesMut, features: &FeatureLevels) {
    out.put_i64(features.epoch);
    out.put_u32(features.levels.len() as u32);
    for (name, level) in &features.levels {
        put_text(out, name);
        out.put_i16(*level);
    }
}

fn get_features(bytes: &mut &[u8]) -> io::Result<FeatureLevels> {
    let epoch = bytes.try_get_i64()?;
    let levels = get_list(bytes, LENGTH_BYTES + size_of::<i16>(), |bytes| {
        Ok((get_text(bytes)?, bytes.try_get_i16()?))
    })?;
    Ok(FeatureLevels { epoch, levels: levels.into_iter().collect() })
}
