//! The record headers that make an append to an indexed topic conditional.

/// The offset that the last record with this record's key must have; -1 if there must be none.
pub const EXPECT: &[u8] = b"alluvium-expect";
/// The offset at which the partition must end.
pub const EXPECT_END: &[u8] = b"alluvium-expect-end";
/// The record is stored only once within `dedupe.window.ms`.
pub const ID: &[u8] = b"alluvium-id";
/// In a topic whose keys have a lifecycle, says when a key may be used again.
pub const REUSE: &[u8] = b"alluvium-reuse";
pub const CONDITIONS: [&[u8]; 2] = [EXPECT, EXPECT_END];
