//! Charges the memory budget for headers that the `h2` crate decodes and keeps without announcing a call: trailers, and a
//! header *block* (one list of headers, in one or more HTTP/2 frames) whose last frame has not arrived. It finds them by
//! following the frames in the bytes that h2 is about to read.
//!
//! Ordinary gRPC clients are not charged: they send no trailers, and split a block into frames only beyond 16 KiB. A frame is:
//!
//! ```text
//!  u24 length | u8 type | u8 flags | 1 reserved bit, u31 stream | payload
//! ```

use std::io;

use alluvium_service::memory::Share;

/// The size of the text that precedes a connection's first frame.
const PREFACE_BYTES: usize = 24;
const FRAME_HEAD_BYTES: usize = 9;

const HEADERS: u8 = 1;
const PUSH_PROMISE: u8 = 5;
const CONTINUATION: u8 = 9;
/// The flag of a block's last frame.
const END_HEADERS: u8 = 4;
const STREAM_ID_MASK: u32 = u32::MAX >> 1;

/// The charge for one block: the memory of the 1,000 headers that the limit on metadata allows.
const BLOCK_BYTES: usize = 400 << 10;

pub(crate) struct HeaderBlocks {
    /// The head of the next frame, as far as it has arrived.
    frame_head: Vec<u8>,
    /// How much of the current frame's payload has not arrived.
    missing_payload: usize,
    current_frame: FramePosition,
    highest_stream_id: u32,
    /// The number of blocks that were trailers. They count until the connection ends.
    trailers: usize,
    memory: Share,
}

/// Where a frame stands relative to a block that has several frames.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FramePosition {
    Outside,
    /// More frames of the block follow.
    Within,
    /// It ends the block.
    Last,
}

impl HeaderBlocks {
    pub(crate) fn new(memory: Share) -> Self {
        Self {
            frame_head: Vec::new(),
            // The preface is skipped like a payload.
            missing_payload: PREFACE_BYTES,
            current_frame: FramePosition::Outside,
            highest_stream_id: 0,
            trailers: 0,
            memory,
        }
    }

    /// Updates the charge for the connection's next bytes. Call it before h2 gets them. Fails if the client has no memory
    /// left for them.
    pub(crate) fn charge(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.follow_frames(bytes);

        let has_open_block = match self.current_frame {
            FramePosition::Outside => false,
            FramePosition::Within => true,
            FramePosition::Last => self.missing_payload > 0,
        };
        let needed = BLOCK_BYTES * (self.trailers + usize::from(has_open_block));

        if needed != self.memory.bytes() {
            self.memory.release();
            if needed > 0 && !self.memory.try_grow(needed) {
                return Err(io::ErrorKind::OutOfMemory.into());
            }
        }
        Ok(())
    }

    /// Skips payloads, and collects the heads of frames byte by byte.
    fn follow_frames(&mut self, mut bytes: &[u8]) {
        while bytes.len() > self.missing_payload {
            // The first byte after the payload belongs to the next frame's head.
            self.frame_head.push(bytes[self.missing_payload]);
            bytes = &bytes[self.missing_payload + 1..];
            self.missing_payload = 0;

            if let Ok(head) = <[u8; FRAME_HEAD_BYTES]>::try_from(&self.frame_head[..]) {
                self.frame_head.clear();
                self.begin_frame(head);
            }
        }
        self.missing_payload -= bytes.len();
    }

    fn begin_frame(&mut self, head: [u8; FRAME_HEAD_BYTES]) {
        let [length_high, length_middle, length_low, kind, flags, stream @ ..] = head;
        self.missing_payload = u32::from_be_bytes([0, length_high, length_middle, length_low]) as usize;

        // Within a block, the type does not matter. A frame of another type ends the connection, but only once it has
        // arrived whole.
        let continues_block = self.current_frame == FramePosition::Within;
        let has_headers = matches!(kind, HEADERS | PUSH_PROMISE | CONTINUATION);
        let ends_headers = flags & END_HEADERS != 0;
        self.current_frame = if continues_block && ends_headers {
            FramePosition::Last
        } else if continues_block || (has_headers && !ends_headers) {
            FramePosition::Within
        } else {
            FramePosition::Outside
        };

        if kind == HEADERS {
            // Each new call has a higher stream ID, so any other headers are trailers.
            let stream_id = u32::from_be_bytes(stream) & STREAM_ID_MASK;
            if stream_id > self.highest_stream_id {
                self.highest_stream_id = stream_id;
            } else {
                self.trailers += 1;
            }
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
