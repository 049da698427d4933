//! Request and response headers, and encoding and decoding of complete frames.
//!
//! | header | fields |
//! | --- | --- |
//! | request v1 | API key (i16), API version (i16), correlation ID (i32), client ID (nullable string) |
//! | request v2 (flexible) | as v1 (the client ID is not compact), then tagged fields |
//! | response v0 | correlation ID (i32) |
//! | response v1 (flexible) | as v0, then tagged fields; ApiVersions always uses v0 |

use bytes::Bytes;

use super::{
    messages::{Request, api_versions::ApiVersionsRequest},
    primitive::{DecodeError, Field, Piece, Reader, Str, Writer},
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestHeader {
    pub api_key: i16,
    pub api_version: i16,
    /// Echoed unchanged in the response.
    pub correlation_id: i32,
    /// Empty if the client sent null.
    pub client_id: Str,
}

/// Reads the API key and version of a request frame without decoding the rest.
pub fn key_and_version(frame: &[u8]) -> Option<(i16, i16)> {
    match frame {
        [k0, k1, v0, v1, ..] => Some((i16::from_be_bytes([*k0, *k1]), i16::from_be_bytes([*v0, *v1]))),
        _ => None,
    }
}

impl RequestHeader {
    /// Decodes a request header and returns a reader positioned at the body. `flexible` is the API's first flexible
    /// version.
    ///
    /// # Errors
    /// The header is malformed.
    pub fn decode(frame: Bytes, flexible: i16) -> Result<(Self, Reader), DecodeError> {
        let mut reader = Reader::of_request(frame);
        let api_key = i16::read(&mut reader)?;
        let api_version = i16::read(&mut reader)?;
        let correlation_id = i32::read(&mut reader)?;
        let client_id = Option::<Str>::read(&mut reader)?.unwrap_or_default();
        let mut body = reader.at(api_version, api_version >= flexible);
        body.tagged(&mut |_, _| Ok(false))?;
        Ok((Self { api_key, api_version, correlation_id, client_id }, body))
    }

    fn encode(&self, writer: &mut Writer) {
        let flexible = writer.flexible();
        writer.set_flexible(false);
        self.api_key.write(writer);
        self.api_version.write(writer);
        self.correlation_id.write(writer);
        Some(self.client_id.clone()).write(writer);
        writer.set_flexible(flexible);
        if flexible {
            writer.unsigned_varint(0);
        }
    }
}

/// Decodes a request body. As in Kafka, trailing bytes are ignored.
///
/// # Errors
/// The body is malformed.
pub fn decode_request<R: Request>(mut body: Reader) -> Result<R, DecodeError> {
    R::read(&mut body)
}

/// Like `decode_request`, but also returns the memory that the request has allocated.
///
/// # Errors
/// The body is malformed.
pub fn decode_counted<R: Request>(mut body: Reader) -> Result<(R, usize), DecodeError> {
    let before = body.allowance();
    let request = R::read(&mut body)?;
    Ok((request, before - body.allowance()))
}

/// Encodes a request frame, including its length prefix.
pub fn encode_request<R: Request>(request: &R, version: i16, correlation_id: i32, client_id: &Str) -> Bytes {
    let mut writer = Writer::new(version, version >= R::FLEXIBLE);
    writer.put(&[0; 4]);
    let client_id = client_id.clone();
    RequestHeader { api_key: R::KEY, api_version: version, correlation_id, client_id }.encode(&mut writer);
    request.write(&mut writer);
    let mut frame = Vec::from(writer.into_bytes());
    let length = u32::try_from(frame.len() - 4).unwrap_or(u32::MAX);
    frame[..4].copy_from_slice(&length.to_be_bytes());
    frame.into()
}

/// Whether the response header of `R` at `version` has tagged fields.
fn flexible_response_header<R: Request>(version: i16) -> bool {
    version >= R::FLEXIBLE && R::KEY != ApiVersionsRequest::KEY
}

/// Encodes a response frame, including its length prefix, as pieces for a vectored write.
pub fn encode_response<R: Request>(response: &R::Response, version: i16, correlation_id: i32) -> Vec<Piece> {
    let mut writer = Writer::new(version, version >= R::FLEXIBLE);
    writer.put(&[0; 4]);
    correlation_id.write(&mut writer);
    if flexible_response_header::<R>(version) {
        writer.unsigned_varint(0);
    }
    response.write(&mut writer);
    writer.finish_frame()
}

/// Encodes a response for reuse with `repeat_response`. The response must not contain records.
pub fn encode_response_once<R: Request>(response: &R::Response, version: i16) -> Bytes {
    let mut pieces = encode_response::<R>(response, version, 0);
    match (pieces.pop(), pieces.is_empty()) {
        (Some(Piece::Encoded(frame)), true) => frame,
        _ => unreachable!("a response without records encodes to one piece"),
    }
}

/// Reuses a frame from `encode_response_once` with a new correlation ID, without copying the body.
pub fn repeat_response(frame: &Bytes, correlation_id: i32) -> Vec<Piece> {
    let own = [&frame[..4], &correlation_id.to_be_bytes()].concat();
    vec![Piece::Encoded(own.into()), Piece::Encoded(frame.slice(8..))]
}

/// Decodes a response frame without its length prefix. Returns the correlation ID and the response.
///
/// # Errors
/// The frame is malformed or has trailing bytes.
pub fn decode_response<R: Request>(frame: Bytes, version: i16) -> Result<(i32, R::Response), DecodeError> {
    let mut reader = Reader::new(frame, version, flexible_response_header::<R>(version));
    let correlation_id = i32::read(&mut reader)?;
    reader.tagged(&mut |_, _| Ok(false))?;
    let mut body = reader.at(version, version >= R::FLEXIBLE);
    let response = R::Response::read(&mut body)?;
    body.finish()?;
    Ok((correlation_id, response))
}
