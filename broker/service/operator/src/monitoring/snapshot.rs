//! The current status of the whole cluster, assembled from the metadata and the nodes' reports.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    partitions::Topic,
    rpc::{Call, routing::RouteTarget},
    tasks::blocking::run_cancellable,
};
use consumer_groups::assigned::PartitionId;
use futures_util::future::{join_all, join5};
use replication::{Assessment, NodeId, PartitionName, metadata::MetadataImage};
use tokio::time::{Instant, timeout};
use uuid::Uuid;

use super::{
    Monitor,
    calls::{PullBounds, PullReport, ask_all, versions},
    history::Traffic,
    report::{self, Bounds, Report},
};
use crate::tier::status::remote_sizes;

/// Requests share a snapshot for this long, so its cost does not grow with the number of open consoles.
const MAX_AGE: Duration = Duration::from_secs(1);
/// The cost of a snapshot grows with the number of partitions. So does its lifetime, while the cluster is healthy.
const AGE_PER_PARTITION: Duration = Duration::from_micros(1500);
const MAX_HEALTHY_AGE: Duration = Duration::from_secs(20);
const LOCAL_TIMEOUT: Duration = Duration::from_secs(3);
const REMOTE_SIZES_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct Snapshot {
    taken: Instant,
    /// A counter that changes whenever a partition's leader or ISR may have.
    leaders_version: u64,
    pub(crate) image: Arc<MetadataImage>,
    pub(crate) assessment: Assessment,
    /// The reports of the nodes that responded.
    pub(crate) reports: BTreeMap<NodeId, Report>,
    /// Without an entry, or with `None`, any lag in a node's report may be an upper bound.
    pub(crate) bounds: BTreeMap<NodeId, Option<Bounds>>,
    pub(crate) versions: BTreeMap<NodeId, String>,
    /// Sorted by name.
    pub(crate) topics: Vec<Arc<TopicStatus>>,
}

impl Snapshot {
    /// Whether this snapshot may answer a request that arrived at `arrived`.
    fn is_fresh(&self, broker: &Broker, arrived: Instant) -> bool {
        if self.taken >= arrived {
            return true;
        }
        arrived - self.taken < self.max_age(broker) && Arc::ptr_eq(&self.image, &broker.node().metadata())
    }

    fn max_age(&self, broker: &Broker) -> Duration {
        let brokers = &self.image.brokers;
        let is_steady = self.assessment.is_healthy()
            && self.leaders_version == broker.node().leaders_version()
            && brokers.keys().all(|node| self.reports.contains_key(node) && broker.node().is_alive(*node));

        let partitions = self.topics.iter().map(|topic| topic.partitions.len() as u32).sum::<u32>();
        (AGE_PER_PARTITION * partitions).clamp(MAX_AGE, if is_steady { MAX_HEALTHY_AGE } else { MAX_AGE })
    }
}

pub struct TopicStatus {
    pub topic: Arc<Topic>,
    pub traffic: Traffic,
    pub partitions: Vec<PartitionStatus>,
}

#[derive(Default)]
pub struct PartitionStatus {
    pub leader: Option<NodeId>,
    pub replicas: Vec<ReplicaStatus>,
    /// From the log start offset to the high watermark. `None` if the leader does not report.
    pub offsets: Option<Range<i64>>,
    /// The size in the bucket. `None` if the partition does not use one, or its leader does not report.
    pub remote_bytes: Option<u64>,
    pub is_offline: bool,
    pub is_under_replicated: bool,
    /// How many more replicas may fail before `acks=all` writes stop. Negative if they have stopped.
    pub spare_replicas: i32,
}

impl PartitionStatus {
    /// The size of the largest replica that reports.
    pub fn bytes(&self) -> Option<u64> {
        self.replicas.iter().filter_map(|replica| replica.bytes).max()
    }
}

pub struct ReplicaStatus {
    pub node: NodeId,
    pub is_in_sync: bool,
    /// Whether a reassignment adds or removes this replica.
    pub is_adding: bool,
    pub is_removing: bool,
    pub bytes: Option<u64>,
}

/// Returns the cached snapshot if it is fresh, or else takes one. Concurrent requests wait for the same snapshot.
pub(crate) async fn current(broker: &Arc<Broker>) -> Result<Arc<Snapshot>, ServiceError> {
    let arrived = Instant::now();
    let mut cached = broker.state::<Monitor>().snapshot.lock().await;
    if let Some(snapshot) = cached.as_ref()
        && snapshot.is_fresh(broker, arrived)
    {
        return Ok(Arc::clone(snapshot));
    }

    let remote = broker.live_peers().into_iter().map(|node| async move {
        Some((node, PullReport.send(broker, RouteTarget::Node(node)).await.ok()?))
    });
    let local = timeout(LOCAL_TIMEOUT, report::local(broker));
    let in_bucket = remote_sizes(broker, REMOTE_SIZES_TIMEOUT);
    let (local, remote, bounds, versions, in_bucket) =
        join5(local, join_all(remote), ask_all(broker, PullBounds), versions(broker), in_bucket).await;

    let local = local.ok().flatten().map(|report| (broker.node_id, report));
    let reports = remote.into_iter().flatten().chain(local).collect();
    let shared = Arc::clone(broker);
    let snapshot =
        run_cancellable(move || assemble(&shared, reports, bounds.by_node, versions, &in_bucket)).await;
    let snapshot = Arc::new(snapshot.ok_or(ErrorCode::BrokerNotAvailable)?);
    Ok(Arc::clone(cached.insert(snapshot)))
}

fn assemble(
    broker: &Broker,
    mut reports: BTreeMap<NodeId, Report>,
    bounds: BTreeMap<NodeId, Option<Bounds>>,
    versions: BTreeMap<NodeId, String>,
    in_bucket: &HashMap<PartitionId, u64>,
) -> Snapshot {
    let leaders_version = broker.node().leaders_version();
    let image = broker.node().metadata();
    let assessment = broker.node().assess();
    let offline: HashSet<PartitionName> = assessment.offline.iter().cloned().collect();
    let under_replicated: HashSet<PartitionName> = assessment.under_replicated.iter().cloned().collect();

    let mut traffic: HashMap<Uuid, Traffic> = HashMap::new();
    for (topic, rates) in reports.values().flat_map(|report| &report.traffic) {
        *traffic.entry(*topic).or_default() += *rates;
    }

    let mut topics = broker.partitions().topics();
    topics.sort_unstable_by(|a, b| a.name().cmp(b.name()));
    let topics = topics.into_iter().map(|topic| {
        let mut partitions = Vec::with_capacity(topic.info.partitions.len());
        for index in 0..topic.partition_count() as i32 {
            let name = (Arc::clone(topic.name()), index);
            partitions.push(PartitionStatus {
                remote_bytes: in_bucket.get(&PartitionId::new(topic.id(), index)).copied(),
                is_offline: offline.contains(&name),
                is_under_replicated: under_replicated.contains(&name),
                ..placement(broker, &topic, index, &assessment.down_nodes)
            });
        }
        add_reported_replicas(topic.id(), &mut partitions, &mut reports);

        let traffic = traffic.get(&topic.id()).copied().unwrap_or_default();
        Arc::new(TopicStatus { topic, traffic, partitions })
    });

    Snapshot {
        topics: topics.collect(),
        taken: Instant::now(),
        leaders_version,
        image,
        assessment,
        reports,
        bounds,
        versions,
    }
}

/// Moves the sizes and offsets of a topic's replicas from the nodes' reports into `partitions`.
fn add_reported_replicas(
    topic: Uuid,
    partitions: &mut [PartitionStatus],
    reports: &mut BTreeMap<NodeId, Report>,
) {
    for (node, report) in reports {
        for reported in report.replicas.remove(&topic).unwrap_or_default() {
            let Some(partition) = partitions.get_mut(reported.partition as usize) else { continue };
            if let Some(replica) = partition.replicas.iter_mut().find(|replica| replica.node == *node) {
                replica.bytes = Some(reported.bytes);
            }
            if partition.leader == Some(*node) {
                partition.offsets = reported.offsets;
            }
        }
    }
}

/// A partition's leader and replicas, without what the nodes report.
fn placement(broker: &Broker, topic: &Topic, index: i32, down: &[NodeId]) -> PartitionStatus {
    let leader = broker.node().leader(&topic.info, index).filter(|leader| !down.contains(&leader.node));
    let (adding, removing) = topic.info.moving(index);
    let replicas: Vec<_> = topic.info.partitions[index as usize]
        .iter()
        .map(|node| ReplicaStatus {
            node: *node,
            is_in_sync: leader.as_ref().is_some_and(|leader| leader.in_sync.contains(node))
                && !down.contains(node),
            is_adding: adding.contains(node),
            is_removing: removing.contains(node),
            bytes: None,
        })
        .collect();

    let in_sync = replicas.iter().filter(|replica| replica.is_in_sync).count();
    PartitionStatus {
        leader: leader.map(|leader| leader.node),
        spare_replicas: in_sync as i32 - topic.required_in_sync(index).needed as i32,
        replicas,
        ..PartitionStatus::default()
    }
}
