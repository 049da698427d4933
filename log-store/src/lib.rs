//! Everything that Alluvium stores on disk: segments and their indexes, the node's write-ahead log, checkpoints, and
//! recovery. Synchronous: the crate has no async runtime, thread, clock or randomness of its own.
//!
//! # Order of durability
//! These rules make an acknowledgement safe. For each rule, tests plant a bug that breaks it and check that it is
//! detected.
//! 1. Group commits ("rounds") are serial. Nothing in a round is acknowledged until that round and all earlier ones are
//!    durable, callbacks run in entry order, and the next round is not written until the current one is durable. A
//!    round that refers to batches in segments is written only after those segments and their directory entries are
//!    synced.
//! 2. Votes and installed snapshots share a queue with the Raft group's appends; their calls return once the round is
//!    durable.
//! 3. Truncation first makes its WAL record durable, then truncates the file, and only then completes.
//! 4. A checkpoint never records committed or applied entries beyond what the Raft group has durably stored, and
//!    opening the log clamps them again.
//! 5. A file is unlinked, and its name reused, only after the record that makes it obsolete is durable. Files that no
//!    record refers to are kept (`unclaimed`).
//! 6. The first failed sync, WAL write or checkpoint write is fatal: nothing more is acknowledged, the process aborts,
//!    and recovery determines what is durable at the next startup. A failed segment write stops only its own Raft
//!    group. If its batches are already in the WAL, no checkpoint covers them before they are saved elsewhere.
//! 7. With write caching, a batch is acknowledged once it is in its segment's page cache, but only while a durable
//!    record says that the log may have such batches. They are made durable before anything else happens to the log.
//!
//! A segment is rewritten only into a new file, and only when a checkpoint covers it (`log/clean.rs`).
//!
//! | modules, in reading order | contents |
//! | --- | --- |
//! | [`batch`] | record batches, records and compression |
//! | [`segment`] | segment files and their indexes |
//! | [`log`], [`group`] | one replica's log, and its durable Raft state |
//! | [`wal`] | the node's write-ahead log (WAL) and checkpoints |
//! | [`recovery`], [`caching`] | reopens the logs at startup; finds the batches that were acknowledged without a sync |
//! | [`config`], [`retention`], [`compaction`] | topic settings and cleanup policies |
//! | [`erasure`] | removes chosen records from batches |
//! | [`repair`] | tools for a stopped node |
//! | [`disk`], [`sys`] | file system interface and system calls |
//! | [`threshold`], [`coverage`] | how randomized tests reach the rare paths, of the crates above this one too |

pub mod batch;
pub mod caching;
pub mod compaction;
pub mod config;
pub mod coverage;
pub mod data_directory;
pub mod disk;
pub mod erasure;
pub mod error;
pub mod group;
pub mod leader_epochs;
pub mod log;
pub mod mirror;
mod mutation;
mod partition_files;
pub mod producer_state;
mod raft;
pub mod recovery;
pub mod repair;
pub mod retention;
pub mod segment;
pub mod sys;
pub mod threshold;
pub mod unclaimed;
pub mod wal;

pub use batch::marker::Marker;
pub use batch::{BatchHeader, RecordBatch};
pub use caching::Caching;
pub use error::LogStoreError;
pub use group::{GroupState, GroupStates};
pub use leader_epochs::{EpochEnd, EpochStart, LeaderEpoch};
pub use log::{Entry, EntryHead, Log, LogRead, LogSlice, QueuedWrite, TimedRecord, Waiting};
pub use partition_files::sync_directory;
pub use raft::{ControlEntry, LogEnd, LogId, ReplicaId, TermStart, Vote};
pub use segment::{Segment, SegmentPool, SegmentSummary};
pub use threshold::Threshold;
pub use wal::WalRecord;
