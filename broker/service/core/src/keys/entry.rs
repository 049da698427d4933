//! The entries of a key index, and the log reads that produce and resolve them.

use std::{
    hash::Hasher,
    ops::{ControlFlow, Range},
    sync::Arc,
};

use alluvium_formats::records::{self, bounded};
use log_store::batch::record::Record;
use replication::{Isolation, Partition};
use siphasher::sip128::{Hasher128, SipHasher13};
use uuid::Uuid;

use super::{
    checks::ID,
    lifecycle::{INITIAL, KeyState, Lifecycle},
};
use crate::{
    error::ServiceError,
    partitions::local_log::{self, READ_BYTES, corrupt},
};

/// What an entry finds. Hashes have 128 bits, so a match is not confirmed by reading the record.
#[derive(Clone, Copy)]
pub enum Term<'a> {
    Key(&'a [u8]),
    /// The value of an `alluvium-id` header.
    Id(&'a [u8]),
    /// The broker's records whose header has the partition's counts of keys by state.
    Totals,
    /// The last offset of each empty batch, which stands for lost records. Indexed only if the keys go through states.
    Gap,
}

impl Term<'_> {
    /// Stored in key files, so it must not change.
    pub fn hash(self, topic: Uuid) -> u128 {
        let (kind, bytes) = match self {
            Self::Key(key) => (0, key),
            Self::Id(id) => (1, id),
            Self::Totals => (2, &[][..]),
            Self::Gap => (3, &[][..]),
        };
        let mut hasher = SipHasher13::new_with_key(topic.as_bytes());
        hasher.write(&[kind]);
        hasher.write(bytes);
        hasher.finish128().as_u128()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Entry {
    pub(crate) hash: u128,
    pub offset: i64,
    /// The state that the record gives its key.
    pub state: KeyState,
}

impl Entry {
    pub(super) fn new(hash: u128, offset: i64) -> Self {
        Self { hash, offset, state: INITIAL }
    }
}

/// The value of a record's last header of this name.
pub fn header<'a>(record: &Record<'a>, wanted: &[u8]) -> Option<&'a [u8]> {
    record.headers.filter(|(name, _)| *name == wanted).last().map(|(_, value)| value.unwrap_or_default())
}

/// Reads the entries of a range of committed offsets, on any replica. Blocks.
pub(super) fn scan(
    partition: &Arc<Partition>,
    lifecycle: Option<&dyn Lifecycle>,
    range: Range<i64>,
) -> Result<Vec<Entry>, ServiceError> {
    let topic = partition.topic_id();
    let mut entries = Vec::new();
    for_each(partition, range, |scanned| match scanned {
        Scanned::Record(record) => {
            let state = lifecycle.map_or(INITIAL, |lifecycle| lifecycle.state_of(&record));
            let totals = lifecycle.and_then(|lifecycle| header(&record, lifecycle.totals_header()));
            let terms =
                [header(&record, ID).map(Term::Id), totals.map(|_| Term::Totals), record.key.map(Term::Key)];
            for term in terms.into_iter().flatten() {
                entries.push(Entry { hash: term.hash(topic), offset: record.offset, state });
            }
        }
        Scanned::Gap { last_offset } if lifecycle.is_some() => {
            entries.push(Entry::new(Term::Gap.hash(topic), last_offset))
        }
        Scanned::Gap { .. } => {}
    })?;
    Ok(entries)
}

pub(super) enum Scanned<'a> {
    Record(Record<'a>),
    /// An empty batch.
    Gap {
        last_offset: i64,
    },
}

/// Visits a range of committed offsets in order, on any replica. Blocks.
pub(super) fn for_each(
    partition: &Arc<Partition>,
    range: Range<i64>,
    mut visit: impl FnMut(Scanned<'_>),
) -> Result<(), ServiceError> {
    let mut offset = range.start;
    while offset < range.end {
        let corrupt = |reason: String| {
            partition.check_read(offset, READ_BYTES);
            corrupt(format!("offset {offset}: {reason}"))
        };
        let bytes = records::joined(&partition.read_applied(offset, READ_BYTES, range.end)?);
        let bytes = bytes.map_err(|error| corrupt(error.to_string()))?;
        let batches = records::batches(bytes, Vec::new()).map_err(corrupt)?;

        for (batch, _) in batches.iter().filter(|(_, is_visible)| *is_visible) {
            let last_offset = batch.next_offset() - 1;
            if batch.record_count() == 0 && (offset..range.end).contains(&last_offset) {
                visit(Scanned::Gap { last_offset });
            }
            let visited = bounded::for_each(batch, |record| {
                if let Ok(record) = record
                    && (offset..range.end).contains(&record.offset)
                {
                    visit(Scanned::Record(record));
                }
                ControlFlow::Continue(())
            });
            visited.map_err(corrupt)?;
        }

        let next = batches.last().map(|(batch, _)| batch.next_offset()).filter(|next| *next > offset);
        offset = next.ok_or_else(|| corrupt("nothing can be read".to_owned()))?;
    }
    Ok(())
}

/// Visits the records at `offsets`, which must be sorted, on the leader. Skips those that have been deleted. Blocks.
pub fn visit(
    partition: &Arc<Partition>,
    mut offsets: &[i64],
    mut visit: impl FnMut(Record<'_>) -> ControlFlow<()>,
) -> Result<(), ServiceError> {
    let mut flow = ControlFlow::Continue(());
    while flow.is_continue()
        && let Some(first) = offsets.first()
    {
        // A limit of one byte reads one batch.
        let (batches, next) = local_log::read(partition, *first, 1, Isolation::ReadUncommitted)?;
        for batch in &batches {
            let visited = bounded::for_each(batch, |record| {
                if flow.is_continue()
                    && let Ok(record) = record
                    && offsets.binary_search(&record.offset).is_ok()
                {
                    flow = visit(record);
                }
                flow
            });
            visited.map_err(corrupt)?;
        }
        offsets = &offsets[offsets.partition_point(|offset| *offset < next)..];
    }
    Ok(())
}
