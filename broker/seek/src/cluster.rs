//! What a seek needs to know of a group and its partitions.

use std::{collections::BTreeMap, ops::Range};

use alluvium_api::seeks::NextRecord;
use alluvium_formats::{printable, records::json::ConsumedRecord, topic_partition::TopicPartition};

use crate::Refusal;

/// How much of a key or value is shown.
const EXCERPT_BYTES: usize = 200;

pub type Offsets = BTreeMap<TopicPartition, i64>;

/// A cluster, as one user sees it for the seek of one group or queue.
#[expect(async_fn_in_trait, reason = "the broker's futures are Send, and those of the command line are not")]
pub trait Cluster {
    type Error;
    /// The outcome of a commit that was answered.
    type Receipt;

    /// The committed offsets of a group, or the start offsets of a queue.
    async fn committed(&self) -> Result<Offsets, Self::Error>;

    /// From the log start offset to the high watermark. Fails if a partition does not exist.
    async fn logs(
        &self,
        partitions: &[TopicPartition],
    ) -> Result<BTreeMap<TopicPartition, Range<i64>>, Self::Error>;

    /// The offset of the first record at or after a time. It is negative or missing, or the log's end, if there is none.
    async fn offsets_at(&self, partitions: &[TopicPartition], time_ms: i64) -> Result<Offsets, Self::Error>;

    /// Reads a partition from an offset with `read_committed`, while `passed` wants more and the last stable offset is
    /// not reached. Returns the offset at which it has stopped.
    async fn read(
        &self,
        partition: &TopicPartition,
        from: i64,
        passed: &mut Passed,
    ) -> Result<i64, Self::Error>;

    async fn partition_count(&self, topic: &str) -> Result<usize, Self::Error>;

    /// Stores the offsets. Repeating this does no harm.
    async fn commit(&self, offsets: &Offsets) -> Result<Self::Receipt, Self::Error>;

    fn error(&self, refusal: Refusal) -> Self::Error;

    /// Whether an election, a rebalance or another node may end the error. If so, the step is tried again.
    fn will_retry(&self, error: &Self::Error) -> bool;
}

/// The records that a seek passes in one partition.
pub struct Passed {
    wanted: u64,
    /// Records from this offset on are not wanted.
    end: i64,
    /// How many offsets an open transaction kept from being read, although more records were wanted.
    pub(crate) held_back: u64,
    pub(crate) count: u64,
    pub(crate) first: Option<NextRecord>,
    pub(crate) last_offset: Option<i64>,
}

impl Passed {
    pub(crate) fn new(wanted: u64, end: i64) -> Self {
        Self { wanted, end, held_back: 0, count: 0, first: None, last_offset: None }
    }

    /// How many more records are wanted.
    pub fn missing(&self) -> u64 {
        self.wanted - self.count
    }

    /// Whether a read that has reached this offset should go on.
    pub fn wants_more(&self, offset: i64) -> bool {
        self.missing() > 0 && offset < self.end
    }

    /// Takes the next records of the partition, and ignores those that are not wanted.
    pub fn extend(&mut self, records: &[ConsumedRecord]) {
        for record in records {
            if !self.wants_more(record.offset) {
                return;
            }

            self.count += 1;
            self.last_offset = Some(record.offset);
            self.first.get_or_insert_with(|| NextRecord {
                offset: record.offset,
                timestamp_ms: (record.timestamp >= 0).then_some(record.timestamp),
                key: record.key.as_deref().map(excerpt),
                value: record.value.as_deref().map(excerpt),
            });
        }
    }
}

fn excerpt(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(&bytes[..bytes.len().min(EXCERPT_BYTES)]);
    let more = if bytes.len() > EXCERPT_BYTES { "..." } else { "" };
    format!("{}{more}", printable::line(&text))
}
