//! Serves one connection, from its protocol header to its close.
//!
//! The connection's task both reads and writes: `dispatch` hands the frames that arrive to the tasks of the channels,
//! and the `Outbox` writes the replies of those tasks.

mod dispatch;

use std::{
    convert::Infallible,
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use alluvium_service::{
    access::{listener::Authenticator, port::Stream},
    caller::Caller,
    lock,
    operations::{amqp::ReplyCode::*, clients::CLOSE_REASON},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, WriteHalf},
    sync::{mpsc, oneshot},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use self::dispatch::Dispatcher;
use crate::{
    client::Client,
    fault::{End, Fault},
    frame::{CONNECTION_CHANNEL, Frame, Payload},
    handshake, ids,
    input::FrameReader,
    memory::MEMORY_TIMEOUT,
    method::Method,
    outbox::Outbox,
    reply::Reply,
};

const PROTOCOL_HEADER: &[u8; 8] = b"AMQP\0\0\x09\x01";
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the server waits for its channels before it closes a connection, and then for the client.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the frames of one message may take to arrive, including up to `MEMORY_TIMEOUT` of waiting for memory.
const MESSAGE_TIMEOUT: Duration = MEMORY_TIMEOUT.saturating_mul(2);
const SUPERVISION_INTERVAL: Duration = Duration::from_secs(1);
const SHUTDOWN_REASON: &str = "broker forced connection closure with reason 'shutdown'";

pub(crate) async fn serve(
    stream: Box<dyn Stream>,
    caller: Caller,
    authenticator: Option<Arc<Authenticator>>,
) {
    let (mut read_half, mut write_half) = tokio::io::split(stream);

    let mut header = [0; 8];
    let Ok(Ok(_)) = timeout(HANDSHAKE_TIMEOUT, read_half.read_exact(&mut header)).await else { return };
    if header != *PROTOCOL_HEADER {
        _ = timeout(CLOSE_TIMEOUT, reject_protocol(&mut write_half)).await;
        return;
    }

    let outbox = Arc::new(Outbox::new(caller.budget()));
    let stall_timeout = caller.broker.config().connections_max_idle;
    let mut frames = FrameReader::new(read_half, HANDSHAKE_TIMEOUT);
    let (report_writer_end, writer_ended) = oneshot::channel();

    let mut writer = pin!(async {
        outbox.write_to(write_half, stall_timeout).await;
        _ = report_writer_end.send(());
    });
    let mut reader = pin!(async {
        let opened =
            timeout(HANDSHAKE_TIMEOUT, handshake::open(&mut frames, &outbox, caller, authenticator)).await;
        let end = match opened.unwrap_or(Err(End::Lost)) {
            Ok(client) => serve_channels(Arc::new(client), &mut frames, writer_ended).await,
            Err(end) => end,
        };
        close_connection(end, &mut frames, &outbox).await;
    });

    tokio::select! {
        () = &mut writer => reader.await,
        () = &mut reader => {
            _ = timeout(CLOSE_TIMEOUT, writer).await;
        }
    }
}

/// Answers an unsupported protocol or version as the specification says: with the header of the supported one.
async fn reject_protocol(socket: &mut WriteHalf<Box<dyn Stream>>) {
    _ = socket.write_all(PROTOCOL_HEADER).await;
    _ = socket.shutdown().await;
}

/// Serves an open connection until it ends, and then closes its channels and its session.
async fn serve_channels(
    client: Arc<Client>,
    frames: &mut FrameReader,
    writer_ended: oneshot::Receiver<()>,
) -> End {
    let caller = &client.session.caller;
    let (report_fault, mut first_fault) = mpsc::channel(1);
    let oldest_message_start = Mutex::new(None);
    let mut dispatcher = Dispatcher::new(&client, &oldest_message_start, report_fault);

    let end = tokio::select! {
        Err(end) = dispatcher.run(frames) => end,
        Err(end) = supervise(&client, &oldest_message_start) => end,
        Some(fault) = first_fault.recv() => End::Fault(fault),
        () = caller.broker.stopping.wait() => ConnectionForced.because(SHUTDOWN_REASON).into(),
        () = caller.context.connection.closed() => ConnectionForced.because(CLOSE_REASON).into(),
        _ = writer_ended => End::Lost,
    };

    _ = client.has_ended.set(());
    let channel_tasks = dispatcher.into_channel_tasks();
    if matches!(end, End::Lost) {
        client.outbox.close();
    }

    // This is a task of its own, so that the channels finish their commands even after the timeout below.
    let session_closed = tokio::spawn(close_session(Arc::clone(&client), channel_tasks));
    if matches!(end, End::Closed) {
        // `close-ok` promises that the acknowledgements are stored, so wait for them and report a failure.
        _ = session_closed.await;
        first_fault.try_recv().map_or(end, End::Fault)
    } else {
        // Fails the declarations that still wait for their quota.
        client.session.abandon();
        _ = timeout(CLOSE_TIMEOUT, session_closed).await;
        end
    }
}

/// Fails once the session must end, or a message has been incomplete for too long.
async fn supervise(
    client: &Client,
    oldest_message_start: &Mutex<Option<Instant>>,
) -> Result<Infallible, End> {
    loop {
        sleep(SUPERVISION_INTERVAL).await;

        client.session.check()?;
        if lock(oldest_message_start).is_some_and(|start| start.elapsed() > MESSAGE_TIMEOUT) {
            return Err(ResourceError.because("a message was not sent completely within two minutes").into());
        }
    }
}

async fn close_session(client: Arc<Client>, mut channel_tasks: JoinSet<()>) {
    while channel_tasks.join_next().await.is_some() {}
    _ = client.session.close().await;
}

/// Exchanges `connection.close` and `close-ok` with a client that is still there, and closes the outbox.
async fn close_connection(end: End, frames: &mut FrameReader, outbox: &Outbox) {
    match end {
        End::Lost => {
            outbox.close();
            return;
        }
        End::Closed => send_close_ok(outbox),
        End::Fault(fault) => {
            send_close(outbox, &fault);
            _ = timeout(CLOSE_TIMEOUT, wait_for_close_ok(frames, outbox)).await;
        }
    }
    outbox.close();

    // Closing a socket that has unread bytes resets the connection, and the client could miss the last frame.
    _ = timeout(CLOSE_TIMEOUT, frames.discard_rest()).await;
}

/// Skips frames until the client answers the server's `connection.close`, or sends its own.
async fn wait_for_close_ok(frames: &mut FrameReader, outbox: &Outbox) {
    while let Ok(Frame { payload, .. }) = frames.next().await {
        match payload {
            Payload::Method(_, Method::CloseOk) => return,
            Payload::Method(_, Method::Close) => {
                send_close_ok(outbox);
                return;
            }
            _ => {}
        }
    }
}

fn send_close(outbox: &Outbox, fault: &Fault) {
    tracing::debug!(code = fault.error.code.name(), reason = ?fault.error.reason, "closing an AMQP connection");
    outbox.send(CONNECTION_CHANNEL, &Reply::Close(fault));
}

fn send_close_ok(outbox: &Outbox) {
    outbox.send(CONNECTION_CHANNEL, &Reply::Ok(ids::CONNECTION_CLOSE));
}
