//! A Raft snapshot. It records the last entry that it covers, and the state that cannot be rebuilt from the later
//! entries.
//!
//! ```text
//!  u16 version = 1, or 2 if records are released
//!  u8 has log id     u64 term   u64 index          the last entry covered
//!  u8 has log id     u64 term   u64 index          of the membership
//!  membership (as in a control entry)
//!  i64 next offset   i64 start of the local log
//!  in version 2:     i64 log start   u32 epochs { i32 epoch   i64 offset }
//! ```
//! The producer state at that boundary is the `.snapshot` file of the segment that begins there.

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use log_store::{EpochStart, LeaderEpoch, LogId};
use openraft::{SnapshotMeta, StoredMembership};

use super::entry::{Committed, decode_membership, encode_membership, from_raft, to_raft};

/// The version of a snapshot without released records, which older releases can read too.
const BASE_VERSION: u16 = 1;
/// The newest version, which adds [`Released`].
const VERSION: u16 = 2;

/// A snapshot is one record of the write-ahead log, so it keeps only this many epochs, the latest ones.
const MAX_EPOCHS: usize = 4096;

/// The part of a log that is only in the bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Released {
    /// The partition's log start offset. The records from here to [`SnapshotContents::local_start`] are released.
    pub(crate) log_start: i64,
    /// The leader epochs before the snapshot's end.
    pub(crate) epochs: Vec<EpochStart>,
}

/// A membership with the entry that set it.
pub(crate) type Members = StoredMembership<Committed, u64, openraft::EmptyNode>;

/// openraft's description of a snapshot.
pub(crate) type Meta = SnapshotMeta<Committed, u64, openraft::EmptyNode>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SnapshotContents {
    /// The last entry that the snapshot covers.
    pub(crate) log_id: Option<LogId>,
    /// The membership as of `log_id`.
    pub(crate) membership: Members,
    /// The first offset after the snapshot.
    pub(crate) next_offset: i64,
    /// The first readable offset on disk.
    pub(crate) local_start: i64,
    pub(crate) released: Option<Released>,
    /// The producer state as of `log_id`, in `.snapshot` format. This field is set only when the Raft snapshot is sent
    /// to another replica. On disk, the producer state is stored in a separate file.
    pub(crate) producers: Bytes,
}

impl SnapshotContents {
    /// The first readable offset, on disk or in the bucket.
    pub(crate) fn partition_start(&self) -> i64 {
        self.released.as_ref().map_or(self.local_start, |released| released.log_start)
    }

    pub(crate) fn meta(&self) -> Meta {
        Meta { last_log_id: self.log_id.map(to_raft), last_membership: self.membership.clone() }
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(96);
        out.put_u16(if self.released.is_some() { VERSION } else { BASE_VERSION });
        put_log_id(self.log_id, &mut out);
        put_log_id(self.membership.log_id().as_ref().map(from_raft), &mut out);
        encode_membership(self.membership.membership(), &mut out);
        out.put_i64(self.next_offset);
        out.put_i64(self.local_start);

        if let Some(Released { log_start, epochs }) = &self.released {
            let epochs = &epochs[epochs.len().saturating_sub(MAX_EPOCHS)..];
            out.put_i64(*log_start);
            out.put_u32(epochs.len() as u32);
            for start in epochs {
                out.put_i32(start.epoch.get());
                out.put_i64(start.start_offset);
            }
        }
        out.freeze()
    }

    /// Reads the bytes of [`Self::encode`]; `None` if they are empty, as for a group without a snapshot.
    pub(crate) fn decode(mut bytes: &[u8]) -> io::Result<Option<Self>> {
        if bytes.is_empty() {
            return Ok(None);
        }

        let bytes = &mut bytes;
        let version = get_integer(bytes, Buf::get_u16)?;
        if !(BASE_VERSION..=VERSION).contains(&version) {
            return Err(malformed(&format!("snapshot of version {version}, this binary reads {VERSION}")));
        }

        let log_id = get_log_id(bytes)?;
        let membership_log_id = get_log_id(bytes)?;
        let membership = StoredMembership::new(membership_log_id.map(to_raft), decode_membership(bytes)?);
        let next_offset = get_integer(bytes, Buf::get_i64)?;
        let local_start = get_integer(bytes, Buf::get_i64)?;
        let released = if version > BASE_VERSION { Some(get_released(bytes)?) } else { None };

        Ok(Some(Self { log_id, membership, next_offset, local_start, released, producers: Bytes::new() }))
    }
}

fn get_released(bytes: &mut &[u8]) -> io::Result<Released> {
    let log_start = get_integer(bytes, Buf::get_i64)?;
    let count = get_integer(bytes, Buf::get_u32)?;

    let mut epochs = Vec::new();
    for _ in 0..count {
        let epoch = LeaderEpoch::new(get_integer(bytes, Buf::get_i32)?);
        let start_offset = get_integer(bytes, Buf::get_i64)?;
        epochs.push(EpochStart { epoch, start_offset });
    }
    Ok(Released { log_start, epochs })
}

fn put_log_id(log_id: Option<LogId>, out: &mut BytesMut) {
    out.put_u8(log_id.is_some().into());
    let log_id = log_id.unwrap_or(LogId { term: 0, index: 0 });
    out.put_u64(log_id.term);
    out.put_u64(log_id.index);
}

fn get_log_id(bytes: &mut &[u8]) -> io::Result<Option<LogId>> {
    let is_present = get_integer(bytes, Buf::get_u8)? != 0;
    let term = get_integer(bytes, Buf::get_u64)?;
    let index = get_integer(bytes, Buf::get_u64)?;
    Ok(is_present.then_some(LogId { term, index }))
}

/// Reads an integer with `get`, which would panic if too few bytes remained.
fn get_integer<'a, T>(bytes: &mut &'a [u8], get: fn(&mut &'a [u8]) -> T) -> io::Result<T> {
    if bytes.remaining() < size_of::<T>() {
        return Err(malformed("a snapshot is shorter than its fields"));
    }
    Ok(get(bytes))
}

fn malformed(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}
