//! Client requests for log start offsets, high watermarks and offsets by timestamp.

use std::{collections::BTreeMap, sync::Arc};

use alluvium_formats::offset_spec::Bound;
use alluvium_protocol::{
    Str,
    messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic},
};
use tokio::time::Instant;

use super::{
    BACKOFF, Client, ConnectionError, Failure, Leaders, PerPartition, TopicPartition, is_transient_failure,
    kafka_failure, names_of,
};

/// ListOffsets sentinel timestamp for the log start offset.
const EARLIEST: i64 = -2;
/// ListOffsets sentinel timestamp for the high watermark.
const LATEST: i64 = -1;

impl Client {
    /// Looks up the offset for each partition and timestamp (`EARLIEST`, `LATEST` or epoch milliseconds). The offset is
    /// -1 if no record is at or after the timestamp.
    ///
    /// Fails if the lookup fails for any partition.
    pub async fn list_offsets(
        &self,
        wanted: &[(TopicPartition, i64)],
    ) -> Result<BTreeMap<TopicPartition, i64>, Failure> {
        self.list_each_offset(wanted)
            .await?
            .into_iter()
            .map(|(partition, offset)| Ok((partition, offset?)))
            .collect()
    }

    /// Like `list_offsets`, with a separate result per partition. Retries retriable errors until the timeout.
    async fn list_each_offset(&self, wanted: &[(TopicPartition, i64)]) -> Result<PerPartition<i64>, Failure> {
        let deadline = self.retry_deadline();
        let mut responses = PerPartition::new();
        loop {
            let open: Vec<&(TopicPartition, i64)> = wanted
                .iter()
                .filter(|(partition, _)| match responses.get(partition) {
                    None => true,
                    Some(Ok(_)) => false,
                    Some(Err(failure)) => is_transient_failure(failure) || self.may_fail_over(failure),
                })
                .collect();
            if open.is_empty() || (!responses.is_empty() && Instant::now() >= deadline) {
                return Ok(responses);
            }
            if !responses.is_empty() {
                tokio::time::sleep(BACKOFF).await;
            }
            self.list_offsets_once(&open, &mut responses).await?;
        }
    }

    async fn list_offsets_once(
        &self,
        wanted: &[&(TopicPartition, i64)],
        responses: &mut PerPartition<i64>,
    ) -> Result<(), Failure> {
        let names = names_of(wanted.iter().map(|(partition, _)| partition));
        let leaders = Leaders::new(&self.metadata(Some(&names)).await?.topics);
        let mut by_leader: BTreeMap<i32, BTreeMap<&Arc<str>, Vec<ListOffsetsPartition>>> = BTreeMap::new();
        for (partition, timestamp) in wanted {
            match leaders.of(partition) {
                Ok(leader) => {
                    by_leader.entry(leader).or_default().entry(&partition.topic).or_default().push(
                        ListOffsetsPartition {
                            partition_index: partition.partition,
                            timestamp: *timestamp,
                            ..Default::default()
                        },
                    );
                }
                Err(failure) => drop(responses.insert(partition.clone(), Err(failure))),
            }
        }
        for (leader, topics) in by_leader {
            let requested: Vec<TopicPartition> = topics
                .iter()
                .flat_map(|(topic, partitions)| {
                    partitions.iter().map(|requested| (*topic, requested.partition_index))
                })
                .map(|(topic, partition)| TopicPartition { topic: Arc::clone(topic), partition })
                .collect();
            let request = ListOffsetsRequest {
                topics: topics
                    .into_iter()
                    .map(|(name, partitions)| ListOffsetsTopic { name: Str::from(&**name), partitions })
                    .collect(),
                ..Default::default()
            };
            let response = match self.node(leader).await {
                Ok(node) => node.request(&request).await.map_err(ConnectionError::into_failure),
                Err(failure) => Err(failure),
            };
            let response = match response {
                Ok(response) => response,
                Err(failure) => {
                    responses
                        .extend(requested.into_iter().map(|partition| (partition, Err(failure.clone()))));
                    continue;
                }
            };
            for topic in response.topics {
                let name: Arc<str> = (&*topic.name).into();
                for partition in topic.partitions {
                    let key =
                        TopicPartition { topic: Arc::clone(&name), partition: partition.partition_index };
                    let result = match partition.error_code {
                        0 => Ok(partition.offset),
                        code => {
                            Err(kafka_failure(code, &key.to_string(), &format!("offsets of {key}"), None))
                        }
                    };
                    responses.insert(key, result);
                }
            }
        }
        Ok(())
    }

    /// Fetches the log start offset and high watermark of each partition.
    ///
    /// Fails if the lookup fails for any partition.
    pub async fn watermarks(
        &self,
        partitions: &[TopicPartition],
    ) -> Result<BTreeMap<TopicPartition, (i64, i64)>, Failure> {
        self.each_watermarks(partitions)
            .await?
            .into_iter()
            .map(|(partition, watermarks)| Ok((partition, watermarks?)))
            .collect()
    }

    /// Like `watermarks`, with a separate result per partition.
    pub async fn each_watermarks(
        &self,
        partitions: &[TopicPartition],
    ) -> Result<PerPartition<(i64, i64)>, Failure> {
        let at = |partition: &TopicPartition, timestamp: i64| (partition.clone(), timestamp);
        let earliest: Vec<_> = partitions.iter().map(|partition| at(partition, EARLIEST)).collect();
        let starts = self.list_each_offset(&earliest).await?;
        let latest: Vec<_> = starts
            .iter()
            .filter(|(_, start)| start.is_ok())
            .map(|(partition, _)| at(partition, LATEST))
            .collect();
        let mut ends = self.list_each_offset(&latest).await?;
        Ok(starts
            .into_iter()
            .map(|(partition, start)| {
                let watermarks = start.and_then(|start| match ends.remove(&partition) {
                    None => Ok((start, start)),
                    Some(end) => Ok((start, end?.max(start))),
                });
                (partition, watermarks)
            })
            .collect())
    }

    /// Resolves `bound` to an offset in each partition. An explicit offset is returned unchanged; other bounds are
    /// clamped to the log's range.
    pub async fn resolve(
        &self,
        bound: Bound,
        watermarks: &BTreeMap<TopicPartition, (i64, i64)>,
    ) -> Result<BTreeMap<TopicPartition, i64>, Failure> {
        let mut by_time = BTreeMap::new();
        if let Bound::Time(time) = bound {
            let wanted: Vec<_> =
                watermarks.keys().map(|partition| (partition.clone(), time.max(0))).collect();
            by_time = self.list_offsets(&wanted).await?;
        }
        let offsets = watermarks.iter().map(|(partition, range)| {
            (partition.clone(), bound.resolve(*range, by_time.get(partition).copied().unwrap_or(-1)))
        });
        Ok(offsets.collect())
    }
}
