//! Packs a state machine's records into record batches.

use consumer_groups::Record;
use log_store::{
    RecordBatch, Threshold,
    batch::{BatchBuilder, TRANSACTIONAL_BIT},
};

/// Maximum size of the records in one batch. A single record may exceed it.
const BATCH_BYTES: Threshold<usize> = Threshold::new("coordinator batch", 256..=512 << 10);
/// What a record usually takes in a batch, besides its key and value.
const RECORD_OVERHEAD: usize = 10;
/// The base sequence of a batch that the coordinator writes on behalf of a producer.
const NO_SEQUENCE: i32 = -1;

/// Packs records into batches of at most `BATCH_BYTES`. Each transaction's records get separate batches.
pub(crate) fn batches(records: &[Record], now_ms: i64) -> Vec<RecordBatch> {
    let mut batches = Vec::new();
    let bytes: usize = records.iter().map(|record| record.size() + RECORD_OVERHEAD).sum();
    let mut builder = BatchBuilder::default().capacity(bytes.min(BATCH_BYTES.get()));
    // The transaction of the records in `builder`.
    let mut transaction = None;

    for record in records {
        let ends_batch = !builder.is_empty()
            && (record.transaction != transaction
                || builder.uncompressed_size() + record.size() > BATCH_BYTES.get());
        if ends_batch {
            batches.push(std::mem::take(&mut builder).build());
        }

        if builder.is_empty() {
            transaction = record.transaction;
            if let Some(producer) = transaction {
                builder = BatchBuilder::default()
                    .producer(producer.id.get(), producer.epoch, NO_SEQUENCE)
                    .attributes(TRANSACTIONAL_BIT);
            }
        }
        builder.append(now_ms, Some(&record.key), record.value.as_deref(), &[]);
    }

    if !builder.is_empty() {
        batches.push(builder.build());
    }
    batches
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn records_become_batches_of_bounded_size_in_order() {
        let record =
            |size: usize| Record::new(Bytes::from(vec![b'k'; 4]), Some(Bytes::from(vec![b'v'; size])));
        assert!(batches(&[], 0).is_empty());
        let made = batches(&[record(10), record(BATCH_BYTES.get()), record(20), record(30)], 7);
        assert_eq!(made.iter().map(RecordBatch::record_count).collect::<Vec<_>>(), [1, 1, 2]);
        assert!(made.iter().all(|batch| batch.is_crc_valid() && batch.max_timestamp() == 7));
        let of = |producer| Record {
            transaction: Some(consumer_groups::Producer::from_wire(producer, 3)),
            ..record(1)
        };
        let made = batches(&[record(1), of(5), of(5), of(6), record(1)], 7);
        let producers = made.iter().map(|batch| (batch.producer_id(), batch.record_count()));
        assert_eq!(producers.collect::<Vec<_>>(), [(-1, 1), (5, 2), (6, 1), (-1, 1)]);
        assert!(made.iter().all(|batch| batch.header().is_transactional() == (batch.producer_id() >= 0)));
    }
}
