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
    partition::{AwaitedCommit, Health, ReplicationProgress, leader_status::Commits},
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
    /// The last entry that it had applied at the last check.
    applied: Option<LogId>,
    /// The number of watchdog checks at which the leader could have committed but did not.
    checks: u32,
}

/// Updates the number of watchdog checks at which a leader could have committed but did not. `could_commit` is false
/// while the leader cannot reach a majority. A bad link may flap, so that case does not reset the count. It does cap
/// the count below `STUCK_CHECKS`, because a leader counts as stuck only while other replicas can take over.
fn count_missed_commit(checks: u32, could_commit: bool) -> u32 {
    if could_commit { checks.saturating_add(1) } else { checks.min(STUCK_CHECKS - 1) }
}

/// Increments `checks` if a condition `holds`, and resets it otherwise.
fn count_consecutive(checks: &AtomicU32, holds: bool) {
    let count = if holds { checks.load(Ordering::Relaxed).saturating_add(1) } else { 0 };
    checks.store(count, Ordering::Relaxed);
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

    /// `has_waited` says that WAL writes have been queued since the last check, and that none has completed.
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
        let had_withdrawn = progress.has_withdrawn.swap(withdraws, Ordering::Relaxed);
        if withdraws && !had_withdrawn {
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
        let was_replaced = before
            .values()
            .filter(|leader| leader.checks >= STUCK_CHECKS)
            .filter_map(|leader| leader.partition.upgrade())
            .any(|partition| partition.has_remote_leader());
        if was_replaced {
            progress.begin_probation();
            progress.was_replaced.store(true, Ordering::Relaxed);
        }

        // A replica that has lost its Raft task since the last check is no longer late.
        for partition in before.values().filter_map(|leader| leader.partition.upgrade()) {
            if !partition.has_raft_task() {
                partition.set_commits(Commits::Timely);
            }
        }

        let mut uncommitted = BTreeMap::new();
        let mut newly_stuck = Vec::new();
        for partition in awake {
            let applied = match partition.awaits_commit_after() {
                // Skip leaders that are not serving yet: they are not advertised to peers anyway.
                Some(awaited) if !partition.is_waiting() => awaited.applied,
                _ => {
                    partition.set_commits(Commits::Timely);
                    continue;
                }
            };

            let (checks, commits) = match before.get(&partition.replica()) {
                Some(last) if last.applied == applied => {
                    let checks = count_missed_commit(last.checks, self.reaches_majority(&partition));
                    (checks, if checks < STUCK_CHECKS { Commits::Late } else { Commits::Stuck })
                }
                _ => (0, Commits::Timely),
            };
            partition.set_commits(commits);
            if checks == STUCK_CHECKS {
                newly_stuck.push(format!("{partition:?}"));
            }

            let leader = Uncommitted { partition: Arc::downgrade(&partition), applied, checks };
            uncommitted.insert(partition.replica(), leader);
        }

        let has_stuck_leaders = uncommitted.values().any(|leader| leader.checks >= STUCK_CHECKS);
        progress.has_stuck_leaders.store(has_stuck_leaders, Ordering::Relaxed);
        if !newly_stuck.is_empty() {
            self.context.note(
                "leaders cannot commit although their followers' nodes respond: other replicas may take over",
                newly_stuck,
            );
        }
        uncommitted
    }

    /// If this node leads the metadata log but cannot act as controller, transfers that leadership. One such case is a
    /// leader that was demoted to learner: openraft lets it send heartbeats forever, which prevents an election.
    /// Starting a transfer stops the heartbeats. The voters then hold an election, even if the transfer's target does
    /// not exist.
    fn check_controller(&self, is_stalled: bool) {
        let metadata = &self.context.metadata;
        let own = metadata.replica();
        let raft_handle = metadata.raft_handle();

        // A controller with a corrupt log cannot replicate the metadata to a new node.
        let is_corrupt = metadata.health() == Health::Corrupt
            && metadata.voters().into_iter().any(|voter| self.is_intact_peer(ReplicaId(voter)));
        let is_willing =
            |voter| self.node_of_metadata_replica(voter).is_some_and(|node| self.is_willing_to_lead(node));
        let has_fitter_voter =
            self.is_unfit() && metadata.voters().into_iter().map(ReplicaId).any(is_willing);
        let is_unfit = is_stalled || is_corrupt || has_fitter_voter || self.has_withdrawn();
        if self.context.is_metadata_leader() && !is_unfit {
            return;
        }

        // Only a Raft leader knows its followers' progress.
        let (Some(raft_handle), Some(ReplicationProgress { match_indexes, .. })) =
            (raft_handle, metadata.progress())
        else {
            return;
        };
        let voters = metadata.voters();
        if !is_unfit && voters.contains(&own.0) {
            return;
        }

        let candidates =
            match_indexes.into_iter().filter(|(replica, _)| *replica != own && voters.contains(&replica.0));
        let best = candidates.max_by_key(|(replica, match_index)| {
            let is_alive = self.node_of_metadata_replica(*replica).is_some_and(|node| self.is_alive(node));
            let can_repair = is_corrupt && self.is_intact_peer(*replica);
            (is_alive, can_repair, has_fitter_voter && is_willing(*replica), *match_index)
        });
        let Some((best, match_index)) = best else { return };

        // A lagging transfer target would wait for its missing entries, and would reject other candidates meanwhile. So
        // if even the best target lags, transfer leadership to a nonexistent replica, which forces an election.
        let is_caught_up = metadata.log().last_log_id().is_none_or(|last| last.index <= match_index);
        let target = if is_caught_up { best } else { NO_REPLICA };
        // If the Raft task has exited, the next check tries again.
        tasks::spawn(async move { raft_handle.trigger().transfer_leader(target.0).await });
    }

    /// Whether a metadata replica is on another node that is alive and reports no offline replicas.
    fn is_intact_peer(&self, replica: ReplicaId) -> bool {
        let Some(node) = self.node_of_metadata_replica(replica) else { return false };
        replica != self.context.metadata.replica()
            && self.is_alive(node)
            && !self.faults_of(node).contains(&NodeFault::OfflineReplicas)
    }

    fn check_links(&self) {
        let progress = self.context.replicas.progress();
        let is_unreachable = self.is_unreachable();
        count_consecutive(&progress.unreachable_checks, is_unreachable);
        count_consecutive(&progress.cut_off_checks, is_unreachable || self.is_cut_off());
    }
}

/// The WAL's state at one check.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct WalState {
    group_commits: u64,
    has_queued_writes: bool,
}

/// Tracks whether the metadata log commits while this node leads it.
#[derive(Default)]
struct ControllerCommits {
    /// The result of `Partition::awaits_commit_after` at the last check.
    awaits_commit_after: Option<AwaitedCommit>,
    /// The number of checks at which the controller could have committed but did not.
    checks: u32,
}

impl ControllerCommits {
    fn check(&mut self, membership: &Membership) {
        let awaited = membership.context.metadata.awaits_commit_after();
        if awaited.is_some() && awaited == self.awaits_commit_after {
            self.checks = count_missed_commit(self.checks, membership.other_voters_work());
        } else {
            *self = Self { awaits_commit_after: awaited, checks: 0 };
        }
    }
}

/// Runs the progress checks until the node is dropped. Never blocks on a disk, a peer or a Raft task.
pub(crate) async fn watch_progress(membership: Weak<Membership>) {
    let mut last_wal = WalState::default();
    let mut uncommitted = BTreeMap::new();
    let mut awake = Subset::awake();
    let mut controller_commits = ControllerCommits::default();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(membership) = membership.upgrade() else { return };
        let context = &membership.context;

        let queue = context.flusher.queue();
        let wal =
            WalState { group_commits: queue.completed_rounds(), has_queued_writes: queue.queued_bytes() > 0 };
        let is_wal_unchanged = wal == last_wal;
        last_wal = wal;
        membership.check_disk(is_wal_unchanged && wal.has_queued_writes);
        if membership.cluster.is_none() {
            continue;
        }

        // Skip the scan if nothing was appended, and no leader has woken.
        let has_woken = context.replicas.take_has_woken();
        let has_appended = !is_wal_unchanged || wal.has_queued_writes;
        if has_woken || has_appended || !uncommitted.is_empty() {
            uncommitted = membership.check_commits(awake.members(context), uncommitted);
        }

        membership.check_links();
        controller_commits.check(&membership);
        let is_stalled =
            context.replicas.progress().stays_unreachable() || controller_commits.checks >= STUCK_CHECKS;
        membership.check_controller(is_stalled);
    }
}
