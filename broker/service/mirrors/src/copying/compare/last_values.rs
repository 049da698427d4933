//! The keys of a compacted topic whose last values may differ.
//!
//! The clusters have the same offsets, so a key is in doubt only from a record that one of them lacks to its next record
//! that both have. If more keys are in doubt than fit into memory, those with the highest hashes are left to another pass.

use std::collections::BTreeMap;

use super::logs::{Entry, Side};

/// They take about 30 MB.
const MAX_KEYS: usize = 500_000;

/// A key's last record in one cluster.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Last {
    /// Nothing that could be a difference: the key has no record in this cluster, or both clusters have its last one.
    #[default]
    NoneOrShared,
    Value {
        offset: i64,
    },
    Tombstone {
        offset: i64,
    },
}

#[derive(Default)]
struct Doubt {
    source: Last,
    here: Last,
    /// Whether [`LastValues::recall`] has set one of the two.
    is_recalled: bool,
}

impl Doubt {
    /// If the key ends with a tombstone in only one cluster: its offset, and the key's last record in the other.
    fn lone_tombstone(&mut self) -> Option<(i64, &mut Last)> {
        match (self.source, self.here) {
            (Last::Tombstone { offset }, Last::NoneOrShared | Last::Value { .. }) => {
                Some((offset, &mut self.here))
            }
            (Last::NoneOrShared | Last::Value { .. }, Last::Tombstone { offset }) => {
                Some((offset, &mut self.source))
            }
            _ => None,
        }
    }
}

/// A value that is the last of its key in only one cluster. It is a difference if that cluster still has it.
#[derive(Clone, Copy)]
pub(super) struct Suspect {
    pub(super) side: Side,
    pub(super) offset: i64,
    /// Whether the other cluster has a later value.
    pub(super) is_outdated: bool,
}

/// The state of one pass.
pub(super) struct LastValues {
    /// By the hash of the key.
    doubts: BTreeMap<u64, Doubt>,
    first_hash: u64,
    /// Where the next pass begins, if one is needed.
    end_hash: Option<u64>,
}

impl LastValues {
    pub(super) fn from_hash(first_hash: u64) -> Self {
        Self { doubts: BTreeMap::new(), first_hash, end_hash: None }
    }

    pub(super) fn next_hash(&self) -> Option<u64> {
        self.end_hash
    }

    pub(super) fn is_empty(&self) -> bool {
        self.doubts.is_empty()
    }

    /// Notes a record that both clusters have, or that replaces the compared ones.
    pub(super) fn settle(&mut self, entry: &Entry) {
        if let Some(update) = entry.update {
            self.doubts.remove(&update.key_hash);
        }
    }

    /// Notes a record that only one cluster has.
    pub(super) fn doubt(&mut self, side: Side, entry: &Entry) {
        let Some(update) = entry.update else { return };
        let hash = update.key_hash;
        if hash < self.first_hash || self.end_hash.is_some_and(|end| hash >= end) {
            return;
        }

        let offset = entry.offset();
        let last = if update.is_tombstone { Last::Tombstone { offset } } else { Last::Value { offset } };
        let doubt = self.doubts.entry(hash).or_default();
        // The source lacks a value and its tombstone, so it has compacted the key away.
        let is_compacted_away = update.is_tombstone
            && doubt.source == Last::NoneOrShared
            && matches!(doubt.here, Last::Value { .. });
        match side {
            Side::Source => doubt.source = last,
            Side::Here if is_compacted_away => _ = self.doubts.remove(&hash),
            Side::Here => doubt.here = last,
        }

        if self.doubts.len() > MAX_KEYS {
            self.end_hash = self.doubts.pop_last().map(|(hash, _)| hash);
        }
    }

    /// The offset of the last tombstone that only one cluster has, which is how far [`LastValues::recall`] must read.
    pub(super) fn last_lone_tombstone(&mut self) -> Option<i64> {
        self.doubts.values_mut().filter_map(|doubt| Some(doubt.lone_tombstone()?.0)).max()
    }

    /// Notes a record of the log here, which is read again to find the value that a lone tombstone deletes.
    ///
    /// The cluster without the tombstone may still end the key with that value, but the first reading keeps no record
    /// that both clusters have. That cluster can be the source: the offsets are the same, so the record here stands in for
    /// the source's. This only yields a [`Suspect`], which is later looked up in its own cluster.
    pub(super) fn recall(&mut self, entry: &Entry) {
        let Some(update) = entry.update else { return };
        let Some(doubt) = self.doubts.get_mut(&update.key_hash) else { return };
        let was_recalled = doubt.is_recalled;
        let Some((tombstone_offset, undeleted_side)) = doubt.lone_tombstone() else { return };

        // A value from the first reading is certainly that cluster's last one.
        let is_certain = *undeleted_side != Last::NoneOrShared && !was_recalled;
        let offset = entry.offset();
        if offset < tombstone_offset && !is_certain {
            // An earlier tombstone deletes the values before it, so it leaves none to suspect.
            *undeleted_side = if update.is_tombstone { Last::NoneOrShared } else { Last::Value { offset } };
            doubt.is_recalled = true;
        }
    }

    /// In the order of their offsets.
    pub(super) fn into_suspects(self) -> Vec<Suspect> {
        let mut suspects = Vec::new();
        for doubt in self.doubts.into_values() {
            let (side, offset, is_outdated) = match (doubt.source, doubt.here) {
                (Last::Value { offset: source }, Last::Value { offset: here }) if source < here => {
                    (Side::Source, source, true)
                }
                (Last::Value { .. }, Last::Value { offset }) => (Side::Here, offset, true),
                (Last::Value { offset }, _) => (Side::Source, offset, false),
                (_, Last::Value { offset }) => (Side::Here, offset, false),
                _ => continue,
            };
            suspects.push(Suspect { side, offset, is_outdated });
        }
        suspects.sort_unstable_by_key(|suspect| suspect.offset);
        suspects
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::copying::{compare::logs::Update, fingerprint::Fingerprint};

    fn entry(offset: i64, is_tombstone: bool) -> Entry {
        Entry { fingerprint: Fingerprint::at(offset), update: Some(Update { key_hash: 7, is_tombstone }) }
    }

    fn suspects_in_source(values: LastValues) -> Vec<i64> {
        let suspects = values.into_suspects().into_iter();
        suspects
            .filter(|suspect| matches!(suspect.side, Side::Source))
            .map(|suspect| suspect.offset)
            .collect()
    }

    #[test]
    fn a_value_that_only_the_source_has_is_not_replaced_by_one_that_it_lacks() {
        let mut values = LastValues::from_hash(0);
        values.doubt(Side::Source, &entry(1, false));
        values.doubt(Side::Here, &entry(2, false));
        values.doubt(Side::Here, &entry(3, true));

        values.recall(&entry(2, false));
        values.recall(&entry(3, true));
        assert_eq!(suspects_in_source(values), [1]);
    }

    #[test]
    fn the_last_shared_value_before_a_lone_tombstone_is_the_suspect() {
        let mut values = LastValues::from_hash(0);
        values.doubt(Side::Here, &entry(3, true));

        values.recall(&entry(1, false));
        values.recall(&entry(2, false));
        assert_eq!(suspects_in_source(values), [2]);
    }
}
