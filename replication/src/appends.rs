//! An append between its validation and its result: the producer's sequence numbers, and where the result goes.

pub(crate) mod completion;
pub(crate) mod producers;
pub(crate) mod rejections;
