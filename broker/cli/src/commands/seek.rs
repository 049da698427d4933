//! `alluvium group seek`: resets the committed offsets of a group.

pub(crate) mod file;
mod history;
mod live;
pub(crate) mod selection;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use alluvium_client::{
    Client, TopicPartition,
    connection::{is_retriable, kafka_failure},
    failure::{Exit, Failure},
    group_member::commit_topics,
};
use alluvium_formats::{
    offset_spec::{Bound, SeekTarget, timestamp_hint},
    time::UTC_ASSUMED,
};
use alluvium_protocol::{
    ErrorCode, Str,
    messages::{offset_commit::OffsetCommitRequest, relay_http::RelayHttpRequest},
};
use clap::Args;
use consumer_groups::{SEEK_GENERATION, pause::Scope};
use serde_json::json;
use tokio::time::Instant;

use self::{
    history::Moment,
    live::{Approach, PausedGroup},
    selection::Selection,
};
use crate::{
    Context,
    commands::{
        group::{
            described, known,
            pause::warn_of_non_members,
            uncommitted::{Place, Uncommitted, UncommittedArgs},
        },
        preview::{self, Change},
        produce::positive_duration,
        topic::resolve_topics,
    },
    interruptible,
    terminal::{
        confirmation::Consent,
        error::CommandError,
        notice::{note, warn},
        output::{Column, Report, count_of},
    },
};

type Offsets = BTreeMap<TopicPartition, i64>;
/// The error code of each partition in a commit.
type Codes = BTreeMap<TopicPartition, i16>;

#[derive(Args)]
#[command(group(clap::ArgGroup::new("target").required(true).args(["to", "to_group", "to_file", "to_committed", "undo"])))]
pub(crate) struct SeekArgs {
    /// The group
    #[arg(value_name = "GROUP")]
    group: String,
    /// start, end, an offset, @TIME (@2026-11-21T09:00Z, @-2h), or +N and -N relative to the committed offset
    #[arg(long, value_name = "PLACE", allow_hyphen_values = true)]
    to: Option<String>,
    /// Copy the committed offsets of another group
    #[arg(long, value_name = "GROUP")]
    to_group: Option<String>,
    /// Read offsets from a file, or - for standard input: TOPIC PARTITION OFFSET lines, separated by spaces or commas, or the output of
    /// `group lag`
    #[arg(long, value_name = "FILE")]
    to_file: Option<PathBuf>,
    /// Return to the offsets that the group had committed at this time (@-40m, @2026-11-21T09:00Z)
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    to_committed: Option<String>,
    /// Take back the group's last seek; a second --undo takes back the first
    #[arg(long)]
    undo: bool,
    /// Only these topics; orders:0,2 names partitions [default: those with a committed offset]
    #[arg(long, value_name = "TOPIC", value_delimiter = ',')]
    topics: Vec<String>,
    /// Only these partitions [default: all]
    #[arg(short, long, value_name = "N,..", value_delimiter = ',')]
    partitions: Vec<i32>,
    /// Leave a partition alone unless the target is before its committed offset, so that nothing is skipped
    #[arg(long)]
    back_only: bool,
    /// Seek while the consumers run: pause the partitions, move them, and resume them
    #[arg(long)]
    live: bool,
    /// How long to wait for the members to give up paused partitions; after that, nothing is moved
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = positive_duration)]
    max_wait: Duration,
    #[command(flatten)]
    uncommitted: UncommittedArgs,
    #[command(flatten)]
    consent: Consent,
}

/// The source of the new offsets: `--to`, `--to-group`, or a list from a file or from the group's history.
enum Destination<'a> {
    Place(SeekTarget),
    Group(&'a str),
    Offsets(BTreeMap<TopicPartition, i64>),
}

/// A destination that needs no further lookup, but for the group's own offsets.
enum Target {
    Place(SeekTarget),
    Offsets(Offsets),
}

impl Destination<'_> {
    async fn within_logs(self, client: &Client) -> Result<Target, Failure> {
        Ok(match self {
            Self::Place(place) => Target::Place(place),
            Self::Group(other) => {
                Target::Offsets(clamped(client, known(client, other).await?.committed).await?)
            }
            Self::Offsets(offsets) => Target::Offsets(clamped(client, offsets).await?),
        })
    }
}

impl SeekArgs {
    async fn destination(
        &self,
        context: &Context,
        selection: &Selection,
    ) -> Result<Destination<'_>, Failure> {
        let now_ms = context.clock.now_ms();
        if let Some(time) = &self.to_committed {
            let moment = Moment::parse(time, now_ms)?;
            return history::offsets(context, &self.group, moment, selection).await.map(Destination::Offsets);
        }
        if self.undo {
            let moment = Moment::BeforeSeek;
            return history::offsets(context, &self.group, moment, selection).await.map(Destination::Offsets);
        }
        if let Some(path) = &self.to_file {
            return file::read_offsets(path, &self.group).map(Destination::Offsets);
        }
        if let Some(other) = &self.to_group {
            return Ok(Destination::Group(other));
        }
        let text = self.to.as_deref().unwrap_or_default();
        let (target, utc_assumed) = SeekTarget::parse(text, now_ms).map_err(|reason| {
            Failure::usage("--to", format!("--to {text}: {reason}"))
                .hint("start, end, 42, +10, -10, @2026-11-21T09:00Z or @-2h")
        })?;
        if utc_assumed {
            note(format!("--to {text}: {UTC_ASSUMED}"));
        }
        Ok(Destination::Place(target))
    }
}

/// The offsets that a group has, and those to which it would go.
struct Plan {
    committed: Offsets,
    new: Offsets,
}

/// What remains to be done when a seek has ended, however it ends.
#[derive(Default)]
struct Aftermath {
    paused: Option<PausedGroup>,
    moved: Offsets,
}

pub(crate) async fn run(context: &Context, arguments: &SeekArgs) -> Result<Exit, CommandError> {
    let mut aftermath = Aftermath::default();
    let result = interruptible(seek(context, arguments, &mut aftermath)).await;
    if let Some(paused) = &aftermath.paused {
        paused.resume(&aftermath.moved).await;
    }
    result
}

async fn seek(
    context: &Context,
    arguments: &SeekArgs,
    aftermath: &mut Aftermath,
) -> Result<Exit, CommandError> {
    let group = arguments.group.as_str();
    let selection = Selection::parse(&arguments.topics, &arguments.partitions)?;
    let destination = arguments.destination(context, &selection).await?;
    let client = Client::connect(&context.settings).await?;
    if arguments.live {
        client.outlast_failovers();
    }

    let described = described(&client, group).await?;
    let approach = Approach::choose(context, arguments, &described).await?;
    let target = destination.within_logs(&client).await?;
    let planner = Planner { client: &client, arguments, target, selection };

    let preview = planner.plan().await?;
    match &approach {
        Approach::AlreadyPaused(_, status) if live::first_running(status, &preview.new).is_some() => {
            return Err(live::has_members(group, &described.members).into());
        }
        Approach::Live(_) if described.members.is_empty() => warn_of_non_members(group),
        Approach::Live(_) => planner.check_uncommitted(&preview).await?,
        _ => {}
    }
    if !accept_skips(context, &arguments.consent, group, &preview.committed, &preview.new).await? {
        return seek_report(group, &preview, &Codes::new()).print(&context.terminal);
    }

    let paused = match approach {
        Approach::Direct => {
            let codes = commit_offsets(&client, group, &preview.new).await?;
            live::remind_of_pause(context, group, &preview.new).await;
            return seek_report(group, &preview, &codes).print(&context.terminal);
        }
        Approach::AlreadyPaused(pauses, _) => aftermath.paused.insert(PausedGroup::new(pauses)),
        Approach::Live(pauses) => {
            let paused = aftermath.paused.insert(PausedGroup::new(pauses));
            paused.pause(planner.scopes(&preview).await?, arguments.max_wait).await?;
            paused
        }
    };
    let deadline = Instant::now() + arguments.max_wait;
    let status = paused.wait_for_release(&preview.new, deadline).await?;

    // The members have read on, and made their last commits. Those may include a first one in some partition.
    let mut plan = planner.plan().await?;
    plan.new.retain(|partition, _| live::covers(&status, partition));
    if plan.new.iter().all(|(partition, offset)| plan.committed.get(partition) == Some(offset)) {
        note("the group is already there, so nothing is replayed or skipped");
    }

    let codes = live::commit(&client, group, &plan.new, deadline).await?;
    if codes.values().all(|code| *code == 0) {
        aftermath.moved = plan.new.clone();
    }
    seek_report(group, &plan, &codes).print(&context.terminal)
}

/// Works out where a seek goes from the offsets that the group has at the moment.
struct Planner<'a> {
    client: &'a Client,
    arguments: &'a SeekArgs,
    target: Target,
    selection: Selection,
}

impl Planner<'_> {
    async fn plan(&self) -> Result<Plan, Failure> {
        let group = self.arguments.group.as_str();
        let committed = self.client.committed(group).await?;
        let mut new = match &self.target {
            Target::Offsets(offsets) => offsets.clone(),
            Target::Place(place) => {
                offsets_at(self.client, *place, &committed, &self.selection.patterns()).await?
            }
        };
        self.selection.apply(&mut new)?;

        if self.arguments.back_only {
            new.retain(|partition, _| committed.contains_key(partition));
            for (partition, offset) in &mut new {
                *offset = committed[partition].min(*offset);
            }
        }

        if new.is_empty() {
            let message = format!("group '{group}' has no committed offsets to move");
            return Err(Failure::local(Exit::NotFound, "NOTHING_COMMITTED", group, message)
                .hint("specify topics: --topics TOPIC,.."));
        }
        Ok(Plan { committed, new })
    }

    /// Says what a live seek does in the partitions without a committed offset, also in those that it does not move.
    async fn check_uncommitted(&self, plan: &Plan) -> Result<(), Failure> {
        let SeekArgs { group, uncommitted: UncommittedArgs { place }, consent, .. } = self.arguments;
        if place.is_none() && !consent.is_dry_run() {
            // The broker first waits for a commit.
            return Ok(());
        }

        let uncommitted = Uncommitted::find(self.client, group).await?;
        let is_distance = matches!(self.target, Target::Place(SeekTarget::Shift(_)));
        if is_distance
            && *place == Some(Place::End)
            && let Some(partition) = plan.new.keys().find(|partition| uncommitted.contains(partition))
        {
            let message = format!("group '{group}' has no committed offset in {partition} to count from");
            return Err(Failure::usage("--to", message).hint("name the offset, as in --to 42"));
        }
        uncommitted.warn(group, *place);
        Ok(())
    }

    /// What a live seek must pause.
    async fn scopes(&self, plan: &Plan) -> Result<Vec<Scope>, Failure> {
        if matches!(self.target, Target::Place(_)) && self.selection.is_everything() {
            return Ok(vec![Scope::All]);
        }
        live::scopes_of(self.client, &plan.new).await
    }
}

/// Shows what a group or queue skips by moving from its `current` offsets to `new`. Returns whether to go ahead.
pub(crate) async fn accept_skips(
    context: &Context,
    consent: &Consent,
    group: &str,
    current: &BTreeMap<TopicPartition, i64>,
    new: &BTreeMap<TopicPartition, i64>,
) -> Result<bool, Failure> {
    let known_topics: BTreeSet<&str> = current.keys().map(|partition| &*partition.topic).collect();
    let mut forward = BTreeMap::new();
    let mut skipped = 0;
    for (partition, offset) in new {
        // A group that has an offset in some partitions of a topic has read nothing of the others.
        let from = current.get(partition).copied().unwrap_or(0);
        if known_topics.contains(&*partition.topic) && from < *offset {
            forward.insert(partition.clone(), *offset);
            skipped += offset.abs_diff(from) as usize;
        }
    }
    if forward.is_empty() {
        return Ok(!consent.is_dry_run());
    }

    let suspected = vec![format!("group '{group}': skips up to {}.", count_of(skipped, "record"))];
    let question = match forward.len() {
        1 => "Skip them?".to_owned(),
        partitions => format!("Skip records in {partitions} partitions? --partitions would select some."),
    };
    preview::accept(context, consent, &Change::seeks(group, &forward), suspected, &question).await
}

/// Clamps each offset to its partition's range, with a warning.
///
/// Fails if a partition does not exist.
async fn clamped(
    client: &Client,
    mut offsets: BTreeMap<TopicPartition, i64>,
) -> Result<BTreeMap<TopicPartition, i64>, Failure> {
    let partitions: Vec<_> = offsets.keys().cloned().collect();
    for (partition, (start, end)) in client.watermarks(&partitions).await? {
        if let Some(offset) = offsets.get_mut(&partition) {
            let clamped = (*offset).clamp(start, end);
            if clamped != *offset {
                warn(format!("{partition} has the offsets {start} to {end}, so {offset} becomes {clamped}"));
            }
            *offset = clamped;
        }
    }
    Ok(offsets)
}

/// Resolves `target` in each partition of `topics`, or in each partition with a committed offset if `topics` is empty.
async fn offsets_at(
    client: &Client,
    target: SeekTarget,
    committed: &BTreeMap<TopicPartition, i64>,
    topics: &[String],
) -> Result<BTreeMap<TopicPartition, i64>, Failure> {
    let partitions = match topics {
        [] => committed.keys().cloned().collect(),
        topics => {
            let (names, missing) = resolve_topics(client, topics).await?;
            if let Some(failure) = missing.into_iter().next() {
                return Err(failure);
            }
            client.partitions(&names).await?
        }
    };
    let watermarks = client.watermarks(&partitions).await?;
    if let SeekTarget::Bound(Bound::Offset(offset)) = target
        && watermarks.values().all(|(_, end)| offset > *end)
        && let Some(time) = timestamp_hint(offset)
    {
        let message = format!("--to {offset} is an offset, and no partition has reached it");
        return Err(Failure::usage("--to", message).hint(format!("--to {time}")));
    }
    let each = |offset: &dyn Fn(&TopicPartition, i64) -> i64| {
        watermarks
            .iter()
            .map(|(partition, (start, end))| {
                (partition.clone(), offset(partition, *start).clamp(*start, *end))
            })
            .collect()
    };
    match target {
        SeekTarget::Shift(by) => Ok(each(&|partition, start| {
            committed.get(partition).copied().unwrap_or(start).saturating_add(by)
        })),
        SeekTarget::Bound(Bound::Offset(offset)) => Ok(each(&|_, _| offset)),
        SeekTarget::Bound(bound) => client.resolve(bound, &watermarks).await,
    }
}

fn seek_report(group: &str, Plan { committed, new }: &Plan, codes: &Codes) -> Report {
    let mut report = Report::new(
        "group seek",
        &[
            Column::left("TOPIC", "topic"),
            Column::right("PARTITION", "partition"),
            Column::right("CURRENT", "now").in_csv("now"),
            Column::right("NEW", "then").in_csv("then"),
            Column::right("REPLAYED", "replayed"),
            Column::right("SKIPPED", "skipped"),
        ],
    );
    for (partition, new_offset) in new {
        if let Some(code) = codes.get(partition).copied().filter(|code| *code != 0) {
            let item = partition.to_string();
            report.fail(kafka_failure(
                code,
                &item,
                &format!("{item} of group '{group}' was not moved"),
                None,
            ));
            continue;
        }
        let now = committed.get(partition);
        report.row(json!({
            "topic": &*partition.topic,
            "partition": partition.partition,
            "now": now,
            "then": new_offset,
            "replayed": now.map(|now| (now - new_offset).max(0)),
            "skipped": now.map(|now| (new_offset - now).max(0)),
        }));
    }
    report
}

/// Commits offsets without joining the group, which must be empty or have these partitions paused. Returns each partition's error code.
async fn commit_offsets(
    client: &Client,
    group: &str,
    offsets: &BTreeMap<TopicPartition, i64>,
) -> Result<BTreeMap<TopicPartition, i16>, Failure> {
    // Alluvium would otherwise take the commit for a consumer's if a failover has replaced the connection.
    let is_alluvium = client.any_broker().await?.supports::<RelayHttpRequest>();
    let request = OffsetCommitRequest {
        group_id: Str::from(group),
        generation_id_or_member_epoch: if is_alluvium { SEEK_GENERATION } else { -1 },
        topics: commit_topics(offsets),
        ..Default::default()
    };
    let response = client
        .request_coordinator(group, &request, |response| {
            let codes = response
                .topics
                .iter()
                .flat_map(|topic| &topic.partitions)
                .map(|partition| partition.error_code);
            codes
                .into_iter()
                .find(|code| is_retriable(*code) && *code != ErrorCode::UnknownTopicOrPartition.number())
                .unwrap_or(0)
        })
        .await?;
    let mut codes = BTreeMap::new();
    for topic in response.topics {
        let name: Arc<str> = (&*topic.name).into();
        for partition in topic.partitions {
            let key = TopicPartition { topic: Arc::clone(&name), partition: partition.partition_index };
            codes.insert(key, partition.error_code);
        }
    }
    Ok(codes)
}
