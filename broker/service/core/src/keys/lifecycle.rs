//! For topics whose keys go through states. The index stores a state with each entry, and a feature gives it a meaning.
//!
//! Jobs are such a feature. A client's record starts a key in `INITIAL`. An *event* is a record that the broker appends
//! to change the key's state. A *gap* is an empty batch, which follows an erasure or stands for lost records.

use std::{ops::ControlFlow, sync::Arc};

use alluvium_protocol::ErrorCode;
use bytes::Bytes;
use log_store::batch::record::Record;
use replication::{Isolation, Partition};

use super::{
    checks::Check,
    entry::{Entry, Term, header, visit},
    index::IndexedPartition,
    recount::unfinished,
    reuse::replaced_states,
};
use crate::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    partitions::{
        Topic,
        local_log::{self, corrupt, run_blocking},
    },
};

/// The state of a key, which is below `STATES`. Key files store it.
pub type KeyState = u8;

pub(super) const STATES: usize = 8;

/// The state that a client's record gives its key. Only the broker's events give others.
pub(crate) const INITIAL: KeyState = 0;

pub trait Lifecycle: Sync {
    fn applies_to(&self, topic: &Topic) -> bool;

    fn state_of(&self, record: &Record<'_>) -> KeyState;

    fn is_event(&self, record: &Record<'_>) -> bool;

    fn is_final(&self, state: KeyState) -> bool;

    /// Validates a header of a client's record that the index does not know, and adds its conditions to `check`.
    fn check_header(&self, name: &[u8], value: &[u8], check: &mut Check) -> Result<(), String>;

    fn check_key(&self, key: Option<&[u8]>) -> Result<(), String>;

    /// Why a record is rejected whose key is in use.
    fn key_exists(&self) -> &'static str;

    /// The header in which the last event of each batch carries the partition's totals.
    fn totals_header(&self) -> &'static [u8];

    fn encode_totals(&self, totals: &Totals) -> Bytes;

    fn decode_totals(&self, value: &[u8]) -> Option<Totals>;
}

pub(crate) fn lifecycle_of(broker: &Broker, topic: &Topic) -> Option<&'static dyn Lifecycle> {
    broker.extensions::<dyn Lifecycle>().iter().copied().find(|lifecycle| lifecycle.applies_to(topic))
}

/// The running totals of a partition.
#[derive(Clone, Copy, Debug, Default)]
pub struct Totals {
    /// The offsets that do not stand for a key: the events, and the first records of the keys that were used again.
    pub events: u64,
    /// The number of keys in each state. That of `INITIAL` stays 0, because `count` derives it.
    pub by_state: [u64; STATES],
    /// A checksum of the gaps that the log had when it was last counted; 0 for none.
    pub gaps: u64,
}

impl Totals {
    /// The totals of a log that ends at `end`. If its gaps have changed since the last event, reads the whole log.
    pub(super) async fn load(
        indexed: &Arc<IndexedPartition>,
        lifecycle: &'static dyn Lifecycle,
        end: i64,
    ) -> Result<Self, ServiceError> {
        let stored = Self::read(indexed, lifecycle, end).await?;
        let gap_ends = indexed.range(indexed.hash(Term::Gap), 0, usize::MAX).await?;
        let gaps = gap_ends
            .iter()
            .fold(0_u64, |sum, offset| sum.wrapping_mul(31).wrapping_add(offset.unsigned_abs() + 1));
        if gaps == stored.gaps {
            return Ok(stored);
        }

        let log = indexed.offsets()?.log_start..end;
        let recount =
            run_blocking(&indexed.partition, move |partition| unfinished(partition, lifecycle, log));
        let keys = match recount.await {
            // A corrupt batch must not stop the other keys.
            Err(error) if error.error == ErrorCode::KafkaStorageError => return Ok(stored),
            keys => keys?,
        };
        Ok(Self { gaps, ..stored }.with_unfinished(lifecycle, end, keys.iter().map(|key| key.state)))
    }

    /// Replaces the counts of the states that are not final. The offsets that remain count as events.
    fn with_unfinished(
        mut self,
        lifecycle: &dyn Lifecycle,
        end: i64,
        states: impl Iterator<Item = KeyState>,
    ) -> Self {
        for state in 0..STATES as KeyState {
            if !lifecycle.is_final(state) {
                self.by_state[usize::from(state)] = 0;
            }
        }
        for state in states {
            self.by_state[usize::from(state)] += 1;
        }

        self.events = end.unsigned_abs().saturating_sub(self.by_state.iter().sum());
        self.by_state[usize::from(INITIAL)] = 0;
        self
    }

    /// Reads the totals from the last event. Without one, the offsets before the first kept record count as events, so
    /// that they are not taken for keys.
    async fn read(
        indexed: &Arc<IndexedPartition>,
        lifecycle: &'static dyn Lifecycle,
        end: i64,
    ) -> Result<Self, ServiceError> {
        if let Some(Entry { offset, .. }) = indexed.last(&[indexed.hash(Term::Totals)]).await?[0] {
            let read =
                run_blocking(&indexed.partition, move |partition| totals_at(partition, lifecycle, offset));
            if let Some(mut totals) = read.await? {
                let replaced = match replaced_states(indexed, lifecycle, offset + 1..end).await {
                    // A corrupt batch must not stop the other keys.
                    Err(error) if error.error == ErrorCode::KafkaStorageError => Vec::new(),
                    replaced => replaced?,
                };
                for state in replaced {
                    totals.replace(state);
                }
                return Ok(totals);
            }
        }

        let start = run_blocking(&indexed.partition, first_kept_offset).await?;
        Ok(Self { events: start.unsigned_abs(), ..Self::default() })
    }

    /// Counts an event.
    pub(super) fn add(&mut self, from: KeyState, to: KeyState) {
        self.events += 1;
        self.by_state[usize::from(from)] = self.by_state[usize::from(from)].saturating_sub(1);
        self.by_state[usize::from(to)] += u64::from(to != INITIAL);
    }

    /// Takes a key out of its final state, because a client has used it again.
    pub(super) fn replace(&mut self, state: KeyState) {
        let count = &mut self.by_state[usize::from(state)];
        if *count > 0 {
            *count -= 1;
            self.events += 1;
        }
    }

    /// The keys in a state, in a log that ends at `end`. Each offset that is not an event began in `INITIAL`.
    pub fn count(&self, state: KeyState, end: i64) -> u64 {
        match state {
            INITIAL => end.unsigned_abs().saturating_sub(self.events + self.by_state.iter().sum::<u64>()),
            _ => self.by_state[usize::from(state)],
        }
    }

    pub(super) fn unfinished(&self, lifecycle: &dyn Lifecycle, end: i64) -> u64 {
        (0..STATES as KeyState)
            .filter(|state| !lifecycle.is_final(*state))
            .map(|state| self.count(state, end))
            .sum()
    }
}

/// The totals that the event at `offset` carries, or `None` if it has been deleted. Blocks.
fn totals_at(
    partition: &Arc<Partition>,
    lifecycle: &dyn Lifecycle,
    offset: i64,
) -> Result<Option<Totals>, ServiceError> {
    let mut found = None;
    visit(partition, &[offset], |record| {
        let totals =
            header(&record, lifecycle.totals_header()).and_then(|value| lifecycle.decode_totals(value));
        found = Some(totals.ok_or_else(|| corrupt(format!("invalid totals at offset {offset}"))));
        ControlFlow::Break(())
    })?;
    found.transpose()
}

/// The first offset that is neither deleted nor lost in a repair. Blocks.
fn first_kept_offset(partition: &Arc<Partition>) -> Result<i64, ServiceError> {
    let offsets = partition.offsets()?;
    let mut start = offsets.log_start;
    while start < offsets.high_watermark {
        match local_log::read(partition, start, 1, Isolation::ReadUncommitted) {
            Ok((batches, next)) if batches.iter().all(|batch| batch.header().is_loss()) => start = next,
            // A corrupt batch must not stop the other keys.
            Err(error) if error.error != ErrorCode::KafkaStorageError => return Err(error),
            _ => break,
        }
    }
    Ok(start)
}
