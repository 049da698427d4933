//! Finds out from a sample of the source topic's records how its producers map keys to partitions. `topic copy` then puts
//! each key into the target partition that those producers would choose.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::Duration,
};

use alluvium_cli_terminal::notice::{note, warn};
use alluvium_client::{
    consumer::{FetchOptions, Fetcher},
    failure::Failure,
};
use alluvium_formats::records::{self, partition_of_key};
use alluvium_protocol::ErrorCode;
use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout_at};

use super::Job;

/// The sample is the last `SAMPLE_OFFSETS` of the first `SAMPLE_PARTITIONS`, as far as they are read in `SAMPLE_TIME`.
const SAMPLE_OFFSETS: i64 = 100;
const SAMPLE_PARTITIONS: usize = 32;
const SAMPLE_TIME: Duration = Duration::from_secs(10);
/// A partitioner fits if it explains this percentage of the sample.
const MIN_FIT_PERCENT: usize = 90;

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
pub(super) enum Partitioner {
    /// The default of Kafka's Java client
    Murmur2,
    /// The default of librdkafka (consistent_random)
    Crc32,
}

impl Partitioner {
    pub(super) fn partition_of(self, key: &[u8], count: i32) -> i32 {
        let count = count.unsigned_abs().max(1) as usize;
        let partition = match self {
            Self::Murmur2 => partition_of_key(key, count),
            Self::Crc32 => crc32fast::hash(key) as usize % count,
        };
        i32::try_from(partition).unwrap_or(0)
    }
}

impl fmt::Display for Partitioner {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Murmur2 => "murmur2",
            Self::Crc32 => "crc32",
        })
    }
}

/// A key, and a source partition that holds it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Placement {
    key: Vec<u8>,
    partition: i32,
}

/// Chooses the partitioner, and tells the user why. A run does so only once.
pub(super) async fn choose(job: &Job<'_>) -> Result<Partitioner, Failure> {
    if let Some(chosen) = job.partitioner.get() {
        return Ok(*chosen);
    }

    let detected = detect(job).await?;
    Ok(*job.partitioner.get_or_init(|| detected))
}

async fn detect(job: &Job<'_>) -> Result<Partitioner, Failure> {
    let source = &job.topics.source;
    let target = &job.topics.target;
    let lead = "the partition counts differ, so the records are partitioned by key";
    if job.topics.target_config.has_key_index {
        note(format!("{lead} with murmur2, which the key index of '{}' requires", target.name));
        return Ok(Partitioner::Murmur2);
    }

    let fitting = fitting(&sample(job).await?, source.partition_count);
    let remedy = "if its producers use librdkafka's default, they need --partitioner crc32";
    match fitting[..] {
        [only] => {
            note(format!("{lead} with {only}, like the newest records of '{}'", source.name));
            return Ok(only);
        }
        [] => warn(format!(
            "{lead} with murmur2. The newest keys of '{}' fit neither murmur2 nor crc32, so its producers may write a \
             key to another partition of '{}' than the copy does",
            source.name, target.name
        )),
        _ => note(format!(
            "{lead} with murmur2. The keys of '{}' do not show its partitioner; {remedy}",
            source.name
        )),
    }
    Ok(Partitioner::Murmur2)
}

/// The partitioners that put the sample's keys where they are, among `count` partitions. If none does, some keys may date
/// from before partitions were added, so each smaller count is tried as well.
fn fitting(sample: &BTreeSet<Placement>, count: i32) -> Vec<Partitioner> {
    let fits = |partitioner: Partitioner, earlier_count: i32| {
        let is_explained = |placement: &&Placement| {
            partitioner.partition_of(&placement.key, count) == placement.partition
                || partitioner.partition_of(&placement.key, earlier_count) == placement.partition
        };
        sample.iter().filter(is_explained).count() * 100 >= sample.len() * MIN_FIT_PERCENT
    };

    let mut fitting = Partitioner::value_variants().to_vec();
    if fitting.iter().any(|partitioner| fits(*partitioner, count)) {
        fitting.retain(|partitioner| fits(*partitioner, count));
    } else {
        fitting.retain(|partitioner| (1..count).any(|earlier_count| fits(*partitioner, earlier_count)));
    }
    fitting
}

async fn sample(job: &Job<'_>) -> Result<BTreeSet<Placement>, Failure> {
    let source = &job.topics.source;
    let mut unread = BTreeMap::new();
    for (index, held) in job.topics.watermarks(source).await? {
        if !held.is_empty() && unread.len() < SAMPLE_PARTITIONS {
            unread.insert(source.partition(index), held.start.max(held.end - SAMPLE_OFFSETS)..held.end);
        }
    }

    let positions = unread.iter().map(|(partition, offsets)| (partition.clone(), offsets.start)).collect();
    let options = FetchOptions { decode: false, ..Default::default() };
    let mut fetcher = Fetcher::start(Arc::clone(&job.topics.client), positions, options);
    let deadline = Instant::now() + SAMPLE_TIME;

    let mut sample = BTreeSet::new();
    while !unread.is_empty() {
        let fetched = match timeout_at(deadline, fetcher.next()).await {
            Ok(Some(Ok(fetched))) => fetched,
            Ok(Some(Err(failure))) if failure.error_code() != Some(ErrorCode::OffsetOutOfRange) => {
                return Err(failure);
            }
            _ => break,
        };
        let Some(offsets) = unread.get(&fetched.partition) else { continue };

        for batch in &fetched.batches {
            // A damaged batch is reported when it is copied. librdkafka puts empty keys anywhere.
            let _ = records::for_each(batch, |record| {
                if let Some(key) = record.key
                    && !key.is_empty()
                    && offsets.contains(&record.offset)
                {
                    sample.insert(Placement { key: key.to_vec(), partition: fetched.partition.partition });
                }
            });
        }
        if fetched.next_offset >= offsets.end {
            unread.remove(&fetched.partition);
        }
    }
    Ok(sample)
}
