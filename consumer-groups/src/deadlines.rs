//! An ordered set of timeouts. The caller runs a single timer that sleeps until `Deadlines::next`.

use std::{
    collections::{BTreeSet, HashMap},
    hash::Hash,
    sync::Arc,
};

/// Identifies a timeout.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Deadline {
    /// A member's session timeout.
    Session {
        group_id: Arc<str>,
        /// May identify a pending member: one that was given an ID but has not yet joined with it.
        member_id: Arc<str>,
    },
    /// The rebalance timeout within which a consumer group member must revoke partitions.
    Revocation { group_id: Arc<str>, member_id: Arc<str> },
    /// End of the join phase of a rebalance.
    Join { group_id: Arc<str> },
    /// Deadline for members to send SyncGroup.
    Sync { group_id: Arc<str> },
    /// The periodic check for expired offsets.
    Expiry,
}

/// A set of unique deadlines, ordered by due time.
#[derive(Debug)]
pub(crate) struct Deadlines<D = Deadline> {
    due: HashMap<D, i64>,
    order: BTreeSet<(i64, D)>,
}

impl<D> Default for Deadlines<D> {
    fn default() -> Self {
        Self { due: HashMap::new(), order: BTreeSet::new() }
    }
}

impl<D: Clone + Hash + Ord> Deadlines<D> {
    /// Sets or moves a deadline.
    pub(crate) fn set(&mut self, deadline: D, due_ms: i64) {
        if let Some(earlier) = self.due.insert(deadline.clone(), due_ms) {
            if earlier == due_ms {
                return;
            }
            self.order.remove(&(earlier, deadline.clone()));
        }
        self.order.insert((due_ms, deadline));
    }

    /// Removes a deadline, if it is set.
    pub(crate) fn cancel(&mut self, deadline: &D) {
        if let Some(due_ms) = self.due.remove(deadline) {
            self.order.remove(&(due_ms, deadline.clone()));
        }
    }

    pub(crate) fn is_set(&self, deadline: &D) -> bool {
        self.due.contains_key(deadline)
    }

    /// The due time of the earliest deadline.
    pub(crate) fn next(&self) -> Option<i64> {
        self.order.first().map(|(due_ms, _)| *due_ms)
    }

    /// Shifts all deadlines by `by_ms` after a wall-clock jump.
    pub(crate) fn shift(&mut self, by_ms: i64) {
        for due_ms in self.due.values_mut() {
            *due_ms = due_ms.saturating_add(by_ms);
        }
        self.order = self.due.iter().map(|(deadline, due_ms)| (*due_ms, deadline.clone())).collect();
    }

    /// Takes the earliest deadline that is due at `now_ms`.
    pub(crate) fn pop(&mut self, now_ms: i64) -> Option<D> {
        if self.next()? > now_ms {
            return None;
        }
        let (_, deadline) = self.order.pop_first()?;
        self.due.remove(&deadline);
        Some(deadline)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn join(group: &str) -> Deadline {
        Deadline::Join { group_id: group.into() }
    }

    /// A moved deadline fires once, at its new time.
    #[test]
    fn moved_and_cancelled() {
        let mut deadlines = Deadlines::default();
        deadlines.set(join("a"), 10);
        deadlines.set(join("b"), 20);
        deadlines.set(join("a"), 30);
        assert_eq!(deadlines.next(), Some(20));
        assert_eq!(deadlines.pop(19), None);
        assert_eq!(deadlines.pop(40), Some(join("b")));
        assert_eq!(deadlines.pop(40), Some(join("a")));
        assert_eq!(deadlines.pop(40), None);
        deadlines.set(join("c"), 50);
        deadlines.cancel(&join("c"));
        assert!(!deadlines.is_set(&join("c")));
        assert_eq!(deadlines.next(), None);
    }
}
