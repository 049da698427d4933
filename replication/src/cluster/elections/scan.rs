//! Chooses the local replicas to check for a needed election, so that the work grows with what has changed.
//!
//! | what happened | replicas to check |
//! | --- | --- |
//! | a local replica changed, or a peer reported a change of its leaders | those partitions |
//! | a node went down or came back, or its heartbeat flags changed | all |
//! | anything, and `FULL_SCAN_INTERVAL` has passed | all, because a vote or a reassignment is not recorded as a change |

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use log_store::ReplicaId;
use tokio::time::Instant;

use super::Elections;
use crate::Partition;

const FULL_SCAN_INTERVAL: Duration = Duration::from_secs(2);

/// What the last check has seen.
#[derive(Default)]
pub(super) struct Scan {
    views: Option<BTreeMap<i32, Vec<i32>>>,
    /// The versions of the logs of local and of reported changes.
    versions: (u64, u64),
    full_scan_at: Option<Instant>,
}

impl Scan {
    /// The replicas to check now, including those in `pending`.
    pub(super) fn next(
        &mut self,
        elections: &Elections,
        pending: impl Iterator<Item = ReplicaId>,
    ) -> Vec<Arc<Partition>> {
        let (replicas, membership) = (&elections.context.replicas, &elections.membership);
        let (local_version, local) = replicas.changes().since(self.versions.0);
        let (reported_version, reported) = membership.reported_since(self.versions.1);
        self.versions = (local_version, reported_version);
        let views = Some(membership.views());
        let is_due = std::mem::replace(&mut self.views, views.clone()) != views
            || self.full_scan_at.is_some_and(|at| at <= Instant::now());
        let (false, Some(local), Some(reported)) = (is_due, local, reported) else {
            self.full_scan_at = None;
            return replicas.partitions();
        };
        let mut changed: BTreeSet<_> =
            local.iter().chain(&reported).map(|it| (it.topic, it.partition)).collect();
        if !changed.is_empty() {
            self.full_scan_at.get_or_insert_with(|| Instant::now() + FULL_SCAN_INTERVAL);
        }
        changed
            .extend(pending.filter_map(|it| replicas.by_replica(it)).map(|it| (it.topic_id(), it.index())));
        changed.into_iter().filter_map(|(topic, index)| replicas.partition(topic, index)).collect()
    }
}
