//! Writes the messages of a call as fast as its client takes them, and then its status.
//!
//! A method sends its messages to an `Outbox`, and the call's `Writer` writes them to the HTTP/2 stream. A message counts
//! against the memory budget until it is sent.

use std::{convert::Infallible, future::poll_fn, time::Duration};

use alluvium_service::{caller::Caller, memory::Budget};
use bytes::{BufMut, Bytes};
use h2::{Reason, SendStream, server::SendResponse};
use http::{HeaderMap, HeaderValue, Response, header};
use prost::Message;
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, timeout},
};

use crate::{
    inbox::{PREFIX_BYTES, UNCOMPRESSED},
    status::{Code, Status},
};

/// A client that takes nothing for this long loses its call if memory is short. Otherwise, it loses it after
/// `connections.max.idle.ms`.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a call that has ended tries to write the rest of a message. The client cannot get the status before that.
const FINISH_TIMEOUT: Duration = Duration::from_secs(5);

/// Answers a call with only a status, without running it.
pub(crate) fn reject(mut respond: SendResponse<Bytes>, status: &Status) {
    _ = respond.send_response(response_head(status.trailers()), true);
}

pub(crate) struct Outbox {
    sender: MessageSender,
    budget: Budget,
}

/// Passes messages to a `Writer`. It becomes an `Outbox` once the call's user, and so its budget, is known.
#[derive(Clone)]
pub(crate) struct MessageSender(mpsc::UnboundedSender<QueuedMessage>);

struct QueuedMessage {
    /// The encoded message, with its prefix.
    bytes: Bytes,
    /// Signals that all of it has been handed to the connection.
    report_sent: oneshot::Sender<()>,
}

impl Outbox {
    pub(crate) fn new(sender: MessageSender, budget: Budget) -> Self {
        Self { sender, budget }
    }

    /// Encodes and frees the message, and waits until the client's flow control window has taken its bytes.
    pub(crate) async fn send(&self, message: impl Message) -> Result<(), Status> {
        let length = message.encoded_len();
        let mut encoded = Vec::with_capacity(PREFIX_BYTES + length);
        encoded.put_u8(UNCOMPRESSED);
        encoded.put_u32(length as u32);
        message.encode_raw(&mut encoded);
        drop(message);

        let bytes = self.budget.charge(encoded.len()).attach(encoded.into());
        let (report_sent, sent) = oneshot::channel();
        _ = self.sender.0.send(QueuedMessage { bytes, report_sent });
        sent.await.map_err(|_| Code::Cancelled.because("the client is gone"))
    }
}

pub(crate) struct Writer {
    respond: SendResponse<Bytes>,
    /// `None` until the first message, so that an early status needs only one frame.
    stream: Option<SendStream<Bytes>>,
    sender: MessageSender,
    queued: mpsc::UnboundedReceiver<QueuedMessage>,
    /// The rest of the message that is being sent.
    unsent: Bytes,
}

/// The client has reset the stream, has gone, or has stopped reading.
struct CallLost;

impl Writer {
    pub(crate) fn new(respond: SendResponse<Bytes>) -> Self {
        let (sender, queued) = mpsc::unbounded_channel();
        Self { respond, stream: None, sender: MessageSender(sender), queued, unsent: Bytes::new() }
    }

    pub(crate) fn sender(&self) -> MessageSender {
        self.sender.clone()
    }

    /// Runs `handler`, writes what it sends, and then writes its status. Drops `handler` if the call is lost.
    pub(crate) async fn drive(
        &mut self,
        caller: &Caller,
        handler: impl Future<Output = Result<(), Status>>,
    ) -> Code {
        let status = tokio::select! {
            result = handler => match result {
                Ok(()) => Code::Ok.because(""),
                Err(status) => status,
            },
            _ = self.write_until_lost(caller) => Code::Cancelled.because("the client does not read the responses"),
        };

        if !self.unsent.is_empty() && status.code != Code::Cancelled {
            _ = timeout(FINISH_TIMEOUT, self.write_unsent(caller)).await;
        }
        self.end_stream(&status);
        status.code
    }

    async fn write_until_lost(&mut self, caller: &Caller) -> Result<Infallible, CallLost> {
        loop {
            let reset = poll_fn(|context| match &mut self.stream {
                Some(stream) => stream.poll_reset(context),
                None => self.respond.poll_reset(context),
            });
            let QueuedMessage { bytes, report_sent } = tokio::select! {
                message = self.queued.recv() => message.ok_or(CallLost)?,
                _ = reset => return Err(CallLost),
            };

            self.start_message(bytes)?;
            self.write_unsent(caller).await?;
            _ = report_sent.send(());
        }
    }

    /// Makes `bytes` the message that is being sent. Sends the response's headers before the first one.
    fn start_message(&mut self, bytes: Bytes) -> Result<(), CallLost> {
        if self.stream.is_none() {
            let stream =
                self.respond.send_response(response_head(HeaderMap::new()), false).map_err(|_| CallLost)?;
            self.stream = Some(stream);
        }

        self.stream.as_mut().ok_or(CallLost)?.reserve_capacity(bytes.len());
        self.unsent = bytes;
        Ok(())
    }

    async fn write_unsent(&mut self, caller: &Caller) -> Result<(), CallLost> {
        let stream = self.stream.as_mut().ok_or(CallLost)?;

        while !self.unsent.is_empty() {
            let capacity = wait_for_capacity(stream, caller).await?;
            let part = self.unsent.split_to(capacity.min(self.unsent.len()));
            stream.send_data(part, false).map_err(|_| CallLost)?;
        }

        // An empty slice can still hold the message's memory.
        self.unsent = Bytes::new();
        Ok(())
    }

    /// Sends the status, or resets a stream that ends within a message. Errors only mean that the client is gone.
    fn end_stream(&mut self, status: &Status) {
        let Some(stream) = &mut self.stream else {
            _ = self.respond.send_response(response_head(status.trailers()), true);
            return;
        };

        if self.unsent.is_empty() {
            _ = stream.send_trailers(status.trailers());
        } else {
            stream.send_reset(Reason::CANCEL);
        }
    }
}

/// Waits until the stream's flow control window has room, and returns how many bytes it takes.
async fn wait_for_capacity(stream: &mut SendStream<Bytes>, caller: &Caller) -> Result<usize, CallLost> {
    let waiting_since = Instant::now();

    while stream.capacity() == 0 {
        match timeout(STALL_TIMEOUT, poll_fn(|context| stream.poll_capacity(context))).await {
            Ok(Some(Ok(_capacity))) => {}
            Ok(Some(Err(_)) | None) => return Err(CallLost),
            Err(_elapsed) => {
                let gives_up = caller.budget().is_under_pressure()
                    || waiting_since.elapsed() >= caller.broker.config().connections_max_idle;
                if gives_up {
                    return Err(CallLost);
                }
            }
        }
    }
    Ok(stream.capacity())
}

fn response_head(mut headers: HeaderMap) -> Response<()> {
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert("grpc-accept-encoding", HeaderValue::from_static("identity"));

    let mut response = Response::new(());
    *response.headers_mut() = headers;
    response
}
