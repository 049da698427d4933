//! Measures the disk space that a trim or a lower retention frees, by watching the replicas shrink.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use alluvium_cli_terminal::{notice::note, output::Column};
use alluvium_client::{Client, TopicPartition};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::position::Watermarks;

pub(super) const FIELD: &str = "freed_bytes";
pub(super) const COLUMN: Column = Column::right("FREED-BYTES", FIELD);

/// Less than this is not worth the wait.
const MIN_BYTES: i64 = 1 << 20;
/// A replica that loses this share of its records is expected to shrink.
const LARGE_SHARE: f64 = 0.25;
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The wait ends when no replica has shrunk for this long, plus the time that a broker may need to copy a segment. It is
/// also the timeout of each request.
const QUIET: Duration = Duration::from_secs(3);
/// A broker frees the start of a segment by copying the rest. These two estimate how long that takes.
const COPIED_BYTES_PER_SECOND: i64 = 100 << 20;
const MAX_COPIED_BYTES: i64 = 1 << 30;
/// If no log start offset has moved this long after the change, it has deleted nothing.
const RETENTION_DELAY: Duration = Duration::from_millis(1200);
/// The same as `QUIET`, while a replica that has lost a large part of its records has not shrunk yet.
const QUIET_WHILE_DUE: Duration = Duration::from_secs(15);
const MAX_WAIT: Duration = Duration::from_secs(30);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Replica {
    partition: TopicPartition,
    broker: i32,
}

/// Call `begin` before the change that deletes records, and `finish` after it.
pub(super) struct SpaceWatch<'a> {
    client: &'a Client,
    brokers: Vec<i32>,
    partitions: Vec<TopicPartition>,
    /// The log start offsets and high watermarks before the change.
    watermarks: Watermarks,
    /// The latest size of each replica, in bytes.
    sizes: BTreeMap<Replica, i64>,
    /// By how many bytes the replicas of each partition have shrunk.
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
        if topics.is_empty() {
            return watch;
        }
        let Ok(metadata) = client.metadata(Some(topics)).await else { return watch };

        watch.brokers.extend(metadata.brokers.iter().map(|broker| broker.node_id));
        for topic in metadata.topics {
            let name: Arc<str> = topic.name.as_deref().unwrap_or_default().into();
            for partition in &topic.partitions {
                watch
                    .partitions
                    .push(TopicPartition { topic: Arc::clone(&name), partition: partition.partition_index });
            }
        }

        watch.poll().await;
        watch.watermarks = watch.current_watermarks().await;
        watch
    }

    /// The bytes freed on all replicas of each changed partition. It is empty if they are small or cannot be measured.
    pub(super) async fn finish(
        mut self,
        is_changed: &(dyn Fn(&TopicPartition) -> bool + Sync),
    ) -> BTreeMap<TopicPartition, i64> {
        self.sizes.retain(|replica, _| is_changed(&replica.partition));
        self.partitions.retain(is_changed);
        if self.total_bytes() < MIN_BYTES {
            return BTreeMap::new();
        }

        let begun = Instant::now();
        let Some(deleted_shares) = self.wait_for_deletion(begun).await else { return BTreeMap::new() };

        let mut due = self.sizes.clone();
        due.retain(|replica, size| {
            let Some(&share) = deleted_shares.get(&replica.partition) else { return false };
            share >= LARGE_SHARE && share * *size as f64 >= MIN_BYTES as f64
        });

        let late_replicas = self.wait_until_quiet(due, begun).await;
        if late_replicas > 0 {
            note(format!(
                "{late_replicas} replicas have not freed space yet; 'alluvium topic describe' shows the sizes"
            ));
        }
        self.freed
    }

    /// Waits until a log start offset moves, and returns `deleted_shares`. `None` if none moves in time.
    async fn wait_for_deletion(&self, begun: Instant) -> Option<BTreeMap<TopicPartition, f64>> {
        loop {
            let shares = self.deleted_shares().await;
            if !shares.is_empty() {
                return Some(shares);
            }
            if begun.elapsed() > RETENTION_DELAY {
                return None;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Polls the sizes until they stop shrinking. `due` has the sizes of the replicas that are expected to shrink.
    /// Returns how many of those have not.
    async fn wait_until_quiet(&mut self, mut due: BTreeMap<Replica, i64>, begun: Instant) -> usize {
        let mut last_shrunk = Instant::now();
        loop {
            due.retain(|replica, size| self.sizes[replica] >= *size);

            let copied_bytes = self.total_bytes().min(MAX_COPIED_BYTES);
            let copy_time = Duration::from_secs((copied_bytes / COPIED_BYTES_PER_SECOND).unsigned_abs());
            let quiet = if due.is_empty() { QUIET } else { QUIET_WHILE_DUE };
            if copied_bytes == 0 || last_shrunk.elapsed() > quiet + copy_time || begun.elapsed() > MAX_WAIT {
                return due.len();
            }

            sleep(POLL_INTERVAL).await;
            if self.poll().await {
                last_shrunk = Instant::now();
            }
        }
    }

    fn total_bytes(&self) -> i64 {
        self.sizes.values().sum()
    }

    /// Leaves out the partitions that fail or do not respond soon.
    async fn current_watermarks(&self) -> Watermarks {
        let Ok(Ok(responses)) = timeout(QUIET, self.client.each_watermarks(&self.partitions)).await else {
            return Watermarks::new();
        };
        responses.into_iter().filter_map(|(partition, response)| Some((partition, response.ok()?))).collect()
    }

    /// For each partition whose log start offset has moved, the share of its offsets that is deleted.
    async fn deleted_shares(&self) -> BTreeMap<TopicPartition, f64> {
        let mut shares = BTreeMap::new();
        for (partition, (start, _)) in self.current_watermarks().await {
            if let Some(&(old_start, old_end)) = self.watermarks.get(&partition)
                && start > old_start
            {
                shares.insert(partition, (start - old_start) as f64 / (old_end - old_start).max(1) as f64);
            }
        }
        shares
    }

    /// Updates the sizes, and returns whether a replica has shrunk. Only decreases count as freed, so that producers do
    /// not hide them.
    async fn poll(&mut self) -> bool {
        let requests = self
            .brokers
            .iter()
            .map(|broker| timeout(QUIET, self.client.replica_sizes(*broker, &self.partitions)));
        let responses = join_all(requests.collect::<Vec<_>>()).await;

        let mut has_shrunk = false;
        for (&broker, sizes) in self.brokers.iter().zip(responses) {
            for (partition, size) in sizes.ok().flatten().unwrap_or_default() {
                let replica = Replica { partition: partition.clone(), broker };
                let old_size = self.sizes.insert(replica, size).unwrap_or(size);
                *self.freed.entry(partition).or_default() += (old_size - size).max(0);
                has_shrunk |= size < old_size;
            }
        }
        has_shrunk
    }
}
