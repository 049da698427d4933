//! Decides which offsets a run copies: a new range, the rest of an interrupted one, or what follows a finished one.

use std::collections::BTreeMap;

use alluvium_client::failure::{Exit, Failure};
use alluvium_formats::{
    offset_spec::{Bound, OffsetSpec},
    time::{Rfc3339, UTC_ASSUMED},
};
use alluvium_protocol::ErrorCode;

use super::{
    Job,
    checkpoint::{Checkpoint, Plan, Range},
};
use crate::{
    notice::{note, warn},
    topic::check_reached,
};

pub(super) fn parse(offset: Option<&str>, now_ms: i64) -> Result<OffsetSpec, Failure> {
    let text = offset.unwrap_or("start");
    let (spec, utc_assumed) = OffsetSpec::parse(text, now_ms).map_err(|reason| {
        Failure::usage("--offset", format!("--offset {text}: {reason}"))
            .hint("10, 10:20, -5, @-2h, @2026-02-14:1h or @-48h:-24h")
    })?;

    if utc_assumed {
        note(format!("--offset {text}: {UTC_ASSUMED}"));
    }
    Ok(spec)
}

pub(super) async fn plan(job: &Job<'_>, stored: Option<Checkpoint>) -> Result<Checkpoint, Failure> {
    let Some(mut stored) = stored else { return resolve(job).await };
    if !stored.is_done() {
        return Ok(stored);
    }

    if !is_open_ended(job) {
        // The run that finished the copy has reported this.
        for range in stored.ranges.values_mut() {
            range.is_overtaken = false;
        }
        return Ok(stored);
    }
    extend(job, &stored).await
}

fn is_open_ended(job: &Job<'_>) -> bool {
    matches!(job.spec.to, None | Some(Bound::End))
}

/// The range that the command names now.
async fn resolve(job: &Job<'_>) -> Result<Checkpoint, Failure> {
    let (client, source) = (&job.topics.client, &job.topics.source);
    let chosen = &job.arguments.partitions;
    if let Some(missing) = chosen.iter().find(|index| **index >= source.partition_count) {
        let last = source.partition_count - 1;
        let message = format!("topic '{}' has partitions 0 to {last}, not {missing}", source.name);
        return Err(Failure::kafka(ErrorCode::UnknownTopicOrPartition.number(), &*source.name, message));
    }

    let indexes = (0..source.partition_count).filter(|index| chosen.is_empty() || chosen.contains(index));
    let partitions: Vec<_> = indexes.map(|index| source.partition(index)).collect();
    let watermarks = client.watermarks(&partitions).await?;
    check_reached("--offset", job.spec.from, &watermarks)?;

    // Timestamps may be out of order, so a range that ends at a time is read to the end of the log.
    let (from_ms, to_ms) = job.spec.times();
    let to = if to_ms.is_some() { Bound::End } else { job.spec.to.unwrap_or(Bound::End) };
    let starts = client.resolve(job.spec.from, &watermarks).await?;
    let ends = client.resolve(to, &watermarks).await?;

    let mut ranges = BTreeMap::new();
    for (partition, &(log_start, log_end)) in &watermarks {
        let range = Range::new(starts[partition].max(log_start), ends[partition].min(log_end));
        ranges.insert(partition.partition, range);
    }

    let plan = Plan {
        started_ms: job.context.clock.now_ms(),
        source_partitions: source.partition_count,
        target_partitions: job.topics.target.partition_count,
        from_ms,
        to_ms,
    };
    Ok(Checkpoint { plan, ranges, intents: BTreeMap::new() })
}

/// The part of today's range that lies beyond a finished copy.
async fn extend(job: &Job<'_>, finished: &Checkpoint) -> Result<Checkpoint, Failure> {
    if !has_same_counts(job, &finished.plan) {
        let message = "this copy has finished, and partitions were added since. Newer records of a key would go to \
                       another partition than the copied ones";
        let hint =
            format!("to copy them all the same, start a new copy: -o @{}", Rfc3339(finished.plan.started_ms));
        return Err(Failure::local(Exit::Failed, "PARTITIONS_ADDED", &job.name, message).hint(hint));
    }

    // The other bounds move only if records are deleted, which the copy must then report.
    let start_moves = matches!(job.spec.from, Bound::Time(_) | Bound::BeforeEnd(_) | Bound::End);
    let mut checkpoint = resolve(job).await?;
    for (partition, range) in &mut checkpoint.ranges {
        let Some(copied) = finished.ranges.get(partition) else { continue };
        let start = if start_moves { range.start.max(copied.end) } else { copied.end };
        *range = Range::new(start, range.end);
    }
    Ok(checkpoint)
}

fn has_same_counts(job: &Job<'_>, plan: &Plan) -> bool {
    plan.source_partitions == job.topics.source.partition_count
        && plan.target_partitions == job.topics.target.partition_count
}

/// Tells the user what the command line does not show.
pub(super) fn explain(job: &Job<'_>, stored: Option<&Checkpoint>, planned: &Checkpoint) {
    let Some(stored) = stored else { return explain_new(job, planned) };

    let began = Rfc3339(stored.plan.started_ms);
    if !stored.is_done() {
        note(format!("continuing the copy that began at {began}, with the range that it had then"));
        if !has_same_counts(job, &stored.plan) {
            warn(
                "partitions were added since; the copy does not use them, so that each key stays in one partition",
            );
        }
        return;
    }

    let sequel = if is_open_ended(job) { "only newer records are copied" } else { "nothing is copied" };
    note(format!(
        "this copy was made at {began}, so {sequel}; to copy its records again, alluvium group delete {}",
        job.name
    ));
}

fn explain_new(job: &Job<'_>, planned: &Checkpoint) {
    let (source, target) = (&job.topics.source, &job.topics.target);
    if source.partition_count != target.partition_count {
        note(format!(
            "the partition counts differ ({} and {}), so the records are partitioned by key",
            source.partition_count, target.partition_count
        ));
    }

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
