//! A client that commits offsets, and the rule for restoring them: the bucket has all records that were committed before.
//!
//! Each commit is a record in the group topic. It names another topic, and its high watermark at the time.

use std::{
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use bytes::{Buf, BufMut, Bytes};
use log_store::{
    RecordBatch,
    batch::{BatchBuilder, compression::RecordDecompressor},
};
use tokio::{task::JoinHandle, time::timeout};
use uuid::Uuid;

use super::{
    super::{COMPACTED, History},
    bucket::State,
    has_retention,
};
use crate::{
    archive::{
        CLUSTER,
        checkpoint::{snapshot_key, split_batches},
        cluster::ClusterBackup,
        document::Document,
    },
    lock,
    metadata::{Configs, NewTopic},
    restore::{GroupLog, Lowered, RestoredPartition},
    tasks,
    tests::cluster::{SeededRng, sleep_ms},
    tests::node_ids,
};

pub(super) const GROUP_TOPIC: &str = "__consumer_offsets";

/// The end of the group topic's acknowledged records.
#[derive(Clone, Default)]
pub(super) struct Commits(Arc<AtomicI64>);

struct Commit {
    topic: Uuid,
    high_watermark: i64,
}

impl Commit {
    fn to_batch(&self) -> RecordBatch {
        let mut value = Vec::new();
        value.put_u128(self.topic.as_u128());
        value.put_i64(self.high_watermark);

        let mut builder = BatchBuilder::default();
        builder.append(0, None, Some(&value), &[]);
        builder.build()
    }

    fn all_in(batches: &[RecordBatch]) -> Vec<Self> {
        let mut decompressor = RecordDecompressor::default();
        let mut commits = Vec::new();
        for batch in batches {
            for record in batch.records_in(&mut decompressor).unwrap() {
                let mut value = record.unwrap().value.unwrap();
                commits
                    .push(Self { topic: Uuid::from_u128(value.get_u128()), high_watermark: value.get_i64() });
            }
        }
        commits
    }
}

/// For a restore: checks the commits that it would restore.
pub(super) fn check_restored(
    log: GroupLog<'_>,
    partitions: &[RestoredPartition],
    _: i64,
) -> Result<Lowered, String> {
    for commit in Commit::all_in(log.at_checkpoint.unwrap_or_default()) {
        let restored = partitions.iter().find(|partition| partition.topic_id == commit.topic).unwrap();
        assert!(
            commit.high_watermark <= restored.offsets.end,
            "{restored:?} lacks {}",
            commit.high_watermark
        );
    }
    Ok(Lowered::default())
}

/// The group topic as of the checkpoint in the bucket.
fn at_checkpoint(bucket: &State) -> Vec<RecordBatch> {
    let object = |key: &str| -> Option<Bytes> {
        let suffix = format!("/{key}");
        bucket.objects.iter().find(|(path, _)| path.ends_with(&suffix)).map(|(_, bytes)| bytes.clone())
    };
    let Some(bytes) = object(CLUSTER) else { return Vec::new() };
    let backup = ClusterBackup::decode(Document::decode(CLUSTER, &bytes).unwrap().body).unwrap();
    let Some(snapshot) = backup.checkpoint.and_then(|checkpoint| checkpoint.snapshots.first().copied())
    else {
        return Vec::new();
    };

    let sealed = object(&snapshot_key(snapshot.name)).expect("the checkpoint lists a missing snapshot");
    split_batches(sealed.slice(..sealed.len() - size_of::<u32>())).unwrap()
}

impl History {
    pub(super) async fn start_committing(&mut self) -> JoinHandle<()> {
        let new_topic = NewTopic {
            name: GROUP_TOPIC.to_owned(),
            partitions: vec![node_ids([1, 2, 3])],
            configs: Configs::from([("retention.ms".to_owned(), "-1".to_owned())]),
            is_pinned: true,
            is_automatic: false,
        };
        let mut created = self.cluster.elected().await.create_topics(vec![new_topic], false).await;
        let group_topic = created.remove(0).unwrap().id;

        // With retention, the first topic's uploads are switched off at times. It then holds nothing back.
        let first = if has_retention(self.cluster.seed) { COMPACTED } else { 0 };
        let topics: Vec<_> = self.cluster.topics[first..].iter().map(|topic| topic.id).collect();
        let workload = Arc::clone(&self.workload);
        let network = Arc::clone(&self.cluster.network);
        let commits = self.tiering().commits.clone();
        let mut chance = SeededRng::new(self.cluster.seed * 16 + 10);

        tasks::spawn(async move {
            while !lock(&workload.model).is_stopped {
                // The longer pauses let a checkpoint reuse its snapshot.
                let longest_ms = if chance.below(20) == 0 { 4000 } else { 200 };
                sleep_ms(10 + chance.below(longest_ms)).await;

                let topic = topics[chance.below(topics.len() as u64) as usize];
                let Some(Ok(offsets)) = network.leader(topic).map(|leader| leader.offsets()) else {
                    continue;
                };
                let Some(coordinator) = network.leader(group_topic) else { continue };
                let batch = Commit { topic, high_watermark: offsets.high_watermark }.to_batch();
                if let Ok(Ok(_)) = timeout(Duration::from_secs(1), coordinator.append_committed(batch)).await
                {
                    let end = coordinator.offsets().map_or(0, |offsets| offsets.high_watermark);
                    commits.0.fetch_max(end, Ordering::Relaxed);
                }
            }
        })
    }

    /// A loss takes records that were committed, and the live cluster's offsets are then ahead too.
    pub(super) fn check_checkpoint(&self, bucket: &State) {
        let commits = Commit::all_in(&at_checkpoint(bucket));
        if lock(&self.workload.model).losses > 0 {
            return;
        }

        for topic in &self.cluster.topics {
            let of_topic = commits.iter().filter(|commit| commit.topic == topic.id);
            let needed = of_topic.map(|commit| commit.high_watermark).max().unwrap_or(0);
            let end = bucket.manifest(topic.id).end;
            assert!(
                needed <= end,
                "seed {}: the checkpoint has an offset that was committed when {} ended at {needed}, but the bucket ends at {end}",
                self.cluster.seed,
                topic.name
            );
        }
    }

    /// After a flush, the checkpoint has each acknowledged commit.
    pub(super) async fn check_flushed_offsets(&mut self) {
        if lock(&self.workload.model).losses > 0 {
            return;
        }

        let mut attempts = 0;
        while let Err(error) = self.cluster.elected().await.tier().flush_offsets().await {
            assert!(attempts < 10, "seed {}: {error}", self.cluster.seed);
            attempts += 1;
            sleep_ms(500).await;
        }

        let seed = self.cluster.seed;
        let tiering = self.tiering();
        let end = at_checkpoint(&lock(&tiering.bucket.0)).last().map_or(0, RecordBatch::next_offset);
        let acknowledged = tiering.commits.0.load(Ordering::Relaxed);
        assert!(acknowledged <= end, "seed {seed}: the checkpoint has {end} of {acknowledged} commits");
    }
}
