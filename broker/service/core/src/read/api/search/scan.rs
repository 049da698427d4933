//! Reads one partition for a search, a chunk at a time.
//!
//! A log can only be read forward. A backward scan therefore reads a range of offsets that ends at its position, and
//! adapts the length of that range to the size of the records.

use std::{
    collections::VecDeque,
    ops::{ControlFlow, Range, RangeBounds},
    sync::Arc,
    time::Duration,
};

use alluvium_formats::records::{self, bounded, bounded::Bounded, json::ConsumedRecord};
use alluvium_protocol::ErrorCode;
use alluvium_schemas::{Decoder, Notes, filtering::judge_stored};
use bytes::Bytes;
use log_store::{LeaderEpoch, RecordBatch, batch::record::Record};
use replication::metadata::access::Quota;
use tokio::time::Instant;

use super::{ALL_TIMESTAMPS, Found, MAX_LIMIT, Outcome, Search};
use crate::{
    access::byte_rate::charge,
    caller::{Caller, START, only},
    error::ServiceError,
    partitions::{Topic, downloads::DOWNLOAD_TIMEOUT, local_log::corrupt},
    read::api::{
        PartitionFetch, leader_offsets,
        routed::{LoadedPartition, NodeFetch, fetch},
    },
    rpc::routing::RouteTarget,
    schemas::decoding,
};

const CHUNK_BYTES: usize = 1 << 20;
const MIN_FETCH_BYTES: usize = 4096;
/// A backward chunk that turns out to be larger than this is abandoned for a shorter one.
const MAX_CHUNK_BYTES: usize = 8 * CHUNK_BYTES;
/// What a scan assumes until it has read a chunk.
const INITIAL_CHUNK_SIZE: ChunkSize = ChunkSize { offsets: 128, bytes_per_offset: 256 };
/// A chunk's span is at most this many times the offsets of the last chunk.
const MAX_SPAN_GROWTH: i64 = 8;
/// After an abandoned chunk, its offsets are divided by this, so that the next span is at most half as long.
const ABANDONED_SPAN_DIVISOR: i64 = 2 * MAX_SPAN_GROWTH;
/// How much of a record a result holds.
const KEY_BYTES: usize = 1 << 10;
const VALUE_BYTES: usize = 4 << 10;
const HEADER_BYTES: usize = 4 << 10;
/// The memory that a result, and each of its headers, uses besides its bytes.
const OVERHEAD: usize = 100;
/// A partition is reported as unavailable after this many failed fetches, which outlast an ordinary failover.
const ATTEMPTS: u32 = 5;
/// For decoding one batch.
const DECODING_TIME: Duration = Duration::from_secs(10);
pub(super) const BACKOFF: Duration = Duration::from_millis(300);

pub(super) struct Scan {
    pub(super) index: i32,
    unread: Range<i64>,
    last_stable: i64,
    /// Matching and undecided records that are not on the page yet, in the order of the search.
    pub(super) found: VecDeque<Found>,
    /// The most records that the next chunk may add to `found`.
    capacity: usize,
    /// The timestamp of the record that was read last, in the order of the search.
    timestamp: Option<i64>,
    last_chunk: ChunkSize,
    failures: u32,
    pub(super) is_unavailable: bool,
}

#[derive(Clone, Copy)]
struct ChunkSize {
    offsets: i64,
    /// An average, and at least 1.
    bytes_per_offset: usize,
}

/// A chunk that is being read.
struct Chunk {
    offsets: Range<i64>,
    /// The offset of the next fetch.
    next: i64,
    /// The size of the batches so far.
    bytes: usize,
    /// The timestamp of the chunk's last record so far, in the order of the search.
    timestamp: Option<i64>,
    /// Whether more records match than the scan has capacity for.
    has_overflowed: bool,
}

impl Scan {
    pub(super) fn new(index: i32, unread: Range<i64>, last_stable: i64, capacity: usize) -> Self {
        Self {
            index,
            unread,
            last_stable,
            found: VecDeque::new(),
            capacity,
            timestamp: None,
            last_chunk: INITIAL_CHUNK_SIZE,
            failures: 0,
            is_unavailable: false,
        }
    }

    /// Where the next page continues.
    pub(super) fn position(&self, search: &Search) -> i64 {
        match (self.found.front(), search.is_backward) {
            // A backward search returns the records before its position.
            (Some(next), true) => next.record.offset + 1,
            (Some(next), false) => next.record.offset,
            (None, true) => self.unread.end,
            (None, false) => self.unread.start,
        }
    }

    pub(super) fn remaining(&self, search: &Search) -> i64 {
        let position = self.position(search);
        let remaining =
            if search.is_backward { position - self.unread.start } else { self.unread.end - position };
        remaining.max(0)
    }

    /// Whether a consumer with the search's isolation level has to wait for a transaction before it gets this offset.
    pub(super) fn holds_back(&self, offset: i64, search: &Search) -> bool {
        search.reads_committed && offset >= self.last_stable
    }

    /// The scan with the highest priority goes next. `None` if this one has finished.
    pub(super) fn priority(&self, search: &Search) -> Option<i64> {
        if self.found.is_empty() && (self.unread.is_empty() || self.is_unavailable) {
            return None;
        }

        let timestamp = self.found.front().map(|next| next.record.timestamp).or(self.timestamp);
        Some(match timestamp {
            // A scan that has seen no record yet goes first.
            None => i64::MAX,
            Some(timestamp) if search.is_backward => timestamp,
            Some(timestamp) => timestamp.saturating_neg(),
        })
    }

    /// Reads the next chunk into `found`, which must be empty. Returns the memory that the results use. After a
    /// retriable error, `found` stays empty and the caller tries again, until the scan `is_unavailable`.
    pub(super) async fn advance(
        &mut self,
        caller: &Caller,
        topic: &Topic,
        search: &Search,
    ) -> Result<usize, ServiceError> {
        let Err(error) = self.read_chunk(caller, topic, search).await else {
            // Undecided records take up capacity, but do not fill the page.
            let has_undecided = self.found.iter().any(|found| found.doubt.is_some());
            let max_capacity = if has_undecided { MAX_LIMIT } else { search.limit.max(2) };
            self.capacity = (2 * self.capacity).min(max_capacity);
            return Ok(self.found.iter().map(memory_of).sum());
        };

        self.found.clear();
        self.failures += 1;
        if error.error == ErrorCode::OffsetOutOfRange {
            // Retention has deleted records since the search began.
            let starts = leader_offsets(caller, &topic.info, vec![self.index], START, false).await;
            let start = starts.get(&self.index).copied().unwrap_or(0);
            self.unread.start = start.max(self.unread.start).min(self.unread.end);
        } else if error.error.is_retriable() {
            tokio::time::sleep(BACKOFF).await;
        } else {
            return Err(error.of(format_args!("{}-{}", topic.name(), self.index)));
        }
        self.is_unavailable = self.failures >= ATTEMPTS || error.is_downloading;
        Ok(0)
    }

    async fn read_chunk(
        &mut self,
        caller: &Caller,
        topic: &Topic,
        search: &Search,
    ) -> Result<(), ServiceError> {
        let span = self.next_span(search);
        let offsets = if search.is_backward {
            self.unread.start.max(self.unread.end - span)..self.unread.end
        } else {
            self.unread.clone()
        };
        let mut chunk =
            Chunk { next: offsets.start, offsets, bytes: 0, timestamp: None, has_overflowed: false };
        let mut decoder = search.decodes.map(Decoder::new);

        // A forward chunk is a single fetch. A backward one must reach its end.
        while chunk.next < chunk.offsets.end
            && chunk.bytes <= MAX_CHUNK_BYTES
            && (search.is_backward || chunk.bytes == 0)
        {
            let wanted_offsets = (chunk.offsets.end - chunk.next).min(span) as usize;
            let expected_bytes = wanted_offsets * self.last_chunk.bytes_per_offset;
            let max_bytes = expected_bytes.max(chunk.bytes).clamp(MIN_FETCH_BYTES, CHUNK_BYTES);
            let _reserved =
                caller.budget().reserve(max_bytes + topic.config.max_message_bytes as usize).await?;

            let fetch_offset = chunk.next;
            let is_stable = fetch_offset < self.last_stable;
            let loaded = self.fetch(caller, topic, fetch_offset, max_bytes, is_stable).await?;
            charge(caller, Quota::Fetch, loaded.batches.len());

            for (batch, is_visible) in
                records::batches(loaded.batches, loaded.aborted_transactions).map_err(corrupt)?
            {
                let header = batch.header();
                if batch.base_offset() >= chunk.offsets.end {
                    chunk.next = chunk.offsets.end;
                    break;
                }

                // The whole first batch has been read anyway, so the chunk may as well include it.
                chunk.offsets.start = chunk.offsets.start.min(batch.base_offset().max(self.unread.start));
                chunk.bytes += batch.size();
                chunk.next = batch.next_offset().min(chunk.offsets.end);
                if header.is_control() {
                    continue;
                }

                let transaction = header.is_transactional().then_some(match (is_stable, is_visible) {
                    (false, _) => Outcome::Open,
                    (true, true) => Outcome::Committed,
                    (true, false) => Outcome::Aborted,
                });
                if search.reads_committed && transaction == Some(Outcome::Aborted) {
                    continue;
                }

                let origin = Origin { topic: topic.name(), partition: self.index, transaction };
                let decoded = match &mut decoder {
                    Some(decoder) => {
                        // One more than the capacity, to notice an overflow.
                        let count = self.capacity + 1;
                        let offsets = chunk.offsets.clone();
                        Some(decoded_matches(caller, decoder, &batch, offsets, search, count, origin).await?)
                    }
                    None => None,
                };
                self.collect_matches(&batch, origin, decoded, search, &mut chunk)?;
                if chunk.has_overflowed && !search.is_backward {
                    break;
                }
            }

            if chunk.next <= fetch_offset {
                return Err(ErrorCode::OffsetNotAvailable.into());
            }
        }

        self.finish_chunk(&chunk, search);
        Ok(())
    }

    /// How many offsets the next chunk aims for.
    fn next_span(&self, search: &Search) -> i64 {
        let matches_all = search.matcher.is_empty() && search.timestamps == ALL_TIMESTAMPS;
        let wanted = if matches_all { self.capacity as i64 } else { i64::MAX };
        let growth_limit = self.last_chunk.offsets.saturating_mul(MAX_SPAN_GROWTH);
        let size_limit = (CHUNK_BYTES / self.last_chunk.bytes_per_offset) as i64;
        wanted.min(growth_limit).min(size_limit).max(1)
    }

    /// Adds a batch's matching records within the chunk to `found`. If the search decodes, they come from `decoded`.
    fn collect_matches(
        &mut self,
        batch: &RecordBatch,
        origin: Origin<'_>,
        mut decoded: Option<VecDeque<Found>>,
        search: &Search,
        chunk: &mut Chunk,
    ) -> Result<(), ServiceError> {
        let visit = |record: Bounded<'_>| {
            let (offset, timestamp) = match &record {
                Ok(record) => (record.offset, record.timestamp),
                Err(oversized) => (oversized.offset, oversized.timestamp),
            };
            if !chunk.offsets.contains(&offset) {
                return ControlFlow::Continue(());
            }
            if !search.is_backward || chunk.timestamp.is_none() {
                chunk.timestamp = Some(timestamp);
            }

            if !search.timestamps.contains(&timestamp) {
                return ControlFlow::Continue(());
            }

            // A record that is too large to decompress always counts as a match.
            let found = match (record, &mut decoded) {
                (Ok(_), Some(matches)) => matches.pop_front_if(|next| next.record.offset == offset),
                (Ok(whole), None) => match judge_stored(&search.matcher, whole.into(), whole.headers) {
                    Ok(is_match) => is_match.then(|| preview(origin, Ok(whole))),
                    Err(reason) => Some(undecided(origin, whole, reason)),
                },
                _ => Some(preview(origin, record)),
            };
            let Some(mut found) = found else { return ControlFlow::Continue(()) };
            if self.holds_back(offset, search) {
                let reason = format!("the open transaction at offset {} holds it back", self.last_stable);
                found = Found { doubt: Some(reason), ..without_content(origin, offset, timestamp) };
            }

            chunk.has_overflowed |= self.found.len() == self.capacity;
            if search.is_backward {
                // Later records come first, and push out the earliest.
                self.found.truncate(self.capacity - 1);
                self.found.push_front(found);
            } else if chunk.has_overflowed {
                return ControlFlow::Break(());
            } else {
                self.found.push_back(found);
            }
            ControlFlow::Continue(())
        };
        bounded::for_each(batch, visit).map_err(corrupt)
    }

    /// Moves the scan past a chunk, or abandons a backward chunk that was too large to read to its end.
    fn finish_chunk(&mut self, chunk: &Chunk, search: &Search) {
        let offsets_read = chunk.next - chunk.offsets.start;
        let bytes_per_offset = (chunk.bytes / offsets_read as usize).max(1);
        self.last_chunk = ChunkSize { offsets: offsets_read, bytes_per_offset };

        if search.is_backward && chunk.next < chunk.offsets.end {
            self.found.clear();
            self.last_chunk.offsets = (chunk.offsets.end - chunk.offsets.start) / ABANDONED_SPAN_DIVISOR;
            return;
        }

        // After an overflow, the scan continues next to the last record that it kept.
        let last_kept =
            if chunk.has_overflowed { self.found.back().map(|found| &found.record) } else { None };
        if search.is_backward {
            self.unread.end = last_kept.map_or(chunk.offsets.start, |record| record.offset);
        } else {
            self.unread.start = last_kept.map_or(chunk.next, |record| record.offset + 1);
        }
        self.timestamp = last_kept.map(|record| record.timestamp).or(chunk.timestamp).or(self.timestamp);
    }

    /// Below the last stable offset, the fetch is `read_committed`, so that the leader lists the aborted transactions.
    async fn fetch(
        &self,
        caller: &Caller,
        topic: &Topic,
        offset: i64,
        max_bytes: usize,
        reads_committed: bool,
    ) -> Result<LoadedPartition, ServiceError> {
        let leader = RouteTarget::Leader(&topic.info, self.index).node(&caller.broker).await.ok();
        let partitions = vec![PartitionFetch {
            partition: self.index,
            offset,
            max_bytes,
            current_leader_epoch: LeaderEpoch::NONE,
            last_fetched_epoch: LeaderEpoch::NONE,
        }];
        let request = || NodeFetch {
            topic_id: topic.id(),
            partitions: partitions.clone(),
            max_bytes,
            max_wait: Duration::ZERO,
            reads_committed,
        };

        // Wait here, because a chunk that began again would need all its blocks in the cache at once.
        let deadline = Instant::now() + 2 * DOWNLOAD_TIMEOUT;
        loop {
            let mut loaded = only(fetch(caller, leader, request()).await?)?;
            let may_wait = Instant::now() < deadline && !caller.broker.stopping.is_set();
            match loaded.error.take() {
                Some(error) if error.is_downloading && may_wait => {}
                Some(error) => return Err(error),
                None => return Ok(loaded),
            }
        }
    }
}

/// What the records of a batch have in common.
#[derive(Clone, Copy)]
struct Origin<'a> {
    topic: &'a Arc<str>,
    partition: i32,
    transaction: Option<Outcome>,
}

/// The first `count` records of a batch, in the order of the search, that match once they are decoded, or are
/// undecided. Sorted by offset.
async fn decoded_matches(
    caller: &Caller,
    decoder: &mut Decoder,
    batch: &RecordBatch,
    offsets: Range<i64>,
    search: &Search,
    count: usize,
    origin: Origin<'_>,
) -> Result<VecDeque<Found>, ServiceError> {
    let Origin { topic, partition, transaction } = origin;
    let topic = Arc::clone(topic);
    let matcher = Arc::clone(&search.matcher);
    let is_backward = search.is_backward;
    let timestamps = search.timestamps;
    let has_schema = decoding::has_schema(caller, &topic);

    let step = move |matches: &mut VecDeque<Found>,
                     stored: Record<'_>,
                     decoded: Record<'_>,
                     notes: Notes,
                     decoder: &Decoder| {
        if !timestamps.contains(&stored.timestamp) {
            return ControlFlow::Continue(());
        }

        let origin = Origin { topic: &topic, partition, transaction };
        let parts = [decoded.key, decoded.value];
        let found =
            match decoder.judge_decoded(&matcher, stored.into(), stored.headers, parts, &notes, has_schema) {
                Ok(false) => None,
                Ok(true) => {
                    let found = preview(origin, Ok(decoded));
                    // Report the size of the record as it is stored.
                    let bytes = found
                        .bytes
                        .map(|bytes| bytes + key_and_value_bytes(&stored) - key_and_value_bytes(&decoded));
                    Some(Found { notes, bytes, ..found })
                }
                Err(reason) => Some(undecided(origin, stored, reason)),
            };

        if let Some(found) = found {
            // A backward search keeps the last `count` matches.
            let surplus = (matches.len() + 1).saturating_sub(count);
            matches.drain(..surplus);
            matches.push_back(found);
        }

        if matches.len() == count && !is_backward {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    };

    match decoding::fold(caller, decoder, (batch, offsets, DECODING_TIME), VecDeque::new(), step).await? {
        (matches, None) => Ok(matches),
        (_, Some(offset)) => {
            let reason = format!(
                "the batch at offset {offset} takes more than {} s to decode: search without decode",
                DECODING_TIME.as_secs()
            );
            Err(ServiceError::new(ErrorCode::MessageTooLarge, reason))
        }
    }
}

/// Copies at most `limit` bytes. Text is cut between characters, so that it is still valid UTF-8.
fn beginning(bytes: &[u8], limit: usize) -> Bytes {
    let end = str::from_utf8(bytes).map_or(limit.min(bytes.len()), |text| text.floor_char_boundary(limit));
    Bytes::copy_from_slice(&bytes[..end])
}

fn size_of(record: &ConsumedRecord) -> usize {
    let len = |bytes: &Option<Bytes>| bytes.as_ref().map_or(0, Bytes::len);
    let headers: usize = record.headers.iter().map(|(name, value)| name.len() + len(value)).sum();
    len(&record.key) + len(&record.value) + headers
}

fn memory_of(found: &Found) -> usize {
    let doubt = found.doubt.as_ref().map_or(0, String::len);
    size_of(&found.record) + doubt + OVERHEAD * (1 + found.record.headers.len())
}

fn len_of(bytes: Option<&[u8]>) -> usize {
    bytes.map_or(0, <[u8]>::len)
}

fn key_and_value_bytes(record: &Record<'_>) -> usize {
    len_of(record.key) + len_of(record.value)
}

/// A search result that has only a record's place.
fn without_content(origin: Origin<'_>, offset: i64, timestamp: i64) -> Found {
    let Origin { topic, partition, transaction } = origin;
    let topic = Arc::clone(topic);
    let record =
        ConsumedRecord { topic, partition, offset, timestamp, key: None, value: None, headers: Vec::new() };
    Found { record, notes: Notes::default(), is_truncated: true, bytes: None, transaction, doubt: None }
}

fn undecided(origin: Origin<'_>, record: Record<'_>, reason: String) -> Found {
    Found { doubt: Some(reason), ..without_content(origin, record.offset, record.timestamp) }
}

/// Makes a search result of a record, with only the beginning of its key, value and headers.
fn preview(origin: Origin<'_>, whole: Bounded<'_>) -> Found {
    let whole = match whole {
        Ok(whole) => whole,
        Err(oversized) => return without_content(origin, oversized.offset, oversized.timestamp),
    };

    let mut found = without_content(origin, whole.offset, whole.timestamp);
    let record = &mut found.record;
    record.key = whole.key.map(|key| beginning(key, KEY_BYTES));
    record.value = whole.value.map(|value| beginning(value, VALUE_BYTES));

    let mut bytes = key_and_value_bytes(&whole);
    let mut header_count = 0;
    let mut header_room = HEADER_BYTES;
    for (name, value) in whole.headers {
        bytes += name.len() + len_of(value);
        header_count += 1;
        if header_room > 0 {
            let name = beginning(name, KEY_BYTES);
            let value = value.map(|value| beginning(value, KEY_BYTES));
            header_room = header_room.saturating_sub(OVERHEAD + name.len() + len_of(value.as_deref()));
            record.headers.push((name, value));
        }
    }

    let is_truncated = size_of(record) < bytes || record.headers.len() < header_count;
    Found { is_truncated, bytes: Some(bytes), ..found }
}
