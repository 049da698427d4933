//! Pending transactional offsets, which take effect when the producer's transaction commits (KIP-98).
//!
//! For each partition, the most recently appended offset wins. The order in which the transactions commit does not
//! matter.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use bytes::Bytes;

use crate::{Producer, ProducerId, offsets, record::Key, request::CommittedOffset};

/// Identifies a committed offset.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct OffsetKey {
    pub(crate) group_id: Arc<str>,
    pub(crate) topic: Arc<str>,
    pub(crate) partition: i32,
}

impl OffsetKey {
    pub(crate) fn new(group_id: &Arc<str>, topic: &Arc<str>, partition: i32) -> Self {
        Self { group_id: Arc::clone(group_id), topic: Arc::clone(topic), partition }
    }

    /// The key of the offset's record.
    pub(crate) fn encode(self) -> Bytes {
        let Self { group_id, topic, partition } = self;
        Key::Offset { group_id, topic, partition }.encode()
    }

    /// Size of the record (key plus value) that stores `committed` under this key.
    fn record_bytes(&self, committed: &CommittedOffset) -> usize {
        offsets::key_bytes(&self.group_id, &self.topic) + committed.encoded_len()
    }
}

#[derive(Debug)]
pub(crate) struct PendingOffset {
    pub(crate) committed: CommittedOffset,
    /// A newer offset has been committed for the partition.
    is_superseded: bool,
    /// Write sequence number; higher is newer.
    pub(crate) order: u64,
}

/// A pending offset with its key and its producer.
pub(crate) struct PendingEntry<'a> {
    pub(crate) producer: Producer,
    pub(crate) key: &'a OffsetKey,
    pub(crate) offset: &'a PendingOffset,
}

/// How [`Pending::put`] changed the size of the live records.
pub(crate) struct SizeChange {
    pub(crate) added_bytes: usize,
    /// Size of the pending offset that was replaced, or 0.
    pub(crate) freed_bytes: usize,
}

/// What [`Pending::take`] removed.
#[derive(Default)]
pub(crate) struct EndedTransaction {
    /// The offsets that no later commit has superseded.
    pub(crate) offsets: Vec<(OffsetKey, PendingOffset)>,
    /// Size of all of the transaction's offsets, including the superseded ones.
    pub(crate) freed_bytes: usize,
}

#[derive(Debug, Default)]
struct OpenTransaction {
    producer_epoch: i16,
    offsets: BTreeMap<OffsetKey, PendingOffset>,
}

/// The pending transactional offsets of one `__consumer_offsets` partition.
#[derive(Debug, Default)]
pub(crate) struct Pending {
    transactions: BTreeMap<ProducerId, OpenTransaction>,
    /// Number of open transactions with a pending offset for each key.
    offset_keys: HashMap<OffsetKey, u32>,
    /// The write sequence number of the newest offset.
    last_order: u64,
}

impl Pending {
    /// Adds a pending offset, replacing any that this producer has for the same key.
    pub(crate) fn put(
        &mut self,
        producer: Producer,
        offset_key: OffsetKey,
        committed: CommittedOffset,
    ) -> SizeChange {
        self.last_order += 1;
        let transaction = self.transactions.entry(producer.id).or_default();
        transaction.producer_epoch = producer.epoch;

        let added_bytes = offset_key.record_bytes(&committed);
        let pending = PendingOffset { committed, is_superseded: false, order: self.last_order };
        let freed_bytes = match transaction.offsets.insert(offset_key.clone(), pending) {
            Some(replaced) => offset_key.record_bytes(&replaced.committed),
            None => {
                *self.offset_keys.entry(offset_key).or_default() += 1;
                0
            }
        };
        SizeChange { added_bytes, freed_bytes }
    }

    /// Whether this producer has exactly this offset pending.
    pub(crate) fn contains(
        &self,
        producer: Producer,
        offset_key: &OffsetKey,
        committed: &CommittedOffset,
    ) -> bool {
        let Some(transaction) = self.transactions.get(&producer.id) else { return false };
        transaction.producer_epoch == producer.epoch
            && transaction.offsets.get(offset_key).is_some_and(|pending| pending.committed == *committed)
    }

    /// Whether any open transaction has a pending offset for this key.
    pub(crate) fn has(&self, offset_key: &OffsetKey) -> bool {
        !self.offset_keys.is_empty() && self.offset_keys.contains_key(offset_key)
    }

    /// The pending offsets of all open transactions for this key.
    pub(crate) fn offsets_of(&self, offset_key: &OffsetKey) -> impl Iterator<Item = &CommittedOffset> {
        let pending =
            self.transactions.values().filter_map(|transaction| transaction.offsets.get(offset_key));
        pending.map(|pending| &pending.committed)
    }

    /// Marks every pending offset of this key as superseded, so that none takes effect when its transaction commits.
    pub(crate) fn supersede_all(&mut self, offset_key: &OffsetKey) {
        self.supersede_before(offset_key, self.last_order + 1);
    }

    /// Like `supersede_all`, but only for the offsets with a lower write sequence number than `order`.
    pub(crate) fn supersede_before(&mut self, offset_key: &OffsetKey, order: u64) {
        if !self.has(offset_key) {
            return;
        }

        for transaction in self.transactions.values_mut() {
            if let Some(pending) = transaction.offsets.get_mut(offset_key)
                && pending.order < order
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

        let mut freed_bytes = 0;
        self.transactions.retain(|_, transaction| {
            if let Some(pending) = transaction.offsets.remove(offset_key) {
                freed_bytes += offset_key.record_bytes(&pending.committed);
            }
            !transaction.offsets.is_empty()
        });
        freed_bytes
    }

    /// Removes the pending offsets of an ended transaction.
    pub(crate) fn take(&mut self, producer_id: ProducerId) -> EndedTransaction {
        let Some(transaction) = self.transactions.remove(&producer_id) else {
            return EndedTransaction::default();
        };

        let mut freed_bytes = 0;
        let mut offsets = Vec::with_capacity(transaction.offsets.len());
        for (offset_key, pending) in transaction.offsets {
            freed_bytes += offset_key.record_bytes(&pending.committed);
            if let Some(count) = self.offset_keys.get_mut(&offset_key) {
                *count -= 1;
                if *count == 0 {
                    self.offset_keys.remove(&offset_key);
                }
            }
            if !pending.is_superseded {
                offsets.push((offset_key, pending));
            }
        }
        EndedTransaction { offsets, freed_bytes }
    }

    /// All offsets, in the order in which they were written.
    pub(crate) fn all(&self) -> Vec<PendingEntry<'_>> {
        self.select(|_| true)
    }

    /// Like `all`, but only the offsets that a later commit has superseded.
    pub(crate) fn superseded(&self) -> Vec<PendingEntry<'_>> {
        self.select(|pending| pending.is_superseded)
    }

    /// Like `all`, but only the offsets that take effect if their transaction commits now.
    pub(crate) fn not_superseded(&self) -> Vec<PendingEntry<'_>> {
        self.select(|pending| !pending.is_superseded)
    }

    fn select(&self, is_wanted: impl Fn(&PendingOffset) -> bool) -> Vec<PendingEntry<'_>> {
        let mut selected = Vec::new();
        for (&producer_id, transaction) in &self.transactions {
            let producer = Producer { id: producer_id, epoch: transaction.producer_epoch };
            for (key, offset) in &transaction.offsets {
                if is_wanted(offset) {
                    selected.push(PendingEntry { producer, key, offset });
                }
            }
        }

        selected.sort_unstable_by_key(|entry| entry.offset.order);
        selected
    }
}
