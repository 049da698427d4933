//! The records that are ready for delivery, in the order of delivery.

use std::{cmp::Reverse, collections::BTreeMap, ops::Deref};

use super::RecordMeta;

/// A record's place in the order of delivery: highest priority first, then lowest offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    priority: Reverse<u8>,
    pub(super) offset: i64,
}

impl Key {
    pub(super) fn new(priority: u8, offset: i64) -> Self {
        Self { priority: Reverse(priority), offset }
    }

    pub(super) fn of(record: &RecordMeta) -> Self {
        Self::new(record.priority, record.offset)
    }

    pub(super) fn priority(&self) -> u8 {
        self.priority.0
    }
}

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
        let replaced = self.records.insert(Key::of(&record), record);
        if let Some(replaced) = replaced {
            self.value_bytes -= u64::from(replaced.value_bytes);
        }
    }

    pub(super) fn remove(&mut self, key: &Key) -> Option<RecordMeta> {
        let record = self.records.remove(key)?;
        self.value_bytes -= u64::from(record.value_bytes);
        Some(record)
    }

    pub(super) fn pop_first(&mut self) -> Option<RecordMeta> {
        let (_, record) = self.records.pop_first()?;
        self.value_bytes -= u64::from(record.value_bytes);
        Some(record)
    }

    pub(super) fn remove_if(&mut self, is_selected: impl Fn(&RecordMeta) -> bool) -> Vec<RecordMeta> {
        let selected = self.records.extract_if(.., |_, record| is_selected(record));
        let removed: Vec<_> = selected.map(|(_, record)| record).collect();
        self.value_bytes -= removed.iter().map(|record| u64::from(record.value_bytes)).sum::<u64>();
        removed
    }
}
