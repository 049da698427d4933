//! Fits the restored offsets of groups and queues to the restored logs. They go back to the archive's checkpoint, because
//! the results of later work may be lost. An offset can still be ahead of its log, as in a topic that is not uploaded, and
//! its group would skip the new records that reuse the lost offsets. A job queue would also skip the jobs whose last
//! events are lost.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use consumer_groups::{
    Coordinator, GroupConfig, Producer, ProducerId, RestoredLog, RestoredTopic, Rewound,
    assigned::PartitionId,
};
use log_store::{Marker, RecordBatch, batch::compression::RecordDecompressor};
use replication::restore::{GroupLog, Lowered, RestoredPartition};

use crate::coordinators;

/// Returns the batches to append to a partition of `__consumer_offsets`.
///
/// # Errors
/// A batch is malformed.
pub fn lower_offsets(log: GroupLog<'_>, ends: &[RestoredPartition], now_ms: i64) -> Result<Lowered, String> {
    let mut coordinator = load(log.batches, now_ms)?;
    let Rewound { mut records, restarted } = match log.at_checkpoint {
        Some(batches) => coordinator.rewind(&load(batches, now_ms)?, &by_topic(ends)),
        None => Rewound::default(),
    };

    for restored in ends {
        let partition_id = PartitionId::new(restored.topic_id, restored.partition);
        records.extend(coordinator.reopen(&restored.topic, partition_id, &restored.unfinished_jobs));
    }

    let mut topic_ids = HashMap::new();
    let mut end_offsets = HashMap::new();
    for restored in ends {
        topic_ids.insert(&*restored.topic, restored.topic_id);
        end_offsets.insert(PartitionId::new(restored.topic_id, restored.partition), restored.offsets.end);
    }
    records.extend(coordinator.lower_offsets(&topic_ids, &end_offsets));

    Ok(Lowered { batches: coordinators::batches(&records, now_ms), restarted })
}

fn by_topic(partitions: &[RestoredPartition]) -> BTreeMap<Arc<str>, RestoredTopic> {
    let mut topics = BTreeMap::new();
    for restored in partitions {
        let topic = topics
            .entry(Arc::clone(&restored.topic))
            .or_insert_with(|| RestoredTopic { id: restored.topic_id, logs: BTreeMap::new() });
        let log = RestoredLog {
            start: restored.offsets.start,
            earlier_end: restored.checkpoint_end,
            end: restored.offsets.end,
        };
        topic.logs.insert(restored.partition, log);
    }
    topics
}

/// The offsets of a transaction without a marker stay pending, and so do not count.
fn load(batches: &[RecordBatch], now_ms: i64) -> Result<Coordinator, String> {
    let mut coordinator = Coordinator::new(GroupConfig::default());
    let mut decompressor = RecordDecompressor::default();
    for batch in batches {
        replay(&mut coordinator, batch, &mut decompressor, now_ms)
            .map_err(|reason| format!("the group offsets at offset {}: {reason}", batch.base_offset()))?;
    }
    Ok(coordinator)
}

fn replay(
    coordinator: &mut Coordinator,
    batch: &RecordBatch,
    decompressor: &mut RecordDecompressor,
    now_ms: i64,
) -> Result<(), String> {
    let header = batch.header();
    if header.is_control() {
        if let Ok(marker) = Marker::read(batch) {
            coordinator.end_transaction(ProducerId(header.producer_id), marker.commits, now_ms);
        }
        return Ok(());
    }

    let producer = Producer::from_wire(header.producer_id, header.producer_epoch);
    for record in batch.records_in(decompressor).map_err(|error| error.to_string())? {
        let record = record.map_err(|error| error.to_string())?;
        let key = record.key.unwrap_or_default();
        // A record that cannot be replayed is skipped. The broker skips it too, and logs it, when it loads the partition.
        let _ = if header.is_transactional() {
            coordinator.replay_in_transaction(producer, key, record.value)
        } else {
            coordinator.replay(key, record.value)
        };
    }
    Ok(())
}
