//! Applies the batches of the metadata log to an image.

use std::sync::Arc;

use bytes::Bytes;
use log_store::{Log, LogSlice, RecordBatch, batch::compression::RecordDecompressor, log::Waiting};

use super::{METADATA_TOPIC, MetadataImage, MetadataRecord, READ_CHUNK_BYTES, UnreadableLog};

impl MetadataImage {
    /// Builds an image from a metadata log before its Raft group is opened.
    ///
    /// # Errors
    /// The log cannot be read, or has records that this version does not know.
    pub fn of(log: &Log) -> Result<Self, UnreadableLog> {
        let mut image = Self { next_offset: log.log_start(), ..Self::default() };
        let end = log.next_offset();
        while image.next_offset < end {
            let read = log
                .read(image.next_offset, READ_CHUNK_BYTES.get(), true, end, Waiting::ForDisk)
                .map_err(|error| UnreadableLog { reason: error.to_string() })?;
            if read.slices.is_empty() {
                break;
            }
            image.apply_slices(read.slices)?;
        }
        Ok(image)
    }

    /// Empties the image, to rebuild it from the rewrite at `offset`.
    pub fn restart_at(&mut self, offset: i64) {
        *self = Self {
            next_offset: offset,
            static_settings: Arc::clone(&self.static_settings),
            ..Self::default()
        };
    }

    /// Applies the batches that a read of the log has returned.
    pub fn apply_slices(&mut self, slices: Vec<LogSlice>) -> Result<(), UnreadableLog> {
        // A batch that is still in memory spans two slices, so concatenate the slices before parsing.
        let parts = slices.into_iter().map(slice_bytes).collect::<Result<Vec<_>, _>>()?;
        let mut bytes = match <[Bytes; 1]>::try_from(parts) {
            Ok([only]) => only,
            Err(parts) => Bytes::from(parts.concat()),
        };

        while let Some(batch) = RecordBatch::take_first(&mut bytes).map_err(unreadable)? {
            // A corrupt batch cannot be skipped: the image would then lack its changes.
            if !batch.is_crc_valid() {
                return Err(unreadable(format!("the batch at offset {} is corrupt", batch.base_offset())));
            }
            self.apply_batch(&batch)?;
        }
        Ok(())
    }

    /// Applies those records of a batch that the image does not have yet.
    pub fn apply_batch(&mut self, batch: &RecordBatch) -> Result<(), UnreadableLog> {
        if batch.next_offset() <= self.next_offset {
            return Ok(());
        }

        let mut decompressor = RecordDecompressor::default();
        for record in batch.records_in(&mut decompressor).map_err(unreadable)? {
            let record = record.map_err(unreadable)?;
            if record.offset < self.next_offset {
                continue;
            }
            let value = record.value.unwrap_or_default();
            self.apply(MetadataRecord::decode(value).map_err(unreadable)?);
        }

        self.next_offset = batch.next_offset();
        Ok(())
    }
}

/// Returns a slice's bytes. Reads them from the file if they are not in memory.
pub fn slice_bytes(slice: LogSlice) -> Result<Bytes, UnreadableLog> {
    match slice {
        LogSlice::Bytes(bytes) | LogSlice::Mapped(bytes) => Ok(bytes),
        LogSlice::File { file, position, len } => {
            let mut bytes = vec![0; len];
            file.read_exact_at(&mut bytes, position).map_err(unreadable)?;
            Ok(Bytes::from(bytes))
        }
    }
}

fn unreadable(error: impl std::fmt::Display) -> UnreadableLog {
    UnreadableLog { reason: format!("{METADATA_TOPIC}-0: {error}") }
}
