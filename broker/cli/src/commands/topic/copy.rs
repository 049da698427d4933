//! `alluvium topic copy`: copies a range of topics to another, and continues an interrupted copy without duplicates.
//!
//! Each source is a copy of its own. All are checked first, and then they run in turn.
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
//! Reading order: `clusters`, `topics`, `checkpoint`, `range`, `partitioner`, `rounds`, `reader`, `filter`, `schemas`,
//! `writer`.

mod checkpoint;
mod clusters;
mod filter;
mod partitioner;
mod range;
mod reader;
mod rounds;
mod schemas;
mod topics;
mod writer;

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::{
        Mutex, OnceLock, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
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
    signals::interrupted,
};
use alluvium_client::{
    connection::is_retriable,
    failure::{Exit, Failure, exit_of},
    partitioner::Partitioner,
};
use alluvium_formats::{offset_spec::OffsetSpec, records::matcher::Matcher};
use clap::Args;
use log_store::{batch::crc32c, config::TimestampType};
use serde_json::json;

use self::{
    checkpoint::{Checkpoint, Range, Store},
    clusters::{ClusterArgs, Clusters},
    topics::Topics,
};
use super::named::has_wildcard;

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
    override_usage = "alluvium topic copy [OPTIONS] <SOURCE>... <TARGET>",
    after_help = "Keys, values, headers and timestamps are kept, and only committed records are copied. Records keep their \
     partition numbers if both topics have as many partitions, and are otherwise partitioned by key.\nRepeat the same \
     command to continue an interrupted copy without duplicates. Repeating a finished copy adds the records that \
     its range has gained. The progress is stored in a group whose name begins with 'alluvium-copy.'.\nOffsets (-o): \
     10:20 | -5 (the last 5 of each partition) | @-2h | @2026-02-14:1h | @-48h:-24h, as for `consume`."
)]
pub(crate) struct CopyArgs {
    // One list, because clap allows no option between a list and a further argument.
    /// The topics to read, or patterns such as 'orders.*', and last the topic to write, which must exist
    #[arg(value_name = "TOPIC", required = true)]
    topics: Vec<String>,
    #[command(flatten)]
    selection: SelectionArgs,
    /// Apply the filters to the JSON of records that are encoded with a schema; they are still copied encoded
    #[arg(long)]
    decode: bool,
    #[command(flatten)]
    urls: UrlArgs,
    #[command(flatten)]
    clusters: ClusterArgs,
    /// Register no schemas for the target, and leave the records' schema IDs as they are
    #[arg(long)]
    keep_schema_ids: bool,
    /// Partition by key with this hash [default: that of the source's newest records, if the partition counts differ]
    #[arg(long, value_name = "HASH")]
    partitioner: Option<Partitioner>,
    /// Maximum records per second
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    rate: Option<u64>,
    /// Leave out the records that the target rejects, instead of stopping
    #[arg(long)]
    skip_rejected: bool,
    /// Do not ask for confirmation of several sources, or if the target already has records, or replaces timestamps
    #[arg(short, long)]
    yes: bool,
    /// Read the range, count what would be copied or rejected, and write nothing
    #[arg(long)]
    dry_run: bool,
}

/// What stays the same during a run, for one source.
struct Job<'a> {
    context: &'a Context,
    arguments: &'a CopyArgs,
    clusters: &'a Clusters<'a>,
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

/// How far the copy of one source has got.
struct State {
    /// The last checkpoint of the earlier runs. `None` for a new copy.
    stored: Option<Checkpoint>,
    checkpoint: Checkpoint,
    tally: Tally,
    /// `None` until it has had its turn.
    outcome: Option<Result<Exit, Failure>>,
}

pub(super) async fn run(context: &Context, arguments: &CopyArgs) -> Result<Exit, CommandError> {
    let (patterns, target) = topics::split_target(&arguments.topics, arguments.clusters.has_profile())?;
    let spec = arguments.selection.range(context.clock.now_ms())?;
    // A malformed condition is refused without a connection.
    arguments.selection.at(context.clock.now_ms()).matcher()?;

    let clusters = Clusters::connect(context, &arguments.clusters).await?;
    let mut jobs = Vec::new();
    let mut states = Vec::new();
    for source in topics::select_sources(&clusters, patterns, target).await? {
        let topics = Topics::describe(&clusters, &source, target).await?;
        let (job, state) = prepare(context, arguments, &clusters, spec, topics).await?;
        jobs.push(job);
        states.push(state);
    }

    let is_list = patterns.len() > 1 || has_wildcard(patterns);
    confirm_target(&jobs, &states, is_list).await?;

    let mut stores = if arguments.dry_run { Vec::new() } else { take_over(&jobs, &mut states).await? };

    // One listener serves all sources, so that no signal is lost between two of them.
    let is_interrupted = AtomicBool::new(false);
    let mut interrupt = pin!(async {
        interrupted().await;
        is_interrupted.store(true, Ordering::Relaxed);
    });
    for (index, (job, state)) in jobs.iter().zip(&mut states).enumerate() {
        if is_list {
            note(format!("source {} of {}: '{}'", index + 1, jobs.len(), job.topics.source.name));
        }

        let State { stored, checkpoint, tally, outcome } = state;
        range::explain(job, stored.as_ref(), checkpoint);
        *outcome = Some(if arguments.dry_run {
            rounds::rehearse(job, checkpoint, tally, interrupt.as_mut()).await
        } else {
            rounds::copy(job, &mut stores[index], checkpoint, tally, interrupt.as_mut()).await
        });
        if is_interrupted.load(Ordering::Relaxed) {
            break;
        }
    }
    print_report(context, &jobs, &states)
}

/// Checks and plans the copy of one source, without disturbing a run that is under way.
async fn prepare<'a>(
    context: &'a Context,
    arguments: &'a CopyArgs,
    clusters: &'a Clusters<'a>,
    spec: OffsetSpec,
    topics: Topics,
) -> Result<(Job<'a>, State), Failure> {
    let matcher = arguments.selection.at(context.clock.now_ms()).matcher()?;
    let name = name_of(arguments, &topics);
    let partitioner = arguments.partitioner.map_or_else(OnceLock::new, OnceLock::from);
    let mut job = Job {
        context,
        arguments,
        clusters,
        spec,
        matcher,
        topics,
        name,
        partitioner,
        undecided: Mutex::default(),
    };

    filter::require_fields(&job).await?;

    let stored = checkpoint::peek(&job).await?;
    let checkpoint = range::plan(&job, stored.clone()).await?;
    // A relative time in a condition counts from the first run, as one in the range does.
    job.matcher = arguments.selection.at(checkpoint.plan.started_ms).matcher()?;
    Ok((job, State { stored, checkpoint, tally: Tally::new(), outcome: None }))
}

/// Fences a run that is under way, so everything else that can refuse comes first. That run may have got further since
/// `prepare`, so the checkpoints are read again.
async fn take_over<'a>(jobs: &'a [Job<'a>], states: &mut [State]) -> Result<Vec<Store<'a>>, Failure> {
    let mut stores = Vec::new();
    for (job, state) in jobs.iter().zip(&mut *states) {
        let mut store = Store::open(job).await?;
        state.stored = store.load().await?;
        state.checkpoint = range::plan(job, state.stored.clone()).await?;
        stores.push(store);
    }

    // A source that waits for its turn keeps its range, even if this run ends before then.
    for (store, state) in stores.iter_mut().zip(&*states).skip(1) {
        if state.stored.is_none() {
            store.save(&state.checkpoint).await?;
        }
    }
    Ok(stores)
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

    // Such a copy stores its checkpoint in another form.
    if arguments.clusters.has_profile() {
        selection.push(json!("between profiles"));
    }
    let checksum = crc32c(json!(selection).to_string().as_bytes());
    format!("{NAME_PREFIX}{}.{}.{checksum:08x}", topics.source.name, topics.target.name)
}

/// Asks before a new copy that may be a mistake, because records cannot be taken out of a topic again.
async fn confirm_target(jobs: &[Job<'_>], states: &[State], is_list: bool) -> Result<(), Failure> {
    let mut new_sources = Vec::new();
    for (job, state) in jobs.iter().zip(states) {
        if state.stored.is_none() {
            new_sources.push(format!("'{}'", job.topics.source.name));
        }
    }
    if new_sources.is_empty() {
        return Ok(());
    }

    // All jobs have the same target and arguments.
    let job = &jobs[0];
    let target = &job.topics.target;
    let mut concerns = Vec::new();
    // If the target was forgotten, the last source has taken its place. A pattern may match an earlier copy.
    if is_list {
        concerns.push(format!(
            "The last argument, '{}', is the target, and gets the records of {}.",
            target.name,
            new_sources.join(", ")
        ));
    }
    if jobs.len() > 1 && job.topics.target_config.cleanup_policy.compact {
        concerns.push(format!(
            "Topic '{}' is compacted, so a source overwrites the keys that it shares with an earlier one.",
            target.name
        ));
    }
    let partitioner = states[0].checkpoint.plan.partitioner;
    if states.iter().any(|state| state.checkpoint.plan.partitioner != partitioner) {
        concerns.push(
            "The sources are partitioned differently, so a key may end up in several partitions.".to_owned(),
        );
    }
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

/// Prints one report for all sources, and returns the worst of their exit statuses.
fn print_report(context: &Context, jobs: &[Job<'_>], states: &[State]) -> Result<Exit, CommandError> {
    let mut report = Report::new("topic copy", &COLUMNS);
    let mut total = Counts::default();
    let mut worst = Exit::Success;
    for (job, state) in jobs.iter().zip(states) {
        for (partition, range) in &state.checkpoint.ranges {
            let counts = state.tally.get(partition).copied().unwrap_or_default();
            total.copied += counts.copied;
            total.rejected += counts.rejected;

            report.row(json!({
                "source": &*job.topics.source.name,
                "partition": partition,
                "from": range.start,
                "to": range.end,
                "records": counts.copied,
                "rejected": counts.rejected,
                "result": result_of(job.arguments, range, counts),
                "target": &*job.topics.target.name,
                "group": job.name,
            }));
        }

        let failures = failures_of(job, state);
        worst = worst.max(exit_of(&failures));
        for failure in failures {
            report.fail(failure);
        }

        if matches!(state.outcome, Some(Ok(Exit::Interrupted))) {
            worst = Exit::Interrupted;
            if !job.arguments.dry_run {
                note(CONTINUE);
            }
        }
    }
    report.total(json!({"records": total.copied, "rejected": total.rejected}));

    report.print(&context.terminal)?;
    Ok(worst)
}

/// Why the copy of one source is incomplete.
fn failures_of(job: &Job<'_>, state: &State) -> Vec<Failure> {
    let source = &*job.topics.source.name;
    let ranges = &state.checkpoint.ranges;
    let mut failures = Vec::new();

    let mut overtaken = Vec::new();
    for (partition, range) in ranges {
        if range.is_overtaken {
            overtaken.push(format!("{source}-{partition}"));
        }
    }
    if !overtaken.is_empty() {
        let message = format!(
            "the copy is incomplete: records of {} were deleted before they were read",
            overtaken.join(", ")
        );
        failures.push(Failure::local(Exit::Failed, "RECORDS_DELETED", source, message));
    }

    let undecided = job.undecided.lock().unwrap_or_else(PoisonError::into_inner);
    failures.extend(undecided_failures(source, &undecided));
    if undecided.count == 0 && ranges.values().any(|range| range.has_undecided) {
        let message = "the copy is incomplete: an earlier run left out records that the conditions cannot be applied to";
        failures.push(Failure::local(Exit::Failed, "UNDECIDED_RECORDS", source, message));
    }

    if let Some(Err(failure)) = state.outcome.clone() {
        failures.push(if is_transient(&failure) { failure.hint(CONTINUE) } else { failure });
    }
    failures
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
