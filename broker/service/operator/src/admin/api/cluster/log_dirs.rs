//! This broker's data directory: its disk usage, and which replicas it holds (KIP-113, KIP-827).

use std::{
    collections::{BTreeMap, HashSet},
    path::{Path, PathBuf},
    sync::Arc,
};

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    access::{AccessCheck, CLUSTER},
    broker::{Broker, BrokerInternals},
    context::Context,
};
use log_store::log::Compacted;
use replication::metadata::access::acl::Operation;

use super::ByTopic;

pub struct LogDir {
    pub path: PathBuf,
    pub usage: Result<LogDirUsage, ErrorCode>,
}

pub struct LogDirUsage {
    pub total_bytes: u64,
    pub usable_bytes: u64,
    /// Each topic's replicas are sorted by partition.
    pub topics: BTreeMap<Arc<str>, Vec<ReplicaUsage>>,
}

pub struct ReplicaUsage {
    pub partition: i32,
    /// Counts segments, but not indexes or the write-ahead log.
    pub size_bytes: u64,
    /// On the leader of a partition that uses the bucket, its size there.
    pub remote_bytes: Option<u64>,
    /// Whether the replica is currently a leader or a follower.
    pub is_online: bool,
    /// On the leader, the approximate lag of the slowest follower.
    pub bytes_behind: u64,
    pub compacted: Option<Compacted>,
}

/// Describes the disk usage of the local replicas of `topics`, or of all local replicas if `None`. Requires DESCRIBE on
/// the cluster.
pub fn describe_log_dir(
    broker: &Broker,
    context: &Context,
    topics: Option<ByTopic<i32>>,
) -> Result<LogDir, ErrorCode> {
    AccessCheck::new(broker, context).require(Operation::Describe, CLUSTER)?;

    let topics = replicas(broker, topics);
    let directory = &broker.config().data_dir;
    let path = reported_path(broker);

    let usage = match rustix::fs::statvfs(directory) {
        Ok(disk) => Ok(LogDirUsage {
            total_bytes: disk.f_blocks.saturating_mul(disk.f_frsize),
            usable_bytes: disk.f_bavail.saturating_mul(disk.f_frsize),
            topics,
        }),
        Err(error) => {
            tracing::warn!(directory = %path.display(), "failed to stat the data directory: {error}");
            Err(ErrorCode::KafkaStorageError)
        }
    };
    Ok(LogDir { path, usage })
}

/// The only directory that a replica on this broker can be assigned to.
pub struct OwnLogDir<'a> {
    broker: &'a Broker,
    path: PathBuf,
}

impl<'a> OwnLogDir<'a> {
    /// Requires ALTER on the cluster.
    pub fn for_altering(broker: &'a Broker, context: &Context) -> Result<Self, ErrorCode> {
        AccessCheck::new(broker, context).require(Operation::Alter, CLUSTER)?;
        Ok(Self { broker, path: reported_path(broker) })
    }

    /// Fails with LOG_DIR_NOT_FOUND unless `path` is the one that [`describe_log_dir`] reports.
    pub fn find(&self, path: &str) -> Result<&Self, ErrorCode> {
        if Path::new(path) == self.path { Ok(self) } else { Err(ErrorCode::LogDirNotFound) }
    }

    /// Succeeds if the partition has a replica here. `kafka-reassign-partitions` retries after REPLICA_NOT_AVAILABLE,
    /// until the reassignment has created the replica.
    pub fn check_replica(&self, topic: &str, partition: i32) -> Result<(), ErrorCode> {
        let topic = self.broker.partitions().topic(topic).ok_or(ErrorCode::UnknownTopicOrPartition)?;
        match self.broker.partitions().replica(&topic, partition) {
            Ok(_) => Ok(()),
            Err(ErrorCode::NotLeaderOrFollower) => Err(ErrorCode::ReplicaNotAvailable),
            Err(code) => Err(code),
        }
    }
}

fn reported_path(broker: &Broker) -> PathBuf {
    let directory = &broker.config().data_dir;
    std::path::absolute(directory).unwrap_or_else(|_| directory.clone())
}

fn replicas(broker: &Broker, selected: Option<ByTopic<i32>>) -> BTreeMap<Arc<str>, Vec<ReplicaUsage>> {
    let selected: Option<HashSet<(&str, i32)>> = selected.as_ref().map(|topics| {
        topics
            .iter()
            .flat_map(|(name, indexes)| indexes.iter().map(|index| (name.as_str(), *index)))
            .collect()
    });

    let mut topics: BTreeMap<Arc<str>, Vec<ReplicaUsage>> = BTreeMap::new();
    for (topic, index, partition) in broker.node().partitions() {
        if selected.as_ref().is_some_and(|selected| !selected.contains(&(&*topic.name, index))) {
            continue;
        }

        let compacted = partition.compacted();
        let behind = broker.node().bytes_behind(&topic, &partition).into_iter().map(|(_, bytes)| bytes);
        topics.entry(Arc::clone(&topic.name)).or_default().push(ReplicaUsage {
            partition: index,
            size_bytes: partition.size(),
            remote_bytes: partition.remote_size(),
            is_online: partition.offsets().or_else(|_| partition.follower_offsets()).is_ok(),
            bytes_behind: behind.max().unwrap_or(0),
            compacted,
        });
    }

    for replicas in topics.values_mut() {
        replicas.sort_by_key(|replica| replica.partition);
    }
    topics
}
