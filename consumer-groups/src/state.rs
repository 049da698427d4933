//! The states of groups.

/// The state of a group, displayed with Kafka's names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// The group has no members, but may have committed offsets.
    Empty,
    /// Waiting for members to join the next generation.
    PreparingRebalance,
    /// Waiting for the leader to send the assignment.
    CompletingRebalance,
    /// A consumer group's target assignment needs to be recomputed.
    Assigning,
    /// A consumer group's members are converging to the target assignment.
    Reconciling,
    /// The rebalance is complete, and SyncGroup returns each member's assignment.
    Stable,
    /// The group does not exist.
    Dead,
}

impl State {
    /// The name in Kafka's protocol.
    pub fn name(self) -> &'static str {
        match self {
            Self::Empty => "Empty",
            Self::PreparingRebalance => "PreparingRebalance",
            Self::CompletingRebalance => "CompletingRebalance",
            Self::Assigning => "Assigning",
            Self::Reconciling => "Reconciling",
            Self::Stable => "Stable",
            Self::Dead => "Dead",
        }
    }
}

impl std::fmt::Display for State {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}
