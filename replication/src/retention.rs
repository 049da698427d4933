//! Applies retention to a node's partitions. Advancing a log start offset (a trim) needs a quorum, and a partition may
//! lack a quorum for days. All partitions are therefore processed concurrently.

use std::{
    collections::{BTreeMap, HashSet},
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use log_store::ReplicaId;

use uuid::Uuid;

use crate::{
    Partition, ReplicationError,
    context::NodeContext,
    lock,
    membership::Membership,
    partition::{Expired, reclaim::Awaited},
    replicas::log_config,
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
/// A replica that awaits a checkpoint asks for one in each of this many first steps, and then once in as many.
const CHECKPOINT_STEPS: u32 = 8;

/// The replicas that are still advancing their log start offset. Later retention passes skip them.
type Trimming = Arc<Mutex<HashSet<ReplicaId>>>;

/// A guard that removes a replica from `Trimming` when dropped.
struct Claim {
    trimming: Trimming,
    replica: ReplicaId,
}

impl Drop for Claim {
    fn drop(&mut self) {
        lock(&self.trimming).remove(&self.replica);
    }
}

/// Deletes expired segments and producer state.
pub(crate) struct Retention {
    context: Arc<NodeContext>,
    membership: Arc<Membership>,
    trimming: Trimming,
    /// The topics that wait for readers, besides those whose settings say so.
    awaited: Mutex<HashSet<Uuid>>,
}

impl Retention {
    pub(crate) fn new(context: &Arc<NodeContext>, membership: &Arc<Membership>) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            membership: Arc::clone(membership),
            trimming: Default::default(),
            awaited: Default::default(),
        })
    }

    pub(crate) fn set_awaited(&self, topics: HashSet<Uuid>) {
        *lock(&self.awaited) = topics;
    }

    /// Applies `retention.ms` and `retention.bytes` to every partition, and forgets idle producers. A timer calls this.
    pub(crate) async fn retention(&self, now_ms: i64, producer_expiration_ms: i64) {
        let is_urgent = false;
        self.run(now_ms, is_urgent, |partition| {
            partition.expire_producers(now_ms - producer_expiration_ms);
            true
        })
        .await;
    }

    /// Asks the leaders of this node's followers for their log start offsets; see [`Partition::follow_log_start`].
    pub(crate) async fn follow_log_starts(&self) {
        let mut followers = self.context.partitions();
        followers
            .retain(|(_, _, replica)| !replica.is_internal() && replica.is_waiting() && replica.size() > 0);
        let partitions: Vec<_> = followers.iter().map(|(topic, index, _)| (&**topic, *index)).collect();

        // In this order, a trim between the two requests cannot look like a release.
        let local_offsets = match self.context.metadata().archive {
            Some(_) => self.membership.local_offsets_at_leaders(&partitions).await,
            None => vec![None; partitions.len()],
        };
        let offsets = self.membership.offsets_at_leaders(&partitions).await;

        for (((_, _, follower), offsets), local) in followers.iter().zip(offsets).zip(local_offsets) {
            let Some(offsets) = offsets else { continue };
            let local_start = local.map_or(0, |local| local.start);
            follower.follow_log_start(offsets.start, local_start);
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
            if !visit(&partition) {
                continue;
            }
            let Some(claim) = self.claim(partition.replica()) else { continue };

            let config = log_config(&topic, &defaults);
            let is_awaited = config.waits_for_groups() || lock(&self.awaited).contains(&topic.id);
            trims.push(async move {
                let expired = partition.retain(&config, is_awaited, now_ms, is_urgent).await;
                drop(claim);
                (partition, expired)
            });
        }

        // The results are dropped: a panic was logged where it happened.
        let pass = tasks::spawn(log_results(trims));
        if self.context.peer_transport.is_some() {
            let _ = tokio::time::timeout(TRIM_TIMEOUT, pass).await;
        } else {
            let _ = pass.await;
        }
    }

    /// `None` if an earlier pass is still trimming the replica.
    fn claim(&self, replica: ReplicaId) -> Option<Claim> {
        let is_free = lock(&self.trimming).insert(replica);
        is_free.then(|| Claim { trimming: Arc::clone(&self.trimming), replica })
    }
}

/// Frees the space of trimmed records within segments, until the node is dropped. It copies one segment at a time.
pub(crate) async fn reclaim_space(context: Weak<NodeContext>) {
    let Some(added) = context.upgrade().map(|context| Arc::clone(&context.space.reclaim_queue.added)) else {
        return;
    };
    let mut steps_left = BTreeMap::new();
    loop {
        if steps_left.is_empty() {
            // The timeout lets the loop end with its node.
            let _ = tokio::time::timeout(RECLAIM_INTERVAL * RECLAIM_STEPS, added.notified()).await;
        }
        tokio::time::sleep(RECLAIM_INTERVAL).await;

        let Some(queued) = context.upgrade().map(|context| context.space.reclaim_queue.take()) else {
            return;
        };
        steps_left.extend(queued.into_iter().map(|replica| (replica, RECLAIM_STEPS)));

        let mut needs_checkpoint = false;
        for (replica, left) in std::mem::take(&mut steps_left) {
            let Some(partition) = context.upgrade().and_then(|context| context.replicas.by_replica(replica))
            else {
                continue;
            };
            let Some(awaited) = partition.reclaim().await else { continue };

            // Checkpoints are expensive, and do not help while the end of the segment is uncommitted.
            let may_ask = RECLAIM_STEPS - left < CHECKPOINT_STEPS || left.is_multiple_of(CHECKPOINT_STEPS);
            if awaited == Awaited::Checkpoint && may_ask {
                needs_checkpoint = true;
            }
            if left > 0 {
                steps_left.insert(replica, left - 1);
            }
        }

        if needs_checkpoint
            && let Some(flusher) = context.upgrade().map(|context| Arc::clone(&context.flusher))
        {
            // A panic was logged where it happened.
            let _ = tasks::spawn_blocking(move || flusher.cover()).await;
        }
    }
}

/// Drives the trims to their end, and logs what they have removed.
async fn log_results(
    mut trims: FuturesUnordered<
        impl Future<Output = (Arc<Partition>, Result<Option<Expired>, ReplicationError>)>,
    >,
) {
    let mut trimmed_partitions = 0;
    let mut unlogged_segments = 0;
    let mut unlogged_bytes = 0;
    while let Some((partition, result)) = trims.next().await {
        let Expired { segments, bytes, log_start, reason } = match result {
            Ok(Some(expired)) => expired,
            Ok(None) => continue,
            Err(error) => {
                tracing::debug!(%error, ?partition, "retention failed; will retry");
                continue;
            }
        };

        trimmed_partitions += 1;
        if trimmed_partitions <= LOGGED_PARTITIONS {
            tracing::info!(?partition, segments, bytes, log_start, reason, "retention removed old records");
        } else {
            unlogged_segments += segments;
            unlogged_bytes += bytes;
        }
    }

    if trimmed_partitions > LOGGED_PARTITIONS {
        tracing::info!(
            partitions = trimmed_partitions - LOGGED_PARTITIONS,
            segments = unlogged_segments,
            bytes = unlogged_bytes,
            "retention removed old records of more partitions"
        );
    }
}
