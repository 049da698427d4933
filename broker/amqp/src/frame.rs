//! Frames.
//!
//! ```text
//!  u8 type | u16 channel | u32 size | payload | u8 0xCE
//!  1 method      u16 class, u16 method, fields
//!  2 header      u16 class, u16 0, u64 body size, properties
//!  3 body        a part of the body
//!  8 heartbeat   nothing
//! ```

use alluvium_formats::amqp::{properties::Properties, wire::Malformed};
use alluvium_service::operations::amqp::{AmqpError, ReplyCode};
use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::method::{BASIC, Method, MethodId};

pub(crate) const METHOD: u8 = 1;
pub(crate) const HEADER: u8 = 2;
pub(crate) const BODY: u8 = 3;
pub(crate) const HEARTBEAT: u8 = 8;
const END: u8 = 0xCE;
const PREFIX_BYTES: usize = 7;
/// The size of a frame without its payload.
pub(crate) const OVERHEAD: usize = PREFIX_BYTES + 1;
pub(crate) const MAX_FRAME_BYTES: usize = 128 << 10;

/// Why a connection or a channel is closed.
#[derive(Debug)]
pub(crate) struct Fault {
    pub(crate) error: AmqpError,
    /// The method that caused it, or zeros.
    pub(crate) method: MethodId,
}

impl From<AmqpError> for Fault {
    fn from(error: AmqpError) -> Self {
        Self { error, method: (0, 0) }
    }
}

#[derive(Debug)]
pub(crate) enum Payload {
    Method(MethodId, Method),
    Header { body_bytes: u64, properties: Box<Properties> },
    Body(BytesMut),
    Heartbeat,
}

#[derive(Debug)]
pub(crate) struct Frame {
    pub(crate) channel: u16,
    pub(crate) payload: Payload,
    /// The size of the payload.
    pub(crate) bytes: usize,
}

impl Frame {
    /// The size of the first frame's payload, or 0 if `buffer` does not have it yet.
    pub(crate) fn announced_bytes(buffer: &[u8]) -> usize {
        buffer.get(3..PREFIX_BYTES).map_or(0, |mut size| size.get_u32() as usize)
    }

    /// Removes the first frame from `buffer`, if it is complete.
    pub(crate) fn split(buffer: &mut BytesMut, max_bytes: usize) -> Result<Option<Self>, Fault> {
        let Some(mut prefix) = buffer.get(..PREFIX_BYTES) else { return Ok(None) };
        let (kind, channel, bytes) = (prefix.get_u8(), prefix.get_u16(), prefix.get_u32() as usize);
        let invalid = |reason| Err(ReplyCode::FrameError.because(reason).into());
        let unexpected = |reason| Err(ReplyCode::UnexpectedFrame.because(reason).into());
        // Some clients do not count the overhead.
        if bytes > max_bytes {
            return invalid(format!("a frame has {bytes} bytes, but frame_max is {max_bytes}"));
        }
        match buffer.get(PREFIX_BYTES + bytes) {
            None => return Ok(None),
            Some(&END) => {}
            Some(_) => return invalid("a frame lacks its end marker".to_owned()),
        }
        let mut payload = buffer.split_to(bytes + OVERHEAD);
        payload.advance(PREFIX_BYTES);
        payload.truncate(bytes);
        // Decoded fields are slices, which must not keep the whole read buffer alive.
        let copy = || Bytes::copy_from_slice(&payload);
        let payload = match kind {
            METHOD => Method::decode(copy()).map(|(id, method)| Payload::Method(id, method))?,
            HEADER if payload.get(..2).is_some_and(|class| class != BASIC.to_be_bytes()) => {
                return unexpected("a content header is not of the class basic".to_owned());
            }
            HEADER => {
                decode_header(copy()).map_err(|Malformed(reason)| ReplyCode::SyntaxError.because(reason))?
            }
            BODY => Payload::Body(payload),
            HEARTBEAT if channel == 0 => Payload::Heartbeat,
            HEARTBEAT => return unexpected(format!("a heartbeat is not valid on channel {channel}")),
            _ => return invalid(format!("a frame has the unknown type {kind}")),
        };
        Ok(Some(Self { channel, payload, bytes }))
    }
}

fn decode_header(mut input: Bytes) -> Result<Payload, Malformed> {
    let (_class, _weight, body_bytes) = (input.try_get_u16()?, input.try_get_u16()?, input.try_get_u64()?);
    Ok(Payload::Header { body_bytes, properties: Box::new(Properties::decode(&mut input)?) })
}

/// Decodes frames until one is incomplete or malformed, and returns their number. For fuzzing.
pub fn decode_all(input: &[u8]) -> usize {
    let mut buffer = BytesMut::from(input);
    std::iter::from_fn(|| Frame::split(&mut buffer, MAX_FRAME_BYTES).ok()?).count()
}

/// Appends a frame whose payload `put` writes.
pub(crate) fn put_frame(out: &mut Vec<u8>, kind: u8, channel: u16, put: impl FnOnce(&mut Vec<u8>)) {
    out.put_u8(kind);
    out.put_u16(channel);
    alluvium_formats::amqp::wire::put_sized(out, put);
    out.put_u8(END);
}

/// Why no more frames are read.
pub(crate) enum End {
    /// The client has sent `connection.close`.
    Closed,
    /// The socket was closed, failed, or stayed silent.
    Lost,
    Fault(Fault),
}

impl<T: Into<Fault>> From<T> for End {
    fn from(fault: T) -> Self {
        Self::Fault(fault.into())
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
            prop_assert!(split(&bytes).map_or_else(|it| !it.error.code.is_soft(), |it| it.is_some()));
        }
    }
}
