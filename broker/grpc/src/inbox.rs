//! Reads the messages of a call. Each is a flag byte, a length of four bytes, and that much Protobuf.

use std::{sync::Arc, time::Duration};

use alluvium_service::memory::{Budget, Share};
use bytes::{Buf, Bytes, BytesMut};
use futures_util::FutureExt;
use h2::RecvStream;
use prost::{
    Message,
    encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field},
};
use tokio::time::timeout;

use crate::{
    inflow::{Busy, Inflow},
    messages::{ProduceRequest, WorkRequest},
    status::{Code, Status},
};

const MESSAGE_BYTES: usize = 16 << 20;
/// For the rest of a message once it has begun, and for the only message of a call.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// An empty record takes two bytes in a message, and these many once it is decoded and converted. The same for a header.
const ITEM_BYTES: usize = 400;
const NESTED_BYTES: usize = 50;
const MAX_ITEMS: usize = 250_010;
const MAX_NESTED: usize = 1_000_000;

pub(crate) struct Inbox {
    /// `None` once the client has sent everything.
    frames: Option<RecvStream>,
    piece: Bytes,
    inflow: Arc<Inflow>,
    busy: Option<Busy>,
    budget: Budget,
    max_bytes: usize,
}

impl Inbox {
    pub(crate) fn new(frames: RecvStream, inflow: Arc<Inflow>, busy: Busy, budget: Budget) -> Self {
        Self {
            frames: Some(frames),
            piece: Bytes::new(),
            inflow,
            busy: Some(busy),
            budget,
            max_bytes: MESSAGE_BYTES,
        }
    }

    pub(crate) fn limited_to(self, max_bytes: usize) -> Self {
        Self { max_bytes, ..self }
    }

    /// Waits until there are bytes to take. Returns false at the end. Cancel-safe.
    pub(crate) async fn has_more(&mut self) -> Result<bool, Status> {
        while self.piece.is_empty() {
            let Some(frames) = &mut self.frames else { return Ok(false) };
            let next = match frames.data().now_or_never() {
                Some(next) => next,
                None => {
                    self.busy = None;
                    frames.data().await
                }
            };
            match next.transpose().map_err(|it| Code::Cancelled.because(it.to_string()))? {
                Some(piece) => {
                    // This fails only for a stream that is closed already.
                    let _ = frames.flow_control().release_capacity(piece.len());
                    self.inflow.taken(piece.len());
                    self.piece = piece;
                    self.busy.get_or_insert_with(|| self.inflow.busy());
                }
                None => (self.frames, self.busy) = (None, None),
            }
        }
        Ok(true)
    }

    /// Memory is reserved as the bytes arrive, so a length alone costs nothing.
    async fn take(&mut self, length: usize, memory: &mut Share) -> Result<Bytes, Status> {
        let mut bytes = BytesMut::new();
        while bytes.len() < length {
            if !self.has_more().await? {
                return Err(Code::InvalidArgument.because("the request ends within a message"));
            }
            let piece = self.piece.split_to(self.piece.len().min(length - bytes.len()));
            if bytes.len() + piece.len() > bytes.capacity() {
                let capacity = (4 * (bytes.len() + piece.len())).min(length);
                memory.grow(capacity - bytes.capacity()).await?;
                let mut larger = BytesMut::with_capacity(capacity);
                larger.extend_from_slice(&bytes);
                bytes = larger;
            }
            bytes.extend_from_slice(&piece);
        }
        Ok(bytes.freeze())
    }

    /// The next message, with its bytes and the memory for processing it.
    pub(crate) async fn next<M: Message + Default>(
        &mut self,
    ) -> Result<Option<(M, Bytes, [Share; 2])>, Status> {
        if !self.has_more().await? {
            return Ok(None);
        }
        let mut memory = self.budget.charge(0);
        let read = async {
            let mut prefix = self.take(5, &mut memory).await?;
            match (prefix.get_u8(), prefix.get_u32() as usize) {
                (0, length) if length <= self.max_bytes => self.take(length, &mut memory).await,
                (0, length) => Err(Code::ResourceExhausted
                    .because(format!("the message has {length} bytes, and the limit is {}", self.max_bytes))),
                _ => Err(Code::Unimplemented.because("compressed messages are not supported")),
            }
        };
        let bytes = timeout(MESSAGE_TIMEOUT, read).await.map_err(|_| too_slow())??;
        let work = self.budget.reserve(working_memory(&bytes)?).await?;
        let message = M::decode(bytes.clone()).map_err(|it| Code::InvalidArgument.because(it.to_string()))?;
        Ok(Some((message, bytes, [memory, work])))
    }

    /// Like `next`, for a message that the call cannot begin without.
    pub(crate) async fn first<M: Message + Default>(&mut self) -> Result<(M, Bytes, [Share; 2]), Status> {
        timeout(MESSAGE_TIMEOUT, self.has_more()).await.map_err(|_| too_slow())??;
        self.next().await?.ok_or_else(|| Code::InvalidArgument.because("the call has no request"))
    }

    /// Fails if the client sends more.
    pub(crate) async fn end(&mut self) -> Result<(), Status> {
        match timeout(MESSAGE_TIMEOUT, self.has_more()).await.map_err(|_| too_slow())?? {
            true => Err(Code::InvalidArgument.because("the method takes one request")),
            false => Ok(()),
        }
    }

    pub(crate) async fn only<M: Message + Default>(&mut self) -> Result<(M, [Share; 2]), Status> {
        let (message, _, memory) = self.first().await?;
        self.end().await.map(|()| (message, memory))
    }
}

fn too_slow() -> Status {
    Code::DeadlineExceeded
        .because(format!("the request did not arrive within {} s", MESSAGE_TIMEOUT.as_secs()))
}

/// Calls `visit` with the contents of each field that has a length, up to anything malformed.
fn for_each_sized<'a>(mut rest: &'a [u8], mut visit: impl FnMut(&'a [u8])) -> Option<()> {
    while !rest.is_empty() {
        match decode_key(&mut rest).ok()? {
            (_, WireType::LengthDelimited) => {
                let length = decode_varint(&mut rest).ok()?.try_into().ok()?;
                visit(rest.split_off(..length)?);
            }
            (tag, other) => skip_field(other, tag, &mut rest, DecodeContext::default()).ok()?,
        }
    }
    Some(())
}

/// An upper bound on the memory for a decoded request. Requests have lists only on their first two levels.
fn working_memory(message: &[u8]) -> Result<usize, Status> {
    let (mut items, mut nested) = (0, 0);
    for_each_sized(message, |item| {
        items += 1;
        for_each_sized(item, |_| nested += 1);
    });
    match items <= MAX_ITEMS && nested <= MAX_NESTED + 2 * items {
        true => Ok(2 * message.len() + ITEM_BYTES * items + NESTED_BYTES * nested),
        false => Err(Code::ResourceExhausted
            .because("the message has more than 250,000 items or a million headers: split it")),
    }
}

/// Reads any bytes as requests. The estimate of their memory must cover the lists that they decode to.
pub fn fuzz(input: &[u8]) {
    let _ = crate::call::timeout_of(&String::from_utf8_lossy(input));
    let Ok(memory) = working_memory(input) else { return };
    if let Ok(ProduceRequest { records, .. }) = Message::decode(input) {
        let headers: usize = records.iter().map(|it| it.headers.len()).sum();
        assert!(ITEM_BYTES * records.len() + NESTED_BYTES * headers <= memory);
    }
    if let Ok(WorkRequest { verdicts, .. }) = Message::decode(input) {
        assert!(ITEM_BYTES * verdicts.len() <= memory);
    }
}
