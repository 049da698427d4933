//! Rebuilds a coordinator's state from its partition.

use alluvium_formats::records::joined;
use consumer_groups::{Producer, ProducerId};
use log_store::{
    LeaderEpoch, Marker, RecordBatch, Threshold, batch::compression::RecordDecompressor, coverage,
    log::Waiting,
};
use replication::{Isolation, ReplicationError};

use super::{Host, StateMachine};

/// Read size when loading a partition.
const LOAD_BYTES: Threshold<usize> = Threshold::new("coordinator read", 1..=1 << 20);

/// The result of replaying a partition.
pub(super) struct Loaded<M> {
    pub(super) machine: M,
    /// The leader epoch in which the partition was read.
    pub(super) epoch: LeaderEpoch,
    pub(super) log_bytes: u64,
}

impl<M: StateMachine> Host<M> {
    /// Replays the whole partition into a new state machine. Blocks on the disk.
    pub(super) fn load(&self) -> Result<Loaded<M>, ReplicationError> {
        let mut machine = (self.empty)();
        let mut decompressor = RecordDecompressor::default();

        let offsets = self.partition.offsets()?;
        // Appends of a state that was discarded in this epoch can still be committed, and this load would miss them.
        // `NotLeader` makes `Host::run` try again, unless another node leads.
        if offsets.log_end > offsets.high_watermark {
            return Err(ReplicationError::NotLeader);
        }

        let mut offset = offsets.log_start;
        coverage::mark_if("a coordinator loads a rewritten log", || offset > 0);
        let mut log_bytes = 0;
        while offset < offsets.high_watermark {
            let read = self.partition.read(
                offset,
                LOAD_BYTES.get(),
                true,
                Isolation::ReadUncommitted,
                Waiting::ForDisk,
            )?;
            // An internal topic keeps all its records on disk, so no read has to wait for the bucket.
            let Some(read) = read.ready() else {
                return Err(ReplicationError::Bucket(format!("offset {offset} is released")));
            };

            let read_from = offset;
            let corrupt = |reason: String| {
                self.partition.check_read(read_from, read.bytes);
                ReplicationError::Storage(reason)
            };

            let mut bytes = joined(&read.slices).map_err(|error| corrupt(error.to_string()))?;
            while let Ok(Some(batch)) = RecordBatch::take_first(&mut bytes) {
                // Fail the load on a bad CRC. Skipping the batch would lose commits, and groups would resume from older
                // offsets.
                if !batch.is_crc_valid() {
                    return Err(corrupt(format!("the batch at offset {offset} is corrupt")));
                }
                self.replay(&mut machine, &batch, &mut decompressor);
                offset = batch.next_offset();
                log_bytes += batch.size() as u64;
            }

            if offset == read_from {
                return Err(corrupt(format!("nothing can be read at offset {offset}")));
            }
        }
        Ok(Loaded { machine, epoch: offsets.epoch, log_bytes })
    }

    /// Applies one batch to `machine`. Logs and skips the records that cannot be decoded.
    fn replay(&self, machine: &mut M, batch: &RecordBatch, decompressor: &mut RecordDecompressor) {
        let header = batch.header();
        if header.is_control() {
            if let Ok(marker) = Marker::read(batch) {
                machine.end_transaction(ProducerId(header.producer_id), marker.commits, self.clock.now_ms());
            }
            return;
        }

        let producer = header
            .is_transactional()
            .then_some(Producer::from_wire(header.producer_id, header.producer_epoch));
        let records = match batch.records_in(decompressor) {
            Ok(records) => records,
            Err(error) => {
                tracing::warn!(partition = ?self.partition, offset = batch.base_offset(), "skipping an unreadable batch: {error}");
                return;
            }
        };

        for record in records {
            let replayed = match &record {
                Ok(record) => {
                    let key = record.key.unwrap_or_default();
                    match producer {
                        Some(producer) => machine.replay_in_transaction(producer, key, record.value),
                        None => machine.replay(key, record.value),
                    }
                }
                Err(error) => Err(error.to_string()),
            };
            if let Err(error) = replayed {
                tracing::warn!(partition = ?self.partition, offset = batch.base_offset(), "skipping an unreadable record: {error}");
            }
        }
    }
}
