//! Measures the disk space that a trim or a lower retention frees, by watching the replicas shrink.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use alluvium_client::{Client, TopicPartition};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use crate::terminal::{notice::note, output::Column};

pub(super) const FIELD: &str = "freed_bytes";
pub(super) const COLUMN: Column = Column::right("FREED-BYTES", FIELD);

/// Less than this is not worth the wait.
const MIN_BYTES: i64 = 1 << 20;
/// A replica that loses this share of its records is expected to shrink.
const LARGE_SHARE: f64 = 0.25;
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The wait ends when no replica has shrunk for this long, plus the time that a broker may need to copy a segment.
const QUIET: Duration = Duration::from_secs(3);
const COPIED_BYTES_PER_SECOND: i64 = 100 << 20;
const MAX_COPIED_BYTES: i64 = 1 << 30;
/// If no log start offset has moved by then, nothing is deleted.
const RETENTION_DELAY: Duration = Duration::from_millis(1200);
/// The same as `QUIET`, while a replica that has lost a large part of its records has not shrunk yet.
const QUIET_WHILE_DUE: Duration = Duration::from_secs(15);
const MAX_WAIT: Duration = Duration::from_secs(30);

pub(super) struct SpaceWatch<'a> {
    client: &'a Client,
    brokers: Vec<i32>,
    partitions: Vec<TopicPartition>,
    /// The log start offsets and high watermarks before the change.
    watermarks: BTreeMap<TopicPartition, (i64, i64)>,
    /// By partition and broker.
    sizes: BTreeMap<(TopicPartition, i32), i64>,
    freed: BTreeMap<TopicPartition, i64>,
}

impl<'a> SpaceWatch<'a> {
    /// Takes the sizes before the change. They are supplementary, so errors only leave them out.
    pub(super) async fn begin(client: &'a Client, topics: &[Arc<str>]) -> Self {
        let mut watch = Self {
            client,
            brokers: Vec::new(),
            partitions: Vec::new(),
            watermarks: BTreeMap::new(),
            sizes: BTreeMap::new(),
            freed: BTreeMap::new(),
        };
        if !topics.is_empty()
            && let Ok(metadata) = client.metadata(Some(topics)).await
        {
            watch.brokers.extend(metadata.brokers.iter().map(|it| it.node_id));
            for topic in metadata.topics {
                let name: Arc<str> = topic.name.as_deref().unwrap_or_default().into();
                let key = |partition| TopicPartition { topic: Arc::clone(&name), partition };
                watch.partitions.extend(topic.partitions.iter().map(|it| key(it.partition_index)));
            }
            watch.poll().await;
            watch.watermarks = watch.current_watermarks().await;
        }
        watch
    }

    /// The bytes freed on all replicas of each changed partition. It is empty if they are small or cannot be measured.
    pub(super) async fn finish(
        mut self,
        is_changed: &(dyn Fn(&TopicPartition) -> bool + Sync),
    ) -> BTreeMap<TopicPartition, i64> {
        self.sizes.retain(|(partition, _), _| is_changed(partition));
        if self.sizes.values().sum::<i64>() < MIN_BYTES {
            return BTreeMap::new();
        }
        let begun = Instant::now();
        self.partitions.retain(is_changed);
        let deleted = loop {
            let deleted = self.deleted_shares().await;
            if !deleted.is_empty() {
                break deleted;
            }
            if begun.elapsed() > RETENTION_DELAY {
                return BTreeMap::new();
            }
            sleep(POLL_INTERVAL).await;
        };
        let mut due = self.sizes.clone();
        due.retain(|(partition, _), size| {
            deleted
                .get(partition)
                .is_some_and(|share| *share >= LARGE_SHARE && share * *size as f64 >= MIN_BYTES as f64)
        });
        let mut shrunk = Instant::now();
        loop {
            due.retain(|replica, size| self.sizes[replica] >= *size);
            let copied = self.sizes.values().sum::<i64>().min(MAX_COPIED_BYTES);
            let quiet = if due.is_empty() { QUIET } else { QUIET_WHILE_DUE };
            let quiet = quiet + Duration::from_secs((copied / COPIED_BYTES_PER_SECOND).unsigned_abs());
            if copied == 0 || shrunk.elapsed() > quiet || begun.elapsed() > MAX_WAIT {
                if !due.is_empty() {
                    note(format!(
                        "{} replicas have not freed space yet; 'alluvium topic describe' shows the sizes",
                        due.len()
                    ));
                }
                return self.freed;
            }
            sleep(POLL_INTERVAL).await;
            if self.poll().await {
                shrunk = Instant::now();
            }
        }
    }

    async fn current_watermarks(&self) -> BTreeMap<TopicPartition, (i64, i64)> {
        let mut known = BTreeMap::new();
        if let Ok(Ok(all)) = timeout(QUIET, self.client.each_watermarks(&self.partitions)).await {
            known.extend(all.into_iter().filter_map(|(partition, it)| Some((partition, it.ok()?))));
        }
        known
    }

    /// For each partition whose log start offset has moved, the share of its offsets that is deleted.
    async fn deleted_shares(&self) -> BTreeMap<TopicPartition, f64> {
        let mut shares = BTreeMap::new();
        for (partition, (start, _)) in self.current_watermarks().await {
            if let Some((before, end)) = self.watermarks.get(&partition).filter(|(before, _)| start > *before)
            {
                shares.insert(partition, (start - before) as f64 / (end - before).max(1) as f64);
            }
        }
        shares
    }

    /// Returns whether a replica has shrunk. Only decreases count, so that producers do not hide them.
    async fn poll(&mut self) -> bool {
        let requests =
            self.brokers.iter().map(|it| timeout(QUIET, self.client.replica_sizes(*it, &self.partitions)));
        let responses = join_all(requests.collect::<Vec<_>>()).await;
        let mut has_shrunk = false;
        for (broker, sizes) in self.brokers.iter().zip(responses) {
            for (partition, size) in sizes.ok().flatten().unwrap_or_default() {
                let before = self.sizes.insert((partition.clone(), *broker), size).unwrap_or(size);
                *self.freed.entry(partition).or_default() += (before - size).max(0);
                has_shrunk |= size < before;
            }
        }
        has_shrunk
    }
}
