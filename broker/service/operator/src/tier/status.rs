//! Joins the nodes' reports into the cluster's status. `NodeReport` and `Storage` travel between nodes, so their fields may
//! not change.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    partitions::Topic,
    rpc::{Call, CallId, routing::RouteTarget},
};
use consumer_groups::assigned::PartitionId;
use futures_util::future::join_all;
use replication::{
    NodeId,
    tier::{self, TierState},
};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use uuid::Uuid;

use super::{
    bucket_url,
    checkpoints::{self, Checkpoint},
    is_uploaded,
};

pub(super) const NO_ARCHIVE: &str = "nothing is uploaded yet: the controller needs the bucket, every node must support \
     tier.version, and feature levels must not be held";
pub(super) const NO_LEADER: &str = "the partition has no leader";

#[derive(Default)]
pub struct Status {
    /// `None` if the cluster has no bucket.
    pub url: Option<String>,
    pub archive: Option<Uuid>,
    pub is_read_only: bool,
    pub is_paused: bool,
    pub metadata_uploaded_ms: Option<i64>,
    pub checkpoint: Checkpoint,
    pub unknown_directories: Vec<String>,
    /// By node: why it cannot use the bucket.
    pub problems: BTreeMap<NodeId, String>,
    /// By node: why it did not report.
    pub silent_nodes: BTreeMap<NodeId, String>,
    pub partitions: Vec<PartitionStatus>,
}

pub struct PartitionStatus {
    pub topic: Arc<str>,
    pub partition: i32,
    pub leader: Option<NodeId>,
    /// The leader's report, or why there is none.
    pub storage: Result<Storage, String>,
}

/// [`tier::PartitionStatus`], as it travels between nodes.
#[derive(Serialize, Deserialize)]
pub struct Storage {
    pub state: String,
    pub problem: Option<String>,
    pub log_start: i64,
    pub local_start: i64,
    pub uploaded_end: Option<i64>,
    pub high_watermark: i64,
    pub objects: u64,
    pub remote_bytes: u64,
    pub local_bytes: u64,
    pub pending_bytes: u64,
    pub pending_ms: i64,
}

pub(crate) fn state_name(state: TierState) -> &'static str {
    match state {
        TierState::Tiered => "tiered",
        TierState::Backup => "backup",
        TierState::ReadOnly => "read-only",
        TierState::Failing => "failing",
        TierState::Conflict => "conflict",
    }
}

impl From<tier::PartitionStatus> for Storage {
    fn from(status: tier::PartitionStatus) -> Self {
        Self {
            state: state_name(status.state).to_owned(),
            problem: status.problem,
            log_start: status.log_start,
            local_start: status.local_start,
            uploaded_end: status.uploaded_end,
            high_watermark: status.high_watermark,
            objects: status.objects,
            remote_bytes: status.remote_bytes,
            local_bytes: status.local_bytes,
            pending_bytes: status.pending_bytes,
            pending_ms: status.pending_ms,
        }
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct NodeReport {
    problem: Option<String>,
    metadata_uploaded_ms: Option<i64>,
    unknown_directories: Vec<String>,
    partitions: Vec<(Uuid, i32, Storage)>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct PullTierStatus {
    /// Sorted.
    topics: Vec<Uuid>,
}

impl Call for PullTierStatus {
    type Response = NodeReport;
    const ID: CallId = CallId::Plain(90);
    const TIMEOUT: Option<Duration> = Some(Duration::from_secs(3));
    const HAS_LARGE_RESPONSE: bool = true;

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<NodeReport, ServiceError> {
        let status = broker.node().tier().status();

        let mut partitions = Vec::new();
        for partition in status.partitions {
            let Some(topic) = broker.partitions().topic(&partition.topic) else { continue };
            if self.topics.binary_search(&topic.id()).is_ok() {
                partitions.push((topic.id(), partition.partition, Storage::from(partition)));
            }
        }

        Ok(NodeReport {
            problem: status.problem,
            metadata_uploaded_ms: status.metadata_uploaded_ms,
            unknown_directories: status.unknown_directories,
            partitions,
        })
    }
}

async fn pull(broker: &Arc<Broker>, node: NodeId, topics: &[Uuid]) -> Result<NodeReport, ServiceError> {
    if node != broker.node_id && !broker.node().is_alive(node) {
        return Err(ServiceError::new(ErrorCode::NetworkException, "it is down"));
    }
    PullTierStatus { topics: topics.to_vec() }.send(broker, RouteTarget::Node(node)).await
}

/// The size in the bucket of each partition whose leader reports it within `limit`.
pub(crate) async fn remote_sizes(broker: &Arc<Broker>, limit: Duration) -> HashMap<PartitionId, u64> {
    let image = broker.node().metadata();
    let mut sizes = HashMap::new();
    if image.archive.is_none() {
        return sizes;
    }

    let mut topics: Vec<Uuid> = image.topics_by_id.keys().copied().collect();
    topics.sort_unstable();
    let mut pulls = Vec::new();
    for node in image.brokers.keys() {
        pulls.push(timeout(limit, pull(broker, *node, &topics)));
    }

    for report in join_all(pulls).await {
        let Ok(Ok(report)) = report else { continue };
        for (topic, index, storage) in report.partitions {
            if storage.uploaded_end.is_some() {
                sizes.insert(PartitionId::new(topic, index), storage.remote_bytes);
            }
        }
    }
    sizes
}

/// Asks every node for its report, and lists each partition of `topics` as its leader sees it.
pub(crate) async fn gather(broker: &Arc<Broker>, topics: &[Arc<Topic>]) -> Status {
    let image = broker.node().metadata();
    let mut status = Status {
        url: bucket_url(broker),
        archive: image.archive.as_ref().map(|archive| archive.id),
        is_read_only: image.archive.is_some() && !image.owns_archive(),
        is_paused: image.is_archive_paused(),
        ..Status::default()
    };

    let mut ids: Vec<_> = topics.iter().map(|topic| topic.id()).collect();
    ids.sort_unstable();
    let nodes: Vec<_> = image.brokers.keys().copied().collect();
    let pulls: Vec<_> = nodes.iter().map(|node| pull(broker, *node, &ids)).collect();
    let (reports, checkpoint) = tokio::join!(join_all(pulls), checkpoints::pull(broker));
    status.checkpoint = checkpoint;

    let mut reported = HashMap::new();
    for (node, report) in nodes.into_iter().zip(reports) {
        match report {
            Ok(report) => {
                status.metadata_uploaded_ms = status.metadata_uploaded_ms.max(report.metadata_uploaded_ms);
                if broker.node().active_controller() == Some(node) {
                    status.unknown_directories = report.unknown_directories;
                }
                for (topic, index, mut storage) in report.partitions {
                    // An upload that the pause has refused is no failure.
                    if storage.problem.as_ref().is_some_and(|problem| problem.ends_with(tier::PAUSED)) {
                        storage.state = "paused".to_owned();
                    }
                    reported.insert((node, topic, index), storage);
                }
                if let Some(problem) = report.problem {
                    status.problems.insert(node, problem);
                }
            }
            Err(error) => _ = status.silent_nodes.insert(node, format!("no report: {}", error.reason)),
        }
    }

    if status.archive.is_none() {
        status.problems.entry(broker.node_id).or_insert_with(|| NO_ARCHIVE.to_owned());
        return status;
    }

    for topic in topics {
        for partition in 0..topic.partition_count() as i32 {
            let leader = RouteTarget::Leader(&topic.info, partition).node(broker).await.ok();
            let storage = match leader {
                Some(node) => reported
                    .remove(&(node, topic.id(), partition))
                    .ok_or_else(|| format!("its leader, node {node}, did not report it")),
                None => Err(NO_LEADER.to_owned()),
            };
            if storage.is_ok() || is_uploaded(topic) {
                let topic = Arc::clone(topic.name());
                status.partitions.push(PartitionStatus { topic, partition, leader, storage });
            }
        }
    }
    status
}
