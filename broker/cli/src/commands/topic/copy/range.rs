//! Decides which offsets a run of `topic copy` copies: a new range, the rest of an interrupted one, or what follows a finished
//! one.
//!
//! The result is a `Checkpoint`, which is also what a run stores as its progress. It has a range for each source partition,
//! and a `Plan` with the choices that all runs of the same copy must share. `job.spec` is the parsed `--offset`.

use std::collections::BTreeMap;

use alluvium_cli_records::selection::stop_of;
use alluvium_cli_terminal::notice::{note, warn};
use alluvium_client::failure::Failure;
use alluvium_formats::{offset_spec::Bound, time::Rfc3339};
use alluvium_protocol::ErrorCode;

use super::{
    Job,
    checkpoint::{Checkpoint, Plan, Range},
    partitioner, schemas,
    topics::Topics,
};
use crate::commands::topic::position::{Watermarks, check_reached};

/// The checkpoint that this run starts from. `stored` is the last one of the earlier runs.
pub(super) async fn plan(job: &Job<'_>, stored: Option<Checkpoint>) -> Result<Checkpoint, Failure> {
    let Some(stored) = stored else { return begin(job).await };
    if job.arguments.partitioner.is_some() && job.arguments.partitioner != stored.plan.partitioner {
        let way = match stored.plan.partitioner {
            Some(partitioner) => format!("partitions with {partitioner}"),
            None => "keeps the partition numbers".to_owned(),
        };
        let message = format!("this copy has begun and {way}, so --partitioner would split its keys");
        let hint = "leave out --partitioner to continue, or delete and create the target to start again";
        return Err(Failure::usage("--partitioner", message).hint(hint));
    }

    if stored.is_done() { extend(job, &stored).await } else { Ok(stored) }
}

/// The log start and end offsets of the partitions to copy.
async fn watermarks(job: &Job<'_>) -> Result<Watermarks, Failure> {
    let source = &job.topics.source;
    let chosen = &job.arguments.selection.partitions;
    if let Some(missing) = chosen.iter().find(|index| **index >= source.partition_count) {
        let last = source.partition_count - 1;
        let message = format!("topic '{}' has partitions 0 to {last}, not {missing}", source.name);
        return Err(Failure::kafka(ErrorCode::UnknownTopicOrPartition.number(), &*source.name, message));
    }

    let indexes = (0..source.partition_count).filter(|index| chosen.is_empty() || chosen.contains(index));
    let partitions: Vec<_> = indexes.map(|index| source.partition(index)).collect();
    source.client.watermarks(&partitions).await
}

/// The checkpoint of a new copy.
async fn begin(job: &Job<'_>) -> Result<Checkpoint, Failure> {
    let Topics { source, target, .. } = &job.topics;
    let client = &source.client;
    let watermarks = watermarks(job).await?;
    check_reached("--offset", job.spec.from, &watermarks)?;
    let starts = client.resolve(job.spec.from, &watermarks).await?;
    let ends = client.resolve(stop_of(&job.spec), &watermarks).await?;

    let mut ranges = BTreeMap::new();
    for (partition, &(log_start, log_end)) in &watermarks {
        let range = Range::new(starts[partition].max(log_start), ends[partition].min(log_end));
        ranges.insert(partition.partition, range);
    }

    let started_ms = job.context.clock.now_ms();

    // Within `ranges`, only records with timestamps in `from_ms..to_ms` are copied. `times` returns these limits only
    // for a range that ends at a time.
    let (mut from_ms, to_ms) = job.spec.times();
    if let Bound::Time(time) = job.spec.from
        && time > started_ms
    {
        // A start in the future needs the limit too. Its offset is usually just the end of the log, so a later run
        // would otherwise copy the records that arrive before that time.
        from_ms = Some(time);
    }

    let mut plan = Plan {
        started_ms,
        source_partitions: source.partition_count,
        target_partitions: target.partition_count,
        partitioner: job.arguments.partitioner,
        from_ms,
        to_ms,
    };
    if source.partition_count != target.partition_count {
        plan.partitioner = Some(partitioner::choose(job, partitioner::COUNTS_DIFFER).await?);
    } else if source.partition_count > 1 && schemas::may_change_keys(job).await? {
        plan.partitioner = Some(partitioner::choose(job, partitioner::KEYS_CHANGE).await?);
    }
    Ok(Checkpoint { plan, ranges, intents: BTreeMap::new() })
}

/// What the range has gained since a finished copy. It begins where that ended, so that no gap is left.
async fn extend(job: &Job<'_>, finished: &Checkpoint) -> Result<Checkpoint, Failure> {
    let Topics { source, target, .. } = &job.topics;
    let client = &source.client;
    let watermarks = watermarks(job).await?;
    let ends = client.resolve(stop_of(&job.spec), &watermarks).await?;

    // A partition that the finished copy lacks has been added since, so all its records are new. It is copied from
    // offset 0, unless `--offset` starts at an exact offset, which applies to every partition.
    let added_partition_start = if let Bound::Offset(offset) = job.spec.from { offset } else { 0 };
    let mut ranges = BTreeMap::new();
    for (partition, &(_, log_end)) in &watermarks {
        let copied = finished.ranges.get(&partition.partition);
        let start = copied.map_or(added_partition_start, |copied| copied.end);
        let mut range = Range::new(start, ends[partition].min(log_end));
        // No later run reads the records that an earlier one has left out.
        range.has_undecided = copied.is_some_and(|copied| copied.has_undecided);
        range.is_overtaken = copied.is_some_and(|copied| copied.is_overtaken);
        ranges.insert(partition.partition, range);
    }

    // An added partition keeps its number only if the target has grown alike.
    let mut plan = Plan { source_partitions: source.partition_count, ..finished.plan };
    if plan.partitioner.is_none() && ranges.len() > finished.ranges.len() {
        if source.partition_count == target.partition_count {
            plan.target_partitions = target.partition_count;
        } else {
            plan.partitioner = Some(partitioner::choose(job, partitioner::COUNTS_DIFFER).await?);
        }
    }
    Ok(Checkpoint { plan, ranges, intents: BTreeMap::new() })
}

/// Tells the user if this run continues an earlier one, or otherwise copies less than its arguments suggest.
pub(super) fn explain(job: &Job<'_>, stored: Option<&Checkpoint>, planned: &Checkpoint) {
    let Some(stored) = stored else { return explain_new(job, planned) };

    let began = Rfc3339(stored.plan.started_ms);
    if stored.is_done() {
        note(format!(
            "this copy was made at {began}, so only what its range has gained since is copied; to copy its records \
             again, alluvium group delete {}{}",
            job.name, job.clusters.target_flag
        ));
    } else {
        note(format!("continuing the copy that began at {began}, with the range that it had then"));
    }

    let Topics { source, target, .. } = &job.topics;
    if planned.plan.source_partitions != source.partition_count
        && job.arguments.selection.partitions.is_empty()
    {
        note(format!("'{}' has gained partitions; to copy them, repeat the command afterwards", source.name));
    }
    if planned.plan.target_partitions != target.partition_count {
        warn(format!(
            "'{}' has gained partitions; the copy does not use them, so that each key stays in one partition",
            target.name
        ));
    }
}

fn explain_new(job: &Job<'_>, planned: &Checkpoint) {
    let source = &job.topics.source;
    if let Bound::Offset(offset) = job.spec.from
        && let Some((partition, range)) = planned.ranges.iter().find(|(_, range)| range.start > offset)
    {
        let start = range.start;
        note(format!(
            "{}-{partition} begins at offset {start}: earlier records have been deleted",
            source.name
        ));
    }
}
