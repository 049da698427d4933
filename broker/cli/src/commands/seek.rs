//! `alluvium group seek`: resets the committed offsets of a group.
//!
//! `plan` works out the new offsets, from the flags, a `file` or the group's `history`. If the group has members, `live`
//! pauses the partitions, and waits for their *release*: until the members have given them up. `commit` then stores
//! the offsets.

mod commit;
pub(crate) mod file;
mod history;
mod live;
mod plan;
pub(crate) mod selection;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    time::Duration,
};

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    confirmation::Consent,
    error::CommandError,
    notice::note,
    output::{Column, Report, count_of},
    signals::interruptible,
};
use alluvium_client::{
    Client, TopicPartition,
    connection::kafka_failure,
    failure::{Exit, Failure},
};
use alluvium_formats::{offset_spec::SeekTarget, time::UTC_ASSUMED};
use clap::Args;
use serde_json::json;
use tokio::time::Instant;

use self::{
    commit::{Codes, commit_offsets},
    history::Moment,
    live::{Approach, PausedGroup},
    plan::{Destination, Plan, Planner},
    selection::Selection,
};
use crate::commands::{
    group::{described, pause::warn_of_non_members, uncommitted::UncommittedArgs},
    preview,
    produce::positive_duration,
};

type Offsets = BTreeMap<TopicPartition, i64>;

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

/// What remains to be done when a seek has ended, however it ends.
#[derive(Default)]
struct Aftermath {
    paused: Option<PausedGroup>,
    /// The offsets that were committed while the group was paused.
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
    let planner = Planner::new(&client, arguments, destination, selection).await?;

    // Running members go on committing, so their group is planned again after the release.
    let first_plan = planner.plan().await?;
    match &approach {
        // Without `--live`, the existing pauses must cover every partition that moves.
        Approach::AlreadyPaused(_, status) if live::first_running(status, &first_plan.new).is_some() => {
            return Err(live::has_members(group, &described.members).into());
        }
        Approach::Live(_) if described.members.is_empty() => warn_of_non_members(group),
        Approach::Live(_) => planner.check_uncommitted(&first_plan).await?,
        _ => {}
    }
    if !accept_skips(context, &arguments.consent, group, &first_plan.committed, &first_plan.new).await? {
        return seek_report(group, &first_plan, &Codes::new()).print(&context.terminal);
    }

    let paused = match approach {
        Approach::Direct => {
            let codes = commit_offsets(&client, group, &first_plan.new).await?;
            live::remind_of_pause(context, group, &first_plan.new).await;
            return seek_report(group, &first_plan, &codes).print(&context.terminal);
        }
        Approach::AlreadyPaused(pauses, _) => aftermath.paused.insert(PausedGroup::new(pauses)),
        Approach::Live(pauses) => {
            let paused = aftermath.paused.insert(PausedGroup::new(pauses));
            paused.pause(planner.scopes(&first_plan).await?, arguments.max_wait).await?;
            paused
        }
    };

    let deadline = Instant::now() + arguments.max_wait;
    let status = paused.wait_for_release(&first_plan.new, deadline).await?;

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

/// Shows what a group or queue skips by moving from its `current` offsets to `new`. Returns whether to go ahead.
pub(crate) async fn accept_skips(
    context: &Context,
    consent: &Consent,
    group: &str,
    current: &Offsets,
    new: &Offsets,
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

    // Shown only if the broker cannot count the skipped records itself.
    let suspected = vec![format!("group '{group}': skips up to {}.", count_of(skipped, "record"))];
    let question = match forward.len() {
        1 => "Skip them?".to_owned(),
        partitions => format!("Skip records in {partitions} partitions? --partitions would select some."),
    };
    preview::accept(context, consent, &preview::seeks(group, &forward), suspected, &question).await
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
            let what = format!("{item} of group '{group}' was not moved");
            report.fail(kafka_failure(code, &item, &what, None));
            continue;
        }

        let current = committed.get(partition);
        report.row(json!({
            "topic": &*partition.topic,
            "partition": partition.partition,
            "now": current,
            "then": new_offset,
            "replayed": current.map(|current| (current - new_offset).max(0)),
            "skipped": current.map(|current| (new_offset - current).max(0)),
        }));
    }
    report
}
