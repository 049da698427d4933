//! An append between its validation and its result: the producer's sequence numbers, and where the result goes.

pub(crate) mod completion;
pub(crate) mod producers;
pub(crate) mod rejections;

use log_store::BatchHeader;

/// One epoch of a producer. Sorted by ID first, so that a producer's epochs form a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ProducerKey {
    pub id: i64,
    pub epoch: i16,
}

impl ProducerKey {
    pub(crate) fn of(header: &BatchHeader) -> Self {
        Self { id: header.producer_id, epoch: header.producer_epoch }
    }
}
