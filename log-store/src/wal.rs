//! The node's write-ahead log (WAL), shared by all partitions. A *round* is one group commit: a single write and sync
//! that makes the appends of any number of partitions durable. The *ring* is the set of preallocated WAL files, which
//! are reused after checkpoints.
//!
//! ```text
//!   <wal.dir>/0.wal  |round 41|round 42  |..|      64 MiB each (4 MiB when ephemeral), zeros before use
//!            1.wal  |round 43   |r. 44|0000|      a round never crosses files: it begins the next one instead
//!            2.wal  |0000000000000000000000|      preallocated by a worker: eight on demand, up to 48 for bursts
//!
//!   round, on a 4 KiB boundary                    record
//!   0  magic     8  "ALVMWAL\x02" (version 2)     0  type     1
//!   8  salt      8  new with the ring             1  replica  8
//!   16 number    8  consecutive, never resets     9  body     by type:
//!   24 payload   4  its length                       1 Created    topic id 16, partition 4, name (length 2, bytes)
//!   28 records   4  their length                     2 Dropped
//!   32 before    4  crc of the round before          3 Vote       term 8, node 8, committed 1
//!   36 crc       4  CRC-32 of salt, records,         4 Control    index 8, term 8, offset 8, length 4, payload
//!                   then bytes 0..36                 5 Batch      index 8, segment 8, position 8, length of the
//!   40 payload: records of all batches,                           records in it 4, head of the batch 61
//!      one batch after another                       6 Cut        after (optional log id), segment 8, position 8,
//!   .. records, then zeros to 4 KiB                               last (optional log id), next offset 8
//!                                                    7 Purge      term 8, index 8, offset 8
//!   an optional log id is a byte (0 or 1) and,       8 Installed  term 8, index 8, next offset 8, length 4, snapshot
//!   where it is 1, term 8 and index 8                9 Snapshot   length 4, snapshot
//!   all numbers are big-endian                      10 Placed     index 8, segment 8, position 8, head of the batch 61
//!                                                   11 Caching    state 1, and after a 1 the page cache's ID 16
//! ```
//! The contents of the batches (the payload) are stored apart from the records, so that recovery can skip what the segments
//! already have: it reads the records of all rounds, and then only the payload of batches that are missing from their
//! segments. The CRC in a batch's header covers its payload.
//!
//! # Invariants
//! - A round is written only after the previous one is durable (`WalWriter::write` asserts this). Only the last round
//!   can therefore be torn, and recovery verifies only that round's payload. An intact round after a broken one means
//!   corruption, and startup fails (durability rule 1).
//! - Each round holds the CRC of the previous round. Recovery may discard a torn round and reuse its number; the CRC
//!   chain prevents the torn round's remains from being mistaken for the new one.
//! - Each new ring gets a random salt, which seeds the CRC. Neither stale bytes in a reused file nor client data can be
//!   mistaken for a round.
//! - A round that holds only a batch's position (`WalRecord::Placed`) is written after the batch is durable in its
//!   segment (`Segment::sync_placed`, durability rule 1).
//! - An empty round is a marker that recovery writes when it resumes an existing ring.
//! - A file is overwritten only when a checkpoint covers all of its rounds (`WalWriter::release`), and a round is wiped
//!   only when a checkpoint covers it (`WalWriter::wipe_chunk`).
//! - The first write or sync error is fatal: every later call fails too (durability rule 6).
//!
//! # Disk assumptions
//! Bytes covered by a successful sync survive a power cut; a write can tear only into pieces of 512 bytes or more;
//! bytes outside a write do not change.
//!
//! `writer` and `reader` handle group commits, and `record` their contents. [`checkpoint`] stores the state that
//! replaces old group commits, and [`last_round`] lets recovery detect missing ones.

pub mod checkpoint;
pub mod last_round;
mod reader;
mod record;
#[cfg(test)]
mod tests;
mod writer;

use std::{ops::Range, path::PathBuf};

use bytes::Buf;

use crate::disk::DIRECT_ALIGNMENT;

pub use reader::{Payload, Round, WalReader};
pub use record::WalRecord;
pub(crate) use record::{put_log_id, put_optional, take, take_log_id, take_optional, take_sized};
pub(crate) use writer::UncoveredRound;
pub use writer::{NewWalFile, RoundBuilder, WalFile, WalWriter};

/// Magic bytes and format version at the start of each group commit in the WAL.
const MAGIC: [u8; 8] = *b"ALVMWAL\x02";
/// Header size of a group commit (round) in the WAL.
const ROUND_HEADER: usize = 40;
/// Where the salt and the sequence number are in the header.
const SALT_FIELD: Range<usize> = 8..16;
const NUMBER_FIELD: Range<usize> = 16..24;
/// Bytes of the header that its CRC covers.
const CHECKSUMMED_HEADER: usize = 36;
/// Alignment of group commits within a WAL file.
const BLOCK: usize = DIRECT_ALIGNMENT;
/// Size limit of a round (one group commit), unless a single record is larger.
pub const ROUND_BYTES: usize = 8 << 20;
/// Number of files that the WAL may always grow to, regardless of free disk space.
pub const RING_FILES: usize = 8;
/// Maximum number of WAL files, if disk space permits. They can absorb a burst of about ten seconds of writes at full
/// speed. Writing each byte to both the WAL and its segment at the same time would halve throughput, so segment
/// write-back is deferred during a burst.
const MAX_RING_FILES: usize = 48;
/// The WAL's size limit is the free disk space divided by this value. The WAL may always have its minimum number of
/// files, even above that limit.
const FREE_SPACE_DIVISOR: u64 = 16;
/// Minimum number of blocks in a WAL file: with fewer, no group commit would fit.
const MIN_BLOCKS: u64 = 2;
/// Default size of a WAL file.
pub const FILE_BYTES: u64 = 64 << 20;

/// The end of a group commit in the WAL. The next one starts at `position` in the same file, or at the start of another
/// file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalPosition {
    /// Sequence number of the group commit that ends at this position.
    pub round: u64,
    /// The `n` in `<n>.wal`.
    pub file: u32,
    /// Byte position in the file.
    pub position: u64,
}

/// Location, size and number of the WAL files.
#[derive(Clone, Debug)]
pub struct WalOptions {
    pub(crate) dir: PathBuf,
    /// Size of each file, a multiple of 4 KiB.
    pub(crate) file_bytes: u64,
    /// Number of files that the WAL may grow to; at least two.
    pub(crate) files: usize,
}

impl WalOptions {
    /// Configures a WAL in `dir`, on a disk with `free_bytes` of free space. Direct I/O cannot zero a partial block, so
    /// `file_bytes` is rounded down to whole blocks. If `file_bytes` is below [`FILE_BYTES`], the WAL is limited to
    /// [`RING_FILES`] files.
    pub fn new(dir: PathBuf, file_bytes: u64, free_bytes: u64) -> Self {
        let blocks = (file_bytes / BLOCK as u64).max(MIN_BLOCKS);
        let mut options = Self { dir, file_bytes: blocks * BLOCK as u64, files: RING_FILES };

        let affordable_files = free_bytes / FREE_SPACE_DIVISOR / options.file_bytes;
        let affordable_files = usize::try_from(affordable_files).unwrap_or(usize::MAX);
        options.files = affordable_files.clamp(RING_FILES, options.max_files());
        options
    }

    /// The maximum number of WAL files for this file size.
    pub(crate) fn max_files(&self) -> usize {
        if self.file_bytes < FILE_BYTES {
            return RING_FILES;
        }

        let max_wal_bytes = MAX_RING_FILES as u64 * FILE_BYTES;
        usize::try_from(max_wal_bytes / self.file_bytes).unwrap_or(MAX_RING_FILES).max(RING_FILES)
    }

    /// Size limit of one group commit, in bytes.
    pub fn round_bytes(&self) -> usize {
        ROUND_BYTES.min(usize::try_from(self.file_bytes).unwrap_or(usize::MAX) - BLOCK)
    }

    /// The largest record that fits into a file.
    pub fn max_record_bytes(&self) -> usize {
        usize::try_from(self.file_bytes).unwrap_or(usize::MAX) - ROUND_HEADER
    }
}

pub(crate) fn file_name(number: u32) -> String {
    format!("{number}.wal")
}

/// Parses the number from a `<n>.wal` file name.
pub(crate) fn file_number(name: &std::ffi::OsStr) -> Option<u32> {
    let number = name.to_str()?.strip_suffix(".wal")?.parse().ok()?;
    // `parse` also accepts other spellings of the number, such as "+7" and "07".
    (name == file_name(number).as_str()).then_some(number)
}

/// A random value in each group commit's header that distinguishes the current WAL's data from stale bytes.
#[derive(Clone, Copy, Debug)]
struct Salt {
    value: u64,
    /// For mutation testing: accept group commits with any salt.
    accepts_any: bool,
}

/// The header of a WAL round (group commit).
#[derive(Clone, Copy, Debug)]
struct RoundHeader {
    salt: u64,
    number: u64,
    payload_len: u32,
    records_len: u32,
    /// The CRC of the round before this one.
    previous_crc: u32,
    crc: u32,
}

impl RoundHeader {
    /// Parses a group commit's header; `None` unless the magic and salt match.
    fn decode(bytes: &[u8], salt: Salt) -> Option<Self> {
        let mut fields = bytes.strip_prefix(&MAGIC)?;
        let header = Self {
            salt: fields.try_get_u64().ok()?,
            number: fields.try_get_u64().ok()?,
            payload_len: fields.try_get_u32().ok()?,
            records_len: fields.try_get_u32().ok()?,
            previous_crc: fields.try_get_u32().ok()?,
            crc: fields.try_get_u32().ok()?,
        };
        (header.salt == salt.value || salt.accepts_any).then_some(header)
    }

    fn padded_len(&self) -> u64 {
        (ROUND_HEADER as u64 + u64::from(self.payload_len) + u64::from(self.records_len))
            .next_multiple_of(BLOCK as u64)
    }
}

/// Whether `head` is the header of a group commit with a different format version and a sequence number above `after`.
fn is_of_other_version(mut head: &[u8], salt: u64, after: u64) -> bool {
    const VERSION_BYTE: usize = MAGIC.len() - 1;

    if head.len() < NUMBER_FIELD.end {
        return false;
    }
    let is_round = head[..VERSION_BYTE] == MAGIC[..VERSION_BYTE];
    if !is_round || head[VERSION_BYTE] == MAGIC[VERSION_BYTE] {
        return false;
    }

    head.advance(MAGIC.len());
    let found_salt = head.get_u64();
    let number = head.get_u64();
    found_salt == salt && number > after
}

/// A CRC-32 that is seeded with the salt.
fn salted(salt: u64) -> crc32fast::Hasher {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&salt.to_be_bytes());
    crc
}
