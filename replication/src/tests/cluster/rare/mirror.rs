//! A mirror in a history: it copies a modelled source while a client tries to write, and then fails over.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use bytes::Bytes;
use log_store::{
    LeaderEpoch, Marker, RecordBatch,
    batch::{BatchBuilder, TRANSACTIONAL_BIT},
    config::{MIRROR_STATE, MirrorState},
    mirror::Continuation,
};
use tokio::{sync::oneshot, task::JoinHandle, time::timeout};
use uuid::Uuid;

use super::{
    super::{Cluster, SeededRng, network::Network, sleep_ms},
    checks::{batches, offsets_of, read_committed},
};
use crate::{
    Acks, Completion, Node, NodeId, Partition, lock,
    metadata::{Configs, NewTopic, mirrors::MirrorEdits},
    tasks,
    tests::node_ids,
};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// The source's producers have the IDs below this. After the failover, clients use the same IDs.
const PRODUCERS: i64 = 3;

/// The source's log. The value of each record is its offset.
#[derive(Default)]
struct Source {
    batches: Vec<RecordBatch>,
    start: i64,
    end: i64,
    /// The offsets of the records in each open transaction.
    open: BTreeMap<i64, Vec<i64>>,
    /// For each record whose transaction has ended, the offset of the marker, and whether it commits.
    ended: BTreeMap<i64, (i64, bool)>,
    /// The offsets that the mirror was told to skip.
    skipped: Vec<Range<i64>>,
}

impl Source {
    fn grow(&mut self, chance: &mut SeededRng) {
        if chance.one_in(10) {
            self.end += chance.below(1000) as i64;
        }
        let producer = chance.below(PRODUCERS as u64) as i64;
        let mut batch = match self.open.remove(&producer) {
            Some(offsets) if chance.one_in(3) => {
                let commits = !chance.one_in(3);
                self.ended.extend(offsets.into_iter().map(|it| (it, (self.end, commits))));
                Marker { commits, coordinator_epoch: 4 }.into_batch(producer, 5, 0)
            }
            earlier => {
                let offsets = self.end..self.end + 1 + chance.below(6) as i64;
                self.open.insert(producer, earlier.into_iter().flatten().chain(offsets.clone()).collect());
                // Compaction leaves any sequence numbers.
                let sequence = chance.below(3) as i32;
                let mut batch =
                    BatchBuilder::default().producer(producer, 5, sequence).attributes(TRANSACTIONAL_BIT);
                for offset in offsets {
                    batch.append(0, Some(&[0]), Some(offset.to_string().as_bytes()), &[]);
                }
                batch.build()
            }
        };
        batch.set_base_offset(self.end);
        self.end = batch.next_offset();
        self.batches.push(batch);
        if chance.one_in(150) {
            self.start = self.start.max(self.end - chance.below(40) as i64);
        }
    }

    fn fetch(&self, offset: i64, count: usize) -> Bytes {
        let first = self.batches.partition_point(|it| it.next_offset() <= offset);
        self.batches[first..].iter().take(count).flat_map(RecordBatch::to_bytes).collect()
    }

    /// Whether a `read_committed` consumer gets the record from a copy that ends at `end`.
    fn is_visible(&self, offset: i64, end: i64) -> bool {
        self.ended.get(&offset).is_some_and(|(marker, commits)| *commits && *marker < end)
    }
}

pub(super) struct Mirror {
    seed: u64,
    network: Arc<Network>,
    nodes: Arc<Mutex<BTreeMap<NodeId, Weak<Node>>>>,
    topic: Uuid,
    source: Mutex<Source>,
    /// The highest offset up to which a copy was acknowledged.
    copied: Mutex<i64>,
    /// The offsets of the clients' acknowledged records.
    written: Mutex<BTreeSet<i64>>,
}

fn configs(state: Option<MirrorState>) -> Configs {
    let state = state.map(|it| (MIRROR_STATE.to_owned(), it.name().to_owned()));
    state.into_iter().chain([("retention.ms".to_owned(), "-1".to_owned())]).collect()
}

impl Mirror {
    pub(super) async fn create(cluster: &Cluster) -> Arc<Self> {
        let topic = NewTopic {
            name: "mirrored".to_owned(),
            partitions: vec![node_ids([1, 2, 3])],
            configs: configs(Some(MirrorState::Mirroring)),
            is_pinned: true,
            is_automatic: false,
        };
        let created = cluster.elected().await.create_topics(vec![topic], false).await.remove(0);
        Arc::new(Self {
            seed: cluster.seed,
            network: Arc::clone(&cluster.network),
            nodes: Arc::clone(&cluster.running),
            topic: created.unwrap().id,
            source: Mutex::default(),
            copied: Mutex::default(),
            written: Mutex::default(),
        })
    }

    pub(super) fn start(self: &Arc<Self>) -> JoinHandle<()> {
        let mirror = Arc::clone(self);
        tasks::spawn(async move {
            // The copier and the client do not learn of the failover.
            tokio::select! {
                biased;
                () = mirror.fail_over(SeededRng::new(mirror.seed * 16 + 5)) => {}
                () = mirror.copy(SeededRng::new(mirror.seed * 16 + 6)) => {}
                () = mirror.grow(SeededRng::new(mirror.seed * 16 + 7)) => {}
                () = mirror.intrude() => {}
            }
        })
    }

    async fn grow(&self, mut chance: SeededRng) {
        loop {
            sleep_ms(chance.below(40)).await;
            lock(&self.source).grow(&mut chance);
        }
    }

    /// The leader and its epoch, if the confirmed metadata has the topic in this state.
    async fn leader_in(&self, state: MirrorState) -> Option<(Arc<Partition>, LeaderEpoch)> {
        let leader = self.network.leader(self.topic)?;
        let epoch = leader.offsets().ok()?.epoch;
        let hosts = |it: &Arc<Node>| it.context.replicas.by_replica(leader.replica()).is_some();
        let node = lock(&self.nodes).values().filter_map(Weak::upgrade).find(hosts)?;
        let image = timeout(REQUEST_TIMEOUT, node.confirmed_metadata()).await.ok()?.ok()?;
        (image.topics_by_id[&self.topic].configs == configs(Some(state))).then_some((leader, epoch))
    }

    async fn copy(&self, mut chance: SeededRng) {
        loop {
            sleep_ms(50).await;
            if let Some((leader, epoch)) = self.leader_in(MirrorState::Mirroring).await {
                while timeout(REQUEST_TIMEOUT, self.copy_once(&leader, epoch, &mut chance)).await
                    == Ok(Some(()))
                {
                    sleep_ms(chance.below(150)).await;
                }
            }
        }
    }

    /// Appends several fetches without waiting for the commits.
    async fn copy_once(
        &self,
        leader: &Arc<Partition>,
        epoch: LeaderEpoch,
        chance: &mut SeededRng,
    ) -> Option<()> {
        let mut next = leader.settled_offsets(epoch).ok()?.log_end;
        let start = lock(&self.source).start;
        if next < start {
            lock(&self.source).skipped.push(next..start);
            return leader.mirror_writer(epoch).skip_to(start).await.ok();
        }
        leader.mirroring().note_source_start(start);
        let mut commits = Vec::new();
        for _ in 0..=chance.below(3) {
            let fetched = lock(&self.source).fetch(next, 1 + chance.below(12) as usize);
            let copy = Continuation::of(fetched, next, leader.max_batch_bytes());
            assert_eq!(copy.error, None, "seed {}", self.seed);
            next = copy.next_offset;
            // As if the disk were full for a moment.
            if !copy.batches.is_empty() && !chance.one_in(30) {
                let (sender, commit) = oneshot::channel();
                leader.mirror_writer(epoch).append(copy.batches, Completion::Once(sender));
                commits.push((next, commit));
            }
        }
        for (end, commit) in commits {
            commit.await.ok()?.ok()?;
            let mut copied = lock(&self.copied);
            *copied = end.max(*copied);
        }
        Some(())
    }

    /// Tries to write at each replica, however stale it is.
    async fn intrude(&self) {
        loop {
            sleep_ms(300).await;
            for replica in self.network.replicas(self.topic) {
                self.write(&replica, BatchBuilder::default()).await;
            }
        }
    }

    async fn write(&self, replica: &Arc<Partition>, mut batch: BatchBuilder) -> bool {
        batch.append(0, Some(&[1]), None, &[]);
        let (sender, response) = oneshot::channel();
        replica.append(batch.build(), Acks::All, Completion::Once(sender));
        let Ok(Ok(Ok(appended))) = timeout(REQUEST_TIMEOUT, response).await else { return false };
        assert!(
            lock(&self.written).insert(appended.base_offset),
            "seed {}: {appended:?} is repeated",
            self.seed
        );
        true
    }

    async fn fail_over(&self, mut chance: SeededRng) {
        sleep_ms(3000 + chance.below(15_000)).await;
        self.set_state(Some(MirrorState::Stopping)).await;
        loop {
            if let Some((leader, epoch)) = self.leader_in(MirrorState::Stopping).await
                && matches!(timeout(REQUEST_TIMEOUT, leader.mirror_writer(epoch).stop()).await, Ok(Ok(_)))
            {
                break;
            }
            sleep_ms(50).await;
        }
        self.set_state(None).await;
        // A copied producer with the same ID has a higher epoch, and would fence these.
        for producer in 0..PRODUCERS {
            loop {
                sleep_ms(200).await;
                let batch = BatchBuilder::default().producer(producer, 0, 0);
                if let Some(leader) = self.network.leader(self.topic)
                    && self.write(&leader, batch).await
                {
                    break;
                }
            }
        }
    }

    async fn set_state(&self, state: Option<MirrorState>) {
        loop {
            let edits = MirrorEdits { topics: vec![(self.topic, configs(state))], ..MirrorEdits::default() };
            let node =
                lock(&self.nodes).values().filter_map(Weak::upgrade).find(|it| it.is_active_controller());
            if let Some(node) = node
                && matches!(
                    timeout(REQUEST_TIMEOUT, node.change_mirrors(Box::new(|_| Ok(edits)))).await,
                    Ok(Ok(()))
                )
            {
                return;
            }
            sleep_ms(100).await;
        }
    }

    /// Call this after the failover, with all nodes running.
    pub(super) async fn check_at_rest(&self) {
        let last = lock(&self.written).last().copied().unwrap();
        let has_all = |it: &Arc<Partition>| offsets_of(it).is_some_and(|it| it.high_watermark > last);
        while !self.network.replicas(self.topic).iter().all(has_all) {
            sleep_ms(100).await;
        }
        for replica in &self.network.replicas(self.topic) {
            self.check(replica);
        }
    }

    fn check(&self, replica: &Partition) {
        let name = format!("seed {}: {replica:?} (replica {})", self.seed, replica.replica());
        let source = lock(&self.source);
        let offsets = offsets_of(replica).unwrap();
        assert!(offsets.log_start <= source.start, "{name} has deleted records that the source still has");
        assert_eq!(offsets.last_stable, offsets.high_watermark, "{name} has an open transaction");
        let rebuilt = replica.rebuild_producers().into_iter();
        let rebuilt = rebuilt.flat_map(|(_, state)| Vec::from_iter(state.iter().map(|(_, it)| it.epoch)));
        let mut epochs = replica.producers().into_iter().map(|(_, it)| it.epoch).chain(rebuilt);
        assert!(epochs.all(|it| it == 0), "{name} remembers a copied producer");
        // The failover's markers have the time of this cluster, and the clients' batches another epoch.
        let is_copied = |it: &RecordBatch| {
            it.record_count() == 0 || it.header().producer_epoch == 5 && it.header().max_timestamp == 0
        };
        let all = batches(replica, offsets.log_start, offsets.high_watermark);
        let end = all.iter().find(|it| !is_copied(it)).unwrap().base_offset();
        assert!(end >= *lock(&self.copied), "{name} has lost acknowledged batches from offset {end} on");
        let (copied, written): (BTreeMap<_, _>, BTreeMap<_, _>) =
            read_committed(replica, offsets).into_iter().partition(|(_, it)| it.key == 0);
        assert!(
            lock(&self.written).iter().all(|it| *it >= end && written.contains_key(it)),
            "{name} has lost a client's record"
        );
        for (offset, record) in &copied {
            assert_eq!(record.value, Some(offset.to_string()), "{name} has a record at another offset");
            assert!(
                source.is_visible(*offset, end),
                "{name} shows the uncommitted record at offset {offset}"
            );
        }
        for offset in source.ended.range(offsets.log_start..).map(|(offset, _)| offset) {
            let may_miss = source.skipped.iter().any(|it| it.contains(offset));
            assert!(
                copied.contains_key(offset) || may_miss || !source.is_visible(*offset, end),
                "{name} lacks offset {offset}"
            );
        }
    }
}
