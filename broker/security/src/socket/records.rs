//! Follows the boundaries of the TLS records that a socket receives, to tell how many more bytes are sure to arrive.

/// A record's header ends with the length of its body, in two bytes.
const HEADER_BYTES: usize = 5;

/// A client that sends records of this size causes few wake-ups anyway.
const LARGE_RECORD_BYTES: usize = 8 << 10;

/// The highest low-water mark. Linux enlarges the receive buffer for a mark that does not fit in it.
const MAX_LOW_WATER: usize = 32 << 10;

/// The low-water mark of a new socket.
pub(super) const NO_LOW_WATER: usize = 1;

#[derive(Debug, Default)]
pub(super) struct Records {
    /// The received bytes of the incomplete record, which rustls cannot decrypt yet.
    partial_bytes: usize,
    header: [u8; HEADER_BYTES],
    /// The size of the latest record whose header is complete.
    record_bytes: usize,
}

impl Records {
    pub(super) fn advance(&mut self, mut received: &[u8]) {
        while !received.is_empty() {
            let is_in_header = self.partial_bytes < HEADER_BYTES;
            let end = if is_in_header { HEADER_BYTES } else { self.record_bytes };
            let taken = received.len().min(end - self.partial_bytes);
            if is_in_header {
                self.header[self.partial_bytes..][..taken].copy_from_slice(&received[..taken]);
            }
            self.partial_bytes += taken;
            received = &received[taken..];

            if self.partial_bytes == HEADER_BYTES {
                let [.., high, low] = self.header;
                self.record_bytes = HEADER_BYTES + usize::from(u16::from_be_bytes([high, low]));
            }
            if self.partial_bytes >= HEADER_BYTES && self.partial_bytes == self.record_bytes {
                self.partial_bytes = 0;
            }
        }
    }

    /// The low-water mark for a reader that has the plaintext of all complete records, and needs `missing_bytes` more.
    /// A record is longer than its plaintext, so the mark is reached no later than the last byte arrives.
    pub(super) fn low_water(&self, missing_bytes: usize) -> usize {
        let expected_bytes = missing_bytes.saturating_sub(self.partial_bytes);
        if self.record_bytes >= LARGE_RECORD_BYTES || expected_bytes <= self.record_bytes {
            return NO_LOW_WATER;
        }

        expected_bytes.min(MAX_LOW_WATER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A record with no more overhead than its header.
    fn record(plaintext_bytes: u16) -> Vec<u8> {
        let mut record = vec![23, 3, 3];
        record.extend(plaintext_bytes.to_be_bytes());
        record.resize(HEADER_BYTES + usize::from(plaintext_bytes), 0xFF);
        record
    }

    #[test]
    fn the_mark_never_exceeds_the_rest_of_a_frame() {
        let sizes = [100, 0, 1, 7_000, 300, 16_384, 5, 100, 100, 2_000];
        let wire: Vec<u8> = sizes.into_iter().flat_map(record).collect();

        for read_bytes in [1, 2, 3, 5, 7, 105, 4_096] {
            let mut records = Records::default();
            let mut received = 0;

            for piece in wire.chunks(read_bytes) {
                records.advance(piece);
                received += piece.len();

                let mut record_end = 0;
                let mut missing_bytes = 0;
                for size in sizes.map(usize::from) {
                    record_end += HEADER_BYTES + size;
                    if record_end > received {
                        missing_bytes += size;
                    }
                }

                let rest = wire.len() - received;
                assert!(records.low_water(missing_bytes) <= rest.max(NO_LOW_WATER), "after {received} bytes");
            }

            assert_eq!(records.partial_bytes, 0);
        }
    }

    #[test]
    fn only_several_small_records_are_worth_a_mark() {
        let mut records = Records::default();
        records.advance(&record(100));
        let marks = [0, 100, 5_000, 1 << 20].map(|missing_bytes| records.low_water(missing_bytes));
        assert_eq!(marks, [NO_LOW_WATER, NO_LOW_WATER, 5_000, MAX_LOW_WATER]);

        records.advance(&record(16_384));
        assert_eq!(records.low_water(1 << 20), NO_LOW_WATER);
    }
}
