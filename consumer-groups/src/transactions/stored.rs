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

use super::{NO_EPOCH, NOT_STARTED, Partitions, TransactionState};
use crate::{
    Producer, ProducerId, RecordError,
    record::{Reader, put_compact_length, put_compact_string, put_string, put_tagged_field, put_varint},
};

/// The first `transaction.version` that bumps the producer epoch at the end of each transaction (KIP-890).
const EPOCH_BUMP_VERSION: i16 = 2;

const KEY_VERSION: i16 = 0;
/// The version of the values that this crate writes.
const VALUE_VERSION: i16 = 1;

const PREVIOUS_ID_TAG: u32 = 0;
const NEXT_ID_TAG: u32 = 1;
const TRANSACTION_VERSION_TAG: u32 = 2;

/// The coordinator's metadata for one transactional ID.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transaction {
    pub producer_id: ProducerId,
    /// The previous producer ID, or -1.
    pub(super) previous_id: ProducerId,
    /// The producer ID to switch to when this transaction completes, or -1.
    pub(super) next_id: ProducerId,
    /// The producer epoch. During a commit or abort, the epoch to write in the markers.
    pub epoch: i16,
    /// The epoch before the last bump, kept while the producer may not know its new epoch. Otherwise -1. This field is
    /// not persisted.
    pub(super) last_epoch: i16,
    /// The producer ID that the last InitProducerId request named, or -1. This field is not persisted.
    pub(super) last_id: ProducerId,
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
    pub(super) fn new(producer: Producer, timeout_ms: i32, now_ms: i64) -> Self {
        Self {
            producer_id: producer.id,
            previous_id: ProducerId::NONE,
            next_id: ProducerId::NONE,
            epoch: producer.epoch,
            last_epoch: NO_EPOCH,
            last_id: ProducerId::NONE,
            timeout_ms,
            state: TransactionState::Empty,
            partitions: Partitions::new(),
            updated_ms: now_ms,
            started_ms: NOT_STARTED,
            bumps: false,
        }
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(64);
        out.put_i16(VALUE_VERSION);
        out.put_i64(self.producer_id.get());
        out.put_i16(self.epoch);
        out.put_i32(self.timeout_ms);
        out.put_i8(self.state as i8);

        if self.state == TransactionState::Empty {
            put_varint(&mut out, 0); // a null array
        } else {
            put_compact_length(&mut out, self.partitions.len());
        }
        for (topic, indexes) in &self.partitions {
            put_compact_string(&mut out, topic);
            put_compact_length(&mut out, indexes.len());
            for index in indexes {
                out.put_i32(*index);
            }
            out.put_u8(0); // no tagged fields
        }

        out.put_i64(self.updated_ms);
        out.put_i64(self.started_ms);
        self.put_tagged_fields(&mut out);
        out.freeze()
    }

    fn put_tagged_fields(&self, out: &mut BytesMut) {
        let has_previous_id = self.previous_id != ProducerId::NONE;
        let has_next_id = self.next_id != ProducerId::NONE;
        let field_count = u8::from(has_previous_id) + u8::from(has_next_id) + u8::from(self.bumps);

        out.put_u8(field_count);
        if has_previous_id {
            put_tagged_field(out, PREVIOUS_ID_TAG, &self.previous_id.get().to_be_bytes());
        }
        if has_next_id {
            put_tagged_field(out, NEXT_ID_TAG, &self.next_id.get().to_be_bytes());
        }
        if self.bumps {
            put_tagged_field(out, TRANSACTION_VERSION_TAG, &EPOCH_BUMP_VERSION.to_be_bytes());
        }
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        const WHAT: &str = "a transaction";
        let mut reader = Reader::new(WHAT, bytes);
        let version = reader.int16()?;
        if !(0..=1).contains(&version) {
            return Err(RecordError::UnknownVersion { what: WHAT, version });
        }
        reader.flexible = version >= 1;

        let producer = Producer { id: ProducerId(reader.int64()?), epoch: reader.int16()? };
        let timeout_ms = reader.int32()?;
        let state = read_state(&mut reader)?;
        let partitions = read_partitions(&mut reader)?;
        let updated_ms = reader.int64()?;
        let started_ms = reader.int64()?;

        let mut transaction =
            Self { state, partitions, started_ms, ..Self::new(producer, timeout_ms, updated_ms) };
        if reader.flexible {
            reader.tagged_fields(|tag, field| transaction.apply_tagged_field(tag, field))?;
        }
        Ok(transaction)
    }

    /// Ignores a field with an unknown tag or an unexpected size.
    fn apply_tagged_field(&mut self, tag: u32, field: &[u8]) {
        if tag == PREVIOUS_ID_TAG
            && let Ok(id) = field.try_into()
        {
            self.previous_id = ProducerId(i64::from_be_bytes(id));
        } else if tag == NEXT_ID_TAG
            && let Ok(id) = field.try_into()
        {
            self.next_id = ProducerId(i64::from_be_bytes(id));
        } else if tag == TRANSACTION_VERSION_TAG
            && let Ok(version) = field.try_into()
        {
            self.bumps = i16::from_be_bytes(version) >= EPOCH_BUMP_VERSION;
        }
    }
}

fn read_state(reader: &mut Reader<'_>) -> Result<TransactionState, RecordError> {
    let [number] = reader.array_of()?;
    let state = TransactionState::ALL.into_iter().find(|state| *state as u8 == number);
    state.ok_or(RecordError::UnknownVersion { what: "the transaction state", version: number.into() })
}

fn read_partitions(reader: &mut Reader<'_>) -> Result<Partitions, RecordError> {
    let mut partitions = Partitions::new();
    let topic_count = reader.array()?;
    for _ in 0..topic_count {
        let topic = reader.string()?;
        let index_count = reader.array()?;
        let indexes: BTreeSet<i32> = (0..index_count).map(|_| reader.int32()).collect::<Result<_, _>>()?;
        reader.skip_tagged_fields()?;

        partitions.insert(topic, indexes);
    }
    Ok(partitions)
}

pub(super) fn encode_key(id: &str) -> Bytes {
    let mut out = BytesMut::with_capacity(4 + id.len());
    out.put_i16(KEY_VERSION);
    put_string(&mut out, id);
    out.freeze()
}

/// Decodes the transactional ID from a record key. Returns `None` for a newer key version, which the caller skips.
pub(super) fn decode_key(bytes: &[u8]) -> Result<Option<Arc<str>>, RecordError> {
    let mut reader = Reader::new("a key", bytes);
    if reader.int16()? != KEY_VERSION {
        return Ok(None);
    }
    reader.string().map(Some)
}
