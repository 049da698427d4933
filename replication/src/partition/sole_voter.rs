//! Tracks whether a replica is the only voter of its Raft group, which lets it commit and lead without asking anybody.

use log_store::ReplicaId;
use openraft::{EmptyNode, Membership};

/// A membership takes effect when it is appended, but a truncation can remove it until it is applied. So this keeps the
/// applied one, and all that follow it in the log.
#[derive(Debug, Default)]
pub(super) struct SoleVoter {
    is_alone: bool,
    in_applied: bool,
    unapplied: Vec<Unapplied>,
}

#[derive(Debug)]
struct Unapplied {
    index: u64,
    is_alone: bool,
}

/// Whether `replica` is the only voter of `membership`.
pub(super) fn is_only_voter(membership: &Membership<u64, EmptyNode>, replica: ReplicaId) -> bool {
    membership.voter_ids().eq([replica.0])
}

impl SoleVoter {
    pub(super) fn is_alone(&self) -> bool {
        self.is_alone
    }

    /// Records the voters of a group whose log is still empty.
    pub(super) fn initialize(&mut self, is_alone: bool) {
        self.is_alone = is_alone;
    }

    /// Records a membership that is appended. It can end being alone at once, but begin it only once it is applied.
    pub(super) fn append(&mut self, index: u64, is_alone: bool) {
        self.unapplied.push(Unapplied { index, is_alone });
        self.is_alone &= is_alone;
    }

    /// Records a membership that recovery finds after the applied entries. It may be committed, and if the replica is
    /// its only voter, nobody else will say so.
    pub(super) fn recover(&mut self, index: u64, is_alone: bool) {
        self.unapplied.push(Unapplied { index, is_alone });
        self.is_alone = is_alone;
    }

    /// Records the membership that is in effect at the applied entry `index`.
    pub(super) fn apply(&mut self, index: u64, is_alone: bool) {
        self.in_applied = is_alone;
        self.unapplied.retain(|membership| membership.index > index);
        self.update();
    }

    /// Records that the log now ends at `last_index`.
    pub(super) fn truncate(&mut self, last_index: Option<u64>) {
        let count = self.unapplied.len();
        self.unapplied.retain(|membership| Some(membership.index) <= last_index);
        if self.unapplied.len() < count {
            self.update();
        }
    }

    fn update(&mut self) {
        self.is_alone = self.in_applied && self.unapplied.iter().all(|membership| membership.is_alone);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_truncation_undoes_the_memberships_that_it_removes() {
        let mut voter = SoleVoter::default();
        voter.apply(0, false);
        voter.recover(5, true);
        voter.truncate(Some(5));
        assert!(voter.is_alone());
        voter.truncate(Some(4));
        assert!(!voter.is_alone());

        voter.apply(5, true);
        voter.append(8, false);
        assert!(!voter.is_alone());
        voter.truncate(Some(7));
        assert!(voter.is_alone());
    }

    #[test]
    fn an_applied_membership_does_not_override_a_later_one() {
        let mut voter = SoleVoter::default();
        voter.append(0, true);
        voter.append(3, false);
        voter.apply(0, true);
        assert!(!voter.is_alone());
    }
}
