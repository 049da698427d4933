//! `alluvium produce`: records from arguments, standard input or a file.

use std::{
    collections::{BTreeSet, VecDeque},
    io::{self, IsTerminal},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use alluvium_client::{
    Client,
    failure::{Exit, Failure},
    producer::{Delivery, NOT_CONFIRMED, Producer, ProducerOptions, acks_parser, codec_parser},
    transaction::Transaction,
};
use alluvium_formats::{
    records::json::{JsonReader, NO_VALUE, ProducedRecord},
    text_input::{InputError, TextInput},
};
use alluvium_protocol::ErrorCode;
use alluvium_schemas::limits::STACK_BYTES;
use bytes::Bytes;
use clap::Args;
use log_store::{batch::compression::Codec, config::closest};
use serde_json::json;
use tokio::{sync::mpsc, time::Instant};

use super::{
    Context, encoding, interrupted,
    notice::{note, warn},
    output::{Column, Progress, Report},
    record_format::{RecordFormat, RecordReader, UNSPLIT_LINES},
    schema::codecs::{EncodeArgs, with_stack},
    table::{self, Notes, TableArgs, TableReader},
};
use crate::error::CommandError;

#[derive(Args)]
#[command(
    after_help = "Without -f, --csv and --jsonl each line is a value. Lines end in \\n or \\r\\n; UTF-16 is converted.\nFormats \
     (-f): %k key (none if empty), %v value, %p partition, %d timestamp; %K %V lengths that are read first, such as -f \
     '%V{big32}%v', which keeps every byte; \\n \\t \\xNN.\nJSON (--jsonl): \
     {\"key\":\"k\",\"value\":\"v\",\"timestamp\":1700000000000,\"headers\":[[\"name\",\"value\"]]}, one per line or \
     in an array; also what `consume --jsonl`, `kcat -J` and `rpk` print. With --key-column or --timestamp-column, each JSON \
     object is a value instead.\nTimestamps: 2013-01-15T10:00:00Z, or an \
     epoch time whose digit count gives the unit: seconds (10), milliseconds (13), micro- or nanoseconds."
)]
pub(super) struct ProduceArgs {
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
    pub(super) table: TableArgs,
    #[command(flatten)]
    schemas: EncodeArgs,
    /// The input's character encoding, such as windows-1251 or shift_jis [default: UTF-8 or UTF-16]
    #[arg(long, value_name = "NAME", value_parser = encoding::parse_label, conflicts_with_all = ["values", "tombstone"])]
    encoding: Option<&'static encoding_rs::Encoding>,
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
    /// Write a tombstone: a null value for the key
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
}

pub(super) fn positive_duration(text: &str) -> Result<Duration, &'static str> {
    let ms = alluvium_formats::time::parse_duration(text).filter(|ms| (1..=i64::from(i32::MAX)).contains(ms));
    ms.map(|ms| Duration::from_millis(ms.unsigned_abs()))
        .ok_or("expected a duration of up to 24 days, such as 5s or 2m")
}

pub(super) async fn run(context: &Context, arguments: ProduceArgs) -> Result<Exit, CommandError> {
    let mut headers = Vec::new();
    for pair in &arguments.header {
        let (name, value) = pair.split_once('=').ok_or_else(|| {
            Failure::usage("--header", format!("--header {pair}: not NAME=VALUE")).hint("-H source=shop")
        })?;
        headers.push((Bytes::from(name.to_owned()), Some(Bytes::from(value.to_owned()))));
    }
    let mut reader = match (&arguments.format, arguments.jsonl) {
        _ if arguments.table.is_table() => Reader::Table(Box::new(table::Options {
            arguments: arguments.table.clone(),
            null: arguments.null.clone(),
            from_line: arguments.from_line,
            ..Default::default()
        })),
        (_, true) => Reader::Json(JsonReader::default()),
        (format, false) => {
            let format = format.as_deref().unwrap_or("%v\\n");
            let reader = RecordFormat::parse(format)
                .and_then(|format| format.with_null(arguments.null.as_deref()).reader());
            Reader::Format(
                reader
                    .map_err(|reason| Failure::usage("--format", format!("--format {format}: {reason}")))?,
            )
        }
    };
    if arguments.encoding.is_some() && matches!(&reader, Reader::Format(it) if it.is_binary()) {
        return Err(Failure::usage(
            "--encoding",
            "--encoding cannot convert a --format with lengths or binary numbers",
        )
        .into());
    }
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
    let from_arguments = !arguments.values.is_empty() || arguments.tombstone;
    let opened = if from_arguments { None } else { Some(open_input(&arguments)?) };
    let usual = ProducerOptions::default();
    let delivery_timeout = arguments.delivery_timeout.unwrap_or(usual.delivery_timeout);
    let options =
        ProducerOptions { acks: arguments.acks, codec: arguments.compression, delivery_timeout, ..usual };
    let options = if from_arguments {
        options
    } else {
        // Streamed input benefits from larger batches, and per-record latency does not matter.
        ProducerOptions { batch_bytes: 64 << 10, linger: Duration::from_millis(5), ..options }
    };
    if arguments.tx.is_some() && arguments.acks != -1 {
        return Err(Failure::usage("--tx", "--tx needs --acks all").into());
    }
    let encoders = arguments.schemas.encoders(context, &arguments.topic).await?;
    if let Reader::Table(options) = &mut reader {
        options.encoders = encoders.clone();
    }
    let (key, partition) = (arguments.key.clone().map(Bytes::from), arguments.partition);
    let ignores_partitions = arguments.ignore_partitions;
    let complete = move |mut record: ProducedRecord| {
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
        .map(|it| Some(Bytes::from(it.clone())))
        .chain(arguments.tombstone.then_some(None));
    let given = values.zip(1..).map(|(value, number)| {
        complete(ProducedRecord { value, ..Default::default() })
            .map_err(|reason| Failure::usage("VALUE", format!("value {number}: {reason}; nothing was sent")))
    });
    let given: Vec<_> = with_stack(|| given.collect::<Result<_, _>>())?;
    let client = Client::connect(&context.settings).await?;
    let transaction = match &arguments.tx {
        Some(id) => Some(Transaction::begin(&client, id).await?),
        None => None,
    };
    let options = ProducerOptions { transaction: transaction.clone(), ..options };
    let made =
        Producer::new(Arc::clone(&client), &arguments.topic, options, context.clock.timestamps()).await;
    let (producer, deliveries) = match made {
        Err(failure) if failure.error_code() == Some(ErrorCode::UnknownTopicOrPartition) => {
            return Err(missing(&client, &arguments.topic, failure).await.into());
        }
        made => made?,
    };
    let produced = match opened {
        None => produce_values(context, &arguments, producer, deliveries, given).await,
        Some(text) => {
            if arguments.file.is_none() && io::stdin().is_terminal() && io::stderr().is_terminal() {
                note("each line becomes a record; press Ctrl-D to finish");
            }
            let input = Input::start(text, reader, arguments.from_line, complete);
            produce_stream(context, &arguments, producer, deliveries, input).await
        }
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

/// Adds a hint to an unknown-topic error: a similar existing name, if any, and the command that creates the topic.
async fn missing(client: &Client, topic: &str, failure: Failure) -> Failure {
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
        Some(stated) => encoding::decoded(text, stated),
        None => text,
    })
}

/// The parser that splits the input into records.
enum Reader {
    Json(JsonReader),
    Format(RecordReader),
    Table(Box<table::Options>),
}

/// Returns the next record with its line or record number.
type Records = Box<dyn FnMut() -> Result<Option<(u64, ProducedRecord)>, InputError>>;

impl Reader {
    fn into_records(self, mut text: TextInput) -> Records {
        match self {
            Self::Json(mut reader) => Box::new(move || reader.next(&mut text)),
            Self::Format(mut reader) => Box::new(move || reader.next(&mut text)),
            Self::Table(options) => {
                let notes = Notes::to_stderr(text.name().to_owned());
                match TableReader::start(text, &options, notes) {
                    Ok(mut reader) => Box::new(move || reader.next()),
                    Err(invalid) => Box::new(move || Err(invalid.clone())),
                }
            }
        }
    }
}

/// Returns a warning if input that is read as plain lines looks like CSV or a JSON document, judging by its file name
/// or first line.
fn input_format_warning(name: &str, first: &[u8]) -> Option<&'static str> {
    let is_name = |cell: &[u8]| {
        let cell = cell.strip_prefix(b"\"").and_then(|it| it.strip_suffix(b"\"")).unwrap_or(cell);
        cell.first().is_some_and(u8::is_ascii_alphabetic)
            && cell.iter().all(|it| it.is_ascii_alphanumeric() || !it.is_ascii() || b"_- .()/%#".contains(it))
    };
    let is_header = |separator: &u8| {
        // A tab-separated line needs at least three cells to count as a header, since two could be a key and a value.
        let min = if *separator == b'\t' { 3 } else { 2 };
        first.split(|it| it == separator).count() >= min && first.split(|it| it == separator).all(is_name)
    };
    if [".csv", ".tsv"].iter().any(|end| name.to_ascii_lowercase().ends_with(end))
        || b",;\t".iter().any(is_header)
    {
        return Some(
            "it looks like a table, but each line becomes a record, the header too; --csv reads rows and quotes",
        );
    }
    (matches!(first.trim_ascii(), b"[" | b"{" | b"[{") || first.starts_with(b"[{\"") && !name.ends_with("jsonl"))
        .then_some("it looks like one JSON document, but each line becomes a record; --jsonl reads records, and jq -c '.[]' makes a line of each element")
}

/// The stream of records parsed from the input.
struct Input {
    /// The input's name in messages.
    name: String,
    /// The word that user-facing messages use for a position in the input: "line", or "record" for formats that are not
    /// line-based.
    unit: &'static str,
    /// Parsed records with their line or record numbers. An error ends the stream.
    records: mpsc::Receiver<Result<(u64, ProducedRecord), InputError>>,
}

impl Input {
    /// Reads on a separate thread, because standard input can block indefinitely. `complete` applies the flags to a record.
    fn start(
        text: TextInput,
        reader: Reader,
        from: u64,
        complete: impl Fn(ProducedRecord) -> Result<ProducedRecord, String> + Send + 'static,
    ) -> Self {
        let unit = match &reader {
            Reader::Json(_) | Reader::Table(_) => "line",
            Reader::Format(reader) => reader.unit(),
        };
        let name = text.name().to_owned();
        // Keep the channel small: a record can be megabytes.
        let (sender, records) = mpsc::channel(64);
        let read_all = move || {
            let (mut read, mut is_all_skipped) = (reader.into_records(text), from > 1);
            loop {
                let next = match read() {
                    Ok(None) if is_all_skipped => {
                        return warn(format!("the input ends before --from-line {from}"));
                    }
                    Ok(None) => return,
                    Ok(Some((number, _))) if number < from => continue,
                    Err(invalid) if invalid.number < from && !invalid.last => continue,
                    Ok(Some((number, record))) => complete(record)
                        .map(|it| (number, it))
                        .map_err(|reason| InputError { number, reason, hint: None, last: false }),
                    Err(invalid) => Err(invalid),
                };
                is_all_skipped = false;
                let last = next.is_err();
                if sender.blocking_send(next).is_err() || last {
                    return;
                }
            }
        };
        std::thread::Builder::new().stack_size(STACK_BYTES).spawn(read_all).expect("a thread can be started");
        Self { name, unit, records }
    }

    /// Formats an input position for messages, e.g. `data.csv, line 7`.
    fn position(&self, number: u64) -> String {
        format!("{}, {} {number}", self.name, self.unit)
    }

    /// Adds to `failure` the input position where sending stopped, and a hint on how to resume.
    fn stopped_at(&self, number: u64, last: bool, failure: Failure) -> Failure {
        let message =
            format!("{}: {}; nothing from there on was sent", self.position(number), failure.message);
        let failure = failure.with_message(message);
        match (number, last) {
            // A fatal error on the first line means the input has the wrong format, so a resume hint would not help.
            (1, true) => failure,
            (1, false) => failure.hint("correct it, or skip it with --from-line 2"),
            (_, true) => failure.hint(format!("correct it and resume with --from-line {number}")),
            (_, false) => failure.hint(format!(
                "correct it and resume with --from-line {number}, or with --from-line {} to skip it",
                number + 1
            )),
        }
    }
}

/// Produces the values given as arguments, and prints one row per record.
async fn produce_values(
    context: &Context,
    arguments: &ProduceArgs,
    mut producer: Producer,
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
    let began = Instant::now();
    // Send one record at a time, so that the reported latency excludes client-side queueing.
    for (token, record) in (0_u64..).zip(records) {
        let sent = async {
            pace(began, token, arguments.rate).await;
            let sent_at = Instant::now();
            producer.send(record, token).await?;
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
                "offset": (offset >= 0).then_some(offset),
                "latency_ms": (took.as_secs_f64() * 1e5).round() / 100.0,
            })),
            Err(failure) => report.fail(failure),
        }
    }
    report.print(&context.terminal)
}

/// Input line numbers of in-flight records, in send order.
#[derive(Default)]
struct Lines {
    /// The token of the record at `lines[0]`. A token is the running number that was passed to `Producer::send` with
    /// the record.
    first: u64,
    /// Each record's input line number, replaced by `None` once the record has been acknowledged or has failed.
    lines: VecDeque<Option<u64>>,
}

impl Lines {
    /// Marks a record as completed and returns its input line number.
    fn complete(&mut self, token: u64) -> u64 {
        let position = token.checked_sub(self.first).and_then(|position| usize::try_from(position).ok());
        let line = position.and_then(|position| self.lines.get_mut(position)).and_then(Option::take);
        while self.lines.front().is_some_and(Option::is_none) {
            self.lines.pop_front();
            self.first += 1;
        }
        line.unwrap_or(0)
    }

    /// The input line of the oldest record still in flight.
    fn oldest_pending(&self) -> Option<u64> {
        self.lines.front().copied().flatten()
    }
}

/// Delivery results for streamed input.
#[derive(Default)]
struct DeliveryStats {
    sent: u64,
    bytes: usize,
    written: u64,
    partitions: BTreeSet<i32>,
    in_flight: Lines,
    rejected: FailedRecords,
    /// Records that may or may not have been written.
    in_doubt: FailedRecords,
    /// Some errors stop all further sending. This is the earliest input line whose record failed with such an error.
    ended_at: Option<u64>,
}

/// A count of unacknowledged records, with the first error.
#[derive(Default)]
struct FailedRecords {
    records: u64,
    first: Option<Failure>,
    /// The input line numbers of the failed records, at most `MAX_REPORTED_LINES`.
    lines: Vec<u64>,
}

/// Maximum number of failed input lines listed in the error message.
const MAX_REPORTED_LINES: usize = 10;

impl DeliveryStats {
    /// Handles the result of sending one record. Returns false if the send failed with an error that the remaining
    /// records would hit too.
    fn complete(&mut self, delivery: Delivery, input: &Input) -> bool {
        let line = self.in_flight.complete(delivery.token);
        let failure = match delivery.result {
            Ok(_) => {
                self.written += 1;
                self.partitions.insert(delivery.partition);
                return true;
            }
            Err(failure) => failure,
        };
        let message = format!("{}: {}", input.position(line), failure.message);
        let can_continue = failure.exit() == Exit::Failed;
        let failure = failure.with_message(message);
        if self.rejected.records + self.in_doubt.records == 0 {
            warn(&failure);
        }
        if !can_continue {
            self.ended_at = Some(self.ended_at.map_or(line, |first| first.min(line)));
        }
        let lost = if failure.name == NOT_CONFIRMED { &mut self.in_doubt } else { &mut self.rejected };
        lost.records += 1;
        lost.first.get_or_insert(failure);
        if lost.lines.len() < MAX_REPORTED_LINES {
            lost.lines.push(line);
        }
        can_continue
    }

    /// The number of records whose outcome is known.
    fn completed(&self) -> u64 {
        self.written + self.rejected.records + self.in_doubt.records
    }

    /// A hint on how to resume, if sending stopped early.
    fn resume(&self) -> Option<String> {
        let line = self.ended_at.into_iter().chain(self.in_flight.oldest_pending()).min()?;
        Some(format!(
            "resume with --from-line {line}: all earlier lines are done, later ones may be written twice"
        ))
    }

    /// Adds a summary row to `report`, and failures for rejected or unconfirmed records.
    fn report(self, topic: &str, unit: &str, took: Duration, report: &mut Report) {
        let seconds = took.as_secs_f64();
        #[expect(clippy::cast_precision_loss, reason = "for display only")]
        let rate = self.written as f64 / seconds.max(1e-9);
        report.row(json!({
            "topic": topic,
            "records": self.written,
            "bytes": self.bytes,
            "partitions": self.partitions.len(),
            "seconds": (seconds * 1000.0).round() / 1000.0,
            "records_per_second": rate.round(),
        }));
        let sent = self.sent;
        let resume = self.resume();
        let hinted = |failure: Failure| match &resume {
            Some(hint) => failure.hint(hint),
            None => failure,
        };
        let unknown = self.in_doubt.records + sent - self.completed();
        if unknown > 0 {
            let cause = self.in_doubt.first.map(|first| format!("; the first: {}", first.message));
            let message =
                format!("{unknown} of {sent} records may not be written{}", cause.unwrap_or_default());
            report.fail(hinted(Failure::local(Exit::Unreachable, NOT_CONFIRMED, topic, message)));
        }
        if let Some(first) = self.rejected.first {
            let rejected = self.rejected.records;
            let mut message =
                format!("{rejected} of {sent} records were not written; the first: {}", first.message);
            if rejected > 1 && resume.is_none() {
                let lines: Vec<String> = self.rejected.lines.iter().map(u64::to_string).collect();
                let more = if rejected > MAX_REPORTED_LINES as u64 { ", .." } else { "" };
                message.push_str(&format!("; {unit}s {}{more}", lines.join(", ")));
            }
            report.fail(hinted(first.with_message(message)));
        }
    }
}

const SPLITS_KEY: &str = "the record names another partition than Kafka's default partitioner chooses for its key, so later \
    records with this key may go elsewhere; --ignore-partitions partitions by key";

/// Produces records from a file or standard input, and prints one summary row.
async fn produce_stream(
    context: &Context,
    arguments: &ProduceArgs,
    producer: Producer,
    mut deliveries: mpsc::UnboundedReceiver<Delivery>,
    mut input: Input,
) -> Result<Exit, CommandError> {
    let began = Instant::now();
    let mut report = Report::new(
        "produce",
        &[
            Column::left("TOPIC", "topic"),
            Column::right("RECORDS", "records"),
            Column::right("BYTES", "bytes"),
            Column::right("PARTITIONS", "partitions"),
            Column::right("SECONDS", "seconds"),
            Column::right("RECORDS/S", "records_per_second"),
        ],
    );
    let mut stats = DeliveryStats::default();
    // Setting this to `None` stops sending; the loop still waits for in-flight records.
    let mut producer = Some(producer);
    let mut interrupt = std::pin::pin!(interrupted());
    let mut exit = Exit::Success;
    let progress = arguments
        .file
        .is_some()
        .then(|| Progress::start("{spinner} {human_pos} records, {per_sec}, {elapsed}"));
    let mut interrupted_at = None;
    let (mut remarks, mut last_sent) = (Vec::new(), 0);
    // Start of the current period without acknowledgements; `None` once the stall warning has been printed.
    let mut silent_since = Some(began);
    while producer.is_some() || stats.completed() < stats.sent {
        if let Some(progress) = &progress {
            progress.at(stats.completed());
        }
        tokio::select! {
            Some(delivery) = deliveries.recv() => {
                if delivery.result.is_ok() {
                    silent_since = Some(Instant::now());
                }
                if !stats.complete(delivery, &input) {
                    // Stop sending, so that the user can resume from the failed line.
                    producer = None;
                }
            }
            next = input.records.recv(), if producer.is_some() => match next {
                None => producer = None,
                Some(Err(invalid)) => {
                    let hint = invalid.hint.map(|hint| format!("; {hint}")).unwrap_or_default();
                    let failure = Failure::usage(&input.name, invalid.reason + &hint);
                    report.fail(input.stopped_at(invalid.number, invalid.last, failure));
                    producer = None;
                }
                Some(Ok((number, record))) => {
                    if let Some(remark) = record.remark.filter(|remark| !remarks.contains(remark)) {
                        let notify = if [NO_VALUE, UNSPLIT_LINES].contains(&remark) { warn } else { note };
                        notify(format!("{}: {remark}", input.position(number)));
                        remarks.push(remark);
                    }
                    let are_lines = arguments.format.is_none() && !arguments.jsonl && !arguments.table.is_table();
                    if are_lines && number == 1 && let Some(warning) = input_format_warning(&input.name, record.value.as_deref().unwrap_or_default()) {
                        warn(format!("{}: {warning}", input.name));
                    }
                    let bytes = [&record.key, &record.value].map(|part| part.as_ref().map_or(0, Bytes::len));
                    let Some(sending) = &mut producer else { continue };
                    if arguments.partition.is_none() && !remarks.contains(&SPLITS_KEY) && sending.splits_key(&record) {
                        warn(format!("{}: {SPLITS_KEY}", input.position(number)));
                        remarks.push(SPLITS_KEY);
                    }
                    if stats.completed() == stats.sent {
                        silent_since = Some(Instant::now());
                    }
                    let sent = async {
                        pace(began, stats.sent, arguments.rate).await;
                        sending.send(record, stats.sent).await
                    };
                    let sent = tokio::select! {
                        sent = sent => sent,
                        () = &mut interrupt, if exit == Exit::Success => {
                            exit = Exit::Interrupted;
                            interrupted_at = Some(Instant::now());
                            producer = None;
                            continue;
                        }
                    };
                    match sent {
                        Ok(()) => {
                            stats.sent += 1;
                            stats.in_flight.lines.push_back(Some(number));
                            last_sent = number;
                            stats.bytes += bytes.iter().sum::<usize>();
                        }
                        Err(failure) => {
                            let mut failure = input.stopped_at(number, false, failure);
                            if arguments.partition.is_none() {
                                failure = failure.hint(format!(
                                    "to partition by key, resume with --ignore-partitions --from-line {number}"
                                ));
                            }
                            report.fail(failure);
                            producer = None;
                        }
                    }
                }
            },
            () = &mut interrupt, if exit == Exit::Success => {
                // Stop reading input, but wait for in-flight records.
                exit = Exit::Interrupted;
                interrupted_at = Some(Instant::now());
                producer = None;
            }
            () = due(silent_since, STALL_WARNING_DELAY), if stats.completed() < stats.sent => {
                silent_since = None;
                warn(format!("no record has been acknowledged for {} s, retrying", STALL_WARNING_DELAY.as_secs()));
            }
            () = due(interrupted_at, DRAIN_TIMEOUT) => break,
        }
    }
    drop(progress);
    if exit == Exit::Interrupted && arguments.file.is_some() && stats.completed() == stats.sent {
        note(format!(
            "stopped after {}; resume with --from-line {}",
            input.position(last_sent),
            last_sent + 1
        ));
    }
    stats.report(&arguments.topic, input.unit, began.elapsed(), &mut report);
    let printed = report.print(&context.terminal)?;
    Ok(if exit == Exit::Success { printed } else { exit })
}

/// How long to wait for in-flight records after an interrupt.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to go without an acknowledgement before printing a warning.
const STALL_WARNING_DELAY: Duration = Duration::from_secs(5);

/// Sleeps until `since + after`, or forever if `since` is `None`.
async fn due(since: Option<Instant>, after: Duration) {
    match since {
        Some(since) => tokio::time::sleep_until(since + after).await,
        None => std::future::pending().await,
    }
}

/// Enforces `--rate` by sleeping until the scheduled time of record `number`.
async fn pace(began: Instant, number: u64, rate: Option<u64>) {
    if let Some(rate) = rate {
        #[expect(clippy::cast_precision_loss, reason = "rates need not be exact")]
        let due = Duration::from_secs_f64(number as f64 / rate as f64);
        tokio::time::sleep_until(began + due).await;
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        /// For any completion order, each token maps to its input line, and `oldest_pending` returns the oldest line still
        /// in flight.
        #[test]
        fn deliveries_map_to_their_input_lines(steps in vec((1..4_u64, any::<prop::sample::Index>()), 1..40)) {
            let mut lines = Lines::default();
            let mut in_flight = Vec::new();
            let mut line = 0;
            for ((step, arrived), token) in steps.into_iter().zip(0_u64..) {
                line += step;
                lines.lines.push_back(Some(line));
                in_flight.push((token, line));
                // Complete a random record in two of every three steps.
                if token % 3 > 0 {
                    let (token, line) = in_flight.swap_remove(arrived.index(in_flight.len()));
                    prop_assert_eq!(lines.complete(token), line);
                }
                let first = in_flight.iter().map(|(_, line)| *line).min();
                prop_assert_eq!(lines.oldest_pending(), first);
            }
        }
    }
}
