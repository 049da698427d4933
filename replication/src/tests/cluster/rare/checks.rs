//! The checks of a history. They only read, so they cannot wake or repair what they look at.

use std::collections::{BTreeMap, BTreeSet};

use log_store::{Marker, RecordBatch, producer_state::AbortedTransaction, producer_state::Producer};

use super::{
    COMPACTED, History, images,
    workload::{KEPT_KEYS, Model, Record, SCRATCH},
};
use crate::{Offsets, Partition, Waiting, lock, partition::Health, tests::batches_of};

/// The offsets of a replica's local log, unless it is stopped or in the middle of a snapshot.
pub(super) fn offsets_of(replica: &Partition) -> Option<Offsets> {
    let offsets = replica.offsets().or_else(|_| replica.follower_offsets()).ok()?;
    let offsets = Offsets {
        log_start: offsets.local_start,
        last_stable: offsets.last_stable.max(offsets.local_start),
        ..offsets
    };
    (replica.log().log_start() == offsets.log_start && replica.log().floor() <= replica.applied().last)
        .then_some(offsets)
}

pub(super) fn batches(replica: &Partition, mut from: i64, end: i64) -> Vec<RecordBatch> {
    let mut all = Vec::new();
    while from < end {
        let read = batches_of(replica.read_applied(from, 1 << 20, end).unwrap());
        let Some(last) = read.last() else { break };
        from = last.next_offset();
        all.extend(read);
    }
    all
}

/// The records that a `read_committed` consumer gets, by offset.
pub(super) fn read_committed(replica: &Partition, offsets: Offsets) -> BTreeMap<i64, Record> {
    let range = offsets.log_start..offsets.last_stable;
    let aborted = replica.ended_in(range.clone(), Waiting::ForDisk).unwrap().unwrap();
    let aborted = aborted.into_iter().map(AbortedTransaction::from).collect();
    visible_in(&batches(replica, range.start, range.end), aborted).split_off(&range.start)
}

pub(super) fn visible_in(
    batches: &[RecordBatch],
    mut aborted: Vec<AbortedTransaction>,
) -> BTreeMap<i64, Record> {
    let mut aborting = BTreeSet::new();
    let mut visible = BTreeMap::new();
    for batch in batches {
        let begun = aborted.extract_if(.., |transaction| transaction.first_offset < batch.next_offset());
        aborting.extend(begun.map(|transaction| transaction.producer_id));
        if batch.header().is_control() {
            aborting.retain(|it| *it != batch.producer_id() || Marker::read(batch).unwrap().commits);
        } else if !aborting.contains(&batch.producer_id()) {
            let mut records = batch.stream().unwrap();
            while let Some(record) = records.next_record().transpose().unwrap() {
                let value = record.value.map(|it| String::from_utf8(it.to_vec()).unwrap());
                visible.insert(record.offset, Record { key: record.key.unwrap()[0], value });
            }
        }
    }
    visible
}

impl History {
    fn name(&self, replica: &Partition) -> String {
        format!("seed {}: {replica:?} (replica {})", self.cluster.seed, replica.replica())
    }

    pub(super) fn check_while_running(&mut self) {
        let seed = self.cluster.seed;
        assert_eq!(images::difference(), None, "seed {seed}");
        assert_eq!(*lock(&self.cluster.fatal), [""; 0], "seed {seed}: a node aborts");
        for topic in 0..self.cluster.topics.len() {
            self.check_uploads_are_synced(topic);
            for replica in self.cluster.network.replicas(self.cluster.topics[topic].id) {
                let cause = || (replica.applied_offsets().err(), replica.corruption());
                assert!(
                    replica.health() != Health::Corrupt,
                    "{} is corrupt: {:?}",
                    self.name(&replica),
                    cause()
                );
                let Some(offsets) = offsets_of(&replica).filter(|_| self.cluster.chance.one_in(3)) else {
                    continue;
                };
                // The cleaner runs on another thread, and waits for this lock before it replaces segments.
                let _files = lock(replica.directory_owner());
                self.check_derived_state(&replica, offsets);
                // A follower may have copied the gap of a compacted record, and not yet the record that replaced it.
                if topic != COMPACTED || replica.is_leader() {
                    self.check_records(topic, &replica, offsets);
                }
            }
        }
    }

    /// The bucket must have no record that a power cut could take from every replica.
    fn check_uploads_are_synced(&self, topic: usize) {
        let Some(tiering) = &self.tiering else { return };
        let id = self.cluster.topics[topic].id;
        let is_comparable =
            self.cluster.alive() == self.cluster.members.len() && lock(&self.workload.model).losses == 0;
        if !self.has_write_caching() || !is_comparable {
            return;
        }

        let replicas = self.cluster.network.replicas(id);
        let offsets: Option<Vec<Offsets>> = replicas.iter().map(|replica| offsets_of(replica)).collect();
        if let Some(synced) = offsets.and_then(|all| all.iter().map(|offsets| offsets.durable_end).max()) {
            let uploaded = tiering.uploaded_end(id);
            assert!(
                uploaded <= synced,
                "seed {}: uploaded to {uploaded}, but synced to {synced}",
                self.cluster.seed
            );
        }
    }

    /// Call this once the clients have stopped and the replicas have caught up. Returns the number of records that were
    /// acknowledged.
    pub(super) fn check_at_rest(&mut self) -> usize {
        self.check_while_running();
        for (topic, info) in self.cluster.topics.iter().enumerate() {
            let mut first = None;
            for replica in self.cluster.network.replicas(info.id) {
                let name = self.name(&replica);
                let Some(offsets) = offsets_of(&replica) else { continue };
                let _files = lock(replica.directory_owner());
                assert_eq!(offsets.last_stable, offsets.high_watermark, "{name} has an open transaction");
                self.check_derived_state(&replica, offsets);
                let visible = self.check_records(topic, &replica, offsets);
                let mut table = BTreeMap::from_iter(visible.into_values().map(|it| (it.key, it.value)));
                table.retain(|_, value| value.is_some());
                // The replicas may be in the middle of a release.
                table.retain(|_, _| self.tiering.is_none() || topic == COMPACTED);
                assert_eq!(&table, first.get_or_insert_with(|| table.clone()), "{name} has other values");
            }
            assert!(first.is_some(), "seed {}: no replica of {} can be read", self.cluster.seed, info.name);
        }
        let model = lock(&self.workload.model);
        let mut kept = (0..self.cluster.members.len()).flat_map(|at| self.cluster.set_aside(at));
        let kept = kept.find(|it| !it.starts_with(SCRATCH) && !it.ends_with("-replaced") && it != "segments");
        assert!(kept.is_none() || model.losses > 0, "seed {}: {kept:?} was set aside", self.cluster.seed);
        model.acknowledged.iter().map(BTreeMap::len).sum()
    }

    /// The producer state, the last stable offset and the leader epochs must be what the snapshots and the log say.
    fn check_derived_state(&self, replica: &Partition, offsets: Offsets) {
        let name = self.name(replica);
        let model = lock(&self.workload.model);
        // After a restart, a replica applies batches again that have let it compact their producers' earlier ones.
        let unapplied = batches(replica, offsets.high_watermark, offsets.log_end);
        let is_superseded = |id: i64| {
            replica.compacted().is_some() && unapplied.iter().any(|batch| batch.header().producer_id == id)
        };
        // Replicas expire and compact the producers that have stopped at different times.
        let summary = |id: i64, state: &Producer| {
            let is_compared = model.active.contains_key(&id) && !is_superseded(id);
            let sequence = is_compared.then(|| (state.epoch, state.last_sequence()));
            (sequence.is_some() || state.transaction_start.is_some())
                .then_some((id, (sequence, state.transaction_start)))
        };
        let live =
            BTreeMap::from_iter(replica.producers().iter().filter_map(|(id, state)| summary(*id, state)));
        // The same holds for the end of a transaction.
        let may_differ = (replica.compacted().is_some() || replica.was_erased())
            && unapplied.iter().any(|it| it.header().is_control());
        for (from, state) in if may_differ { Vec::new() } else { replica.rebuild_producers() } {
            let rebuilt = BTreeMap::from_iter(state.iter().filter_map(|(id, state)| summary(id, state)));
            assert_eq!(live, rebuilt, "{name}: its producers differ from a rebuild from offset {from}");
            let stable =
                state.first_unstable_offset().unwrap_or(offsets.high_watermark).max(offsets.log_start);
            assert_eq!(offsets.last_stable, stable, "{name}: its last stable offset differs from a rebuild");
        }
        let epochs = replica.log().terms();
        for header in batches(replica, offsets.log_start, offsets.log_end).iter().map(RecordBatch::header) {
            let epoch =
                epochs.iter().rfind(|it| it.start_offset <= header.base_offset).map(|it| it.term as i32);
            assert_eq!(epoch, Some(header.partition_leader_epoch), "{name}: {header:?} is not in {epochs:?}");
        }
    }

    /// Returns the visible records.
    fn check_records(&self, topic: usize, replica: &Partition, offsets: Offsets) -> BTreeMap<i64, Record> {
        let visible = read_committed(replica, offsets);
        check_visible(
            &self.name(replica),
            &lock(&self.workload.model),
            topic,
            &visible,
            offsets.log_start..offsets.last_stable,
        );
        visible
    }
}

/// No record in `range` may be lost, duplicated, or visible despite an abort.
pub(super) fn check_visible(
    name: &str,
    model: &Model,
    topic: usize,
    visible: &BTreeMap<i64, Record>,
    range: std::ops::Range<i64>,
) {
    let mut sequences = BTreeMap::new();
    for value in visible.values().filter_map(|it| it.value.as_ref()) {
        let (producer, sequence) = value.split_once(':').unwrap();
        let sequence: i32 = sequence.parse().unwrap();
        assert!(
            sequences.insert(producer, sequence) < Some(sequence),
            "{name}: {value} is repeated or out of order"
        );
    }
    let latest = BTreeMap::from_iter(visible.iter().map(|(offset, record)| (record.key, *offset)));
    for (offset, (record, is_committed)) in model.acknowledged[topic].range(range) {
        let is_superseded = latest.get(&record.key).map_or(record.key >= KEPT_KEYS, |last| last > offset);
        let is_right = match visible.get(offset) {
            Some(found) => *is_committed && found == record,
            None if *offset < model.erased_end(topic, record.key) => true,
            None => !is_committed || topic == COMPACTED && is_superseded,
        };
        assert!(
            is_right,
            "{name} has {:?} at offset {offset}, for {record:?} (committed: {is_committed})",
            visible.get(offset)
        );
    }
}
