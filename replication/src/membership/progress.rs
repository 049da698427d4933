//! The progress watchdog: detects stalled disks and stuck leaders. A heartbeat proves only that the node's process
//! is running.
//!
//! | symptom | what the node does | what the others see |
//! | --- | --- | --- |
//! | no WAL write completes for 2 s, although other nodes' disks work | withdraws: empty heartbeats, produce is rejected | a node that is down |
//! | a leader commits nothing for 2.5 s, although it reaches a majority without congestion | leaves the partition out of its list of leaders | a partition without a leader |
//! | no other node has reached this one for 1.5 s, although it reaches them | transfers its leaders, and campaigns last in elections | new leaders |
//! | the controller has withdrawn, cannot be reached, commits nothing for 2.5 s, has a corrupt log, or is no longer a voter | transfers the metadata group's leadership | a new controller |
//!
//! A leader never steps down without a successor, so it keeps serving if no replica can replace it. After either of the
//! first two symptoms in the table, the node is on *probation*: it declines leadership for a while. After the second
//! symptom, the node also transfers the other partitions that it leads. Durations are counted in check intervals, so
//! that a process pause is not mistaken for a disk stall.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use log_store::{LogId, ReplicaId};

use super::Membership;
use crate::{
    NodeFault, Partition,
    context::selection::Subset,
    metadata::NO_REPLICA,
    node_progress::STALLED_CHECKS,
    partition::{Health, leader_status::Commits},
    tasks,
};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A leader is stuck after this many watchdog checks without a commit.
const STUCK_CHECKS: u32 = 5;
/// A node counts as cut off after this many checks without reaching a majority.
const CUT_OFF_CHECKS: u32 = 2;

/// A leader with uncommitted entries.
struct Uncommitted {
    partition: Weak<Partition>,
    applied: Option<LogId>,
    /// The number of watchdog checks at which the leader could have committed but did not.
    checks: u32,
}

/// Updates the number of watchdog checks at which a leader could have committed but did not. `could_commit` is false
/// while the leader cannot reach a majority. A bad link may flap, so that case does not reset the count. It does cap
/// the count below `STUCK_CHECKS`, because a leader counts as stuck only while other replicas can take over.
fn count(checks: u32, could_commit: bool) -> u32 {
    if could_commit { checks.saturating_add(1) } else { checks.min(STUCK_CHECKS - 1) }
}

fn count_consecutive(checks: &AtomicU32, holds: bool) {
    checks.store(if holds { checks.load(Ordering::Relaxed).saturating_add(1) } else { 0 }, Ordering::Relaxed);
}

impl Membership {
    /// If the disk is stalled, returns how long it has gone without completing a write.
    pub(crate) fn disk_stall(&self) -> Option<Duration> {
        let progress = self.context.replicas.progress();
        progress.is_disk_stalled().then(|| CHECK_INTERVAL * progress.disk_checks.load(Ordering::Relaxed))
    }

    /// Whether this node has suspended its heartbeats because of a disk stall or a blocked thread, so that other
    /// nodes take over. It must reject produce requests meanwhile.
    pub(crate) fn has_withdrawn(&self) -> bool {
        self.context.replicas.progress().has_withdrawn()
    }

    /// Whether this node's metadata may be stale. This is the case if the node has suspended its heartbeats, or has
    /// been cut off from the cluster for a while.
    pub(crate) fn has_stale_view(&self) -> bool {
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
        // Give up leadership only if the other nodes' disks work. Most disks can be slow at once, for example under
        // overload or on shared storage, and then elections would not help.
        let withdraws = progress.is_disk_stalled() && (progress.has_withdrawn() || self.other_disks_work());
        if withdraws {
            progress.begin_probation();
        }
        if !progress.has_withdrawn.swap(withdraws, Ordering::Relaxed) && withdraws {
            self.context.note("transferring leadership: the disk of this node is stalled", Vec::new());
        }
    }

    /// Updates the `Commits` status (timely, late or stuck) of each partition that this node leads. Returns the
    /// partitions that have uncommitted entries. Only an `awake` replica can have any.
    fn check_commits(
        &self,
        awake: Vec<Arc<Partition>>,
        before: BTreeMap<ReplicaId, Uncommitted>,
    ) -> BTreeMap<ReplicaId, Uncommitted> {
        let progress = self.context.replicas.progress();
        let stuck = before.values().filter(|it| it.checks >= STUCK_CHECKS);
        if stuck.filter_map(|it| it.partition.upgrade()).any(|partition| partition.has_remote_leader()) {
            progress.begin_probation();
            progress.was_replaced.store(true, Ordering::Relaxed);
        }
        let (mut now, mut stuck) = (BTreeMap::new(), Vec::new());
        // A replica that has lost its Raft task since the last check is no longer late.
        let stopped =
            before.values().filter_map(|it| it.partition.upgrade()).filter(|it| !it.has_raft_task());
        stopped.for_each(|partition| partition.set_commits(Commits::Timely));
        for partition in awake {
            // Skip leaders that are not serving yet: they are not advertised to peers anyway.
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
                "leaders cannot commit although their followers' nodes respond: other replicas may take over",
                stuck,
            );
        }
        now
    }

    /// If this node leads the metadata log but cannot act as controller, transfers that leadership. One such case is a
    /// leader that was demoted to learner: openraft lets it send heartbeats forever, which prevents an election.
    /// Starting a transfer stops the heartbeats. The voters then hold an election, even if the transfer's target does
    /// not exist.
    fn check_controller(&self, is_stalled: bool) {
        let (own, raft_handle) = (self.context.metadata.replica(), self.context.metadata.raft_handle());
        let is_intact = |replica| {
            let node = self
                .context
                .node_of_replica(&self.context.metadata, replica)
                .filter(|it| replica != own && self.is_alive(*it));
            node.is_some_and(|it| !self.faults_of(it).contains(&NodeFault::OfflineReplicas))
        };
        // A controller with a corrupt log cannot replicate the metadata to a new node.
        let is_corrupt = self.context.metadata.health() == Health::Corrupt
            && self.context.metadata.voters().into_iter().map(ReplicaId).any(is_intact);
        let is_unfit = is_stalled || is_corrupt || self.has_withdrawn();
        if self.context.is_metadata_leader() && !is_unfit {
            return;
        }
        let (Some(raft_handle), Some((progress, _))) = (raft_handle, self.context.metadata.progress()) else {
            return;
        };
        let voters = self.context.metadata.voters();
        if !is_unfit && voters.contains(&own.0) {
            return;
        }
        let candidates = progress.into_iter().filter(|(it, _)| *it != own && voters.contains(&it.0));
        let is_alive = |replica| {
            self.context.node_of_replica(&self.context.metadata, replica).is_some_and(|it| self.is_alive(it))
        };
        if let Some((best, index)) = candidates
            .max_by_key(|(replica, index)| (is_alive(*replica), is_corrupt && is_intact(*replica), *index))
        {
            // A lagging transfer target would wait for its missing entries, and would reject other candidates
            // meanwhile. So if even the best target lags, transfer leadership to a nonexistent replica, which forces an
            // election.
            let is_caught_up =
                self.context.metadata.log().last_log_id().is_none_or(|last| last.index <= index);
            let to = if is_caught_up { best } else { NO_REPLICA };
            // If the Raft task has exited, the next check tries again.
            tasks::spawn(async move { raft_handle.trigger().transfer_leader(to.0).await });
        }
    }
}

/// Runs the progress checks until the node is dropped. Never blocks on a disk, a peer or a Raft task.
pub(crate) async fn watch_progress(membership: Weak<Membership>) {
    // The WAL's state at the last check: (number of completed group commits, whether writes were queued).
    let mut last = (0, false);
    let mut uncommitted = BTreeMap::new();
    let mut awake = Subset::awake();
    // Tracks the controller's progress while it has uncommitted entries, as (last applied entry, number of checks
    // without progress).
    let mut undecided = (None, 0);
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(membership) = membership.upgrade() else { return };
        let queue = membership.context.flusher.queue();
        let now = (queue.completed_rounds(), queue.queued_bytes() > 0);
        let is_unchanged = std::mem::replace(&mut last, now) == now;
        membership.check_disk(is_unchanged && now.1);
        if membership.cluster.is_some() {
            // Skip the scan if nothing was appended, and no leader has woken.
            if membership.context.replicas.take_has_woken()
                || !is_unchanged
                || now.1
                || !uncommitted.is_empty()
            {
                uncommitted = membership.check_commits(awake.members(&membership.context), uncommitted);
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
