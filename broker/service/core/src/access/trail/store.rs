//! The recent changes of all nodes, in memory.

use std::collections::BTreeMap;

use replication::NodeId;
use serde::{Deserialize, Serialize};

use super::Entry;

/// The number of changes that are kept of each `Kind`.
const MAX_PER_KIND: usize = 200;

/// Identifies a change in the whole cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct EntryId {
    /// A random number for each start of a node.
    boot: u64,
    sequence: u64,
}

/// Changes displace only older ones of their own kind.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Kind {
    action: String,
    is_by_broker: bool,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    at_ms: i64,
    id: EntryId,
}

/// What one node sends to another.
#[derive(Serialize, Deserialize)]
pub(super) struct Update {
    entries: Vec<(EntryId, Entry)>,
    /// The sender's latest own change.
    latest: EntryId,
}

pub(super) struct Store {
    by_kind: BTreeMap<Kind, BTreeMap<Position, Entry>>,
    latest: EntryId,
    /// The `latest` of each peer's last update.
    pulled: BTreeMap<NodeId, EntryId>,
}

impl Store {
    pub(super) fn new(boot: u64) -> Self {
        Self { by_kind: BTreeMap::new(), latest: EntryId { boot, sequence: 0 }, pulled: BTreeMap::new() }
    }

    pub(super) fn add_own(&mut self, entry: Entry) {
        self.latest.sequence += 1;
        self.add(self.latest, entry);
    }

    /// Adding a change again has no effect.
    fn add(&mut self, id: EntryId, entry: Entry) {
        let kind = Kind { action: entry.action.clone(), is_by_broker: entry.user.is_none() };
        let entries = self.by_kind.entry(kind).or_default();

        entries.insert(Position { at_ms: entry.at_ms, id }, entry);
        if entries.len() > MAX_PER_KIND {
            entries.pop_first();
        }
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.by_kind.values().flat_map(BTreeMap::values)
    }

    pub(super) fn pulled_from(&self, peer: NodeId) -> Option<EntryId> {
        self.pulled.get(&peer).copied()
    }

    /// This node's changes after `known`. The first update after a restart of either node has those of all nodes, so
    /// that a change outlives the node that recorded it.
    pub(super) fn update_after(&self, known: Option<EntryId>) -> Update {
        let mut entries = Vec::new();
        if known == Some(self.latest) {
            return Update { entries, latest: self.latest };
        }

        let known = known.filter(|known| known.boot == self.latest.boot);
        for (Position { id, .. }, entry) in self.by_kind.values().flatten() {
            if known.is_none_or(|known| id.boot == known.boot && id.sequence > known.sequence) {
                entries.push((*id, entry.clone()));
            }
        }
        Update { entries, latest: self.latest }
    }

    pub(super) fn apply(&mut self, peer: NodeId, update: Update) {
        for (id, entry) in update.entries {
            self.add(id, entry);
        }
        self.pulled.insert(peer, update.latest);
    }
}
