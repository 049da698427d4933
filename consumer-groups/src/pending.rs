//! Offsets that belong to open transactions: they are stored once their producer's transaction is committed (KIP-98).
//!
//! What is stored for a partition is what was written to the log last, whether its transaction is committed sooner or later than another's.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use crate::{offsets, request::CommittedOffset};

/// Group, topic and partition of an offset.
pub(crate) type Place = (Arc<str>, Arc<str>, i32);

#[derive(Debug)]
pub(crate) struct PendingOffset {
    pub(crate) committed: CommittedOffset,
    /// Something newer was stored for the partition.
    is_superseded: bool,
    /// Rises with each offset that is written.
    order: u64,
}

/// All of one partition of `__consumer_offsets`.
#[derive(Debug, Default)]
pub(crate) struct Pending {
    /// By producer id, with its epoch.
    transactions: BTreeMap<i64, (i16, BTreeMap<Place, PendingOffset>)>,
    /// How many transactions have an offset for a place.
    places: HashMap<Place, u32>,
    order: u64,
}

fn bytes_of((group_id, topic, _): &Place, committed: &CommittedOffset) -> usize {
    offsets::key_bytes(group_id, topic) + committed.encoded_len()
}

impl Pending {
    /// Adds an offset; returns by how many bytes the live state grows and shrinks.
    pub(crate) fn put(
        &mut self,
        (producer_id, epoch): (i64, i16),
        place: Place,
        committed: CommittedOffset,
    ) -> (usize, usize) {
        self.order += 1;
        let (known, offsets) = self.transactions.entry(producer_id).or_default();
        *known = epoch;
        let bytes = bytes_of(&place, &committed);
        let pending = PendingOffset { committed, is_superseded: false, order: self.order };
        let before = offsets.insert(place.clone(), pending);
        if before.is_none() {
            *self.places.entry(place.clone()).or_default() += 1;
        }
        (bytes, before.map_or(0, |before| bytes_of(&place, &before.committed)))
    }

    /// Whether this producer has exactly this offset pending.
    pub(crate) fn contains(
        &self,
        (producer_id, epoch): (i64, i16),
        place: &Place,
        committed: &CommittedOffset,
    ) -> bool {
        let transaction = self.transactions.get(&producer_id).filter(|(known, _)| *known == epoch);
        transaction.and_then(|(_, offsets)| offsets.get(place)).is_some_and(|it| it.committed == *committed)
    }

    /// Whether a transaction may still change what is stored here.
    pub(crate) fn has(&self, place: &Place) -> bool {
        !self.places.is_empty() && self.places.contains_key(place)
    }

    /// Notes that an offset was stored for a place: what was written before it is not stored any more. `order` is that of a pending offset;
    /// none for one that was written last of all.
    pub(crate) fn supersede(&mut self, place: &Place, order: Option<u64>) {
        if !self.has(place) {
            return;
        }
        for (_, offsets) in self.transactions.values_mut() {
            if let Some(pending) = offsets.get_mut(place)
                && order.is_none_or(|order| pending.order < order)
            {
                pending.is_superseded = true;
            }
        }
    }

    /// Forgets a place, because its offset was removed. Returns the bytes of what it had.
    pub(crate) fn forget(&mut self, place: &Place) -> usize {
        if self.places.remove(place).is_none() {
            return 0;
        }
        let mut bytes = 0;
        self.transactions.retain(|_, (_, offsets)| {
            if let Some(pending) = offsets.remove(place) {
                bytes += bytes_of(place, &pending.committed);
            }
            !offsets.is_empty()
        });
        bytes
    }

    /// Takes out the offsets of a transaction, because it has ended. Also returns their bytes.
    pub(crate) fn take(&mut self, producer_id: i64) -> (Vec<(Place, CommittedOffset, u64)>, usize) {
        let Some((_, offsets)) = self.transactions.remove(&producer_id) else { return (Vec::new(), 0) };
        let mut bytes = 0;
        let mut ended = Vec::with_capacity(offsets.len());
        for (place, pending) in offsets {
            bytes += bytes_of(&place, &pending.committed);
            if let Some(count) = self.places.get_mut(&place) {
                *count -= 1;
                if *count == 0 {
                    self.places.remove(&place);
                }
            }
            if !pending.is_superseded {
                ended.push((place, pending.committed, pending.order));
            }
        }
        (ended, bytes)
    }

    /// All offsets in the order in which they were written, each with its producer.
    pub(crate) fn all(&self) -> Vec<((i64, i16), &Place, &CommittedOffset)> {
        self.select(|_| true)
    }

    /// Those of [`Pending::all`] that are superseded, or those that are not.
    pub(crate) fn superseded(&self, is_superseded: bool) -> Vec<((i64, i16), &Place, &CommittedOffset)> {
        self.select(|pending| pending.is_superseded == is_superseded)
    }

    fn select(
        &self,
        is_wanted: impl Fn(&PendingOffset) -> bool,
    ) -> Vec<((i64, i16), &Place, &CommittedOffset)> {
        let of_each = self.transactions.iter().flat_map(|(producer_id, (epoch, offsets))| {
            offsets
                .iter()
                .map(move |(place, pending)| (pending.order, (*producer_id, *epoch), place, pending))
        });
        let mut all: Vec<_> = of_each.filter(|(.., pending)| is_wanted(pending)).collect();
        all.sort_unstable_by_key(|(order, ..)| *order);
        all.into_iter().map(|(_, producer, place, pending)| (producer, place, &pending.committed)).collect()
    }
}
