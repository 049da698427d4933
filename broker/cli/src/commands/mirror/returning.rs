//! `alluvium mirror return`: moves topics back to a mirror's source, after this cluster (*here*) has taken them over.
//! `deploy/manual/guides/return-to-kafka.md` is the manual.
//!
//! Both clusters have the same offsets up to the *copy's end*, where the mirror stopped. A return:
//! 1. checks the topics, partitions and groups (`topics`, `checks`, `groups`), shows a preview, and asks;
//! 2. blocks writes to the topics here (`state`);
//! 3. appends the records after the copy's end at the source (`transfer`, `append`);
//! 4. commits the groups' offsets at the source (`groups`, `coordinator`);
//! 5. marks the topics as `returned` (`state`).
//!
//! The command does the copying itself, with credentials that the brokers never get. It keeps no state of its own: the
//! brokers store the block and the producer ID, and the source's log shows how far an earlier run came.
//!
//! Invariants:
//! 1. Nothing is blocked or written unless all selected topics and their groups pass the checks.
//! 2. After the copy's end, the source has a prefix of this cluster's committed records, and at most abort markers besides.
//! 3. A record's sequence number is its index among those records, so the source accepts it once from all runs together.
//! 4. Nothing at the source is changed for a topic that is `returned`.

mod append;
mod checks;
mod coordinator;
mod groups;
mod log;
mod state;
mod topics;
mod transfer;

use std::{collections::BTreeSet, path::PathBuf, sync::Arc, time::Duration};

use alluvium_api::mirrors::Mirror as MirrorStatus;
use alluvium_cli_connection::{
    context::Context,
    settings::{GlobalArgs, Layer, Settings},
};
use alluvium_cli_terminal::{
    confirmation::Consent,
    notice::{note, warn},
    output::{Column, Progress, Report, count_of},
};
use alluvium_client::{
    Client,
    connection::is_retriable,
    failure::{Exit, Failure},
};
use clap::Args;
use futures_util::{StreamExt, stream};
use serde::Serialize;
use serde_json::json;

use self::{
    groups::Move,
    state::{State, Topic},
    transfer::Transfer,
};
use super::{
    Mirror, Selection,
    settings::{Values, addresses},
    unhealthy,
};

/// How many partitions or groups are handled at a time. This bounds the memory, and the bytes in flight.
const CONCURRENCY: usize = 16;
/// How long an error that may pass is retried without any progress.
const RETRY_TIME: Duration = Duration::from_secs(60);
/// The source may be far away, and a request may wait behind those of other partitions.
const MIN_SOURCE_TIMEOUT_MS: u64 = 30_000;

const COLUMNS: [Column; 7] = [
    Column::left("TOPIC", "topic"),
    Column::right("PARTITIONS", "partitions"),
    Column::right("RECORDS", "records"),
    Column::right("BYTES", "bytes"),
    Column::right("ALREADY-THERE", "already_there").in_csv("already_there"),
    Column::right("GROUPS", "groups"),
    Column::left("RESULT", "result"),
];

#[derive(Args)]
pub(crate) struct ReturnArgs {
    #[command(flatten)]
    selection: Selection,
    /// A client.properties for a user who may write the source's topics and commit its groups' offsets
    #[arg(long, value_name = "PROPERTIES")]
    source_config: Option<PathBuf>,
    /// The source's bootstrap brokers, as this machine reaches them [default: those of the mirror]
    #[arg(long, value_name = "HOST:PORT,..", value_parser = addresses)]
    to: Option<String>,
    /// Make the topics writable here again; the source keeps what it has received
    #[arg(long, conflicts_with_all = ["source_config", "to"])]
    cancel: bool,
    #[command(flatten)]
    consent: Consent,
}

/// What all steps share.
struct Job<'a> {
    context: &'a Context,
    mirror: &'a Mirror,
    /// The mirror's settings.
    settings: &'a Values,
    here: Arc<Client>,
    source: Arc<Client>,
}

pub(super) async fn run(context: &Context, arguments: ReturnArgs) -> Result<Report, Failure> {
    let ReturnArgs { selection: Selection { target, topics: names }, source_config, to, cancel, consent } =
        arguments;
    let mirror = Mirror::connect(context, target).await?;
    let mut selected = state::select(&mirror, &names).await?;
    if cancel {
        return state::cancel(&mirror, selected, &consent).await;
    }

    if names.is_empty() {
        for topic in selected.extract_if(.., |topic| topic.state == State::Excluded) {
            warn(format!("topic '{}' is left out: it matches the mirror's topics.exclude", topic.name));
        }
    }

    let mut report = Report::new("mirror return", &COLUMNS);
    let (returned, pending): (Vec<_>, Vec<_>) =
        selected.into_iter().partition(|topic| topic.state == State::Returned);
    for topic in &returned {
        report.row(json!(Row::new(topic, &[], &[], "already returned")));
    }
    if pending.is_empty() {
        note("there is nothing to return");
        return Ok(report);
    }

    let is_blocked = pending.iter().any(|topic| topic.state == State::Returning);
    let status = mirror.status().await?;
    let source = connect_to_source(context, &status, source_config, to).await?;
    let here = Client::connect(&context.settings).await?;
    let job = Job { context, mirror: &mirror, settings: &status.settings, here, source };

    // A `Transfer` plans the records of one partition, and a `Move` the offsets of one group.
    let mut refusals = Vec::new();
    let topics = topics::check(&job, pending, &mut refusals).await?;
    let mut transfers = checks::plan(&job, &topics, &mut refusals).await?;
    let mut moves = groups::plan(&job, &topics, None, &mut refusals).await?;
    for warning in moves.iter().filter_map(Move::warning) {
        warn(warning);
    }

    let mut result = "would be returned";
    let mut failures = Vec::new();
    if !refusals.is_empty() {
        note(
            "nothing was changed; to leave a topic out, name the others, or add it to the mirror's topics.exclude",
        );
        if is_blocked {
            note("an earlier run has blocked writes here, until the return finishes or you add --cancel");
        }
        result = "not returned";
        failures = refusals;
    } else if confirm(&topics, &transfers, &moves, &consent).await? {
        result = "returned";
        match execute(&job, &topics, &mut transfers).await {
            Ok(committed) => moves = committed,
            Err(errors) => {
                note(
                    "repeat the command to continue without duplicates, or add --cancel to write here again",
                );
                result = "unfinished";
                failures = errors;
            }
        }
    }

    for topic in &topics {
        let result = if topic.is_mirrored() { "still mirrored" } else { result };
        report.row(json!(Row::new(topic, &transfers, &moves, result)));
    }
    for failure in failures {
        report.fail(failure);
    }
    Ok(report)
}

/// Connects to the source, and checks its cluster ID.
///
/// The source must not get this cluster's credentials, so no environment variable or profile applies.
async fn connect_to_source(
    context: &Context,
    status: &MirrorStatus,
    file: Option<PathBuf>,
    address: Option<String>,
) -> Result<Arc<Client>, Failure> {
    let protocol = status.settings.get("security.protocol").map_or("PLAINTEXT", String::as_str);
    if file.is_none() && address.is_none() && !protocol.eq_ignore_ascii_case("PLAINTEXT") {
        let message =
            format!("the source uses {protocol}, and the mirror's own credentials stay in the brokers");
        return Err(Failure::usage("--source-config", message)
            .hint("add --source-config FILE, with the settings of a user who may write there"));
    }

    let address = address.or_else(|| status.settings.get("bootstrap.servers").cloned()).unwrap_or_default();
    let address = addresses(&address).map_err(|reason| Failure::usage("--to", reason))?;
    let flags = GlobalArgs {
        brokers: Some(address.clone()),
        timeout: Some(context.settings.timeout_ms.max(MIN_SOURCE_TIMEOUT_MS).to_string()),
        ..Default::default()
    };
    let mut layers = vec![Layer::of_flags(&flags)?];
    let mut warnings = Vec::new();
    if let Some(path) = &file {
        layers.push(Layer::of_toml_or_properties(path, &mut warnings)?);
    }
    let settings = Settings::of(&layers)?;
    for warning in warnings.iter().chain(&settings.warnings) {
        warn(warning);
    }

    let source = Client::connect(&settings).await.map_err(|failure| {
        let message = format!("the source: {}", failure.message);
        failure.with_message(message).hint("check --source-config, or give another address with --to")
    })?;

    let found = source.metadata(Some(&[])).await?.cluster_id.unwrap_or_default();
    let expected = status.source_cluster_id.as_str();
    if *found != *expected {
        let message = format!("{address} belongs to cluster {found}, and the mirror's source is {expected}");
        return Err(unhealthy("OTHER_CLUSTER", &address, message).hint("give the source's address with --to"));
    }
    Ok(source)
}

/// Shows the preview, and returns whether to go ahead.
async fn confirm(
    topics: &[Topic],
    transfers: &[Transfer<'_>],
    moves: &[Move],
    consent: &Consent,
) -> Result<bool, Failure> {
    let mut preview = Vec::new();
    for topic in topics {
        let name = &topic.name;
        if topic.is_mirrored() {
            preview.push(format!("{name}: stays mirrored, so only group offsets return"));
        } else {
            let Row { records, bytes, .. } = Row::new(topic, transfers, moves, "");
            let records = count_of(usize::try_from(records).unwrap_or(0), "record");
            preview.push(format!("{name}: blocks writes here, and appends {records} ({bytes} bytes) there"));
        }
    }

    for planned in moves.iter().filter(|planned| !planned.offsets.is_empty()) {
        let partitions = count_of(planned.offsets.len(), "partition");
        note(format!("group '{}' gets its offsets at the source, in {partitions}", planned.group));
    }
    consent.allows("Write to the source, and return", preview, "topic").await
}

/// Blocks writes, copies the records, commits the offsets and marks the topics. Returns the committed offsets.
async fn execute(
    job: &Job<'_>,
    topics: &[Topic],
    transfers: &mut [Transfer<'_>],
) -> Result<Vec<Move>, Vec<Failure>> {
    let as_list = |failure| vec![failure];
    let blocked: Vec<_> = topics.iter().filter(|topic| !topic.is_mirrored()).collect();
    state::block(job, &blocked, transfers).await.map_err(as_list)?;

    // A leader that was elected before it learned of the block may have accepted more, so the copying repeats until
    // the end offsets here stay the same.
    state::read_ends(job, &blocked, transfers).await.map_err(as_list)?;
    loop {
        copy(transfers).await?;
        let has_new_end = state::read_ends(job, &blocked, transfers).await.map_err(as_list)?;
        if !has_new_end {
            break;
        }
    }

    let mut refusals = Vec::new();
    let mut moves = groups::plan(job, topics, Some(transfers), &mut refusals).await.map_err(as_list)?;
    if !refusals.is_empty() {
        return Err(refusals);
    }
    groups::commit(job, &mut moves).await?;

    state::finish(job.mirror, &blocked).await.map_err(as_list)?;
    Ok(moves)
}

async fn copy(transfers: &mut [Transfer<'_>]) -> Result<(), Vec<Failure>> {
    let progress = Progress::start("{pos} of {len} records appended at the source");
    progress.ends_at(transfers.iter().map(|transfer| transfer.new_records().unsigned_abs()).sum());
    let tally = append::Tally::new(progress);

    let mut copies = Vec::new();
    for transfer in transfers {
        copies.push(append::run(transfer, &tally));
    }
    let failures: Vec<_> = concurrently(copies).await.into_iter().filter_map(Result::err).collect();
    if failures.is_empty() { Ok(()) } else { Err(failures) }
}

/// What a return does for one topic.
#[derive(Serialize)]
struct Row<'a> {
    topic: &'a str,
    partitions: i32,
    /// The records that this run appends, and their size.
    records: i64,
    bytes: i64,
    /// The records that an earlier run has appended.
    already_there: i64,
    groups: usize,
    group_names: BTreeSet<&'a str>,
    result: &'static str,
}

impl<'a> Row<'a> {
    fn new(topic: &'a Topic, transfers: &[Transfer<'_>], moves: &'a [Move], result: &'static str) -> Self {
        let mut group_names = BTreeSet::new();
        for planned in moves {
            if planned.offsets.keys().any(|partition| partition.topic == topic.name) {
                group_names.insert(planned.group.as_str());
            }
        }

        let of_topic = || transfers.iter().filter(|transfer| transfer.partition.topic == topic.name);
        Self {
            topic: &topic.name,
            partitions: topic.partitions,
            records: of_topic().map(Transfer::new_records).sum(),
            bytes: of_topic().map(Transfer::new_bytes).sum(),
            already_there: of_topic().map(|transfer| transfer.found.records).sum(),
            groups: group_names.len(),
            group_names,
            result,
        }
    }
}

/// Runs `CONCURRENCY` futures at a time. The results are in no particular order.
async fn concurrently<F: Future>(futures: Vec<F>) -> Vec<F::Output> {
    stream::iter(futures).buffer_unordered(CONCURRENCY).collect().await
}

/// Whether an election or a restart can resolve the failure.
fn is_transient(failure: &Failure) -> bool {
    failure.exit() == Exit::Unreachable || failure.code.is_some_and(is_retriable)
}
