//! The states of groups.

/// The state of a group; displayed as Kafka writes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// No members; perhaps offsets.
    Empty,
    /// Members are asked to join the next generation.
    PreparingRebalance,
    /// The generation is fixed; its leader works out the assignment.
    CompletingRebalance,
    /// The members of a consumer group are to get new targets.
    Assigning,
    /// They move towards their targets.
    Reconciling,
    /// Every member has, or can ask for, its assignment.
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
