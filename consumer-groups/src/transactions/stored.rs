//! Keys and values of `__transaction_state`. They use Kafka's format, so that Kafka's message formatter can read them.
//!
//! ```text
//! key     int16 version 0   transactional id string
//! value   int16 version 0   producer id int64, epoch int16, timeout ms int32, state int8,
//!                           partitions [topic string, [int32]], last change int64, start int64
//!                       1   as 0, flexible; tag 0: previous producer id, 1: next producer id, both int64;
//!                           2: int16, 2 if the end of a transaction gives the producer a new epoch
//! ```
//! This crate writes version 1, and reads both.

use std::{collections::BTreeSet, sync::Arc};

use bytes::{BufMut, Bytes, BytesMut};

use super::{Partitions, Producer, TransactionState};
use crate::{
    RecordError,
    record::{Reader, put_string, put_varint},
};

/// The first `transaction.version` that bumps the producer epoch at the end of each transaction (KIP-890).
const EPOCH_BUMP_VERSION: i16 = 2;

/// The coordinator's metadata for one transactional ID.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transaction {
    pub producer_id: i64,
    /// The previous producer ID, or -1.
    pub(super) previous_id: i64,
    /// The producer ID to switch to when this transaction completes, or -1.
    pub(super) next_id: i64,
    /// The producer epoch. During a commit or abort, the epoch to write in the markers.
    pub epoch: i16,
    /// The epoch before the last bump, kept while the producer may not know its new epoch. Otherwise -1. This field is
    /// not persisted.
    pub(super) last_epoch: i16,
    /// The producer ID that the last InitProducerId request named, or -1. This field is not persisted.
    pub(super) last_id: i64,
    /// The producer's `transaction.timeout.ms`.
    pub timeout_ms: i32,
    pub state: TransactionState,
    /// The partitions added to the current transaction.
    pub partitions: Partitions,
    pub updated_ms: i64,
    /// When the transaction started, or -1.
    pub started_ms: i64,
    /// Whether ending the transaction bumps the producer epoch (KIP-890).
    pub(super) bumps: bool,
}

impl Transaction {
    pub(super) fn new((producer_id, epoch): Producer, timeout_ms: i32, now_ms: i64) -> Self {
        Self {
            producer_id,
            previous_id: -1,
            next_id: -1,
            epoch,
            last_epoch: -1,
            last_id: -1,
            timeout_ms,
            state: TransactionState::Empty,
            partitions: Partitions::new(),
            updated_ms: now_ms,
            started_ms: -1,
            bumps: false,
        }
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(64);
        out.put_i16(1);
        out.put_i64(self.producer_id);
        out.put_i16(self.epoch);
        out.put_i32(self.timeout_ms);
        out.put_i8(self.state as i8);
        let is_null = self.state == TransactionState::Empty;
        put_varint(&mut out, if is_null { 0 } else { self.partitions.len() as u32 + 1 });
        for (topic, indexes) in &self.partitions {
            put_varint(&mut out, topic.len() as u32 + 1);
            out.put_slice(topic.as_bytes());
            put_varint(&mut out, indexes.len() as u32 + 1);
            indexes.iter().for_each(|index| out.put_i32(*index));
            out.put_u8(0);
        }
        out.put_i64(self.updated_ms);
        out.put_i64(self.started_ms);
        let ids = [(0, self.previous_id), (1, self.next_id)].into_iter().filter(|(_, id)| *id != -1);
        out.put_u8(ids.clone().count() as u8 + u8::from(self.bumps));
        for (tag, id) in ids {
            out.put_slice(&[tag, 8]);
            out.put_i64(id);
        }
        if self.bumps {
            out.put_slice(&[2, 2]);
            out.put_i16(EPOCH_BUMP_VERSION);
        }
        out.freeze()
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        const WHAT: &str = "a transaction";
        let mut reader = Reader::new(WHAT, bytes);
        let version = reader.int16()?;
        if !(0..=1).contains(&version) {
            return Err(RecordError::UnknownVersion { what: WHAT, version });
        }
        reader.flexible = version >= 1;
        let producer = (reader.int64()?, reader.int16()?);
        let timeout_ms = reader.int32()?;
        let [number] = reader.array_of()?;
        let state = TransactionState::ALL.into_iter().find(|state| *state as u8 == number);
        let mut read = Self::new(producer, timeout_ms, 0);
        read.state = state
            .ok_or(RecordError::UnknownVersion { what: "the transaction state", version: number.into() })?;
        for _ in 0..reader.array()? {
            let topic = reader.string()?;
            let indexes: Result<BTreeSet<i32>, _> = (0..reader.array()?).map(|_| reader.int32()).collect();
            read.partitions.insert(topic, indexes?);
            if reader.flexible {
                reader.tagged_fields(|_, _| ())?;
            }
        }
        (read.updated_ms, read.started_ms) = (reader.int64()?, reader.int64()?);
        if reader.flexible {
            reader.tagged_fields(|tag, field| match (tag, field.try_into(), field.try_into()) {
                (0, Ok(id), _) => read.previous_id = i64::from_be_bytes(id),
                (1, Ok(id), _) => read.next_id = i64::from_be_bytes(id),
                (2, _, Ok(version)) => read.bumps = i16::from_be_bytes(version) >= EPOCH_BUMP_VERSION,
                _ => {}
            })?;
        }
        Ok(read)
    }
}

pub(super) fn encode_key(id: &str) -> Bytes {
    let mut out = BytesMut::with_capacity(4 + id.len());
    out.put_i16(0);
    put_string(&mut out, id);
    out.freeze()
}

/// Decodes the transactional ID from a record key. Returns `None` for a newer key version, which the caller skips.
pub(super) fn decode_key(bytes: &[u8]) -> Result<Option<Arc<str>>, RecordError> {
    let mut reader = Reader::new("a key", bytes);
    if reader.int16()? != 0 {
        return Ok(None);
    }
    reader.string().map(Some)
}
