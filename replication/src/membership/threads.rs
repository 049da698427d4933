//! Detects a blocked thread. Heartbeats have a thread of their own, so they do not prove that the threads which serve
//! the partitions are running. While one of those is blocked, the node withdraws as it does for a stalled disk: its
//! heartbeats are empty, so the other nodes count it as down and take over.

use std::{sync::Weak, time::Duration};

use tokio::{runtime::Handle, task::JoinHandle};

use super::Membership;
use crate::tasks;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A thread is blocked if it has made no progress at this many checks. Checks are counted instead of time, so that a
/// pause of the whole process blames no thread.
const BLOCKED_CHECKS: u32 = 4;

/// Watches one runtime's thread.
struct Probe {
    runtime: Handle,
    /// An empty task. On a busy runtime it can wait behind thousands of others.
    task: JoinHandle<()>,
    /// The runtime's busy time, which it publishes after every few dozen polls.
    busy: Duration,
    checks_without_progress: u32,
}

impl Probe {
    fn new(runtime: &Handle) -> Self {
        let task = runtime.spawn(tasks::boxed(async {}));
        Self { runtime: runtime.clone(), task, busy: Duration::ZERO, checks_without_progress: 0 }
    }

    /// Returns the number of consecutive checks without progress.
    fn check(&mut self) -> u32 {
        let busy = self.runtime.metrics().worker_total_busy_duration(0);
        let has_polled = busy != self.busy;
        self.busy = busy;

        let is_finished = self.task.is_finished();
        if is_finished {
            self.task = self.runtime.spawn(tasks::boxed(async {}));
        }

        if has_polled || is_finished {
            self.checks_without_progress = 0;
        } else {
            self.checks_without_progress += 1;
        }
        self.checks_without_progress
    }
}

/// Starts a probe on each worker and on the control runtime.
fn start_probes(membership: &Membership) -> Vec<Probe> {
    let context = &membership.context;
    context.options.runtimes.iter().chain([context.replicas.control_runtime()]).map(Probe::new).collect()
}

/// Runs the checks until the node is dropped.
pub(crate) async fn watch_threads(membership: Weak<Membership>) {
    let Some(mut probes) = membership.upgrade().map(|membership| start_probes(&membership)) else { return };
    let mut was_blocked = false;
    let mut had_withdrawn = false;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(membership) = membership.upgrade() else { return };

        let mut longest_stall = 0;
        for probe in &mut probes {
            longest_stall = longest_stall.max(probe.check());
        }

        let is_slow = longest_stall > 0;
        let is_blocked = longest_stall >= BLOCKED_CHECKS;
        if is_blocked && !was_blocked {
            tracing::warn!("a thread has been blocked for {:?}", CHECK_INTERVAL * BLOCKED_CHECKS);
        } else if was_blocked && !is_blocked {
            tracing::info!("all threads are running again");
        }
        was_blocked = is_blocked;

        // If the other nodes are in trouble too, withdrawing would only stop the partitions that still work.
        let stays_withdrawn = is_blocked && had_withdrawn && membership.live_peers().len() >= 2;
        let withdraws = stays_withdrawn || (is_blocked && membership.other_disks_work());
        membership.context.replicas.progress().set_threads(is_slow, withdraws);
        had_withdrawn = withdraws;
    }
}
