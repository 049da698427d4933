//! `alluvium consume`: prints records from an offset or time range, or as a member of a group.
//!
//! A range becomes offsets and a filter in these steps:
//! 1. Each partition starts at the range's start, clamped to its log.
//! 2. With `--exit` or a range that has an end, the read is *bounded*: each partition gets a stop offset, which is at
//!    most its end offset at startup.
//! 3. Without a group, records outside a time range are skipped, and a range that ends at a time is read to the end of
//!    the log, because timestamps may be out of order.
//!
//! With the offsets 15 to 17 in the log, `-o 10:20` starts at 15 and stops at 18.

mod group;
mod shared;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use alluvium_api::search::Undecided;
use alluvium_cli_connection::{context::Context, http::UrlArgs};
use alluvium_cli_records::{
    record_output::{PrintArgs, Sink, schema_of},
    selection::{SelectionArgs, TimeRange, stop_of, undecided_record, undecided_total},
};
use alluvium_cli_terminal::{
    error::CommandError,
    notice::{note, warn},
    output::Terminal,
    signals::interrupted,
};
use alluvium_client::{
    Client, TopicPartition,
    consumer::{FetchOptions, Fetched, Fetcher},
    failure::{Exit, Failure, exit_of},
    position::Position,
};
use alluvium_formats::{
    offset_spec::{Bound, OffsetSpec},
    records::{json::ConsumedRecord, matcher::Matcher},
};
use alluvium_protocol::ErrorCode;
use alluvium_schemas::{Notes, filtering::judge_stored};
use clap::Args;
use tokio::time::Instant;

use self::group::Membership;
use crate::commands::schema::ids::{ExportedGuids, Location};
use crate::commands::{
    schema::codecs::{Decoding, headers_of},
    topic::{
        position::{Watermarks, check_reached},
        resolve_topics,
    },
};

#[derive(Args)]
#[command(
    after_help = "Offsets (-o): start | end | 10 | 10:20 | +10 | -5 (the last 5 of each partition) | :end | @2026-02-14 | \
     @2026-02-14:1h | @-48h:-24h. With a range, the command exits at the end of the range or the current end of the \
     log. A time range selects records by timestamp, even if they are out of order. Times without a zone are \
     UTC. With a group, the start applies only to partitions whose committed offset is missing or out of \
     range.\nFormats (-f): %t topic, %p partition, %o offset, %d timestamp, %k key, %v value, %h headers, %T %K %V \
     lengths, %H number of headers; %v{hex} %v{base64} %o{big64} %d{rfc3339} %h{%k=%v }; \\n \\t \\xNN."
)]
pub(crate) struct ConsumeArgs {
    /// Topics, or patterns such as 'orders.*'
    #[arg(required = true, value_name = "TOPIC")]
    topics: Vec<String>,
    #[command(flatten)]
    selection: SelectionArgs,
    /// The same as -o start
    #[arg(long, hide = true)]
    from_beginning: bool,
    /// Exit after N records
    #[arg(short, long, value_name = "N")]
    num: Option<u64>,
    /// Exit on reaching the end offsets seen at startup
    #[arg(short, long)]
    exit: bool,
    #[command(flatten)]
    print: PrintArgs,
    #[command(flatten)]
    urls: UrlArgs,
    /// Read as a member of this group, and commit what was printed
    #[arg(short, long, value_name = "GROUP", conflicts_with = "partitions")]
    group: Option<String>,
    /// Consume as a member of this share group; with -e, exit when no record is available
    #[arg(long, value_name = "GROUP", conflicts_with_all = ["group", "partitions", "offset", "from_beginning", "isolation"])]
    share_group: Option<String>,
    /// Acknowledge printed records as processed [default]
    #[arg(long, requires = "share_group", conflicts_with_all = ["release", "reject"])]
    ack: bool,
    /// Release printed records for redelivery, up to the group's delivery limit; requires -n
    #[arg(long, requires_all = ["share_group", "num"], conflicts_with = "reject")]
    release: bool,
    /// Reject printed records; they go to the group's dead-letter topic, if it has one
    #[arg(long, requires = "share_group")]
    reject: bool,
    /// Do not commit offsets
    #[arg(long, requires = "group")]
    no_commit: bool,
    /// Whether records of open and aborted transactions are shown
    #[arg(long, default_value = "read_committed", value_name = "LEVEL",
          value_parser = clap::builder::PossibleValuesParser::new(["read_uncommitted", "read_committed"]))]
    isolation: String,
}

pub(crate) async fn run(context: &Context, mut arguments: ConsumeArgs) -> Result<Exit, CommandError> {
    arguments.selection = arguments.selection.at(context.clock.now_ms());
    let spec = spec_of(context, &arguments)?;
    let matcher = matcher_of(&arguments)?;
    let format = arguments.print.format()?;

    let client = Client::connect(&context.settings).await?;
    let names = select_topics(&client, &arguments.topics).await?;
    let partitions = select_partitions(&client, &names, &arguments.selection.partitions).await?;

    let mut watermarks = BTreeMap::new();
    let mut offline = Vec::new();
    for (partition, response) in client.each_watermarks(&partitions).await? {
        match response {
            Ok(limits) => {
                watermarks.insert(partition, limits);
            }
            Err(failure) => offline.push((partition, failure)),
        }
    }
    if watermarks.is_empty()
        && let Some((_, failure)) = offline.first()
    {
        return Err(failure.clone().into());
    }

    // A committed offset marks all earlier records as consumed. A group must therefore read a contiguous range, and
    // cannot filter by timestamp.
    let is_group = arguments.group.is_some();
    let times = if is_group { TimeRange::default() } else { TimeRange::of(&spec) };
    let starts = start_offsets(&client, spec.from, &watermarks).await?;
    let stops = stop_offsets(&client, &spec, arguments.exit, times, &watermarks).await?;
    let is_bounded = stops.is_some();
    if let Bound::Offset(offset) = spec.from {
        note_deleted_records(offset, &watermarks);
        // A group without a stop offset may name an offset beyond the end: it starts at its commits, or else at the end.
        if (is_bounded || !is_group) && offline.is_empty() {
            check_reached("--offset", spec.from, &watermarks)?;
        }
    }

    let decoding = decoding_for(context, &arguments, &names).await?;
    let topic_width = names.iter().map(|name| name.len()).max().unwrap_or(0);
    let sink = arguments.print.open("consume", format, topic_width, &context.terminal)?;
    let mut reading = ConsumeState {
        holds_rows: sink.is_table() && is_bounded && times.until.is_none() && !is_group,
        may_suggest_decoding: !arguments.print.decode
            && !arguments.print.hex
            && (sink.is_table() || context.terminal.stdout_is_terminal),
        may_note_transactions: arguments.isolation == "read_uncommitted",
        guids: ExportedGuids::new(Location::new(context, &arguments.urls), sink.is_export()),
        sink,
        decoding,
        prints_decoded: arguments.print.decode,
        matcher,
        undecided: BTreeMap::new(),
        terminal: &context.terminal,
        from_offset: match spec.from {
            Bound::Offset(offset) if !is_group => offset,
            _ => 0,
        },
        times,
        silent_since: Some(Instant::now()),
        left: arguments.num,
        stops,
        positions: BTreeMap::new(),
        offline: BTreeSet::new(),
        failures: Vec::new(),
    };
    for (partition, failure) in offline {
        reading.skip_offline(&partition, failure);
    }

    if let Some(group) = &arguments.share_group {
        return shared::consume(&client, group, &names, &arguments, reading).await;
    }

    // A flush prints a table's header, which fixes the column widths. If records are about to arrive, wait for them.
    let has_backlog =
        watermarks.iter().any(|(partition, (_, end))| starts.get(partition).is_some_and(|start| start < end));
    let delays_header = reading.sink.is_table() && has_backlog && (is_bounded || !is_group);
    if !delays_header {
        reading.sink.flush()?;
    }

    let options = FetchOptions {
        read_committed: arguments.isolation == "read_committed",
        skip_unavailable: true,
        follow_truncation: true,
        ..Default::default()
    };
    match &arguments.group {
        None => consume_partitions(client, reading, starts, options).await,
        Some(group) => {
            let membership = Membership::new(client, group, names, starts, options, &arguments);
            group::consume(membership, reading).await
        }
    }
}

/// Parses `--offset` and `--from-beginning` into the range to read.
fn spec_of(context: &Context, arguments: &ConsumeArgs) -> Result<OffsetSpec, Failure> {
    let text = match &arguments.selection.offset {
        Some(text) if !arguments.from_beginning => text,
        _ => return Ok(OffsetSpec { from: Bound::Start, to: None }),
    };
    let spec = arguments.selection.range(context.clock.now_ms())?;
    if arguments.group.is_some() && TimeRange::of(&spec).until.is_some() {
        note(format!(
            "--offset {text}: a group reads a contiguous offset range, from the first record in the time range up to \
             the first one after it"
        ));
    }
    Ok(spec)
}

/// Compiles the conditions. A group would lose the records that they leave out, so it may have none unless it only looks.
fn matcher_of(arguments: &ConsumeArgs) -> Result<Matcher, Failure> {
    let matcher = arguments.selection.matcher()?;
    let consumes = arguments.share_group.is_some() || (arguments.group.is_some() && !arguments.no_commit);
    if consumes && !matcher.is_empty() {
        let message =
            "a group cannot filter, because it would consume the other records without printing them";
        return Err(
            Failure::usage("--group", message).hint("leave out the group, or use --group with --no-commit")
        );
    }
    Ok(matcher)
}

/// The topics that these names and patterns select, in order. Fails if a pattern matches none.
pub(crate) async fn select_topics(client: &Client, patterns: &[String]) -> Result<Vec<Arc<str>>, Failure> {
    let (mut names, missing) = resolve_topics(client, patterns).await?;
    if let Some(failure) = missing.into_iter().next() {
        return Err(failure);
    }
    names.sort();
    Ok(names)
}

/// Connects to the registry, if the output or the conditions need it.
async fn decoding_for(
    context: &Context,
    arguments: &ConsumeArgs,
    topics: &[Arc<str>],
) -> Result<Option<Decoding>, Failure> {
    if !arguments.print.decode && !arguments.selection.undecodable {
        return Ok(None);
    }

    let mut decoding = Decoding::connect(context, &arguments.urls, arguments.print.style()).await?;
    for topic in topics {
        decoding.require_fields(topic, &arguments.selection.field).await?;
    }
    Ok(Some(decoding))
}

/// The partitions of these topics that `--partitions` names, or all if it names none.
pub(crate) async fn select_partitions(
    client: &Client,
    names: &[Arc<str>],
    numbers: &[i32],
) -> Result<Vec<TopicPartition>, Failure> {
    let mut partitions = client.partitions(names).await?;
    for number in numbers {
        if !partitions.iter().any(|partition| partition.partition == *number) {
            let message = format!("partition {number} of {}: no such partition", names.join(", "));
            let code = ErrorCode::UnknownTopicOrPartition.number();
            return Err(
                Failure::kafka(code, number.to_string(), message).hint("alluvium topic describe TOPIC")
            );
        }
    }

    partitions.retain(|partition| numbers.is_empty() || numbers.contains(&partition.partition));
    Ok(partitions)
}

/// Resolves the start of the range to an offset within each partition's log.
async fn start_offsets(
    client: &Client,
    from: Bound,
    watermarks: &Watermarks,
) -> Result<BTreeMap<TopicPartition, i64>, Failure> {
    let mut starts = client.resolve(from, watermarks).await?;
    for (partition, &(log_start, log_end)) in watermarks {
        if let Some(start) = starts.get_mut(partition) {
            *start = (*start).clamp(log_start, log_end);
        }
    }
    Ok(starts)
}

/// The exclusive stop offset of each partition, or `None` for an unbounded read.
async fn stop_offsets(
    client: &Client,
    spec: &OffsetSpec,
    exits_at_end: bool,
    times: TimeRange,
    watermarks: &Watermarks,
) -> Result<Option<BTreeMap<TopicPartition, i64>>, Failure> {
    if spec.to.is_none() && !exits_at_end {
        return Ok(None);
    }

    // A group ignores timestamps, so its range ends at the offset of a time.
    let bound = if times.until.is_some() { stop_of(spec) } else { spec.to.unwrap_or(Bound::End) };
    let mut stops = client.resolve(bound, watermarks).await?;

    // A bounded read never goes past the partition's current end offset.
    for (partition, &(_, log_end)) in watermarks {
        if let Some(stop) = stops.get_mut(partition) {
            *stop = (*stop).min(log_end);
        }
    }
    Ok(Some(stops))
}

fn note_deleted_records(offset: i64, watermarks: &Watermarks) {
    if let Some((partition, (start, _))) = watermarks.iter().find(|(_, (start, _))| offset < *start) {
        note(format!("{partition} begins at offset {start}: earlier records have been deleted"));
    }
}

/// The output sink, limits and progress of a `consume` run.
struct ConsumeState<'a> {
    sink: Sink<'a>,
    guids: ExportedGuids<'a>,
    /// Whether a table collects the rows of several fetches, to align them. That delays the output, so it is only for a
    /// read that ends soon and commits nothing.
    holds_rows: bool,
    /// Whether to suggest `--decode` at the next record that looks encoded with a schema.
    may_suggest_decoding: bool,
    /// Whether to point out the next transaction, whose outcome a `read_uncommitted` fetch does not tell.
    may_note_transactions: bool,
    decoding: Option<Decoding>,
    /// Whether `decoding` applies to the output too, and not only to the conditions.
    prints_decoded: bool,
    matcher: Matcher,
    /// The records that the conditions could not be applied to, by topic.
    undecided: BTreeMap<Arc<str>, Undecided>,
    terminal: &'a Terminal,
    /// The lowest offset to output. If the requested start offset is beyond a partition's end, fetching starts at that
    /// end instead. Fetches may then return records below this offset, and those records are skipped.
    from_offset: i64,
    times: TimeRange,
    /// When the last record was printed; `None` once the user has been told that the scan is still running.
    silent_since: Option<Instant>,
    /// Records left before the `--num` limit.
    left: Option<u64>,
    /// Exclusive stop offset per partition; `None` for an unbounded read.
    stops: Option<BTreeMap<TopicPartition, i64>>,
    /// The next offset to process in each partition.
    positions: BTreeMap<TopicPartition, Position>,
    /// Offline partitions that have already been reported to the user.
    offline: BTreeSet<TopicPartition>,
    /// Failures that determine the exit status. Unused with `Sink::Rows`, which tracks its own.
    failures: Vec<Failure>,
}

/// If a read of a time range prints nothing for this long, the command reports that it is still scanning for
/// out-of-order records.
const SCAN_NOTICE_DELAY: Duration = Duration::from_secs(5);

impl ConsumeState<'_> {
    /// Fetches the schemas that `print` needs for these records.
    async fn prepare(&mut self, records: &[ConsumedRecord]) -> Result<(), Failure> {
        self.guids.prepare(records).await;
        match &mut self.decoding {
            Some(decoding) => decoding.prepare(records).await,
            None => Ok(()),
        }
    }

    fn print(&mut self, record: &ConsumedRecord) -> Result<(), CommandError> {
        if self.may_suggest_decoding
            && let Some(schema) = schema_of(record)
        {
            self.may_suggest_decoding = false;
            note(format!(
                "records of '{}' seem to be encoded with {schema}; --decode prints them as JSON",
                record.topic
            ));
        }

        match &mut self.decoding {
            Some(decoding) if self.prints_decoded => {
                let (decoded, notes) = decoding.decode(record);
                self.sink.record(&decoded, &notes, self.guids.of(record))
            }
            _ => self.sink.record(record, &Notes::default(), self.guids.of(record)),
        }
    }

    /// Prints the fetched records that are within the requested offset and time range. Cancel-safe.
    async fn take(&mut self, fetched: &Fetched) -> Result<(), CommandError> {
        self.prepare(&fetched.records).await?;
        if let Some(failure) = &fetched.offline {
            self.skip_offline(&fetched.partition, failure.clone());
            return Ok(());
        }
        // A bounded read has given this partition up, even if it is back.
        if self.stops.is_some() && self.offline.contains(&fetched.partition) {
            return Ok(());
        }
        if let Some(offset) = fetched.first_transactional
            && std::mem::take(&mut self.may_note_transactions)
        {
            note(format!(
                "{}, offset {offset} is in a transaction, which may be open or aborted; --isolation read_committed \
                 leaves out such records",
                fetched.partition
            ));
        }
        if fetched.is_truncated {
            self.rewind(&fetched.partition, fetched.position_at(fetched.next_offset));
            return Ok(());
        }

        let stop = self.stop_of(&fetched.partition);
        for record in &fetched.records {
            if self.left == Some(0) || stop.is_some_and(|stop| record.offset >= stop) {
                break;
            }
            self.positions.insert(fetched.partition.clone(), fetched.position_at(record.offset + 1));
            if !self.wants(record) {
                continue;
            }
            self.print(record)?;
            self.silent_since = self.silent_since.map(|_| Instant::now());
            if let Some(left) = &mut self.left {
                *left -= 1;
            }
        }

        // Also move past the offsets that had no record to print, such as transaction markers.
        if self.left != Some(0) {
            let reached = stop.map_or(fetched.next_offset, |stop| fetched.next_offset.min(stop));
            if self.positions.get(&fetched.partition).is_none_or(|position| position.offset < reached) {
                self.positions.insert(fetched.partition.clone(), fetched.position_at(reached));
            }
        }

        if self.times.until.is_some()
            && self.silent_since.is_some_and(|since| since.elapsed() >= SCAN_NOTICE_DELAY)
            && !self.is_done()
        {
            note("scanning to the end of the log for late records in the time range; press Ctrl-C to stop");
            self.silent_since = None;
        }
        if self.holds_rows { Ok(()) } else { self.sink.flush() }
    }

    /// Moves back to `end` after a log truncation has removed the partition's records from there on.
    fn rewind(&mut self, partition: &TopicPartition, end: Position) {
        if let Some(position) = self.positions.get_mut(partition)
            && position.offset > end.offset
        {
            *position = end;
        }

        // The rest of a bounded read is lost, and the log may never reach its stop offset again.
        if let Some(stop) = self.stops.as_mut().and_then(|stops| stops.get_mut(partition)) {
            *stop = (*stop).min(end.offset);
        }
    }

    /// Whether the record is in range and matches. Reports it if that cannot be decided.
    fn wants(&mut self, record: &ConsumedRecord) -> bool {
        if record.offset < self.from_offset || !self.times.contains(record.timestamp) {
            return false;
        }
        if self.matcher.is_empty() {
            return true;
        }

        let judgement = match &self.decoding {
            Some(decoding) => decoding.judge(&self.matcher, record),
            None => judge_stored(&self.matcher, record.into(), headers_of(record)),
        };
        judgement.unwrap_or_else(|reason| {
            let undecided = self.undecided.entry(Arc::clone(&record.topic)).or_default();
            let named_before = undecided.records.len();
            undecided.add(record.partition, record.offset, reason.clone());
            if undecided.records.len() > named_before {
                self.report(undecided_record(&record.topic, record.partition, record.offset, &reason));
            }
            false
        })
    }

    /// Reports an offline partition and continues with the others. A read that has stop offsets does not wait for the
    /// offline partition: it finishes the others, then exits with an error.
    fn skip_offline(&mut self, partition: &TopicPartition, failure: Failure) {
        self.positions.remove(partition);
        if !self.offline.insert(partition.clone()) {
            return;
        }

        let message = format!("{}; continuing with the other partitions", failure.message);
        let failure = failure.with_message(message);
        if self.stops.is_some() {
            self.report(failure);
        } else {
            warn(failure);
        }
    }

    /// Reports a failure that makes the output incomplete.
    fn report(&mut self, failure: Failure) {
        if let Sink::Rows(rows, _) = &mut self.sink {
            rows.fail(failure);
        } else {
            self.terminal.print_failure(&failure);
            self.failures.push(failure);
        }
    }

    /// The partition's stop offset; `None` for an unbounded read.
    fn stop_of(&self, partition: &TopicPartition) -> Option<i64> {
        self.stops.as_ref().map(|stops| stops.get(partition).copied().unwrap_or(0))
    }

    fn is_before_stop(&self, partition: &TopicPartition, position: Position) -> bool {
        self.stop_of(partition).is_none_or(|stop| position.offset < stop)
    }

    /// Positions of the partitions that have not reached their stop offset.
    fn open(&self) -> BTreeMap<TopicPartition, Position> {
        let positions = self.positions.iter().map(|(partition, position)| (partition.clone(), *position));
        positions.filter(|(partition, position)| self.is_before_stop(partition, *position)).collect()
    }

    /// Whether `--num` is reached, or every partition being read has reached its stop offset.
    fn is_done(&self) -> bool {
        let has_reached_all_stops = || {
            self.stops.is_some()
                && !self
                    .positions
                    .iter()
                    .any(|(partition, position)| self.is_before_stop(partition, *position))
        };
        self.left == Some(0) || has_reached_all_stops()
    }

    /// Finishes the output. If `exit` is a success, the failures of single partitions decide the exit status.
    fn finish(mut self, exit: Exit) -> Result<Exit, CommandError> {
        for (topic, undecided) in std::mem::take(&mut self.undecided) {
            if let Some(failure) = undecided_total(&topic, &undecided) {
                self.report(failure);
            }
        }

        let partitions_exit = match self.sink {
            Sink::Rows(rows, _) => rows.finish()?,
            _ => exit_of(&self.failures),
        };
        Ok(if exit == Exit::Success { partitions_exit } else { exit })
    }

    /// Finishes the output and reports a fatal error.
    fn fail(self, failure: Failure) -> Result<Exit, CommandError> {
        match self.sink {
            Sink::Rows(mut rows, _) => {
                rows.fail(failure);
                rows.finish()
            }
            _ => Err(failure.into()),
        }
    }
}

async fn consume_partitions(
    client: Arc<Client>,
    mut reading: ConsumeState<'_>,
    starts: BTreeMap<TopicPartition, i64>,
    options: FetchOptions,
) -> Result<Exit, CommandError> {
    reading.positions = Position::all_at(&starts);
    if reading.is_done() {
        return reading.finish(Exit::Success);
    }

    let mut fetcher = Fetcher::resume(client, reading.open(), options);
    let mut interrupt = std::pin::pin!(interrupted());
    loop {
        tokio::select! {
            fetched = fetcher.next() => match fetched {
                Some(Ok(fetched)) => {
                    match reading.take(&fetched).await {
                        Err(CommandError::Failure(failure)) => return reading.fail(failure),
                        taken => taken?,
                    }
                    if reading.is_done() {
                        return reading.finish(Exit::Success);
                    }
                }
                Some(Err(failure)) => return reading.fail(failure),
                None => return reading.finish(Exit::Success),
            },
            () = &mut interrupt => return reading.finish(Exit::Interrupted),
        }
    }
}
