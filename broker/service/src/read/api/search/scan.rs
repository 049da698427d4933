//! Reads one partition for a search, a chunk at a time.
//!
//! A log can only be read forward. A backward scan therefore reads a range of offsets that ends at its position, and
//! adapts the length of that range to the size of the records.

use std::{
    collections::VecDeque,
    ops::{ControlFlow, Range},
    sync::Arc,
    time::Duration,
};

use alluvium_formats::records::{self, bounded, bounded::Bounded, json::ConsumedRecord};
use alluvium_protocol::ErrorCode;
use alluvium_schemas::{Decoder, JsonStyle, Notes};
use bytes::Bytes;
use log_store::{RecordBatch, batch::record::Record};
use replication::metadata::access::Quota;
use tokio::time::Instant;

use super::{Found, Outcome, Search};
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
/// A backward chunk that turns out to be larger than this is abandoned for a shorter one.
const MAX_CHUNK_BYTES: usize = 8 * CHUNK_BYTES;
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
    /// Matching records that are not on the page yet, in the order of the search.
    pub(super) found: VecDeque<Found>,
    /// The most records that the next chunk may add to `found`.
    capacity: usize,
    /// The timestamp of the record that was read last, in the order of the search.
    timestamp: Option<i64>,
    /// The number of offsets in the last chunk, and their average size.
    last_chunk: Option<(i64, usize)>,
    failures: u32,
    pub(super) is_unavailable: bool,
}

impl Scan {
    pub(super) fn new(index: i32, unread: Range<i64>, last_stable: i64, capacity: usize) -> Self {
        let found = VecDeque::new();
        Self {
            index,
            unread,
            last_stable,
            found,
            capacity,
            timestamp: None,
            last_chunk: None,
            failures: 0,
            is_unavailable: false,
        }
    }

    /// Where the next page continues.
    pub(super) fn position(&self, search: &Search) -> i64 {
        match (self.found.front(), search.is_backward) {
            (Some(next), _) => next.record.offset + i64::from(search.is_backward),
            (None, true) => self.unread.end,
            (None, false) => self.unread.start,
        }
    }

    pub(super) fn remaining(&self, search: &Search) -> i64 {
        let position = self.position(search);
        if search.is_backward { position - self.unread.start } else { self.unread.end - position }.max(0)
    }

    /// The scan with the highest priority goes next. `None` if this one has finished.
    pub(super) fn priority(&self, search: &Search) -> Option<i64> {
        if self.found.is_empty() && (self.unread.is_empty() || self.is_unavailable) {
            return None;
        }
        let timestamp = self.found.front().map(|it| it.record.timestamp).or(self.timestamp);
        Some(timestamp.map_or(i64::MAX, |it| if search.is_backward { it } else { it.saturating_neg() }))
    }

    /// Reads the next chunk into `found`, which must be empty. Returns the memory that the results use.
    pub(super) async fn advance(
        &mut self,
        caller: &Caller,
        topic: &Topic,
        search: &Search,
    ) -> Result<usize, ServiceError> {
        let Err(error) = self.read_chunk(caller, topic, search).await else {
            self.capacity = (2 * self.capacity).min(search.limit.max(2));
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
        let (last_span, bytes_per_offset) = self.last_chunk.unwrap_or((128, 256));
        let wanted = if search.matcher.is_empty() { self.capacity as i64 } else { i64::MAX };
        let span =
            wanted.min(last_span.saturating_mul(8)).min((CHUNK_BYTES / bytes_per_offset) as i64).max(1);
        let mut chunk = match search.is_backward {
            true => self.unread.start.max(self.unread.end - span)..self.unread.end,
            false => self.unread.clone(),
        };
        let (mut next, mut bytes, mut timestamp, mut has_overflowed) = (chunk.start, 0, None, false);
        let mut decoder = search.decodes.then(|| Decoder::new(JsonStyle::Plain));
        while next < chunk.end && bytes <= MAX_CHUNK_BYTES && (search.is_backward || bytes == 0) {
            let max_bytes = ((chunk.end - next).min(span) as usize * bytes_per_offset)
                .max(bytes)
                .clamp(4096, CHUNK_BYTES);
            let _reserved =
                caller.budget().reserve(max_bytes + topic.config.max_message_bytes as usize).await?;
            let (is_stable, before) = (next < self.last_stable, next);
            let loaded = self.fetch(caller, topic, next, max_bytes, is_stable).await?;
            charge(caller, Quota::Fetch, loaded.batches.len());
            for (batch, is_visible) in
                records::batches(loaded.batches, loaded.aborted_transactions).map_err(corrupt)?
            {
                let header = batch.header();
                if batch.base_offset() >= chunk.end {
                    next = chunk.end;
                    break;
                }
                // The whole first batch has been read anyway, so the chunk may as well include it.
                chunk.start = chunk.start.min(batch.base_offset().max(self.unread.start));
                (bytes, next) = (bytes + batch.size(), batch.next_offset().min(chunk.end));
                if header.is_control() {
                    continue;
                }
                let transaction = header.is_transactional().then_some(match (is_stable, is_visible) {
                    (false, _) => Outcome::Open,
                    (true, true) => Outcome::Committed,
                    (true, false) => Outcome::Aborted,
                });
                let mut decoded = None;
                if let Some(decoder) = &mut decoder {
                    let place = (Arc::clone(topic.name()), self.index, transaction);
                    decoded = Some(
                        decoded_matches(
                            caller,
                            decoder,
                            (&batch, chunk.clone()),
                            search,
                            self.capacity + 1,
                            place,
                        )
                        .await?,
                    );
                }
                let visit = |record: Bounded<'_>| {
                    let (offset, at_ms) = record
                        .as_ref()
                        .map_or_else(|it| (it.offset, it.timestamp), |it| (it.offset, it.timestamp));
                    if !chunk.contains(&offset) {
                        return ControlFlow::Continue(());
                    }
                    timestamp = if search.is_backward { timestamp.or(Some(at_ms)) } else { Some(at_ms) };
                    let found = match (record, &mut decoded) {
                        (Ok(_), Some(matches)) => matches.pop_front_if(|it| it.record.offset == offset),
                        (Ok(record), None) if !search.matcher.matches(&record) => None,
                        _ => Some(preview(topic.name(), self.index, record, transaction)),
                    };
                    let Some(found) = found else { return ControlFlow::Continue(()) };
                    has_overflowed |= self.found.len() == self.capacity;
                    match (search.is_backward, has_overflowed) {
                        (false, true) => return ControlFlow::Break(()),
                        (false, false) => self.found.push_back(found),
                        (true, _) => {
                            self.found.truncate(self.capacity - 1);
                            self.found.push_front(found);
                        }
                    }
                    ControlFlow::Continue(())
                };
                bounded::for_each(&batch, visit).map_err(corrupt)?;
                if has_overflowed && !search.is_backward {
                    break;
                }
            }
            if next <= before {
                return Err(ErrorCode::OffsetNotAvailable.into());
            }
        }
        self.last_chunk = Some((next - chunk.start, (bytes / (next - chunk.start) as usize).max(1)));
        let last =
            self.found.back().filter(|_| has_overflowed).map(|it| (it.record.offset, it.record.timestamp));
        match search.is_backward {
            true if next < chunk.end => {
                self.found.clear();
                self.last_chunk =
                    Some(((chunk.end - chunk.start) / 16, self.last_chunk.map_or(1, |it| it.1)));
                return Ok(());
            }
            true => self.unread.end = last.map_or(chunk.start, |(offset, _)| offset),
            false => self.unread.start = last.map_or(next, |(offset, _)| offset + 1),
        }
        self.timestamp = last.map(|(_, at_ms)| at_ms).or(timestamp).or(self.timestamp);
        Ok(())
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
            current_leader_epoch: -1,
            last_fetched_epoch: -1,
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
                error => return error.map_or(Ok(loaded), Err),
            }
        }
    }
}

/// The first `count` records of a batch, in the order of the search, that match once they are decoded. Sorted by offset.
async fn decoded_matches(
    caller: &Caller,
    decoder: &mut Decoder,
    (batch, offsets): (&RecordBatch, Range<i64>),
    search: &Search,
    count: usize,
    (topic, partition, transaction): (Arc<str>, i32, Option<Outcome>),
) -> Result<VecDeque<Found>, ServiceError> {
    let (matcher, is_backward) = (Arc::clone(&search.matcher), search.is_backward);
    let step = move |matches: &mut VecDeque<Found>, stored: Record<'_>, decoded: Record<'_>, notes| {
        if matcher.matches(&decoded) {
            let found = preview(&topic, partition, Ok(decoded), transaction);
            let size =
                |it: Record<'_>| [it.key, it.value].into_iter().flatten().map(<[u8]>::len).sum::<usize>();
            let bytes = found.bytes.map(|it| it + size(stored) - size(decoded));
            matches.drain(..(matches.len() + 1).saturating_sub(count));
            matches.push_back(Found { notes, bytes, ..found });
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
    len(&record.key)
        + len(&record.value)
        + record.headers.iter().map(|(name, it)| name.len() + len(it)).sum::<usize>()
}

fn memory_of(found: &Found) -> usize {
    size_of(&found.record) + OVERHEAD * (1 + found.record.headers.len())
}

fn preview(topic: &Arc<str>, partition: i32, whole: Bounded<'_>, transaction: Option<Outcome>) -> Found {
    let topic = Arc::clone(topic);
    let mut record = ConsumedRecord {
        topic,
        partition,
        offset: 0,
        timestamp: 0,
        key: None,
        value: None,
        headers: Vec::new(),
    };
    let whole = match whole {
        Ok(whole) => whole,
        Err(it) => {
            (record.offset, record.timestamp) = (it.offset, it.timestamp);
            return Found { record, notes: Notes::default(), is_truncated: true, bytes: None, transaction };
        }
    };
    (record.offset, record.timestamp) = (whole.offset, whole.timestamp);
    record.key = whole.key.map(|it| beginning(it, KEY_BYTES));
    record.value = whole.value.map(|it| beginning(it, VALUE_BYTES));
    let len = |bytes: Option<&[u8]>| bytes.map_or(0, <[u8]>::len);
    let (mut bytes, mut room, mut headers) = (len(whole.key) + len(whole.value), HEADER_BYTES, 0);
    for (name, value) in whole.headers {
        (bytes, headers) = (bytes + name.len() + len(value), headers + 1);
        if room > 0 {
            let kept = (beginning(name, KEY_BYTES), value.map(|it| beginning(it, KEY_BYTES)));
            room = room.saturating_sub(OVERHEAD + kept.0.len() + len(kept.1.as_deref()));
            record.headers.push(kept);
        }
    }
    let is_truncated = size_of(&record) < bytes || record.headers.len() < headers;
    Found { record, notes: Notes::default(), is_truncated, bytes: Some(bytes), transaction }
}
