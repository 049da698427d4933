//! The sparse time index of a segment, in Kafka's format: the largest timestamp so far and the batch that holds it.
//!
//! ```text
//! .timeindex   0 timestamp       int64  largest of the segment up to some batch
//!              8 relativeOffset  int32  last offset of the batch that holds it, minus the segment's base offset
//! ```
//! Timestamps and offsets both rise strictly. An entry (T, o) says: no batch up to o has a timestamp above T. So a
//! search for timestamp t begins after the batch of the last entry with T < t.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeIndexEntry {
    /// Largest timestamp so far, milliseconds.
    pub timestamp: i64,
    /// Last offset of the batch with that timestamp, relative to the segment's base offset.
    pub relative_offset: u32,
}

/// Size of an entry in the `.timeindex` file.
pub const TIME_ENTRY_BYTES: usize = 12;

/// The in-memory time index of one segment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TimeIndex {
    entries: Vec<TimeIndexEntry>,
}

impl TimeIndex {
    /// Reads the content of a `.timeindex` file.
    ///
    /// # Errors
    /// Describes why the data is not a valid time index.
    pub fn decode(bytes: &[u8]) -> Result<Self, &'static str> {
        let (chunks, partial_entry) = bytes.as_chunks::<TIME_ENTRY_BYTES>();
        if !partial_entry.is_empty() {
            return Err("its length is not a whole number of entries");
        }

        let entries: Vec<_> = chunks
            .iter()
            .map(|&[timestamp @ .., a, b, c, d]| TimeIndexEntry {
                timestamp: i64::from_be_bytes(timestamp),
                relative_offset: u32::from_be_bytes([a, b, c, d]),
            })
            .collect();

        let ascending = entries.is_sorted_by(|entry, next| {
            entry.timestamp < next.timestamp && entry.relative_offset < next.relative_offset
        });
        if !ascending {
            return Err("its entries are not in order");
        }
        Ok(Self { entries })
    }

    /// Encodes the entries from `first` onwards.
    pub fn encode_from(&self, first: usize) -> Vec<u8> {
        let entries = self.entries.get(first..).unwrap_or_default();
        let mut bytes = Vec::with_capacity(entries.len() * TIME_ENTRY_BYTES);
        for entry in entries {
            bytes.extend_from_slice(&entry.timestamp.to_be_bytes());
            bytes.extend_from_slice(&entry.relative_offset.to_be_bytes());
        }
        bytes
    }

    /// Adds an entry if its timestamp is larger than that of the last one. (An entry without timestamp has -1, and is never
    /// added.)
    pub fn push_if_later(&mut self, entry: TimeIndexEntry) {
        let largest = self.entries.last().map_or(-1, |last| last.timestamp);
        if entry.timestamp > largest {
            self.entries.push(entry);
        }
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The entries, in order.
    pub fn entries(&self) -> &[TimeIndexEntry] {
        &self.entries
    }

    /// The last index entry with a timestamp below `timestamp`. Every batch up to that entry's offset is older than
    /// `timestamp`.
    pub fn last_before(&self, timestamp: i64) -> Option<&TimeIndexEntry> {
        let older = self.entries.partition_point(|entry| entry.timestamp < timestamp);
        self.entries[..older].last()
    }

    /// Removes the entries of batches at or after a relative offset.
    pub fn truncate(&mut self, relative_offset: u32) {
        let kept = self.entries.partition_point(|entry| entry.relative_offset < relative_offset);
        self.entries.truncate(kept);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn three() -> TimeIndex {
        let mut index = TimeIndex::default();
        for (timestamp, relative_offset) in [(100, 4), (100, 9), (250, 12), (90, 15), (251, 20)] {
            index.push_if_later(TimeIndexEntry { timestamp, relative_offset });
        }
        index
    }

    #[test]
    fn only_a_larger_timestamp_is_added() {
        assert_eq!(three().len(), 3);
        let mut index = TimeIndex::default();
        index.push_if_later(TimeIndexEntry { timestamp: -1, relative_offset: 3 });
        assert!(index.is_empty(), "batches without timestamps are not indexed");
    }

    #[test]
    fn encoding_matches_kafka() {
        let bytes = three().encode_from(0);
        assert_eq!(bytes[..12], [0, 0, 0, 0, 0, 0, 0, 100, 0, 0, 0, 4]);
        assert_eq!(TimeIndex::decode(&bytes), Ok(three()));
        assert_eq!(three().encode_from(1), bytes[12..]);
    }

    #[test]
    fn a_search_starts_after_all_older_batches() {
        let index = three();
        assert_eq!(index.last_before(100), None);
        assert_eq!(index.last_before(101).map(|entry| entry.relative_offset), Some(4));
        assert_eq!(index.last_before(250).map(|entry| entry.relative_offset), Some(4));
        assert_eq!(index.last_before(i64::MAX).map(|entry| entry.relative_offset), Some(20));
    }

    #[test]
    fn invalid_content_is_rejected() {
        let bytes = three().encode_from(0);
        assert!(TimeIndex::decode(&bytes[..13]).is_err());
        assert!(TimeIndex::decode(&[0; 24]).is_err());
    }
}
