//! `alluvium bench`: produce, consume and end-to-end benchmarks for any Kafka-compatible broker.
//!
//! The load is open-loop: records are scheduled at fixed times regardless of the broker's progress, and latency is
//! measured from the scheduled time. A broker stall therefore counts against every delayed record (no coordinated
//! omission). Without `--rate`, producing is limited by the bytes in flight and latency is measured from the send.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use alluvium_client::{
    Client,
    consumer::{FetchOptions, Fetcher},
    failure::{Exit, Failure},
    producer::{Producer, ProducerOptions, acks_parser, codec_parser},
};
use alluvium_formats::records::json::ProducedRecord;
use bytes::{BufMut, Bytes, BytesMut};
use clap::{Args, Subcommand};
use hdrhistogram::Histogram;
use log_store::batch::compression::Codec;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::{
    Context,
    connection::settings::Settings,
    interrupted,
    terminal::{
        error::CommandError,
        output::{Column, OutputMode, Progress, Report},
    },
};

#[derive(Subcommand)]
pub(crate) enum BenchCommand {
    /// Produce records and measure throughput and acknowledgement latency
    Produce(BenchArgs),
    /// Read a topic from the start and measure throughput
    Consume(BenchArgs),
    /// Produce at a fixed rate while consuming, and measure latency from scheduled send to receipt
    E2e(BenchArgs),
}

impl BenchCommand {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Produce(_) => "bench produce",
            Self::Consume(_) => "bench consume",
            Self::E2e(_) => "bench e2e",
        }
    }
}

#[derive(Args)]
pub(crate) struct BenchArgs {
    /// Topic to use [default: a temporary topic, deleted at the end; consume fills it first]
    #[arg(value_name = "TOPIC")]
    topic: Option<String>,
    /// Number of partitions of the temporary topic
    #[arg(short, long, default_value_t = 6, value_name = "N", value_parser = clap::value_parser!(i32).range(1..))]
    partitions: i32,
    /// Number of concurrent clients
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1000))]
    clients: u16,
    /// Record value size in bytes
    #[arg(long, default_value_t = 100, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(16..=1_000_000))]
    size: u32,
    /// Records per second across all clients [default: unlimited for produce, 1000 for e2e]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    rate: Option<u64>,
    /// How long to measure
    #[arg(long, default_value = "10s", value_name = "DURATION")]
    duration: String,
    /// Required acknowledgements: a majority of the replicas (all), the leader (1), or none (0)
    #[arg(long, default_value = "all", value_name = "ACKS", value_parser = acks_parser(),
          allow_negative_numbers = true)]
    acks: i16,
    /// Maximum batch size in bytes
    #[arg(long, default_value_t = 16384, value_name = "BYTES")]
    batch: usize,
    /// Compression codec
    #[arg(short = 'z', long, default_value = "none", value_name = "CODEC", value_parser = codec_parser())]
    compression: Codec,
    /// The same as -O json
    #[arg(long)]
    json: bool,
}

/// Record counts and latencies measured by one client.
struct Stats {
    records: u64,
    failed: u64,
    first_failure: Option<Failure>,
    latency: Histogram<u64>,
}

impl Stats {
    fn new() -> Result<Self, Failure> {
        // Latency from 1 microsecond to 10 minutes, with three significant digits.
        let latency = Histogram::new_with_bounds(1, 600_000_000, 3)
            .map_err(|error| Failure::local(Exit::Failed, "BENCH", "histogram", error.to_string()))?;
        Ok(Self { records: 0, failed: 0, first_failure: None, latency })
    }

    fn add(&mut self, other: Self) {
        self.records += other.records;
        self.failed += other.failed;
        self.first_failure = self.first_failure.take().or(other.first_failure);
        // Cannot fail: both histograms have the same bounds.
        let _ = self.latency.add(other.latency);
    }
}

pub(crate) async fn run(context: &Context, command: BenchCommand) -> Result<Exit, CommandError> {
    let name = command.name();
    let (BenchCommand::Produce(arguments) | BenchCommand::Consume(arguments) | BenchCommand::E2e(arguments)) =
        &command;
    let mut terminal = context.terminal;
    if arguments.json {
        terminal.mode = OutputMode::Json;
    }
    let mut report = Report::new(
        name,
        &[
            Column::right("RECORDS", "records"),
            Column::right("SECONDS", "seconds"),
            Column::right("RECORDS/S", "records_per_second"),
            Column::right("MB/S", "mb_per_second"),
            Column::right("P50-MS", "p50_ms"),
            Column::right("P99-MS", "p99_ms"),
            Column::right("P99.9-MS", "p999_ms"),
            Column::right("MAX-MS", "max_ms"),
            Column::right("FAILED", "failed"),
        ],
    );
    match measure_on_topic(context, &command, arguments).await {
        Ok(Some((row, failure))) => {
            report.row(row);
            if let Some(failure) = failure {
                report.fail(failure);
            }
            report.print(&terminal)
        }
        Ok(None) => Ok(Exit::Interrupted),
        Err(failure) => Ok(terminal.end(name, &failure.into())),
    }
}

/// Runs the benchmark on the given topic, or on a temporary one. Returns `None` if interrupted.
async fn measure_on_topic(
    context: &Context,
    command: &BenchCommand,
    arguments: &BenchArgs,
) -> Result<Option<(Value, Option<Failure>)>, Failure> {
    let duration = alluvium_formats::time::parse_duration(&arguments.duration)
        .and_then(|millis| u64::try_from(millis).ok())
        .filter(|millis| *millis > 0)
        .map(Duration::from_millis)
        .ok_or_else(|| {
            Failure::usage("--duration", format!("--duration {}: invalid duration", arguments.duration))
                .hint("10s, 2m")
        })?;
    let client = Client::connect(&context.settings).await?;
    let own = format!("bench-{:08x}", alluvium_service::clock::entropy() & 0xffff_ffff);
    let topic = arguments.topic.as_deref().unwrap_or(&own);
    match arguments.topic {
        Some(_) => drop(client.partitions(&[topic.into()]).await?),
        None => client.create_topic(topic, arguments.partitions).await?,
    }
    let progress =
        Progress::start(&format!("{{spinner}} {}: {} of load", command.name(), arguments.duration));
    let measured = tokio::select! {
        measured = measure(context, command, arguments, topic, duration) => Some(measured),
        () = interrupted() => None,
    };
    drop(progress);
    let measured = measured.transpose();
    if arguments.topic.is_none() {
        let is_final = true;
        let deleted = client.delete_topics([topic], is_final).await;
        // A benchmark error takes precedence over a cleanup error.
        if measured.is_ok() {
            deleted?;
        }
    }
    measured
}

async fn measure(
    context: &Context,
    command: &BenchCommand,
    arguments: &BenchArgs,
    topic: &str,
    duration: Duration,
) -> Measured {
    match command {
        BenchCommand::Produce(_) => produce(context, arguments, topic, duration).await,
        BenchCommand::Consume(_) => {
            if arguments.topic.is_none() {
                produce(context, arguments, topic, duration).await?;
            }
            consume(context, arguments, topic, duration).await
        }
        BenchCommand::E2e(_) => e2e(context, arguments, topic, duration).await,
    }
}

fn producer_options(arguments: &BenchArgs) -> ProducerOptions {
    ProducerOptions {
        acks: arguments.acks,
        codec: arguments.compression,
        batch_bytes: arguments.batch,
        // Without `--rate`, linger to fill batches. With it, send each record immediately.
        linger: if arguments.rate.is_none() { Duration::from_millis(5) } else { Duration::ZERO },
        ..ProducerOptions::default()
    }
}

/// Builds a record value that starts with its scheduled send time, in microseconds since the start of the run.
fn value(size: u32, due_micros: u64) -> Bytes {
    let size = usize::try_from(size).unwrap_or(16);
    let mut bytes = BytesMut::with_capacity(size);
    bytes.put_u64(due_micros);
    let mut seed = due_micros | 1;
    while bytes.len() < size {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        bytes.put_u8(b'a' + u8::try_from((seed >> 33) % 26).unwrap_or(0));
    }
    bytes.freeze()
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// Runs one producer. `rate` is this producer's share of the total rate.
#[expect(clippy::too_many_arguments, reason = "parameters of one run, each used once")]
async fn produce_with(
    settings: Settings,
    clock: alluvium_service::clock::Clock,
    topic: String,
    options: ProducerOptions,
    size: u32,
    rate: Option<f64>,
    duration: Duration,
    began: Instant,
) -> Result<Stats, Failure> {
    let client = Client::connect(&settings).await?;
    let (producer, mut deliveries) = Producer::new(client, &topic, options, clock.timestamps()).await?;
    let mut producer = Some(producer);
    let mut stats = Stats::new()?;
    let mut sent = 0_u64;
    let mut settled = 0_u64;
    while producer.is_some() || settled < sent {
        while let Ok(delivery) = deliveries.try_recv() {
            record_delivery(&mut stats, delivery, began);
            settled += 1;
        }
        let Some(sending) = &mut producer else {
            if let Some(delivery) = deliveries.recv().await {
                record_delivery(&mut stats, delivery, began);
                settled += 1;
            }
            continue;
        };
        let due = match rate {
            Some(rate) => {
                #[expect(clippy::cast_precision_loss, reason = "rates need not be exact")]
                let due = Duration::from_secs_f64(sent as f64 / rate);
                if due >= duration {
                    producer = None;
                    continue;
                }
                if began + due > Instant::now() {
                    tokio::select! {
                        () = tokio::time::sleep_until(began + due) => {}
                        Some(delivery) = deliveries.recv() => {
                            record_delivery(&mut stats, delivery, began);
                            settled += 1;
                            continue;
                        }
                    }
                }
                due
            }
            None => {
                let now = began.elapsed();
                if now >= duration {
                    producer = None;
                    continue;
                }
                now
            }
        };
        let due = micros(due);
        sending.send(ProducedRecord { value: Some(value(size, due)), ..Default::default() }, due).await?;
        sent += 1;
        if sent.is_multiple_of(64) {
            tokio::task::yield_now().await;
        }
    }
    Ok(stats)
}

fn record_delivery(stats: &mut Stats, delivery: alluvium_client::producer::Delivery, began: Instant) {
    match delivery.result {
        Ok(_) => {
            stats.records += 1;
            stats.latency.saturating_record(micros(began.elapsed()).saturating_sub(delivery.token).max(1));
        }
        Err(failure) => {
            stats.failed += 1;
            stats.first_failure.get_or_insert(failure);
        }
    }
}

async fn produce_all(
    context: &Context,
    arguments: &BenchArgs,
    topic: &str,
    duration: Duration,
    began: Instant,
) -> Result<Stats, Failure> {
    let mut clients = tokio::task::JoinSet::new();
    for _ in 0..arguments.clients {
        #[expect(clippy::cast_precision_loss, reason = "rates need not be exact")]
        let share = arguments.rate.map(|rate| rate as f64 / f64::from(arguments.clients));
        clients.spawn(produce_with(
            context.settings.clone(),
            context.clock.clone(),
            topic.to_owned(),
            producer_options(arguments),
            arguments.size,
            share,
            duration,
            began,
        ));
    }
    let mut total = Stats::new()?;
    while let Some(ended) = clients.join_next().await {
        match ended {
            Ok(stats) => total.add(stats?),
            Err(error) => return Err(Failure::local(Exit::Failed, "BENCH", "client", error.to_string())),
        }
    }
    Ok(total)
}

type Measured = Result<(Value, Option<Failure>), Failure>;

#[expect(clippy::cast_precision_loss, reason = "for display only")]
fn result_row(stats: &Stats, size: u32, seconds: f64) -> Value {
    let round = |value: f64| (value * 1000.0).round() / 1000.0;
    let at = |quantile: f64| {
        if stats.latency.is_empty() {
            Value::Null
        } else {
            json!(stats.latency.value_at_quantile(quantile) as f64 / 1000.0)
        }
    };
    json!({
        "records": stats.records,
        "seconds": round(seconds),
        "records_per_second": (stats.records as f64 / seconds).round(),
        "mb_per_second": round(stats.records as f64 * f64::from(size) / seconds / 1e6),
        "p50_ms": at(0.5),
        "p90_ms": at(0.9),
        "p99_ms": at(0.99),
        "p999_ms": at(0.999),
        "max_ms": at(1.0),
        "failed": stats.failed,
    })
}

fn failure_summary(stats: &Stats) -> Option<Failure> {
    let failure = stats.first_failure.clone()?;
    let message = format!("{} records failed; first error: {}", stats.failed, failure.message);
    Some(failure.with_message(message))
}

async fn produce(context: &Context, arguments: &BenchArgs, topic: &str, duration: Duration) -> Measured {
    let began = Instant::now();
    let stats = produce_all(context, arguments, topic, duration, began).await?;
    Ok((result_row(&stats, arguments.size, began.elapsed().as_secs_f64()), failure_summary(&stats)))
}

async fn consume(context: &Context, arguments: &BenchArgs, topic: &str, duration: Duration) -> Measured {
    let client = Client::connect(&context.settings).await?;
    let partitions = client.partitions(&[topic.into()]).await?;
    let watermarks = client.watermarks(&partitions).await?;
    let wanted: i64 = watermarks.values().map(|(start, end)| end - start).sum();
    let began = Instant::now();
    let mut clients = tokio::task::JoinSet::new();
    let count = usize::from(arguments.clients).min(partitions.len().max(1));
    for number in 0..count {
        let own: BTreeMap<_, _> = watermarks
            .iter()
            .skip(number)
            .step_by(count)
            .filter(|(_, (start, end))| start < end)
            .map(|(partition, range)| (partition.clone(), *range))
            .collect();
        let settings = context.settings.clone();
        clients.spawn(async move {
            let client = Client::connect(&settings).await?;
            let starts = own.iter().map(|(partition, (start, _))| (partition.clone(), *start)).collect();
            let options = FetchOptions { decode: false, ..Default::default() };
            let mut fetcher = Fetcher::start(client, starts, options);
            let mut open = own;
            let (mut records, mut bytes) = (0_u64, 0_u64);
            while !open.is_empty() && began.elapsed() < duration {
                let Some(fetched) = fetcher.next().await else { break };
                let fetched = fetched?;
                records += fetched.count;
                bytes += u64::try_from(fetched.bytes).unwrap_or(0);
                if open.get(&fetched.partition).is_some_and(|(_, end)| fetched.next_offset >= *end) {
                    open.remove(&fetched.partition);
                }
            }
            Ok::<_, Failure>((records, bytes))
        });
    }
    let (mut records, mut bytes) = (0_u64, 0_u64);
    while let Some(ended) = clients.join_next().await {
        let (more_records, more_bytes) =
            ended.map_err(|error| Failure::local(Exit::Failed, "BENCH", "client", error.to_string()))??;
        records += more_records;
        bytes += more_bytes;
    }
    let seconds = began.elapsed().as_secs_f64();
    let mut stats = Stats::new()?;
    stats.records = records;
    let mut row = result_row(&stats, arguments.size, seconds);
    #[expect(clippy::cast_precision_loss, reason = "for display only")]
    let megabytes = (bytes as f64 / seconds / 1e3).round() / 1e3;
    // Use the bytes actually fetched: existing records need not match `--size`.
    row["mb_per_second"] = json!(megabytes);
    row["in_topic"] = json!(wanted);
    Ok((row, None))
}

async fn e2e(context: &Context, arguments: &BenchArgs, topic: &str, duration: Duration) -> Measured {
    let client = Client::connect(&context.settings).await?;
    let partitions = client.partitions(&[topic.into()]).await?;
    let watermarks = client.watermarks(&partitions).await?;
    let ends = watermarks.iter().map(|(partition, (_, end))| (partition.clone(), *end)).collect();
    let mut fetcher = Fetcher::start(Arc::clone(&client), ends, FetchOptions::default());
    let rated = arguments.rate.unwrap_or(1000);
    // Delay the start so that a fetch is already waiting at the broker when the first record is sent.
    let began = Instant::now() + Duration::from_millis(200);
    #[expect(clippy::cast_precision_loss, reason = "rates need not be exact")]
    let share = rated as f64 / f64::from(arguments.clients);
    let mut producers = tokio::task::JoinSet::new();
    for _ in 0..arguments.clients {
        producers.spawn(produce_with(
            context.settings.clone(),
            context.clock.clone(),
            topic.to_owned(),
            ProducerOptions { linger: Duration::ZERO, ..producer_options(arguments) },
            arguments.size,
            Some(share),
            duration,
            began,
        ));
    }
    let mut produced = Stats::new()?;
    let mut read = Stats::new()?;
    let mut running = true;
    let mut deadline = Instant::now() + duration + Duration::from_secs(30);
    while running || read.records < produced.records {
        tokio::select! {
            ended = producers.join_next(), if running => match ended {
                None => {
                    running = false;
                    deadline = Instant::now() + Duration::from_secs(10);
                }
                Some(ended) => {
                    let stats = ended.map_err(|error| Failure::local(Exit::Failed, "BENCH", "client", error.to_string()))?;
                    produced.add(stats?);
                }
            },
            fetched = fetcher.next() => {
                let Some(fetched) = fetched else { break };
                let now = micros(began.elapsed());
                for record in fetched?.records {
                    let due = record.value.as_ref().and_then(|value| value.first_chunk::<8>()).map(|bytes| u64::from_be_bytes(*bytes));
                    if let Some(due) = due {
                        read.records += 1;
                        read.latency.saturating_record(now.saturating_sub(due).max(1));
                    }
                }
            }
            () = tokio::time::sleep_until(deadline) => break,
        }
    }
    let seconds = began.elapsed().as_secs_f64();
    let mut row = result_row(&read, arguments.size, seconds);
    row["acknowledged"] = json!(produced.records);
    row["failed"] = json!(produced.failed);
    let lost = produced.records.saturating_sub(read.records);
    let failure = match lost {
        0 => failure_summary(&produced),
        lost => Some(Failure::local(
            Exit::Failed,
            "RECORDS_MISSING",
            topic,
            format!("{lost} of {} acknowledged records were not read", produced.records),
        )),
    };
    Ok((row, failure))
}
