//! Record-level helpers for the code that looks inside batches: queues, HTTP and the CLI.

pub mod bounded;
pub mod field_time;
pub mod json;
pub mod json_errors;
pub mod json_parts;
pub mod json_text;
pub mod matcher;

use std::{io, sync::Arc};

use bytes::Bytes;
use log_store::{
    LogSlice, RecordBatch,
    batch::{
        BatchBuilder,
        compression::{Codec, with_decompressor},
        record::Record,
    },
    producer_state::AbortedTransaction,
    sys::copy_mapped,
};

use self::json::{ConsumedRecord, ProducedRecord};

/// A record header's name and value.
pub type Header = (Bytes, Option<Bytes>);

/// The memory of a decoded header besides its bytes: the pair, and the reference counts of its parts. In a batch, it can
/// take as little as two bytes.
pub const HEADER_MEMORY: usize = 128;
/// The same for a record, with its share of a list's spare capacity.
pub const RECORD_MEMORY: usize = 320;

/// The memory of a decoded record that has these parts.
pub fn memory_of_parts(key: &Option<Bytes>, value: &Option<Bytes>, headers: &[Header]) -> usize {
    let len = |bytes: &Option<Bytes>| bytes.as_ref().map_or(0, Bytes::len);
    let headers: usize = headers.iter().map(|(name, value)| HEADER_MEMORY + name.len() + len(value)).sum();
    RECORD_MEMORY + len(key) + len(value) + headers
}

/// Copies the bytes of all slices into one buffer. May block on disk I/O.
pub fn joined(slices: &[LogSlice]) -> io::Result<Bytes> {
    let size = |slice: &LogSlice| match slice {
        LogSlice::Bytes(bytes) | LogSlice::Mapped(bytes) => bytes.len(),
        LogSlice::File { len, .. } => *len,
    };
    let mut all = Vec::with_capacity(slices.iter().map(size).sum());
    for slice in slices {
        match slice {
            LogSlice::Bytes(bytes) => all.extend_from_slice(bytes),
            LogSlice::Mapped(bytes) => copy_mapped(bytes, &mut all)?,
            LogSlice::File { file, position, len } => {
                let begin = all.len();
                all.resize(begin + len, 0);
                file.read_exact_at(&mut all[begin..], *position)?;
            }
        }
    }
    Ok(all.into())
}

/// Splits fetched bytes into batches, each with a flag for whether consumers should see it. Control batches and aborted
/// transactions are hidden.
pub fn batches(
    mut bytes: Bytes,
    mut aborted: Vec<AbortedTransaction>,
) -> Result<Vec<(RecordBatch, bool)>, String> {
    aborted.sort_by_key(|transaction| -transaction.first_offset);
    let (mut batches, mut open) = (Vec::new(), Vec::new());
    while let Some(batch) = RecordBatch::take_first(&mut bytes).map_err(|error| error.to_string())? {
        if !batch.is_crc_valid() {
            return Err("checksum mismatch".to_owned());
        }
        let header = batch.header();
        while let Some(begun) = aborted.pop_if(|transaction| transaction.first_offset <= header.last_offset())
        {
            open.push(begun.producer_id);
        }
        if header.is_control() {
            open.retain(|producer| *producer != header.producer_id);
        }
        let is_hidden =
            header.is_control() || header.is_transactional() && open.contains(&header.producer_id);
        batches.push((batch, !is_hidden));
    }
    Ok(batches)
}

/// Calls `visit` with each record of a batch.
pub fn for_each(batch: &RecordBatch, mut visit: impl FnMut(Record<'_>)) -> Result<(), String> {
    // Stream compressed batches, which may be too large to decompress into memory.
    if batch.header().codec().is_ok_and(|codec| codec != Codec::None) {
        let mut records = batch.stream().map_err(|error| error.to_string())?;
        while let Some(record) = records.next_record() {
            visit(record.map_err(|error| error.to_string())?);
        }
        return Ok(());
    }
    with_decompressor(|decompressor| {
        let mut records = batch.records_in(decompressor).map_err(|error| error.to_string())?;
        records.try_for_each(|record| record.map(&mut visit).map_err(|error| error.to_string()))
    })
}

/// Decodes the records whose offsets satisfy `is_wanted`.
pub fn pick(
    bytes: Bytes,
    topic: &Arc<str>,
    partition: i32,
    is_wanted: impl Fn(i64) -> bool,
) -> Result<Vec<ConsumedRecord>, String> {
    let mut picked = Vec::new();
    for (batch, _) in batches(bytes, Vec::new())?.into_iter().filter(|(_, is_visible)| *is_visible) {
        for_each(&batch, |record| {
            picked.extend(is_wanted(record.offset).then(|| ConsumedRecord::new(topic, partition, record)))
        })?;
    }
    Ok(picked)
}

impl ConsumedRecord {
    pub fn new(topic: &Arc<str>, partition: i32, record: Record<'_>) -> Self {
        Self::with(topic, partition, record, Bytes::copy_from_slice)
    }

    /// `keep` turns each part of the record into bytes that outlive it.
    fn with(topic: &Arc<str>, partition: i32, record: Record<'_>, keep: impl Fn(&[u8]) -> Bytes) -> Self {
        // `collect` would allocate room for at least four.
        let mut headers = Vec::with_capacity(record.headers.len());
        headers.extend(record.headers.map(|(name, value)| (keep(name), value.map(&keep))));
        Self {
            topic: Arc::clone(topic),
            partition,
            offset: record.offset,
            timestamp: record.timestamp,
            key: record.key.map(&keep),
            value: record.value.map(&keep),
            headers,
        }
    }
}

/// Whether `bytes` contains `text`, either literally or inside a JSON string with escapes such as `\u00fc`.
pub fn has_text(bytes: &[u8], text: &str) -> bool {
    any_text(bytes, |it| it.contains(text))
}

/// Whether `matches` holds for `bytes` as text, or for one of the JSON strings in it once that is unescaped.
fn any_text(bytes: &[u8], matches: impl Fn(&str) -> bool) -> bool {
    let whole = String::from_utf8_lossy(bytes);
    if matches(&whole) {
        return true;
    }
    if !whole.contains('\\') {
        return false;
    }
    let mut rest = &*whole;
    while let Some(quote) = rest.find('"') {
        let mut strings = serde_json::Deserializer::from_str(&rest[quote..]).into_iter::<String>();
        match strings.next() {
            Some(Ok(string)) if matches(&string) => return true,
            Some(Ok(_)) => rest = &rest[quote + strings.byte_offset()..],
            _ => break,
        }
    }
    false
}

/// Upper bounds on the encoding overhead: per batch, and per record or header.
const BATCH_OVERHEAD: usize = 61;
const FIELD_OVERHEAD: usize = 24;

impl ProducedRecord {
    pub fn memory(&self) -> usize {
        memory_of_parts(&self.key, &self.value, &self.headers)
    }

    /// An upper bound on the size of a batch that contains only this record.
    pub fn batch_bytes(&self) -> usize {
        let len = |bytes: &Option<Bytes>| bytes.as_ref().map_or(0, Bytes::len);
        let headers: usize =
            self.headers.iter().map(|(name, value)| FIELD_OVERHEAD + name.len() + len(value)).sum();
        BATCH_OVERHEAD + FIELD_OVERHEAD + len(&self.key) + len(&self.value) + headers
    }
}

/// Packs records into batches of at most `max_bytes`. If `producer` gives a producer ID, the batches use producer epoch
/// 0 and sequence numbers starting at 0.
pub fn pack<'a>(
    records: impl Iterator<Item = &'a ProducedRecord> + Clone,
    max_bytes: usize,
    producer: Option<i64>,
    now_ms: i64,
) -> Vec<RecordBatch> {
    let (mut builders, mut bytes) = (Vec::new(), max_bytes);
    let mut left: usize = records.clone().map(|it| it.batch_bytes() - BATCH_OVERHEAD).sum();
    for (sequence, record) in (0..).zip(records) {
        let size = record.batch_bytes() - BATCH_OVERHEAD;
        bytes += size;
        if bytes > max_bytes {
            let builder = BatchBuilder::default().capacity(max_bytes.min(BATCH_OVERHEAD + left));
            builders.push(match producer {
                Some(id) => builder.producer(id, 0, sequence),
                None => builder,
            });
            bytes = BATCH_OVERHEAD + size;
        }
        left -= size;
        let headers: Vec<_> =
            record.headers.iter().map(|(name, value)| (&name[..], value.as_deref())).collect();
        if let Some(builder) = builders.last_mut() {
            builder.append(
                record.timestamp.unwrap_or(now_ms),
                record.key.as_deref(),
                record.value.as_deref(),
                &headers,
            );
        }
    }
    builders.into_iter().map(|builder| builder.build()).collect()
}

/// The partition of a key, as Kafka's Java client chooses it.
pub fn partition_of_key(key: &[u8], partitions: usize) -> usize {
    let positive = usize::try_from(murmur2(key) & 0x7fff_ffff).unwrap_or(0);
    positive % partitions.max(1)
}

/// Murmur2 with Kafka's seed.
fn murmur2(data: &[u8]) -> u32 {
    const M: u32 = 0x5bd1_e995;
    let mut hash = 0x9747_b28c ^ u32::try_from(data.len()).unwrap_or(u32::MAX);
    let (words, rest) = data.as_chunks::<4>();
    for word in words {
        // the algorithm is defined on little-endian words
        let mut k = u32::from(word[0])
            | u32::from(word[1]) << 8
            | u32::from(word[2]) << 16
            | u32::from(word[3]) << 24;
        k = k.wrapping_mul(M);
        k ^= k >> 24;
        hash = hash.wrapping_mul(M) ^ k.wrapping_mul(M);
    }
    if !rest.is_empty() {
        for (index, byte) in rest.iter().enumerate() {
            hash ^= u32::from(*byte) << (8 * index);
        }
        hash = hash.wrapping_mul(M);
    }
    hash ^= hash >> 13;
    hash = hash.wrapping_mul(M);
    hash ^ hash >> 15
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Test vectors from Kafka's tests of `Utils.murmur2`.
    #[test]
    fn murmur2_matches_kafka() {
        for (text, hash) in [
            ("21", -973_932_308),
            ("foobar", -790_332_482),
            ("a-little-bit-long-string", -985_981_536),
            ("a-little-bit-longer-string", -1_486_304_829),
            ("lkjh234lh9fiuh90y23oiuhsafujhadof229phr9h19h89h8", -58_897_971),
            ("abc", 479_470_107),
        ] {
            assert_eq!(murmur2(text.as_bytes()).cast_signed(), hash, "{text}");
        }
    }
}
