//! Writes the messages of a call as fast as its client takes them. A message counts against the memory budget until it is sent.

use std::{future::poll_fn, time::Duration};

use alluvium_service::{caller::Caller, memory::Budget};
use bytes::{BufMut, Bytes};
use h2::{Reason, SendStream, server::SendResponse};
use http::{HeaderMap, HeaderValue, Response, header};
use prost::Message;
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, timeout},
};

use crate::status::{Code, Status};

/// A client that takes nothing for this long loses its call if memory is short, and otherwise after `connections.max.idle.ms`.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// For the rest of a message whose call has ended. Without it, the client does not get the status.
const FINISH_TIMEOUT: Duration = Duration::from_secs(5);

/// A message, and the signal that it has been handed to the connection.
type Item = (Bytes, oneshot::Sender<()>);

pub(crate) struct Sender(mpsc::UnboundedSender<Item>);

pub(crate) struct Outbox(Sender, Budget);

impl Sender {
    pub(crate) fn with(self, budget: Budget) -> Outbox {
        Outbox(self, budget)
    }
}

impl Outbox {
    /// Frees the message, and waits until the client's flow control window has taken its bytes.
    pub(crate) async fn send(&self, message: impl Message) -> Result<(), Status> {
        let length = message.encoded_len();
        let (mut bytes, (sender, sent)) = (Vec::with_capacity(5 + length), oneshot::channel());
        bytes.put_u8(0);
        bytes.put_u32(length as u32);
        message.encode_raw(&mut bytes);
        drop(message);
        let _ = self.0.0.send((self.1.charge(bytes.len()).attach(bytes.into()), sender));
        sent.await.map_err(|_| Code::Cancelled.because("the client is gone"))
    }
}

pub(crate) struct Writer {
    respond: SendResponse<Bytes>,
    /// `None` until the first message, so that an early status needs only one frame.
    stream: Option<SendStream<Bytes>>,
    items: (mpsc::UnboundedSender<Item>, mpsc::UnboundedReceiver<Item>),
    /// The rest of the message that is being sent.
    unsent: Bytes,
}

fn response(mut headers: HeaderMap) -> Response<()> {
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert("grpc-accept-encoding", HeaderValue::from_static("identity"));
    let mut response = Response::new(());
    *response.headers_mut() = headers;
    response
}

/// Ends a call that has not begun.
pub(crate) fn reject(mut respond: SendResponse<Bytes>, status: &Status) -> Code {
    drop(respond.send_response(response(status.trailers()), true));
    status.code
}

impl Writer {
    pub(crate) fn new(respond: SendResponse<Bytes>) -> Self {
        Self { respond, stream: None, items: mpsc::unbounded_channel(), unsent: Bytes::new() }
    }

    pub(crate) fn outbox(&self) -> Sender {
        Sender(self.items.0.clone())
    }

    /// Writes what `handler` sends, and then its status. Drops `handler` if the client goes away.
    pub(crate) async fn drive(
        &mut self,
        caller: &Caller,
        handler: impl Future<Output = Result<(), Status>>,
    ) -> Code {
        let status = tokio::select! {
            result = handler => result.err().unwrap_or(Code::Ok.because("")),
            _ = self.write_all(caller) => Code::Cancelled.because("the client does not read the responses"),
        };
        if !self.unsent.is_empty() && status.code != Code::Cancelled {
            let _ = timeout(FINISH_TIMEOUT, self.write_unsent(caller)).await;
        }
        // Errors mean that the client is gone.
        match &mut self.stream {
            Some(stream) if !self.unsent.is_empty() => stream.send_reset(Reason::CANCEL),
            Some(stream) => drop(stream.send_trailers(status.trailers())),
            None => drop(self.respond.send_response(response(status.trailers()), true)),
        }
        status.code
    }

    /// Returns only when the call is lost.
    async fn write_all(&mut self, caller: &Caller) -> Option<()> {
        loop {
            let reset = poll_fn(|context| match &mut self.stream {
                Some(stream) => stream.poll_reset(context),
                None => self.respond.poll_reset(context),
            });
            let (bytes, sent) = tokio::select! {
                item = self.items.1.recv() => item?,
                _ = reset => return None,
            };
            let stream = match &mut self.stream {
                Some(stream) => stream,
                none => none.insert(self.respond.send_response(response(HeaderMap::new()), false).ok()?),
            };
            stream.reserve_capacity(bytes.len());
            self.unsent = bytes;
            self.write_unsent(caller).await?;
            let _ = sent.send(());
        }
    }

    async fn write_unsent(&mut self, caller: &Caller) -> Option<()> {
        let stream = self.stream.as_mut()?;
        while !self.unsent.is_empty() {
            let capacity = capacity_of(stream, caller).await?;
            stream.send_data(self.unsent.split_to(capacity.min(self.unsent.len())), false).ok()?;
        }
        // An empty slice can still hold the message's memory.
        self.unsent = Bytes::new();
        Some(())
    }
}

async fn capacity_of(stream: &mut SendStream<Bytes>, caller: &Caller) -> Option<usize> {
    let since = Instant::now();
    while stream.capacity() == 0 {
        match timeout(STALL_TIMEOUT, poll_fn(|context| stream.poll_capacity(context))).await {
            Ok(capacity) => _ = capacity?.ok()?,
            Err(_)
                if caller.budget().is_under_pressure()
                    || since.elapsed() >= caller.broker.config().connections_max_idle =>
            {
                return None;
            }
            Err(_) => {}
        }
    }
    Some(stream.capacity())
}
