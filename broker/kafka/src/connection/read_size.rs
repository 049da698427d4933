//! Adapts the size of a connection's read buffer to its traffic.

const MIN_BYTES: usize = 4 << 10;
pub(super) const MAX_BYTES: usize = 1 << 20;
/// The size is halved when the socket has less than this fraction of it.
const SHRINK_DIVISOR: usize = 8;

#[derive(Debug)]
pub(super) struct ReadSize {
    bytes: usize,
}

impl ReadSize {
    pub(super) fn new() -> Self {
        Self { bytes: MIN_BYTES }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Call this when a read has filled the buffer.
    pub(super) fn filled(&mut self) {
        self.bytes = (self.bytes * 2).min(MAX_BYTES);
    }

    /// Call this when the socket is empty after `read` bytes, which followed `buffered` bytes of an incomplete frame.
    ///
    /// Those count too. Otherwise the short rest of a frame that overflowed the buffer would undo its growth, and every
    /// such frame would cost a second read and a copy.
    pub(super) fn drained(&mut self, buffered: usize, read: usize) {
        if read > 0 && buffered + read < self.bytes / SHRINK_DIVISOR {
            self.bytes = (self.bytes / 2).max(MIN_BYTES);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of reads that a frame takes.
    fn receive(size: &mut ReadSize, frame_bytes: usize) -> usize {
        let mut buffered = 0;
        let mut reads = 1;
        while frame_bytes - buffered >= size.bytes() {
            buffered += size.bytes();
            reads += 1;
            size.filled();
        }

        size.drained(buffered, frame_bytes - buffered);
        reads
    }

    #[test]
    fn frames_of_one_size_soon_take_one_read_each() {
        for frame_bytes in [100, 4 << 10, (16 << 10) + 113, (128 << 10) + 50, 900_000] {
            let mut size = ReadSize::new();
            let reads: Vec<_> = (0..20).map(|_| receive(&mut size, frame_bytes)).collect();
            assert_eq!(reads[10..], [1; 10], "frames of {frame_bytes} bytes");
        }
    }

    #[test]
    fn small_frames_shrink_the_buffer_but_empty_polls_do_not() {
        let mut size = ReadSize::new();
        receive(&mut size, 10 << 20);
        size.drained(0, 0);
        assert_eq!(size.bytes(), MAX_BYTES);

        for _ in 0..10 {
            receive(&mut size, 100);
        }
        assert_eq!(size.bytes(), MIN_BYTES);
    }
}
