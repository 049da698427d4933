//! The `.keys` file of a sealed segment. Its head stays in memory, and a lookup reads one block.
//!
//! ```text
//! head    8 magic, i64 base offset, i64 end offset, u64 segment size, u64 leader epoch and erasure, u32 filter lines, u32 entries
//!         Bloom filter: 64 bytes per line
//!         per block: u128 first hash, i64 first offset, u32 CRC-32 of the block
//!         u32 CRC-32 of the head
//! blocks  170 entries each, sorted: u128 hash, i64 (8 * offset + the key's state)
//! ```
//! All numbers are big-endian. The file is a cache: it is built again if it is missing, corrupt or outdated.

use std::{io, sync::Arc};

use bytes::{Buf, BufMut};
use replication::{Partition, SealedSegment};

use super::{
    entry::{self, Entry},
    lifecycle::{KeyState, Lifecycle},
};
use crate::error::ServiceError;

const MAGIC: &[u8; 8] = b"ALVKEYS1";
const PREFIX_BYTES: usize = 48;
const FENCE_BYTES: usize = 28;
const ENTRY_BYTES: usize = 24;
const CRC_BYTES: usize = 4;
const BLOCK_ENTRIES: usize = 170;
/// 20 bits per hash, for about 3 false positives in 10,000 lookups.
const HASHES_PER_LINE: usize = 25;

/// One cache line of the Bloom filter. A hash sets one bit in each word of one line.
type Line = [u64; 8];

/// The filter line of a hash, and the bits that the hash sets in it.
fn bits(hash: u128, lines: usize) -> (usize, Line) {
    let line = (hash >> 64) as u64 % lines as u64;
    (line as usize, std::array::from_fn(|word| 1 << (hash >> (6 * word) & 63)))
}

/// The first entry and the checksum of a block.
struct Fence {
    first: (u128, i64),
    crc: u32,
}

pub(super) struct KeyFile {
    pub(super) segment: SealedSegment,
    filter: Vec<Line>,
    fences: Vec<Fence>,
    entries: usize,
    /// The whole content, if the file could not be written.
    unwritten: Option<Vec<u8>>,
}

/// Reads a number of bytes at a position.
type Source<'a> = &'a dyn Fn(usize, usize) -> io::Result<Vec<u8>>;

impl KeyFile {
    /// Opens the segment's file, or builds it if there is no valid one. Blocks.
    pub(super) fn open_or_build(
        partition: &Arc<Partition>,
        lifecycle: Option<&dyn Lifecycle>,
        segment: SealedSegment,
    ) -> Result<Self, ServiceError> {
        Self::open(partition, segment).map_or_else(|| Self::build(partition, lifecycle, segment), Ok)
    }

    fn open(partition: &Partition, segment: SealedSegment) -> Option<Self> {
        let len = partition.open_key_file(&segment).ok()?.len().ok()?;
        Self::decode(segment, len.try_into().ok()?, &|at, len| read_file(partition, &segment, at, len))
    }

    /// Reads the segment and writes its file. Blocks.
    pub(super) fn build(
        partition: &Arc<Partition>,
        lifecycle: Option<&dyn Lifecycle>,
        segment: SealedSegment,
    ) -> Result<Self, ServiceError> {
        let (log_start, _) = partition.sealed_segments()?;
        let start = segment.base_offset.max(log_start);
        let content = encode(&segment, entry::scan(partition, lifecycle, start..segment.end_offset)?);
        let is_written = partition.write_key_file(&segment, &content).is_ok();
        let file = Self::in_memory(segment, content).expect("the content was just encoded");
        Ok(if is_written { Self { unwritten: None, ..file } } else { file })
    }

    fn in_memory(segment: SealedSegment, content: Vec<u8>) -> Option<Self> {
        let file = Self::decode(segment, content.len(), &|at, len| read_memory(&content, at, len))?;
        Some(Self { unwritten: Some(content), ..file })
    }

    fn decode(segment: SealedSegment, len: usize, read: Source<'_>) -> Option<Self> {
        let prefix = read(0, PREFIX_BYTES).ok()?;
        let mut counts = prefix.strip_prefix(&identity(&segment)[..])?;
        let lines = counts.get_u32() as usize;
        let entries = counts.get_u32() as usize;
        let blocks = entries.div_ceil(BLOCK_ENTRIES);
        let head_bytes = head_bytes(lines, blocks);
        if lines == 0 || len != head_bytes + entries * ENTRY_BYTES {
            return None;
        }

        let head = read(0, head_bytes).ok()?;
        let (head, mut crc) = head.split_at(head_bytes - CRC_BYTES);
        if crc.get_u32() != crc32fast::hash(head) {
            return None;
        }

        let mut rest = &head[PREFIX_BYTES..];
        let filter = (0..lines).map(|_| std::array::from_fn(|_| rest.get_u64())).collect();
        let fences =
            (0..blocks).map(|_| Fence { first: (rest.get_u128(), rest.get_i64()), crc: rest.get_u32() });
        Some(Self { segment, filter, fences: fences.collect(), entries, unwritten: None })
    }

    pub(super) fn memory(&self) -> usize {
        size_of_val(&self.filter[..])
            + size_of_val(&self.fences[..])
            + self.unwritten.as_ref().map_or(0, Vec::len)
    }

    pub(super) fn is_written(&self) -> bool {
        self.unwritten.is_none()
    }

    pub(super) fn may_contain(&self, hash: u128) -> bool {
        let (line, bits) = bits(hash, self.filter.len());
        self.filter[line].iter().zip(bits).all(|(word, bit)| word & bit != 0)
    }

    /// The last entry with this hash. Blocks. The partition is needed unless the content is in memory.
    pub(super) fn last(&self, partition: Option<&Partition>, hash: u128) -> io::Result<Option<Entry>> {
        match self.fences.partition_point(|fence| fence.first.0 <= hash).checked_sub(1) {
            Some(block) => Ok(self.block(partition, block)?.into_iter().rfind(|entry| entry.hash == hash)),
            None => Ok(None),
        }
    }

    /// The first `limit` entries that have the hash of `first`, and its offset or a later one. Blocks.
    pub(super) fn range(
        &self,
        partition: Option<&Partition>,
        first: Entry,
        limit: usize,
    ) -> io::Result<Vec<Entry>> {
        let mut block =
            self.fences.partition_point(|fence| fence.first <= (first.hash, first.offset)).max(1) - 1;
        let mut found = Vec::new();
        while found.len() < limit && self.fences.get(block).is_some_and(|fence| fence.first.0 <= first.hash) {
            let entries = self.block(partition, block)?.into_iter();
            found.extend(entries.filter(|entry| entry.hash == first.hash && entry.offset >= first.offset));
            block += 1;
        }
        found.truncate(limit);
        Ok(found)
    }

    fn block(&self, partition: Option<&Partition>, block: usize) -> io::Result<Vec<Entry>> {
        let first = block * BLOCK_ENTRIES;
        let at = head_bytes(self.filter.len(), self.fences.len()) + first * ENTRY_BYTES;
        let len = (self.entries - first).min(BLOCK_ENTRIES) * ENTRY_BYTES;
        let bytes = match &self.unwritten {
            Some(content) => read_memory(content, at, len)?,
            None => read_file(partition.ok_or(io::ErrorKind::NotFound)?, &self.segment, at, len)?,
        };
        if crc32fast::hash(&bytes) != self.fences[block].crc {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "checksum mismatch"));
        }

        let entries = bytes.chunks(ENTRY_BYTES).map(|mut bytes| {
            let hash = bytes.get_u128();
            let offset_and_state = bytes.get_i64();
            Entry { hash, offset: offset_and_state >> 3, state: offset_and_state as KeyState & 7 }
        });
        Ok(entries.collect())
    }
}

fn head_bytes(lines: usize, blocks: usize) -> usize {
    PREFIX_BYTES + lines * size_of::<Line>() + blocks * FENCE_BYTES + CRC_BYTES
}

/// The start of the head, which ties a file to one version of its segment.
fn identity(segment: &SealedSegment) -> Vec<u8> {
    let SealedSegment { base_offset, end_offset, size, epoch, erasure } = segment;
    // A leader epoch has 31 bits.
    let epoch = epoch ^ (erasure << 32);
    [*MAGIC, base_offset.to_be_bytes(), end_offset.to_be_bytes(), size.to_be_bytes(), epoch.to_be_bytes()]
        .concat()
}

fn encode(segment: &SealedSegment, mut entries: Vec<Entry>) -> Vec<u8> {
    entries.sort_unstable();
    let hashes = || entries.chunk_by(|one, next| one.hash == next.hash).map(|group| group[0].hash);
    let mut filter = vec![Line::default(); hashes().count() / HASHES_PER_LINE + 1];
    for hash in hashes() {
        let (line, bits) = bits(hash, filter.len());
        for (word, bit) in filter[line].iter_mut().zip(bits) {
            *word |= bit;
        }
    }

    let mut head = identity(segment);
    let mut blocks = Vec::with_capacity(entries.len() * ENTRY_BYTES);
    head.put_u32(filter.len() as u32);
    head.put_u32(entries.len() as u32);
    for word in filter.iter().flatten() {
        head.put_u64(*word);
    }
    for block in entries.chunks(BLOCK_ENTRIES) {
        let start = blocks.len();
        for entry in block {
            blocks.put_u128(entry.hash);
            blocks.put_i64(entry.offset << 3 | entry.state as i64);
        }
        head.put_u128(block[0].hash);
        head.put_i64(block[0].offset);
        head.put_u32(crc32fast::hash(&blocks[start..]));
    }
    head.put_u32(crc32fast::hash(&head));
    [head, blocks].concat()
}

fn read_file(partition: &Partition, segment: &SealedSegment, at: usize, len: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; len];
    partition.open_key_file(segment)?.read_exact_at(&mut bytes, at as u64)?;
    Ok(bytes)
}

fn read_memory(content: &[u8], at: usize, len: usize) -> io::Result<Vec<u8>> {
    Ok(content.get(at..at + len).ok_or(io::ErrorKind::UnexpectedEof)?.to_vec())
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, sample::Index};
    use uuid::Uuid;

    use super::{entry::Term, *};

    const SEGMENT: SealedSegment =
        SealedSegment { base_offset: 0, end_offset: 9, size: 99, epoch: 1, erasure: 0 };

    fn hash(key: u32) -> u128 {
        Term::Key(&key.to_be_bytes()).hash(Uuid::nil())
    }

    fn entries(keys: &[u32]) -> Vec<Entry> {
        (0..)
            .zip(keys)
            .map(|(offset, key)| Entry { hash: hash(*key), offset, state: offset as KeyState % 8 })
            .collect()
    }

    #[test]
    fn the_filter_has_few_false_positives() {
        let file =
            KeyFile::in_memory(SEGMENT, encode(&SEGMENT, entries(&Vec::from_iter(0..20_000)))).unwrap();
        assert!((20_000..120_000).filter(|key| file.may_contain(hash(*key))).count() < 100);
        assert!(KeyFile::in_memory(SealedSegment { size: 98, ..SEGMENT }, file.unwritten.unwrap()).is_none());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        /// A corrupt or truncated file may fail, but never gives a wrong result.
        #[test]
        fn a_file_finds_what_a_scan_finds(
            keys in vec(prop_oneof![0..3_u32, 0..40_u32], 0..1500),
            (from, limit) in (0..1500_i64, 1..400_usize),
            damage in prop::option::of((any::<Index>(), any::<u8>())),
        ) {
            let all = entries(&keys);
            let mut content = encode(&SEGMENT, all.clone());
            match damage.map(|(at, bits)| (at.index(content.len()), bits)) {
                Some((at, 0)) => content.truncate(at),
                Some((at, bits)) => content[at] ^= bits,
                None => {}
            }
            let Some(file) = KeyFile::in_memory(SEGMENT, content) else {
                prop_assert!(damage.is_some());
                return Ok(());
            };
            for hash in (0..42).map(hash) {
                let of_key = || all.iter().copied().filter(|entry| entry.hash == hash);
                let expected = (of_key().next_back(), of_key().filter(|entry| entry.offset >= from).take(limit).collect());
                prop_assert!(file.may_contain(hash) || expected.0.is_none());
                match (file.last(None, hash), file.range(None, Entry::new(hash, from), limit)) {
                    (Ok(last), Ok(range)) => prop_assert_eq!((last, range), expected),
                    _ => prop_assert!(damage.is_some()),
                }
            }
        }
    }
}
