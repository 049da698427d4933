//! Reads ahead in the source topic of `topic copy`, and buffers the committed records that the filter selects. The copy
//! alternates between `Reader::fill` and `Reader::take_while`, which hands it the records of its next batches.
//!
//! A key can be in several source partitions, for example after partitions were added. So a copy that partitions by key
//! merges them: the next record is the oldest of the partitions' first records. That order depends only on the ranges,
//! so a later run rebuilds the same batches.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap, VecDeque},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use alluvium_cli_records::selection::TimeRange;
use alluvium_cli_terminal::notice::warn;
use alluvium_client::{
    consumer::{FetchOptions, Fetched, Fetcher},
    failure::Failure,
};
use alluvium_formats::{
    conditions::CONDITIONS,
    records::json::{ConsumedRecord, ProducedRecord},
};
use alluvium_protocol::ErrorCode;
use log_store::batch::{compression::Codec, record::Record};
use tokio::time::{Instant, timeout_at};

use super::{Job, checkpoint::Plan, filter::Filter, is_transient, schemas::Schemas};

/// Reading pauses when the selected records take this much memory. A merge then reads on for the partitions that have
/// less than their share of it, until each has a record.
const BUFFER_BYTES: usize = 16 << 20;
/// A merge holds a fetch of each partition, so it makes them smaller, down to this size.
const MIN_FETCH_BYTES: usize = 64 << 10;
/// The longest that `Reader::fill` takes.
const FILL_TIME: Duration = Duration::from_secs(1);
/// How long records that are ready wait for those of other partitions.
const LINGER: Duration = Duration::from_millis(5);
/// A fetcher keeps reading a partition beyond the end of its range. It is replaced after this many such bytes.
const MAX_SURPLUS_BYTES: usize = 16 << 20;

/// A record to copy.
pub(super) struct Selected {
    /// Its partition and offset in the source.
    pub(super) partition: i32,
    pub(super) offset: i64,
    /// The codec of its batch in the source.
    pub(super) codec: Codec,
    pub(super) record: ProducedRecord,
}

pub(super) struct PartitionReader {
    unread: Range<i64>,
    records: VecDeque<Selected>,
    buffered_bytes: usize,
    /// Whether the current fetcher reads this partition.
    is_fetched: bool,
    /// Whether records were deleted before they were read.
    pub(super) is_overtaken: bool,
}

impl PartitionReader {
    /// All selected records below this offset have been taken.
    pub(super) fn position(&self) -> i64 {
        self.records.front().map_or(self.unread.start, |selected| selected.offset)
    }

    /// Whether its next record is unknown, which holds up a merge.
    fn is_starved(&self) -> bool {
        self.records.is_empty() && !self.unread.is_empty()
    }

    fn take_if(&mut self, accepts: &mut dyn FnMut(&Selected) -> bool) -> Option<Selected> {
        if !accepts(self.records.front()?) {
            return None;
        }

        let selected = self.records.pop_front()?;
        self.buffered_bytes -= memory_of(&selected);
        Some(selected)
    }

    fn head(&self) -> Option<Reverse<Head>> {
        let first = self.records.front()?;
        Some(Reverse(Head { timestamp: first.record.timestamp, partition: first.partition }))
    }
}

/// The place of a partition's first record in a merge.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Head {
    timestamp: Option<i64>,
    partition: i32,
}

pub(super) struct Reader<'a> {
    job: &'a Job<'a>,
    plan: Plan,
    pub(super) filter: Filter<'a>,
    schemas: Schemas<'a>,
    pub(super) partitions: BTreeMap<i32, PartitionReader>,
    /// How many of `partitions` have unread offsets.
    unfinished: usize,
    buffered_bytes: usize,
    fetcher: Option<Fetcher>,
    /// Whether the current fetcher has returned a result.
    has_fetched: bool,
    surplus_bytes: usize,
}

impl<'a> Reader<'a> {
    pub(super) fn new(job: &'a Job<'a>, plan: Plan, ranges: BTreeMap<i32, Range<i64>>) -> Self {
        let unfinished = ranges.values().filter(|range| !range.is_empty()).count();
        let mut partitions = BTreeMap::new();
        for (index, unread) in ranges {
            let partition = PartitionReader {
                unread,
                records: VecDeque::new(),
                buffered_bytes: 0,
                is_fetched: false,
                is_overtaken: false,
            };
            partitions.insert(index, partition);
        }

        Self {
            job,
            plan,
            filter: Filter::new(job),
            schemas: Schemas::new(job, plan),
            partitions,
            unfinished,
            buffered_bytes: 0,
            fetcher: None,
            has_fetched: false,
            surplus_bytes: 0,
        }
    }

    /// Whether all ranges are read, and their records taken.
    pub(super) fn is_done(&self) -> bool {
        self.unfinished == 0 && self.buffered_bytes == 0
    }

    /// Reads until the buffer is full or nothing more is ready. It may find no record.
    pub(super) async fn fill(&mut self) -> Result<(), Failure> {
        let deadline = Instant::now() + FILL_TIME;
        while self.unfinished > 0 && Instant::now() < deadline {
            let is_ready = self.buffered_bytes > 0 && !self.is_held_up();
            if is_ready && self.buffered_bytes >= BUFFER_BYTES {
                break;
            }
            // If the merge waits for a partition that the fetcher leaves out, it needs a new fetcher.
            if self.merges()
                && self.partitions.values().any(|partition| partition.is_starved() && !partition.is_fetched)
            {
                self.fetcher = None;
            }

            let until = if is_ready { Instant::now() + LINGER } else { deadline };
            let result = timeout_at(until, self.fetcher().next()).await;
            match result {
                Ok(Some(Ok(fetched))) => self.select(&fetched).await?,
                Ok(Some(Err(failure))) => self.recover(failure).await?,
                Ok(None) => self.fetcher = None,
                Err(_) => break,
            }
        }
        Ok(())
    }

    /// Removes records in order, up to the first that `accepts` refuses: in each partition, or in the merge of all.
    pub(super) fn take_while(&mut self, accepts: &mut dyn FnMut(&Selected) -> bool) -> Vec<Selected> {
        let mut taken = Vec::new();
        if !self.merges() {
            for partition in self.partitions.values_mut() {
                while let Some(selected) = partition.take_if(accepts) {
                    taken.push(selected);
                }
            }
        } else if !self.is_held_up() {
            let mut heads: BinaryHeap<_> =
                self.partitions.values().filter_map(PartitionReader::head).collect();
            while let Some(Reverse(oldest)) = heads.pop()
                && let Some(partition) = self.partitions.get_mut(&oldest.partition)
                && let Some(selected) = partition.take_if(accepts)
            {
                taken.push(selected);
                if partition.is_starved() {
                    break;
                }
                heads.extend(partition.head());
            }
        }

        self.buffered_bytes -= taken.iter().map(memory_of).sum::<usize>();
        taken
    }

    fn merges(&self) -> bool {
        self.plan.partitioner.is_some()
    }

    /// Whether a merge cannot go on, because some partition's next record is unknown.
    fn is_held_up(&self) -> bool {
        self.merges() && self.partitions.values().any(PartitionReader::is_starved)
    }

    /// How many bytes a partition may hold once the buffer is full. A merge divides the buffer evenly among the unfinished
    /// partitions. The share is at least 1, so that a partition without records is always below it.
    fn share(&self) -> usize {
        if self.merges() { (BUFFER_BYTES / self.unfinished.max(1)).max(1) } else { usize::MAX }
    }

    /// The current fetcher, or a new one for the unfinished partitions that hold less than their share.
    fn fetcher(&mut self) -> &mut Fetcher {
        let share = self.share();
        self.fetcher.get_or_insert_with(|| {
            self.has_fetched = false;
            self.surplus_bytes = 0;

            let mut positions = BTreeMap::new();
            for (index, partition) in &mut self.partitions {
                partition.is_fetched = !partition.unread.is_empty() && partition.buffered_bytes < share;
                if partition.is_fetched {
                    positions.insert(self.job.topics.source.partition(*index), partition.unread.start);
                }
            }

            let mut options = FetchOptions { read_committed: true, decode: false, ..Default::default() };
            let wanted_bytes = i32::try_from((share / 4).max(MIN_FETCH_BYTES)).unwrap_or(i32::MAX);
            options.partition_bytes = options.partition_bytes.min(wanted_bytes);
            Fetcher::start(Arc::clone(&self.job.topics.source.client), positions, options)
        })
    }

    /// Buffers the fetched records that are in range and match the filter.
    async fn select(&mut self, fetched: &Fetched) -> Result<(), Failure> {
        self.has_fetched = true;
        let share = self.share();
        let index = fetched.partition.partition;
        let Some(partition) = self.partitions.get_mut(&index) else { return Ok(()) };
        if partition.unread.is_empty() {
            self.surplus_bytes += fetched.bytes;
            if self.surplus_bytes > MAX_SURPLUS_BYTES {
                self.fetcher = None;
            }
            return Ok(());
        }

        if self.buffered_bytes >= BUFFER_BYTES && partition.buffered_bytes >= share {
            // The merge waits for another partition. The next fetcher leaves this one out.
            self.fetcher = None;
            return Ok(());
        }

        let unread = partition.unread.clone();
        let times = TimeRange { from: self.plan.from_ms, until: self.plan.to_ms };
        let is_in_range =
            |record: &Record<'_>| unread.contains(&record.offset) && times.contains(record.timestamp);
        for batch in &fetched.batches {
            let codec = batch.header().codec().unwrap_or_default();
            for record in self.filter.apply(&fetched.partition, batch, &is_in_range).await? {
                let mut selected = Selected::new(record, codec);
                if !self.job.topics.target_config.has_key_index {
                    // The headers of a conditional append were checked at the source, and this target would reject them.
                    selected.record.headers.retain(|(name, _)| !CONDITIONS.contains(&&name[..]));
                }
                if self.schemas.concerns(&selected) {
                    self.schemas.bring(&mut selected).await?;
                }
                self.buffered_bytes += memory_of(&selected);
                partition.buffered_bytes += memory_of(&selected);
                partition.records.push_back(selected);
            }
        }

        partition.unread.start = fetched.next_offset.min(partition.unread.end);
        if partition.unread.is_empty() {
            self.unfinished -= 1;
        }
        Ok(())
    }

    /// Handles the failure that has ended the fetcher. Returns it if a new fetcher would not help.
    async fn recover(&mut self, failure: Failure) -> Result<(), Failure> {
        self.fetcher = None;
        if failure.error_code() == Some(ErrorCode::OffsetOutOfRange) && self.skip_deleted().await? {
            return Ok(());
        }

        // The fetcher may have failed in a partition that is finished, or have timed out while the copy was writing.
        let may_pass = is_transient(&failure) || failure.error_code() == Some(ErrorCode::OffsetOutOfRange);
        if self.has_fetched && may_pass { Ok(()) } else { Err(failure) }
    }

    /// Moves on where the log start offset has overtaken the copy, and returns whether it has. Stopping would only lose more.
    async fn skip_deleted(&mut self) -> Result<bool, Failure> {
        let source = &self.job.topics.source;
        self.job.topics.check_unchanged().await?;

        let mut has_skipped = false;
        for (index, held) in self.job.topics.watermarks(source).await? {
            let Some(partition) = self.partitions.get_mut(&index) else { continue };
            let deleted = partition.unread.start..held.start.min(partition.unread.end);
            if deleted.is_empty() {
                continue;
            }

            let first = deleted.start;
            let last = deleted.end - 1;
            warn(format!(
                "{}-{index}: offsets {first} to {last} were deleted before they were read",
                source.name
            ));
            partition.unread.start = deleted.end;
            partition.is_overtaken = true;
            if partition.unread.is_empty() {
                self.unfinished -= 1;
            }
            has_skipped = true;
        }
        Ok(has_skipped)
    }
}

impl Selected {
    fn new(consumed: ConsumedRecord, codec: Codec) -> Self {
        let ConsumedRecord { partition, offset, timestamp, key, value, headers, .. } = consumed;
        let record = ProducedRecord { timestamp: Some(timestamp), key, value, headers, ..Default::default() };
        Self { partition, offset, codec, record }
    }
}

fn memory_of(selected: &Selected) -> usize {
    size_of::<Selected>() + selected.record.memory()
}
