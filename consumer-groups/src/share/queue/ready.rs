//! The records that are ready for delivery, in the order of delivery.

use std::{cmp::Reverse, collections::BTreeMap, ops::Deref};

use super::RecordMeta;

/// A priority and an offset.
pub(super) type Key = (Reverse<u8>, i64);

#[derive(Debug, Default)]
pub(super) struct Ready {
    records: BTreeMap<Key, RecordMeta>,
    value_bytes: u64,
}

impl Deref for Ready {
    type Target = BTreeMap<Key, RecordMeta>;

    fn deref(&self) -> &Self::Target {
        &self.records
    }
}

impl Ready {
    /// The total size of the records' values.
    pub(super) fn value_bytes(&self) -> u64 {
        self.value_bytes
    }

    pub(super) fn insert(&mut self, record: RecordMeta) {
        self.value_bytes += u64::from(record.value_bytes);
        let replaced = self.records.insert((Reverse(record.priority), record.offset), record);
        self.subtract(replaced);
    }

    pub(super) fn remove(&mut self, key: &Key) -> Option<RecordMeta> {
        let removed = self.records.remove(key);
        self.subtract(removed)
    }

    pub(super) fn pop_first(&mut self) -> Option<RecordMeta> {
        let first = self.records.pop_first().map(|(_, record)| record);
        self.subtract(first)
    }

    pub(super) fn remove_if(&mut self, is_selected: impl Fn(&RecordMeta) -> bool) -> Vec<RecordMeta> {
        let removed = Vec::from_iter(self.records.extract_if(.., |_, it| is_selected(it)).map(|(_, it)| it));
        self.value_bytes -= removed.iter().map(|it| u64::from(it.value_bytes)).sum::<u64>();
        removed
    }

    fn subtract(&mut self, removed: Option<RecordMeta>) -> Option<RecordMeta> {
        removed.inspect(|it| self.value_bytes -= u64::from(it.value_bytes))
    }
}
