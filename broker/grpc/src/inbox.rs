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
const ITEM_BYTES: usize = 600;
const HEADER_BYTES: usize = 220;
/// The field number of `Record::headers`.
const HEADERS: u32 = 3;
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

    /// The bytes of a message that the call cannot go on without.
    async fn read(&mut self) -> Result<(Bytes, Share), Status> {
        if !timeout(MESSAGE_TIMEOUT, self.has_more()).await.map_err(|_| too_slow())?? {
            return Err(Code::InvalidArgument.because("the call has no request"));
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
        Ok((bytes, memory))
    }

    async fn decode<M: Message + Default>(
        &mut self,
        (bytes, memory): (Bytes, Share),
    ) -> Result<(M, Bytes, [Share; 2]), Status> {
        let work = self.budget.reserve(working_memory(&bytes)?).await?;
        let message = M::decode(bytes.clone()).map_err(|it| Code::InvalidArgument.because(it.to_string()))?;
        Ok((message, bytes, [memory, work]))
    }

    /// The next message, with its bytes and the memory for processing it.
    pub(crate) async fn first<M: Message + Default>(&mut self) -> Result<(M, Bytes, [Share; 2]), Status> {
        let encoded = self.read().await?;
        self.decode(encoded).await
    }

    /// Like `first`, but fails if the client sends more. The message stays encoded while the client keeps that open.
    pub(crate) async fn last<M: Message + Default>(&mut self) -> Result<(M, Bytes, [Share; 2]), Status> {
        let encoded = self.read().await?;
        let has_more = timeout(MESSAGE_TIMEOUT, self.has_more()).await.map_err(|_| too_slow())??;
        if has_more {
            return Err(Code::InvalidArgument.because("the method takes one request"));
        }
        self.decode(encoded).await
    }

    pub(crate) async fn only<M: Message + Default>(&mut self) -> Result<(M, [Share; 2]), Status> {
        self.last().await.map(|(message, _, memory)| (message, memory))
    }
}

fn too_slow() -> Status {
    Code::DeadlineExceeded
        .because(format!("the request did not arrive within {} s", MESSAGE_TIMEOUT.as_secs()))
}

/// Calls `visit` with the number and contents of each field that has a length, up to anything malformed.
fn for_each_sized<'a>(mut rest: &'a [u8], mut visit: impl FnMut(u32, &'a [u8])) -> Option<()> {
    while !rest.is_empty() {
        match decode_key(&mut rest).ok()? {
            (tag, WireType::LengthDelimited) => {
                let length = decode_varint(&mut rest).ok()?.try_into().ok()?;
                visit(tag, rest.split_off(..length)?);
            }
            (tag, other) => skip_field(other, tag, &mut rest, DecodeContext::default()).ok()?,
        }
    }
    Some(())
}

/// An upper bound on the memory for a decoded request. Requests have lists only on their first two levels.
fn working_memory(message: &[u8]) -> Result<usize, Status> {
    let mut items = 0;
    let mut nested = 0;
    let mut headers = 0;
    for_each_sized(message, |_, item| {
        items += 1;
        for_each_sized(item, |tag, _| {
            nested += 1;
            headers += usize::from(tag == HEADERS);
        });
    });
    if items > MAX_ITEMS || nested > MAX_NESTED + 2 * items {
        return Err(Code::ResourceExhausted
            .because("the message has more than 250,000 items or a million headers: split it"));
    }
    Ok(2 * message.len() + ITEM_BYTES * items + HEADER_BYTES * headers)
}

/// Reads any bytes as requests. The estimate of their memory must cover the lists that they decode to.
pub fn fuzz(input: &[u8]) {
    let _ = crate::call::timeout_of(&String::from_utf8_lossy(input));
    let _ = crate::header_blocks::HeaderBlocks::new(Budget::new(16 << 20).charge(0)).charge(input);
    let Ok(memory) = working_memory(input) else { return };
    if let Ok(ProduceRequest { records, .. }) = Message::decode(input) {
        let headers: usize = records.iter().map(|it| it.headers.len()).sum();
        assert!(ITEM_BYTES * records.len() + HEADER_BYTES * headers <= memory);
    }
    if let Ok(WorkRequest { verdicts, .. }) = Message::decode(input) {
        assert!(ITEM_BYTES * verdicts.len() <= memory);
    }
}

#[cfg(test)]
mod tests {
    use alluvium_formats::records::json::ProducedRecord;
    use proptest::{prelude::*, sample::select};

    use super::*;
    use crate::messages::{Header, SettleRequest, SubmitRequest};

    fn repeated(tag: u32, contents: &[u8], count: usize) -> Vec<u8> {
        let mut field = Vec::new();
        prost::encoding::bytes::encode(tag, &contents.to_vec(), &mut field);
        field.repeat(count)
    }

    fn assert_fits<M: Message + Default, T>(message: Vec<u8>, convert: fn(M) -> T) {
        let charge = working_memory(&message).ok().unwrap();
        let real = allocation_counter::measure(|| drop(convert(M::decode(&message[..]).unwrap())));
        // The smallest list has room for four items, which the charge for the call covers.
        assert!(real.bytes_max as usize <= charge + crate::call::CALL_BYTES / 32, "{real:?} for {charge}");
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn the_densest_requests_fit_their_charge(
            (items, headers) in prop_oneof![(0..9_u32, 0..3_u32), (0..2_u32, 3..11_u32)],
            has_headers: bool,
            item in select(vec![&b""[..], b"\n\x01a"]),
        ) {
            // A list has the most spare capacity just above a power of two.
            let [items, headers] = [items, headers].map(|power| (1_usize << power) / 2 + 1);
            let record = repeated(HEADERS, item, headers * usize::from(has_headers));
            assert_fits(repeated(2, &record, items), |it: ProduceRequest| {
                Vec::from_iter(it.records.into_iter().map(ProducedRecord::from))
            });
            assert_fits(repeated(9, item, headers), |it: SubmitRequest| {
                Vec::from_iter(it.headers.into_iter().map(Header::into_pair))
            });
            assert_fits(repeated(2, item, items), |it: SettleRequest| it);
            assert_fits(repeated(4, item, items), |it: WorkRequest| it);
        }
    }
}
