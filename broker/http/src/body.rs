//! Reads and parses the body of a request, within the memory budget.

#[cfg(test)]
mod tests;

use std::{borrow::Cow, io, sync::Arc, time::Duration};

use alluvium_formats::{
    json_shape::{Shape, max_items},
    records::json_errors::{check_long_strings, explain},
    text_input::decode_text,
};
use alluvium_protocol::ErrorCode;
use alluvium_service::{
    error::ServiceError,
    memory::{Budget, Share, exhausted},
};
use axum::{
    body::{Body, BodyDataStream, HttpBody},
    extract::{FromRequest, Request},
    http::{HeaderMap, header},
};
use bytes::Bytes;
use futures_util::StreamExt;
use serde::de::{DeserializeOwned, Deserializer, Error, SeqAccess, Visitor};
use tokio::time::timeout;

use crate::{
    admin::{connection::Buffered, pages::text},
    failure::HttpError,
};

/// Maximum size of a request body that holds records or receipts (the tokens that acknowledge queue messages). Also the
/// approximate size limit for the records in a response.
pub(super) const BODY_BYTES: usize = 16 << 20;
/// Maximum size of any other request body.
pub(super) const SMALL_BODY_BYTES: usize = 2 << 20;
/// Maximum number of records or receipts in a request.
pub(super) const MAX_ITEMS: usize = 250_000;

/// The memory for parsing the smallest body.
const PARSER_BYTES: usize = 2 << 10;
/// The memory for one parsed item of a list or an object, besides its text.
const ITEM_BYTES: usize = 220;

/// Timeouts for receiving a body, and for draining the body of a rejected request.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);

/// A request body that has not been read yet. Dropping it drains the remaining bytes, because some clients do not read
/// the response until they have sent the whole body.
pub(super) struct UnreadBody {
    /// `None` if the body is empty, or has been read.
    pieces: Option<BodyDataStream>,
    length: Option<u64>,
    /// Whether the client is sending the body, rather than waiting for `100 Continue`.
    is_sending: bool,
    buffered: Arc<Buffered>,
}

impl UnreadBody {
    pub(super) fn new(body: Body, headers: &HeaderMap, buffered: Arc<Buffered>) -> Self {
        let length = body.size_hint().exact();
        let pieces = if length == Some(0) { None } else { Some(body.into_data_stream()) };
        Self { pieces, length, is_sending: !headers.contains_key(header::EXPECT), buffered }
    }

    /// Reads the request body. Reserves memory for the bytes as they arrive, and afterwards reserves more memory for
    /// processing the body. The caller must hold the returned reservations (`Share`) until the request has been
    /// handled.
    pub(super) async fn read(
        mut self,
        headers: &HeaderMap,
        max_bytes: usize,
        budget: &Budget,
    ) -> Result<(Bytes, Vec<Share>), ServiceError> {
        let Some(pieces) = &mut self.pieces else { return Ok(Default::default()) };
        reject_compression(headers)?;
        if self.length > Some(max_bytes as u64) {
            return Err(too_large(max_bytes));
        }

        self.is_sending = true;
        let max_capacity = self.length.map_or(max_bytes, |length| length as usize);
        let buffered = &self.buffered;
        let mut bytes = Vec::<u8>::new();
        let mut memory = budget.charge(0);
        let reading = async {
            while let Some(piece) = pieces.next().await {
                let piece = piece.map_err(|error| read_error(&error))?;
                buffered.consumed();

                let needed = bytes.len() + piece.len();
                if needed > max_bytes {
                    return Err(too_large(max_bytes));
                }
                if needed > bytes.capacity() {
                    let capacity = (needed + needed / 2).min(max_capacity).max(needed);
                    memory.grow(capacity - bytes.capacity()).await?;
                    bytes.reserve_exact(capacity - bytes.len());
                }
                bytes.extend_from_slice(&piece);
            }
            Ok(())
        };
        let timed_out = |_| ServiceError::from(ErrorCode::RequestTimedOut).of("the body");
        timeout(BODY_TIMEOUT, reading).await.map_err(timed_out)??;
        self.pieces = None;

        let working_memory = budget.reserve(estimate_working_memory(&bytes)).await?;
        Ok((bytes.into(), vec![memory, working_memory]))
    }
}

impl Drop for UnreadBody {
    fn drop(&mut self) {
        if let Some(mut pieces) = self.pieces.take()
            && self.is_sending
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let buffered = Arc::clone(&self.buffered);
            runtime.spawn(timeout(DISCARD_TIMEOUT, async move {
                while let Some(Ok(_)) = pieces.next().await {
                    buffered.consumed();
                }
            }));
        }
    }
}

fn reject_compression(headers: &HeaderMap) -> Result<(), ServiceError> {
    let encoding = text(headers, header::CONTENT_ENCODING);
    if encoding.is_empty() || encoding.eq_ignore_ascii_case("identity") {
        return Ok(());
    }

    let reason = format!("the body has Content-Encoding: {encoding:.40}; send it uncompressed");
    Err(ServiceError::new(ErrorCode::UnsupportedCompressionType, reason))
}

fn too_large(max_bytes: usize) -> ServiceError {
    let reason = format!("the body must be at most {} MiB for this endpoint", max_bytes >> 20);
    ServiceError::new(ErrorCode::MessageTooLarge, reason)
}

/// Explains a failed read. If the memory budget had no room for the connection's buffer, the error is retriable.
fn read_error(error: &(dyn std::error::Error + 'static)) -> ServiceError {
    let mut causes = std::iter::successors(Some(error), |cause| (*cause).source());
    let is_out_of_memory = causes.any(|cause| {
        cause.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::OutOfMemory)
    });

    if is_out_of_memory {
        exhausted()
    } else {
        ServiceError::invalid("the body is truncated or has malformed chunks")
    }
}

/// An upper bound on the memory for parsing a body: copies of its bytes, plus overhead per item.
pub(super) fn estimate_working_memory(body: &[u8]) -> usize {
    // Unescaping a string and converting UTF-16 each take a further buffer, which grows by doubling.
    let mut copies = 3;
    if body.contains(&b'\\') {
        copies += 3;
    }
    // These are the byte order marks of UTF-16.
    if matches!(body, [0xff, 0xfe, ..] | [0xfe, 0xff, ..]) {
        copies += 4;
    }

    PARSER_BYTES + copies * body.len() + ITEM_BYTES * max_items(body)
}

/// Extracts a JSON body regardless of Content-Type, because `curl -d` labels everything as form data.
pub(super) struct Sent<T>(pub(super) T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for Sent<T> {
    type Rejection = HttpError;

    async fn from_request(request: Request, state: &S) -> Result<Self, HttpError> {
        let body = Bytes::from_request(request, state).await;
        let body = body.map_err(|error| ServiceError::invalid(error.body_text()))?;
        Ok(Self(parse(&body)?))
    }
}

/// Parses a JSON body. A blank body counts as an empty object.
pub(super) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, ServiceError> {
    let invalid = |reason: String| ServiceError::invalid(reason).of("the body");
    let text = to_text(body).map_err(invalid)?;
    let text = if text.trim().is_empty() { "{}" } else { &text };
    check_long_strings::<T>(text).map_err(invalid)?;

    serde_json::from_str(text).map_err(|error| {
        let looks_like_file_name = !text.contains(['{', '[', '\n']) && text.contains('.');
        let advice = if looks_like_file_name {
            "; if that is the name of a file, curl sends it with --data-binary @FILE"
        } else {
            ""
        };
        ServiceError::invalid(format!("the body: {}{advice}", explain::<T>(text, &error)))
    })
}

/// Decodes a body, without a copy if it is a JSON object or list in UTF-8.
fn to_text(body: &[u8]) -> Result<Cow<'_, str>, String> {
    let without_bom = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body);
    // In UTF-16, a zero byte follows the bracket.
    if matches!(without_bom.trim_ascii_start(), [b'{' | b'[', 1..=255, ..])
        && let Ok(text) = str::from_utf8(without_bom)
    {
        return Ok(Cow::Borrowed(text));
    }

    decode_text(body).map(Cow::Owned)
}

/// Like `parse`, for a type that contains a `serde_json::Value`. Also returns the reservation for that tree.
pub(super) async fn parse_tree<T: DeserializeOwned>(
    body: &[u8],
    budget: &Budget,
) -> Result<(T, Share), ServiceError> {
    // The number of JSON values, at any depth.
    const MAX_VALUES: usize = 20_000;

    let shape = Shape::of(decode_text(body).unwrap_or_default().as_bytes());
    if shape.values() > MAX_VALUES {
        return Err(ServiceError::invalid(format!("the body has more than {MAX_VALUES} values")));
    }

    let memory = budget.reserve(shape.tree_bytes()).await?;
    Ok((parse(body)?, memory))
}

/// Deserializes a list, failing as soon as it exceeds `MAX_ITEMS`.
pub(super) fn bounded<'a, D: Deserializer<'a>, T: DeserializeOwned>(list: D) -> Result<Vec<T>, D::Error> {
    struct Items<T>(Vec<T>);

    impl<'a, T: DeserializeOwned> Visitor<'a> for Items<T> {
        type Value = Vec<T>;

        fn expecting(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            write!(out, "a list of at most {MAX_ITEMS} items")
        }

        fn visit_seq<A: SeqAccess<'a>>(mut self, mut items: A) -> Result<Vec<T>, A::Error> {
            while let Some(item) = items.next_element()? {
                if self.0.len() == MAX_ITEMS {
                    return Err(Error::invalid_length(MAX_ITEMS + 1, &self));
                }
                self.0.push(item);
            }
            Ok(self.0)
        }
    }

    list.deserialize_seq(Items(Vec::new()))
}
