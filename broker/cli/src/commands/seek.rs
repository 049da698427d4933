//! `alluvium group seek`: resets the committed offsets of a group.
//!
//! The crate `alluvium_seek` has the rules and the steps. This module makes its request from the flags, a `file` or the
//! group's `history`, gets the user's `consent`, and connects it to the `cluster`.

pub(crate) mod cluster;
pub(crate) mod consent;
pub(crate) mod file;
mod history;
pub(crate) mod selection;

use std::{path::PathBuf, time::Duration};

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    confirmation::Consent,
    error::CommandError,
    notice::{note, warn},
    output::{Column, Report},
    signals::interruptible,
};
use alluvium_client::{
    Client, TopicPartition,
    connection::kafka_failure,
    failure::{Exit, Failure},
};
use alluvium_formats::{
    offset_spec::SeekTarget,
    time::{Rfc3339, UTC_ASSUMED},
};
use alluvium_protocol::messages::describe_groups::DescribedGroup;
use alluvium_seek::{Approach, Cluster, Offsets, PauseControl, PausedSeek, Plan, Request, Target, retry};
use clap::Args;
use consumer_groups::{assigned::Kind, pause::Pauses};
use serde_json::json;
use tokio::time::Instant;

use self::{
    cluster::{Codes, KafkaCluster},
    history::Moment,
    selection::Selection,
};
use crate::commands::{
    group::{
        described, known,
        pause::warn_of_non_members,
        uncommitted::{Uncommitted, UncommittedArgs},
    },
    pauses::PauseClient,
    produce::positive_duration,
    topic::resolve_topics,
};

#[derive(Args)]
#[command(group(clap::ArgGroup::new("target").required(true).args(["to", "to_group", "to_file", "to_committed", "undo"])))]
pub(crate) struct SeekArgs {
    /// The group
    #[arg(value_name = "GROUP")]
    group: String,
    /// start, end, an offset, @TIME (@2026-11-21T09:00Z, @-2h), +N to skip the next N records, or -N to replay the last N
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
    /// Take back the group's last seek, after asking; a second --undo takes back the first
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
    /// Create the group if it does not exist, so that it has offsets before its first start
    #[arg(long)]
    create: bool,
    /// Seek while the consumers run: pause the partitions, move them, and resume them
    #[arg(long)]
    live: bool,
    /// How long to wait for the members to give up paused partitions, or for an election; after that, nothing is moved
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = positive_duration)]
    max_wait: Duration,
    #[command(flatten)]
    uncommitted: UncommittedArgs,
    #[command(flatten)]
    consent: Consent,
}

/// What the flags ask for, as far as that is known without a broker.
enum Destination<'a> {
    Place(SeekTarget),
    Group(&'a str),
    File(Offsets),
    History(Moment),
}

impl SeekArgs {
    fn destination(&self, now_ms: i64) -> Result<Destination<'_>, Failure> {
        if let Some(time) = &self.to_committed {
            return Moment::parse(time, now_ms).map(Destination::History);
        }
        if self.undo {
            return Ok(Destination::History(Moment::BeforeSeek));
        }
        if let Some(path) = &self.to_file {
            return file::read_offsets(path, &self.group).map(Destination::File);
        }
        if let Some(other) = &self.to_group {
            return Ok(Destination::Group(other));
        }
        parse_place(self.to.as_deref().unwrap_or_default(), now_ms).map(Destination::Place)
    }

    async fn target(
        &self,
        context: &Context,
        client: &Client,
        destination: &Destination<'_>,
        selection: &Selection,
    ) -> Result<Target, Failure> {
        let mut offsets = match destination {
            Destination::Place(place) => {
                let partitions = selected_partitions(client, &self.group, selection).await?;
                return Ok(Target::Place { place: *place, partitions });
            }
            Destination::Group(other) => known(client, other).await?.committed,
            Destination::File(offsets) => offsets.clone(),
            Destination::History(moment) => {
                history::offsets(context, &self.group, *moment, selection).await?
            }
        };

        selection.apply(&mut offsets)?;
        Ok(if self.undo { Target::Undo(offsets) } else { Target::Offsets(offsets) })
    }

    /// Fails if the group does not exist, because its name is then more likely misspelled than new.
    async fn describe_group(&self, client: &Client) -> Result<DescribedGroup, Failure> {
        let group = self.group.as_str();
        let described = described(client, group).await?;

        // The history proves the name of a group that has been deleted.
        let may_be_new = self.create || self.undo || self.to_committed.is_some();
        if is_unknown(&described) && !may_be_new {
            known(client, group).await.map_err(|failure| {
                if failure.exit() != Exit::NotFound {
                    return failure;
                }
                let lookup = failure.hint.as_deref().unwrap_or("alluvium group list");
                let hint = format!("{lookup}, or --create to give a new group its first offsets");
                failure.with_message(format!("nothing was moved: there is no group '{group}'")).hint(hint)
            })?;
        }
        Ok(described)
    }
}

/// Parses the value of `--to`.
pub(crate) fn parse_place(text: &str, now_ms: i64) -> Result<SeekTarget, Failure> {
    let (place, utc_assumed) = SeekTarget::parse(text, now_ms).map_err(|reason| {
        Failure::usage("--to", format!("--to {text}: {reason}"))
            .hint("start, end, 42, +10, -10, @2026-11-21T09:00Z or @-2h")
    })?;
    if utc_assumed {
        note(format!("--to {text}: {UTC_ASSUMED}"));
    }
    Ok(place)
}

fn is_unknown(described: &DescribedGroup) -> bool {
    &*described.group_state == "Dead"
}

/// `None` selects the partitions in which the group has an offset when it is moved.
async fn selected_partitions(
    client: &Client,
    group: &str,
    selection: &Selection,
) -> Result<Option<Vec<TopicPartition>>, Failure> {
    if selection.is_everything() {
        return Ok(None);
    }

    let patterns = selection.patterns();
    let mut candidates = if patterns.is_empty() {
        client.committed(group).await?
    } else {
        let (names, missing) = resolve_topics(client, &patterns).await?;
        if let Some(failure) = missing.into_iter().next() {
            return Err(failure);
        }
        client.partitions(&names).await?.into_iter().map(|partition| (partition, 0)).collect()
    };
    selection.apply(&mut candidates)?;
    Ok(Some(candidates.into_keys().collect()))
}

/// What remains to be done when a seek has ended, however it ends.
#[derive(Default)]
struct Aftermath {
    paused: Option<(KafkaCluster, PausedSeek<PauseClient>)>,
    /// The offsets that were committed while the group was paused.
    moved: Offsets,
}

pub(crate) async fn run(context: &Context, arguments: &SeekArgs) -> Result<Exit, CommandError> {
    let mut aftermath = Aftermath::default();
    let result = interruptible(seek(context, arguments, &mut aftermath)).await;

    if let Some((cluster, paused)) = &aftermath.paused {
        match paused.resume(cluster).await {
            Ok(()) => remind_of_pause(paused.control(), &aftermath.moved).await,
            Err((failure, until_ms)) => {
                let group = &arguments.group;
                warn(format!(
                    "group '{group}' may stay paused until {}: {}",
                    Rfc3339(until_ms),
                    failure.message
                ));
            }
        }
    }
    result
}

async fn seek(
    context: &Context,
    arguments: &SeekArgs,
    aftermath: &mut Aftermath,
) -> Result<Exit, CommandError> {
    let group = arguments.group.as_str();
    let now_ms = context.clock.now_ms();
    let selection = Selection::parse(&arguments.topics, &arguments.partitions)?;
    let destination = arguments.destination(now_ms)?;

    let connected = Client::connect(&context.settings).await?;
    let cluster = KafkaCluster::discover(connected, group, Kind::Consumer, arguments.max_wait).await?;
    let client = &*cluster.client;
    let place = arguments.uncommitted.place;
    let control = PauseClient::connect(context, group).await.map(|control| control.with_uncommitted(place));

    let deadline = Instant::now() + arguments.max_wait;
    let described = retry(&cluster, deadline, || arguments.describe_group(client)).await?;
    let target =
        retry(&cluster, deadline, || arguments.target(context, client, &destination, &selection)).await?;
    let request =
        Request { target, back_only: arguments.back_only, uncommitted: place.map(Into::into), now_ms };
    let shown = retry(&cluster, deadline, || request.plan(&cluster)).await?;

    let approach = choose_approach(&cluster, arguments, &described, &control, &shown).await?;
    if !consent::accept(context, &arguments.consent, group, &request, &shown).await? {
        return seek_report(context, group, &shown, &Codes::new()).print(&context.terminal);
    }

    if approach == Approach::Direct {
        let offsets = shown.offsets();
        let codes = retry(&cluster, Instant::now() + arguments.max_wait, || cluster.commit(&offsets)).await?;
        if let Ok(control) = &control {
            remind_of_pause(control, &offsets).await;
        }
        return seek_report(context, group, &shown, &codes).print(&context.terminal);
    }

    let (_, paused) =
        aftermath.paused.insert((cluster.clone(), PausedSeek::new(control?, arguments.max_wait)));
    if approach == Approach::Live {
        paused.pause(&cluster, &request, &shown).await?;
    }

    let (plan, codes) = paused.commit(&cluster, &request, &shown, Some(&shown.jumps)).await?;
    if plan.jumps.iter().all(|jump| jump.from == Some(jump.to)) {
        note("the group is already there, so nothing is replayed or skipped");
    }
    if codes.values().all(|code| *code == 0) {
        aftermath.moved = plan.offsets();
    }
    seek_report(context, group, &plan, &codes).print(&context.terminal)
}

/// Also warns of what a live seek cannot control. `control` is an error with Kafka, which has no pauses.
async fn choose_approach(
    cluster: &KafkaCluster,
    arguments: &SeekArgs,
    described: &DescribedGroup,
    control: &Result<PauseClient, Failure>,
    plan: &Plan,
) -> Result<Approach, Failure> {
    let group = arguments.group.as_str();
    let deadline = Instant::now() + arguments.max_wait;
    let mut members = Vec::new();
    for member in &described.members {
        members.push(format!("{} at {}", member.client_id, member.client_host.trim_start_matches('/')));
    }

    let is_live = arguments.live && !is_unknown(described);
    let active = match control {
        Err(failure) if is_live => return Err(failure.clone()),
        Ok(control) if !is_live && !members.is_empty() => {
            retry(cluster, deadline, || control.status()).await?.pauses
        }
        _ => Pauses::default(),
    };

    // Without `--uncommitted`, the broker waits a moment for missing commits, and rejects the pause if they do not come.
    let place = arguments.uncommitted.place;
    if is_live && members.is_empty() {
        warn_of_non_members(group);
    } else if is_live && (place.is_some() || arguments.consent.is_dry_run()) {
        retry(cluster, deadline, || Uncommitted::find(&cluster.client, group)).await?.warn(group, place);
    }
    Approach::choose(is_live, members, &active, plan).map_err(|refusal| cluster.error(refusal))
}

/// Notes that moved partitions stay paused. A group's consumers may also have been stopped during a pause.
async fn remind_of_pause(control: &PauseClient, moved: &Offsets) {
    if !moved.is_empty()
        && let Ok(status) = control.status().await
        && moved.keys().any(|partition| status.pauses.names(&partition.topic, partition.partition))
    {
        note(format!("the group stays paused until 'alluvium group resume {}'", control.group));
    }
}

fn seek_report(context: &Context, group: &str, plan: &Plan, codes: &Codes) -> Report {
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

    for jump in &plan.jumps {
        let partition = TopicPartition { topic: jump.topic.as_str().into(), partition: jump.partition };
        if let Some(code) = codes.get(&partition).copied().filter(|code| *code != 0) {
            let item = partition.to_string();
            let what = format!("{item} of group '{group}' was not moved");
            report.fail(kafka_failure(code, &item, &what, None));
            continue;
        }

        let mut row = json!({
            "topic": jump.topic,
            "partition": jump.partition,
            "now": jump.from,
            "then": jump.to,
            "replayed": jump.replayed,
            "skipped": jump.skipped,
        });
        if jump.upper_bound {
            row["upper_bound"] = json!(true);
        }
        if jump.upper_bound && context.terminal.is_table() {
            let field = if jump.replayed > Some(0) { "replayed" } else { "skipped" };
            row[field] = json!(format!("up to {}", row[field]));
        }
        report.row(row);
    }
    report
}
