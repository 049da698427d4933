//! Holds back the source's group offsets until the records that were written before them are here. A *reading* has the
//! offsets of all groups at one time.
//!
//! An application's input offset can arrive before its output, and a failover would then skip that input for good. Its
//! output is unknown, so a reading takes the high watermarks of all partitions after the offsets, and waits for all of them.
//! There are three exceptions:
//! - A partition that cannot be copied or has never caught up is not awaited.
//! - A transaction that stays open is not awaited. Only one whose markers are being written can be the output of an offset
//!   that is already committed.
//! - If only partitions with errors are missing, the reading is `overdue`. Its offsets then go to the groups that have
//!   stopped, so that those can move. A failover names them.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use consumer_groups::assigned::PartitionId;
use tokio::time::Instant;

use crate::{
    copying::{
        groups::Groups,
        source::{Cluster, Key},
    },
    groups::GroupKind,
    progress::PartitionProgress,
    view::{Mirror, MirroredTopic},
};

/// A coordinator that responds writes a transaction's markers within this time.
const MARKER_TIME: Duration = Duration::from_secs(5);
/// A wait is usual, and not reported as a delay, for this long. For a transaction, it is twice `MARKER_TIME`.
const USUAL_WAIT: Duration = Duration::from_millis(500);
/// A reading waits this long for a partition with an error. A group counts as stopped if it has not changed meanwhile.
const ERROR_TIME: Duration = Duration::from_secs(5);
/// After this time, a partition that has caught up without reaching a reading's end never will.
const LONG_WAIT: Duration = Duration::from_secs(60);
/// Besides the latest reading, at most this many wait, this far apart.
const MAX_WAITING: usize = 7;
const SPACING: Duration = Duration::from_millis(900);

pub(crate) type Progress = HashMap<PartitionId, PartitionProgress>;

pub(crate) struct Reading {
    pub(crate) began: Instant,
    pub(crate) ended: Instant,
    /// As of before the reads.
    pub(crate) mirror: Arc<Mirror>,
    pub(crate) cluster: Cluster,
    pub(crate) groups: Groups,
    /// The source's high watermarks. A partition is missing if its leader has not responded.
    pub(crate) ends: HashMap<Key, i64>,
    /// The source's new log start offsets, as of before the reads.
    pub(crate) starts: Vec<(PartitionId, i64)>,
}

impl Reading {
    /// The share groups with offsets in the mirrored topics.
    pub(crate) fn share_groups(&self) -> BTreeSet<String> {
        let mut groups = BTreeSet::new();
        for group in self.groups.all.iter().filter(|group| group.kind == GroupKind::Share) {
            if group.offsets.iter().any(|((topic, _), ..)| self.mirror.topics.contains_key(topic)) {
                groups.insert(group.id.to_string());
            }
        }
        groups
    }
}

/// This cluster, after the latest reading.
pub(crate) struct Local {
    pub(crate) mirror: Arc<Mirror>,
    pub(crate) progress: Progress,
    /// When the leaders were asked.
    pub(crate) asked: Instant,
}

/// Why a reading waits. Its cause is the highest of its partitions' causes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Cause {
    Error,
    Transaction,
    Lag,
    /// The records will never arrive.
    Void,
}

pub(crate) struct Wait {
    pub(crate) cause: Cause,
    pub(crate) reason: String,
}

/// The newest readings that need not wait any longer.
#[derive(Default)]
pub(crate) struct Arrived {
    /// All records that were written before it are here.
    pub(crate) consistent: Option<Arc<Reading>>,
    /// It waits only for partitions with errors, and is newer than `consistent`.
    pub(crate) overdue: Option<Arc<Reading>>,
    /// Why the oldest of the other readings waits, unless that is still usual.
    pub(crate) delay: Option<String>,
}

/// Oldest first.
#[derive(Default)]
pub(crate) struct Readings(Vec<Arc<Reading>>);

impl Readings {
    /// Adds the latest reading, and removes those that have arrived or are superseded.
    ///
    /// From the oldest to the latest, the first rule that applies to a reading decides:
    /// 1. It waits for nothing: it is `consistent`, and supersedes all older ones.
    /// 2. It has waited `ERROR_TIME`, and only for errors: it is `overdue`, and supersedes the older ones that wait.
    /// 3. Its records will never arrive: it is dropped.
    /// 4. It is the latest, or `SPACING` and `MAX_WAITING` leave room for it: it goes on waiting.
    /// 5. Otherwise it is dropped.
    pub(crate) fn advance(&mut self, latest: &Arc<Reading>, local: &Local) -> Arrived {
        let mut arrived = Arrived::default();
        let mut waiting: Vec<Arc<Reading>> = Vec::new();
        self.0.push(Arc::clone(latest));

        for reading in self.0.drain(..) {
            let Some(Wait { cause, reason }) = reading.wait(latest, local) else {
                waiting.clear();
                arrived = Arrived { consistent: Some(reading), ..Arrived::default() };
                continue;
            };
            let usual = if cause == Cause::Transaction { 2 * MARKER_TIME } else { USUAL_WAIT };
            if reading.ended.elapsed() > usual {
                arrived.delay.get_or_insert(reason);
            }

            let is_spaced = waiting.last().is_none_or(|last| reading.began >= last.began + SPACING);
            let has_room = is_spaced && waiting.len() < MAX_WAITING;
            let is_latest = Arc::ptr_eq(&reading, latest);
            if cause == Cause::Error && latest.began >= reading.ended + ERROR_TIME {
                waiting.clear();
                arrived.overdue = Some(reading);
            } else if cause != Cause::Void && (has_room || is_latest) {
                waiting.push(reading);
            }
        }
        self.0 = waiting;
        arrived
    }
}

impl Reading {
    /// What the reading waits for, or `None` once its offsets may be copied.
    pub(crate) fn wait(&self, latest: &Self, local: &Local) -> Option<Wait> {
        let mut worst: Option<Wait> = None;
        for topic in self.mirror.copied() {
            let name = topic.name();
            let current = local.mirror.topics.get(name);
            let Some(current) =
                current.filter(|current| current.id() == topic.id() && current.state.is_copying())
            else {
                let reason = format!("{name} was stopped or deleted before its records had arrived");
                return Some(Wait { cause: Cause::Void, reason });
            };
            for index in topic.indexes() {
                if let Some(wait) = self.partition_wait(current, index, latest, local)
                    && worst.as_ref().is_none_or(|worst| worst.cause < wait.cause)
                {
                    worst = Some(wait);
                }
            }
        }
        worst
    }

    fn partition_wait(
        &self,
        topic: &MirroredTopic,
        index: i32,
        latest: &Self,
        local: &Local,
    ) -> Option<Wait> {
        let name = topic.name();
        let wait = |cause, what: &str| Some(Wait { cause, reason: format!("{name}-{index} {what}") });
        let progress = local.progress.get(&PartitionId::new(topic.id(), index));
        if !is_awaited(topic, index, progress) {
            return None;
        }
        let Some(progress) = progress else { return wait(Cause::Error, "has no leader here") };
        let Some(end) = self.ends.get(&(Arc::clone(name), index)).copied() else {
            return wait(Cause::Error, "has no known end at the source");
        };
        if progress.last_stable >= end {
            return None;
        }

        // Whether the partition was caught up with the source at some moment at least `time` after the reading.
        let has_caught_up_after = |time: Duration| {
            let behind = progress.behind_ms.map(|behind_ms| Duration::from_millis(behind_ms as u64));
            behind.is_some_and(|behind| local.asked >= self.ended + time + behind)
        };
        if progress.high_watermark < end {
            return match &progress.problem {
                Some((_, error)) => wait(Cause::Error, &format!("has not reached offset {end}: {error}")),
                None if has_caught_up_after(LONG_WAIT) => {
                    wait(Cause::Void, &format!("no longer reaches offset {end} at the source"))
                }
                None => wait(Cause::Lag, &format!("has not reached offset {end}")),
            };
        }

        // The records are here, but a transaction among them is open. If it still is after `MARKER_TIME`, it is not
        // awaited, unless a broker does not respond. That may be its coordinator, with markers yet to write.
        let may_lack_markers = latest.groups.has_silent_broker;
        if has_caught_up_after(MARKER_TIME) && !may_lack_markers {
            return None;
        }
        let cause =
            if may_lack_markers || progress.problem.is_some() { Cause::Error } else { Cause::Transaction };
        wait(cause, &format!("has an open transaction at offset {}", progress.last_stable))
    }
}

/// Whether group offsets wait for a partition.
fn is_awaited(topic: &MirroredTopic, index: i32, progress: Option<&PartitionProgress>) -> bool {
    let has_caught_up =
        topic.caught_up_ms().is_some() || progress.is_some_and(|progress| progress.behind_ms.is_some());
    has_caught_up
        && progress.is_none_or(|progress| !progress.is_uncopyable)
        && topic.divergence(index).is_none()
}
