//! Reads the messages of a call from its DATA frames, within the memory budget. Each message is:
//!
//! ```text
//!  u8 whether it is compressed | u32 length | that many bytes of Protobuf
//! ```

use std::{sync::Arc, time::Duration};

use alluvium_service::memory::{Budget, Share};
use bytes::{Buf, Bytes, BytesMut};
use futures_util::FutureExt;
use h2::RecvStream;
use prost::Message;
use tokio::time::timeout;

use crate::{
    inflow::{Busy, Inflow},
    request_memory::working_memory,
    status::{Code, Status},
};

/// The size of the flag and the length that precede each message.
pub(crate) const PREFIX_BYTES: usize = 5;
/// The flag of a message that is not compressed.
pub(crate) const UNCOMPRESSED: u8 = 0;
const MAX_MESSAGE_BYTES: usize = 16 << 20;
/// How long a call waits for the rest of a message that has begun, and for a message that it cannot go on without.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// A full buffer grows to this many times the bytes that have arrived, but not beyond its message's length.
const GROWTH_FACTOR: usize = 4;

pub(crate) struct Inbox {
    /// `None` once the client has sent everything.
    frames: Option<RecvStream>,
    /// The part of the last frame that has not been read.
    chunk: Bytes,
    /// The connection's account of the data that waits in the `h2` crate's buffers.
    inflow: Arc<Inflow>,
    /// Tells `inflow` that this call may have such data. `None` while it is known to have none.
    busy: Option<Busy>,
    budget: Budget,
    max_message_bytes: usize,
}

/// A request, with the memory for processing it.
pub(crate) struct Decoded<M> {
    pub(crate) message: M,
    pub(crate) encoded: Bytes,
    /// The charges for the encoded and for the decoded form.
    pub(crate) memory: [Share; 2],
}

/// A request that has been read, but not decoded.
struct Encoded {
    bytes: Bytes,
    memory: Share,
}

impl Inbox {
    pub(crate) fn new(frames: RecvStream, inflow: Arc<Inflow>, busy: Busy, budget: Budget) -> Self {
        Self {
            frames: Some(frames),
            chunk: Bytes::new(),
            inflow,
            busy: Some(busy),
            budget,
            max_message_bytes: MAX_MESSAGE_BYTES,
        }
    }

    pub(crate) fn limited_to(self, max_message_bytes: usize) -> Self {
        Self { max_message_bytes, ..self }
    }

    /// Reads the next message. Fails if the stream ends first.
    pub(crate) async fn next_message<M: Message + Default>(&mut self) -> Result<Decoded<M>, Status> {
        let encoded = self.read_message().await?;
        self.decode(encoded).await
    }

    /// Reads the only message of a call. Fails if the client sends more.
    ///
    /// The message stays encoded, which takes less memory, until the client has ended its stream.
    pub(crate) async fn only_message<M: Message + Default>(&mut self) -> Result<Decoded<M>, Status> {
        let encoded = self.read_message().await?;
        if self.has_more_in_time().await? {
            return Err(Code::InvalidArgument.because("the method takes one request"));
        }
        self.decode(encoded).await
    }

    /// Waits until there are bytes to read. Returns false at the end of the stream. Cancel-safe.
    pub(crate) async fn has_more(&mut self) -> Result<bool, Status> {
        while self.chunk.is_empty() {
            let Some(frames) = &mut self.frames else { return Ok(false) };

            let next_frame = match frames.data().now_or_never() {
                Some(next_frame) => next_frame,
                None => {
                    // The call has taken all the data that has arrived for it.
                    self.busy = None;
                    frames.data().await
                }
            };

            match next_frame {
                Some(Ok(chunk)) => {
                    // This fails only for a stream that is closed already.
                    _ = frames.flow_control().release_capacity(chunk.len());
                    self.inflow.note_taken(chunk.len());
                    self.chunk = chunk;
                    self.busy.get_or_insert_with(|| self.inflow.mark_busy());
                }
                Some(Err(error)) => return Err(Code::Cancelled.because(error.to_string())),
                None => {
                    self.frames = None;
                    self.busy = None;
                }
            }
        }
        Ok(true)
    }

    async fn has_more_in_time(&mut self) -> Result<bool, Status> {
        timeout(MESSAGE_TIMEOUT, self.has_more()).await.map_err(|_| too_slow())?
    }

    async fn read_message(&mut self) -> Result<Encoded, Status> {
        if !self.has_more_in_time().await? {
            return Err(Code::InvalidArgument.because("the call has no request"));
        }

        let mut memory = self.budget.charge(0);
        let read = timeout(MESSAGE_TIMEOUT, self.read_prefixed(&mut memory)).await;
        let bytes = read.map_err(|_| too_slow())??;
        Ok(Encoded { bytes, memory })
    }

    /// Reads a prefix, and returns the message that follows it.
    async fn read_prefixed(&mut self, memory: &mut Share) -> Result<Bytes, Status> {
        let mut prefix = self.read_exact(PREFIX_BYTES, memory).await?;
        let flag = prefix.get_u8();
        let length = prefix.get_u32() as usize;

        if flag != UNCOMPRESSED {
            return Err(Code::Unimplemented.because("compressed messages are not supported"));
        }
        if length > self.max_message_bytes {
            let message =
                format!("the message has {length} bytes, and the limit is {}", self.max_message_bytes);
            return Err(Code::ResourceExhausted.because(message));
        }
        self.read_exact(length, memory).await
    }

    /// Reads `length` bytes, and adds their charge to `memory`. That happens as they arrive, so a length alone costs
    /// nothing.
    async fn read_exact(&mut self, length: usize, memory: &mut Share) -> Result<Bytes, Status> {
        let mut buffer = BytesMut::new();

        while buffer.len() < length {
            if !self.has_more().await? {
                return Err(Code::InvalidArgument.because("the request ends within a message"));
            }
            let part_length = self.chunk.len().min(length - buffer.len());
            let part = self.chunk.split_to(part_length);

            let needed = buffer.len() + part.len();
            if needed > buffer.capacity() {
                let capacity = (GROWTH_FACTOR * needed).min(length);
                memory.grow(capacity - buffer.capacity()).await?;

                let mut larger = BytesMut::with_capacity(capacity);
                larger.extend_from_slice(&buffer);
                buffer = larger;
            }
            buffer.extend_from_slice(&part);
        }
        Ok(buffer.freeze())
    }

    async fn decode<M: Message + Default>(&mut self, encoded: Encoded) -> Result<Decoded<M>, Status> {
        let Encoded { bytes, memory: encoded_memory } = encoded;
        let decoded_memory = self.budget.reserve(working_memory(&bytes)?).await?;

        let message =
            M::decode(bytes.clone()).map_err(|error| Code::InvalidArgument.because(error.to_string()))?;
        Ok(Decoded { message, encoded: bytes, memory: [encoded_memory, decoded_memory] })
    }
}

fn too_slow() -> Status {
    let seconds = MESSAGE_TIMEOUT.as_secs();
    Code::DeadlineExceeded.because(format!("the request did not arrive within {seconds} s"))
}
