//! Detects a blocked thread. Heartbeats have a thread of their own, so they do not prove that the threads which serve
//! the partitions are running. While one of those is blocked, the node withdraws as it does for a stalled disk, and
//! other nodes take over.

use std::{sync::Weak, time::Duration};

use super::Membership;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A thread is blocked if it has not run a new task after this many checks. Checks are counted instead of time, so
/// that a pause of the whole process blames no thread.
const BLOCKED_CHECKS: u32 = 4;

/// Runs the checks until the node is dropped.
pub(crate) async fn watch_threads(membership: Weak<Membership>) {
    let Some(runtimes) = membership.upgrade().map(|it| {
        let runtimes = it.context.options.runtimes.iter().chain([it.context.replicas.control_runtime()]);
        runtimes.cloned().collect::<Vec<_>>()
    }) else {
        return;
    };
    let mut probes: Vec<_> = runtimes.iter().map(|runtime| (runtime.spawn(async {}), 0)).collect();
    let mut was_blocked = false;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(membership) = membership.upgrade() else { return };
        for (runtime, (probe, checks)) in runtimes.iter().zip(&mut probes) {
            match probe.is_finished() {
                true => (*probe, *checks) = (runtime.spawn(async {}), 0),
                false => *checks += 1,
            }
        }
        let is_blocked = probes.iter().any(|(_, checks)| *checks >= BLOCKED_CHECKS);
        match (std::mem::replace(&mut was_blocked, is_blocked), is_blocked) {
            (false, true) => {
                tracing::warn!("a thread has been blocked for {:?}", CHECK_INTERVAL * BLOCKED_CHECKS)
            }
            (true, false) => tracing::info!("all threads are running again"),
            _ => {}
        }
        // If the other nodes are in trouble too, withdrawing would only stop the partitions that still work.
        let progress = membership.context.replicas.progress();
        progress.set_blocked(is_blocked && (progress.has_withdrawn() || membership.other_disks_work()));
    }
}
