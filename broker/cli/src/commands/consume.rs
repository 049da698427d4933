//! `alluvium consume`: prints records from an offset or time range, or as a member of a group.

mod shared;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use alluvium_client::{
    BACKOFF, Client, TopicPartition,
    connection::kafka_failure,
    consumer::{FetchOptions, Fetched, Fetcher, TIMEOUT},
    failure::{Exit, Failure, exit_of},
    group_member::GroupMember,
    position::Position,
};
use alluvium_formats::{
    offset_spec::{Bound, OffsetSpec, timestamp_hint},
    records::json::ConsumedRecord,
    time::UTC_ASSUMED,
};
use alluvium_protocol::ErrorCode;
use alluvium_schemas::Notes;
use clap::Args;
use tokio::time::Instant;

use crate::{
    Context,
    commands::{schema::codecs::Decoding, topic::resolve_topics},
    connection::http::UrlArgs,
    interrupted,
    records::record_output::{PrintArgs, Sink, schema_of},
    terminal::{
        error::CommandError,
        notice::{note, waiting_for, warn},
        output::{Terminal, count_of},
    },
};

#[derive(Args)]
#[command(
    after_help = "Offsets (-o): start | end | 10 | 10:20 | +10 | -5 (the last 5 of each partition) | :end | @2026-02-14 | \
     @2026-02-14:1h | @-48h:-24h. With a range, the command exits at the end of the range or the current end of the \
     log. A time range selects records by timestamp, even if they are out of order. Times without a zone are \
     UTC.\nFormats (-f): %t topic, %p partition, %o offset, %d timestamp, %k key, %v value, %h headers, %T %K %V \
     lengths, %H number of headers; %v{hex} %v{base64} %o{big64} %d{rfc3339} %h{%k=%v }; \\n \\t \\xNN."
)]
pub(crate) struct ConsumeArgs {
    /// Topics, or patterns such as 'orders.*'
    #[arg(required = true, value_name = "TOPIC")]
    topics: Vec<String>,
    /// Start position or range [default: start]; with a group, the start applies only to partitions whose committed
    /// offset is missing or out of range
    #[arg(short, long, value_name = "SPEC", allow_hyphen_values = true)]
    offset: Option<String>,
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
    /// Only these partitions
    #[arg(short, long, value_name = "N,..", value_delimiter = ',', value_parser = clap::value_parser!(i32).range(0..))]
    partitions: Vec<i32>,
    /// Whether records of open and aborted transactions are shown
    #[arg(long, default_value = "read_committed", value_name = "LEVEL",
          value_parser = clap::builder::PossibleValuesParser::new(["read_uncommitted", "read_committed"]))]
    isolation: String,
}

/// How often a group's progress is committed.
const COMMIT_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) async fn run(context: &Context, arguments: ConsumeArgs) -> Result<Exit, CommandError> {
    let spec = spec_of(context, &arguments)?;
    let format = arguments.print.format()?;
    let client = Client::connect(&context.settings).await?;
    let (mut names, missing) = resolve_topics(&client, &arguments.topics).await?;
    if let Some(failure) = missing.into_iter().next() {
        return Err(failure.into());
    }
    names.sort();
    let partitions = select_partitions(&client, &names, &arguments.partitions).await?;
    let mut watermarks = BTreeMap::new();
    let mut offline = Vec::new();
    for (partition, response) in client.each_watermarks(&partitions).await? {
        match response {
            Ok(limits) => drop(watermarks.insert(partition, limits)),
            Err(failure) => offline.push((partition, failure)),
        }
    }
    if let (true, Some((_, failure))) = (watermarks.is_empty(), offline.first()) {
        return Err(failure.clone().into());
    }
    let mut starts = client.resolve(spec.from, &watermarks).await?;
    let times = match &arguments.group {
        None => spec.times(),
        // A committed offset marks all earlier records as consumed. A group must therefore read a contiguous range, and
        // cannot filter by timestamp.
        Some(_) => (None, None),
    };
    let mut stops = match (spec.to, arguments.exit, times) {
        (None, false, _) => None,
        // Timestamps may be out of order, so scan to the end of the log for records in the time range.
        (_, _, (_, Some(_))) => Some(client.resolve(Bound::End, &watermarks).await?),
        (to, _, _) => Some(client.resolve(to.unwrap_or(Bound::End), &watermarks).await?),
    };
    for (partition, (log_start, log_end)) in &watermarks {
        if let Some(start) = starts.get_mut(partition) {
            *start = (*start).clamp(*log_start, *log_end);
        }
        // A bounded read never goes past the partition's current end offset.
        if let Some(stop) = stops.as_mut().and_then(|stops| stops.get_mut(partition)) {
            *stop = (*stop).min(*log_end);
        }
    }
    if let Bound::Offset(offset) = spec.from
        && let Some((partition, (start, _))) = watermarks.iter().find(|(_, (start, _))| offset < *start)
    {
        note(format!("{partition} begins at offset {start}: earlier records have been deleted"));
    }
    if let Bound::Offset(offset) = spec.from
        && (stops.is_some() || arguments.group.is_none())
        && watermarks.values().all(|(_, end)| offset > *end)
    {
        let name = names.join(", ");
        let message = format!("no partition of {name} has reached offset {offset} yet");
        let hint = match timestamp_hint(offset) {
            Some(time) => format!("-o {time}"),
            None => "alluvium topic offsets TOPIC".to_owned(),
        };
        return Err(Failure::kafka(ErrorCode::OffsetOutOfRange.number(), name, message).hint(hint).into());
    }
    let decoding =
        if arguments.print.decode { Some(Decoding::connect(context, &arguments.urls).await?) } else { None };
    let topic_width = names.iter().map(|name| name.len()).max().unwrap_or(0);
    let sink = arguments.print.open("consume", format, topic_width, &context.terminal)?;
    let mut reading = ConsumeState {
        holds_rows: sink.is_table() && stops.is_some() && times.1.is_none() && arguments.group.is_none(),
        may_suggest_decoding: !arguments.print.decode
            && !arguments.print.hex
            && (sink.is_table() || context.terminal.stdout_is_terminal),
        sink,
        decoding,
        terminal: &context.terminal,
        from_offset: match (spec.from, &arguments.group) {
            (Bound::Offset(offset), None) => offset,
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
    let options = FetchOptions {
        read_committed: arguments.isolation == "read_committed",
        skip_unavailable: true,
        follow_truncation: true,
        ..Default::default()
    };
    if let Some(group) = &arguments.share_group {
        return shared::consume(&client, group, &names, &arguments, reading).await;
    }
    // If records are about to arrive, a table's header waits for their widths.
    let has_backlog =
        watermarks.iter().any(|(partition, (_, end))| starts.get(partition).is_some_and(|it| it < end));
    if !(reading.sink.is_table() && has_backlog && (arguments.group.is_none() || reading.stops.is_some())) {
        reading.sink.flush()?;
    }
    match &arguments.group {
        None => consume_partitions(client, reading, starts, options).await,
        Some(group) => {
            let membership = Membership {
                member: GroupMember::new(Arc::clone(&client), group, names),
                client,
                group,
                starts,
                options,
                commits: !arguments.no_commit,
                committed: BTreeMap::new(),
                printed: BTreeMap::new(),
                unreachable_since: None,
                ignores_offset: arguments.offset.is_some(),
            };
            consume_group(membership, reading).await
        }
    }
}

/// Parses `--offset` and `--from-beginning` into the range to read.
fn spec_of(context: &Context, arguments: &ConsumeArgs) -> Result<OffsetSpec, Failure> {
    let text = match &arguments.offset {
        Some(text) if !arguments.from_beginning => text,
        _ => return Ok(OffsetSpec { from: Bound::Start, to: None }),
    };
    let spec = parse_range(context, text)?;
    if arguments.group.is_some() && spec.times().1.is_some() {
        note(format!(
            "--offset {text}: a group reads a contiguous offset range, from the first record in the time range up to \
             the first one after it"
        ));
    }
    Ok(spec)
}

/// Parses the value of `--offset`.
pub(crate) fn parse_range(context: &Context, text: &str) -> Result<OffsetSpec, Failure> {
    let (spec, utc_assumed) = OffsetSpec::parse(text, context.clock.now_ms()).map_err(|reason| {
        Failure::usage("--offset", format!("--offset {text}: {reason}"))
            .hint("start, end, 10, 10:20, +10, -5, :end, @2026-02-14:1h or @-48h:-24h")
    })?;
    if utc_assumed {
        note(format!("--offset {text}: {UTC_ASSUMED}"));
    }
    Ok(spec)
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

/// The output sink, limits and progress of a `consume` run.
struct ConsumeState<'a> {
    sink: Sink<'a>,
    /// Whether a table collects the rows of several fetches, to align them. Only a read that ends soon and commits nothing does.
    holds_rows: bool,
    may_suggest_decoding: bool,
    decoding: Option<Decoding>,
    terminal: &'a Terminal,
    /// The lowest offset to output. If the requested start offset is beyond a partition's end, fetching starts at that
    /// end instead. Fetches may then return records below this offset, and those records are skipped.
    from_offset: i64,
    /// Timestamp filter: (inclusive start, exclusive end).
    times: (Option<i64>, Option<i64>),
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
        match self.decoding.as_mut().map(|it| it.decode(record)) {
            Some((decoded, notes)) => self.sink.record(&decoded, &notes),
            None => self.sink.record(record, &Notes::default()),
        }
    }

    /// Prints the fetched records that are within the requested offset and time range. Cancel-safe.
    async fn take(&mut self, fetched: &Fetched) -> Result<(), CommandError> {
        self.prepare(&fetched.records).await?;
        if let Some(failure) = &fetched.offline {
            self.skip_offline(&fetched.partition, failure.clone());
            return Ok(());
        }
        if self.stops.is_some() && self.offline.contains(&fetched.partition) {
            return Ok(());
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
        if self.left != Some(0) {
            let reached = stop.map_or(fetched.next_offset, |stop| fetched.next_offset.min(stop));
            if self.positions.get(&fetched.partition).is_none_or(|position| position.offset < reached) {
                self.positions.insert(fetched.partition.clone(), fetched.position_at(reached));
            }
        }
        if self.times.1.is_some()
            && self.silent_since.is_some_and(|since| since.elapsed() >= SCAN_NOTICE_DELAY)
            && !self.is_done()
        {
            note("scanning to the end of the log for late records in the time range; press Ctrl-C to stop");
            self.silent_since = None;
        }
        if self.holds_rows { Ok(()) } else { self.sink.flush() }
    }

    /// Goes back to `end`, from where the partition has lost its records.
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

    fn wants(&self, record: &ConsumedRecord) -> bool {
        let (from, to) = self.times;
        record.offset >= self.from_offset
            && from.is_none_or(|from| record.timestamp >= from)
            && to.is_none_or(|to| record.timestamp < to)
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
        match (&self.stops, &mut self.sink) {
            (None, _) => warn(failure),
            (Some(_), Sink::Rows(rows, _)) => rows.fail(failure),
            (Some(_), _) => {
                self.terminal.print_failure(&failure);
                self.failures.push(failure);
            }
        }
    }

    /// The partition's stop offset; `None` for an unbounded read.
    fn stop_of(&self, partition: &TopicPartition) -> Option<i64> {
        self.stops.as_ref().map(|stops| stops.get(partition).copied().unwrap_or(0))
    }

    fn is_open(&self, partition: &TopicPartition, position: Position) -> bool {
        self.stop_of(partition).is_none_or(|stop| position.offset < stop)
    }

    /// Positions of the partitions that have not reached their stop offset.
    fn open(&self) -> BTreeMap<TopicPartition, Position> {
        let positions = self.positions.iter().map(|(partition, position)| (partition.clone(), *position));
        positions.filter(|(partition, position)| self.is_open(partition, *position)).collect()
    }

    /// Whether `--num` is reached, or every partition being read has reached its stop offset.
    fn is_done(&self) -> bool {
        self.left == Some(0)
            || self.stops.is_some()
                && !self.positions.iter().any(|(partition, position)| self.is_open(partition, *position))
    }

    fn finish(self, exit: Exit) -> Result<Exit, CommandError> {
        let printed = match self.sink {
            Sink::Rows(rows, _) => rows.finish()?,
            _ => exit_of(&self.failures),
        };
        Ok(if exit == Exit::Success { printed } else { exit })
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

/// Consumes as a group member. On exit, including errors and interrupts, commits the printed records and leaves the
/// group.
async fn consume_group(
    mut membership: Membership<'_>,
    mut reading: ConsumeState<'_>,
) -> Result<Exit, CommandError> {
    let ended = tokio::select! {
        ended = membership.read(&mut reading) => ended,
        () = interrupted() => Ok(Exit::Interrupted),
    };
    let committed = match ended {
        // Do not commit: the last records may not have reached the process reading stdout.
        Err(CommandError::OutputClosed | CommandError::Output(_)) => Ok(true),
        _ => membership.commit(&reading.positions).await,
    };
    let group = membership.group;
    membership.member.leave().await;
    match (ended, committed) {
        (Ok(exit), Ok(true)) => reading.finish(exit),
        (Ok(_), Ok(false)) => {
            let what = format!("group '{group}': the last records were not committed");
            reading.fail(kafka_failure(ErrorCode::RebalanceInProgress.number(), group, &what, None))
        }
        (Err(CommandError::Failure(failure)), _) | (Ok(_), Err(failure)) => reading.fail(failure),
        (Err(error), _) => Err(error),
    }
}

/// Group membership and per-partition offsets for `consume --group`.
struct Membership<'a> {
    client: Arc<Client>,
    group: &'a str,
    member: GroupMember,
    /// Start offsets for partitions without a committed offset.
    starts: BTreeMap<TopicPartition, i64>,
    options: FetchOptions,
    /// False with `--no-commit`.
    commits: bool,
    /// The group's committed offsets, as last seen by this member.
    committed: BTreeMap<TopicPartition, i64>,
    /// The offset after the last printed record of each partition; without `commits`, also of those no longer owned.
    printed: BTreeMap<TopicPartition, Position>,
    /// Start of the current outage, if no broker is reachable.
    unreachable_since: Option<Instant>,
    /// True if `--offset` was given and the user has not yet been warned that committed offsets override it.
    ignores_offset: bool,
}

/// The start offset of each readable partition, and the errors of offline partitions.
type StartPositions = (BTreeMap<TopicPartition, Position>, Vec<(TopicPartition, Failure)>);

impl Membership<'_> {
    /// Joins the group and consumes, rejoining after each rebalance, until all requested records are printed.
    /// Cancel-safe.
    async fn read(&mut self, reading: &mut ConsumeState<'_>) -> Result<Exit, CommandError> {
        loop {
            let others = format!(
                "group '{}': other members are rejoining, or the coordinator is unavailable",
                self.group
            );
            let owned = waiting_for(others, self.member.join()).await?;
            // A partition that returns later begins at its committed offset, which a seek may have moved back.
            if self.commits {
                let kept: BTreeSet<_> = owned.iter().collect();
                self.printed.retain(|partition, _| kept.contains(partition));
            }

            let offline;
            (reading.positions, offline) = loop {
                let placed = self.start_positions(&owned).await;
                match self.tolerate_outage(placed)? {
                    Some(placed) => break placed,
                    None => tokio::time::sleep(BACKOFF).await,
                }
            };
            for (partition, failure) in offline {
                reading.skip_offline(&partition, failure);
            }
            if reading.is_done() || self.read_owned(reading).await? {
                return Ok(Exit::Success);
            }
            let committed = self.commit(&reading.positions).await;
            self.tolerate_outage(committed)?;
            self.printed.append(&mut reading.positions.clone());
        }
    }

    /// Turns unreachable-broker errors into `Ok(None)` for up to `TIMEOUT`, long enough for a broker to restart.
    fn tolerate_outage<T>(&mut self, response: Result<T, Failure>) -> Result<Option<T>, Failure> {
        match response {
            Ok(response) => {
                self.unreachable_since = None;
                Ok(Some(response))
            }
            Err(failure) if failure.exit() == Exit::Unreachable => {
                let since = *self.unreachable_since.get_or_insert_with(Instant::now);
                if since.elapsed() < TIMEOUT { Ok(None) } else { Err(failure) }
            }
            Err(failure) => Err(failure),
        }
    }

    /// Chooses each partition's start offset. A partition resumes after its last printed or committed record, whichever
    /// is later. If there is no such record, `--offset` sets the start.
    async fn start_positions(&mut self, owned: &[TopicPartition]) -> Result<StartPositions, Failure> {
        // This waits for leaders. Only with one can the coordinator tell whether an offset is beyond a loss of records.
        let watermarks = self.client.each_watermarks(owned).await?;
        self.committed = self.client.committed(self.group).await?;
        let (mut positions, mut offline) = (BTreeMap::new(), Vec::new());
        let mut resumed = 0;
        for (partition, limits) in watermarks {
            let (start, end) = match limits {
                Ok(limits) => limits,
                Err(failure) if failure.exit() == Exit::Failed => {
                    offline.push((partition, failure));
                    continue;
                }
                Err(failure) => return Err(failure),
            };
            let known = self.last_position(&partition, end);
            let fresh = self.starts.get(&partition).copied().unwrap_or(start).clamp(start, end);
            let position = match known {
                Some(known) if (start..=end).contains(&known.offset) => {
                    resumed += usize::from(known.offset != fresh);
                    known
                }
                Some(Position { offset: known, .. }) => {
                    let group = self.group;
                    // The records that have outlasted the deleted ones are unread too.
                    let fresh = if known < start { start } else { fresh };
                    warn(format!(
                        "group '{group}' is at offset {known} of {partition}, outside the range {start} to {end}: resetting to {fresh}"
                    ));
                    Position::at(fresh)
                }
                None => Position::at(fresh),
            };
            positions.insert(partition, position);
        }
        if resumed > 0 && std::mem::replace(&mut self.ignores_offset, false) {
            let group = self.group;
            warn(format!(
                "group '{group}' resumes from its committed offsets in {}; -o is for partitions without a commit. To \
                 move it: alluvium group seek {group} --to PLACE",
                count_of(resumed, "partition")
            ));
        }
        self.ignores_offset = false;
        Ok((positions, offline))
    }

    /// The later of the printed and the committed position, in a log that ends at `log_end`.
    fn last_position(&self, partition: &TopicPartition, log_end: i64) -> Option<Position> {
        let printed = self.printed.get(partition).copied();
        let Some(&committed) = self.committed.get(partition) else { return printed };

        // If printed records are lost, the broker has lowered the committed offset.
        match printed {
            Some(printed) if (committed..=log_end).contains(&printed.offset) => Some(printed),
            _ => Some(Position::at(committed)),
        }
    }

    /// Consumes the assigned partitions. Returns `true` when done, or `false` if the member must rejoin.
    async fn read_owned(&mut self, reading: &mut ConsumeState<'_>) -> Result<bool, CommandError> {
        let mut fetcher = Fetcher::resume(Arc::clone(&self.client), reading.open(), self.options);
        let mut next_commit = Instant::now() + COMMIT_INTERVAL;
        loop {
            tokio::select! {
                Some(fetched) = fetcher.next() => {
                    let fetched = fetched?;
                    if fetched.is_truncated {
                        // The broker may have lowered the offset, so even the same one must be committed again.
                        self.committed.remove(&fetched.partition);
                    }
                    reading.take(&fetched).await?;
                    if reading.is_done() {
                        return Ok(true);
                    }
                }
                rejoin_needed = self.member.rejoin_needed() => {
                    rejoin_needed?;
                    return Ok(false);
                }
                () = tokio::time::sleep_until(next_commit) => {
                    let committed = self.commit(&reading.positions).await;
                    self.tolerate_outage(committed)?;
                    next_commit = Instant::now() + COMMIT_INTERVAL;
                }
            }
        }
    }

    /// Commits the positions that changed since the last commit. Returns `false` if the group has rebalanced without
    /// this member.
    async fn commit(&mut self, positions: &BTreeMap<TopicPartition, Position>) -> Result<bool, Failure> {
        if !self.commits {
            return Ok(true);
        }
        let changes: BTreeMap<TopicPartition, Position> = positions
            .iter()
            .filter(|(partition, position)| self.committed.get(*partition) != Some(&position.offset))
            .map(|(partition, position)| (partition.clone(), *position))
            .collect();
        let taken = self.member.commit_positions(&changes).await?;
        if taken {
            self.committed
                .extend(changes.into_iter().map(|(partition, position)| (partition, position.offset)));
        }
        Ok(taken)
    }
}
