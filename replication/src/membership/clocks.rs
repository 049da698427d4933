//! Compares the nodes' system clocks, which heartbeats carry, so that one wrong clock is outvoted.

use std::{ops::RangeInclusive, time::Duration};

use super::{Membership, heartbeat::LIVENESS_TIMEOUT};
use crate::metadata::CLOCK_TOLERANCE_MS;

/// How often `Membership::wait_for_clocks` checks for new heartbeats.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Another node's system clock.
struct PeerClock {
    now_ms: i64,
    /// Whether the peer has found another clock that agrees with its own.
    is_confirmed: bool,
}

impl Membership {
    pub(super) fn monotonic_ms(&self) -> i64 {
        i64::try_from((self.context.options.monotonic)().as_millis()).unwrap_or(i64::MAX)
    }

    /// The clock of each other node that this one has heard from. A node that is down still counts, because a wrong clock
    /// matters most when its node takes over.
    fn other_clocks(&self) -> Vec<PeerClock> {
        let Some(cluster) = &self.cluster else { return Vec::new() };
        let image = self.context.metadata();
        let monotonic_ms = self.monotonic_ms();

        let peers = cluster.peer_status();
        let members = image.brokers.keys().filter_map(|node| peers.get(node));
        members
            .map(|peer| PeerClock {
                now_ms: peer.ahead_ms.saturating_add(monotonic_ms),
                is_confirmed: peer.is_clock_confirmed,
            })
            .collect()
    }

    /// Whether another node's clock agrees with this one's.
    pub(crate) fn is_clock_confirmed(&self) -> bool {
        let own_ms = (self.context.options.system_now)();
        self.other_clocks()
            .iter()
            .any(|clock| clock.now_ms.abs_diff(own_ms) <= CLOCK_TOLERANCE_MS.unsigned_abs())
    }

    /// The median of the nodes' clocks, in milliseconds since the epoch; with an even number, the two in the middle.
    pub(crate) fn median_time(&self) -> RangeInclusive<i64> {
        let others = self.other_clocks();
        // A node that starts while the third is down knows only two clocks, but its peer has compared its own with the third.
        let is_outvoted = matches!(others[..], [PeerClock { is_confirmed: true, .. }])
            && !self.is_clock_confirmed()
            && self.context.metadata().brokers.len() > 2;

        let mut times: Vec<i64> = others.iter().map(|clock| clock.now_ms).collect();
        if !is_outvoted {
            times.push((self.context.options.system_now)());
        }
        times.sort_unstable();
        times[(times.len() - 1) / 2]..=times[times.len() / 2]
    }

    /// How far this node's wall time is behind the median. Without other clocks to compare with, that is 0.
    pub(crate) fn behind_ms(&self) -> i64 {
        if self.other_clocks().is_empty() {
            return 0;
        }
        self.median_time().start().saturating_sub((self.context.options.now)())
    }

    /// Waits briefly for the first heartbeats after a start: until two clocks agree, or all are known.
    pub(crate) async fn wait_for_clocks(&self) {
        let is_known = || {
            self.is_clock_confirmed()
                || self.other_clocks().len() + 1 >= self.context.metadata().brokers.len()
        };
        let known = async {
            while !is_known() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };

        // The other nodes may be down.
        let _ = tokio::time::timeout(LIVENESS_TIMEOUT, known).await;
    }
}
