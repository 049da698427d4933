//! The status that the admin port reports. It names topics and groups regardless of ACLs.

use std::{collections::HashSet, sync::Arc, time::Duration};

pub use alluvium_service_core::health::{CONTROLLER_CHECK, MAX_LISTED};
use alluvium_service_core::{
    access::trail,
    broker::{Broker, BrokerInternals},
    configs::topic_settings,
    groups::Groups,
    health::{self, Check},
};
use consumer_groups::request::Rebalance;
use log_store::{
    disk::RealDisk,
    recovery::{self, UNCLAIMED},
};
use replication::{
    Assessment, Event, Node, NodeId, PartitionName,
    metadata::{STANDARD_REPLICATION_FACTOR, TopicInfo},
};
use tokio::time::timeout;

use crate::monitoring::Monitor;

const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(1);
/// The most partitions that a health check lists.
const MAX_NAMED_PARTITIONS: usize = 100;
const NO_LEADER: &str = "no replica leads";

pub struct HealthCheck {
    pub name: &'static str,
    pub ok: bool,
    pub reason: String,
}

/// The identity of the admin port, which is protected by the network instead of by ACLs.
#[derive(Clone)]
pub struct Operator(Arc<Broker>);

impl Operator {
    /// Only startup code holds the broker's `node`, so a front end cannot create this identity.
    ///
    /// # Panics
    /// If `node` is not the broker's node.
    pub fn new(broker: &Arc<Broker>, node: &Arc<Node>) -> Self {
        assert!(Arc::ptr_eq(broker.node(), node), "the node belongs to another broker");
        Self(Arc::clone(broker))
    }

    pub fn broker(&self) -> &Broker {
        &self.0
    }

    /// Samples this node's statistics for the console until the broker stops. `http_url` is where browsers reach this
    /// node. Run it on a thread that serves no clients.
    pub fn monitor(&self, http_url: Option<String>) -> impl Future<Output = ()> + use<> {
        if let Some(url) = http_url {
            self.0.state::<Monitor>().http_url.get_or_init(|| url);
        }
        let broker = Arc::downgrade(&self.0);
        replication::supervise("monitoring", move || crate::monitoring::sampler::run(broker.clone()))
    }

    /// Renders all metrics in Prometheus text format.
    pub async fn metrics(&self) -> String {
        crate::monitoring::scrape::render(&self.0).await
    }

    /// If the disk is stalled, returns how long it has gone without completing a write.
    pub fn disk_stall(&self) -> Option<Duration> {
        self.0.node().disk_stall()
    }

    /// This broker's recent leader changes and replica moves.
    pub fn events(&self) -> Vec<Event> {
        self.0.node().events()
    }

    /// The recent changes that this broker has recorded in the audit trail.
    pub fn changes(&self) -> Vec<trail::Entry> {
        trail::local(&self.0)
    }

    /// Recent rebalances of the groups that this broker coordinates, with their group IDs.
    pub fn rebalances(&self) -> Vec<(Arc<str>, Rebalance)> {
        self.0.state::<Groups>().rebalances(&self.0, i64::MIN..i64::MAX)
    }

    /// Counts this broker's partitions that have an out-of-sync replica, or a reassignment that is not paused.
    pub fn out_of_sync_partitions(&self) -> usize {
        let broker = &*self.0;
        not_in_sync(broker, |topic, index, in_sync| {
            if broker.node().metadata().moves_are_paused() {
                // A replica that a paused move is adding cannot catch up, so it counts as in sync.
                let (adding, _) = topic.moving(index);
                in_sync.len() + adding.len() >= topic_settings::replicas(topic, index)
            } else {
                in_sync.len() >= topic_settings::replicas(topic, index) && !topic.is_moving(index)
            }
        })
    }

    /// Why this broker rejects all writes, if a restored cluster has superseded its own.
    pub fn supersession(&self) -> Option<&'static str> {
        self.0.node().tier().is_superseded().then_some(replication::tier::SUPERSEDED)
    }

    /// Counts this broker's replicas that are out of sync, except those that a planned move is adding.
    pub fn lagging_replicas(&self) -> usize {
        self.0.node().lagging_replicas()
    }

    /// Checks that this broker holds the data of all its partitions, by asking the controller and the leaders.
    ///
    /// # Errors
    /// What the broker is waiting for.
    pub async fn confirm_caught_up(&self) -> Result<(), String> {
        let node = &self.0.node();
        if !matches!(timeout(CONTROLLER_TIMEOUT, node.confirmed_metadata()).await, Ok(Ok(_))) {
            return Err("this broker's metadata is not in sync with a controller".to_owned());
        }

        let behind = match node.lagging_replicas() {
            0 => node.replicas_behind_leaders().await,
            lagging => lagging,
        };
        if behind == 0 { Ok(()) } else { Err(format!("{behind} replicas of this broker are not in sync")) }
    }

    /// Runs this broker's health checks. The checks named `cluster`, `metadata` and `unclaimed` (files whose partition is
    /// not in the metadata) are included only if they fail.
    pub async fn health_checks(&self) -> Vec<HealthCheck> {
        let broker = &*self.0;
        let assessment = health::assess_lasting(broker).await;

        let mut checks = vec![partitions(broker, &assessment)];
        checks.extend(unclaimed(broker));
        checks.extend(cluster(broker, &assessment));
        if let Some(error) = broker.node().metadata_failure() {
            checks.push(check("metadata", false, &error.to_string()));
        }
        checks.push(disk(broker));
        checks
    }
}

/// Counts this broker's partitions whose ISR fails `is_enough`, or that are still to get more replicas. While there are
/// any, it is unsafe to stop another broker. Other single-replica partitions are ignored, because they have no follower
/// to wait for.
fn not_in_sync(broker: &Broker, is_enough: impl Fn(&TopicInfo, i32, &[NodeId]) -> bool) -> usize {
    let partitions = broker.node().partitions();
    let image = broker.node().metadata();
    let can_grow = image.brokers.len() >= STANDARD_REPLICATION_FACTOR && !image.moves_are_paused();

    let behind = partitions.iter().filter(|(topic, index, _)| {
        let replicas = topic_settings::replicas(topic, *index);
        if can_grow && replicas < broker.node().full_replication(&image, topic, *index) {
            return true;
        }

        let in_sync = broker.node().leader(topic, *index).map(|leader| leader.in_sync).unwrap_or_default();
        (replicas > 1 || topic.is_moving(*index)) && !is_enough(topic, *index, &in_sync)
    });
    behind.count()
}

/// Builds the health check for partitions. It lists each partition that is offline or in which a read found corruption.
fn partitions(broker: &Broker, assessment: &Assessment) -> HealthCheck {
    let offline = partition_problems(broker, assessment);
    if offline.is_empty() {
        return match assessment.offline.len() {
            0 => check("partitions", true, "all partitions are served"),
            count => check("partitions", false, &format!("{count} partitions of the cluster are offline")),
        };
    }

    let (named, rest) = offline.split_at(offline.len().min(MAX_NAMED_PARTITIONS));
    let more = if rest.is_empty() { String::new() } else { format!("; and {} more", rest.len()) };
    let remedy = match broker.node().metadata().brokers.len() {
        0 | 1 => recovery::doctor(&broker.config().data_dir),
        _ if offline.iter().all(|problem| problem.ends_with(NO_LEADER)) => {
            "An election takes about a second. If this lasts, start the brokers that are down; `alluvium cluster recover` \
             continues without them"
                .to_owned()
        }
        _ => "The cluster replaces a corrupt replica automatically if a majority of the others is in sync; `alluvium \
         doctor` repairs a sole replica, and `alluvium cluster recover` continues without a majority".to_owned(),
    };
    check("partitions", false, &format!("{}{more}. {remedy}", named.join("; ")))
}

/// Describes each of this broker's partitions that is offline or corrupt.
fn partition_problems(broker: &Broker, assessment: &Assessment) -> Vec<String> {
    let leaderless: HashSet<&PartitionName> = assessment.offline.iter().collect();

    let mut problems = Vec::new();
    for (topic, index, partition) in broker.node().partitions() {
        let reason = match partition.offsets() {
            Err(_) if partition.has_remote_leader() => {
                let is_offline = leaderless.contains(&(Arc::clone(&topic.name), index));
                if is_offline && broker.node().leader(&topic, index).is_none() {
                    Some(NO_LEADER.to_owned())
                } else {
                    partition.corruption()
                }
            }
            Err(error) => Some(error.to_string()),
            Ok(_) => partition.corruption(),
        };
        if let Some(reason) = reason {
            problems.push(format!("{}-{index}: {reason}", topic.name));
        }
    }
    problems
}

/// Builds the health check for the cluster, if it fails.
fn cluster(broker: &Broker, assessment: &Assessment) -> Option<HealthCheck> {
    let mut failures: Vec<_> =
        health::checks(assessment, |_| true).iter().filter_map(Check::failure).collect();
    if broker.node().has_stale_view() {
        failures.push("this broker is cut off from the others, and its metadata may be stale".to_owned());
    }
    (!failures.is_empty()).then(|| check("cluster", false, &failures.join("; ")))
}

/// Builds the health check for the data disk, which fails if it is stalled or full.
fn disk(broker: &Broker) -> HealthCheck {
    // Check for a stall first, because querying a stalled disk for free space could block forever.
    if let Some(stall) = broker.node().disk_stall() {
        let cause = match broker.node().wal_growth_error() {
            Some(error) => format!("the write-ahead log cannot grow ({error})"),
            None => "it is stalled".to_owned(),
        };
        return check("disk", false, &format!("{cause}: no write has completed for {stall:?}"));
    }

    let space = match broker.node().disk_space() {
        Ok(space) => space,
        Err(error) => return check("disk", false, &format!("failed to read the free space: {error}")),
    };
    let rejected = if space.full { "; produce requests are rejected" } else { "" };
    let reason =
        format!("{} bytes are free, {} of them reserved{rejected}", space.free_bytes, space.reserve_bytes);
    check("disk", !space.full, &reason)
}

/// Builds the health check for unclaimed files. Recovery sets files aside as unclaimed when their partition is not in
/// the metadata.
fn unclaimed(broker: &Broker) -> Option<HealthCheck> {
    let names = recovery::unclaimed(&RealDisk, &broker.config().data_dir);
    if names.is_empty() {
        return None;
    }

    let dir = broker.config().data_dir.join(UNCLAIMED);
    let reason = format!(
        "{} holds {}, which no replica serves and which may hold acknowledged records: move them out of the data \
         directory, or restore the metadata that referred to them",
        dir.display(),
        names.join(", ")
    );
    Some(check("unclaimed", false, &reason))
}

fn check(name: &'static str, ok: bool, reason: &str) -> HealthCheck {
    HealthCheck { name, ok, reason: reason.to_owned() }
}
