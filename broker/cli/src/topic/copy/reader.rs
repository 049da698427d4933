//! Reads ranges of the source ahead of the rounds, and keeps the committed records that the filter selects.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use alluvium_client::{
    consumer::{FetchOptions, Fetched, Fetcher},
    failure::{Exit, Failure},
};
use alluvium_formats::records::{
    self,
    json::{ConsumedRecord, ProducedRecord},
};
use alluvium_protocol::ErrorCode;
use log_store::batch::compression::Codec;
use tokio::time::{Instant, timeout_at};

use super::{Job, checkpoint::Plan, is_transient};
use crate::notice::warn;

/// Reading pauses when the selected records take this much memory.
const BUFFER_BYTES: usize = 16 << 20;
/// The longest that `Reader::fill` takes.
const FILL_TIME: Duration = Duration::from_secs(1);
/// How long records that are ready wait for those of other partitions.
const LINGER: Duration = Duration::from_millis(5);
/// A fetcher goes on beyond the end of a range. It is replaced after this many useless bytes.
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
    /// Whether records were deleted before they were read.
    pub(super) is_overtaken: bool,
}

impl PartitionReader {
    /// All selected records below this offset have been taken.
    pub(super) fn position(&self) -> i64 {
        self.records.front().map_or(self.unread.start, |selected| selected.offset)
    }
}

pub(super) struct Reader<'a> {
    job: &'a Job<'a>,
    plan: Plan,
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
            partitions
                .insert(index, PartitionReader { unread, records: VecDeque::new(), is_overtaken: false });
        }

        Self {
            job,
            plan,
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
        while self.unfinished > 0 && self.buffered_bytes < BUFFER_BYTES && Instant::now() < deadline {
            let until = if self.buffered_bytes == 0 { deadline } else { Instant::now() + LINGER };
            let result = timeout_at(until, self.fetcher().next()).await;
            match result {
                Ok(Some(Ok(fetched))) => self.select(&fetched)?,
                Ok(Some(Err(failure))) => self.recover(failure).await?,
                Ok(None) => self.fetcher = None,
                Err(_) => break,
            }
        }
        Ok(())
    }

    /// Removes each partition's records in order, up to the first that `accepts` refuses.
    pub(super) fn take_while(&mut self, accepts: &mut dyn FnMut(&Selected) -> bool) -> Vec<Selected> {
        let mut taken = Vec::new();
        for partition in self.partitions.values_mut() {
            while partition.records.front().is_some_and(&mut *accepts) {
                taken.extend(partition.records.pop_front());
            }
        }

        self.buffered_bytes -= taken.iter().map(memory_of).sum::<usize>();
        taken
    }

    fn fetcher(&mut self) -> &mut Fetcher {
        self.fetcher.get_or_insert_with(|| {
            self.has_fetched = false;
            self.surplus_bytes = 0;

            let mut positions = BTreeMap::new();
            for (index, partition) in &self.partitions {
                if !partition.unread.is_empty() {
                    positions.insert(self.job.topics.source.partition(*index), partition.unread.start);
                }
            }
            let options = FetchOptions { read_committed: true, decode: false, ..Default::default() };
            Fetcher::start(Arc::clone(&self.job.topics.client), positions, options)
        })
    }

    fn select(&mut self, fetched: &Fetched) -> Result<(), Failure> {
        self.has_fetched = true;
        let index = fetched.partition.partition;
        let Some(partition) = self.partitions.get_mut(&index) else { return Ok(()) };
        if partition.unread.is_empty() {
            self.surplus_bytes += fetched.bytes;
            if self.surplus_bytes > MAX_SURPLUS_BYTES {
                self.fetcher = None;
            }
            return Ok(());
        }

        for batch in &fetched.batches {
            let codec = batch.header().codec().unwrap_or_default();
            let visited = records::for_each(batch, |record| {
                let is_selected = partition.unread.contains(&record.offset)
                    && self.plan.from_ms.is_none_or(|from_ms| record.timestamp >= from_ms)
                    && self.plan.to_ms.is_none_or(|to_ms| record.timestamp < to_ms)
                    && self.job.matcher.matches(&record);
                if is_selected {
                    let selected =
                        Selected::new(ConsumedRecord::new(&fetched.partition.topic, index, record), codec);
                    self.buffered_bytes += memory_of(&selected);
                    partition.records.push_back(selected);
                }
            });

            if let Err(reason) = visited {
                let item = fetched.partition.to_string();
                let message = format!("records of {item} at offset {}: {reason}", batch.base_offset());
                return Err(Failure::local(Exit::Failed, "DAMAGED_RECORDS", item, message));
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

        // The fetcher may have failed in a partition that is finished, or have counted a slow round as an outage.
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

            let (first, last) = (deleted.start, deleted.end - 1);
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
