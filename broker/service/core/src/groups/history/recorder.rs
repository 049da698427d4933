//! Takes snapshots of the groups that this node coordinates, and sends them to the history's leader.

use std::{
    collections::{HashMap, VecDeque},
    hash::{BuildHasher, RandomState},
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use alluvium_config::topic_names::OFFSET_HISTORY;
use consumer_groups::request::OffsetsByTopic;
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

use super::{
    Snapshot,
    log::{AppendHistory, HistoryRecord, MAX_DELAY_MS, REFRESH_MS},
};
use crate::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    groups::Groups,
    lock,
    rpc::{Call, routing::RouteTarget},
    topics,
};

/// A client that looks like a tool may commit all the time. Its further changes are left to the next interval.
const MAX_CHANGES_PER_INTERVAL: u32 = 10;
const MAX_UNSENT_BYTES: usize = 32 << 20;
/// A batch ends with the record that takes it to this size.
const BATCH_BYTES: usize = 512 << 10;

pub(super) fn register(broker: &mut Broker) {
    broker.set_state(Recorder::default());
    broker.add_task("offset history", run);
}

#[derive(Default)]
struct Recorder {
    backlog: Mutex<Backlog>,
    has_unsent: Arc<Notify>,
}

#[derive(Default)]
struct Backlog {
    unsent: VecDeque<Unsent>,
    unsent_bytes: usize,
    /// The groups whose last record may not be their last periodic one, with the number of their seeks and deletions
    /// in this interval.
    changes: HashMap<String, u32>,
}

struct Unsent {
    time_ms: i64,
    record: HistoryRecord,
}

impl Backlog {
    fn push(&mut self, group: &str, snapshot: &Snapshot) {
        let record = HistoryRecord::new(group, snapshot);
        if self.unsent_bytes >= MAX_UNSENT_BYTES {
            self.changes.entry(record.group).or_default();
            return;
        }

        self.unsent_bytes += record.size();
        self.unsent.push_back(Unsent { time_ms: snapshot.time_ms, record });
    }

    /// Removes the oldest records. The next interval has a new snapshot of each group whose record is lost.
    fn remove(&mut self, count: usize, is_lost: bool) {
        for Unsent { record, .. } in self.unsent.drain(..count) {
            self.unsent_bytes -= record.size();
            if is_lost {
                self.changes.entry(record.group).or_default();
            }
        }
    }

    fn drop_overdue(&mut self, now_ms: i64) {
        let overdue = self.unsent.iter().take_while(|unsent| now_ms - unsent.time_ms > MAX_DELAY_MS).count();
        self.remove(overdue, true);
    }

    fn next_batch(&self) -> Vec<HistoryRecord> {
        let mut records = Vec::new();
        let mut bytes = 0;
        for Unsent { record, .. } in &self.unsent {
            if bytes >= BATCH_BYTES {
                break;
            }
            bytes += record.size();
            records.push(record.clone());
        }
        records
    }
}

/// A seek or a deletion that is about to be submitted, with the offsets before it.
pub(crate) struct PendingChange<'a> {
    group: &'a str,
    /// `None` if the change will not be recorded.
    before: Option<Snapshot>,
}

impl<'a> PendingChange<'a> {
    pub(crate) async fn begin(broker: &Broker, group: &'a str) -> Self {
        let changes = lock(&broker.state::<Recorder>().backlog).changes.get(group).copied().unwrap_or(0);
        if broker.config().offsets_history_interval.is_zero() || changes >= MAX_CHANGES_PER_INTERVAL {
            return Self { group, before: None };
        }

        let groups = broker.state::<Groups>();
        if let Ok(host) = groups.coordinators.of(broker, group) {
            host.wait_until_loaded(groups.load_timeout).await;
        }
        Self { group, before: snapshot_of(broker, group) }
    }

    /// Like `begin` for a seek. Any other commit is left to the next interval.
    pub(crate) async fn begin_commit(broker: &Broker, group: &'a str, is_seek: bool) -> Self {
        if is_seek { Self::begin(broker, group).await } else { Self { group, before: None } }
    }

    /// Call this once the change has succeeded.
    pub(crate) fn record(self, broker: &Broker) {
        let Some(before) = self.before else { return };
        let Some(after) = snapshot_of(broker, self.group) else { return };
        if before.topics.is_empty() && after.topics.is_empty() {
            return;
        }

        let recorder = broker.state::<Recorder>();
        let mut backlog = lock(&recorder.backlog);
        if !before.topics.is_empty() {
            backlog.push(self.group, &before);
        }
        backlog.push(self.group, &after);
        *backlog.changes.entry(self.group.to_owned()).or_default() += 1;
        recorder.has_unsent.notify_one();
    }
}

/// `None` unless this node has loaded the group's coordinator.
fn snapshot_of(broker: &Broker, group: &str) -> Option<Snapshot> {
    let host = broker.state::<Groups>().coordinators.of(broker, group).ok()?;
    let image = broker.node.metadata();
    let none = OffsetsByTopic::new();

    let mut snapshot = None;
    host.read(|groups| {
        let offsets = groups.coordinator.offsets_of(group).unwrap_or(&none);
        snapshot = Some(Snapshot::current(broker, &image, group, offsets));
    });
    snapshot
}

/// Takes the periodic snapshots.
#[derive(Default)]
struct Sampler {
    hasher: RandomState,
    /// Only the groups of the last interval, so that a group which returns to this node is recorded again.
    recorded: HashMap<Arc<str>, Recorded>,
}

#[derive(Clone, Copy)]
struct Recorded {
    hash: u64,
    time_ms: i64,
}

impl Sampler {
    fn sample(&mut self, broker: &Broker) {
        let backlog = &broker.state::<Recorder>().backlog;
        let changes = std::mem::take(&mut lock(backlog).changes);
        let earlier = std::mem::take(&mut self.recorded);
        let image = broker.node.metadata();

        for host in broker.state::<Groups>().coordinators.all(broker) {
            if broker.node.may_be_replaced(&host.partition) {
                continue;
            }

            let mut snapshots = Vec::new();
            host.read(|groups| {
                for (group, offsets) in groups.coordinator.offsets_by_group() {
                    snapshots.push((Arc::clone(group), Snapshot::current(broker, &image, group, offsets)));
                }
            });

            for (group, snapshot) in snapshots {
                let new =
                    Recorded { hash: self.hasher.hash_one(&snapshot.topics), time_ms: snapshot.time_ms };
                let still_valid = earlier.get(&group).copied().filter(|old| {
                    let is_recent = (0..REFRESH_MS).contains(&(new.time_ms - old.time_ms));
                    old.hash == new.hash && is_recent && !changes.contains_key(&*group)
                });

                if still_valid.is_none() {
                    lock(backlog).push(&group, &snapshot);
                }
                self.recorded.insert(group, still_valid.unwrap_or(new));
            }
        }
    }
}

/// How soon a changed `offsets.history.interval.ms` is noticed.
const SETTING_CHECK_INTERVAL: Duration = Duration::from_secs(5);

async fn run(broker: Weak<Broker>) {
    let Some(started) = broker.upgrade() else { return };
    let has_unsent = Arc::clone(&started.state::<Recorder>().has_unsent);
    drop(started);

    let mut sampler = Sampler::default();
    let mut sampled = Instant::now();
    let mut is_failing = false;
    loop {
        let Some(interval) = broker.upgrade().map(|broker| broker.config().offsets_history_interval) else {
            return;
        };
        let next_sample = (!interval.is_zero()).then_some(sampled + interval);
        let next_check = Instant::now() + SETTING_CHECK_INTERVAL;
        let woken =
            timeout_at(next_sample.map_or(next_check, |at| at.min(next_check)), has_unsent.notified()).await;
        let is_due = next_sample.is_some_and(|at| Instant::now() >= at);
        let Some(broker) = broker.upgrade() else { return };
        if !is_due && woken.is_err() {
            continue;
        }

        if is_due {
            sampled = Instant::now();
            sampler.sample(&broker);
        }

        let result = send(&broker, is_due).await;
        if let Err(error) = &result
            && !is_failing
        {
            tracing::warn!("cannot write to {OFFSET_HISTORY}, which may get a gap: {}", error.reason);
        }
        is_failing = result.is_err();
    }
}

/// Sends the backlog. After a retriable error, the rest waits for the next call.
async fn send(broker: &Arc<Broker>, may_create_topic: bool) -> Result<(), ServiceError> {
    let backlog = &broker.state::<Recorder>().backlog;
    loop {
        lock(backlog).drop_overdue(broker.clock.now_ms());
        let records = lock(backlog).next_batch();
        if records.is_empty() {
            return Ok(());
        }

        let topic = match broker.partitions.topic(OFFSET_HISTORY) {
            Some(topic) => Arc::clone(&topic.info),
            None if !may_create_topic => return Ok(()),
            None => topics::create_with_defaults(broker, OFFSET_HISTORY).await?,
        };

        let count = records.len();
        let result =
            AppendHistory { records }.send_with_retries(broker, RouteTarget::Leader(&topic, 0)).await;
        let will_retry = result.as_ref().is_err_and(|failure| failure.error.is_retriable());
        if !will_retry {
            lock(backlog).remove(count, result.is_err());
        }
        result?;
    }
}
