//! Group commit and checkpoints for all replicas of a node.
//!
//! - [`flusher`] writes *rounds*. A round is one group commit to the write-ahead log (WAL), whose set of files is the *ring*.
//! - A `lane` is the flush queue of one runtime.
//! - `write_behind` writes batches to their segments: those of a busy partition later, in large pieces.
//! - `background` syncs and seals segments, writes checkpoints and deletes files.
//! - `freeing` frees the blocks of deleted files at a limited rate.
//! - `pacer` slows background work down while it delays the WAL's syncs.
//! - `space` rejects appends before the disk is full.
pub(crate) mod background;
pub mod flusher;
pub(crate) mod freeing;
pub(crate) mod lane;
pub(crate) mod pacer;
pub(crate) mod space;
pub(crate) mod write_behind;
