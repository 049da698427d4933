//! Asks the partition leaders how many records follow a committed offset.
//!
//! In most partitions, that is a difference of offsets. With compaction or transactions, and near the log end, the
//! leader reads the batches, within a budget. What is left counts by its offsets, which gives an upper bound. The leader
//! remembers how far it got, so a group that does not move costs only the new batches.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    ops::Range,
    sync::{Arc, mpsc},
    time::Duration,
};

use alluvium_api::lag::{MAX_TRAILING_MARKERS, Reading};
use alluvium_config::topic_names::TRANSACTION_STATE;
use alluvium_formats::records;
use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    partitions::local_log::{self, READ_BYTES},
    rpc::{self, Call, CallId, routing::RouteTarget},
    tasks::blocking::run_cancellable,
};
use consumer_groups::assigned::PartitionId;
use futures_util::future::join_all;
use log_store::{LeaderEpoch, RecordBatch, SegmentSummary};
use replication::{Isolation, NodeId, Offsets, Partition};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::Mutex,
    time::{Instant, timeout},
};

/// This many offsets are read in any partition. They may be an empty batch, or the marker of a forgotten producer.
const ALWAYS_READ_OFFSETS: i64 = 8;
/// A partition with more producers than this is not searched for a transactional one, but assumed to have one.
const MAX_SEARCHED_PRODUCERS: usize = 10_000;
/// After this time, a leader with a slow disk begins no further read.
const READ_TIME: Duration = Duration::from_millis(1200);
/// After this time, a leader with a stalled disk responds with the counts that it has, and otherwise with offsets.
const READ_TIMEOUT: Duration = Duration::from_millis(1500);
const MAX_TALLIES: usize = 1 << 16;
/// A tally is dropped once it has not been used for this long.
const TALLY_LIFETIME: Duration = Duration::from_secs(60);

pub(super) fn register(broker: &mut Broker) {
    broker.set_state(SharedTallies::default());
    rpc::register::<CountUnread>(broker);
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Query {
    pub(super) partition: PartitionId,
    pub(super) committed: Option<i64>,
    /// A queue finishes records in any order, so its `committed` is a count, and no place to read from.
    pub(super) is_queue: bool,
}

impl Query {
    pub(super) fn uncommitted(partition: PartitionId) -> Self {
        Self { partition, committed: None, is_queue: false }
    }
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Unread {
    pub(super) reading: Reading,
    /// The last append to the segment of the oldest unread record.
    pub(super) appended_ms: Option<i64>,
    /// The time from which retention measures the age of that segment.
    pub(super) retained_from_ms: Option<i64>,
}

/// How much a leader reads for one call.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Effort {
    /// For measurements of all groups.
    Low,
    /// For a request about one group.
    High,
}

/// Limits the work and not the time, so that a busy core does not change the result.
struct Budget {
    bytes: usize,
    reads: usize,
    /// For the searches for older gaps.
    segments: usize,
    /// Keeps the response within the call's timeout.
    deadline: Instant,
}

impl Budget {
    fn new(effort: Effort) -> Self {
        let (bytes, reads, segments) = match effort {
            Effort::Low => (8 << 20, 256, 200_000),
            Effort::High => (256 << 20, 4096, 2_000_000),
        };
        Self { bytes, reads, segments, deadline: Instant::now() + READ_TIME }
    }

    fn take_read(&mut self) -> bool {
        let is_allowed = self.reads > 0 && self.bytes > 0 && Instant::now() < self.deadline;
        self.reads -= usize::from(is_allowed);
        is_allowed
    }

    fn take_segments(&mut self, count: usize) -> bool {
        let is_allowed = self.segments > 0 && Instant::now() < self.deadline;
        self.segments = self.segments.saturating_sub(count);
        is_allowed
    }
}

/// Omits the queries whose leader is unavailable.
pub(super) async fn at_leaders(
    broker: &Arc<Broker>,
    queries: BTreeSet<Query>,
    effort: Effort,
) -> HashMap<Query, Unread> {
    let mut by_leader: BTreeMap<NodeId, Vec<Query>> = BTreeMap::new();
    for query in queries {
        if let Some(topic) = broker.partitions().topic_by_id(query.partition.topic_id)
            && let Ok(node) = RouteTarget::Leader(&topic.info, query.partition.index).node(broker).await
        {
            by_leader.entry(node).or_default().push(query);
        }
    }

    let calls = by_leader.into_iter().map(|(node, queries)| async move {
        let call = CountUnread { queries: queries.clone(), effort };
        match call.send(broker, RouteTarget::Node(node)).await {
            Ok(counted) => counted,
            Err(failure) if failure.error == ErrorCode::UnsupportedVersion => {
                by_offsets(broker, &queries).await
            }
            Err(_) => Vec::new(),
        }
    });
    join_all(calls).await.into_iter().flatten().collect()
}

/// How many records a consumer gets from these ranges of offsets. `None` if a leader cannot tell exactly.
pub(crate) async fn records_in(broker: &Arc<Broker>, ranges: &[(PartitionId, Range<i64>)]) -> Option<u64> {
    let query = |partition, offset| Query { partition, committed: Some(offset), is_queue: false };
    let queries =
        ranges.iter().flat_map(|(id, range)| [query(*id, range.start), query(*id, range.end)]).collect();
    let counted = at_leaders(broker, queries, Effort::High).await;

    let mut records = 0;
    for (id, range) in ranges {
        let from_start = counted.get(&query(*id, range.start))?.reading;
        let from_end = counted.get(&query(*id, range.end))?.reading;
        if from_start.is_upper_bound || from_end.is_upper_bound || from_start.log_end != from_end.log_end {
            return None;
        }
        records += from_start.records - from_end.records;
    }
    u64::try_from(records).ok()
}

/// For leaders of 0.3.0, which tell only their offsets.
async fn by_offsets(broker: &Broker, queries: &[Query]) -> Vec<(Query, Unread)> {
    let known: Vec<_> = queries
        .iter()
        .filter_map(|query| Some((*query, broker.partitions().topic_by_id(query.partition.topic_id)?)))
        .collect();
    let requested: Vec<_> =
        known.iter().map(|(query, topic)| (&*topic.info, query.partition.index)).collect();
    let ranges = broker.node().offsets_at_leaders(&requested).await;

    let mut counted = Vec::new();
    for ((query, _), range) in known.iter().zip(ranges) {
        let Some(range) = range else { continue };
        let reading = Reading::from_offsets(query.committed, range.start, range.end);
        counted.push((*query, Unread { reading, appended_ms: None, retained_from_ms: None }));
    }
    counted
}

#[derive(Clone, Serialize, Deserialize)]
struct CountUnread {
    queries: Vec<Query>,
    effort: Effort,
}

impl Call for CountUnread {
    /// It omits the partitions that the node does not lead.
    type Response = Vec<(Query, Unread)>;
    const ID: CallId = CallId::Plain(104);
    const TIMEOUT: Option<Duration> = Some(Duration::from_secs(2));

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Self::Response, ServiceError> {
        let mut counted = Vec::new();
        let mut backlogs = Vec::new();
        let mut markers = HashMap::new();
        // The queries are sorted by partition and offset, so those of a partition share a copy of its list of segments.
        let mut segments: Vec<SegmentSummary> = Vec::new();
        let mut listed = None;
        for query in self.queries {
            let Some(topic) = broker.partitions().topic_by_id(query.partition.topic_id) else { continue };
            let Ok(partition) = broker.partitions().replica(&topic, query.partition.index) else { continue };
            let Ok(offsets) = partition.offsets() else { continue };

            let mut reading =
                Reading::from_offsets(query.committed, offsets.log_start, offsets.high_watermark);
            if reading.lost(query.committed) > 0 {
                reading.max_markers =
                    *markers.entry(query.partition).or_insert_with(|| max_markers(broker, &partition));
            }

            let mut unread = Unread { reading, appended_ms: None, retained_from_ms: None };
            if query.committed.is_some() && reading.records > 0 {
                let start = reading.log_end - reading.records;
                if listed != Some(query.partition)
                    || segments.last().is_none_or(|last| last.end_offset <= start)
                {
                    // The bucket can have far more objects than the disk has segments.
                    let bytes = if start < offsets.local_start { 0 } else { u64::MAX };
                    segments = partition.segments_from(start, bytes);
                    listed = Some(query.partition);
                }
                if let Some(segment) =
                    segments.get(segments.partition_point(|segment| segment.end_offset <= start))
                    && (start >= offsets.local_start || segment.base_offset <= start)
                {
                    unread.appended_ms = Some(segment.last_append_ms);
                    unread.retained_from_ms = Some(segment.last_append_ms.max(segment.largest_timestamp));
                }
                if !query.is_queue {
                    backlogs.push(Backlog {
                        place: counted.len(),
                        id: query.partition,
                        partition,
                        offsets,
                        start,
                        segments: segments.len(),
                    });
                }
            }
            counted.push((query, unread));
        }

        if !backlogs.is_empty() {
            let (sender, counts) = mpsc::channel();
            let _ = timeout(READ_TIMEOUT, count_all(broker, backlogs, self.effort, sender)).await;
            for (place, count) in counts.try_iter() {
                let reading = &mut counted[place].1.reading;
                reading.records = count.records;
                reading.is_upper_bound = count.is_upper_bound;
            }
        }
        Ok(counted)
    }
}

/// The offsets from `start` to the high watermark.
struct Backlog {
    /// Its index in the response.
    place: usize,
    id: PartitionId,
    partition: Arc<Partition>,
    offsets: Offsets,
    start: i64,
    /// About how many segments a search for older gaps passes.
    segments: usize,
}

struct Count {
    records: i64,
    is_upper_bound: bool,
}

/// The number of records from a backlog's start to `end`.
struct Tally {
    end: i64,
    records: i64,
    version: LogVersion,
    used: Instant,
}

/// Changes whenever records may have vanished from the middle or the end of a log.
#[derive(Clone, Copy, PartialEq)]
struct LogVersion {
    epoch: LeaderEpoch,
    compacted_bytes: Option<u64>,
}

/// By partition and start offset.
type Tallies = HashMap<(PartitionId, i64), Tally>;

/// The reading thread holds the lock, so a stalled disk blocks only one thread.
#[derive(Default)]
struct SharedTallies(Arc<Mutex<Tallies>>);

/// Sends each backlog's place and count as soon as it is known.
async fn count_all(
    broker: &Broker,
    mut backlogs: Vec<Backlog>,
    effort: Effort,
    counts: mpsc::Sender<(usize, Count)>,
) {
    let mut budget = Budget::new(effort);
    let mut tallies = Arc::clone(&broker.state::<SharedTallies>().0).lock_owned().await;
    let work = move || {
        tallies.retain(|_, tally| tally.used.elapsed() < TALLY_LIFETIME);
        // The short ones come first, because they decide whether a group has caught up.
        backlogs.sort_by_key(|backlog| backlog.offsets.high_watermark - backlog.start);

        let mut tails = HashMap::new();
        let mut to_read = Vec::new();
        for backlog in backlogs {
            let records = backlog.offsets.high_watermark - backlog.start;
            if records > ALWAYS_READ_OFFSETS
                && tails
                    .entry(backlog.id)
                    .or_insert_with(|| DenseTail::new(&backlog))
                    .reaches(&backlog, &mut budget)
            {
                let _ = counts.send((backlog.place, Count { records, is_upper_bound: false }));
            } else {
                to_read.push(backlog);
            }
        }

        for backlog in to_read {
            let _ = counts.send((backlog.place, backlog.count(&mut tallies, &mut budget)));
        }
    };
    let _ = run_cancellable(work).await;
}

/// The last offsets of a log, of which each holds a record for a consumer.
struct DenseTail {
    start: i64,
    may_grow: bool,
}

impl DenseTail {
    fn new(backlog: &Backlog) -> Self {
        Self { start: i64::MAX, may_grow: !may_be_sparse(&backlog.partition) }
    }

    /// Extends the tail to the backlog's start, unless an earlier `cleanup.policy` or an expired producer may have left
    /// gaps. No offset is searched twice.
    fn reaches(&mut self, backlog: &Backlog, budget: &mut Budget) -> bool {
        if self.may_grow && backlog.start < self.start {
            let unsearched = backlog.start..self.start.min(backlog.offsets.high_watermark);
            self.may_grow =
                budget.take_segments(backlog.segments) && !backlog.partition.may_have_gaps(unsearched);
            if self.may_grow {
                self.start = backlog.start;
            }
        }
        self.start <= backlog.start
    }
}

/// See `Reading::max_markers`.
fn max_markers(broker: &Broker, partition: &Partition) -> i64 {
    if may_be_sparse(partition) {
        return MAX_TRAILING_MARKERS;
    }
    // A producer usually expires before its last marker does, so the producers that remain prove nothing.
    i64::from(!partition.never_had_markers() && broker.partitions().topic(TRANSACTION_STATE).is_some())
}

/// Whether the partition's settings or producers may cause many offsets that hold no record for a consumer.
fn may_be_sparse(partition: &Partition) -> bool {
    if partition.is_compacted()
        || partition.was_erased()
        || partition.producer_count() > MAX_SEARCHED_PRODUCERS
    {
        return true;
    }
    let producers = partition.producers();
    producers
        .iter()
        .any(|(_, producer)| producer.coordinator_epoch >= 0 || producer.transaction_start.is_some())
}

impl Backlog {
    fn count(&self, tallies: &mut Tallies, budget: &mut Budget) -> Count {
        let compacted_bytes = self.partition.compacted().map(|compacted| compacted.saved);
        let version = LogVersion { epoch: self.offsets.epoch, compacted_bytes };
        let Offsets { high_watermark, last_stable, .. } = self.offsets;

        let key = (self.id, self.start);
        let known =
            tallies.remove(&key).filter(|tally| tally.version == version && tally.end <= high_watermark);
        let (mut end, mut records) = known.map_or((self.start, 0), |tally| (tally.end, tally.records));

        // Records that only the bucket has are not downloaded for this.
        let is_readable = end >= self.offsets.local_start;
        while is_readable && end < last_stable && budget.take_read() {
            let Some((found, next)) = self.read_from(end, budget) else { break };
            records += found;
            end = next;
        }

        if tallies.len() < MAX_TALLIES {
            tallies.insert(key, Tally { end, records, version, used: Instant::now() });
        }
        Count { records: records + high_watermark - end, is_upper_bound: end < high_watermark }
    }

    /// Makes one read. Returns the number of committed records in it, and the offset after it.
    fn read_from(&self, offset: i64, budget: &mut Budget) -> Option<(i64, i64)> {
        let (batches, next) =
            local_log::read(&self.partition, offset, READ_BYTES, Isolation::ReadCommitted).ok()?;
        budget.bytes = budget.bytes.saturating_sub(batches.iter().map(RecordBatch::size).sum());

        // The read has found that the offset was deleted meanwhile.
        if self.partition.offsets().ok()?.log_start > offset {
            return None;
        }

        let end = next.min(self.offsets.last_stable);
        let mut records = 0;
        for batch in batches.iter().filter(|batch| batch.base_offset() < end) {
            records += records_from(batch, offset)?;
        }
        Some((records, end))
    }
}

/// The number of a batch's records from `offset` on. `None` if the batch is corrupt.
fn records_from(batch: &RecordBatch, offset: i64) -> Option<i64> {
    if batch.base_offset() >= offset || batch.record_count() == 0 {
        return Some(batch.record_count().into());
    }
    if batch.record_count() - 1 == batch.last_offset_delta() {
        return Some(batch.next_offset() - offset);
    }

    let mut count = 0;
    records::for_each(batch, |record| count += i64::from(record.offset >= offset)).ok()?;
    Some(count)
}
