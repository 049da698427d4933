//! Everything that Alluvium stores on disk: segments and their indexes, the node's write-ahead log, checkpoints, and
//! recovery. Synchronous: the crate has no async runtime, thread, clock or randomness of its own.
//!
//! # Order of durability
//! The rules that make an acknowledgement safe. For each rule, tests plant a bug that breaks it and check that it is found.
//! 1. Rounds of the write-ahead log are serial. Nothing of a round is acknowledged before that round and all earlier ones
//!    are durable, callbacks run in the order of the entries, and no byte of the next round is written before this one is
//!    durable. A round that refers to batches in segments is written only after those segments, and the names of their
//!    files and directories, are synced.
//! 2. Votes and installed snapshots go through the same queue as the group's appends; their calls return when the round is
//!    durable.
//! 3. To cut a log, the record of the cut is made durable first, then the file is cut, and only then does the cut count as
//!    done.
//! 4. A checkpoint never records commits or applied entries beyond what the group has durably stored, and opening the log
//!    limits them to that again.
//! 5. A file is unlinked only once the record that makes it needless is durable, and its name is used again only after
//!    that. Files that no record names are kept ([`unclaimed`]).
//! 6. The first error of a sync, or of a write to the write-ahead log or the checkpoint, is final: nothing is acknowledged
//!    any more, the process aborts, and recovery finds out at the next start what is durable. A segment that cannot be
//!    written stops only its own group.
//!
//! | modules, in reading order | contents |
//! | --- | --- |
//! | [`batch`] | record batches, records and compression |
//! | [`segment`] | segment files and their indexes |
//! | [`log`], [`group`] | one replica's log, and its durable Raft state |
//! | [`wal`] | the node's write-ahead log (WAL) and checkpoints |
//! | [`recovery`] | reopens the logs at startup |
//! | [`config`], [`retention`], [`compaction`] | topic settings and cleanup policies |
//! | [`repair`] | tools for a stopped node |
//! | [`disk`], [`sys`] | file system interface and system calls |

pub mod batch;
pub mod compaction;
pub mod config;
pub mod data_directory;
pub mod disk;
pub mod error;
pub mod group;
pub mod leader_epochs;
pub mod log;
mod mutation;
mod partition_files;
pub mod producer_state;
mod raft;
pub mod recovery;
pub mod repair;
pub mod retention;
pub mod segment;
pub mod sys;
pub mod unclaimed;
pub mod wal;

pub use batch::marker::Marker;
pub use batch::{BatchHeader, RecordBatch};
pub use error::LogStoreError;
pub use group::{GroupState, GroupStates};
pub use log::{Entry, EntryHead, Log, LogRead, LogSlice, QueuedWrite, Waiting};
pub use partition_files::sync_directory;
pub use raft::{ControlEntry, LogEnd, LogId, ReplicaId, TermStart, Vote};
pub use segment::{Segment, SegmentPool, SegmentSummary};
pub use wal::WalRecord;
