//! Starts the copying of each mirrored partition that this node leads, and restarts it after an error.
//!
//! To *place* a partition is to open a `Follower` for it, and to send that to the session that fetches from its leader
//! at the source. The follower holds the partition's `Lease` until it ends.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{Arc, Mutex},
    time::Duration,
};

use alluvium_client::lock;
use alluvium_protocol::ErrorCode;
use consumer_groups::assigned::PartitionId;
use futures_util::{FutureExt, StreamExt, stream};
use tokio::{sync::mpsc, time::Instant};

use crate::{
    copying::{
        Context, TICK, Task,
        follower::{self, End, Follower},
        replica::Replica,
        session,
        source::{Source, Unavailable, explain},
        throttle::Throttle,
    },
    report::Severity,
    stored::Divergence,
    view::MirroredTopic,
};

/// The pause after an error doubles up to this.
const MAX_BACKOFF: Duration = Duration::from_secs(2);
/// The same for a lasting failure. A retry may fetch a batch that is too large again.
const MAX_FAILED_BACKOFF: Duration = Duration::from_secs(10);
/// How many logs are read at once to find their last records.
const CONCURRENT_OPENS: usize = 16;
/// Stands for the source's leader epoch if the partition has no leader there.
const NO_EPOCH: i32 = -1;

/// A partition in one local leader epoch.
struct Slot {
    shared: Arc<Shared>,
    replica: Replica,
    retry: Mutex<Retry>,
}

#[derive(Default)]
struct Retry {
    failures: u32,
    at: Option<Instant>,
}

/// The right to copy a partition. When it is dropped, the copier places the partition again.
pub(crate) struct Lease(Arc<Slot>);

impl Lease {
    pub(crate) fn replica(&self) -> &Replica {
        &self.0.replica
    }

    pub(crate) fn source(&self) -> &Source {
        &self.0.shared.source
    }

    /// The offset at which the mirror's start position lets the copy begin.
    pub(crate) fn start_offset(&self, topic: &MirroredTopic) -> Option<i64> {
        self.0.shared.context.mirror()?.start_offset(topic.name(), self.replica().id().index)
    }

    pub(crate) fn succeed(&self) {
        lock(&self.0.retry).failures = 0;
    }

    pub(crate) fn fail(self, severity: Severity, reason: String) {
        let mut retry = lock(&self.0.retry);
        let limit = if severity == Severity::Retrying { MAX_BACKOFF } else { MAX_FAILED_BACKOFF };
        retry.at = Some(Instant::now() + (TICK / 2 * (1 << retry.failures.min(10))).min(limit));
        retry.failures += 1;

        let replica = self.replica();
        if replica.progress().fail(severity, reason.clone()) && severity != Severity::Retrying {
            tracing::warn!(topic = %replica.topic(), partition = replica.id().index, "the partition is not being mirrored: {reason}");
        }
    }
}

/// What the sessions of one mirror share.
pub(crate) struct Shared {
    pub(crate) context: Arc<Context>,
    pub(crate) source: Source,
    pub(crate) throttle: Throttle,
}

struct Copier {
    shared: Arc<Shared>,
    slots: HashMap<PartitionId, Arc<Slot>>,
    /// By the address of the source's broker.
    sessions: HashMap<String, (mpsc::UnboundedSender<Follower>, Task)>,
}

pub(crate) async fn run(context: Arc<Context>) {
    let throttle = Throttle::new(context.settings.max_bytes_per_second);
    let shared = Arc::new(Shared { source: context.source(), throttle, context });
    let mut copier = Copier { shared, slots: HashMap::new(), sessions: HashMap::new() };
    loop {
        copier.follow_leadership().await;
        copier.place().await;
        tokio::time::sleep(TICK).await;
    }
}

impl Copier {
    /// Keeps a slot for each partition to copy that this node leads, and drops the sessions that have ended.
    async fn follow_leadership(&mut self) {
        let context = &*self.shared.context;
        let mirror = context.mirror();
        self.slots.retain(|partition, slot| {
            let topic = mirror.as_ref().and_then(|mirror| mirror.topics.get(slot.replica.topic()));
            slot.replica.is_current()
                && topic.is_some_and(|topic| topic.divergence(partition.index).is_none())
        });
        self.sessions.retain(|_, (sender, _)| !sender.is_closed());

        let slots = &self.slots;
        // This fails without a controller. The next tick tries again.
        let opened = Replica::open_led(&context.broker, &context.name, &|id| slots.contains_key(&id))
            .await
            .unwrap_or_default();
        for replica in opened {
            let slot = Slot { shared: Arc::clone(&self.shared), replica, retry: Mutex::default() };
            self.slots.insert(slot.replica.id(), Arc::new(slot));
        }
    }

    /// Hands each partition that has no lease, and whose backoff is over, to a session.
    async fn place(&mut self) {
        let now = Instant::now();
        // A lease holds the only other reference to a slot.
        let idle = self
            .slots
            .values()
            .filter(|slot| Arc::strong_count(slot) == 1 && lock(&slot.retry).at.is_none_or(|at| at <= now));
        let leases: Vec<_> = idle.map(|slot| Lease(Arc::clone(slot))).collect();
        let shared = Arc::clone(&self.shared);
        let Some(mirror) = shared.context.mirror() else { return };
        if leases.is_empty() {
            return;
        }

        let names: BTreeSet<_> = leases.iter().map(|lease| &**lease.replica().topic()).collect();
        let cluster = match shared.source.metadata(Some(names.into_iter().collect()), false).await {
            Ok(cluster) => cluster,
            Err(reason) => {
                for lease in leases {
                    lease.fail(Severity::Retrying, reason.clone());
                }
                return;
            }
        };

        let mut openings = Vec::new();
        for lease in leases {
            let PartitionId { topic_id: id, index } = lease.replica().id();
            let Some(topic) =
                mirror.topics.get(lease.replica().topic()).filter(|topic| topic.id() == id).cloned()
            else {
                continue;
            };
            match cluster.leader(topic.name(), topic.source_id, index) {
                Ok(leader) => {
                    let address = leader.address.to_owned();
                    let source_id = cluster.topics[topic.name()].id;
                    openings.push(
                        Follower::open(lease, topic, source_id, leader.epoch)
                            .map(|follower| Some((address, follower?)))
                            .boxed(),
                    );
                }
                Err(Unavailable::Recreated) => {
                    follower::conclude(lease, topic, NO_EPOCH, End::Diverged(Divergence::Recreated))
                }
                Err(Unavailable::Error(code)) if code == ErrorCode::UnknownTopicOrPartition.number() => {
                    let remedy =
                        "if it was deleted on purpose, delete it here too; to keep the copy, fail it over";
                    lease.fail(Severity::Failed, format!("{}: {remedy}", explain(code)));
                }
                Err(Unavailable::Error(code)) => follower::conclude(lease, topic, NO_EPOCH, End::of(code)),
            }
        }

        let opened: Vec<_> = stream::iter(openings).buffer_unordered(CONCURRENT_OPENS).collect().await;
        for (address, follower) in opened.into_iter().flatten() {
            let (sender, _) = self.sessions.entry(address).or_insert_with_key(|address| {
                let (sender, incoming) = mpsc::unbounded_channel();
                (sender, Task::spawn(session::run(Arc::clone(&shared), address.clone(), incoming).boxed()))
            });
            // If the session has just ended, the partition is placed again.
            let _ = sender.send(follower);
        }
    }
}
