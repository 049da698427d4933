//! Sends a keyed record of `produce` where the topic's other records with that key are.
//!
//! A key can be in several partitions, after partitions were added or a producer changed. Compaction works within a
//! partition, so a tombstone has to reach each of them. The first one makes the command read the topic for such *strays*.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher, RandomState},
    sync::Arc,
    time::Duration,
};

use alluvium_cli_terminal::notice::{note, waiting_for, warn};
use alluvium_client::{
    Access, Client,
    consumer::{FetchOptions, Fetcher},
    failure::{Exit, Failure},
    partitioner::Partitioner,
    producer::Producer,
};
use alluvium_formats::records::{self, json::ProducedRecord};

use super::ProduceArgs;

/// How long the first keyed record may wait for the sample that shows the partitioner.
const SAMPLE_TIME: Duration = Duration::from_secs(3);

pub(super) struct Placement<'a> {
    arguments: &'a ProduceArgs,
    client: Arc<Client>,
    topic: Arc<str>,
    has_partitioner: bool,
    /// `None` before the first tombstone.
    strays: Option<Strays>,
}

/// The keys that have a value in a partition to which the partitioner does not send them.
#[derive(Default)]
struct Strays {
    hasher: RandomState,
    /// The key's hash, and the partition. A collision only adds a tombstone.
    places: BTreeSet<(u64, i32)>,
}

impl<'a> Placement<'a> {
    pub(super) fn new(arguments: &'a ProduceArgs, client: Arc<Client>) -> Self {
        Self {
            arguments,
            client,
            topic: arguments.topic.as_str().into(),
            has_partitioner: false,
            strays: None,
        }
    }

    /// Sets the producer's partitioner before its first keyed record.
    pub(super) async fn prepare(
        &mut self,
        record: &ProducedRecord,
        producer: &mut Producer,
    ) -> Result<(), Failure> {
        if !self.has_partitioner && record.key.is_some() {
            producer.partitioner = match self.arguments.partitioner {
                Some(given) => given,
                None => self.detect(producer.partition_count()).await?,
            };
            self.has_partitioner = true;
        }
        Ok(())
    }

    async fn detect(&self, partition_count: i32) -> Result<Partitioner, Failure> {
        let topic = &self.topic;
        if partition_count == 1
            || self.arguments.partition.is_some()
            || !Access::Read.is_granted(&self.client.metadata_with_access(topic).await?)
        {
            return Ok(Partitioner::default());
        }

        match Partitioner::fitting(&self.client, topic, partition_count, SAMPLE_TIME).await?.as_deref() {
            Some([Partitioner::Crc32]) => {
                note(format!("the records are partitioned with crc32, like the newest records of '{topic}'"));
                return Ok(Partitioner::Crc32);
            }
            None => warn(format!(
                "the newest keys of '{topic}' cannot be read in time, so murmur2 is assumed; librdkafka's producers need \
                 --partitioner crc32"
            )),
            Some([]) => warn(format!(
                "the newest keys of '{topic}' fit neither murmur2 nor crc32, so murmur2 may send a key to another \
                 partition than its earlier records"
            )),
            _ => {}
        }
        Ok(Partitioner::default())
    }

    /// For a tombstone that names no partition, a copy for each further partition that has its key. Call `prepare` first.
    pub(super) async fn further_tombstones(
        &mut self,
        record: &ProducedRecord,
        producer: &Producer,
    ) -> Result<Vec<ProducedRecord>, Failure> {
        let (Some(key), None, None) = (&record.key, &record.value, record.partition) else {
            return Ok(Vec::new());
        };
        if self.strays.is_none() {
            let what = format!("the search for the partitions of '{}' that have the key", self.topic);
            self.strays = Some(waiting_for(what, self.find_strays(producer)).await?);
        }

        let strays = self.strays.get_or_insert_default();
        let hash = strays.hasher.hash_one(&key[..]);
        let places = strays.places.extract_if((hash, 0)..=(hash, i32::MAX), |_| true);
        Ok(places
            .map(|(_, partition)| ProducedRecord { partition: Some(partition), ..record.clone() })
            .collect())
    }

    /// Whether a tombstone can miss its key, and the user may find out where.
    async fn may_find_strays(&self) -> Result<bool, Failure> {
        let topic = &self.topic;
        let metadata = self.client.metadata_with_access(topic).await?;
        if Access::DescribeConfigs.is_granted(&metadata) {
            let config = self.client.produce_config(topic).await?;
            // With a key index, the broker rejects a key in another partition.
            if !config.cleanup_policy.compact || config.has_key_index {
                return Ok(false);
            }
        }

        let may_read = Access::Read.is_granted(&metadata);
        if !may_read {
            warn(format!(
                "without the permission to read '{topic}', a tombstone may miss a partition that has its key"
            ));
        }
        Ok(may_read)
    }

    async fn find_strays(&self, producer: &Producer) -> Result<Strays, Failure> {
        let mut strays = Strays::default();
        if producer.partition_count() == 1 || !self.may_find_strays().await? {
            return Ok(strays);
        }

        let partitions = self.client.partitions(std::slice::from_ref(&self.topic)).await?;
        let mut unread = self.client.watermarks(&partitions).await?;
        unread.retain(|_, (start, end)| start < end);
        let starts: BTreeMap<_, _> =
            unread.iter().map(|(partition, held)| (partition.clone(), held.0)).collect();
        let options = FetchOptions { decode: false, skip_unavailable: true, ..Default::default() };
        let mut fetcher = Fetcher::start(Arc::clone(&self.client), starts, options);

        while !unread.is_empty()
            && let Some(fetched) = fetcher.next().await
        {
            let fetched = fetched?;
            if let Some(failure) = fetched.offline {
                return Err(failure);
            }
            let partition = fetched.partition.partition;
            for batch in &fetched.batches {
                // A tombstone in a transaction may have been aborted.
                let may_be_aborted = batch.header().is_transactional();
                let read = records::for_each(batch, |record| {
                    let Some(key) = record.key.filter(|key| producer.partition_of(key) != partition) else {
                        return;
                    };
                    let place = (strays.hasher.hash_one(key), partition);
                    if record.value.is_some() {
                        strays.places.insert(place);
                    } else if !may_be_aborted {
                        strays.places.remove(&place);
                    }
                });
                read.map_err(|reason| {
                    let item = fetched.partition.to_string();
                    let message = format!("records of {item} at offset {}: {reason}", batch.base_offset());
                    Failure::local(Exit::Failed, "DAMAGED_RECORDS", item, message)
                })?;
            }
            if unread.get(&fetched.partition).is_some_and(|(_, end)| fetched.next_offset >= *end) {
                unread.remove(&fetched.partition);
            }
        }
        Ok(strays)
    }
}
