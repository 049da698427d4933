//! WebSockets within the memory budget. tungstenite allocates a frame's whole length as soon as it has read the header,
//! so that length is charged first. axum validates the request and builds the response, but gives no access to the stream.

use std::{
    io::{self, Cursor},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use axum::{
    extract::{FromRequestParts, WebSocketUpgrade, ws::rejection::WebSocketUpgradeRejection},
    http::request::Parts,
    response::Response,
};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, Join, ReadBuf, ReadHalf, WriteHalf};
use tokio_tungstenite::WebSocketStream;
use tungstenite::protocol::{Role, WebSocketConfig, frame::FrameHeader};

use crate::admin::connection::Buffered;

const READ_BUFFER_BYTES: usize = 4096;

pub(crate) type WebSocket = WebSocketStream<Join<Charged, WriteHalf<TokioIo<Upgraded>>>>;

/// Extracts a valid request to open a WebSocket.
pub(crate) struct Upgrade {
    handshake: WebSocketUpgrade,
    stream: OnUpgrade,
}

impl<S: Send + Sync> FromRequestParts<S> for Upgrade {
    type Rejection = WebSocketUpgradeRejection;

    async fn from_request_parts(head: &mut Parts, state: &S) -> Result<Self, Self::Rejection> {
        // Take the real upgrade out of the request, and leave axum one that never happens.
        let mut stream = hyper::upgrade::on(hyper::Request::new(()));
        if let Some(real) = head.extensions.get_mut::<OnUpgrade>() {
            std::mem::swap(real, &mut stream);
        }
        Ok(Self { handshake: WebSocketUpgrade::from_request_parts(head, state).await?, stream })
    }
}

impl Upgrade {
    pub(crate) fn with_protocol(self, name: &'static str) -> Self {
        Self { handshake: self.handshake.protocols([name]), stream: self.stream }
    }

    /// Calls `serve` once the returned response is sent. `max_bytes` limits the client's messages.
    pub(crate) fn accept<C, F>(self, buffered: Arc<Buffered>, max_bytes: usize, serve: C) -> Response
    where
        C: FnOnce(WebSocket) -> F + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let Self { handshake, stream } = self;
        let config = WebSocketConfig::default()
            .read_buffer_size(READ_BUFFER_BYTES)
            .write_buffer_size(0)
            .max_message_size(Some(max_bytes))
            .max_frame_size(Some(max_bytes));

        tokio::spawn(async move {
            let Ok(stream) = stream.await else { return };
            let (reader, writer) = tokio::io::split(TokioIo::new(stream));
            let reader = Charged { reader, buffered, max_bytes, frames: Frames::default() };
            let stream = tokio::io::join(reader, writer);
            let socket = WebSocketStream::from_raw_socket(stream, Role::Server, Some(config)).await;
            serve(socket).await;
        });
        handshake.on_upgrade(|_| std::future::ready(()))
    }
}

/// The reading half of a WebSocket, which charges each frame when its header arrives.
pub(crate) struct Charged {
    reader: ReadHalf<TokioIo<Upgraded>>,
    buffered: Arc<Buffered>,
    max_bytes: usize,
    frames: Frames,
}

impl AsyncRead for Charged {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = into.filled().len();
        ready!(Pin::new(&mut self.reader).poll_read(context, into))?;

        let longest = self.frames.longest_in(&into.filled()[before..]);
        // tungstenite rejects a longer frame without allocating it.
        if longest <= self.max_bytes {
            self.buffered.reserve(longest)?;
        }
        Poll::Ready(Ok(()))
    }
}

/// Finds the frame headers in a stream.
#[derive(Default)]
struct Frames {
    /// The bytes of an incomplete header.
    header: Vec<u8>,
    /// The part of the current payload that has not arrived.
    missing_payload_bytes: usize,
}

impl Frames {
    /// The longest payload that the stream's next bytes announce.
    fn longest_in(&mut self, mut bytes: &[u8]) -> usize {
        let mut longest = 0;
        // Skip the rest of the payload, and take the next header one byte at a time.
        while let Some((byte, rest)) = bytes.get(self.missing_payload_bytes..).and_then(<[u8]>::split_first) {
            bytes = rest;
            self.header.push(*byte);
            self.missing_payload_bytes = 0;

            // An invalid header ends the connection when tungstenite reads it.
            let parsed = FrameHeader::parse(&mut Cursor::new(&self.header[..]));
            if let Ok(Some((_, length))) = parsed {
                self.header.clear();
                self.missing_payload_bytes = usize::try_from(length).unwrap_or(usize::MAX);
                longest = longest.max(self.missing_payload_bytes);
            }
        }

        self.missing_payload_bytes -= bytes.len();
        longest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_is_found_however_the_stream_is_split() {
        let stream = b"\x82\x83mask\x82\x7f\xff\x89\x80mask\x82\xfe\x10\0mask\x82\x7e\xff\xff";
        for size in 1..=stream.len() {
            let mut frames = Frames::default();
            assert_eq!(stream.chunks(size).map(|chunk| frames.longest_in(chunk)).max(), Some(4096));
            assert_eq!(frames.missing_payload_bytes, 4092);
        }
    }
}
