//! Whether a node is trusted with replicas and leadership. The broker runs the checks, and heartbeats carry the result.

use std::sync::atomic::Ordering;

use super::Membership;
use crate::{NodeFault, NodeId, lock};

impl Membership {
    /// Publishes the faults that the broker's checks have found. A new node stays unproven until it `has_passed` them.
    pub(crate) fn report_checks(&self, faults: Vec<NodeFault>, has_passed: bool) {
        self.is_unfit.store(faults.iter().any(|fault| fault.makes_unfit()), Ordering::Relaxed);
        if has_passed {
            self.is_unproven.store(false, Ordering::Relaxed);
        }

        let mut failed = lock(&self.failed_checks);
        for fault in failed.iter().chain(&faults) {
            self.report_fault(*fault, faults.contains(fault));
        }
        *failed = faults;
    }

    /// Call this before the first heartbeat. A node that is new to a cluster in use gets nothing before its checks.
    pub(crate) fn begin_unproven_if_new(&self) {
        let image = self.context.metadata();
        let is_new = image.replica_count(self.context.node_id()) == 0 && !image.topics.is_empty();
        self.is_unproven.store(is_new, Ordering::Relaxed);
    }

    pub(crate) fn is_unproven(&self) -> bool {
        self.is_unproven.load(Ordering::Relaxed)
    }

    /// Whether this node has failed a check, or has yet to pass them.
    pub(crate) fn is_unfit(&self) -> bool {
        self.is_unproven() || self.is_unfit.load(Ordering::Relaxed)
    }

    /// Whether `node`, which may be this one, is alive and may get new replicas.
    pub(crate) fn is_fit(&self, node: NodeId) -> bool {
        if node == self.context.node_id() { !self.is_unfit() } else { self.is_fit_peer(node) }
    }

    /// The faults of `node`, which may be this one, with which it might not return after a stop.
    pub(crate) fn restart_faults(&self, node: NodeId) -> Vec<NodeFault> {
        let is_own = node == self.context.node_id();
        let mut faults = if is_own { lock(&self.failed_checks).clone() } else { self.faults_of(node) };
        faults.retain(|fault| fault.endangers_restart());
        faults
    }
}
