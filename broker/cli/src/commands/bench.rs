//! `alluvium bench`: produce, consume and end-to-end benchmarks for any Kafka-compatible broker.
//!
//! The load is open-loop: records are scheduled at fixed times regardless of the broker's progress, and latency is
//! measured from the scheduled time. A broker stall therefore counts against every delayed record (no coordinated
//! omission). Without `--rate`, producing is limited by the bytes in flight and latency is measured from the send.

mod consume;
mod end_to_end;
mod produce;
mod stats;

use std::time::Duration;

use alluvium_cli_connection::{context::Context, diagnosis};
use alluvium_cli_terminal::{
    error::CommandError,
    notice::warn,
    output::{OutputMode, Progress, Report},
    signals::interrupted,
};
use alluvium_client::{
    Client,
    connection::kafka_failure,
    failure::{Exit, Failure},
    producer::{acks_parser, codec_parser},
};
use alluvium_formats::{quantity, time::parse_duration};
use alluvium_protocol::ErrorCode;
use clap::{Args, Subcommand};
use log_store::batch::compression::Codec;
use serde_json::json;
use tokio::task::JoinError;

use self::stats::{COLUMNS, Measurement};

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
    /// Record value size, such as 100 or 10kB
    #[arg(long, default_value_t = 100, value_name = "BYTES", value_parser = parse_value_size)]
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
    /// Maximum batch size, such as 16384 or 1MiB
    #[arg(long, default_value_t = 16384, value_name = "BYTES", value_parser = parse_batch_size)]
    batch: usize,
    /// Compression codec
    #[arg(short = 'z', long, default_value = "none", value_name = "CODEC", value_parser = codec_parser())]
    compression: Codec,
    /// The same as -O json
    #[arg(long)]
    json: bool,
}

pub(crate) async fn run(context: &Context, command: BenchCommand) -> Result<Exit, CommandError> {
    let (BenchCommand::Produce(arguments) | BenchCommand::Consume(arguments) | BenchCommand::E2e(arguments)) =
        &command;
    let mut terminal = context.terminal;
    if arguments.json {
        terminal.mode = OutputMode::Json;
    }

    let (measurement, cleanup) = match measure_on_topic(context, &command, arguments).await {
        Ok(Some(outcome)) => outcome,
        Ok(None) => return Ok(Exit::Interrupted),
        Err(failure) => {
            let explained = diagnosis::explain(&context.settings, failure).await;
            return Ok(terminal.end(command.name(), &explained.into()));
        }
    };

    let mut report = Report::new(command.name(), &COLUMNS);
    report.row(json!(measurement.row));
    for failure in measurement.failure.into_iter().chain(cleanup) {
        report.fail(failure);
    }
    report.print(&terminal)
}

/// The parameters of one run.
struct Benchmark<'a> {
    context: &'a Context,
    arguments: &'a BenchArgs,
    topic: &'a str,
    duration: Duration,
}

/// Runs the benchmark on the given topic, or on a temporary one. Returns `None` if interrupted, and otherwise the
/// measurement with the error of deleting the temporary topic, if there is one.
async fn measure_on_topic(
    context: &Context,
    command: &BenchCommand,
    arguments: &BenchArgs,
) -> Result<Option<(Measurement, Option<Failure>)>, Failure> {
    let duration = parse_run_time(&arguments.duration)?;
    let client = Client::connect(&context.settings).await?;

    let temporary_name = format!("bench-{:08x}", alluvium_clock::entropy() & 0xffff_ffff);
    let topic = arguments.topic.as_deref().unwrap_or(&temporary_name);
    let is_temporary = arguments.topic.is_none();
    if is_temporary {
        client.create_topic(topic, arguments.partitions).await?;
    } else {
        // Fails if the topic does not exist.
        client.partitions(&[topic.into()]).await?;
    }

    let benchmark = Benchmark { context, arguments, topic, duration };
    let progress =
        Progress::start(&format!("{{spinner}} {}: {} of load", command.name(), arguments.duration));
    let measured = tokio::select! {
        measured = measure(command, &benchmark) => measured.map(Some),
        () = interrupted() => Ok(None),
    };
    drop(progress);

    let cleanup = if is_temporary { delete_temporary(&client, topic).await.err() } else { None };
    match measured {
        Ok(Some(measurement)) => Ok(Some((measurement, cleanup))),
        // The benchmark's error or the interrupt decides the exit code.
        unfinished => {
            if let Some(failure) = cleanup {
                warn(failure);
            }
            unfinished.map(|_| None)
        }
    }
}

async fn delete_temporary(client: &Client, topic: &str) -> Result<(), Failure> {
    let what = format!("the temporary topic '{topic}' was not deleted");
    let hint = format!("alluvium topic delete {topic}");

    // Do not wait for the records to be uploaded to the bucket first.
    let is_final = true;
    let results = client.delete_topics([topic], is_final).await.map_err(|failure| {
        let message = format!("{what}: {}", failure.message);
        failure.with_message(message).hint(&hint)
    })?;

    for result in results {
        // A retried request finds the topic gone.
        let is_gone = [0, ErrorCode::UnknownTopicOrPartition.number()].contains(&result.error_code);
        if !is_gone {
            let reason = result.error_message.as_deref();
            return Err(kafka_failure(result.error_code, topic, &what, reason).hint(hint));
        }
    }
    Ok(())
}

async fn measure(command: &BenchCommand, benchmark: &Benchmark<'_>) -> Result<Measurement, Failure> {
    match command {
        BenchCommand::Produce(_) => produce::measure(benchmark).await,
        BenchCommand::Consume(arguments) => {
            // A temporary topic is empty until it is filled.
            if arguments.topic.is_none() {
                produce::measure(benchmark).await?;
            }
            consume::measure(benchmark).await
        }
        BenchCommand::E2e(_) => end_to_end::measure(benchmark).await,
    }
}

fn parse_value_size(text: &str) -> Result<u32, String> {
    match u32::try_from(quantity::size(text)?) {
        Ok(bytes @ 16..=1_000_000) => Ok(bytes),
        _ => Err("expected a size from 16 B to 1 MB".to_owned()),
    }
}

fn parse_batch_size(text: &str) -> Result<usize, String> {
    usize::try_from(quantity::size(text)?).map_err(|error| error.to_string())
}

/// Parses the value of `--duration`, which must be positive.
fn parse_run_time(text: &str) -> Result<Duration, Failure> {
    match parse_duration(text) {
        Some(millis) if millis > 0 => Ok(Duration::from_millis(millis.unsigned_abs())),
        _ => {
            Err(Failure::usage("--duration", format!("--duration {text}: invalid duration")).hint("10s, 2m"))
        }
    }
}

/// The failure for a client whose task has panicked.
fn task_failure(error: JoinError) -> Failure {
    Failure::local(Exit::Failed, "BENCH", "client", error.to_string())
}
