//! The clients of a history. A producer writes for a short time, and then stays silent until its state expires.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use log_store::{
    Marker, RecordBatch,
    batch::{BatchBuilder, TRANSACTIONAL_BIT},
};
use tokio::{
    sync::oneshot,
    task::JoinHandle,
    time::{Instant, timeout},
};
use uuid::Uuid;

use super::{
    super::{Cluster, SeededRng, network::Network, sleep_ms},
    COMPACTED,
};
use crate::{
    Acks, Completion, Node, NodeId, ProducerKey, ReplicationError, lock,
    metadata::{Configs, MetadataError, MetadataRecord, NewTopic},
    tasks,
    tests::batch,
    tests::node_ids,
};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// The keys below this one get no tombstones.
pub(super) const KEPT_KEYS: u8 = 100;
pub(super) const FIRST_DELETED_KEY: u8 = 250;
/// The prefix of the topics that are created and deleted over and over.
pub(super) const SCRATCH: &str = "scratch";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) key: u8,
    /// Unique within a history. `None` for a tombstone.
    pub(super) value: Option<String>,
}

/// What the clients were told.
#[derive(Default)]
pub(super) struct Model {
    /// For each topic, the acknowledged records by offset, and whether their transaction, if any, committed.
    pub(super) acknowledged: [BTreeMap<i64, (Record, bool)>; 2],
    /// Raised when a restore or an unclean election begins, and again when it has ended. Such an event may lose what was
    /// acknowledged before its end.
    pub(super) losses: u32,
    /// Every producer ID that was given out, with the value of `losses` at that time.
    pub(super) producers: BTreeMap<i64, u32>,
    /// The running producers, with their start times.
    pub(super) active: BTreeMap<i64, i64>,
    pub(super) is_stopped: bool,
    /// For each topic and key, the offset below which its records may be erased.
    pub(super) erased_below: [BTreeMap<u8, i64>; 2],
    /// Those of the records whose erasure was confirmed, unless a backup may have brought them back.
    pub(super) erased_bytes: BTreeSet<Vec<u8>>,
}

impl Model {
    pub(super) fn erased_end(&self, topic: usize, key: u8) -> i64 {
        self.erased_below[topic].get(&key).copied().unwrap_or(0)
    }

    /// Whether nothing can have been lost since `losses` had this value.
    fn is_lossless_since(&self, losses: u32) -> bool {
        self.losses == losses && losses.is_multiple_of(2)
    }
}

pub(super) struct Workload {
    network: Arc<Network>,
    nodes: Arc<Mutex<BTreeMap<NodeId, Weak<Node>>>>,
    topics: Vec<Uuid>,
    /// If set, other keys get the tombstones each second, so that no later record hides a lost one.
    rotates_keys_since: Option<Instant>,
    pub(super) model: Mutex<Model>,
}

struct Producer {
    id: i64,
    topic: usize,
    is_transactional: bool,
    sequence: i32,
    /// How many records it has made. Unlike `sequence`, this never goes back.
    records: i32,
    /// The sequence number and the record count of its last batch, if the transaction of that was aborted.
    aborted_batch: Option<(i32, u64)>,
}

impl Workload {
    pub(super) fn new(cluster: &Cluster, rotates_keys: bool) -> Arc<Self> {
        Arc::new(Self {
            network: Arc::clone(&cluster.network),
            nodes: Arc::clone(&cluster.running),
            topics: cluster.topics.iter().map(|topic| topic.id).collect(),
            rotates_keys_since: rotates_keys.then(Instant::now),
            model: Mutex::default(),
        })
    }

    fn first_deleted_key(&self) -> u8 {
        let seconds = self.rotates_keys_since.map_or(0, |it| it.elapsed().as_secs());
        FIRST_DELETED_KEY - (seconds % u64::from(FIRST_DELETED_KEY - KEPT_KEYS)) as u8
    }

    pub(super) fn start(self: &Arc<Self>, seed: u64) -> Vec<JoinHandle<()>> {
        let chance = |client: u64| SeededRng::new(seed * 16 + client);
        let producers = (1..).zip([0, COMPACTED, COMPACTED]);
        let producers =
            producers.map(|(client, topic)| tasks::spawn(Arc::clone(self).produce(topic, chance(client))));
        producers.chain([tasks::spawn(Arc::clone(self).change_metadata(chance(0)))]).collect()
    }

    /// Waits for the clients, and aborts the transactions whose markers a restore or an unclean election has lost.
    pub(super) async fn stop(&self, clients: Vec<JoinHandle<()>>) {
        lock(&self.model).is_stopped = true;
        for client in clients {
            client.await.unwrap();
        }
        for (topic, id) in self.topics.iter().enumerate() {
            // The leader that commits this marker knows all earlier records.
            self.end_transaction(topic, i64::MAX, false).await;
            let states = self.network.replicas(*id).into_iter().flat_map(|it| it.producers());
            let open = BTreeSet::from_iter(
                states.filter(|(_, it)| it.transaction_start.is_some()).map(|(id, _)| id),
            );
            for producer in open.into_iter().filter(|it| self.has_seen_a_loss(*it)) {
                self.end_transaction(topic, producer, false).await;
            }
        }
    }

    fn has_seen_a_loss(&self, producer: i64) -> bool {
        let model = lock(&self.model);
        !model.is_lossless_since(model.producers[&producer])
    }

    fn running(&self) -> Vec<Arc<Node>> {
        lock(&self.nodes).values().filter_map(Weak::upgrade).collect()
    }

    async fn new_producer_id(&self, chance: &mut SeededRng) -> Option<i64> {
        let node = self.running().into_iter().max_by_key(|_| chance.next())?;
        let id = timeout(REQUEST_TIMEOUT, node.next_producer_id()).await.ok()?.ok()?;
        let mut model = lock(&self.model);
        let losses = model.losses;
        assert!(model.producers.insert(id, losses).is_none(), "producer ID {id} was given out twice");
        model.active.insert(id, (node.context.options.now)());
        Some(id)
    }

    async fn produce(self: Arc<Self>, topic: usize, mut chance: SeededRng) {
        while !lock(&self.model).is_stopped {
            let longest_pause_ms = if chance.one_in(10) { 3000 } else { 50 };
            sleep_ms(10 + chance.below(longest_pause_ms)).await;
            let Some(id) = self.new_producer_id(&mut chance).await else { continue };
            let is_transactional = !chance.one_in(3);
            let mut producer =
                Producer { id, topic, is_transactional, sequence: 0, records: 0, aborted_batch: None };
            for _ in 0..=chance.below(4) {
                if let Err(error) = self.transact(&mut producer, &mut chance).await {
                    assert!(self.has_seen_a_loss(id), "{error}");
                    self.end_transaction(topic, id, false).await;
                    break;
                }
            }
            self.reuse_aborted_sequence(&mut producer, &mut chance).await;
            lock(&self.model).active.remove(&id);
        }
    }

    /// Does as librdkafka after it has aborted a transaction without the response to its last batch: the next transaction
    /// gets the sequence numbers of that batch. It must fail, because its batch cannot be stored.
    async fn reuse_aborted_sequence(&self, producer: &mut Producer, chance: &mut SeededRng) {
        let Some((sequence, count)) = producer.aborted_batch else { return };
        producer.sequence = sequence;

        let batch = producer.batch_of(count, self.first_deleted_key(), chance);
        let sent = self.send(producer, VecDeque::from([batch])).await;
        assert!(sent.is_err() || self.has_seen_a_loss(producer.id), "a reused sequence number got {sent:?}");
        self.end_transaction(producer.topic, producer.id, false).await;
    }

    /// Writes a few bursts of batches, in one transaction if the producer is transactional.
    async fn transact(
        &self,
        producer: &mut Producer,
        chance: &mut SeededRng,
    ) -> Result<(), ReplicationError> {
        let losses = lock(&self.model).losses;
        let mut written = Vec::new();
        let mut last_batch = None;
        producer.aborted_batch = None;
        for _ in 0..=chance.below(2) {
            let burst: VecDeque<_> = (0..=chance.below(5))
                .map(|_| producer.batch_of(1 + chance.below(3), self.first_deleted_key(), chance))
                .collect();
            last_batch =
                burst.back().map(|(batch, records)| (batch.header().base_sequence, records.len() as u64));
            written.extend(self.send(producer, burst).await?);
            sleep_ms(chance.below(300)).await;
        }
        let commits = !producer.is_transactional || !chance.one_in(4);
        if producer.is_transactional {
            if chance.one_in(20) {
                // Long enough for the log start offset to pass the transaction's first record.
                sleep_ms(chance.below(10_000)).await;
            }
            self.end_transaction(producer.topic, producer.id, commits).await;
        }
        if !commits {
            producer.aborted_batch = last_batch;
        }
        let mut model = lock(&self.model);
        if model.is_lossless_since(losses) {
            for (offset, record) in written {
                let other = model.acknowledged[producer.topic].insert(offset, (record, commits));
                assert_eq!(other, None, "offset {offset} was acknowledged twice");
            }
        }
        Ok(())
    }

    /// Sends batches without waiting for each other's responses, until all are acknowledged.
    ///
    /// # Errors
    /// A batch got an error that a client would not retry.
    async fn send(
        &self,
        producer: &Producer,
        mut batches: VecDeque<(RecordBatch, Vec<Record>)>,
    ) -> Result<Vec<(i64, Record)>, ReplicationError> {
        let mut written = Vec::new();
        while !batches.is_empty() {
            let mut responses = Vec::new();
            if let Some(leader) = self.network.leader(self.topics[producer.topic]) {
                for (batch, _) in &batches {
                    let (sender, response) = oneshot::channel();
                    responses.push(timeout(REQUEST_TIMEOUT, response));
                    if self.network.one_in(40) {
                        // As for NOT_ENOUGH_REPLICAS.
                        leader.note_rejection(&batch.header());
                        continue;
                    }
                    let guard = producer.is_transactional.then(|| leader.start_verification(producer.id, 0));
                    leader.append_in_transaction(
                        batch.clone(),
                        Acks::All,
                        Completion::Once(sender),
                        guard.flatten(),
                    );
                }
            }
            let mut has_failed = responses.is_empty();
            for response in responses {
                match response.await {
                    Ok(Ok(Ok(appended))) if !has_failed => {
                        written.extend((appended.base_offset..).zip(batches.pop_front().unwrap().1));
                    }
                    Ok(Ok(Err(
                        error @ (ReplicationError::OutOfOrderSequence { .. }
                        | ReplicationError::SequenceReused { .. }
                        | ReplicationError::ProducerFenced { .. }
                        | ReplicationError::NotInTransaction { .. }),
                    ))) => return Err(error),
                    _ => has_failed = true,
                }
            }
            if has_failed {
                sleep_ms(50).await;
            }
        }
        Ok(written)
    }

    async fn end_transaction(&self, topic: usize, producer: i64, commits: bool) {
        loop {
            let (sender, response) = oneshot::channel();
            let marker = Marker { commits, coordinator_epoch: 0 };
            let sent = self.network.leader(self.topics[topic]).map(|leader| {
                leader.end_transaction(
                    ProducerKey { id: producer, epoch: 0 },
                    marker,
                    false,
                    None,
                    None,
                    Completion::Once(sender),
                )
            });
            if matches!(sent, Some(Ok(())))
                && matches!(timeout(REQUEST_TIMEOUT, response).await, Ok(Ok(Ok(_))))
            {
                return;
            }
            sleep_ms(50).await;
        }
    }

    /// Keeps the metadata log growing, so that the controller rewrites it.
    async fn change_metadata(self: Arc<Self>, mut chance: SeededRng) {
        while !lock(&self.model).is_stopped {
            sleep_ms(chance.below(800)).await;
            let Some(node) = self.running().into_iter().find(|it| it.is_active_controller()) else {
                continue;
            };
            // Any change may fail.
            let _ = timeout(REQUEST_TIMEOUT, self.change_once(&node, &mut chance)).await;
        }
    }

    async fn change_once(&self, node: &Node, chance: &mut SeededRng) -> Result<(), MetadataError> {
        let name = format!("{SCRATCH}{}", chance.below(2));
        let configs =
            Configs::from([("segment.ms".to_owned(), (1_000_000 + chance.below(1000)).to_string())]);
        let image = node.metadata();
        match (chance.below(10), image.topics.get(&*name)) {
            (0, Some(topic)) => node.delete_topic(topic.id).await,
            (1, Some(topic)) => node.alter_topic(topic.id, |_| Ok(configs)).await.map(drop),
            (0 | 1, None) => {
                let new = NewTopic {
                    name,
                    partitions: vec![node_ids([1, 2, 3])],
                    configs,
                    is_pinned: true,
                    is_automatic: false,
                };
                let topic = node.create_topics(vec![new], false).await.remove(0)?;
                let leader = self.network.leader(topic.id).ok_or(ReplicationError::NotLeader)?;
                Ok(leader.append_committed(batch(&["a"])).await.map(drop)?)
            }
            _ => {
                let change = |group: u8| MetadataRecord::GroupConfigs {
                    group: (group % 4).to_string(),
                    configs: configs.clone(),
                };
                let records: Vec<_> = (0..30).map(change).collect();
                let controller = Arc::clone(&node.controller);
                let commit = async move {
                    Ok(controller.commit_and_reconcile(&controller.change_lock().await?, &records).await?)
                };
                node.controller.run_to_completion(commit).await
            }
        }
    }
}

impl Producer {
    fn batch_of(
        &mut self,
        count: u64,
        first_deleted_key: u8,
        chance: &mut SeededRng,
    ) -> (RecordBatch, Vec<Record>) {
        let attributes = if self.is_transactional { TRANSACTIONAL_BIT } else { 0 };
        let mut batch = BatchBuilder::default().producer(self.id, 0, self.sequence).attributes(attributes);
        let mut records = Vec::new();
        // Transactions soon overwrite each other, so that compaction can remove their markers.
        let keys = if self.is_transactional { 6 } else { KEPT_KEYS.into() };
        for _ in 0..count {
            let key = if chance.one_in(15) {
                first_deleted_key + chance.below(4) as u8
            } else {
                chance.below(keys) as u8
            };
            let value =
                (key < KEPT_KEYS || chance.one_in(2)).then(|| format!("{}:{}", self.id, self.records));
            batch.append(0, Some(&[key]), value.as_ref().map(String::as_bytes), &[]);
            records.push(Record { key, value });
            self.sequence += 1;
            self.records += 1;
        }
        (batch.build(), records)
    }
}
