//! The main loop of `topic copy`, which runs in *rounds*. A round takes the next records of the source, and makes at most one
//! batch of them for each target partition.
//!
//! Before it writes the batches, it stores a checkpoint with their source offsets, and with an *intent* for each: its
//! producer ID and sequence number. After an interruption, the next run finds out from these which batches are missing.

use std::{collections::BTreeMap, pin::Pin, time::Duration};

use alluvium_cli_terminal::{
    notice::{note, waiting_for},
    output::Progress,
};
use alluvium_client::failure::{Exit, Failure};
use tokio::time::Instant;

use super::{
    Job, Tally,
    checkpoint::{Checkpoint, Plan, Store},
    reader::{Reader, Selected},
    writer::{self, Batches, Writer},
};

/// The largest batch before compression, unless it has only one record.
const MAX_BATCH_BYTES: usize = 1_000_000;
/// The same for a job queue, which reads each job with its whole batch.
const MAX_JOB_BATCH_BYTES: usize = 16 << 10;
/// With `--rate`, a second's records are spread over this many rounds.
const ROUNDS_PER_SECOND: u64 = 5;
/// Records without a key change their target partition after this many source offsets.
const STICKY_OFFSETS: i64 = 64;
/// If the source yields nothing for this long, the user is told.
const STALL_NOTICE_DELAY: Duration = Duration::from_secs(5);

/// Copies what `checkpoint` has left, and keeps it and `tally` up to date. Stops between rounds once `interrupt` is ready.
pub(super) async fn copy(
    job: &Job<'_>,
    store: &mut Store<'_>,
    checkpoint: &mut Checkpoint,
    tally: &mut Tally,
    interrupt: Pin<&mut impl Future<Output = ()>>,
) -> Result<Exit, Failure> {
    let outcome = run_rounds(job, store, checkpoint, tally, interrupt).await;

    // A deleted topic causes all kinds of errors.
    if outcome.is_err()
        && let Err(deleted) = job.topics.check_unchanged().await
        && deleted.exit() == Exit::NotFound
    {
        return Err(deleted);
    }
    outcome
}

async fn run_rounds(
    job: &Job<'_>,
    store: &mut Store<'_>,
    checkpoint: &mut Checkpoint,
    tally: &mut Tally,
    mut interrupt: Pin<&mut impl Future<Output = ()>>,
) -> Result<Exit, Failure> {
    let mut writer = Writer::new(job).await?;
    if !checkpoint.intents.is_empty() {
        finish_round(job, &mut writer, checkpoint, tally).await?;
    }
    checkpoint.end_round();

    let mut source = Source::new(job, checkpoint);
    let mut exit = Exit::Success;
    let mut next_round_at = Instant::now();
    while !source.reader.is_done() {
        let ready = async {
            tokio::time::sleep_until(next_round_at).await;
            source.reader.fill().await
        };
        tokio::select! {
            biased;
            () = &mut interrupt => {
                exit = Exit::Interrupted;
                break;
            }
            filled = ready => filled?,
        }

        let batches = source.next_round(checkpoint);
        if let Some(rate) = job.arguments.rate {
            // Time that was lost is not made up for, because that would exceed the rate.
            let records: usize = batches.values().map(Vec::len).sum();
            let nanos = (records as u64).saturating_mul(1_000_000_000) / rate;
            next_round_at = Instant::now() + Duration::from_nanos(nanos);
        }

        job.topics.check_unchanged().await?;
        checkpoint.intents = writer.intents_for(&batches);
        store.save(checkpoint).await?;

        let target = format!("topic '{}' to accept records", job.topics.target.name);
        waiting_for(target, writer.write(batches, &checkpoint.intents, tally)).await?;
        checkpoint.end_round();
    }

    job.topics.check_unchanged().await?;
    store.save(checkpoint).await?;
    Ok(exit)
}

/// Writes the batches for which an earlier run has stored intents, but which are not in the target.
async fn finish_round(
    job: &Job<'_>,
    writer: &mut Writer<'_>,
    checkpoint: &mut Checkpoint,
    tally: &mut Tally,
) -> Result<(), Failure> {
    let search = writer::find_unwritten(job, &checkpoint.intents);
    let unwritten = waiting_for("the search for the last copied records in the target", search).await?;
    if unwritten.is_empty() {
        return Ok(());
    }

    let ranges = checkpoint.ranges.iter().map(|(index, range)| (*index, range.next..range.round_end));
    let mut reader = Reader::new(job, checkpoint.plan, ranges.collect());
    let mut batches = Batches::new();
    while !reader.is_done() {
        reader.fill().await?;
        for selected in reader.take_while(&mut |_| true) {
            let partition = target_partition(&checkpoint.plan, &selected);
            if unwritten.contains_key(&partition) {
                batches.entry(partition).or_default().push(selected);
            }
        }
    }

    for (index, range) in &mut checkpoint.ranges {
        range.is_overtaken |= reader.partitions[index].is_overtaken;
    }
    job.topics.check_unchanged().await?;
    writer.write(batches, &unwritten, tally).await
}

/// Reads what `copy` would write, for `--dry-run`. Fails at the end if the copy would stop at a record.
pub(super) async fn rehearse(
    job: &Job<'_>,
    checkpoint: &mut Checkpoint,
    tally: &mut Tally,
    mut interrupt: Pin<&mut impl Future<Output = ()>>,
) -> Result<Exit, Failure> {
    if !checkpoint.intents.is_empty() {
        note(
            "the counts include the last batches of the interrupted run, which may already be in the target",
        );
    }

    let mut source = Source::new(job, checkpoint);
    let mut first_rejection = None;
    while !source.reader.is_done() {
        tokio::select! {
            biased;
            () = &mut interrupt => return Ok(Exit::Interrupted),
            filled = source.reader.fill() => filled?,
        }

        let now_ms = job.context.clock.now_ms();
        for selected in source.reader.take_while(&mut |_| true) {
            let counts = tally.entry(selected.partition).or_default();
            match writer::predict_rejection(job, &selected, now_ms) {
                None => counts.copied += 1,
                Some(failure) => {
                    counts.rejected += 1;
                    first_rejection.get_or_insert(failure);
                }
            }
        }
        source.record_positions(checkpoint);
        checkpoint.end_round();
    }

    match first_rejection {
        Some(failure) if !job.arguments.skip_rejected => Err(failure),
        _ => Ok(Exit::Success),
    }
}

/// The reader of a checkpoint's remaining ranges, with the progress that the user sees.
struct Source<'a> {
    job: &'a Job<'a>,
    reader: Reader<'a>,
    progress: Progress,
    /// The offsets that this run has got through.
    passed: u64,
    /// When `passed` last grew; `None` once the user has been told of a stall.
    last_advanced: Option<Instant>,
}

impl<'a> Source<'a> {
    fn new(job: &'a Job<'a>, checkpoint: &Checkpoint) -> Self {
        let ranges = checkpoint.ranges.iter().map(|(index, range)| (*index, range.next..range.end));
        let total: i64 = checkpoint.ranges.values().map(|range| range.end - range.next).sum();
        Self {
            job,
            reader: Reader::new(job, checkpoint.plan, ranges.collect()),
            progress: Progress::start(&format!("{{spinner}} {{pos}} of {total} offsets, {{elapsed}}")),
            passed: 0,
            last_advanced: Some(Instant::now()),
        }
    }

    /// Takes as many records as the rate allows, and as fit into one batch for each target partition.
    fn next_round(&mut self, checkpoint: &mut Checkpoint) -> Batches {
        let config = &self.job.topics.target_config;
        let limit = if config.has_jobs { MAX_JOB_BATCH_BYTES } else { MAX_BATCH_BYTES };
        // Compression can make a batch a little larger, so a sixteenth of the target's limit stays free.
        let max_bytes = limit.min(config.max_message_bytes as usize / 16 * 15);
        let mut records_left =
            self.job.arguments.rate.map_or(u64::MAX, |rate| rate.div_ceil(ROUNDS_PER_SECOND));

        let plan = checkpoint.plan;
        let mut sizes: BTreeMap<i32, usize> = BTreeMap::new();
        let mut partitions = Vec::new();
        let taken = self.reader.take_while(&mut |selected| {
            let partition = target_partition(&plan, selected);
            let size = sizes.entry(partition).or_default();
            let bytes = selected.record.batch_bytes();
            if records_left == 0 || (*size > 0 && *size + bytes > max_bytes) {
                return false;
            }

            *size += bytes;
            records_left -= 1;
            partitions.push(partition);
            true
        });

        let mut batches = Batches::new();
        for (selected, partition) in taken.into_iter().zip(partitions) {
            batches.entry(partition).or_default().push(selected);
        }
        self.record_positions(checkpoint);
        batches
    }

    /// Sets each partition's `round_end` to how far its records have been taken, and shows the progress or a stall.
    fn record_positions(&mut self, checkpoint: &mut Checkpoint) {
        let before = self.passed;
        for (index, range) in &mut checkpoint.ranges {
            let partition = &self.reader.partitions[index];
            range.round_end = partition.position();
            range.is_overtaken |= partition.is_overtaken;
            range.has_undecided |= self.reader.filter.undecided_partitions.contains(index);
            self.passed += (range.round_end - range.next).unsigned_abs();
        }
        self.progress.at(self.passed);

        if self.passed > before {
            self.last_advanced = Some(Instant::now());
        } else if self.last_advanced.is_some_and(|since| since.elapsed() >= STALL_NOTICE_DELAY) {
            self.last_advanced = None;
            note(format!(
                "waiting for topic '{}': it has an open transaction (alluvium transaction list --unfinished), or a \
                 partition is unavailable",
                self.job.topics.source.name
            ));
        }
    }
}

/// Chooses a record's partition in the target. It depends only on the plan and the record, so every run chooses alike.
fn target_partition(plan: &Plan, selected: &Selected) -> i32 {
    let Some(partitioner) = plan.partitioner else { return selected.partition };

    let count = plan.target_partitions;
    match &selected.record.key {
        Some(key) => partitioner.partition_of(key, count),
        None => {
            let turn = i64::from(selected.partition) + selected.offset / STICKY_OFFSETS;
            i32::try_from(turn % i64::from(count)).unwrap_or(0)
        }
    }
}
