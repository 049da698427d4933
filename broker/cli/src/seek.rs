//! `alluvium group seek`: resets the committed offsets of a group that has no members.

pub(crate) mod file;
pub(crate) mod selection;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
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
    messages::{describe_groups::DescribedGroupMember, offset_commit::OffsetCommitRequest},
};
use clap::Args;
use serde_json::json;

use self::selection::Selection;
use super::{
    Context,
    group::known,
    notice::{note, warn},
    output::{Column, Report, count_of},
    topic::resolve_topics,
};
use crate::{
    confirmation::Consent,
    error::CommandError,
    preview::{self, Change},
};

#[derive(Args)]
#[command(group(clap::ArgGroup::new("target").required(true).args(["to", "to_group", "to_file"])))]
pub(super) struct SeekArgs {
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
    /// Only these topics; orders:0,2 names partitions [default: those with a committed offset]
    #[arg(long, value_name = "TOPIC", value_delimiter = ',')]
    topics: Vec<String>,
    /// Only these partitions [default: all]
    #[arg(short, long, value_name = "N,..", value_delimiter = ',')]
    partitions: Vec<i32>,
    #[command(flatten)]
    consent: Consent,
}

/// The source of the new offsets: `--to`, `--to-group` or `--to-file`.
enum Destination<'a> {
    Place(SeekTarget),
    Group(&'a str),
    Offsets(BTreeMap<TopicPartition, i64>),
}

impl SeekArgs {
    fn destination(&self, now_ms: i64) -> Result<Destination<'_>, Failure> {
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

pub(super) async fn run(context: &Context, arguments: &SeekArgs) -> Result<Exit, CommandError> {
    let group = arguments.group.as_str();
    let destination = arguments.destination(context.clock.now_ms())?;
    let selection = Selection::parse(&arguments.topics, &arguments.partitions)?;
    let client = Client::connect(&context.settings).await?;
    let members = members(&client, group).await?;
    if !members.is_empty() {
        let who: Vec<String> = members
            .iter()
            .map(|member| format!("{} at {}", member.client_id, member.client_host.trim_start_matches('/')))
            .collect();
        return Err(kafka_failure(
            ErrorCode::NonEmptyGroup.number(),
            group,
            &format!("group '{group}' cannot be moved"),
            None,
        )
        .hint(format!("stop {} first: {}", count_of(who.len(), "member"), who.join(", ")))
        .into());
    }
    let committed = client.committed(group).await?;
    let mut new = match destination {
        Destination::Offsets(offsets) => clamped(&client, offsets).await?,
        Destination::Group(other) => clamped(&client, known(&client, other).await?.committed).await?,
        Destination::Place(target) => offsets_at(&client, target, &committed, &selection.patterns()).await?,
    };
    selection.apply(&mut new)?;
    if new.is_empty() {
        return Err(Failure::local(
            Exit::NotFound,
            "NOTHING_COMMITTED",
            group,
            format!("group '{group}' has no committed offsets to move"),
        )
        .hint("specify topics: --topics TOPIC,..")
        .into());
    }

    let mut codes = BTreeMap::new();
    if accept_skips(context, &arguments.consent, group, &committed, &new).await? {
        codes = commit_offsets(&client, group, &new).await?;
    }
    seek_report(group, &committed, &new, &codes).print(&context.terminal)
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

/// Lists a group's members. A missing group has none and is not an error, because `seek` can create it.
async fn members(client: &Client, group: &str) -> Result<Vec<DescribedGroupMember>, Failure> {
    Ok(super::group::described(client, group).await?.members)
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

fn seek_report(
    group: &str,
    committed: &BTreeMap<TopicPartition, i64>,
    new: &BTreeMap<TopicPartition, i64>,
    codes: &BTreeMap<TopicPartition, i16>,
) -> Report {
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

/// Commits offsets without joining the group, which must be empty. Returns each partition's error code.
async fn commit_offsets(
    client: &Client,
    group: &str,
    offsets: &BTreeMap<TopicPartition, i64>,
) -> Result<BTreeMap<TopicPartition, i16>, Failure> {
    let request = OffsetCommitRequest {
        group_id: Str::from(group),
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
