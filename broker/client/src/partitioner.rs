//! The hashes by which producers map keys to partitions, and which of them a topic's records show.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::Duration,
};

use alluvium_formats::records::{self, partition_of_key};
use alluvium_protocol::ErrorCode;
use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::{
    Client, TopicPartition,
    consumer::{FetchOptions, Fetcher},
    failure::Failure,
};

/// The sample is the last `SAMPLE_OFFSETS` of the first `SAMPLE_PARTITIONS` that have records.
const SAMPLE_OFFSETS: i64 = 100;
const SAMPLE_PARTITIONS: usize = 32;
/// A partitioner fits if it explains this percentage of the sample.
const MIN_FIT_PERCENT: usize = 90;
/// A sample with fewer ways to fall into the partitions may fit by chance.
const MIN_ARRANGEMENTS: u64 = 128;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum Partitioner {
    /// The default of Kafka's Java client
    #[default]
    Murmur2,
    /// The default of librdkafka (consistent_random)
    Crc32,
}

impl Partitioner {
    pub fn partition_of(self, key: &[u8], count: i32) -> i32 {
        let count = count.unsigned_abs().max(1) as usize;
        let partition = match self {
            Self::Murmur2 => partition_of_key(key, count),
            Self::Crc32 => crc32fast::hash(key) as usize % count,
        };
        i32::try_from(partition).unwrap_or(0)
    }

    /// The partitioners that put a topic's newest keys where they are: all of them if it has no keys. Judges by what
    /// it has read after `time_limit`; `None` if that is nothing.
    pub async fn fitting(
        client: &Arc<Client>,
        topic: &Arc<str>,
        partition_count: i32,
        time_limit: Duration,
    ) -> Result<Option<Vec<Self>>, Failure> {
        let mut sample = BTreeSet::new();
        match timeout(time_limit, read_sample(client, topic, partition_count, &mut sample)).await {
            Ok(read) => read?,
            Err(_) if sample.is_empty() => return Ok(None),
            Err(_) => {}
        }
        Ok(Some(fitting(&sample, partition_count)))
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

/// A key, and a partition that holds it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Placement {
    key: Vec<u8>,
    partition: i32,
}

/// Some keys may date from before partitions were added, so each smaller count is tried as well, unless a partitioner
/// clearly fits with `count` partitions.
fn fitting(sample: &BTreeSet<Placement>, count: i32) -> Vec<Partitioner> {
    let fits = |partitioner: Partitioner, earlier_count: i32| {
        let is_explained = |placement: &&Placement| {
            partitioner.partition_of(&placement.key, count) == placement.partition
                || partitioner.partition_of(&placement.key, earlier_count) == placement.partition
        };
        sample.iter().filter(is_explained).count() * 100 >= sample.len() * MIN_FIT_PERCENT
    };

    let mut fitting = Partitioner::value_variants().to_vec();
    let arrangements = u64::from(count.unsigned_abs()).saturating_pow(sample.len().min(64) as u32);
    if arrangements >= MIN_ARRANGEMENTS && fitting.iter().any(|partitioner| fits(*partitioner, count)) {
        fitting.retain(|partitioner| fits(*partitioner, count));
    } else {
        fitting.retain(|partitioner| (1..=count).any(|earlier_count| fits(*partitioner, earlier_count)));
    }
    fitting
}

async fn read_sample(
    client: &Arc<Client>,
    topic: &Arc<str>,
    partition_count: i32,
    sample: &mut BTreeSet<Placement>,
) -> Result<(), Failure> {
    let partition = |partition| TopicPartition { topic: Arc::clone(topic), partition };
    let partitions: Vec<_> = (0..partition_count).map(partition).collect();
    let mut unread = BTreeMap::new();
    for (partition, held) in client.each_watermarks(&partitions).await? {
        if let Ok((start, end)) = held
            && start < end
            && unread.len() < SAMPLE_PARTITIONS
        {
            unread.insert(partition, start.max(end - SAMPLE_OFFSETS)..end);
        }
    }

    let positions = unread.iter().map(|(partition, offsets)| (partition.clone(), offsets.start)).collect();
    let options = FetchOptions { decode: false, ..Default::default() };
    let mut fetcher = Fetcher::start(Arc::clone(client), positions, options);
    while !unread.is_empty() {
        let fetched = match fetcher.next().await {
            Some(Ok(fetched)) => fetched,
            Some(Err(failure)) if failure.error_code() != Some(ErrorCode::OffsetOutOfRange) => {
                return Err(failure);
            }
            _ => break,
        };
        let Some(offsets) = unread.get(&fetched.partition) else { continue };
        for batch in &fetched.batches {
            // A damaged batch shows nothing. librdkafka puts empty keys anywhere.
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
    Ok(())
}
