//! Reads each partition before `mirror return` blocks any writes. It counts the records to append at the source, and finds
//! what would prevent that.
//!
//! Those records begin at the *copy's end*, the offset at which the mirror stopped copying. "Here" is this cluster.

use std::{
    collections::{HashMap, HashSet},
    hash::{BuildHasher, RandomState},
    ops::Range,
};

use alluvium_client::{TopicPartition, failure::Failure};
use log_store::batch::ProduceRules;

use super::{
    Job, append, concurrently,
    log::{self, Read, Records},
    state::Topic,
    transfer::{self, Transfer},
};

/// The search for lost tombstones reads a partition again for each this many keys, to bound its memory.
const KEYS_PER_PASS: usize = 1 << 18;

/// The keys that one pass of that search handles: those whose hash leaves `remainder` when divided by `divisor`.
#[derive(Clone, Copy)]
struct KeyShare {
    divisor: u64,
    remainder: u64,
}

impl KeyShare {
    fn contains(self, hash: u64) -> bool {
        hash % self.divisor == self.remainder
    }

    /// Keeps one half, and returns the other.
    fn split(&mut self) -> Self {
        let remainder = self.remainder + self.divisor;
        self.divisor *= 2;
        Self { remainder, ..*self }
    }
}

/// Returns the partitions that pass, in order. Each topic has at most one refusal.
pub(super) async fn plan<'a>(
    job: &'a Job<'a>,
    topics: &'a [Topic],
    refusals: &mut Vec<Failure>,
) -> Result<Vec<Transfer<'a>>, Failure> {
    let with_own_records = || topics.iter().filter(|topic| !topic.is_mirrored());
    let partitions: Vec<_> = with_own_records().flat_map(Topic::all_partitions).collect();
    if partitions.is_empty() {
        return Ok(Vec::new());
    }
    let watermarks = job.here.watermarks(&partitions).await?;
    // The clients remember the leaders, which saves a request for each partition.
    job.here.leaders(&partitions).await?;
    job.source.leaders(&partitions).await?;

    let mut checks = Vec::new();
    for topic in with_own_records() {
        for partition in topic.all_partitions() {
            let (start, end) = watermarks[&partition];
            checks.push(check(job, topic, partition, start..end));
        }
    }

    let mut transfers = Vec::new();
    let mut refused = HashSet::new();
    for result in concurrently(checks).await {
        match result {
            Ok(transfer) => transfers.push(transfer),
            Err(refusal) if refused.insert(refusal.item.clone()) => refusals.push(refusal),
            Err(_) => {}
        }
    }
    transfers.sort_by(|left, right| left.partition.cmp(&right.partition));
    Ok(transfers)
}

/// Checks one partition, which holds the offsets `held` here.
async fn check<'a>(
    job: &'a Job<'a>,
    topic: &'a Topic,
    partition: TopicPartition,
    held: Range<i64>,
) -> Result<Transfer<'a>, Failure> {
    let copy_end = topic.copy_end(partition.partition);
    if held.start > copy_end {
        let reason = format!("its records at offsets {copy_end} to {} have expired here", held.start - 1);
        let refusal = transfer::refusal(&partition, "RECORDS_EXPIRED", &reason);
        if partition.topic.ends_with("-repartition") {
            return Err(refusal.hint(
                "Kafka Streams deletes the records that it has processed: let it process all, and add .*-repartition to \
                 the mirror's topics.exclude",
            ));
        }
        return Err(refusal);
    }

    // A failover ends the copy with abort markers that the source lacks, so the comparison begins before those.
    let mut first_marker = copy_end;
    while first_marker > held.start {
        let page = log::fetch(&job.here, &partition, first_marker - 1, Read::One).await?;
        match page.batches.first() {
            Some((batch, _)) if batch.base_offset() < first_marker && log::is_abort_marker(batch) => {
                first_marker -= 1;
            }
            _ => break,
        }
    }

    let end = log::fetch(&job.here, &partition, held.end, Read::One).await?.last_stable;
    let mut transfer = Transfer::new(job, topic, partition, first_marker, end);
    transfer.compare().await?;
    transfer.found = transfer.cursor;

    let was_compacted = check_records(&mut transfer).await?;
    let age_ms = job.context.clock.now_ms() - topic.stopped_ms;
    // Only if compaction has run, and the topic has been writable for long enough, can a tombstone have expired.
    if was_compacted && age_ms >= topic.config.delete_retention_ms {
        check_tombstones(&transfer, held.start).await?;
    }
    Ok(transfer)
}

/// Counts the remaining records, and checks them against the source's settings. Returns whether some were compacted.
async fn check_records(transfer: &mut Transfer<'_>) -> Result<bool, Failure> {
    let config = &transfer.topic.source_config;
    let allows_zstd = true;
    let rules = ProduceRules::new(config, allows_zstd);

    let mut cursor = transfer.cursor;
    let mut records = transfer.remaining();
    while let Some(record) = records.next().await? {
        let rejected = |cause: String| {
            let reason = format!("the source would reject the record at offset {}: {cause}", record.offset);
            transfer.refusal("RECORD_REJECTED", &reason).hint("change the topic's settings at the source")
        };
        if let Some(size) = append::excess_size(config, &records, &record) {
            let limit = config.max_message_bytes;
            return Err(rejected(format!("it needs max.message.bytes={size}, and the source has {limit}")));
        }
        rules
            .check_record(record.timestamp, record.key.is_none(), transfer.job.context.clock.now_ms())
            .map_err(|reason| rejected(reason.to_string()))?;
        cursor.pass(&record);
    }

    transfer.planned = cursor;
    Ok(records.has_holes)
}

/// Fails if a key has a value at the source and no record here. It was then deleted here, and its tombstone has expired.
async fn check_tombstones(transfer: &Transfer<'_>, start_here: i64) -> Result<(), Failure> {
    let Transfer { job, partition, .. } = transfer;
    let (start_there, _) = job.source.watermarks(std::slice::from_ref(partition)).await?[partition];
    let at_source = start_here.max(start_there)..transfer.cursor.source;

    let hasher = RandomState::new();
    let mut shares = vec![KeyShare { divisor: 1, remainder: 0 }];
    while let Some(mut share) = shares.pop() {
        let mut offsets_by_key = HashMap::new();
        let mut records = Records::new(&job.source, partition, at_source.clone());
        while let Some(record) = records.next().await? {
            let key = hasher.hash_one(&record.key);
            if record.key.is_some() && record.value.is_some() && share.contains(key) {
                offsets_by_key.insert(key, record.offset);
            } else {
                offsets_by_key.remove(&key);
            }

            if offsets_by_key.len() > KEYS_PER_PASS {
                shares.push(share.split());
                offsets_by_key.retain(|key, _| share.contains(*key));
            }
        }

        let mut records = Records::new(&job.here, partition, start_here..transfer.end);
        while let Some(record) = records.next().await? {
            offsets_by_key.remove(&hasher.hash_one(&record.key));
        }

        if let Some(offset) = offsets_by_key.into_values().min() {
            let reason = format!(
                "the key of the source's record at offset {offset} was deleted here, and its tombstone has expired"
            );
            return Err(transfer
                .refusal("RECORDS_EXPIRED", &reason)
                .hint("delete such keys here again, so that they have tombstones"));
        }
    }
    Ok(())
}
