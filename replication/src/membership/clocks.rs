//! Compares the nodes' system clocks, which heartbeats carry, so that one wrong clock is outvoted.

use std::{ops::RangeInclusive, time::Duration};

use super::{Membership, heartbeat::LIVENESS_TIMEOUT};

impl Membership {
    pub(super) fn monotonic_ms(&self) -> i64 {
        i64::try_from((self.context.options.monotonic)().as_millis()).unwrap_or(i64::MAX)
    }

    /// The present time on each node that this one has heard from. A node that is down still counts, because a wrong
    /// clock matters most when its node takes over.
    fn clocks(&self) -> Vec<i64> {
        let mut times = vec![(self.context.options.system_now)()];
        if let Some(cluster) = &self.cluster {
            let image = self.context.metadata();
            let peers = cluster.peer_status();
            let members = image.brokers.keys().filter_map(|node| peers.get(node));
            times.extend(members.map(|it| it.ahead_ms.saturating_add(self.monotonic_ms())));
        }
        times
    }

    /// The median of the nodes' clocks, in milliseconds since the epoch; with an even number, the two in the middle.
    pub(crate) fn median_time(&self) -> RangeInclusive<i64> {
        let mut times = self.clocks();
        times.sort_unstable();
        times[(times.len() - 1) / 2]..=times[times.len() / 2]
    }

    /// Waits briefly for the first heartbeats after a start: until two clocks agree, or all are known.
    pub(crate) async fn wait_for_clocks(&self, tolerance_ms: i64) {
        let is_known = || {
            let times = self.clocks();
            times.len() >= self.context.metadata().brokers.len()
                || times[1..].iter().any(|other| other.abs_diff(times[0]) <= tolerance_ms.unsigned_abs())
        };
        let known = async {
            while !is_known() {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        // The other nodes may be down.
        let _ = tokio::time::timeout(LIVENESS_TIMEOUT, known).await;
    }
}
