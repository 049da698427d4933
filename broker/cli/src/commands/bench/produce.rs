//! The producers of all benchmarks, and `alluvium bench produce`, which measures the latency of their acknowledgements.

use std::time::Duration;

use alluvium_cli_connection::settings::Settings;
use alluvium_client::{
    Client,
    failure::Failure,
    producer::{Delivery, Producer, ProducerOptions},
};
use alluvium_clock::Clock;
use alluvium_formats::records::json::ProducedRecord;
use bytes::{BufMut, Bytes, BytesMut};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep_until},
};

use super::{
    Benchmark,
    stats::{Measurement, Stats, micros},
    task_failure,
};

/// How long an unthrottled producer waits to fill a batch.
const LINGER: Duration = Duration::from_millis(5);
/// A producer lets other tasks run after this many records.
const RECORDS_PER_YIELD: u64 = 64;

pub(super) async fn measure(benchmark: &Benchmark<'_>) -> Result<Measurement, Failure> {
    let started_at = Instant::now();
    let mut producers = spawn_producers(benchmark, benchmark.arguments.rate, started_at);

    let mut total = Stats::new()?;
    while let Some(ended) = producers.join_next().await {
        total.add(ended.map_err(task_failure)??);
    }

    let row = total.row(benchmark.arguments.size, started_at.elapsed().as_secs_f64());
    Ok(Measurement { row, failure: total.failure_summary() })
}

/// Starts one producer for each of `--clients`. They share `total_rate`, in records per second.
pub(super) fn spawn_producers(
    benchmark: &Benchmark<'_>,
    total_rate: Option<u64>,
    started_at: Instant,
) -> JoinSet<Result<Stats, Failure>> {
    let Benchmark { context, arguments, topic, duration } = *benchmark;

    let mut producers = JoinSet::new();
    for _ in 0..arguments.clients {
        let options = ProducerOptions {
            acks: arguments.acks,
            codec: arguments.compression,
            batch_bytes: arguments.batch,
            // With a rate, each record is sent immediately.
            linger: if total_rate.is_some() { Duration::ZERO } else { LINGER },
            ..ProducerOptions::default()
        };
        let load = Load {
            settings: context.settings.clone(),
            clock: context.clock.clone(),
            topic: topic.to_owned(),
            value_bytes: arguments.size,
            rate: total_rate.map(|rate| rate as f64 / f64::from(arguments.clients)),
            duration,
            started_at,
        };
        producers.spawn(load.produce(options));
    }
    producers
}

/// The scheduled send time at the start of a value, in microseconds since the start of the run.
pub(super) fn due_micros_of(value: &[u8]) -> Option<u64> {
    value.first_chunk().copied().map(u64::from_be_bytes)
}

/// What one producer sends, and when.
struct Load {
    settings: Settings,
    clock: Clock,
    topic: String,
    value_bytes: u32,
    /// This producer's share of the total rate.
    rate: Option<f64>,
    duration: Duration,
    started_at: Instant,
}

impl Load {
    /// Sends records until the time is over, and then waits for their deliveries.
    async fn produce(self, options: ProducerOptions) -> Result<Stats, Failure> {
        let client = Client::connect(&self.settings).await?;
        let (mut producer, mut deliveries) =
            Producer::new(client, &self.topic, options, self.clock.timestamps()).await?;
        let mut stats = Stats::new()?;

        let mut sent = 0_u64;
        loop {
            while let Ok(delivery) = deliveries.try_recv() {
                self.count(delivery, &mut stats);
            }

            let due = match self.rate {
                Some(rate) => Duration::from_secs_f64(sent as f64 / rate),
                None => self.started_at.elapsed(),
            };
            if due >= self.duration {
                break;
            }

            // A delivery that arrives during the wait is counted at once, so that its latency is exact.
            if self.rate.is_some() && self.started_at + due > Instant::now() {
                tokio::select! {
                    () = sleep_until(self.started_at + due) => {}
                    Some(delivery) = deliveries.recv() => {
                        self.count(delivery, &mut stats);
                        continue;
                    }
                }
            }

            let due_micros = micros(due);
            let value = build_value(self.value_bytes, due_micros);
            producer.send(ProducedRecord { value: Some(value), ..Default::default() }, due_micros).await?;
            sent += 1;
            if sent.is_multiple_of(RECORDS_PER_YIELD) {
                tokio::task::yield_now().await;
            }
        }

        drop(producer);
        while stats.records + stats.failed < sent
            && let Some(delivery) = deliveries.recv().await
        {
            self.count(delivery, &mut stats);
        }
        Ok(stats)
    }

    /// Counts a delivery, whose tokens are the scheduled send times of its records.
    fn count(&self, delivery: Delivery, stats: &mut Stats) {
        let now_micros = micros(self.started_at.elapsed());
        for due_micros in delivery.tokens {
            match &delivery.result {
                Ok(_) => stats.count_record(due_micros, now_micros),
                Err(failure) => stats.count_failure(failure.clone()),
            }
        }
    }
}

/// Builds a record value: its scheduled send time, followed by pseudo-random letters.
fn build_value(size: u32, due_micros: u64) -> Bytes {
    let size = usize::try_from(size).unwrap_or(16);
    let mut bytes = BytesMut::with_capacity(size);
    bytes.put_u64(due_micros);

    // A linear congruential generator with Knuth's MMIX constants.
    let mut seed = due_micros | 1;
    while bytes.len() < size {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        bytes.put_u8(b'a' + u8::try_from((seed >> 33) % 26).unwrap_or(0));
    }
    bytes.freeze()
}
