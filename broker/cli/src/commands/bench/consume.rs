//! `alluvium bench consume`: reads a topic from its start, without decoding records, and measures the throughput.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use alluvium_cli_connection::settings::Settings;
use alluvium_client::{
    Client, TopicPartition,
    consumer::{FetchOptions, Fetcher},
    failure::Failure,
};
use tokio::{task::JoinSet, time::Instant};

use super::{
    Benchmark,
    stats::{Measurement, Stats},
    task_failure,
};

pub(super) async fn measure(benchmark: &Benchmark<'_>) -> Result<Measurement, Failure> {
    let Benchmark { context, arguments, topic, duration } = *benchmark;
    let client = Client::connect(&context.settings).await?;
    let partitions = client.partitions(&[topic.into()]).await?;
    let watermarks = client.watermarks(&partitions).await?;

    let started_at = Instant::now();
    let mut consumers = JoinSet::new();
    let consumer_count = usize::from(arguments.clients).min(partitions.len().max(1));
    for number in 0..consumer_count {
        let mut unread = BTreeMap::new();
        // The partitions are dealt to the consumers in turn.
        for (partition, &(start, end)) in watermarks.iter().skip(number).step_by(consumer_count) {
            if start < end {
                unread.insert(partition.clone(), start..end);
            }
        }
        consumers.spawn(consume(context.settings.clone(), unread, started_at, duration));
    }

    let mut total = Consumed::default();
    while let Some(ended) = consumers.join_next().await {
        let consumed = ended.map_err(task_failure)??;
        total.records += consumed.records;
        total.bytes += consumed.bytes;
    }
    let seconds = started_at.elapsed().as_secs_f64();

    let mut stats = Stats::new()?;
    stats.records = total.records;
    let mut row = stats.row(arguments.size, seconds);
    // Use the bytes actually fetched: existing records need not match `--size`.
    row.mb_per_second = (total.bytes as f64 / seconds / 1e3).round() / 1e3;
    row.in_topic = Some(watermarks.values().map(|(start, end)| end - start).sum());
    Ok(Measurement { row, failure: None })
}

#[derive(Default)]
struct Consumed {
    records: u64,
    bytes: u64,
}

/// Runs one consumer until it has read these offsets, or the time is over.
async fn consume(
    settings: Settings,
    mut unread: BTreeMap<TopicPartition, Range<i64>>,
    started_at: Instant,
    duration: Duration,
) -> Result<Consumed, Failure> {
    let client = Client::connect(&settings).await?;
    let starts = unread.iter().map(|(partition, offsets)| (partition.clone(), offsets.start)).collect();
    let options = FetchOptions { decode: false, ..Default::default() };
    let mut fetcher = Fetcher::start(client, starts, options);

    let mut consumed = Consumed::default();
    while !unread.is_empty() && started_at.elapsed() < duration {
        let Some(fetched) = fetcher.next().await else { break };
        let fetched = fetched?;
        consumed.records += fetched.count;
        consumed.bytes += u64::try_from(fetched.bytes).unwrap_or(0);

        if unread.get(&fetched.partition).is_some_and(|offsets| fetched.next_offset >= offsets.end) {
            unread.remove(&fetched.partition);
        }
    }
    Ok(consumed)
}
