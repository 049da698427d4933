//! Applies retention to a node's partitions. Advancing a log start offset (a trim) needs a quorum, and a partition may
//! lack a quorum for days. All partitions are therefore processed concurrently.

use std::{
    collections::{BTreeMap, HashSet},
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use log_store::ReplicaId;

use crate::{
    Partition, ReplicationError,
    context::NodeContext,
    lock,
    membership::Membership,
    metadata::features::RETENTION,
    partition::{Expired, reclaim::Awaited, replicas::log_config},
    tasks,
};

/// Retention is suspended while the local clock differs from the cluster's median by more than this.
const MAX_CLOCK_SKEW_MS: i64 = 3_600_000;
/// Each retention pass logs at most this many partitions individually, and summarizes the rest in one line.
const LOGGED_PARTITIONS: usize = 20;
/// In a cluster, a change of the log start offset (a trim) must be committed. A retention pass waits this long for its
/// trims. Unfinished trims continue in the background.
const TRIM_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause between the steps of [`Partition::reclaim`], and how many a replica gets before it is left to the next
/// retention check.
const RECLAIM_INTERVAL: Duration = Duration::from_millis(250);
const RECLAIM_STEPS: u32 = 240;

/// The replicas that are still advancing their log start offset. Later retention passes skip them.
type Trimming = Arc<Mutex<HashSet<ReplicaId>>>;

/// A guard that removes a replica from `Trimming` when dropped.
struct Claim(Trimming, ReplicaId);

impl Drop for Claim {
    fn drop(&mut self) {
        lock(&self.0).remove(&self.1);
    }
}

/// Deletes expired segments and producer state.
pub(crate) struct Retention {
    context: Arc<NodeContext>,
    membership: Arc<Membership>,
    trimming: Trimming,
}

impl Retention {
    pub(crate) fn new(context: &Arc<NodeContext>, membership: &Arc<Membership>) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            membership: Arc::clone(membership),
            trimming: Default::default(),
        })
    }

    /// Applies `retention.ms` and `retention.bytes` to every partition, and forgets idle producers. A timer calls this.
    pub(crate) async fn retention(&self, now_ms: i64, producer_expiration_ms: i64) {
        self.run(now_ms, false, |partition| {
            partition.expire_producers(now_ms - producer_expiration_ms);
            true
        })
        .await;
    }

    /// Asks the leaders of this node's followers for their log start offsets; see [`Partition::follow_log_start`].
    pub(crate) async fn follow_log_starts(&self) {
        let mut followers = self.context.partitions();
        followers.retain(|(_, _, it)| !it.is_internal() && it.is_waiting() && it.size() > 0);
        let partitions = Vec::from_iter(followers.iter().map(|(topic, index, _)| (&**topic, *index)));
        // In this order, a trim between the two requests cannot look like a release.
        let local = match self.context.metadata().archive {
            Some(_) => self.membership.local_offsets_at_leaders(&partitions).await,
            None => vec![None; partitions.len()],
        };
        let offsets = self.membership.offsets_at_leaders(&partitions).await;
        for (((_, _, follower), offsets), local) in followers.iter().zip(offsets).zip(local) {
            if let Some(offsets) = offsets {
                follower.follow_log_start(offsets.start, local.map_or(0, |it| it.start));
            }
        }
    }

    /// Applies retention to the partitions for which `visit` returns true. See [`Partition::retain`] for `is_urgent`.
    pub(crate) async fn run(&self, now_ms: i64, is_urgent: bool, visit: impl Fn(&Partition) -> bool) {
        let behind_ms = self.membership.behind_ms();
        if behind_ms.abs() > MAX_CLOCK_SKEW_MS {
            let hours = behind_ms as f64 / 3_600_000.0;
            tracing::warn!(
                "retention is suspended: this node's clock is {hours:.1} h behind the other nodes' clocks"
            );
            return;
        }
        let defaults = self.context.replicas.log_defaults(&self.context.metadata());
        let trims = FuturesUnordered::new();
        for (topic, _, partition) in self.context.partitions() {
            if !visit(&partition) || !lock(&self.trimming).insert(partition.replica()) {
                continue;
            }
            let claim = Claim(Arc::clone(&self.trimming), partition.replica());
            let config = log_config(&topic, &defaults);
            trims.push(async move {
                let expired = partition.retain(&config, now_ms, is_urgent).await;
                drop(claim);
                (partition, expired)
            });
        }
        let run = tasks::spawn(log_results(trims));
        // a panic was logged where it happened
        match self.context.peer_transport {
            Some(_) => drop(tokio::time::timeout(TRIM_TIMEOUT, run).await),
            None => drop(run.await),
        }
    }
}

/// Frees the space of trimmed records within segments, until the node is dropped. It copies one segment at a time.
pub(crate) async fn reclaim_space(context: Weak<NodeContext>) {
    let Some(added) = context.upgrade().map(|it| Arc::clone(&it.space.backlog.added)) else { return };
    let mut steps_left = BTreeMap::new();
    loop {
        if steps_left.is_empty() {
            // The timeout lets the loop end with its node.
            let _ = tokio::time::timeout(RECLAIM_INTERVAL * RECLAIM_STEPS, added.notified()).await;
        }
        tokio::time::sleep(RECLAIM_INTERVAL).await;
        let Some(new) = context.upgrade().map(|it| it.space.backlog.take()) else { return };
        steps_left.extend(new.into_iter().map(|replica| (replica, RECLAIM_STEPS)));
        let is_enabled = context.upgrade().is_some_and(|it| it.metadata().features.level(RETENTION) > 0);
        let mut lacks_checkpoint = false;
        for (replica, left) in std::mem::take(&mut steps_left) {
            let Some(partition) = context.upgrade().and_then(|it| it.replicas.by_replica(replica)) else {
                continue;
            };
            // The level is raised just after the first trim that needs it.
            let awaited = if is_enabled { partition.reclaim().await } else { Some(Awaited::Purge) };
            let Some(awaited) = awaited else { continue };
            // Checkpoints are expensive, and do not help while the end of the segment is uncommitted.
            lacks_checkpoint |=
                awaited == Awaited::Checkpoint && (RECLAIM_STEPS - left < 8 || left.is_multiple_of(8));
            steps_left.extend((left > 0).then(|| (replica, left - 1)));
        }
        if lacks_checkpoint && let Some(flusher) = context.upgrade().map(|it| Arc::clone(&it.flusher)) {
            // A panic was logged where it happened.
            let _ = tasks::spawn_blocking(move || flusher.cover()).await;
        }
    }
}

async fn log_results(
    mut trims: FuturesUnordered<
        impl Future<Output = (Arc<Partition>, Result<Option<Expired>, ReplicationError>)>,
    >,
) {
    let (mut partitions, mut segments, mut bytes) = (0, 0, 0);
    while let Some((partition, expired)) = trims.next().await {
        match expired {
            Ok(None) => {}
            Ok(Some(expired)) if partitions < LOGGED_PARTITIONS => {
                partitions += 1;
                let Expired { segments, bytes, log_start, reason } = expired;
                tracing::info!(
                    ?partition,
                    segments,
                    bytes,
                    log_start,
                    reason,
                    "retention removed old records"
                );
            }
            Ok(Some(expired)) => {
                partitions += 1;
                segments += expired.segments;
                bytes += expired.bytes;
            }
            Err(error) => tracing::debug!(%error, ?partition, "retention failed; will retry"),
        }
    }
    if partitions > LOGGED_PARTITIONS {
        let partitions = partitions - LOGGED_PARTITIONS;
        tracing::info!(partitions, segments, bytes, "retention removed old records of more partitions");
    }
}
