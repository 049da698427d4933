//! Charges the headers that h2 decodes and keeps without announcing a call: those of a block whose last frame has not
//! arrived, and trailers. gRPC clients send no trailers, and continue a block only beyond 16 KiB.

use std::io;

use alluvium_service::memory::Share;

const PREFACE_BYTES: usize = 24;
const HEADERS: u8 = 1;
const PUSH_PROMISE: u8 = 5;
const CONTINUATION: u8 = 9;
const END_HEADERS: u8 = 4;
/// The 1,000 headers that the limit on metadata allows.
const BLOCK_BYTES: usize = 400 << 10;

pub(crate) struct HeaderBlocks {
    /// The header of the current frame, as far as it has arrived.
    head: Vec<u8>,
    /// The part of the current payload that has not arrived.
    missing: usize,
    last_stream: u32,
    /// Whether the current frame belongs to a block of several frames, and whether it is the last of them.
    is_continued: bool,
    is_last: bool,
    /// They count until the connection ends.
    trailers: usize,
    memory: Share,
}

impl HeaderBlocks {
    pub(crate) fn new(memory: Share) -> Self {
        Self {
            head: Vec::new(),
            missing: PREFACE_BYTES,
            last_stream: 0,
            is_continued: false,
            is_last: false,
            trailers: 0,
            memory,
        }
    }

    /// Call this before h2 gets the connection's next bytes. Fails if the client has no memory left for them.
    pub(crate) fn charge(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while let Some((byte, rest)) = bytes.get(self.missing..).and_then(<[u8]>::split_first) {
            bytes = rest;
            self.missing = 0;
            self.head.push(*byte);
            if let Ok(head) = self.head[..].try_into() {
                self.head.clear();
                self.begin_frame(head);
            }
        }
        self.missing -= bytes.len();
        let is_open = self.is_continued && (self.missing > 0 || !self.is_last);
        let needed = BLOCK_BYTES * (self.trailers + usize::from(is_open));
        if needed != self.memory.bytes() {
            self.memory.release();
            if needed > 0 && !self.memory.try_grow(needed) {
                return Err(io::ErrorKind::OutOfMemory.into());
            }
        }
        Ok(())
    }

    fn begin_frame(&mut self, head: [u8; 9]) {
        let [high, middle, low, kind, flags, stream @ ..] = head;
        self.missing = u32::from_be_bytes([0, high, middle, low]) as usize;
        // Any other frame within a block ends the connection, but only once it has arrived whole.
        let was_open = self.is_continued && !self.is_last;
        self.is_last = flags & END_HEADERS != 0;
        self.is_continued =
            was_open || matches!(kind, HEADERS | PUSH_PROMISE | CONTINUATION) && !self.is_last;
        if kind == HEADERS {
            let stream = u32::from_be_bytes(stream) & (u32::MAX >> 1);
            self.trailers += usize::from(stream <= self.last_stream);
            self.last_stream = self.last_stream.max(stream);
        }
    }
}

#[cfg(test)]
mod tests {
    use alluvium_service::memory::Budget;
    use proptest::prelude::*;

    use super::*;

    /// The blocks that are charged after `frames` have arrived in pieces of `size`.
    fn charged(frames: &[u8], size: usize) -> usize {
        let mut blocks = HeaderBlocks::new(Budget::new(1 << 30).charge(0));
        for chunk in [&[0; PREFACE_BYTES], frames].concat().chunks(size) {
            blocks.charge(chunk).unwrap();
        }
        blocks.memory.bytes() / BLOCK_BYTES
    }

    #[test]
    fn only_unfinished_blocks_and_trailers_are_charged() {
        let frames = [(HEADERS, 4, 1), (HEADERS, 0, 3), (CONTINUATION, 4, 3), (0, 0, 1), (HEADERS, 5, 1)];
        let bytes = frames.map(|(kind, flags, stream)| [0, 0, 1, kind, flags, 0, 0, 0, stream, 1]).concat();
        for size in 1..80 {
            let after = [10, 20, 29, 30, 39, 50].map(|length| charged(&bytes[..length], size));
            assert_eq!(after, [0, 1, 1, 0, 0, 1], "{size}");
        }
    }

    proptest! {
        #[test]
        fn the_charge_does_not_depend_on_the_pieces(
            frames in prop::collection::vec(prop_oneof![4 => Just(0), 1 => 0..10_u8], 0..200),
            size in 1..40_usize,
        ) {
            prop_assert_eq!(charged(&frames, size), charged(&frames, 1000));
        }
    }
}
