//! Pending transactional offsets, which take effect when the producer's transaction commits (KIP-98).
//!
//! For each partition, the most recently appended offset wins. The order in which the transactions commit does not
//! matter.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use crate::{offsets, request::CommittedOffset};

/// Group, topic and partition of an offset.
pub(crate) type OffsetKey = (Arc<str>, Arc<str>, i32);

#[derive(Debug)]
pub(crate) struct PendingOffset {
    pub(crate) committed: CommittedOffset,
    /// A newer offset has been committed for the partition.
    is_superseded: bool,
    /// Write sequence number; higher is newer.
    order: u64,
}

/// The pending transactional offsets of one `__consumer_offsets` partition.
#[derive(Debug, Default)]
pub(crate) struct Pending {
    /// Maps producer ID to the producer epoch and its pending offsets.
    transactions: BTreeMap<i64, (i16, BTreeMap<OffsetKey, PendingOffset>)>,
    /// Number of open transactions with a pending offset for each key.
    offset_keys: HashMap<OffsetKey, u32>,
    order: u64,
}

fn bytes_of((group_id, topic, _): &OffsetKey, committed: &CommittedOffset) -> usize {
    offsets::key_bytes(group_id, topic) + committed.encoded_len()
}

impl Pending {
    /// Adds a pending offset. Returns its size in bytes and the size of the pending offset that it replaced, or 0.
    pub(crate) fn put(
        &mut self,
        (producer_id, epoch): (i64, i16),
        offset_key: OffsetKey,
        committed: CommittedOffset,
    ) -> (usize, usize) {
        self.order += 1;
        let (known, offsets) = self.transactions.entry(producer_id).or_default();
        *known = epoch;
        let bytes = bytes_of(&offset_key, &committed);
        let pending = PendingOffset { committed, is_superseded: false, order: self.order };
        let before = offsets.insert(offset_key.clone(), pending);
        if before.is_none() {
            *self.offset_keys.entry(offset_key.clone()).or_default() += 1;
        }
        (bytes, before.map_or(0, |before| bytes_of(&offset_key, &before.committed)))
    }

    /// Whether this producer has exactly this offset pending.
    pub(crate) fn contains(
        &self,
        (producer_id, epoch): (i64, i16),
        offset_key: &OffsetKey,
        committed: &CommittedOffset,
    ) -> bool {
        let transaction = self.transactions.get(&producer_id).filter(|(known, _)| *known == epoch);
        transaction
            .and_then(|(_, offsets)| offsets.get(offset_key))
            .is_some_and(|it| it.committed == *committed)
    }

    /// Whether any open transaction has a pending offset for this key.
    pub(crate) fn has(&self, offset_key: &OffsetKey) -> bool {
        !self.offset_keys.is_empty() && self.offset_keys.contains_key(offset_key)
    }

    /// Called when an offset commit takes effect for this key. Marks the pending offsets that were written before that
    /// commit as superseded. `order` is the commit's write sequence number, or `None` if the commit is the latest
    /// write.
    pub(crate) fn supersede(&mut self, offset_key: &OffsetKey, order: Option<u64>) {
        if !self.has(offset_key) {
            return;
        }
        for (_, offsets) in self.transactions.values_mut() {
            if let Some(pending) = offsets.get_mut(offset_key)
                && order.is_none_or(|order| pending.order < order)
            {
                pending.is_superseded = true;
            }
        }
    }

    /// Drops the pending offsets of a key whose committed offset was deleted. Returns the bytes freed.
    pub(crate) fn forget(&mut self, offset_key: &OffsetKey) -> usize {
        if self.offset_keys.remove(offset_key).is_none() {
            return 0;
        }
        let mut bytes = 0;
        self.transactions.retain(|_, (_, offsets)| {
            if let Some(pending) = offsets.remove(offset_key) {
                bytes += bytes_of(offset_key, &pending.committed);
            }
            !offsets.is_empty()
        });
        bytes
    }

    /// Removes the pending offsets of an ended transaction. Returns the offsets that no later offset commit has
    /// superseded, and the number of bytes freed.
    pub(crate) fn take(&mut self, producer_id: i64) -> (Vec<(OffsetKey, CommittedOffset, u64)>, usize) {
        let Some((_, offsets)) = self.transactions.remove(&producer_id) else { return (Vec::new(), 0) };
        let mut bytes = 0;
        let mut ended = Vec::with_capacity(offsets.len());
        for (offset_key, pending) in offsets {
            bytes += bytes_of(&offset_key, &pending.committed);
            if let Some(count) = self.offset_keys.get_mut(&offset_key) {
                *count -= 1;
                if *count == 0 {
                    self.offset_keys.remove(&offset_key);
                }
            }
            if !pending.is_superseded {
                ended.push((offset_key, pending.committed, pending.order));
            }
        }
        (ended, bytes)
    }

    /// All offsets in the order in which they were written, each with its producer.
    pub(crate) fn all(&self) -> Vec<((i64, i16), &OffsetKey, &CommittedOffset)> {
        self.select(|_| true)
    }

    /// Like `all`, but returns only the superseded offsets if `is_superseded` is true, and only the other offsets if it
    /// is false.
    pub(crate) fn superseded(&self, is_superseded: bool) -> Vec<((i64, i16), &OffsetKey, &CommittedOffset)> {
        self.select(|pending| pending.is_superseded == is_superseded)
    }

    fn select(
        &self,
        is_wanted: impl Fn(&PendingOffset) -> bool,
    ) -> Vec<((i64, i16), &OffsetKey, &CommittedOffset)> {
        let of_each = self.transactions.iter().flat_map(|(producer_id, (epoch, offsets))| {
            offsets.iter().map(move |(offset_key, pending)| {
                (pending.order, (*producer_id, *epoch), offset_key, pending)
            })
        });
        let mut all: Vec<_> = of_each.filter(|(.., pending)| is_wanted(pending)).collect();
        all.sort_unstable_by_key(|(order, ..)| *order);
        all.into_iter()
            .map(|(_, producer, offset_key, pending)| (producer, offset_key, &pending.committed))
            .collect()
    }
}
