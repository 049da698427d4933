//! What a node knows about the mirrors' sources: as a partition leader, how far each copy has got, and as the
//! controller, what each mirror's supervisor task has found. None of it is stored.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    lock,
    rpc::{Call, routing::RouteTarget},
};
use consumer_groups::assigned::PartitionId;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{
    Mirrors,
    calls::PullProgress,
    readiness::Findings,
    report::Severity,
    view::{self, MirroredTopic},
};

/// A partition that has had only errors for this long counts as failed.
const FAILURE_AFTER: Duration = Duration::from_secs(30);

/// Retention here follows the source's log start offset once the group offsets are copied, or else after this time.
const MAX_START_DELAY: Duration = Duration::from_secs(3600);

/// What a leader has learned by fetching one partition.
#[derive(Clone, Debug, Default)]
pub struct Progress {
    /// The source's high watermark at the last fetch.
    pub source_end: Option<i64>,
    /// The source's log start offset at the last fetch.
    pub source_start: i64,
    /// The latest time at which all that the source had was committed here.
    pub caught_up_ms: Option<i64>,
    /// The latest time at which the log here had no records.
    pub empty_ms: Option<i64>,
    /// Since when the copying has had only errors, and the last one's severity and reason.
    problem: Option<(Instant, Severity, String)>,
    /// A log start offset of the source that the replica does not follow yet, and since when it is known.
    held_start: Option<(i64, Instant)>,
}

impl Progress {
    /// Returns whether the reason is new.
    pub fn fail(&mut self, severity: Severity, reason: String) -> bool {
        let (since, is_new) = match self.problem.take() {
            Some((since, _, earlier)) => (since, earlier != reason),
            None => (Instant::now(), true),
        };
        self.problem = Some((since, severity, reason));
        is_new
    }

    pub fn succeed(&mut self) {
        self.problem = None;
    }

    /// Forgets an error that a retry may resolve. A failure stays.
    pub fn end_retries(&mut self) {
        self.problem.take_if(|(_, severity, _)| *severity == Severity::Retrying);
    }

    /// A log start offset of the source that has been above `followed`, the one that the replica follows, for longer
    /// than `MAX_START_DELAY`.
    pub(super) fn overdue_start(&mut self, followed: i64, now: Instant) -> Option<i64> {
        let held = self.held_start.filter(|(start, _)| *start > followed);
        self.held_start = held.or((self.source_start > followed).then_some((self.source_start, now)));
        held.filter(|(_, since)| now - *since > MAX_START_DELAY).map(|(start, _)| start)
    }

    fn problem(&self) -> Option<(Severity, String)> {
        let (since, severity, reason) = self.problem.clone()?;
        Some((
            if since.elapsed() < FAILURE_AFTER { severity } else { severity.max(Severity::Failed) },
            reason,
        ))
    }
}

/// A leader's report on one partition.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PartitionProgress {
    pub high_watermark: i64,
    pub last_stable: i64,
    pub open_transactions: usize,
    pub source_end: Option<i64>,
    /// How long ago the partition had all that the source had. `None` if this leader has not seen that.
    pub behind_ms: Option<i64>,
    pub problem: Option<(Severity, String)>,
    /// Whether the source responds, but the partition cannot be copied.
    pub is_uncopyable: bool,
    /// The source's log start offset, if the replica has yet to be told to follow it.
    pub new_start: Option<i64>,
}

/// What the supervisor of one mirror has learned.
#[derive(Clone, Debug, Default)]
pub struct SourceReport {
    pub error: Option<String>,
    /// The topics that cannot be copied, with the reason.
    pub skipped: BTreeMap<String, String>,
    /// The source's topics that the mirror wants.
    pub(super) wanted: HashSet<String>,
    /// For each topic, the settings that cannot be copied.
    pub notes: BTreeMap<String, String>,
    /// For each promoted or failed-over topic, how many offsets the source has beyond the copy.
    pub later_writes: BTreeMap<String, i64>,
    /// For each such topic that cannot be checked although the source is up, the reason.
    pub unchecked: BTreeMap<String, String>,
    /// The topics of the source's temporary queues, which are not copied.
    pub temporary: HashSet<String>,
    /// The number of groups whose offsets are copied.
    pub groups: usize,
    /// When the last offsets that were copied completely had been read.
    pub offsets_read: Option<Instant>,
    pub offsets_problem: Option<String>,
    /// What each promotion waits for, by the deadline that identifies it.
    pub promotions: BTreeMap<i64, String>,
    /// Whether an operator waits for new `findings`.
    pub(super) is_reading_requested: bool,
    /// The queues that are paused at the source, as a whole and until somebody resumes them.
    pub(super) paused_queues: HashSet<String>,
    /// What stands in the way of a cutover, as of the last check that an operator has requested.
    pub findings: Option<Arc<Findings>>,
    /// The source's share groups with offsets in the mirrored topics.
    pub share_groups: std::collections::BTreeSet<String>,
    /// Why the last attempt to copy the queues' definitions (settings, schedules, declarations) or the ACLs has failed.
    /// A promotion waits for the next.
    pub definitions_error: Option<String>,
    pub acls_error: Option<String>,
    /// Why single ones are not copied.
    pub definition_problems: Vec<String>,
    pub acl_problems: Vec<String>,
    /// When this node began to supervise the mirror.
    pub since: Option<Instant>,
}

pub(super) fn of(broker: &Broker, partition: PartitionId) -> Arc<Mutex<Progress>> {
    Arc::clone(lock(&broker.state::<Mirrors>().progress).entry(partition).or_default())
}

/// Forgets the partitions that no copier works on. What a paused mirror last knew stays while this node leads.
pub(super) fn forget_unused(broker: &Broker) {
    let state = broker.state::<Mirrors>();
    lock(&state.progress).retain(|PartitionId { topic_id: topic, index }, progress| {
        let replica = || broker.node().partition(*topic, *index);
        Arc::strong_count(progress) > 1
            || replica()
                .is_some_and(|partition| partition.mirroring().state().is_some() && partition.is_leader())
    });
    let view = view::current(broker);
    lock(&state.copied_bytes).retain(|name, _| view.mirrors.contains_key(name));
    let is_controller = broker.node().handles_metadata_changes();
    lock(&state.reports).retain(|name, _| is_controller && view.mirrors.contains_key(name));
}

/// The partitions of a topic that this node leads.
pub fn local(broker: &Broker, topic: &MirroredTopic) -> Vec<(i32, PartitionProgress)> {
    let Some(local) = broker.partitions().topic_by_id(topic.id()) else { return Vec::new() };
    let now_ms = broker.clock.now_ms();
    let led = topic.indexes().filter_map(|index| {
        let replica = broker.partitions().replica(&local, index).ok()?;
        let offsets = replica.offsets().ok()?;
        let known =
            lock(&broker.state::<Mirrors>().progress).get(&PartitionId::new(topic.id(), index)).cloned();
        let known = known.map(|shared| lock(&shared).clone()).unwrap_or_default();

        let diverged = topic.divergence(index).map(|reason| (Severity::Diverged, reason.to_owned()));
        let progress = PartitionProgress {
            high_watermark: offsets.high_watermark,
            last_stable: offsets.last_stable,
            open_transactions: replica.open_transactions().len(),
            source_end: known.source_end,
            behind_ms: known.caught_up_ms.map(|time_ms| (now_ms - time_ms).max(0)),
            problem: diverged.or_else(|| known.problem()),
            is_uncopyable: known
                .problem
                .as_ref()
                .is_some_and(|(_, severity, _)| *severity >= Severity::Failed),
            new_start: Some(known.source_start)
                .filter(|start| *start > replica.mirroring().source_start().max(offsets.log_start)),
        };
        Some((index, progress))
    });
    led.collect()
}

/// Asks all nodes. A partition is missing if it has no leader, or the leader does not respond. The replicas may delete
/// their records below `starts`.
pub(super) async fn gather(
    broker: &Arc<Broker>,
    mirror: &str,
    starts: &[(PartitionId, i64)],
) -> HashMap<PartitionId, PartitionProgress> {
    let image = broker.node().metadata();
    let nodes = image.brokers.keys().filter(|node| broker.node().is_alive(**node));
    let calls = nodes.map(|node| {
        PullProgress { mirror: mirror.to_owned(), starts: starts.to_vec() }
            .send(broker, RouteTarget::Node(*node))
    });
    let responses = join_all(calls.collect::<Vec<_>>()).await;
    let mut all: Vec<_> = responses.into_iter().flatten().flatten().collect();
    // A deposed leader may report too. The last entry of a partition wins.
    all.sort_by_key(|(_, progress)| (progress.high_watermark, progress.problem.is_none()));
    all.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_log_start_is_held_for_a_limited_time() {
        let begun = Instant::now();
        let mut progress = Progress::default();
        let mut overdue = |source_start, followed, minutes: u64| {
            progress.source_start = source_start;
            progress.overdue_start(followed, begun + Duration::from_secs(60 * minutes))
        };
        assert_eq!([overdue(10, 0, 0), overdue(20, 0, 59), overdue(30, 0, 61)], [None, None, Some(10)]);
        assert_eq!([overdue(30, 10, 62), overdue(30, 30, 200), overdue(40, 30, 300)], [None; 3]);
    }
}
