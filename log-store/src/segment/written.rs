//! Limits the number of segments that are open for writing, so that a node can have more partitions than it has file
//! descriptors or memory maps.
//!
//! At the limit, opening a segment closes another one that has not been written since the last checkpoint. If there is
//! none, a segment is synced first. A node that writes to more partitions than the limit between two checkpoints is
//! therefore slower.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, Weak},
};

use super::{Segment, lock};

/// How many segments are checked for one that needs no sync.
const CANDIDATES: usize = 32;

/// The segments that are open for writing.
#[derive(Debug)]
pub(super) struct WrittenSegments {
    limit: usize,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    by_key: BTreeMap<u64, Weak<Segment>>,
    /// The key at which the next search for a segment to close begins.
    cursor: u64,
}

impl WrittenSegments {
    pub(super) fn new(limit: usize) -> Self {
        Self { limit, state: Mutex::default() }
    }

    pub(super) fn len(&self) -> usize {
        lock(&self.state).by_key.len()
    }

    /// Registers a segment that was just opened, and closes others if there are too many.
    pub(super) fn add(&self, segment: &Arc<Segment>) {
        lock(&self.state).by_key.insert(segment.key, Arc::downgrade(segment));

        while self.len() > self.limit {
            let closed = self.close_one(segment.key);
            if !closed {
                break;
            }
        }
    }

    pub(super) fn remove(&self, key: u64) {
        lock(&self.state).by_key.remove(&key);
    }

    /// Closes a segment other than `kept`. Returns `false` if all candidates are in use.
    fn close_one(&self, kept: u64) -> bool {
        let candidates = self.candidates(kept);

        // Prefer a segment that needs no sync.
        for segment in candidates.iter().filter_map(Weak::upgrade) {
            if self.try_close(&segment) {
                return true;
            }
        }

        for segment in candidates.iter().filter_map(Weak::upgrade) {
            // A failed sync is remembered, and is fatal at the next checkpoint.
            let is_synced = segment.sync_data().is_ok();
            if is_synced && self.try_close(&segment) {
                return true;
            }
        }
        false
    }

    /// The next segments other than `kept`, in round-robin order from the cursor.
    fn candidates(&self, kept: u64) -> Vec<Weak<Segment>> {
        let state = lock(&self.state);
        let from_cursor = state.by_key.range(state.cursor..);
        let before_cursor = state.by_key.range(..state.cursor);

        from_cursor
            .chain(before_cursor)
            .filter(|(key, _)| **key != kept)
            .take(CANDIDATES)
            .map(|(_, segment)| Weak::clone(segment))
            .collect()
    }

    /// Closes and unregisters a segment that is unused and synced. Returns whether there is now one fewer registered.
    fn try_close(&self, segment: &Segment) -> bool {
        // Hold the lock, so that a write cannot reopen and register the segment before it is removed here.
        let mut state = lock(&self.state);
        state.cursor = segment.key + 1;

        if !segment.close_if_synced() {
            return false;
        }
        state.by_key.remove(&segment.key).is_some()
    }
}
