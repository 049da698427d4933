//! Checks for `cluster compare` that the target cluster has all records that a topic has in the source cluster.

use std::{
    collections::HashMap,
    hash::{BuildHasher, RandomState},
    slice,
    sync::Arc,
};

use alluvium_client::{
    Client, TopicPartition,
    connection::succeeded,
    failure::{Exit, Failure},
};
use alluvium_formats::records::json::ConsumedRecord;
use futures_util::future::join_all;
use metadata::Configs;

use super::{Comparison, missing, reader::Reader};

const CONCURRENT_PARTITIONS: usize = 8;

/// How the two copies of a topic may differ.
struct Tolerance {
    is_compacted: bool,
    /// False if the target replaces timestamps with its own time (`LogAppendTime`).
    keeps_timestamps: bool,
    /// The source is about to delete the records before this time. It is 0 if records do not expire.
    expiry_ms: i64,
}

impl Comparison {
    /// Compares all partitions of a topic, and returns the number of records that were checked.
    pub(super) async fn check_topic(&self, name: &Arc<str>) -> Result<usize, Failure> {
        let partitions = self.source.partitions(slice::from_ref(name)).await?;
        self.check_partition_count(name, partitions.len()).await?;

        let tolerance = self.tolerance(name).await?;
        let source_watermarks = self.source.watermarks(&partitions).await?;
        let target_watermarks = self.target.watermarks(&partitions).await?;

        let mut checked = 0;
        for chunk in partitions.chunks(CONCURRENT_PARTITIONS) {
            let checks = chunk.iter().map(|partition| {
                self.check_partition(
                    partition,
                    source_watermarks[partition],
                    target_watermarks[partition],
                    &tolerance,
                )
            });
            for result in join_all(checks).await {
                checked += result?;
            }
        }

        let current_watermarks = self.source.watermarks(&partitions).await?;
        for (partition, (_, checked_end)) in &source_watermarks {
            let (_, current_end) = current_watermarks[partition];
            if current_end != *checked_end {
                return Err(missing(name, format!("{partition} is still being written at the source")));
            }
        }
        Ok(checked)
    }

    async fn check_partition_count(&self, name: &Arc<str>, expected: usize) -> Result<(), Failure> {
        let count = match self.target.partitions(slice::from_ref(name)).await {
            Ok(partitions) => partitions.len(),
            Err(failure) if failure.exit() == Exit::NotFound => {
                return Err(missing(name, format!("topic '{name}' is missing")));
            }
            Err(failure) => return Err(failure),
        };

        if count != expected {
            let message =
                format!("the partition count of topic '{name}' is {count}, and {expected} at the source");
            return Err(missing(name, message));
        }
        Ok(())
    }

    async fn tolerance(&self, name: &Arc<str>) -> Result<Tolerance, Failure> {
        let source = settings_of(&self.source, name).await?;
        let target = settings_of(&self.target, name).await?;

        let has_policy = |policy| source.get("cleanup.policy").is_some_and(|value| value.contains(policy));
        let retention_ms = source.get("retention.ms").and_then(|value| value.parse::<i64>().ok());
        let expiry_ms = match retention_ms {
            Some(retention_ms) if retention_ms >= 0 && has_policy("delete") => self.now_ms - retention_ms,
            _ => 0,
        };

        Ok(Tolerance {
            is_compacted: has_policy("compact"),
            keeps_timestamps: target.get("message.timestamp.type").is_none_or(|value| value == "CreateTime"),
            expiry_ms,
        })
    }

    /// Compares the copies of a partition within their watermarks, and returns the number of records that were checked.
    async fn check_partition(
        &self,
        partition: &TopicPartition,
        (source_start, source_end): (i64, i64),
        (mut target_start, target_end): (i64, i64),
        tolerance: &Tolerance,
    ) -> Result<usize, Failure> {
        let start = self.last.map_or(source_start, |last| source_start.max(source_end - last));
        let mut originals = Reader::new(&self.source, partition, start..source_end);

        // A target that has deleted records may have applied retention before the source, so expired ones are skipped.
        let mut first = originals.next().await?;
        if target_start > 0 {
            while first.as_ref().is_some_and(|record| (0..tolerance.expiry_ms).contains(&record.timestamp)) {
                first = originals.next().await?;
            }
        }
        let Some(first) = first else { return Ok(0) };

        // The copy of the first record cannot come before the first record with that timestamp.
        if tolerance.keeps_timestamps && !tolerance.is_compacted && first.timestamp >= 0 {
            let offsets = self.target.list_offsets(&[(partition.clone(), first.timestamp)]).await?;
            target_start = offsets.into_values().fold(target_start, i64::max);
        }

        let check = PartitionCheck {
            partition,
            originals,
            copies: Reader::new(&self.target, partition, target_start..target_end),
            hasher: RandomState::new(),
            keeps_timestamps: tolerance.keeps_timestamps,
        };
        if tolerance.is_compacted {
            check.compare_by_key(first).await
        } else {
            check.compare_in_order(first).await
        }
    }
}

/// Reads a partition at the source (`originals`) and at the target (`copies`). Each comparison gets the `first` original,
/// which has been read already, and returns the number of originals.
struct PartitionCheck<'a> {
    partition: &'a TopicPartition,
    originals: Reader<'a>,
    copies: Reader<'a>,
    hasher: RandomState,
    keeps_timestamps: bool,
}

/// The source's last record with some key.
struct LatestRecord {
    offset: i64,
    digest: u64,
    /// Whether the target's last record with that key agrees. If the target has none, whether this is a tombstone.
    is_copied: bool,
}

impl PartitionCheck<'_> {
    /// Requires every record of the source, in the same order. The target may have other records between them.
    async fn compare_in_order(mut self, first: ConsumedRecord) -> Result<usize, Failure> {
        let mut checked = 0;
        let mut next = Some(first);
        while let Some(original) = next {
            if !self.skip_past_copy(self.digest(&original)).await? {
                return Err(self.missing_record(original.offset));
            }
            checked += 1;
            next = self.originals.next().await?;
        }
        Ok(checked)
    }

    /// Reads the target up to a record with this digest. Returns `false` if there is none.
    async fn skip_past_copy(&mut self, digest: u64) -> Result<bool, Failure> {
        while let Some(copy) = self.copies.next().await? {
            if self.digest(&copy) == digest {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Requires only the last record of each key, because each cluster compacts on its own.
    ///
    /// If the source's last record is a tombstone, the target may also have no record with that key, because compaction
    /// removes tombstones too.
    async fn compare_by_key(mut self, first: ConsumedRecord) -> Result<usize, Failure> {
        // Find the source's last record of each key.
        let mut latest_by_key = HashMap::new();
        let mut checked = 0;
        let mut next = Some(first);
        while let Some(original) = next {
            let is_tombstone = original.value.is_none();
            let latest = LatestRecord {
                offset: original.offset,
                digest: self.digest(&original),
                is_copied: is_tombstone,
            };
            latest_by_key.insert(self.hasher.hash_one(&original.key), latest);
            checked += 1;
            next = self.originals.next().await?;
        }

        // Each record of the target overwrites `is_copied`, so the last one of its key decides.
        while let Some(copy) = self.copies.next().await? {
            if let Some(latest) = latest_by_key.get_mut(&self.hasher.hash_one(&copy.key)) {
                latest.is_copied = self.digest(&copy) == latest.digest;
            }
        }

        let uncopied = latest_by_key.values().filter(|latest| !latest.is_copied);
        match uncopied.map(|latest| latest.offset).min() {
            Some(offset) => Err(self.missing_record(offset)),
            None => Ok(checked),
        }
    }

    /// A hash of what a copy must have in common with its original.
    fn digest(&self, record: &ConsumedRecord) -> u64 {
        let timestamp = self.keeps_timestamps.then_some(record.timestamp);
        self.hasher.hash_one((&record.key, &record.value, &record.headers, timestamp))
    }

    fn missing_record(&self, offset: i64) -> Failure {
        let partition = self.partition;
        missing(&partition.topic, format!("{partition}: the source's record at offset {offset} is missing"))
    }
}

async fn settings_of(client: &Client, topic: &Arc<str>) -> Result<Configs, Failure> {
    let result = client.settings_of(slice::from_ref(topic)).await?.pop().unwrap_or_default();
    succeeded(result.error_code, &format!("topic '{topic}'"), result.error_message.as_deref())?;

    let mut settings = Configs::new();
    for config in &result.configs {
        if let Some(value) = config.value.as_deref() {
            settings.insert(config.name.to_string(), value.to_owned());
        }
    }
    Ok(settings)
}
