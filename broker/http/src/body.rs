//! Reads and parses the body of a request, within the memory budget.

use std::{sync::Arc, time::Duration};

use alluvium_formats::{records::json_errors::explain, text_input::decode_text};
use alluvium_protocol::ErrorCode;
use alluvium_service::{
    budget::{Budget, Share},
    error::Refused,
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

/// Most bytes of a body with records or receipts, and about most of the records in a response.
pub(super) const BODY_BYTES: usize = 16 << 20;
/// Most bytes of any other body.
pub(super) const SMALL_BODY_BYTES: usize = 2 << 20;
/// How long a body may take to come, and how long one of a rejected request is still read.
const BODY_TIME: Duration = Duration::from_secs(30);
const DISCARD_TIME: Duration = Duration::from_secs(5);

/// A body that has not been read. If it is dropped so, its rest is discarded: some clients read no response until they have sent all of it.
pub(super) struct Unread {
    pieces: Option<BodyDataStream>,
    length: Option<u64>,
    /// Whether the client is sending it, and does not wait for `100 Continue`.
    is_coming: bool,
    buffered: Arc<Buffered>,
}

impl Unread {
    pub(super) fn new(body: Body, headers: &HeaderMap, buffered: Arc<Buffered>) -> Self {
        let length = body.size_hint().exact();
        let pieces = (length != Some(0)).then(|| body.into_data_stream());
        Self { pieces, length, is_coming: !headers.contains_key(header::EXPECT), buffered }
    }

    /// Takes memory as the bytes come, and then for parsing and handling them. The shares have to be held until the request is handled.
    pub(super) async fn read(
        mut self,
        headers: &HeaderMap,
        most: usize,
        budget: &Budget,
    ) -> Result<(Bytes, Vec<Share>), Refused> {
        let Some(pieces) = &mut self.pieces else { return Ok(Default::default()) };
        let encoding = text(headers, header::CONTENT_ENCODING);
        if !encoding.is_empty() && !encoding.eq_ignore_ascii_case("identity") {
            let reason = format!("the body has Content-Encoding: {encoding:.40}; send it uncompressed");
            return Err(Refused::new(ErrorCode::UnsupportedCompressionType, reason));
        }
        let too_large = || {
            Refused::new(ErrorCode::MessageTooLarge, format!("a body has at most {} MiB here", most >> 20))
        };
        if self.length > Some(most as u64) {
            return Err(too_large());
        }
        self.is_coming = true;
        let (mut bytes, mut memory) = (Vec::<u8>::new(), budget.charge(0));
        let (buffered, most_needed) = (&self.buffered, self.length.map_or(most, |it| it as usize));
        let reading = async {
            while let Some(piece) = pieces.next().await {
                let piece = piece
                    .map_err(|_| Refused::invalid("the body ends early, or its chunks are malformed"))?;
                buffered.consumed();
                let needed = bytes.len() + piece.len();
                if needed > most {
                    return Err(too_large());
                }
                if needed > bytes.capacity() {
                    let capacity = (needed + needed / 2).min(most_needed).max(needed);
                    memory.grow(capacity - bytes.capacity()).await?;
                    bytes.reserve_exact(capacity - bytes.len());
                }
                bytes.extend_from_slice(&piece);
            }
            Ok(())
        };
        timeout(BODY_TIME, reading)
            .await
            .map_err(|_| Refused::from(ErrorCode::RequestTimedOut).of("the body"))??;
        self.pieces = None;
        let work = budget.reserve(work_for(&bytes)).await?;
        Ok((bytes.into(), vec![memory, work]))
    }
}

/// About how much memory a body takes once it is parsed and packed: copies of its bytes, and a structure for each item.
pub(super) fn work_for(body: &[u8]) -> usize {
    let items = body.iter().filter(|byte| matches!(byte, b',' | b'\n')).count();
    3 * body.len() + 200 * items
}

impl Drop for Unread {
    fn drop(&mut self) {
        if let Some(mut pieces) = self.pieces.take().filter(|_| self.is_coming)
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let buffered = Arc::clone(&self.buffered);
            runtime.spawn(timeout(DISCARD_TIME, async move {
                while let Some(Ok(_)) = pieces.next().await {
                    buffered.consumed();
                }
            }));
        }
    }
}

/// A body of JSON, whatever its type is said to be: `curl -d` calls everything a form.
pub(super) struct Sent<T>(pub(super) T);

pub(super) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Refused> {
    let text = decode_text(body).map_err(|why| Refused::invalid(why).of("the body"))?;
    serde_json::from_str(if text.trim().is_empty() { "{}" } else { &text }).map_err(|error| {
        let is_a_name = !text.contains(['{', '[', '\n']) && text.contains('.');
        let advice = if is_a_name {
            "; if that is the name of a file, curl sends it with --data-binary @FILE"
        } else {
            ""
        };
        Refused::invalid(format!("the body: {}{advice}", explain(&error)))
    })
}

/// Most records or receipts of a request.
pub(super) const MOST_ITEMS: usize = 250_000;

/// Reads a list, and gives up as soon as it has too many items.
pub(super) fn bounded<'a, D: Deserializer<'a>, T: DeserializeOwned>(list: D) -> Result<Vec<T>, D::Error> {
    struct Items<T>(Vec<T>);
    impl<'a, T: DeserializeOwned> Visitor<'a> for Items<T> {
        type Value = Vec<T>;

        fn expecting(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            write!(out, "a list of at most {MOST_ITEMS} items")
        }

        fn visit_seq<A: SeqAccess<'a>>(mut self, mut items: A) -> Result<Vec<T>, A::Error> {
            while let Some(item) = items.next_element()? {
                if self.0.len() == MOST_ITEMS {
                    return Err(Error::invalid_length(MOST_ITEMS + 1, &self));
                }
                self.0.push(item);
            }
            Ok(self.0)
        }
    }
    list.deserialize_seq(Items(Vec::new()))
}

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for Sent<T> {
    type Rejection = HttpError;

    async fn from_request(request: Request, state: &S) -> Result<Self, HttpError> {
        parse(
            &Bytes::from_request(request, state)
                .await
                .map_err(|error| Refused::invalid(error.body_text()))?,
        )
        .map(Self)
        .map_err(HttpError)
    }
}
