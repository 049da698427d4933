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
    text_input::{TextInput, Wrong},
};
use bytes::Bytes;
use clap::Args;
use log_store::{compression::Codec, config::closest};
use serde_json::json;
use tokio::{sync::mpsc, time::Instant};

use super::{
    Context,
    csv_input::{CsvArgs, CsvReader},
    interrupted,
    notice::{note, warn},
    output::{Column, Progress, Report},
    record_format::{RecordFormat, RecordReader},
};
use crate::cli::error::CommandError;

#[derive(Args)]
#[command(
    after_help = "Without -f, --csv and --jsonl each line is a value. Lines end in \\n or \\r\\n; UTF-16 is converted.\n\
                        Formats (-f): %k key (none if empty), %v value, %p partition, %d timestamp; %K %V lengths that are read \
                        first, such as -f '%V{big32}%v', which keeps every byte; \\n \\t \\xNN.\n\
                        JSON (--jsonl): {\"key\":\"k\",\"value\":\"v\",\"timestamp\":1700000000000,\"headers\":[[\"name\",\"value\"]]}, \
                        one a line or in an array; also what `consume --jsonl`, `kcat -J` and `rpk` print.\n\
                        Timestamps: 2013-01-15T10:00:00Z, or a number whose digits tell whether it has seconds (10), \
                        milliseconds (13), micro- or nanoseconds."
)]
pub(super) struct ProduceArgs {
    /// The topic
    #[arg(value_name = "TOPIC")]
    topic: String,
    /// Values, one record each [default: records from --file or standard input]
    #[arg(value_name = "VALUE", conflicts_with_all = ["format", "jsonl", "file"])]
    values: Vec<String>,
    /// Key of every record that has none of its own
    #[arg(short, long)]
    key: Option<String>,
    /// A header of every record; may be repeated
    #[arg(short = 'H', long, value_name = "NAME=VALUE")]
    header: Vec<String>,
    /// Partition of every record [default: by key]
    #[arg(short, long, value_name = "N", value_parser = clap::value_parser!(i32).range(0..))]
    partition: Option<i32>,
    /// Compression
    #[arg(short = 'z', long, default_value = "none", value_name = "CODEC", value_parser = codec_parser())]
    compression: Codec,
    /// How the input is cut into records
    #[arg(short, long, value_name = "FORMAT", conflicts_with = "jsonl")]
    format: Option<String>,
    /// The input is JSON records: one a line, or an array
    #[arg(long)]
    jsonl: bool,
    #[command(flatten)]
    table: CsvArgs,
    /// In lines, formats and CSV, the text that stands for null, as `consume --null` writes it
    #[arg(long, value_name = "TEXT", conflicts_with = "jsonl")]
    null: Option<String>,
    /// Begin at this line of the input, to go on where an error or an interrupt has ended the command
    #[arg(long, value_name = "N", default_value_t = 1, hide_default_value = true,
          value_parser = clap::value_parser!(u64).range(1..))]
    from_line: u64,
    /// Read records from this file
    #[arg(short = 'F', long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Who has to have a record: all replicas in sync, the leader (1), nobody (0)
    #[arg(long, default_value = "all", value_name = "ACKS", value_parser = acks_parser(),
          allow_negative_numbers = true)]
    acks: i16,
    /// Write a tombstone: a null value for the key
    #[arg(long, requires = "key", conflicts_with_all = ["values", "format", "jsonl", "file"])]
    tombstone: bool,
    /// Write all records in one transaction: readers of committed records see all of them, or none
    #[arg(long, value_name = "ID", num_args = 0..=1, default_missing_value = "", require_equals = true)]
    tx: Option<String>,
    /// Records a second, at most
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    rate: Option<u64>,
    /// How long a record may take, with all attempts [default: 60s]
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    delivery_timeout: Option<Duration>,
}

fn positive_duration(text: &str) -> Result<Duration, &'static str> {
    let ms = alluvium_formats::time::parse_duration(text).filter(|ms| (1..=i64::from(i32::MAX)).contains(ms));
    ms.map(|ms| Duration::from_millis(ms.unsigned_abs()))
        .ok_or("write a duration up to 24 days, such as 5s or 2m")
}

pub(super) async fn run(context: &Context, arguments: ProduceArgs) -> Result<Exit, CommandError> {
    let mut headers = Vec::new();
    for pair in &arguments.header {
        let (name, value) = pair.split_once('=').ok_or_else(|| {
            Failure::usage("--header", format!("--header {pair}: not NAME=VALUE")).hint("-H source=shop")
        })?;
        headers.push((Bytes::from(name.to_owned()), Some(Bytes::from(value.to_owned()))));
    }
    let reader = match (&arguments.format, arguments.jsonl) {
        _ if arguments.table.csv => Reader::Csv(arguments.table.clone(), arguments.null.clone()),
        (_, true) => Reader::Json(JsonReader::default()),
        (format, false) => {
            let format = format.as_deref().unwrap_or("%v\\n");
            let reader = RecordFormat::parse(format)
                .and_then(|format| format.with_null(arguments.null.as_deref()).reader());
            Reader::Format(
                reader.map_err(|why| Failure::usage("--format", format!("--format {format}: {why}")))?,
            )
        }
    };
    if let Some(name) =
        arguments.values.iter().find(|value| value.contains('.') && std::path::Path::new(value).is_file())
    {
        warn(format!(
            "'{name}' is sent as a value, although a file has this name; -F {name} sends what is in it"
        ));
    }
    let from_arguments = !arguments.values.is_empty() || arguments.tombstone;
    let opened = match from_arguments {
        true => None,
        false => Some(open_input(&arguments)?),
    };
    let usual = ProducerOptions::default();
    let delivery_timeout = arguments.delivery_timeout.unwrap_or(usual.delivery_timeout);
    let options =
        ProducerOptions { acks: arguments.acks, codec: arguments.compression, delivery_timeout, ..usual };
    let options = match from_arguments {
        true => options,
        // a stream of records gains from larger batches, and no user waits for a single one
        false => ProducerOptions { batch_bytes: 64 << 10, linger: Duration::from_millis(5), ..options },
    };
    if arguments.tx.is_some() && arguments.acks != -1 {
        return Err(Failure::usage("--tx", "--tx needs --acks all").into());
    }
    let client = Client::connect(&context.settings).await?;
    let transaction = match &arguments.tx {
        Some(id) => Some(Transaction::begin(&client, id).await?),
        None => None,
    };
    let options = ProducerOptions { transaction: transaction.clone(), ..options };
    let made =
        Producer::new(Arc::clone(&client), &arguments.topic, options, context.clock.timestamps()).await;
    let (producer, deliveries) = match made {
        Err(failure) if failure.code == Some(3) => {
            return Err(missing(&client, &arguments.topic, failure).await.into());
        }
        made => made?,
    };
    let complete = |mut record: ProducedRecord| {
        record.key = record.key.or_else(|| arguments.key.clone().map(Bytes::from));
        record.partition = arguments.partition.or(record.partition);
        record.headers.extend(headers.iter().cloned());
        record
    };
    let produced = match opened {
        None => produce_values(context, &arguments, producer, deliveries, complete).await,
        Some(text) => {
            if arguments.file.is_none() && io::stdin().is_terminal() && io::stderr().is_terminal() {
                note("each line becomes a record; Ctrl-D ends");
            }
            let input = Input::start(text, reader, arguments.from_line);
            produce_stream(context, &arguments, producer, deliveries, input, complete).await
        }
    };
    if let Some(transaction) = transaction {
        let is_whole = matches!(produced, Ok(Exit::Success));
        transaction.end(&client, is_whole).await?;
        if !is_whole {
            note("the transaction was aborted: readers of committed records see none of these");
        }
    }
    produced
}

/// The failure for a topic that does not exist. Perhaps its name is mistyped, perhaps it still has to be created.
async fn missing(client: &Client, topic: &str, failure: Failure) -> Failure {
    let topics = client.metadata(None).await.map(|metadata| metadata.topics).unwrap_or_default();
    let near = closest(topic, topics.iter().filter_map(|topic| topic.name.as_deref()));
    let create = format!("alluvium topic create {topic}");
    failure.hint(match near {
        Some(near) => format!("'{near}', if that was meant, or {create}"),
        None => create,
    })
}

fn open_input(arguments: &ProduceArgs) -> Result<TextInput, Failure> {
    let Some(path) = &arguments.file else { return Ok(TextInput::stdin()) };
    TextInput::open(path).map_err(|error| {
        let name = path.display().to_string();
        Failure::usage(&name, format!("{name}: {error}"))
    })
}

/// How the input is cut into records.
enum Reader {
    Json(JsonReader),
    Format(RecordReader),
    /// With the text that stands for null.
    Csv(CsvArgs, Option<String>),
}

/// Gives the next record with its number.
type Records = Box<dyn FnMut() -> Result<Option<(u64, ProducedRecord)>, Wrong>>;

impl Reader {
    fn over(self, mut text: TextInput) -> Records {
        match self {
            Self::Json(mut reader) => Box::new(move || reader.next(&mut text)),
            Self::Format(mut reader) => Box::new(move || reader.next(&mut text)),
            Self::Csv(arguments, null) => match CsvReader::start(text, &arguments, null) {
                Ok(mut reader) => Box::new(move || reader.next()),
                Err(wrong) => Box::new(move || Err(wrong.clone())),
            },
        }
    }
}

/// What to tell a user whose input is read as plain lines, if its name or its first line suggests something else.
fn suspicion(name: &str, first: &[u8]) -> Option<&'static str> {
    let is_name = |cell: &[u8]| {
        let cell = cell.strip_prefix(b"\"").and_then(|it| it.strip_suffix(b"\"")).unwrap_or(cell);
        cell.first().is_some_and(u8::is_ascii_alphabetic)
            && cell.iter().all(|it| it.is_ascii_alphanumeric() || !it.is_ascii() || b"_- .()/%#".contains(it))
    };
    let is_header = |separator: &u8| {
        // a key and a value may have a tab between them
        let least = if *separator == b'\t' { 3 } else { 2 };
        first.split(|it| it == separator).count() >= least && first.split(|it| it == separator).all(is_name)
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

/// Records as they are cut out of the input.
struct Input {
    /// The file, or standard input.
    name: String,
    /// What is counted: lines, or records where a format cuts bytes.
    unit: &'static str,
    /// Each record with its number; an error is the last item.
    records: mpsc::Receiver<Result<(u64, ProducedRecord), Wrong>>,
}

impl Input {
    /// Reads on a thread of its own, because standard input may wait for a user.
    fn start(text: TextInput, reader: Reader, from: u64) -> Self {
        let unit = match &reader {
            Reader::Json(_) | Reader::Csv(..) => "line",
            Reader::Format(reader) => reader.unit(),
        };
        let name = text.name().to_owned();
        // few: each may have megabytes
        let (sender, records) = mpsc::channel(64);
        std::thread::spawn(move || {
            let (mut read, mut is_all_skipped) = (reader.over(text), from > 1);
            loop {
                let next = match read() {
                    Ok(None) if is_all_skipped => {
                        return warn(format!("the input ends before --from-line {from}"));
                    }
                    Ok(None) => return,
                    Ok(Some((number, _))) if number < from => continue,
                    Err(wrong) if wrong.number < from && !wrong.last => continue,
                    Ok(Some(next)) => Ok(next),
                    Err(wrong) => Err(wrong),
                };
                is_all_skipped = false;
                let last = next.is_err();
                if sender.blocking_send(next).is_err() || last {
                    return;
                }
            }
        });
        Self { name, unit, records }
    }

    /// The place of a line or record in the input.
    fn place(&self, number: u64) -> String {
        format!("{}, {} {number}", self.name, self.unit)
    }

    /// Adds to a failure the line or record from which on nothing was sent, and how to go on.
    fn stopped_at(&self, number: u64, last: bool, failure: Failure) -> Failure {
        let message = format!("{}: {}; nothing from there on was sent", self.place(number), failure.message);
        let failure = failure.worded(message);
        match (number, last) {
            // the whole input is of another kind
            (1, true) => failure,
            (1, false) => failure.hint("correct it, or leave it out with --from-line 2"),
            (_, true) => failure.hint(format!("correct it and go on with --from-line {number}")),
            (_, false) => failure.hint(format!(
                "correct it and go on with --from-line {number}, or with --from-line {} to leave it out",
                number + 1
            )),
        }
    }
}

/// A few records: a row for each.
async fn produce_values(
    context: &Context,
    arguments: &ProduceArgs,
    mut producer: Producer,
    mut deliveries: mpsc::UnboundedReceiver<Delivery>,
    complete: impl Fn(ProducedRecord) -> ProducedRecord,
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
    let values: Vec<Option<Bytes>> = match arguments.tombstone {
        true => vec![None],
        false => arguments.values.iter().map(|value| Some(Bytes::from(value.clone()))).collect(),
    };
    let mut interrupt = std::pin::pin!(interrupted());
    let began = Instant::now();
    // one at a time, so that the latency is the broker's
    for (token, value) in (0_u64..).zip(values) {
        let record = complete(ProducedRecord { value, ..Default::default() });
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

/// The numbers of the lines whose records are in flight, in the order in which they were sent.
#[derive(Default)]
struct Lines {
    /// The token of the first line.
    first: u64,
    /// `None` once the outcome of the record is known.
    lines: VecDeque<Option<u64>>,
}

impl Lines {
    /// Returns the line of a record whose outcome is now known.
    fn settle(&mut self, token: u64) -> u64 {
        let place = token.checked_sub(self.first).and_then(|place| usize::try_from(place).ok());
        let line = place.and_then(|place| self.lines.get_mut(place)).and_then(Option::take);
        while self.lines.front().is_some_and(Option::is_none) {
            self.lines.pop_front();
            self.first += 1;
        }
        line.unwrap_or(0)
    }

    /// The first line whose outcome is not known.
    fn unsettled(&self) -> Option<u64> {
        self.lines.front().copied().flatten()
    }
}

/// The outcome of a stream of records.
#[derive(Default)]
struct Tally {
    sent: u64,
    bytes: usize,
    written: u64,
    partitions: BTreeSet<i32>,
    on_their_way: Lines,
    refused: Lost,
    /// Records that may or may not be written.
    in_doubt: Lost,
    /// The first line that was lost because no more could be sent.
    ended_at: Option<u64>,
}

/// Records that were not acknowledged, and the failure of the first.
#[derive(Default)]
struct Lost {
    records: u64,
    first: Option<Failure>,
    /// The first of their lines.
    lines: Vec<u64>,
}

/// How many lines of refused records are named.
const NAMED_LINES: usize = 10;

impl Tally {
    /// Counts a delivery; `false` if the remaining records would fail in the same way.
    fn settle(&mut self, delivery: Delivery, input: &Input) -> bool {
        let line = self.on_their_way.settle(delivery.token);
        let failure = match delivery.result {
            Ok(_) => {
                self.written += 1;
                self.partitions.insert(delivery.partition);
                return true;
            }
            Err(failure) => failure,
        };
        let message = format!("{}: {}", input.place(line), failure.message);
        let goes_on = failure.exit() == Exit::Failed;
        let failure = failure.worded(message);
        if self.refused.records + self.in_doubt.records == 0 {
            warn(&failure);
        }
        if !goes_on {
            self.ended_at = Some(self.ended_at.map_or(line, |first| first.min(line)));
        }
        let lost = if failure.name == NOT_CONFIRMED { &mut self.in_doubt } else { &mut self.refused };
        lost.records += 1;
        lost.first.get_or_insert(failure);
        if lost.lines.len() < NAMED_LINES {
            lost.lines.push(line);
        }
        goes_on
    }

    /// The number of records whose outcome is known.
    fn settled(&self) -> u64 {
        self.written + self.refused.records + self.in_doubt.records
    }

    /// How to go on if not everything was sent.
    fn resume(&self) -> Option<String> {
        let line = self.ended_at.into_iter().chain(self.on_their_way.unsettled()).min()?;
        Some(format!(
            "go on with --from-line {line}: all before it is settled, what is behind it may come twice"
        ))
    }

    /// Adds one row for all records, and what was lost.
    fn report(self, topic: &str, unit: &str, took: Duration, report: &mut Report) {
        let seconds = took.as_secs_f64();
        #[expect(clippy::cast_precision_loss, reason = "a rate is for reading")]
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
        let unknown = self.in_doubt.records + sent - self.settled();
        if unknown > 0 {
            let why = self.in_doubt.first.map(|first| format!("; the first: {}", first.message));
            let message =
                format!("{unknown} of {sent} records may not be written{}", why.unwrap_or_default());
            report.fail(hinted(Failure::local(Exit::Unreachable, NOT_CONFIRMED, topic, message)));
        }
        if let Some(first) = self.refused.first {
            let refused = self.refused.records;
            let mut message =
                format!("{refused} of {sent} records were not written; the first: {}", first.message);
            if refused > 1 && resume.is_none() {
                let lines: Vec<String> = self.refused.lines.iter().map(u64::to_string).collect();
                let more = if refused > NAMED_LINES as u64 { ", .." } else { "" };
                message.push_str(&format!("; {unit}s {}{more}", lines.join(", ")));
            }
            report.fail(hinted(first.worded(message)));
        }
    }
}

/// A stream of records: one row for all.
async fn produce_stream(
    context: &Context,
    arguments: &ProduceArgs,
    producer: Producer,
    mut deliveries: mpsc::UnboundedReceiver<Delivery>,
    mut input: Input,
    complete: impl Fn(ProducedRecord) -> ProducedRecord,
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
    let mut tally = Tally::default();
    // when the producer is dropped nothing more is sent, but what was sent is waited for
    let mut producer = Some(producer);
    let mut interrupt = std::pin::pin!(interrupted());
    let mut exit = Exit::Success;
    let progress = arguments
        .file
        .is_some()
        .then(|| Progress::start("{spinner} {human_pos} records, {per_sec}, {elapsed}"));
    let mut interrupted_at = None;
    let (mut remarks, mut last_sent) = (Vec::new(), 0);
    // since when no record was acknowledged; none once the user was told
    let mut silent_since = Some(began);
    while producer.is_some() || tally.settled() < tally.sent {
        if let Some(progress) = &progress {
            progress.at(tally.settled());
        }
        tokio::select! {
            Some(delivery) = deliveries.recv() => {
                if delivery.result.is_ok() {
                    silent_since = Some(Instant::now());
                }
                if !tally.settle(delivery, &input) {
                    // send nothing more: the user can go on from there
                    producer = None;
                }
            }
            next = input.records.recv(), if producer.is_some() => match next {
                None => producer = None,
                Some(Err(wrong)) => {
                    let failure = Failure::usage(&input.name, wrong.why);
                    report.fail(input.stopped_at(wrong.number, wrong.last, failure));
                    producer = None;
                }
                Some(Ok((number, record))) => {
                    if let Some(remark) = record.remark.filter(|remark| !remarks.contains(remark)) {
                        let say = if remark == NO_VALUE { warn } else { note };
                        say(format!("{}: {remark}", input.place(number)));
                        remarks.push(remark);
                    }
                    let are_lines = arguments.format.is_none() && !arguments.jsonl && !arguments.table.csv;
                    if are_lines && number == 1 && let Some(doubt) = suspicion(&input.name, record.value.as_deref().unwrap_or_default()) {
                        warn(format!("{}: {doubt}", input.name));
                    }
                    let record = complete(record);
                    let bytes = [&record.key, &record.value].map(|part| part.as_ref().map_or(0, Bytes::len));
                    let Some(sending) = &mut producer else { continue };
                    if tally.settled() == tally.sent {
                        silent_since = Some(Instant::now());
                    }
                    let sent = async {
                        pace(began, tally.sent, arguments.rate).await;
                        sending.send(record, tally.sent).await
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
                            tally.sent += 1;
                            tally.on_their_way.lines.push_back(Some(number));
                            last_sent = number;
                            tally.bytes += bytes.iter().sum::<usize>();
                        }
                        Err(failure) => {
                            report.fail(input.stopped_at(number, false, failure));
                            producer = None;
                        }
                    }
                }
            },
            () = &mut interrupt, if exit == Exit::Success => {
                // read nothing more, but finish what was read
                exit = Exit::Interrupted;
                interrupted_at = Some(Instant::now());
                producer = None;
            }
            () = due(silent_since, SILENCE), if tally.settled() < tally.sent => {
                silent_since = None;
                warn(format!("no broker has taken any record for {} s, trying on", SILENCE.as_secs()));
            }
            () = due(interrupted_at, DRAIN) => break,
        }
    }
    drop(progress);
    if exit == Exit::Interrupted && arguments.file.is_some() && tally.settled() == tally.sent {
        note(format!("ended behind {}; --from-line {} goes on there", input.place(last_sent), last_sent + 1));
    }
    tally.report(&arguments.topic, input.unit, began.elapsed(), &mut report);
    let printed = report.print(&context.terminal)?;
    Ok(if exit == Exit::Success { printed } else { exit })
}

/// How long an interrupted command waits for the records that it sent.
const DRAIN: Duration = Duration::from_secs(5);
/// How long brokers may acknowledge nothing before the user is told.
const SILENCE: Duration = Duration::from_secs(5);

/// Waits until something is so long ago; for ever where it has not happened.
async fn due(since: Option<Instant>, after: Duration) {
    match since {
        Some(since) => tokio::time::sleep_until(since + after).await,
        None => std::future::pending().await,
    }
}

/// Waits until the record of this number is due.
async fn pace(began: Instant, number: u64, rate: Option<u64>) {
    if let Some(rate) = rate {
        #[expect(clippy::cast_precision_loss, reason = "a pace, not a count")]
        let due = Duration::from_secs_f64(number as f64 / rate as f64);
        tokio::time::sleep_until(began + due).await;
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        /// In whatever order records arrive, each gives back its own line, and the first that is missing is known.
        #[test]
        fn lines_are_given_back(steps in vec((1..4_u64, any::<prop::sample::Index>()), 1..40)) {
            let mut lines = Lines::default();
            let mut on_their_way = Vec::new();
            let mut line = 0;
            for ((step, arrived), token) in steps.into_iter().zip(0_u64..) {
                line += step;
                lines.lines.push_back(Some(line));
                on_their_way.push((token, line));
                // two of three arrive
                if token % 3 > 0 {
                    let (token, line) = on_their_way.swap_remove(arrived.index(on_their_way.len()));
                    prop_assert_eq!(lines.settle(token), line);
                }
                let first = on_their_way.iter().map(|(_, line)| *line).min();
                prop_assert_eq!(lines.unsettled(), first);
            }
        }
    }
}
