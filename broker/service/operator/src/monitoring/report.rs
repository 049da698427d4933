//! What only one node knows: its disk, its replicas, its traffic and the groups that it coordinates.
//!
//! A report holds about 15,000 groups, those with the largest lag first.

use std::{cmp::Reverse, collections::HashMap, ops::Range, path::Path, sync::Arc};

use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    groups::Groups,
    lock,
    tasks::blocking::run_cancellable,
};
use consumer_groups::request::{ListGroups, ListedGroup, Request, Response};
use replication::NodeId;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Latest, Monitor, history::Traffic};

/// The approximate size up to which a report lists groups, those with the largest lag first.
const MAX_GROUP_BYTES: usize = 2 << 20;

#[derive(Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) disk: Option<Disk>,
    pub(crate) replicas: HashMap<Uuid, Vec<Replica>>,
    pub(crate) traffic: Vec<(Uuid, Traffic)>,
    pub(crate) groups: Vec<Group>,
    /// Whether `groups` is incomplete, because there are too many or a coordinator is loading.
    pub(crate) omits_groups: bool,
    /// The node IDs of the metadata voters, if this node is the controller.
    pub(crate) voters: Option<Vec<NodeId>>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Disk {
    pub total_bytes: u64,
    pub free_bytes: u64,
}

impl Disk {
    /// The file system that holds `dir`.
    pub(super) fn of(dir: &Path) -> Option<Self> {
        let stats = rustix::fs::statvfs(dir).ok()?;
        Some(Self {
            total_bytes: stats.f_blocks.saturating_mul(stats.f_frsize),
            free_bytes: stats.f_bavail.saturating_mul(stats.f_frsize),
        })
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Replica {
    pub(crate) partition: i32,
    pub(crate) bytes: u64,
    /// From the log start offset to the high watermark, if the replica is the leader.
    pub(crate) offsets: Option<Range<i64>>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Group {
    pub(crate) id: String,
    pub(crate) kind: String,
    pub(crate) state: String,
    pub(crate) members: usize,
    pub(crate) lags: Vec<TopicLag>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct TopicLag {
    pub(crate) topic: Uuid,
    pub(crate) lag: i64,
    pub(crate) behind_ms: i64,
    /// Whether `lag` omits a partition that is offline, or has records but no committed offset.
    pub(crate) is_partial: bool,
}

/// By group, the topics whose `TopicLag::lag` is an upper bound. The report of 0.3.0 has no field for that.
pub(crate) type Bounds = HashMap<String, Vec<Uuid>>;

/// This node's bounds, or `None` if they are too many.
pub(super) fn bounds(broker: &Broker) -> Option<Bounds> {
    let bounds = Arc::clone(&lock(&broker.state::<Monitor>().latest).bounds);
    let bytes: usize = bounds.iter().map(|(group, topics)| group.len() + size_of_val(&topics[..])).sum();
    (bytes <= MAX_GROUP_BYTES).then(|| Arc::unwrap_or_clone(bounds))
}

/// Builds this node's report. Returns `None` if the broker is shutting down.
pub(super) async fn local(broker: &Arc<Broker>) -> Option<Report> {
    let request = Request::ListGroups(ListGroups::default());
    let mut listed = Vec::new();
    let mut is_complete = true;
    for response in broker.state::<Groups>().submit_to_all(broker, request).await {
        match response {
            Ok(Response::ListGroups(groups)) => listed.extend(groups),
            _ => is_complete = false,
        }
    }

    let broker = Arc::clone(broker);
    run_cancellable(move || collect(&broker, &listed, is_complete)).await
}

fn collect(broker: &Broker, listed: &[ListedGroup], is_complete: bool) -> Report {
    let latest = lock(&broker.state::<Monitor>().latest).clone();

    let mut replicas: HashMap<Uuid, Vec<Replica>> = HashMap::new();
    for (topic, partition, replica) in broker.node().partitions() {
        let offsets = replica.offsets().ok().map(|offsets| offsets.log_start..offsets.high_watermark);
        replicas.entry(topic.id).or_default().push(Replica { partition, bytes: replica.size(), offsets });
    }

    let groups = most_lagging_groups(broker, listed, &latest);

    // A query of a stalled disk could block forever.
    let is_stalled = broker.node().disk_stall().is_some();
    let disk = if is_stalled { None } else { Disk::of(&broker.config().data_dir) };

    let voters = broker.node().quorum().map(|quorum| {
        quorum.replicas.iter().filter(|replica| replica.votes).map(|replica| replica.node).collect()
    });
    Report {
        disk,
        replicas,
        traffic: latest.traffic.to_vec(),
        omits_groups: !is_complete || groups.len() < listed.len(),
        groups,
        voters,
    }
}

/// The groups by descending lag, as many as fit into `MAX_GROUP_BYTES`.
fn most_lagging_groups(broker: &Broker, listed: &[ListedGroup], latest: &Latest) -> Vec<Group> {
    let members: HashMap<_, _> = broker.state::<Groups>().members(broker).into_iter().collect();
    let lags = |group: &ListedGroup| latest.lags.get(&group.group_id).map_or(&[][..], Vec::as_slice);

    let mut sorted: Vec<_> = listed.iter().collect();
    sorted.sort_by_cached_key(|group| {
        Reverse(lags(group).iter().map(|topic| topic.lag).fold(0, i64::saturating_add))
    });

    let mut groups = Vec::new();
    let mut bytes = 0;
    for group in sorted {
        bytes += size_of::<Group>() + group.group_id.len() + size_of_val(lags(group));
        if bytes > MAX_GROUP_BYTES {
            break;
        }
        groups.push(Group {
            id: group.group_id.to_string(),
            kind: group.kind.into(),
            state: group.state.name().into(),
            members: members.get(&group.group_id).copied().unwrap_or(0),
            lags: lags(group).to_vec(),
        });
    }
    groups
}
