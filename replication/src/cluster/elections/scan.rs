//! Chooses the local replicas to check for a needed election, so that the work grows with what has changed.
//!
//! | what happened | replicas to check |
//! | --- | --- |
//! | a local replica changed, or a peer reported a change of its leaders | those partitions |
//! | a node went down or came back, or a peer gained or lost its link to a node | the partitions with a replica on that node |
//! | any of these, a while ago | all, as a safeguard |

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use tokio::time::Instant;

use super::Elections;
use crate::{
    NodeId, Partition,
    context::selection::{Cursor, SharedPartitions},
    membership::heartbeat::{NodesAndFlags, is_node_id},
    partition::PartitionKey,
};

/// The delay of a full scan: this minimum, or longer on a node with many replicas.
const FULL_SCAN_DELAY: Duration = Duration::from_secs(2);
const FULL_SCAN_DELAY_PER_REPLICA: Duration = Duration::from_millis(1);

/// The nodes that each live peer can reach, and its heartbeat flags. A changed flag selects no partition by itself, but
/// schedules a full scan.
type Views = BTreeMap<NodeId, NodesAndFlags>;

/// What the last check has seen.
#[derive(Default)]
pub(super) struct Scan {
    views: Views,
    local: Cursor,
    /// The version of the log of reported changes.
    reported: u64,
    shared: SharedPartitions,
    full_scan_at: Option<Instant>,
}

impl Scan {
    /// The replicas to check now, including those in `pending`.
    pub(super) fn next(
        &mut self,
        elections: &Elections,
        pending: impl Iterator<Item = PartitionKey>,
    ) -> Vec<Arc<Partition>> {
        let context = &*elections.context;
        let changed_locally = self.local.changed(context);
        let (version, reported) = elections.membership.reported_since(self.reported);
        self.reported = version;
        let views_before = std::mem::replace(&mut self.views, elections.membership.nodes_and_flags_by_peer());

        // A full scan is also needed if either list of changes is unknown.
        let is_full_scan_due = self.full_scan_at.is_some_and(|at| at <= Instant::now());
        let (mut keys, reported) = match (changed_locally, reported) {
            (Some(keys), Some(reported)) if !is_full_scan_due => (keys, reported),
            _ => {
                self.full_scan_at = None;
                return context.replicas.partitions();
            }
        };

        keys.extend(reported.iter().map(|report| (report.topic, report.partition)));
        keys.extend(self.shared.with(context, &changed_nodes(&views_before, &self.views, context.node_id())));
        if !keys.is_empty() || views_before != self.views {
            let delay = FULL_SCAN_DELAY.max(FULL_SCAN_DELAY_PER_REPLICA * context.replicas.count() as u32);
            self.full_scan_at.get_or_insert_with(|| Instant::now() + delay);
        }

        keys.extend(pending);
        context.replicas.select(keys)
    }
}

/// The nodes whose partitions are affected by a change of the views. A link matters only to the partitions that have a
/// replica at both of its ends, so one end is enough.
fn changed_nodes(before: &Views, now: &Views, own: NodeId) -> BTreeSet<NodeId> {
    let mut changed = BTreeSet::new();
    for peer in before.keys().chain(now.keys()).filter(|peer| before.get(peer) != now.get(peer)) {
        let (Some(before), Some(now)) = (before.get(peer), now.get(peer)) else {
            changed.insert(*peer);
            continue;
        };

        let nodes = before.iter().chain(now).filter(|entry| is_node_id(**entry));
        let flipped = nodes.filter(|node| before.contains(node) != now.contains(node));
        changed
            .extend(flipped.map(|entry| NodeId(*entry)).map(|node| if node == own { *peer } else { node }));
    }
    changed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_of_the_views_affects_only_the_nodes_concerned() {
        let views = |all: &[(i32, &[i32])]| {
            all.iter().map(|(peer, it)| (NodeId(*peer), it.to_vec())).collect::<Views>()
        };
        let whole = views(&[(2, &[1, 3, 4]), (3, &[1, 2, 4]), (4, &[1, 2, 3])]);
        let changed = |now: &[(i32, &[i32])]| -> Vec<i32> {
            changed_nodes(&whole, &views(now), NodeId(1)).iter().map(|node| node.0).collect()
        };
        assert_eq!(changed(&[(2, &[1, 3]), (3, &[1, 2, 4])]), [4], "node 4 is down");
        assert_eq!(
            changed(&[(2, &[3, 4]), (3, &[1, 2, 4]), (4, &[1, 2, 3])]),
            [2],
            "2 cannot reach this node"
        );
        assert_eq!(changed(&[(2, &[1, 3, 4, -1]), (3, &[1, 2, 4]), (4, &[1, 2, 3])]), [0; 0], "a flag");
    }
}
