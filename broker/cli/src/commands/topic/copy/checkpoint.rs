//! Stores the progress of `topic copy`, so that an interrupted run can be continued without duplicates.
//!
//! A copy runs in *rounds*, each of which writes at most one batch to each target partition. Before that, it stores a
//! checkpoint with an *intent* for each batch, by which a later run can find out whether the batch was written.
//!
//! A checkpoint is JSON in the offset metadata of a group in the target's cluster. The offsets themselves are -1, which
//! means none, so that the group shows no lag after the copy. Each source partition holds its `Range`, and the first also
//! the `Plan`. Each target partition holds its last `Intent`. A source in another cluster can hold nothing, so `pieces`
//! spreads that checkpoint over the target's partitions.

mod pieces;

use std::{collections::BTreeMap, time::Duration};

use alluvium_client::{
    BACKOFF, TopicPartition,
    failure::{Exit, Failure},
    partitioner::Partitioner,
    transaction::Transaction,
};
use alluvium_protocol::{
    ErrorCode, Str,
    messages::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchResponse},
};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{Job, RETRY_TIME, is_transient, topics::denied};

/// A run that is killed while it stores a checkpoint leaves a transaction open for this long.
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(60);
/// Each offset expires by itself, so the unchanged entries are stored again at this interval.
const REFRESH_INTERVAL: Duration = Duration::from_secs(600);

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Checkpoint {
    pub(super) plan: Plan,
    /// By source partition.
    pub(super) ranges: BTreeMap<i32, Range>,
    /// The batches that may or may not have been written, by target partition.
    pub(super) intents: BTreeMap<i32, Intent>,
}

/// What was decided when the copy began.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Plan {
    pub(super) started_ms: i64,
    pub(super) source_partitions: i32,
    pub(super) target_partitions: i32,
    /// `None` if the records keep their partition numbers.
    pub(super) partitioner: Option<Partitioner>,
    /// The timestamps to copy, if the range ends at a time, or begins in the future. The end is exclusive.
    pub(super) from_ms: Option<i64>,
    pub(super) to_ms: Option<i64>,
}

/// The offsets `start..end` to copy from a source partition. Those before `next` are copied, and those in
/// `next..round_end` are in the current round's batches.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Range {
    pub(super) start: i64,
    pub(super) next: i64,
    pub(super) round_end: i64,
    pub(super) end: i64,
    /// Whether records were deleted before they were read.
    pub(super) is_overtaken: bool,
    /// Whether records were left out because the conditions could not be applied to them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_undecided: bool,
}

/// Identifies a batch in a target partition.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Intent {
    pub(super) producer_id: i64,
    pub(super) sequence: i32,
    /// If the batch is written, it is at this offset or a later one.
    pub(super) min_offset: i64,
}

impl Range {
    pub(super) fn new(start: i64, end: i64) -> Self {
        Self {
            start,
            next: start,
            round_end: start,
            end: end.max(start),
            is_overtaken: false,
            has_undecided: false,
        }
    }

    pub(super) fn is_done(&self) -> bool {
        self.next >= self.end
    }
}

impl Checkpoint {
    pub(super) fn is_done(&self) -> bool {
        self.ranges.values().all(Range::is_done)
    }

    /// Call this once all batches of the round are written.
    pub(super) fn end_round(&mut self) {
        self.intents.clear();
        for range in self.ranges.values_mut() {
            range.next = range.round_end;
        }
    }
}

/// The offset metadata of one group.
type Entries = BTreeMap<TopicPartition, String>;

/// The metadata of one offset.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Entry {
    /// `ranges` and `intents` count the entries that belong to checkpoint `number`.
    First {
        number: u64,
        plan: Plan,
        range: Range,
        ranges: usize,
        intents: usize,
    },
    Range(Range),
    /// Obsolete unless it has the number of the last checkpoint.
    Intent {
        number: u64,
        intent: Intent,
    },
}

/// Reads the checkpoint without disturbing a run that is under way.
pub(super) async fn peek(job: &Job<'_>) -> Result<Option<Checkpoint>, Failure> {
    let require_stable = false;
    Ok(fetch(job, require_stable).await?.map(|stored| stored.checkpoint))
}

/// The right to store checkpoints, which only the latest run has.
pub(super) struct Store<'a> {
    job: &'a Job<'a>,
    transaction: Transaction,
    /// The number of the last checkpoint. Each one has the next higher number.
    number: u64,
    /// The entries that were stored since `refreshed`, by group.
    saved: BTreeMap<String, Entries>,
    refreshed: Instant,
}

impl<'a> Store<'a> {
    /// Fences the earlier runs.
    pub(super) async fn open(job: &'a Job<'a>) -> Result<Self, Failure> {
        let deadline = Instant::now() + RETRY_TIME;
        let transaction = loop {
            match Transaction::begin_with_timeout(&job.topics.target.client, &job.name, TRANSACTION_TIMEOUT)
                .await
            {
                Ok(transaction) => break transaction,
                Err(failure) => pause_to_retry(job, failure, deadline).await?,
            }
        };
        Ok(Self { job, transaction, number: 0, saved: BTreeMap::new(), refreshed: Instant::now() })
    }

    /// Reads the last checkpoint of the earlier runs.
    pub(super) async fn load(&mut self) -> Result<Option<Checkpoint>, Failure> {
        let require_stable = true;
        let Some(stored) = fetch(self.job, require_stable).await? else { return Ok(None) };
        self.number = stored.number;
        Ok(Some(stored.checkpoint))
    }

    /// Stores the checkpoint atomically.
    pub(super) async fn save(&mut self, checkpoint: &Checkpoint) -> Result<(), Failure> {
        if self.refreshed.elapsed() >= REFRESH_INTERVAL {
            self.saved.clear();
            self.refreshed = Instant::now();
        }

        self.number += 1;
        let mut groups = if self.job.arguments.clusters.has_profile() {
            pieces::split(self.job, checkpoint)
        } else {
            BTreeMap::from([(self.job.name.clone(), self.entries_of(checkpoint))])
        };
        for (group, changed) in &mut groups {
            // A transaction needs an entry, so the first is stored in any case.
            let first = changed.keys().next().cloned();
            let saved = self.saved.entry(group.clone()).or_default();
            changed.retain(|partition, entry| {
                Some(partition) == first.as_ref() || saved.get(partition) != Some(&*entry)
            });
        }

        let client = &self.job.topics.target.client;
        let deadline = Instant::now() + RETRY_TIME;
        for (group, changed) in &groups {
            while let Err(failure) = self.transaction.add_offset_metadata(client, group, changed).await {
                pause_to_retry(self.job, failure, deadline).await?;
            }
        }
        while let Err(failure) = self.transaction.commit_and_continue(client).await {
            pause_to_retry(self.job, failure, deadline).await?;
        }

        for (group, changed) in groups {
            self.saved.entry(group).or_default().extend(changed);
        }
        Ok(())
    }

    fn entries_of(&self, checkpoint: &Checkpoint) -> Entries {
        let topics = &self.job.topics;
        let number = self.number;
        let text = |entry: Entry| serde_json::to_string(&entry).expect("an entry has no maps");

        let mut entries = BTreeMap::new();
        for (&partition, &range) in &checkpoint.ranges {
            let entry = if entries.is_empty() {
                let ranges = checkpoint.ranges.len();
                let intents = checkpoint.intents.len();
                Entry::First { number, plan: checkpoint.plan, range, ranges, intents }
            } else {
                Entry::Range(range)
            };
            entries.insert(topics.source.partition(partition), text(entry));
        }
        for (&partition, &intent) in &checkpoint.intents {
            entries.insert(topics.target.partition(partition), text(Entry::Intent { number, intent }));
        }
        entries
    }
}

struct Stored {
    number: u64,
    checkpoint: Checkpoint,
}

async fn fetch(job: &Job<'_>, require_stable: bool) -> Result<Option<Stored>, Failure> {
    let texts = fetch_group(job, &job.name, require_stable).await?;
    if texts.is_empty() {
        return Ok(None);
    }
    if job.arguments.clusters.has_profile() {
        return Ok(Some(Stored { number: 0, checkpoint: pieces::join(job, texts, require_stable).await? }));
    }

    let mut entries = Vec::new();
    for (partition, text) in texts {
        entries.push((partition, serde_json::from_str(&text).map_err(|_| damaged(job))?));
    }
    assemble(&entries).map(Some).ok_or_else(|| damaged(job))
}

/// The metadata of each of a group's offsets, with its partition number.
async fn fetch_group(job: &Job<'_>, name: &str, require_stable: bool) -> Result<Vec<(i32, String)>, Failure> {
    let group = OffsetFetchRequestGroup { group_id: Str::from(name), topics: None, ..Default::default() };
    // Version 7 has no `groups`. A cluster with only that version cannot store a checkpoint, so it has none.
    let request =
        OffsetFetchRequest { group_id: Str::from(name), topics: None, groups: vec![group], require_stable };

    let deadline = Instant::now() + RETRY_TIME;
    let response = loop {
        match job
            .topics
            .target
            .client
            .request_coordinator(name, &request, OffsetFetchResponse::first_error)
            .await
        {
            Ok(response) => break response,
            Err(failure) => pause_to_retry(job, failure, deadline).await?,
        }
    };

    let partitions =
        response.groups.iter().flat_map(|group| &group.topics).flat_map(|topic| &topic.partitions);
    Ok(partitions
        .map(|partition| {
            (partition.partition_index, partition.metadata.as_deref().unwrap_or_default().to_owned())
        })
        .collect())
}

/// Rebuilds the checkpoint from the entries of all partitions. `None` if one is missing.
fn assemble(entries: &[(i32, Entry)]) -> Option<Stored> {
    let first = entries.iter().find(|(_, entry)| matches!(entry, Entry::First { .. }))?;
    let Entry::First { number: last, plan, ranges, intents, .. } = first.1 else { return None };

    let mut checkpoint = Checkpoint { plan, ranges: BTreeMap::new(), intents: BTreeMap::new() };
    for (partition, entry) in entries {
        match entry {
            Entry::First { range, .. } | Entry::Range(range) => {
                checkpoint.ranges.insert(*partition, *range);
            }
            Entry::Intent { number, intent } if *number == last => {
                checkpoint.intents.insert(*partition, *intent);
            }
            Entry::Intent { .. } => {}
        }
    }

    let is_complete = checkpoint.ranges.len() == ranges && checkpoint.intents.len() == intents;
    is_complete.then_some(Stored { number: last, checkpoint })
}

fn damaged(job: &Job<'_>) -> Failure {
    let message =
        format!("the progress of this copy, in group '{}', was changed or has partly expired", job.name);
    Failure::local(Exit::Failed, "PROGRESS_LOST", &job.name, message).hint(format!(
        "to copy the whole range again, alluvium group delete {}{}",
        job.name, job.clusters.target_flag
    ))
}

/// Waits if the request should be sent again, and otherwise returns the failure in the terms of a copy.
async fn pause_to_retry(job: &Job<'_>, failure: Failure, deadline: Instant) -> Result<(), Failure> {
    if is_transient(&failure) && Instant::now() < deadline {
        tokio::time::sleep(BACKOFF).await;
        return Ok(());
    }

    let source = &*job.topics.source.name;
    let target = &*job.topics.target.name;
    let name = &job.name;
    Err(match failure.error_code() {
        Some(ErrorCode::GroupAuthorizationFailed) => denied(source, target, "read", &format!("group:{name}")),
        Some(ErrorCode::TransactionalIdAuthorizationFailed) => {
            denied(source, target, "write", &format!("transactional-id:{name}"))
        }
        // A commit gets INVALID_TXN_STATE if a timeout or another run has just aborted its transaction.
        Some(
            ErrorCode::ProducerFenced
            | ErrorCode::InvalidProducerEpoch
            | ErrorCode::InvalidProducerIdMapping
            | ErrorCode::InvalidTxnState,
        ) => failure
            .with_message(
                "another run of this command has taken over the copy, or this one was suspended too long",
            )
            .hint("if no other run is under way, repeat the command to continue"),
        _ => failure,
    })
}
