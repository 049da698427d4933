//! Fits the restored offsets of groups and queues to the restored logs. Partitions are uploaded independently, so an offset
//! can be ahead of its log, and its group would skip the new records that reuse the lost offsets. A job queue would
//! also skip the jobs whose last events are lost.

use std::collections::HashMap;

use consumer_groups::{Coordinator, GroupConfig, Producer, ProducerId, assigned::PartitionId};
use log_store::{Marker, RecordBatch, batch::compression::RecordDecompressor};
use replication::restore::RestoredPartition;

use crate::coordinators;

/// Returns the batches to append to a partition of `__consumer_offsets` that consists of `batches`.
///
/// # Errors
/// A batch is malformed.
pub fn lower_offsets(
    batches: &[RecordBatch],
    ends: &[RestoredPartition],
    now_ms: i64,
) -> Result<Vec<RecordBatch>, String> {
    let mut coordinator = Coordinator::new(GroupConfig::default());
    let mut decompressor = RecordDecompressor::default();
    for batch in batches {
        replay(&mut coordinator, batch, &mut decompressor, now_ms)
            .map_err(|reason| format!("the group offsets at offset {}: {reason}", batch.base_offset()))?;
    }

    let mut records = Vec::new();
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

    Ok(coordinators::batches(&records, now_ms))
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
