//! WAL record types and their encoding.

use bytes::{Buf, BufMut, Bytes};
use uuid::Uuid;

use crate::{
    Caching, RecordBatch,
    batch::HEADER_BYTES,
    raft::{LogEnd, LogId, ReplicaId, Vote},
};

/// The first byte of an encoded record. The documentation of `wal` has the layout of each type.
mod kind {
    pub(super) const CREATED: u8 = 1;
    pub(super) const DROPPED: u8 = 2;
    pub(super) const VOTE: u8 = 3;
    pub(super) const CONTROL: u8 = 4;
    pub(super) const BATCH: u8 = 5;
    pub(super) const CUT: u8 = 6;
    pub(super) const PURGE: u8 = 7;
    pub(super) const INSTALLED: u8 = 8;
    pub(super) const SNAPSHOT: u8 = 9;
    pub(super) const PLACED: u8 = 10;
    pub(super) const CACHING: u8 = 11;
}

/// The encoded size of a record's type and replica.
const PREFIX_BYTES: usize = 1 + 8;
/// The encoded size of a term and an index.
const LOG_ID_BYTES: usize = 8 + 8;
/// The encoded size of a batch's Raft index, segment and position.
const PLACEMENT_BYTES: usize = 8 + 8 + 8;
/// The encoded size of the length of a payload or a snapshot.
const LENGTH_BYTES: usize = 4;

/// One change of a replica's durable state.
#[derive(Clone, Debug)]
pub enum WalRecord {
    /// The replica was created, with an empty log.
    Created { replica: ReplicaId, topic_id: Uuid, topic: String, partition: i32 },
    /// The replica was deleted, with all its files.
    Dropped { replica: ReplicaId },
    /// The replica voted.
    Vote { replica: ReplicaId, vote: Vote },
    /// A Raft entry that holds no Kafka records was appended.
    Control {
        replica: ReplicaId,
        log_id: LogId,
        /// The log's end offset when the entry was appended.
        offset: i64,
        /// The entry's bytes; this crate does not interpret them.
        payload: Bytes,
    },
    /// A batch was appended; the leader epoch in its header is the entry's term.
    Batch {
        replica: ReplicaId,
        /// Raft index.
        index: u64,
        /// Base offset of the batch's segment.
        segment: i64,
        /// Byte position in the segment.
        position: u64,
        batch: RecordBatch,
    },
    /// An appended batch that is already durable in its segment. The WAL stores only its position and header, so a
    /// large batch is written to disk once instead of twice.
    Placed {
        replica: ReplicaId,
        /// Raft index.
        index: u64,
        /// Base offset of the batch's segment.
        segment: i64,
        /// Byte position in the segment.
        position: u64,
        /// The batch's header; the CRC in it covers the records.
        head: [u8; HEADER_BYTES],
    },
    /// All entries after `after` were truncated.
    Cut {
        replica: ReplicaId,
        /// The last entry kept.
        after: Option<LogId>,
        /// The log end that results from the truncation. Its `last` field equals `after`.
        end: LogEnd,
    },
    /// All entries up to `floor` were purged.
    Purge {
        replica: ReplicaId,
        /// The last entry purged.
        floor: LogId,
        /// Offset of the first record after `floor`.
        offset: i64,
    },
    /// A snapshot replaced all entries up to `log_id`.
    Installed {
        replica: ReplicaId,
        /// The last entry that the snapshot covers.
        log_id: LogId,
        /// The snapshot's bytes; this crate does not interpret them.
        snapshot: Bytes,
        /// Offset of the first record after the snapshot.
        next_offset: i64,
    },
    /// A snapshot was taken of entries that are still in the log. The snapshot stores the Raft membership, which would
    /// otherwise be lost when those entries are purged.
    Snapshot {
        replica: ReplicaId,
        /// The snapshot's bytes; this crate does not interpret them.
        snapshot: Bytes,
    },
    /// Write caching began or ended.
    Caching { replica: ReplicaId, caching: Caching },
}

impl WalRecord {
    pub fn replica(&self) -> ReplicaId {
        match self {
            Self::Created { replica, .. }
            | Self::Dropped { replica }
            | Self::Vote { replica, .. }
            | Self::Control { replica, .. }
            | Self::Batch { replica, .. }
            | Self::Placed { replica, .. }
            | Self::Cut { replica, .. }
            | Self::Purge { replica, .. }
            | Self::Installed { replica, .. }
            | Self::Snapshot { replica, .. }
            | Self::Caching { replica, .. } => *replica,
        }
    }

    /// Encoded size in bytes, including any batch payload.
    pub fn encoded_len(&self) -> usize {
        let optional = |log_id: &Option<LogId>| if log_id.is_some() { 1 + LOG_ID_BYTES } else { 1 };

        // The terms of each sum are in the order in which `encode_head` writes the fields.
        let body_bytes = match self {
            Self::Created { topic, .. } => 16 + 4 + 2 + topic.len(),
            Self::Dropped { .. } => 0,
            Self::Vote { .. } => 8 + 8 + 1,
            Self::Control { payload, .. } => LOG_ID_BYTES + 8 + LENGTH_BYTES + payload.len(),
            Self::Batch { batch, .. } => PLACEMENT_BYTES + LENGTH_BYTES + HEADER_BYTES + batch.records.len(),
            Self::Placed { .. } => PLACEMENT_BYTES + HEADER_BYTES,
            Self::Cut { after, end, .. } => optional(after) + 8 + 8 + optional(&end.last) + 8,
            Self::Purge { .. } => LOG_ID_BYTES + 8,
            Self::Installed { snapshot, .. } => LOG_ID_BYTES + 8 + LENGTH_BYTES + snapshot.len(),
            Self::Snapshot { snapshot, .. } => LENGTH_BYTES + snapshot.len(),
            Self::Caching { caching, .. } => caching.encoded_len(),
        };
        PREFIX_BYTES + body_bytes
    }

    /// Replaces a batch with a pointer to it ([`WalRecord::Placed`]). The batch must be durable in its segment. Other
    /// WAL records are returned unchanged.
    #[must_use]
    pub fn placed(self) -> Self {
        match self {
            Self::Batch { replica, index, segment, position, batch } => {
                Self::Placed { replica, index, segment, position, head: batch.head }
            }
            other => other,
        }
    }

    /// The bytes after a batch's header; empty for any other record.
    pub(super) fn payload(&self) -> &[u8] {
        match self {
            Self::Batch { batch, .. } => &batch.records,
            _ => &[],
        }
    }

    /// Appends the record, followed by its payload.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        self.encode_head(out);
        out.put_slice(self.payload());
    }

    fn kind(&self) -> u8 {
        match self {
            Self::Created { .. } => kind::CREATED,
            Self::Dropped { .. } => kind::DROPPED,
            Self::Vote { .. } => kind::VOTE,
            Self::Control { .. } => kind::CONTROL,
            Self::Batch { .. } => kind::BATCH,
            Self::Cut { .. } => kind::CUT,
            Self::Purge { .. } => kind::PURGE,
            Self::Installed { .. } => kind::INSTALLED,
            Self::Snapshot { .. } => kind::SNAPSHOT,
            Self::Placed { .. } => kind::PLACED,
            Self::Caching { .. } => kind::CACHING,
        }
    }

    /// Appends the record without its payload.
    pub(super) fn encode_head(&self, out: &mut Vec<u8>) {
        out.put_u8(self.kind());
        out.put_u64(self.replica().0);

        match self {
            Self::Created { topic_id, topic, partition, .. } => {
                out.put_slice(topic_id.as_bytes());
                out.put_i32(*partition);
                out.put_u16(topic.len() as u16);
                out.put_slice(topic.as_bytes());
            }
            Self::Dropped { .. } => {}
            Self::Vote { vote, .. } => {
                out.put_u64(vote.term);
                out.put_u64(vote.node);
                out.put_u8(vote.committed.into());
            }
            Self::Control { log_id, offset, payload, .. } => {
                // The index comes first here, unlike in `put_log_id`.
                out.put_u64(log_id.index);
                out.put_u64(log_id.term);
                out.put_i64(*offset);
                put_sized(out, payload);
            }
            Self::Batch { index, segment, position, batch, .. } => {
                out.put_u64(*index);
                out.put_i64(*segment);
                out.put_u64(*position);
                out.put_u32(batch.records.len() as u32);
                out.put_slice(&batch.head);
            }
            Self::Placed { index, segment, position, head, .. } => {
                out.put_u64(*index);
                out.put_i64(*segment);
                out.put_u64(*position);
                out.put_slice(head);
            }
            Self::Cut { after, end, .. } => {
                put_optional(out, *after);
                out.put_i64(end.segment);
                out.put_u64(end.position);
                put_optional(out, end.last);
                out.put_i64(end.next_offset);
            }
            Self::Purge { floor, offset, .. } => {
                put_log_id(out, *floor);
                out.put_i64(*offset);
            }
            Self::Installed { log_id, snapshot, next_offset, .. } => {
                put_log_id(out, *log_id);
                out.put_i64(*next_offset);
                put_sized(out, snapshot);
            }
            Self::Snapshot { snapshot, .. } => put_sized(out, snapshot),
            Self::Caching { caching, .. } => caching.encode(out),
        }
    }

    /// Decodes one record and its inline payload from the front of `bytes`, without copying the payload. Returns `None`
    /// if the record is invalid.
    pub fn decode(bytes: &mut Bytes) -> Option<Self> {
        match Self::decode_head(bytes)? {
            (Self::Placed { replica, index, segment, position, head }, Some(payload_len)) => {
                let records = take(bytes, usize::try_from(payload_len).ok()?)?;
                Some(Self::Batch { replica, index, segment, position, batch: RecordBatch { head, records } })
            }
            (record, _) => Some(record),
        }
    }

    /// Decodes one record without its payload. Every batch is returned as `WalRecord::Placed`, even if the WAL stores
    /// its payload. The second value is the length of that stored payload, if any.
    pub(super) fn decode_head(bytes: &mut Bytes) -> Option<(Self, Option<u32>)> {
        let record_kind = bytes.try_get_u8().ok()?;
        let replica = ReplicaId(bytes.try_get_u64().ok()?);

        let mut payload_len = None;
        let record = match record_kind {
            kind::CREATED => {
                let topic_id = Uuid::from_slice(&take(bytes, 16)?).ok()?;
                let partition = bytes.try_get_i32().ok()?;
                let len = bytes.try_get_u16().ok()?;
                let topic = String::from_utf8(take(bytes, len.into())?.to_vec()).ok()?;
                Self::Created { replica, topic_id, topic, partition }
            }
            kind::DROPPED => Self::Dropped { replica },
            kind::VOTE => {
                let term = bytes.try_get_u64().ok()?;
                let node = bytes.try_get_u64().ok()?;
                let committed = match bytes.try_get_u8().ok()? {
                    0 => false,
                    1 => true,
                    _ => return None,
                };
                Self::Vote { replica, vote: Vote { term, node, committed } }
            }
            kind::CONTROL => {
                let index = bytes.try_get_u64().ok()?;
                let term = bytes.try_get_u64().ok()?;
                let offset = bytes.try_get_i64().ok()?;
                let payload = take_sized(bytes)?;
                Self::Control { replica, log_id: LogId { term, index }, offset, payload }
            }
            kind::CUT => {
                let after = take_optional(bytes)?;
                let segment = bytes.try_get_i64().ok()?;
                let position = bytes.try_get_u64().ok()?;
                let last = take_optional(bytes)?;
                let next_offset = bytes.try_get_i64().ok()?;
                Self::Cut { replica, after, end: LogEnd { segment, position, last, next_offset } }
            }
            kind::PURGE => {
                let floor = take_log_id(bytes)?;
                Self::Purge { replica, floor, offset: bytes.try_get_i64().ok()? }
            }
            kind::INSTALLED => {
                let log_id = take_log_id(bytes)?;
                let next_offset = bytes.try_get_i64().ok()?;
                let snapshot = take_sized(bytes)?;
                Self::Installed { replica, log_id, snapshot, next_offset }
            }
            kind::SNAPSHOT => {
                let snapshot = take_sized(bytes)?;
                Self::Snapshot { replica, snapshot }
            }
            kind::CACHING => Self::Caching { replica, caching: Caching::decode(bytes)? },
            kind::BATCH | kind::PLACED => {
                let index = bytes.try_get_u64().ok()?;
                let segment = bytes.try_get_i64().ok()?;
                let position = bytes.try_get_u64().ok()?;
                if record_kind == kind::BATCH {
                    payload_len = Some(bytes.try_get_u32().ok()?);
                }
                let mut head = [0; HEADER_BYTES];
                bytes.try_copy_to_slice(&mut head).ok()?;
                Self::Placed { replica, index, segment, position, head }
            }
            _ => return None,
        };
        Some((record, payload_len))
    }
}

pub(crate) fn put_log_id(out: &mut impl BufMut, log_id: LogId) {
    out.put_u64(log_id.term);
    out.put_u64(log_id.index);
}

pub(crate) fn put_optional(out: &mut impl BufMut, log_id: Option<LogId>) {
    out.put_u8(log_id.is_some().into());
    if let Some(log_id) = log_id {
        put_log_id(out, log_id);
    }
}

/// Appends a length of four bytes, and then `bytes`.
pub(super) fn put_sized(out: &mut impl BufMut, bytes: &[u8]) {
    out.put_u32(bytes.len() as u32);
    out.put_slice(bytes);
}

/// Splits `len` bytes off the front; `None` if there are fewer.
pub(crate) fn take(bytes: &mut Bytes, len: usize) -> Option<Bytes> {
    if len > bytes.len() {
        return None;
    }
    Some(bytes.split_to(len))
}

/// Reads what `put_sized` wrote.
pub(crate) fn take_sized(bytes: &mut Bytes) -> Option<Bytes> {
    let len = bytes.try_get_u32().ok()?;
    take(bytes, usize::try_from(len).ok()?)
}

pub(crate) fn take_log_id(bytes: &mut Bytes) -> Option<LogId> {
    Some(LogId { term: bytes.try_get_u64().ok()?, index: bytes.try_get_u64().ok()? })
}

/// Reads what `put_optional` wrote. The outer `None` means that the bytes are invalid.
pub(crate) fn take_optional(bytes: &mut Bytes) -> Option<Option<LogId>> {
    match bytes.try_get_u8().ok()? {
        0 => Some(None),
        1 => take_log_id(bytes).map(Some),
        _ => None,
    }
}
