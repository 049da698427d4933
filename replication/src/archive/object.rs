//! A data object: committed record batches, in blocks that are downloaded and checked one by one.
//!
//! ```text
//!  header   u16 version = 1 | row | u32 CRC-32C
//!  index    u32 blocks { i64 end offset | i64 largest timestamp | u32 bytes | u32 CRC-32C }
//!           aborted transactions { i64 producer | i64 first offset | i64 offset of the marker } | u32 CRC-32C
//!  blocks   whole batches, as in a segment
//!
//!  row      u32 generation | i32 epoch | u128 random | i64 base offset | i64 end offset | u64 bytes of the blocks
//!           u32 bytes of the index | i64 largest timestamp | i64 time of the last append
//! ```
//! Readers take the row from the manifest. The header's copy lets a lost manifest be rebuilt.

use std::{fmt, ops::Range};

use bytes::{Buf, BufMut, Bytes};
use log_store::{
    BatchHeader, LeaderEpoch, RecordBatch,
    batch::{BatchError, crc32c},
    compaction::only_offsets,
    erasure::Erasure,
    producer_state::EndedTransaction,
};

use super::{Corrupt, Prefix, get_list, seal, unseal};

const VERSION: u16 = 1;
pub(super) const HEADER_BYTES: u64 = 74;
const CRC_BYTES: u64 = 4;
/// The size of an aborted transaction in the index.
const ABORTED_BYTES: usize = 24;

/// The last part of a data object's key. It is never used twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Name {
    pub(crate) generation: u32,
    pub(crate) epoch: LeaderEpoch,
    pub(crate) random: u128,
}

impl Name {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('-');
        let name = Self {
            generation: parts.next()?.parse().ok()?,
            epoch: LeaderEpoch::new(parts.next()?.parse().ok()?),
            random: u128::from_str_radix(parts.next()?, 16).ok()?,
        };

        // Any other spelling, such as one with a suffix, is not a key of ours.
        (name.to_string() == text).then_some(name)
    }

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        out.put_u32(self.generation);
        out.put_i32(self.epoch.get());
        out.put_u128(self.random);
    }

    pub(crate) fn get(bytes: &mut Bytes) -> Result<Self, Corrupt> {
        Ok(Self {
            generation: bytes.try_get_u32()?,
            epoch: LeaderEpoch::new(bytes.try_get_i32()?),
            random: bytes.try_get_u128()?,
        })
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{:032x}", self.generation, self.epoch, self.random)
    }
}

/// Describes an object. Only the offsets `base..end` count, although the object may have more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Row {
    pub(crate) name: Name,
    pub(crate) base: i64,
    pub(crate) end: i64,
    pub(crate) bytes: u64,
    pub(crate) index_bytes: u32,
    pub(crate) largest_timestamp: i64,
    pub(crate) last_append_ms: i64,
}

impl Row {
    pub(crate) fn index_key(&self) -> super::cache::Key {
        (self.name.random, HEADER_BYTES)
    }

    pub(super) fn index_range(&self) -> Range<u64> {
        HEADER_BYTES..HEADER_BYTES + u64::from(self.index_bytes)
    }

    pub(super) fn put(&self, out: &mut Vec<u8>) {
        self.name.put(out);
        out.put_i64(self.base);
        out.put_i64(self.end);
        out.put_u64(self.bytes);
        out.put_u32(self.index_bytes);
        out.put_i64(self.largest_timestamp);
        out.put_i64(self.last_append_ms);
    }

    pub(super) fn get(bytes: &mut Bytes) -> Result<Self, Corrupt> {
        let row = Self {
            name: Name::get(bytes)?,
            base: bytes.try_get_i64()?,
            end: bytes.try_get_i64()?,
            bytes: bytes.try_get_u64()?,
            index_bytes: bytes.try_get_u32()?,
            largest_timestamp: bytes.try_get_i64()?,
            last_append_ms: bytes.try_get_i64()?,
        };

        let is_valid = (0..row.end).contains(&row.base) && row.bytes <= u32::MAX.into();
        if is_valid { Ok(row) } else { Err(Corrupt("it describes an impossible object")) }
    }

    pub(crate) fn from_header(key: &str, bytes: &Bytes) -> Result<Self, Corrupt> {
        let mut bytes = unseal(key, bytes)?;
        if bytes.try_get_u16()? == VERSION {
            Self::get(&mut bytes)
        } else {
            Err(Corrupt("a newer release wrote it"))
        }
    }
}

/// A block's entry in the index.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Block {
    /// The offset after its last batch.
    pub(crate) end: i64,
    pub(crate) largest_timestamp: i64,
    pub(crate) bytes: usize,
    crc: u32,
    /// Within the object.
    pub(crate) position: u64,
}

impl Block {
    /// Its bytes within the object.
    pub(super) fn byte_range(&self) -> Range<u64> {
        self.position..self.position + self.bytes as u64
    }

    /// Takes this block from the front of downloaded bytes.
    pub(crate) fn take(&self, bytes: &mut Bytes) -> Result<Bytes, Corrupt> {
        let taken = bytes.split_to(self.bytes.min(bytes.len()));
        let is_valid = taken.len() == self.bytes && crc32c(&taken) == self.crc;
        if is_valid { Ok(taken) } else { Err(Corrupt("the checksum of a block does not match")) }
    }
}

/// The headers of the batches in a checked block.
pub(crate) fn headers(mut block: &[u8]) -> impl Iterator<Item = BatchHeader> {
    std::iter::from_fn(move || {
        let header = BatchHeader::parse(block).ok()?;
        block = block.get(header.size()..)?;
        Some(header)
    })
}

/// The batches of a corrupt block with these offsets, as far as their own checksums match. Those do not cover the base
/// offset, so a neighbour must confirm it.
pub(crate) fn intact_batches(block: &Bytes, offsets: &Range<i64>) -> Vec<RecordBatch> {
    let batches = find_batches(block);
    // A corrupt base offset can overflow.
    let next_offset = |batch: &RecordBatch| {
        batch.base_offset().checked_add(i64::from(batch.header().last_offset_delta) + 1)
    };

    let mut intact = Vec::new();
    for (index, batch) in batches.iter().enumerate() {
        let previous_end = batches[..index].last().map_or(Some(offsets.start), next_offset);
        let following_start = batches.get(index + 1).map_or(offsets.end, RecordBatch::base_offset);
        let is_confirmed =
            previous_end == Some(batch.base_offset()) || next_offset(batch) == Some(following_start);
        if is_confirmed && batch.is_crc_valid() {
            intact.push(batch.clone());
        }
    }
    intact
}

/// Splits a corrupt block into batches by their lengths. If those do not lead to the block's end, continues at the first
/// later position from which they do.
fn find_batches(block: &Bytes) -> Vec<RecordBatch> {
    let parse_from = |position: usize| {
        let mut rest = block.slice(position..);
        let mut batches = Vec::new();
        while let Ok(Some(batch)) = RecordBatch::take_first(&mut rest) {
            batches.push(batch);
        }
        (batches, rest.is_empty())
    };

    let (mut batches, reaches_end) = parse_from(0);
    if reaches_end {
        return batches;
    }

    // The last length that was followed may be the corrupt one. A record's value never reaches the block's end.
    let last_start: usize = batches.iter().rev().skip(1).map(RecordBatch::size).sum();
    for position in last_start + 1..block.len() {
        let (tail, reaches_end) = parse_from(position);
        if reaches_end {
            batches.extend(tail);
            break;
        }
    }
    batches
}

/// The batches of a checked block that overlap `range`.
pub(crate) fn batches_in(block: &Bytes, range: &Range<i64>) -> Bytes {
    let before_start = headers(block).take_while(|header| header.next_offset() <= range.start);
    let start: usize = before_start.map(|header| header.size()).sum();

    let before_end = headers(block).take_while(|header| header.base_offset < range.end);
    let end: usize = before_end.map(|header| header.size()).sum();

    block.slice(start..end)
}

/// Takes the records outside `kept` out of the batches that straddle its bounds.
pub(super) fn only_records_in(batches: Bytes, kept: &Range<i64>) -> Result<Bytes, Corrupt> {
    let straddles = |header: &BatchHeader| {
        header.record_count > 0 && (header.base_offset < kept.start || kept.end < header.next_offset())
    };
    if !headers(&batches).any(|header| straddles(&header)) {
        return Ok(batches);
    }

    let malformed = |_| Corrupt("a batch is malformed");
    let mut rest = batches;
    let mut out = Vec::new();
    while let Some(mut batch) = RecordBatch::take_first(&mut rest).map_err(malformed)? {
        if straddles(&batch.header()) {
            batch = only_offsets(&batch, kept).map_err(malformed)?;
        }
        out.extend_from_slice(&batch.to_bytes());
    }
    Ok(out.into())
}

pub(crate) struct Index {
    pub(crate) blocks: Vec<Block>,
    /// Still encoded; see `aborted_in`.
    aborted: Bytes,
}

impl Index {
    /// Parses an index whose checksum has been checked and removed.
    pub(crate) fn decode(mut bytes: Bytes) -> Result<Self, Corrupt> {
        let mut position = HEADER_BYTES + bytes.len() as u64 + CRC_BYTES;
        let mut blocks = get_list(&mut bytes, |entry| {
            Ok(Block {
                end: entry.try_get_i64()?,
                largest_timestamp: entry.try_get_i64()?,
                bytes: entry.try_get_u32()? as usize,
                crc: entry.try_get_u32()?,
                position: 0,
            })
        })?;

        // The blocks follow the index, without gaps.
        for block in &mut blocks {
            block.position = position;
            position += block.bytes as u64;
        }
        Ok(Self { blocks, aborted: bytes })
    }

    /// The blocks that overlap a range that is not empty.
    pub(crate) fn blocks_in(&self, range: &Range<i64>) -> &[Block] {
        let first = self.blocks.partition_point(|block| block.end <= range.start);
        let blocks = &self.blocks[first..];
        let last = blocks.partition_point(|block| block.end < range.end);
        &blocks[..blocks.len().min(last + 1)]
    }

    /// The first offset of the block that has `offset`; `None` for the object's first block.
    pub(crate) fn block_start(&self, offset: i64) -> Option<i64> {
        let earlier = self.blocks.partition_point(|block| block.end <= offset);
        self.blocks[..earlier].last().map(|block| block.end)
    }

    /// The aborted transactions that overlap `range`, by their first offset.
    pub(crate) fn aborted_in(&self, range: Range<i64>) -> impl Iterator<Item = EndedTransaction> {
        let entries = self.aborted.as_chunks::<ABORTED_BYTES>().0.iter().map(|entry| &entry[..]);
        let all = entries.map(|mut entry| EndedTransaction {
            producer_id: entry.get_i64(),
            first_offset: entry.get_i64(),
            last_offset: entry.get_i64(),
        });
        all.take_while(move |aborted| aborted.first_offset < range.end)
            .filter(move |aborted| aborted.last_offset >= range.start)
    }
}

/// An object in memory.
#[derive(Default)]
pub(crate) struct Draft {
    pub(crate) offsets: Range<i64>,
    pub(crate) last_append_ms: i64,
    pub(crate) aborted: Vec<EndedTransaction>,
    blocks: Vec<(Block, Bytes)>,
}

impl Draft {
    /// Adds whole batches as one block.
    pub(crate) fn push(&mut self, batches: Bytes) {
        let mut block =
            Block { end: 0, largest_timestamp: -1, bytes: batches.len(), crc: crc32c(&batches), position: 0 };
        for header in headers(&batches) {
            block.end = header.next_offset();
            if header.record_count > 0 {
                block.largest_timestamp = block.largest_timestamp.max(header.max_timestamp);
            }
        }
        self.blocks.push((block, batches));
    }

    /// Adds the blocks and the aborted transactions of the next offsets.
    pub(crate) fn append(&mut self, next: Self) {
        self.blocks.extend(next.blocks);
        self.aborted.extend(next.aborted);
        self.aborted.sort_unstable_by_key(|aborted| aborted.first_offset);
        self.aborted.dedup();
    }

    /// The batches of each block.
    pub(crate) fn blocks(&self) -> impl Iterator<Item = &Bytes> {
        self.blocks.iter().map(|(_, batches)| batches)
    }

    pub(crate) fn erase(&mut self, erasure: &Erasure) -> Result<(), BatchError> {
        for (_, batches) in std::mem::take(&mut self.blocks) {
            self.push(erasure.apply_to_all(batches.clone())?.unwrap_or(batches));
        }
        Ok(())
    }

    pub(crate) fn headers(&self) -> Vec<BatchHeader> {
        self.blocks.iter().flat_map(|(_, batches)| headers(batches)).collect()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.blocks.iter().map(|(block, _)| block.bytes).sum()
    }

    /// Returns the object's row, and its bytes in parts: the header, the index, and each block.
    pub(crate) fn finish(self, prefix: Prefix, name: Name) -> (Row, Vec<Bytes>) {
        let key = prefix.object(name);
        let index = seal(&key, self.encode_index());
        let largest_timestamp = self.blocks.iter().map(|(block, _)| block.largest_timestamp).max();
        let row = Row {
            name,
            base: self.offsets.start,
            end: self.offsets.end,
            bytes: self.bytes() as u64,
            index_bytes: index.len() as u32,
            largest_timestamp: largest_timestamp.unwrap_or(-1),
            last_append_ms: self.last_append_ms,
        };

        let mut header = VERSION.to_be_bytes().to_vec();
        row.put(&mut header);
        let header = seal(&key, header);
        assert_eq!(header.len() as u64, HEADER_BYTES, "the size of an object's header has changed");

        let mut parts = vec![header, index];
        parts.extend(self.blocks.into_iter().map(|(_, batches)| batches));
        (row, parts)
    }

    fn encode_index(&self) -> Vec<u8> {
        let mut index = Vec::new();
        index.put_u32(self.blocks.len() as u32);
        for (block, _) in &self.blocks {
            index.put_i64(block.end);
            index.put_i64(block.largest_timestamp);
            index.put_u32(block.bytes as u32);
            index.put_u32(block.crc);
        }

        for transaction in &self.aborted {
            index.put_i64(transaction.producer_id);
            index.put_i64(transaction.first_offset);
            index.put_i64(transaction.last_offset);
        }
        index
    }
}

#[cfg(test)]
mod tests {
    use log_store::batch::{BatchBuilder, compression::Codec};

    use super::*;

    #[test]
    fn one_corrupt_byte_loses_at_most_its_own_batch() {
        let batch = |offset| {
            let mut builder = BatchBuilder::new(Codec::None);
            builder.append(0, None, Some(b"value"), &[]);
            let mut batch = builder.build();
            batch.set_base_offset(offset);
            batch.to_bytes()
        };
        let block = Vec::from_iter((10..14).map(batch)).concat();
        for at in 0..block.len() {
            let hit = 10 + (at * 4 / block.len()) as i64;
            for bits in [1, 0x10, 0x80] {
                let mut corrupt = block.clone();
                corrupt[at] ^= bits;
                let found = intact_batches(&corrupt.into(), &(10..14));
                let offsets = Vec::from_iter(found.iter().map(RecordBatch::base_offset));
                let expected = (10..14).filter(|it| *it != hit || offsets.contains(it));
                assert_eq!(offsets, Vec::from_iter(expected), "byte {at}, bits {bits}");
            }
        }
    }
}
