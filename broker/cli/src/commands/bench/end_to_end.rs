//! `alluvium bench e2e`: produces at a fixed rate while consuming, and measures the time from each record's scheduled
//! send to its receipt.

use std::{sync::Arc, time::Duration};

use alluvium_client::{
    Client,
    consumer::{FetchOptions, Fetcher},
    failure::{Exit, Failure},
};
use tokio::time::{Instant, sleep_until};

use super::{
    Benchmark,
    produce::{due_micros_of, spawn_producers},
    stats::{Measurement, Stats, micros},
    task_failure,
};

/// Records per second, without `--rate`.
const DEFAULT_RATE: u64 = 1000;
/// Delays the start so that a fetch is already waiting at the broker when the first record is sent.
const START_DELAY: Duration = Duration::from_millis(200);
/// How much longer than `--duration` the producers may take.
const PRODUCE_GRACE: Duration = Duration::from_secs(30);
/// How long the consumer may take after the last producer has ended.
const CONSUME_GRACE: Duration = Duration::from_secs(10);

pub(super) async fn measure(benchmark: &Benchmark<'_>) -> Result<Measurement, Failure> {
    let Benchmark { context, arguments, topic, duration } = *benchmark;
    let client = Client::connect(&context.settings).await?;
    let partitions = client.partitions(&[topic.into()]).await?;
    let watermarks = client.watermarks(&partitions).await?;
    let ends = watermarks.iter().map(|(partition, (_, end))| (partition.clone(), *end)).collect();
    let mut fetcher = Fetcher::start(Arc::clone(&client), ends, FetchOptions::default());

    let started_at = Instant::now() + START_DELAY;
    let rate = arguments.rate.unwrap_or(DEFAULT_RATE);
    let mut producers = spawn_producers(benchmark, Some(rate), started_at);

    let mut produced = Stats::new()?;
    let mut consumed = Stats::new()?;
    let mut is_producing = true;
    let mut deadline = Instant::now() + duration + PRODUCE_GRACE;
    while is_producing || consumed.records < produced.records {
        tokio::select! {
            ended = producers.join_next(), if is_producing => match ended {
                Some(ended) => produced.add(ended.map_err(task_failure)??),
                None => {
                    is_producing = false;
                    deadline = Instant::now() + CONSUME_GRACE;
                }
            },
            fetched = fetcher.next() => {
                let Some(fetched) = fetched else { break };
                let now_micros = micros(started_at.elapsed());
                for record in fetched?.records {
                    if let Some(due_micros) = record.value.as_deref().and_then(due_micros_of) {
                        consumed.count_record(due_micros, now_micros);
                    }
                }
            }
            () = sleep_until(deadline) => break,
        }
    }

    let mut row = consumed.row(arguments.size, started_at.elapsed().as_secs_f64());
    row.acknowledged = Some(produced.records);
    row.failed = produced.failed;

    let lost = produced.records.saturating_sub(consumed.records);
    let failure = if lost > 0 {
        let message = format!("{lost} of {} acknowledged records were not read", produced.records);
        Some(Failure::local(Exit::Failed, "RECORDS_MISSING", topic, message))
    } else {
        produced.failure_summary()
    };
    Ok(Measurement { row, failure })
}
