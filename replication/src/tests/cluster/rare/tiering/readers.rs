//! Consumers that replay released records: during a history, and from a cluster that is restored from its bucket.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use log_store::{RecordBatch, TimedRecord, disk::RealDisk};
use uuid::Uuid;

use super::{
    super::{
        History,
        checks::{check_visible, visible_in},
        for_another_thread,
        workload::{Record, Workload},
    },
    bucket::{FaultyBucket, Mode},
    offsets::check_restored,
    tier_options,
};
use crate::{
    Isolation, Node, NodeOptions, Partition, Readiness, ReplicationError, Waiting, lock,
    restore::{LowerOffsets, Lowered, Restore, restore},
    tests::{
        Clock, batches_of,
        cluster::{SeededRng, network::Network, sleep_ms},
        memory_dir, options_on,
    },
};

async fn downloaded<T>(
    read: impl Fn() -> Result<Readiness<T>, ReplicationError>,
) -> Result<T, ReplicationError> {
    loop {
        match read()? {
            Readiness::Ready(value) => return Ok(value),
            Readiness::Pending => sleep_ms(5).await,
        }
    }
}

/// What a `read_committed` consumer gets.
#[derive(Default)]
struct Replay {
    visible: BTreeMap<i64, Record>,
    batches: Vec<RecordBatch>,
}

async fn replay(
    leader: &Arc<Partition>,
    range: Range<i64>,
    max_bytes: usize,
) -> Result<Replay, ReplicationError> {
    let mut replay = Replay::default();
    let mut next = range.start;
    while next < range.end {
        let read = || leader.read(next, max_bytes, true, Isolation::ReadCommitted, Waiting::ForDisk);
        let mut first = read();
        // A bucket without latency needs no time, which is real in a drill.
        for _ in 0..20 {
            if matches!(first, Ok(Readiness::Pending)) {
                tokio::task::yield_now().await;
                first = read();
            }
        }
        let read = if let Ok(Readiness::Ready(read)) = first { read } else { downloaded(read).await? };
        // Copies, because slices would keep the cache full.
        let copy = |it: RecordBatch| RecordBatch::from_bytes(it.to_bytes()).unwrap();
        let batches = Vec::from_iter(batches_of(read.slices).into_iter().map(copy));
        replay.visible.extend(visible_in(&batches, read.aborted.unwrap()).split_off(&next));
        assert!(!batches.is_empty(), "{leader:?} has nothing at offset {next}");
        for batch in batches {
            assert!(
                batch.is_crc_valid() && (batch.base_offset()..batch.next_offset()).contains(&next),
                "{batch:?} at {next}"
            );
            next = batch.next_offset();
            replay.batches.push(batch);
        }
    }
    Ok(replay)
}

/// The offset of a batch's first record from `start` on. An erasure leaves gaps.
fn first_record(batch: &RecordBatch, start: i64) -> Option<i64> {
    let mut records = batch.stream().unwrap();
    std::iter::from_fn(|| Some(records.next_record()?.unwrap().offset)).find(|offset| *offset >= start)
}

/// Reads a whole partition, and compares the lookups by time and epoch with its batches.
pub(super) async fn read_all(leader: &Arc<Partition>) -> Result<BTreeMap<i64, Record>, ReplicationError> {
    let offsets = leader.offsets()?;
    let is_erasing = leader.hidden().is_some();
    let Replay { visible, batches } = replay(leader, offsets.log_start..offsets.last_stable, 1 << 20).await?;
    for batch in &batches {
        let epoch = leader.epoch_at(batch.last_offset());
        assert_eq!(epoch, Some(batch.leader_epoch()), "{leader:?} has another epoch for {batch:?}");
    }
    // A lookup may find a record that is being erased.
    if leader.compacted().is_none() && !is_erasing {
        // All records of a batch have one timestamp.
        let first_at = |time: i64| {
            let mut later = batches.iter().filter(|it| it.max_timestamp() >= time);
            let (batch, offset) = later.find_map(|it| Some((it, first_record(it, offsets.log_start)?)))?;
            Some(TimedRecord { offset, timestamp: batch.max_timestamp(), leader_epoch: batch.leader_epoch() })
        };
        let times = Vec::from_iter(batches.iter().map(RecordBatch::max_timestamp).filter(|it| *it > 0));
        for time in times.get(times.len() / 2).copied().into_iter().chain([0]) {
            assert_eq!(
                downloaded(|| leader.offset_for_time(time, Isolation::ReadCommitted)).await?,
                first_at(time)
            );
        }
        let largest = first_at(times.iter().max().copied().unwrap_or(0));
        assert_eq!(downloaded(|| leader.offset_of_max_timestamp()).await?, largest);
    }
    Ok(visible)
}

/// Replays parts of the first topic until the workload stops.
pub(super) async fn consume(workload: Arc<Workload>, network: Arc<Network>, topic: Uuid, seed: u64) {
    let mut chance = SeededRng::new(seed);
    while !lock(&workload.model).is_stopped {
        sleep_ms(10 + chance.below(1000)).await;
        let losses = lock(&workload.model).losses;
        let Some(leader) = network.leader(topic) else { continue };
        let Some(offsets) = leader.offsets().ok().filter(|it| it.log_start < it.local_start) else {
            continue;
        };
        let from = offsets.log_start + chance.below((offsets.local_start - offsets.log_start) as u64) as i64;
        let range = from..offsets.last_stable.min(from + 60);
        let result = replay(&leader, range.clone(), chance.below(3000) as usize).await;
        let model = lock(&workload.model);
        match result {
            Ok(replay) if model.losses == losses => {
                check_visible("a replay", &model, 0, &replay.visible, range)
            }
            Err(ReplicationError::OffsetOutOfRange { offset, .. }) => {
                assert!(offset < leader.offsets().unwrap().log_start, "offset {offset} is out of range");
            }
            _ => {}
        }
    }
}

impl History {
    /// Restores a copy of the bucket as it is now, and checks the records. Returns the ends of the topics.
    pub(super) fn drill(&mut self, takes_over: bool) -> Vec<i64> {
        let objects = lock(&self.tiering().bucket.0).objects.clone();
        let bucket = FaultyBucket::new(0, Mode::Instant, objects.clone());
        let topics = &self.cluster.topics;
        let model = &self.workload.model;
        let drill = async || {
            let dir = memory_dir();
            let mut options = options_on(Arc::new(RealDisk), dir.path(), &Clock::new());
            options = NodeOptions { tier: Some(tier_options(&bucket)), wal_file_bytes: 128 << 10, ..options };
            let lower_offsets: LowerOffsets =
                if lock(model).losses == 0 { check_restored } else { |_, _, _| Ok(Lowered::default()) };
            let request = Restore {
                archive: None,
                takes_over,
                is_forced: true,
                is_dry_run: false,
                accepts_loss: false,
                lower_offsets,
                unfinished_jobs: |_, _| Ok(Vec::new()),
            };
            let restored = restore(options.clone(), &request).await.unwrap();
            let node = Node::start(options).await.unwrap();
            let mut ends = Vec::new();
            for (at, topic) in topics.iter().enumerate() {
                let leader = node.partition(topic.id, 0).unwrap();
                let range =
                    restored.partitions.iter().find(|it| it.topic_id == topic.id).unwrap().offsets.clone();
                let offsets = leader.offsets().unwrap();
                assert_eq!(
                    (offsets.log_start, offsets.last_stable),
                    // An unfinished erasure appends a marker.
                    (range.start, if leader.was_erased() { offsets.high_watermark } else { offsets.log_end }),
                    "{leader:?}"
                );
                ends.push(range.end);
                let visible = read_all(&leader).await.unwrap();
                check_visible(&format!("the restored {leader:?}"), &lock(model), at, &visible, range);
            }
            node.shutdown().await;
            ends
        };
        // The offline node has real threads, for which virtual time would not wait.
        let run =
            || tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(drill());
        let ends = std::thread::scope(|scope| scope.spawn(for_another_thread(run)).join().unwrap());
        assert!(takes_over || lock(&bucket.0).objects == objects, "a clone has changed the bucket");
        ends
    }
}
