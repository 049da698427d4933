//! `alluvium topic copy`: copies a range of one topic to another, and continues an interrupted copy without duplicates.
//!
//! A copy runs in rounds. A round takes a range of offsets from each source partition, and makes at most one batch
//! for each target partition, so that each partition gets all of its share or none.
//!
//! Before it writes a round, it stores a *checkpoint* in the offset metadata of a group: the round's ranges, and each
//! batch's producer ID and sequence number.
//!
//! After a crash, only the last stored round is in doubt. The next run looks for its batches in the target, and writes
//! the missing ones under their original producer ID and sequence numbers. If one of them is still on its way, the
//! broker drops the duplicate. The records are written outside of transactions, because aborted ones would be
//! duplicates for `read_uncommitted` consumers. Only the checkpoint is transactional, so that a new run fences the old.
//!
//! Reading order: `topics`, `checkpoint`, `range`, `partitioner`, `rounds`, `reader`, `filter`, `writer`.

mod checkpoint;
mod filter;
mod partitioner;
mod range;
mod reader;
mod rounds;
mod topics;
mod writer;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, OnceLock, PoisonError},
    time::Duration,
};

use alluvium_api::search::Undecided;
use alluvium_cli_connection::{context::Context, http::UrlArgs};
use alluvium_cli_records::selection::{SelectionArgs, undecided_failures};
use alluvium_cli_terminal::{
    confirmation::confirm,
    error::CommandError,
    notice::{note, warn},
    output::{Column, Report},
};
use alluvium_client::{
    Client,
    connection::is_retriable,
    failure::{Exit, Failure},
};
use alluvium_formats::{offset_spec::OffsetSpec, records::matcher::Matcher};
use clap::Args;
use log_store::{batch::crc32c, config::TimestampType};
use serde_json::json;

use self::{
    checkpoint::{Checkpoint, Range, Store},
    partitioner::Partitioner,
    topics::Topics,
};

/// Begins the name of each copy's group and transactional ID.
const NAME_PREFIX: &str = consumer_groups::COPY_GROUP_PREFIX;
/// How long a step is retried, which is enough for a failover.
const RETRY_TIME: Duration = Duration::from_secs(30);
const CONTINUE: &str = "repeat the command to continue without duplicates";

const COLUMNS: [Column; 9] = [
    Column::left("SOURCE", "source"),
    Column::right("PARTITION", "partition"),
    Column::right("FROM", "from"),
    Column::right("TO", "to"),
    Column::right("RECORDS", "records"),
    Column::right("REJECTED", "rejected"),
    Column::left("RESULT", "result"),
    Column::left("TARGET", "target").wide(),
    Column::left("GROUP", "group").wide(),
];

#[derive(Args)]
#[command(
    after_help = "Keys, values, headers and timestamps are kept, and only committed records are copied. Records keep their \
     partition numbers if both topics have as many partitions, and are otherwise partitioned by key.\nRepeat the same \
     command to continue an interrupted copy without duplicates. Repeating a finished copy adds the records that \
     its range has gained. The progress is stored in a group whose name begins with 'alluvium-copy.'.\nOffsets (-o): \
     10:20 | -5 (the last 5 of each partition) | @-2h | @2026-02-14:1h | @-48h:-24h, as for `consume`."
)]
pub(crate) struct CopyArgs {
    /// The topic to read
    #[arg(value_name = "SOURCE")]
    source: String,
    /// The topic to write, which must exist
    #[arg(value_name = "TARGET")]
    target: String,
    #[command(flatten)]
    selection: SelectionArgs,
    /// Apply the filters to the JSON of records that are encoded with a schema; they are still copied unchanged
    #[arg(long)]
    decode: bool,
    #[command(flatten)]
    urls: UrlArgs,
    /// Partition by key with this hash [default: that of the source's newest records, if the partition counts differ]
    #[arg(long, value_name = "HASH")]
    partitioner: Option<Partitioner>,
    /// Maximum records per second
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    rate: Option<u64>,
    /// Leave out the records that the target rejects, instead of stopping
    #[arg(long)]
    skip_rejected: bool,
    /// Do not ask for confirmation if the target already has records, or replaces timestamps
    #[arg(short, long)]
    yes: bool,
    /// Read the range, count what would be copied or rejected, and write nothing
    #[arg(long)]
    dry_run: bool,
}

/// What stays the same during a run.
struct Job<'a> {
    context: &'a Context,
    arguments: &'a CopyArgs,
    /// The parsed `--offset`.
    spec: OffsetSpec,
    /// The compiled filter flags.
    matcher: Matcher,
    topics: Topics,
    /// The ID of both the group and the transaction that store the checkpoint.
    name: String,
    /// That of `--partitioner`, or else the one that this run has detected.
    partitioner: OnceLock<Partitioner>,
    /// The records that this run has left out, because the conditions could not be applied to them.
    undecided: Mutex<Undecided>,
}

/// What this run has done with the records of each source partition.
type Tally = BTreeMap<i32, Counts>;

#[derive(Clone, Copy, Default)]
struct Counts {
    copied: u64,
    rejected: u64,
}

pub(super) async fn run(context: &Context, arguments: &CopyArgs) -> Result<Exit, CommandError> {
    if arguments.source == arguments.target {
        let message = format!("'{}' is both the source and the target", arguments.source);
        let hint = "to read its records again, alluvium group seek GROUP --to POSITION";
        return Err(Failure::usage("TARGET", message).hint(hint).into());
    }
    let spec = arguments.selection.range(context.clock.now_ms())?;
    let matcher = arguments.selection.at(context.clock.now_ms()).matcher()?;

    let client = Client::connect(&context.settings).await?;
    let topics = Topics::describe(client, &arguments.source, &arguments.target).await?;
    let name = name_of(arguments, &topics);
    let partitioner = arguments.partitioner.map_or_else(OnceLock::new, OnceLock::from);
    let mut job =
        Job { context, arguments, spec, matcher, topics, name, partitioner, undecided: Mutex::default() };

    filter::require_fields(&job).await?;

    // `Store::open` fences a run that is under way, so everything that can refuse comes first. That run may get further
    // until then, so the checkpoint is read again afterwards.
    let mut stored = checkpoint::peek(&job).await?;
    let is_new = stored.is_none();
    let mut checkpoint = range::plan(&job, stored.clone()).await?;
    // A relative time in a condition counts from the first run, as one in the range does.
    job.matcher = arguments.selection.at(checkpoint.plan.started_ms).matcher()?;
    if is_new {
        confirm_target(&job).await?;
    }

    let mut tally = Tally::new();
    let outcome = if arguments.dry_run {
        range::explain(&job, stored.as_ref(), &checkpoint);
        rounds::rehearse(&job, &mut checkpoint, &mut tally).await
    } else {
        let mut store = Store::open(&job).await?;
        stored = store.load().await?;
        checkpoint = range::plan(&job, stored.clone()).await?;
        range::explain(&job, stored.as_ref(), &checkpoint);
        rounds::copy(&job, &mut store, &mut checkpoint, &mut tally).await
    };
    print_report(&job, &checkpoint, &tally, outcome)
}

/// Derives the copy's name from everything that selects its records, so that the same command finds its checkpoint. A
/// relative time counts as it was typed, and a recreated topic has another ID.
fn name_of(arguments: &CopyArgs, topics: &Topics) -> String {
    let SelectionArgs {
        offset,
        partitions,
        key,
        header,
        field,
        text,
        undecodable,
        invert,
        match_case,
        ignore_case,
    } = &arguments.selection;
    let partitions: BTreeSet<i32> = partitions.iter().copied().collect();
    let mut selection = vec![
        json!(topics.source.id.to_string()),
        json!(topics.target.id.to_string()),
        json!(offset.as_deref().unwrap_or("start")),
        json!(partitions),
        json!([key, header, field, text]),
        json!(match_case),
        json!(arguments.decode),
    ];
    // Without these flags, a copy has the name that 0.3.0 gives it.
    if *undecodable || *invert || *ignore_case {
        selection.push(json!([undecodable, invert, ignore_case]));
    }

    let checksum = crc32c(json!(selection).to_string().as_bytes());
    format!("{NAME_PREFIX}{}.{}.{checksum:08x}", arguments.source, arguments.target)
}

/// Asks before a new copy that may be a mistake, because records cannot be taken out of a topic again.
async fn confirm_target(job: &Job<'_>) -> Result<(), Failure> {
    let target = &job.topics.target;
    let mut concerns = Vec::new();
    if job.topics.watermarks(target).await?.values().any(|offsets| !offsets.is_empty()) {
        concerns.push(format!(
            "Topic '{}' already has records, and this is a new copy, which does not look for duplicates among them.",
            target.name
        ));
    }
    if job.topics.target_config.timestamp_type == TimestampType::LogAppendTime {
        concerns.push(format!(
            "Topic '{}' replaces the timestamps, because its message.timestamp.type is LogAppendTime.",
            target.name
        ));
    }

    if job.arguments.yes || job.arguments.dry_run || concerns.is_empty() {
        for concern in concerns {
            warn(concern);
        }
        return Ok(());
    }
    confirm(Vec::new(), format!("{} Copy anyway?", concerns.join(" ")), &target.name).await
}

fn print_report(
    job: &Job<'_>,
    checkpoint: &Checkpoint,
    tally: &Tally,
    outcome: Result<Exit, Failure>,
) -> Result<Exit, CommandError> {
    let mut report = Report::new("topic copy", &COLUMNS);

    let mut total = Counts::default();
    let mut overtaken = Vec::new();
    for (partition, range) in &checkpoint.ranges {
        let counts = tally.get(partition).copied().unwrap_or_default();
        total.copied += counts.copied;
        total.rejected += counts.rejected;
        if range.is_overtaken {
            overtaken.push(format!("{}-{partition}", job.arguments.source));
        }

        report.row(json!({
            "source": job.arguments.source,
            "partition": partition,
            "from": range.start,
            "to": range.end,
            "records": counts.copied,
            "rejected": counts.rejected,
            "result": result_of(job.arguments, range, counts),
            "target": job.arguments.target,
            "group": job.name,
        }));
    }
    report.total(json!({"records": total.copied, "rejected": total.rejected}));

    if !overtaken.is_empty() {
        let message = format!(
            "the copy is incomplete: records of {} were deleted before they were read",
            overtaken.join(", ")
        );
        report.fail(Failure::local(Exit::Failed, "RECORDS_DELETED", &job.arguments.source, message));
    }

    let undecided = job.undecided.lock().unwrap_or_else(PoisonError::into_inner);
    for failure in undecided_failures(&job.arguments.source, &undecided) {
        report.fail(failure);
    }
    if undecided.count == 0 && checkpoint.ranges.values().any(|range| range.has_undecided) {
        let message = "the copy is incomplete: an earlier run left out records that the conditions cannot be applied to";
        report.fail(Failure::local(Exit::Failed, "UNDECIDED_RECORDS", &job.arguments.source, message));
    }

    let is_interrupted = matches!(outcome, Ok(Exit::Interrupted));
    match outcome {
        Err(failure) if is_transient(&failure) => report.fail(failure.hint(CONTINUE)),
        Err(failure) => report.fail(failure),
        Ok(_) if is_interrupted && !job.arguments.dry_run => note(CONTINUE),
        Ok(_) => {}
    }

    let exit = report.print(&job.context.terminal)?;
    Ok(if is_interrupted { Exit::Interrupted } else { exit })
}

/// What has become of one source partition.
fn result_of(arguments: &CopyArgs, range: &Range, counts: Counts) -> &'static str {
    if !range.is_done() {
        "stopped"
    } else if arguments.dry_run && counts.rejected > 0 && !arguments.skip_rejected {
        "would stop"
    } else if range.is_overtaken || range.has_undecided {
        "incomplete"
    } else if counts.copied == 0 {
        "nothing to copy"
    } else if arguments.dry_run {
        "would be copied"
    } else {
        "copied"
    }
}

/// Whether a failover or a restart can resolve the failure.
fn is_transient(failure: &Failure) -> bool {
    failure.exit() == Exit::Unreachable
        || (failure.exit() != Exit::NotFound && failure.code.is_some_and(is_retriable))
}
