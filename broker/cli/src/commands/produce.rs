//! `alluvium produce`: records from arguments, standard input or a file.

mod checker;
mod dry_run;
mod input;
mod placement;
mod remarks;
mod schema_ids;
mod stats;
mod stream;

use std::{
    io::{self, IsTerminal},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use alluvium_cli_connection::context::Context;
use alluvium_cli_records::{
    encoding::{self, InputEncoding},
    record_format::RecordFormat,
    table::{self, TableArgs},
};
use alluvium_cli_terminal::{
    error::CommandError,
    notice::{note, warn},
    output::{Column, Report},
    signals::{interrupted, interruptible},
};
use alluvium_client::{
    Client,
    failure::{Exit, Failure},
    partitioner::Partitioner,
    producer::{Delivery, Producer, ProducerOptions, acks_parser, codec_parser},
    transaction::Transaction,
};
use alluvium_formats::{
    records::json::{JsonReader, ProducedRecord},
    text_input::TextInput,
};
use alluvium_protocol::ErrorCode;
use bytes::Bytes;
use clap::Args;
use log_store::{batch::compression::Codec, config::closest};
use serde_json::json;
use tokio::{sync::mpsc, time::Instant};

use self::{
    checker::Checker,
    dry_run::DryRun,
    input::{Input, Reader},
    placement::Placement,
    stream::produce_stream,
};
use crate::commands::schema::codecs::{EncodeArgs, with_stack};

const ACKS_ALL: i16 = -1;

#[derive(Args)]
#[command(
    after_help = "Without -f, --csv and --jsonl each line is a value. Lines end in \\n or \\r\\n.\nFormats \
     (-f): %k key (none if empty), %v value, %p partition, %d timestamp; %K %V lengths that are read first, such as -f \
     '%V{big32}%v', which keeps every byte; \\n \\t \\xNN.\nJSON (--jsonl): \
     {\"key\":\"k\",\"value\":\"v\",\"timestamp\":1700000000000,\"headers\":[[\"name\",\"value\"]]}, one per line or \
     in an array; also what `consume --jsonl`, `kcat -J` and `rpk` print. With --key-column or --timestamp-column, each JSON \
     object is a value instead.\nTimestamps: 2013-01-15T10:00:00Z, or an \
     epoch time whose digit count gives the unit: seconds (10), milliseconds (13), micro- or nanoseconds."
)]
pub(crate) struct ProduceArgs {
    /// The topic
    #[arg(value_name = "TOPIC")]
    topic: String,
    /// Values, one record each [default: records from --file or standard input]
    #[arg(value_name = "VALUE", conflicts_with_all = ["format", "jsonl", "file"])]
    values: Vec<String>,
    /// Key for records that do not specify one
    #[arg(short, long)]
    key: Option<String>,
    /// Header to add to every record; may be repeated
    #[arg(short = 'H', long, value_name = "NAME=VALUE")]
    header: Vec<String>,
    /// Partition of every record [default: by key]
    #[arg(short, long, value_name = "N", value_parser = clap::value_parser!(i32).range(0..))]
    partition: Option<i32>,
    /// Ignore the partitions that the input names, and partition by key
    #[arg(long, conflicts_with = "partition")]
    ignore_partitions: bool,
    /// The hash that maps keys to partitions [default: that of the topic's newest records, or else murmur2]
    #[arg(long, value_name = "HASH", conflicts_with = "partition")]
    partitioner: Option<Partitioner>,
    /// Store schema IDs as they are in the input, whatever they mean in this cluster
    #[arg(long)]
    keep_schema_ids: bool,
    /// Compression codec
    #[arg(short = 'z', long, default_value = "none", value_name = "CODEC", value_parser = codec_parser())]
    compression: Codec,
    /// Format used to split the input into records
    #[arg(short, long, value_name = "FORMAT", conflicts_with = "jsonl")]
    format: Option<String>,
    /// The input is JSON records: one per line, or an array
    #[arg(long)]
    jsonl: bool,
    #[command(flatten)]
    pub(crate) table: TableArgs,
    #[command(flatten)]
    schemas: EncodeArgs,
    /// The input's character encoding, such as windows-1251 or shift_jis, or binary to send lines unchanged [default: by its byte-order mark, or else UTF-8]
    #[arg(long, value_name = "NAME", value_parser = encoding::parse, conflicts_with_all = ["values", "tombstone"])]
    encoding: Option<InputEncoding>,
    /// In lines, formats and CSV, the text that stands for null, as `consume --null` writes it
    #[arg(long, value_name = "TEXT", conflicts_with = "jsonl")]
    null: Option<String>,
    /// Start at this input line, to resume after an error or interrupt
    #[arg(long, value_name = "N", default_value_t = 1, hide_default_value = true,
          value_parser = clap::value_parser!(u64).range(1..))]
    from_line: u64,
    /// Read records from this file
    #[arg(short = 'F', long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Required acknowledgements: a majority of the replicas (all), the leader (1), or none (0)
    #[arg(long, default_value = "all", value_name = "ACKS", value_parser = acks_parser(),
          allow_negative_numbers = true)]
    acks: i16,
    /// Write a tombstone: a null value for the key, in each partition of a compacted topic that has it
    #[arg(long, requires = "key", conflicts_with_all = ["values", "format", "jsonl", "file"])]
    tombstone: bool,
    /// Write all records in one transaction: read_committed consumers see all of them, or none
    #[arg(long, value_name = "ID", num_args = 0..=1, default_missing_value = "", require_equals = true)]
    tx: Option<String>,
    /// Maximum records per second
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    rate: Option<u64>,
    /// Time limit for delivering a record, including retries [default: 60s]
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    delivery_timeout: Option<Duration>,
    /// Check the whole input as the broker would, name each invalid record, and store nothing
    #[arg(long)]
    dry_run: bool,
}

pub(crate) fn positive_duration(text: &str) -> Result<Duration, &'static str> {
    let ms = alluvium_formats::time::parse_duration(text).filter(|ms| (1..=i64::from(i32::MAX)).contains(ms));
    ms.map(|ms| Duration::from_millis(ms.unsigned_abs()))
        .ok_or("expected a duration of up to 24 days, such as 5s or 2m")
}

pub(crate) async fn run(context: &Context, arguments: ProduceArgs) -> Result<Exit, CommandError> {
    let headers = parse_headers(&arguments)?;
    let mut reader = choose_reader(&arguments)?;
    warn_of_likely_mistakes(&arguments);

    let from_arguments = !arguments.values.is_empty() || arguments.tombstone;
    let opened = if from_arguments { None } else { Some(open_input(&arguments)?) };
    if arguments.tx.is_some() && arguments.acks != ACKS_ALL {
        return Err(Failure::usage("--tx", "--tx needs --acks all").into());
    }

    let encoders = arguments.schemas.encoders(context, &arguments.topic).await?;
    if let Reader::Table(options) = &mut reader {
        options.encoders = encoders.clone();
    }
    let key = arguments.key.clone().map(Bytes::from);
    let partition = arguments.partition;
    let ignores_partitions = arguments.ignore_partitions;
    let apply_flags = move |mut record: ProducedRecord| {
        if ignores_partitions {
            record.partition = None;
        }
        record.key = record.key.or_else(|| key.clone());
        record.partition = partition.or(record.partition);
        record.headers.extend(headers.iter().cloned());
        encoders.encode(&mut record).map(|()| record)
    };

    let values = arguments
        .values
        .iter()
        .map(|value| Some(Bytes::from(value.clone())))
        .chain(arguments.tombstone.then_some(None));
    let given = values.map(|value| apply_flags(ProducedRecord { value, ..Default::default() }));
    // Encoding with a schema may need a larger stack than this thread has.
    let given: Vec<Result<ProducedRecord, String>> = with_stack(|| given.collect());
    if !arguments.dry_run {
        require_valid(&given)?;
    }

    let client = Client::connect(&context.settings).await?;
    let transaction = match &arguments.tx {
        Some(id) if arguments.dry_run => Some(Transaction::rehearsed(id)),
        Some(id) => Some(Transaction::begin(&client, id).await?),
        None => None,
    };
    let options =
        ProducerOptions { transaction: transaction.clone(), ..producer_options(&arguments, from_arguments) };
    let made =
        Producer::new(Arc::clone(&client), &arguments.topic, options, context.clock.timestamps()).await;
    let (producer, deliveries) = match made {
        Err(failure) if failure.error_code() == Some(ErrorCode::UnknownTopicOrPartition) => {
            return Err(with_topic_hint(&client, &arguments.topic, failure).await.into());
        }
        made => made?,
    };

    let input = opened.map(|text| {
        if arguments.file.is_none() && io::stdin().is_terminal() && io::stderr().is_terminal() {
            note("each line becomes a record; press Ctrl-D to finish");
        }
        Input::start(text, reader, arguments.from_line, arguments.dry_run, apply_flags)
    });

    let placement = Placement::new(&arguments, Arc::clone(&client));
    if arguments.dry_run {
        let check_all = async {
            let checker = Checker::connect(context, client, &arguments.topic, transaction).await?;
            let dry_run = DryRun::new(context, &arguments, producer, placement, checker);
            match input {
                None => dry_run.of_values(given).await,
                Some(input) => dry_run.of_input(input).await,
            }
        };
        return interruptible(check_all).await;
    }

    let produced = match input {
        None => {
            let records = given.into_iter().flatten().collect();
            produce_values(context, &arguments, producer, placement, deliveries, records).await
        }
        Some(input) => produce_stream(context, &arguments, producer, placement, deliveries, input).await,
    };

    if let Some(transaction) = transaction {
        let is_whole = matches!(produced, Ok(Exit::Success));
        transaction.end(&client, is_whole).await?;
        if !is_whole {
            note("the transaction was aborted: read_committed consumers see none of these records");
        }
    }
    produced
}

/// Fails for the first of the values in the arguments that could not be encoded.
fn require_valid(given: &[Result<ProducedRecord, String>]) -> Result<(), Failure> {
    for (number, encoded) in (1..).zip(given) {
        if let Err(reason) = encoded {
            return Err(Failure::usage("VALUE", format!("value {number}: {reason}; nothing was sent")));
        }
    }
    Ok(())
}

fn parse_headers(arguments: &ProduceArgs) -> Result<Vec<(Bytes, Option<Bytes>)>, Failure> {
    let mut headers = Vec::new();
    for pair in &arguments.header {
        let (name, value) = pair.split_once('=').ok_or_else(|| {
            Failure::usage("--header", format!("--header {pair}: not NAME=VALUE")).hint("-H source=shop")
        })?;
        headers.push((Bytes::from(name.to_owned()), Some(Bytes::from(value.to_owned()))));
    }
    Ok(headers)
}

/// The parser that the flags select for the input.
fn choose_reader(arguments: &ProduceArgs) -> Result<Reader, Failure> {
    if arguments.encoding == Some(InputEncoding::Binary) && (arguments.table.is_table() || arguments.jsonl) {
        return Err(Failure::usage(
            "--encoding",
            "tables and JSON are text, so they cannot have --encoding binary",
        ));
    }
    if arguments.table.is_table() {
        return Ok(Reader::Table(Box::new(table::Options {
            arguments: arguments.table.clone(),
            null: arguments.null.clone(),
            from_line: arguments.from_line,
            ..Default::default()
        })));
    }
    if arguments.jsonl {
        return Ok(Reader::Json(JsonReader::default()));
    }

    let format = arguments.format.as_deref().unwrap_or("%v\\n");
    let reader = RecordFormat::parse(format)
        .and_then(|format| format.with_null(arguments.null.as_deref()).reader())
        .map_err(|reason| Failure::usage("--format", format!("--format {format}: {reason}")))?;
    if matches!(arguments.encoding, Some(InputEncoding::Text(_))) && reader.is_binary() {
        let message = "--encoding cannot convert a --format with lengths or binary numbers";
        return Err(Failure::usage("--encoding", message));
    }
    Ok(Reader::Format(reader))
}

fn warn_of_likely_mistakes(arguments: &ProduceArgs) {
    if arguments.table.describes_times() && !arguments.table.is_table() {
        warn(table::NO_TIMES);
    }
    if let Some(name) =
        arguments.values.iter().find(|value| value.contains('.') && std::path::Path::new(value).is_file())
    {
        warn(format!(
            "'{name}' is sent as a value, although a file has this name; -F {name} sends its contents"
        ));
    }
}

fn producer_options(arguments: &ProduceArgs, from_arguments: bool) -> ProducerOptions {
    let mut options =
        ProducerOptions { acks: arguments.acks, codec: arguments.compression, ..Default::default() };
    if let Some(timeout) = arguments.delivery_timeout {
        options.delivery_timeout = timeout;
    }

    // Streamed input benefits from larger batches, and per-record latency does not matter.
    if !from_arguments {
        options.batch_bytes = 64 << 10;
        options.linger = Duration::from_millis(5);
    }
    options
}

/// Adds a hint to an unknown-topic error: a similar existing name, if any, and the command that creates the topic.
async fn with_topic_hint(client: &Client, topic: &str, failure: Failure) -> Failure {
    let topics = client.metadata(None).await.map(|metadata| metadata.topics).unwrap_or_default();
    let similar = closest(topic, topics.iter().filter_map(|topic| topic.name.as_deref()));
    let create = format!("alluvium topic create {topic}");
    failure.hint(match similar {
        Some(similar) => format!("'{similar}', if that was meant, or {create}"),
        None => create,
    })
}

fn open_input(arguments: &ProduceArgs) -> Result<TextInput, Failure> {
    let text = match &arguments.file {
        None => TextInput::stdin(),
        Some(path) => TextInput::open(path).map_err(|error| {
            let name = path.display().to_string();
            Failure::usage(&name, format!("{name}: {error}"))
        })?,
    };
    Ok(match arguments.encoding {
        None => text.with_encoding(None),
        Some(InputEncoding::Text(encoding)) => text.with_encoding(Some(encoding)),
        Some(InputEncoding::Binary) => text.unconverted(),
    })
}

/// Produces the values given as arguments, and prints one row per record.
async fn produce_values(
    context: &Context,
    arguments: &ProduceArgs,
    mut producer: Producer,
    mut placement: Placement<'_>,
    mut deliveries: mpsc::UnboundedReceiver<Delivery>,
    records: Vec<ProducedRecord>,
) -> Result<Exit, CommandError> {
    let mut report = Report::new(
        "produce",
        &[
            Column::left("TOPIC", "topic"),
            Column::right("PARTITION", "partition"),
            Column::right("OFFSET", "offset"),
            Column::right("LATENCY-MS", "latency_ms"),
        ],
    );

    let mut interrupt = std::pin::pin!(interrupted());
    let place_all = async {
        let mut placed = Vec::new();
        for record in records {
            placement.prepare(&record, &mut producer).await?;
            let further = placement.further_tombstones(&record, &producer).await?;
            placed.push(record);
            placed.extend(further);
        }
        Ok::<_, Failure>(placed)
    };
    let records = tokio::select! {
        placed = place_all => placed?,
        () = &mut interrupt => return Ok(Exit::Interrupted),
    };
    let began = Instant::now();
    // Send one record at a time, so that the reported latency excludes client-side queueing.
    for (number, record) in (0_u64..).zip(records) {
        let sent = async {
            pace(began, number, arguments.rate).await;
            let sent_at = Instant::now();
            producer.send(record, number).await?;
            Ok::<_, Failure>((deliveries.recv().await, sent_at.elapsed()))
        };
        let (delivery, took) = tokio::select! {
            sent = sent => sent?,
            () = &mut interrupt => {
                report.print(&context.terminal)?;
                return Ok(Exit::Interrupted);
            }
        };

        let Some(delivery) = delivery else { break };
        match delivery.result {
            Ok(offset) => report.row(json!({
                "topic": arguments.topic,
                "partition": delivery.partition,
                // With `--acks 0`, the offset is unknown.
                "offset": (offset >= 0).then_some(offset),
                "latency_ms": (took.as_secs_f64() * 1e5).round() / 100.0,
            })),
            Err(failure) => report.fail(failure),
        }
    }
    report.print(&context.terminal)
}

/// Enforces `--rate` by sleeping until the scheduled time of record `number`.
async fn pace(began: Instant, number: u64, rate: Option<u64>) {
    if let Some(rate) = rate {
        #[expect(clippy::cast_precision_loss, reason = "rates need not be exact")]
        let due = Duration::from_secs_f64(number as f64 / rate as f64);
        tokio::time::sleep_until(began + due).await;
    }
}
