//! Collects one partition's records into batches.
//!
//! A record is encoded as soon as it is sent, while it is still in the processor's cache. Only whole batches wait.

use std::{collections::VecDeque, sync::Mutex, time::Duration};

use log_store::batch::{
    BatchBuilder, RecordBatch, TRANSACTIONAL_BIT,
    compression::{Codec, RecordDecompressor},
    record::Header,
};
use tokio::{sync::Notify, time::timeout};

use super::{BUFFER_BYTES, ProducerOptions};
use crate::lock;

/// What a record and a header take in a batch besides their own bytes, roughly.
const RECORD_OVERHEAD: usize = 16;
const HEADER_OVERHEAD: usize = 4;

pub(super) struct NewRecord<'a> {
    timestamp: i64,
    key: Option<&'a [u8]>,
    value: Option<&'a [u8]>,
    headers: Vec<Header<'a>>,
    /// The estimated size in a batch.
    pub(super) bytes: usize,
}

impl<'a> NewRecord<'a> {
    pub(super) fn new(
        timestamp: i64,
        key: Option<&'a [u8]>,
        value: Option<&'a [u8]>,
        headers: Vec<Header<'a>>,
    ) -> Self {
        let len = |field: Option<&[u8]>| field.map_or(0, <[u8]>::len);
        let header_bytes: usize =
            headers.iter().map(|(name, value)| name.len() + len(*value) + HEADER_OVERHEAD).sum();
        let bytes = len(key) + len(value) + header_bytes + RECORD_OVERHEAD;
        Self { timestamp, key, value, headers, bytes }
    }

    /// The bytes of the producer's buffer that the record takes. An oversized record takes all of it, so that it is still
    /// sent, and the broker decides whether to reject it.
    pub(super) fn buffer_space(&self) -> usize {
        self.bytes.min(BUFFER_BYTES)
    }
}

/// What a delivery needs of a batch's records.
#[derive(Default)]
pub(super) struct Tokens {
    /// One for each record.
    pub(super) tokens: Vec<u64>,
    /// What the records take of the producer's buffer.
    pub(super) buffer_space: usize,
}

/// A batch's producer and its first sequence number.
#[derive(Clone, Copy)]
pub(super) struct Sequenced {
    /// The producer ID and epoch.
    pub(super) identity: (i64, i16),
    pub(super) sequence: i32,
}

/// Encoded records that have no batch header yet.
pub(super) struct OpenBatch {
    builder: BatchBuilder,
    pub(super) records: Tokens,
}

impl OpenBatch {
    pub(super) fn new(codec: Codec, expected_bytes: usize) -> Self {
        Self { builder: BatchBuilder::new(codec).capacity(expected_bytes), records: Tokens::default() }
    }

    /// Copies those records of a closed batch whose positions are `wanted`.
    pub(super) fn select(
        batch: &RecordBatch,
        tokens: &[u64],
        codec: Codec,
        wanted: impl Fn(usize) -> bool,
    ) -> Self {
        let mut decompressor = RecordDecompressor::default();
        let records = batch.records_in(&mut decompressor).expect("the producer has compressed the batch");

        let mut selected = Self::new(codec, 0);
        for (position, (record, token)) in records.zip(tokens).enumerate() {
            let record = record.expect("the producer has encoded the record");
            if wanted(position) {
                let headers = record.headers.collect();
                selected.push(&NewRecord::new(record.timestamp, record.key, record.value, headers), *token);
            }
        }
        selected
    }

    pub(super) fn push(&mut self, record: &NewRecord<'_>, token: u64) {
        self.builder.append(record.timestamp, record.key, record.value, &record.headers);
        self.records.tokens.push(token);
        self.records.buffer_space += record.buffer_space();
    }

    pub(super) fn close(
        self,
        options: &ProducerOptions,
        producer: Option<Sequenced>,
    ) -> (RecordBatch, Tokens) {
        let mut builder = self.builder;
        if let Some(Sequenced { identity: (id, epoch), sequence }) = producer {
            builder = builder.producer(id, epoch, sequence);
        }
        if options.transaction.is_some() {
            builder = builder.attributes(TRANSACTIONAL_BIT);
        }
        (builder.build(), self.records)
    }
}

/// The queue of batches from `Producer::send` to a partition's sender.
pub(super) struct Accumulator {
    codec: Codec,
    state: Mutex<State>,
    /// Notified when a batch is begun, and when the producer is dropped.
    changed: Notify,
}

#[derive(Default)]
struct State {
    /// All but the last one are full.
    batches: VecDeque<OpenBatch>,
    /// The size at which a batch is full.
    batch_bytes: usize,
    /// The size of the last batch that was taken. The next one is allocated as large.
    last_bytes: usize,
    is_closed: bool,
}

impl Accumulator {
    pub(super) fn new(options: &ProducerOptions) -> Self {
        let state = State { batch_bytes: options.batch_bytes, ..State::default() };
        Self { codec: options.codec, state: Mutex::new(state), changed: Notify::new() }
    }

    pub(super) fn batch_bytes(&self) -> usize {
        lock(&self.state).batch_bytes
    }

    /// Lowers the size of later batches. Those that wait keep theirs.
    pub(super) fn limit_batches(&self, bytes: usize) {
        let mut state = lock(&self.state);
        state.batch_bytes = state.batch_bytes.min(bytes);
    }

    pub(super) fn push(&self, record: &NewRecord<'_>, token: u64) {
        let mut state = lock(&self.state);
        let batch_bytes = state.batch_bytes;
        if let Some(last) = state.batches.back_mut()
            && last.records.buffer_space + record.bytes <= batch_bytes
        {
            return last.push(record, token);
        }

        let previous_bytes = state.batches.back().map_or(state.last_bytes, |full| full.records.buffer_space);
        let mut batch = OpenBatch::new(self.codec, previous_bytes.min(batch_bytes).max(record.bytes));
        batch.push(record, token);
        state.batches.push_back(batch);
        self.changed.notify_one();
    }

    /// No more records will come.
    pub(super) fn close(&self) {
        lock(&self.state).is_closed = true;
        self.changed.notify_one();
    }

    pub(super) fn is_closed(&self) -> bool {
        lock(&self.state).is_closed
    }

    /// Waits until there is a record, or none will come.
    pub(super) async fn wait_for_records(&self) {
        self.wait_until(|state| !state.batches.is_empty() || state.is_closed).await;
    }

    /// Takes the oldest batch, once it is full or `linger` has passed. Returns `None` at once if there is no record.
    pub(super) async fn take(&self, linger: Duration) -> Option<OpenBatch> {
        let is_due = |state: &State| {
            let may_grow = |batch: &OpenBatch| batch.records.buffer_space < state.batch_bytes;
            state.is_closed || state.batches.len() > 1 || !state.batches.front().is_some_and(may_grow)
        };
        if !linger.is_zero() {
            _ = timeout(linger, self.wait_until(is_due)).await;
        }

        let mut state = lock(&self.state);
        let batch = state.batches.pop_front()?;
        state.last_bytes = batch.records.buffer_space;
        Some(batch)
    }

    async fn wait_until(&self, condition: impl Fn(&State) -> bool) {
        while !condition(&lock(&self.state)) {
            self.changed.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_selection_keeps_its_records_and_their_tokens() {
        let options = ProducerOptions { codec: Codec::Zstd, batch_bytes: 100, ..Default::default() };
        let accumulator = Accumulator::new(&options);
        let records = [
            NewRecord::new(9, None, Some(b"first"), vec![]),
            NewRecord::new(5, Some(b"key"), None, vec![(b"name", None), (b"name", Some(b"x"))]),
            NewRecord::new(7, Some(b""), Some(b""), vec![]),
            NewRecord::new(1, None, Some(&[0; 100]), vec![]),
        ];
        for (token, record) in (10..).zip(&records) {
            accumulator.push(record, token);
        }

        let full = accumulator.take(Duration::from_secs(3600)).await.unwrap();
        let (batch, Tokens { tokens, .. }) = full.close(&options, None);
        assert_eq!(tokens, [10, 11, 12]);

        let mut expected = OpenBatch::new(options.codec, 0);
        expected.push(&records[1], 11);
        expected.push(&records[2], 12);
        let selected = OpenBatch::select(&batch, &tokens, options.codec, |position| position > 0);
        assert_eq!(selected.records.tokens, [11, 12]);
        assert_eq!(selected.records.buffer_space, expected.records.buffer_space);
        assert_eq!(selected.close(&options, None).0, expected.close(&options, None).0);

        assert_eq!(accumulator.take(Duration::from_secs(3600)).await.unwrap().records.tokens, [13]);
        assert!(accumulator.take(Duration::from_secs(3600)).await.is_none());
    }
}
