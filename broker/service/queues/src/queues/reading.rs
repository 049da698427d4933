//! Log reads for queues: scanning records for their due time and priority, and fetching the batches to deliver.

use std::{
    cell::LazyCell,
    ops::{ControlFlow, Range},
    slice,
    sync::Arc,
};

use alluvium_formats::records::bounded::{self, Bounded};
use alluvium_service_core::{
    append::delivery_headers::{DeliveryOption, ONLY_GROUP, parse_delivery_header},
    error::ServiceError,
    keys::entry::Term,
    partitions::{
        downloads::{DOWNLOAD_TIMEOUT, DownloadWait},
        local_log::{self, READ_BYTES, corrupt, read_as, would_block},
    },
};
use alluvium_tracing::{Parent, TRACEPARENT};
use consumer_groups::share::queue::RecordMeta;
use log_store::{
    RecordBatch, batch::compression::Codec, compaction::only_offsets, log::Waiting,
    producer_state::FIRST_SINGLE_USE,
};
use replication::{Isolation, Partition};
use siphasher::sip::SipHasher13;

use super::{
    due::Delay,
    settings::{KeyFilter, Settings},
};

/// Maximum number of offsets per scan. A compressed batch may contain millions.
pub(super) const SCAN_OFFSETS: i64 = 1 << 15;

/// A batch of up to this size, the default `batch.size` of Java's producer, is always delivered whole.
const WHOLE_BATCH_BYTES: usize = 16 << 10;

/// The headers that front ends add to a published message. Its timestamp is then the broker's own, unless a Kafka
/// client has copied the record.
const ENVELOPES: [&[u8]; 3] = [b"amqp", b"sqs", b"mqtt"];

/// What a replica knows about the append of a batch.
#[derive(Clone, Copy)]
struct AppendTime {
    /// The batch was appended no later than this.
    latest_ms: i64,
    /// Whether this replica saw the batch arrive later than its timestamps say.
    is_seen_late: bool,
}

/// A scan that collects delivery metadata for the records in an offset range.
pub(super) struct Scan {
    pub(super) range: Range<i64>,
    /// Set only when `range` is scanned again. Lists the offsets in `range` whose delivery is not complete. The scan
    /// reads all of these offsets, unless it stops early at an open transaction.
    pub(super) unfinished: Option<Vec<i64>>,
    pub(super) group: String,
    pub(super) settings: Settings,
    /// The scan hashes the keys of the records below this offset, for a lookup in the key index.
    pub(super) hash_below: i64,
}

/// The result of a [`Scan`].
pub(super) struct Scanned {
    /// The offsets that were actually scanned.
    pub(super) range: Range<i64>,
    /// The group's records, in offset order.
    pub(super) records: Vec<RecordMeta>,
    /// For each record below `Scan::hash_below`.
    pub(super) key_hashes: Vec<u128>,
    /// The offsets of earlier jobs that the scanned records cancel.
    pub(super) cancelled: Vec<i64>,
    /// Whether the scan goes on after `range`, with records that are being downloaded.
    is_paused: bool,
}

impl Scanned {
    fn followed_by(mut self, next: Self) -> Self {
        self.records.extend(next.records);
        self.key_hashes.extend(next.key_hashes);
        self.cancelled.extend(next.cancelled);
        Self { range: self.range.start..next.range.end, is_paused: next.is_paused, ..self }
    }
}

impl Scan {
    /// Scans, and waits for each download on the way.
    pub(super) async fn complete(self, partition: &Arc<Partition>) -> Result<Scanned, ServiceError> {
        let scan = Arc::new(self);
        let mut scanned = scan.step(partition, scan.range.start).await?;
        while scanned.is_paused {
            let next = scan.step(partition, scanned.range.end).await?;
            scanned = scanned.followed_by(next);
        }
        Ok(scanned)
    }

    /// Scans from `start` on. Waits for a download only if nothing can be scanned without it.
    async fn step(self: &Arc<Self>, partition: &Arc<Partition>, start: i64) -> Result<Scanned, ServiceError> {
        // New records are probably in memory, so their scan is first tried on this thread.
        let inline_offset = self.unfinished.is_none().then_some(start);
        let mut download = DownloadWait::new(DOWNLOAD_TIMEOUT);
        loop {
            let scan = Arc::clone(self);
            let read = local_log::run(partition, inline_offset, move |partition, waiting| {
                scan.run(partition, start, waiting)
            });
            match read.await {
                Err(error) if error.is_downloading && download.next(slice::from_ref(partition)).await => {}
                result => return result,
            }
        }
    }

    /// Scans from `start` on, as far as that needs no download.
    pub(super) fn run(
        &self,
        partition: &Arc<Partition>,
        start: i64,
        waiting: Waiting,
    ) -> Result<Scanned, ServiceError> {
        let isolation = self.settings.isolation;
        let mut end = self.range.end.min(partition.offsets()?.visible_to(isolation)).max(start);
        let mut offset = self.next_needed(start);
        let mut records = Vec::new();
        let mut key_hashes = Vec::new();
        let mut cancelled = Vec::new();

        while offset < end {
            let (batches, next) = match read_as(partition, offset, READ_BYTES, (isolation, waiting)) {
                Err(error) if error.is_downloading && offset > self.next_needed(start) => break,
                read => read?,
            };

            // Decompressing may take as long as waiting for the disk.
            if waiting == Waiting::Never
                && !batches.iter().all(|batch| matches!(batch.header().codec(), Ok(Codec::None)))
            {
                return Err(would_block());
            }
            // A scan of new records ends with its first read, and takes at most `SCAN_OFFSETS` if that has batches.
            if self.unfinished.is_none() {
                end = end.min(if batches.is_empty() { next } else { next.min(start + SCAN_OFFSETS) });
            }

            for batch in batches.iter().take_while(|batch| batch.base_offset() < end) {
                let append_time = LazyCell::new(|| AppendTime {
                    latest_ms: partition.late_append_ms(batch.base_offset()).unwrap_or(batch.max_timestamp()),
                    is_seen_late: partition.has_seen_late_append(batch.base_offset()),
                });
                bounded::for_each(batch, |record| {
                    let at = record.as_ref().map_or_else(|place| place.offset, |record| record.offset);
                    // `None` for a record that is too large to load.
                    let loaded = record.as_ref().ok();
                    cancelled.extend(loaded.and_then(self.settings.cancelled_by));
                    let key = Term::Key(loaded.and_then(|record| record.key).unwrap_or_default());

                    if (offset..end).contains(&at)
                        && let Some(meta) = self.record_meta(batch, record, || *append_time)
                    {
                        records.push(meta);
                        if at < self.hash_below {
                            key_hashes.push(key.hash(partition.topic_id()));
                        }
                    }
                    if at < end { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
                })
                .map_err(corrupt)?;
            }
            offset = self.next_needed(next);
        }

        Ok(Scanned { range: start..end.min(offset), records, key_hashes, cancelled, is_paused: offset < end })
    }

    /// The first offset from `from` on that the scan has to read, or `i64::MAX` if there is none.
    fn next_needed(&self, from: i64) -> i64 {
        let Some(unfinished) = &self.unfinished else { return from };
        let next = unfinished.partition_point(|offset| *offset < from);
        unfinished.get(next).copied().unwrap_or(i64::MAX)
    }

    /// Extracts a record's delivery metadata, or returns `None` if the record is meant for another group or skipped. Malformed
    /// headers are ignored. If the record is too large to load, all its headers are ignored.
    fn record_meta(
        &self,
        batch: &RecordBatch,
        record: Bounded<'_>,
        append_time: impl Fn() -> AppendTime,
    ) -> Option<RecordMeta> {
        let policy = &self.settings.policy;
        let (offset, timestamp, key, value_bytes) = match &record {
            Ok(record) => (record.offset, record.timestamp, record.key, record.value.map_or(0, <[u8]>::len)),
            Err(place) => (place.offset, place.timestamp, None, batch.size()),
        };
        if let Some(KeyFilter { pattern, matches }) = &self.settings.key_filter
            && !matches(pattern, key)
        {
            return None;
        }
        let ordering_key = if policy.orders_by_key { key } else { None };

        let mut queue_delay_ms = policy.delay_ms;
        let mut delay = Delay::default();
        let mut priority = 0;
        let mut ttl_ms = policy.ttl_ms;
        let mut is_traced = false;
        let mut has_envelope = false;
        for (name, value) in record.into_iter().flat_map(|record| record.headers) {
            has_envelope |= ENVELOPES.contains(&name);
            match parse_delivery_header(name, value.unwrap_or_default()) {
                Ok(Some(DeliveryOption::Priority(level))) => priority = level,
                Ok(Some(DeliveryOption::TimeToLive(ms))) => ttl_ms = ms,
                Ok(Some(option)) => delay.note(option),
                _ if self.settings.is_traced && name == TRACEPARENT.as_bytes() => {
                    is_traced = value.and_then(Parent::sampled).is_some()
                }
                _ if self.settings.skipped_header == Some(name) => return None,
                _ if self.settings.undelayed_header == Some(name) => queue_delay_ms = 0,
                // Every job must reach a final state, so its own queue delivers it in any case.
                _ if policy.runs_jobs => {}
                _ if name == ONLY_GROUP && value.is_some_and(|group| group != self.group.as_bytes()) => {
                    return None;
                }
                _ => {}
            }
        }

        let due_ms = delay.due_ms(timestamp, queue_delay_ms).unwrap_or(0);

        let expires_ms = if ttl_ms <= 0 || timestamp < 0 {
            // The record never expires.
            0
        } else if has_envelope && !is_copy(batch) && !append_time().is_seen_late {
            // A front end has set the timestamp, so it is the time of the append.
            timestamp.saturating_add(ttl_ms)
        } else {
            // A producer's timestamp may be the time of an event long ago, so the time to live counts from the append.
            timestamp.max(append_time().latest_ms).saturating_add(ttl_ms)
        };

        Some(RecordMeta {
            offset,
            due_ms,
            priority,
            batch: batch.base_offset(),
            batch_bytes: batch.size() as u32,
            expires_ms,
            // The hash is never 0, which stands for no key.
            key_hash: ordering_key.map_or(0, |key| SipHasher13::new().hash(key) | 1),
            is_started: false,
            value_bytes: value_bytes as u32,
            is_traced,
        })
    }
}

/// Whether the batch comes from a Kafka producer or a command, and not from the front end that has set its timestamps.
fn is_copy(batch: &RecordBatch) -> bool {
    let header = batch.header();
    // Front ends use single-use producer IDs, if any, and do not mark their batches for a sync.
    header.has_producer() && (header.producer_id < FIRST_SINGLE_USE || header.needs_sync())
}

/// The result of [`batches_of`].
pub(crate) struct Batches {
    pub(crate) bytes: Vec<u8>,
    /// The wanted offsets whose batches were removed by retention or compaction.
    pub(super) gone: Vec<i64>,
    /// How many of the last wanted records were not read, because they are being downloaded.
    pub(super) unread: usize,
}

/// Reads the batches that contain the `wanted` records, which must be in offset order.
pub(crate) fn batches_of(
    partition: &Arc<Partition>,
    mut wanted: &[RecordMeta],
    waiting: Waiting,
) -> Result<Batches, ServiceError> {
    debug_assert!(wanted.is_sorted_by_key(|record| record.offset));
    let mut bytes = Vec::new();
    let mut gone = Vec::new();

    // Each read covers a run of records that are adjacent or share a batch.
    while let Some(run) =
        wanted.chunk_by(|one, next| one.batch == next.batch || one.offset + 1 == next.offset).next()
    {
        let size = run
            .chunk_by(|one, next| one.batch == next.batch)
            .map(|batch| batch[0].batch_bytes as usize)
            .sum();
        let (batches, next) =
            match read_as(partition, run[0].offset, size, (Isolation::ReadUncommitted, waiting)) {
                Err(error) if error.is_downloading && !bytes.is_empty() => break,
                read => read?,
            };

        // Removes the records below `end` from `wanted`, and returns them.
        let mut take_below = |end: i64| {
            let count = wanted.partition_point(|record| record.offset < end);
            wanted.split_off(..count).unwrap_or_default()
        };
        for batch in batches.iter().filter(|batch| batch.record_count() > 0) {
            gone.extend(take_below(batch.base_offset()).iter().map(|record| record.offset));
            let in_batch = take_below(batch.next_offset());
            if let (Some(first), Some(last)) = (in_batch.first(), in_batch.last()) {
                let delivered = delivered_part(batch, first.offset..last.offset + 1)?;
                bytes.extend_from_slice(&delivered.head);
                bytes.extend_from_slice(&delivered.records);
            }
        }
        gone.extend(take_below(next).iter().map(|record| record.offset));
    }

    Ok(Batches { bytes, gone, unread: wanted.len() })
}

/// The batch, or only its records at `offsets` if they are a small part of a large one. Otherwise each of many workers would
/// receive and decode all of it. A compressed batch stays whole, because cutting it costs the broker more than sending it.
fn delivered_part(batch: &RecordBatch, offsets: Range<i64>) -> Result<RecordBatch, ServiceError> {
    let is_small_part = batch.size() > WHOLE_BATCH_BYTES
        && 2 * (offsets.end - offsets.start) < i64::from(batch.record_count());
    if is_small_part && matches!(batch.header().codec(), Ok(Codec::None)) {
        only_offsets(batch, &offsets).map_err(|error| corrupt(error.to_string()))
    } else {
        Ok(batch.clone())
    }
}
