//! Judges a node and its leaders by their progress. A heartbeat shows only that the node's main thread runs.
//!
//! | symptom | what the node does | what the others see |
//! | --- | --- | --- |
//! | no WAL round for 2 s, although other nodes' disks work | withdraws: empty heartbeats, produce is rejected | a node that is down |
//! | a leader commits nothing for 2.5 s, although it reaches a majority without congestion | leaves the partition out of its list of leaders | a partition without a leader |
//! | no other node has reached this one for 1.5 s, although it reaches them | transfers its leaders, and stands last in elections | new leaders |
//! | the controller has withdrawn, cannot be reached, commits nothing for 2.5 s, has a corrupt log, or is no longer a voter | transfers the metadata group's leadership | a new controller |
//!
//! No leader steps down by itself, so it carries on if nobody can replace it. After either of the first two symptoms the node asks not
//! to be given leadership for a while, and after the second it transfers its other leaders.
//! Times are counted in checks, so that a paused process does not blame its disk.

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use futures_util::FutureExt;
use log_store::{LogId, ReplicaId};
use tokio::time::Instant;

use super::Membership;
use crate::{
    NodeFault, Partition, lock,
    metadata::NO_REPLICA,
    partition::{Commits, Health},
};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A disk is stalled after so many checks without a round.
const STALLED_CHECKS: u32 = 4;
/// A leader is stuck after so many checks without a commit.
const STUCK_CHECKS: u32 = 5;
/// Leaders give up after so many checks at which no other node could reach this one. Their own connections keep them elected.
const UNREACHABLE_CHECKS: u32 = 3;
/// A node is out of touch after so many checks without a majority.
const CUT_OFF_CHECKS: u32 = 2;
/// How long a node that failed as a leader asks for no leadership.
const PROBATION: Duration = Duration::from_secs(30);

/// What the checks found.
#[derive(Debug, Default)]
pub(crate) struct NodeProgress {
    /// Consecutive checks at which the flusher had work and had completed none.
    disk_checks: AtomicU32,
    has_withdrawn: AtomicBool,
    /// Consecutive checks at which the node heard no majority, or nobody reached it.
    cut_off_checks: AtomicU32,
    /// Consecutive checks at which nobody reached it.
    unreachable_checks: AtomicU32,
    has_stuck_leaders: AtomicBool,
    /// Whether a stuck leader was replaced, and the other leaders were not transferred yet.
    was_replaced: AtomicBool,
    probation_ends: Mutex<Option<Instant>>,
}

impl NodeProgress {
    /// Whether the current round has taken longer than one check interval.
    pub(crate) fn is_disk_slow(&self) -> bool {
        self.disk_checks.load(Ordering::Relaxed) > 0
    }

    pub(crate) fn is_disk_stalled(&self) -> bool {
        self.disk_checks.load(Ordering::Relaxed) >= STALLED_CHECKS
    }

    pub(crate) fn has_withdrawn(&self) -> bool {
        self.has_withdrawn.load(Ordering::Relaxed)
    }

    /// Whether no other node has reached this one for a while.
    pub(crate) fn stays_unreachable(&self) -> bool {
        self.unreachable_checks.load(Ordering::Relaxed) >= UNREACHABLE_CHECKS
    }

    pub(crate) fn is_on_probation(&self) -> bool {
        self.has_stuck_leaders.load(Ordering::Relaxed)
            || lock(&self.probation_ends).is_some_and(|end| Instant::now() < end)
    }

    /// Whether a stuck leader was replaced since the last call.
    pub(crate) fn take_was_replaced(&self) -> bool {
        self.was_replaced.swap(false, Ordering::Relaxed)
    }

    fn begin_probation(&self) {
        *lock(&self.probation_ends) = Some(Instant::now() + PROBATION);
    }
}

/// A leader with uncommitted entries.
struct Uncommitted {
    partition: Weak<Partition>,
    applied: Option<LogId>,
    /// See [`count`].
    checks: u32,
}

/// Counts the checks without a commit at which the leader could have committed. Other checks do not restart the count, because a bad link
/// may fail and reconnect in turn, but a leader is stuck only while the others can take over.
fn count(checks: u32, could_commit: bool) -> u32 {
    if could_commit { checks.saturating_add(1) } else { checks.min(STUCK_CHECKS - 1) }
}

fn count_consecutive(checks: &AtomicU32, holds: bool) {
    checks.store(if holds { checks.load(Ordering::Relaxed).saturating_add(1) } else { 0 }, Ordering::Relaxed);
}

impl Membership {
    /// For how long the disk has completed no write, if it is stalled.
    pub(crate) fn disk_stall(&self) -> Option<Duration> {
        let progress = self.context.replicas.progress();
        progress.is_disk_stalled().then(|| CHECK_INTERVAL * progress.disk_checks.load(Ordering::Relaxed))
    }

    /// Whether this node's disk is stalled and it has left its partitions to other nodes. It must accept no records then.
    pub(crate) fn has_withdrawn(&self) -> bool {
        self.context.replicas.progress().has_withdrawn()
    }

    /// Whether this node has been cut off from the cluster for a while, or has withdrawn. Its metadata may be stale then.
    pub(crate) fn is_out_of_touch(&self) -> bool {
        self.has_withdrawn()
            || self.context.replicas.progress().cut_off_checks.load(Ordering::Relaxed) >= CUT_OFF_CHECKS
    }

    fn check_disk(&self, has_waited: bool) {
        let progress = self.context.replicas.progress();
        let checks = if has_waited { progress.disk_checks.load(Ordering::Relaxed) + 1 } else { 0 };
        let before = progress.disk_checks.swap(checks, Ordering::Relaxed);
        if checks == STALLED_CHECKS {
            tracing::warn!("the disk is stalled: no write has completed for {:?}", CHECK_INTERVAL * checks);
        } else if checks == 0 && before >= STALLED_CHECKS {
            tracing::info!("the disk works again after {:?}", CHECK_INTERVAL * before);
        }
        // If most disks are slow, as under overload or on shared storage, elections would not help.
        let withdraws = progress.is_disk_stalled() && (progress.has_withdrawn() || self.other_disks_work());
        if withdraws {
            progress.begin_probation();
        }
        if !progress.has_withdrawn.swap(withdraws, Ordering::Relaxed) && withdraws {
            self.context.note("leaders move: the disk of this node is stalled", Vec::new());
        }
    }

    /// Returns the leaders that have uncommitted entries now.
    fn check_commits(&self, before: HashMap<ReplicaId, Uncommitted>) -> HashMap<ReplicaId, Uncommitted> {
        let progress = self.context.replicas.progress();
        let stuck = before.values().filter(|it| it.checks >= STUCK_CHECKS);
        if stuck.filter_map(|it| it.partition.upgrade()).any(|partition| partition.is_led_elsewhere()) {
            progress.begin_probation();
            progress.was_replaced.store(true, Ordering::Relaxed);
        }
        let (mut now, mut stuck) = (HashMap::new(), Vec::new());
        for partition in self.context.replicas.partitions() {
            // one that does not serve yet is in no list of leaders anyway
            let Some(applied) = partition.awaits_commit_after().filter(|_| !partition.is_waiting()) else {
                partition.set_commits(Commits::Timely);
                continue;
            };
            let unchanged = before.get(&partition.replica()).filter(|it| it.applied == applied);
            let checks = unchanged.map_or(0, |it| count(it.checks, self.reaches_majority(&partition)));
            partition.set_commits(match unchanged {
                None => Commits::Timely,
                Some(_) if checks < STUCK_CHECKS => Commits::Late,
                Some(_) => Commits::Stuck,
            });
            if checks == STUCK_CHECKS {
                stuck.push(format!("{partition:?}"));
            }
            now.insert(
                partition.replica(),
                Uncommitted { partition: Arc::downgrade(&partition), applied, checks },
            );
        }
        progress.has_stuck_leaders.store(now.values().any(|it| it.checks >= STUCK_CHECKS), Ordering::Relaxed);
        if !stuck.is_empty() {
            self.context.note(
                "leaders commit nothing although their followers' nodes respond: others may take over",
                stuck,
            );
        }
        now
    }

    /// Transfers the metadata group's leadership if this node holds it and cannot act as the controller. openraft lets a leader that was
    /// demoted to a learner send heartbeats for ever. A transfer ends them, so the voters elect even if it names nobody.
    fn check_controller(&self, is_stalled: bool) {
        let (own, core) = (self.context.metadata.replica(), self.context.metadata.core());
        let is_intact = |replica| {
            let node = self
                .context
                .place_of(&self.context.metadata, replica)
                .filter(|it| replica != own && self.is_alive(*it));
            node.is_some_and(|it| !self.faults_of(it).contains(&NodeFault::OfflineReplicas))
        };
        // it cannot give the metadata to a new node
        let is_corrupt = self.context.metadata.health() == Health::Damaged
            && self.context.metadata.voters().into_iter().map(ReplicaId).any(is_intact);
        let is_unfit = is_stalled || is_corrupt || self.has_withdrawn();
        if self.context.leads_metadata() && !is_unfit {
            return;
        }
        let (Some(core), Some((progress, _))) = (core, self.context.metadata.progress()) else { return };
        let voters = self.context.metadata.voters();
        if !is_unfit && voters.contains(&own.0) {
            return;
        }
        let candidates = progress.into_iter().filter(|(it, _)| *it != own && voters.contains(&it.0));
        let is_alive = |replica| {
            self.context.place_of(&self.context.metadata, replica).is_some_and(|it| self.is_alive(it))
        };
        if let Some((best, index)) = candidates
            .max_by_key(|(replica, index)| (is_alive(*replica), is_corrupt && is_intact(*replica), *index))
        {
            // A target that lacks entries would wait for them, and reject other candidates meanwhile.
            let is_caught_up =
                self.context.metadata.log().last_log_id().is_none_or(|last| last.index <= index);
            let to = if is_caught_up { best } else { NO_REPLICA };
            // If the Raft task's queue is full, the next check tries again.
            let _ = core.trigger().transfer_leader(to.0).now_or_never();
        }
    }
}

/// Runs the checks as long as the node exists. It never waits for a disk, a peer or a Raft task.
pub(crate) async fn watch_progress(membership: Weak<Membership>) {
    // the flusher's count of rounds at the last check, and whether it had work then
    let mut last = (0, false);
    let mut uncommitted = HashMap::new();
    // the last applied entry of a controller with uncommitted ones, and the checks since
    let mut undecided = (None, 0);
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(membership) = membership.upgrade() else { return };
        let queue = membership.context.flusher.queue();
        let now = (queue.completed_rounds(), queue.queued_bytes() > 0);
        let is_unchanged = std::mem::replace(&mut last, now) == now;
        membership.check_disk(is_unchanged && now.1);
        if membership.cluster.is_some() {
            // without a round nothing was appended
            if !is_unchanged || now.1 || !uncommitted.is_empty() {
                uncommitted = membership.check_commits(uncommitted);
            }
            let (progress, is_unreachable) =
                (membership.context.replicas.progress(), membership.is_unreachable());
            count_consecutive(&progress.unreachable_checks, is_unreachable);
            count_consecutive(&progress.cut_off_checks, is_unreachable || membership.is_cut_off());
            let applied = membership.context.metadata.awaits_commit_after();
            let is_unchanged = applied.is_some() && applied == undecided.0;
            undecided =
                (applied, if is_unchanged { count(undecided.1, membership.other_voters_work()) } else { 0 });
            membership.check_controller(progress.stays_unreachable() || undecided.1 >= STUCK_CHECKS);
        }
    }
}
