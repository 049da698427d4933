//! Decodes and encodes frames.
//!
//! ```text
//!  u8 type | u16 channel | u32 size | payload | u8 0xCE
//!
//!  type          payload
//!  1 method      u16 class, u16 method, fields
//!  2 header      u16 class, u16 0, u64 body size, properties
//!  3 body        a part of the body
//!  8 heartbeat   nothing
//! ```

use alluvium_formats::amqp::{
    properties::Properties,
    wire::{Malformed, put_sized},
};
use alluvium_service::operations::amqp::ReplyCode::{FrameError, SyntaxError, UnexpectedFrame};
use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::{
    fault::Fault,
    ids::{self, MethodId},
    method::Method,
};

pub(crate) const METHOD: u8 = 1;
pub(crate) const HEADER: u8 = 2;
pub(crate) const BODY: u8 = 3;
pub(crate) const HEARTBEAT: u8 = 8;

/// The channel of heartbeats, and of the methods that concern the whole connection.
pub(crate) const CONNECTION_CHANNEL: u16 = 0;

pub(crate) const MAX_FRAME_BYTES: usize = 128 << 10;
/// The size of a frame without its payload.
pub(crate) const OVERHEAD: usize = PREFIX_BYTES + 1;
const PREFIX_BYTES: usize = 7;
/// Where the payload's size begins in the prefix.
const SIZE_POSITION: usize = 3;
const END_MARKER: u8 = 0xCE;

/// Decodes frames until one is incomplete or malformed, and returns their number. For fuzzing.
pub fn decode_all(input: &[u8]) -> usize {
    let mut buffer = BytesMut::from(input);
    let mut count = 0;
    while let Ok(Some(_)) = Frame::split(&mut buffer, MAX_FRAME_BYTES) {
        count += 1;
    }
    count
}

/// Appends a frame whose payload `put_payload` writes.
pub(crate) fn put_frame(out: &mut Vec<u8>, kind: u8, channel: u16, put_payload: impl FnOnce(&mut Vec<u8>)) {
    out.put_u8(kind);
    out.put_u16(channel);
    put_sized(out, put_payload);
    out.put_u8(END_MARKER);
}

#[derive(Debug)]
pub(crate) struct Frame {
    pub(crate) channel: u16,
    pub(crate) payload: Payload,
    pub(crate) payload_bytes: usize,
}

#[derive(Debug)]
pub(crate) enum Payload {
    Method(MethodId, Method),
    Header { body_bytes: u64, properties: Box<Properties> },
    Body(BytesMut),
    Heartbeat,
}

impl Frame {
    /// The size of the first frame's payload, or 0 if `buffer` does not have that field yet.
    pub(crate) fn announced_bytes(buffer: &[u8]) -> usize {
        buffer.get(SIZE_POSITION..PREFIX_BYTES).map_or(0, |mut size| size.get_u32() as usize)
    }

    /// Removes the first frame from `buffer` and decodes it, if it is complete.
    pub(crate) fn split(buffer: &mut BytesMut, max_bytes: usize) -> Result<Option<Self>, Fault> {
        let Some(mut prefix) = buffer.get(..PREFIX_BYTES) else { return Ok(None) };
        let kind = prefix.get_u8();
        let channel = prefix.get_u16();
        let payload_bytes = prefix.get_u32() as usize;

        // Only the payload counts against the limit, because some clients do not count the overhead.
        if payload_bytes > max_bytes {
            let reason = format!("a frame has {payload_bytes} bytes, but frame_max is {max_bytes}");
            return Err(FrameError.because(reason).into());
        }
        let Some(&last_byte) = buffer.get(PREFIX_BYTES + payload_bytes) else { return Ok(None) };
        if last_byte != END_MARKER {
            return Err(FrameError.because("a frame lacks its end marker").into());
        }

        let mut encoded = buffer.split_to(payload_bytes + OVERHEAD);
        encoded.advance(PREFIX_BYTES);
        encoded.truncate(payload_bytes);

        let payload = Payload::decode(kind, channel, encoded)?;
        Ok(Some(Self { channel, payload, payload_bytes }))
    }
}

impl Payload {
    /// Decodes the payload of a frame of the type `kind`.
    ///
    /// Methods and headers are copied first. Their decoded fields are slices, which must not keep the whole read buffer
    /// alive.
    fn decode(kind: u8, channel: u16, encoded: BytesMut) -> Result<Self, Fault> {
        match kind {
            METHOD => {
                let (id, method) = Method::decode(Bytes::copy_from_slice(&encoded))?;
                Ok(Self::Method(id, method))
            }
            HEADER => {
                if encoded.get(..2).is_some_and(|class| class != ids::BASIC.to_be_bytes()) {
                    return Err(UnexpectedFrame.because("a content header is not of the class basic").into());
                }
                Self::decode_header(Bytes::copy_from_slice(&encoded))
                    .map_err(|Malformed(reason)| SyntaxError.because(reason).into())
            }
            BODY => Ok(Self::Body(encoded)),
            HEARTBEAT if channel == CONNECTION_CHANNEL => Ok(Self::Heartbeat),
            HEARTBEAT => {
                Err(UnexpectedFrame.because(format!("a heartbeat is not valid on channel {channel}")).into())
            }
            _ => Err(FrameError.because(format!("a frame has the unknown type {kind}")).into()),
        }
    }

    fn decode_header(mut input: Bytes) -> Result<Self, Malformed> {
        let _class = input.try_get_u16()?;
        let _weight = input.try_get_u16()?;
        let body_bytes = input.try_get_u64()?;
        let properties = Box::new(Properties::decode(&mut input)?);
        Ok(Self::Header { body_bytes, properties })
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, sample::select};

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]

        #[test]
        fn any_payload_is_decoded_or_rejected_and_never_before_it_is_complete(
            kind in select(&[METHOD, METHOD, METHOD, HEADER, BODY, HEARTBEAT, 0][..]),
            (class, method) in (select(&[10_u16, 20, 40, 50, 60, 85, 90][..]), (0..13_u16, 0..2_u16)),
            fields in vec(prop_oneof![4 => 0..4_u8, 1 => select(&b"AFStlV"[..]), 1 => any::<u8>()], 0..40),
        ) {
            let mut bytes = Vec::new();
            put_frame(&mut bytes, kind, 0, |out| {
                out.put_u16(class);
                out.put_u16(10 * method.0 + method.1);
                out.put_slice(&fields);
            });
            let split = |bytes: &[u8]| Frame::split(&mut bytes.into(), MAX_FRAME_BYTES);
            prop_assert!(matches!(split(&bytes[..bytes.len() - 1]), Ok(None)));
            prop_assert!(split(&bytes).map_or_else(|fault| !fault.error.code.is_soft(), |frame| frame.is_some()));
        }
    }
}
