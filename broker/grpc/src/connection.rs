//! Serves one HTTP/2 connection. Each call is a task, which ends when the connection does.

use std::{sync::Arc, time::Duration};

use alluvium_service::{
    access::{authorization::ConnectionUser, listener::Authenticator},
    caller::Caller,
};
use bytes::Bytes;
use h2::{Ping, PingPong, server::Builder};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout},
};

use crate::{
    admission::{Admission, MAX_CALLS},
    call,
    inflow::{CONNECTION_WINDOW, Inflow, MeteredSocket},
};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a new connection may take to make a call, and to authenticate.
const FIRST_CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the calls that remain after GOAWAY may take.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often to check that the client is still there. The queue records that a client holds are released only once its
/// connection is known to be dead.
const PING_INTERVAL: Duration = Duration::from_secs(20);
const PING_TIMEOUT: Duration = Duration::from_secs(20);
/// The flow control window of a call. It is smaller than the connection's, so that a throttled call does not block the
/// others.
const CALL_WINDOW: u32 = 256 << 10;
const MAX_METADATA_BYTES: u32 = 32 << 10;

/// What the calls of a connection share.
pub(crate) struct Connection {
    pub(crate) caller: Caller,
    pub(crate) authenticator: Option<Arc<Authenticator>>,
    pub(crate) user: ConnectionUser,
    /// Charges the memory budget for data that has arrived, and that no call has read yet.
    pub(crate) inflow: Arc<Inflow>,
}

impl Connection {
    /// Whether a call has authenticated, or the listener does not require that.
    fn is_trusted(&self) -> bool {
        let needs_user =
            self.authenticator.as_ref().is_some_and(|authenticator| authenticator.sasl.is_some());
        !needs_user || self.user.is_known()
    }
}

/// Serves a connection on which the client is about to send the HTTP/2 preface.
pub(crate) async fn serve(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    mut caller: Caller,
    authenticator: Option<Arc<Authenticator>>,
) {
    caller.context.client_id = "grpc".into();
    caller.context.api = "gRPC";
    let broker = Arc::clone(&caller.broker);
    let inflow = Inflow::new(caller.budget());
    let mut admission = Admission::new(caller.budget());

    let settings = http2_settings();
    let handshake = settings.handshake::<_, Bytes>(MeteredSocket::new(stream, Arc::clone(&inflow)));
    let Ok(Ok(mut http2)) = timeout(HANDSHAKE_TIMEOUT, handshake).await else { return };

    let connection = Arc::new(Connection { caller, authenticator, user: ConnectionUser::default(), inflow });
    let mut dead = Box::pin(ping_until_dead(http2.ping_pong(), &connection.inflow));
    let mut stopping = Box::pin(broker.stopping.wait());
    let mut closed_by_operator = Box::pin(connection.caller.context.connection.closed());

    let mut calls = JoinSet::new();
    // When to send GOAWAY to a client that is idle or untrusted. After GOAWAY, when to drop the connection.
    let mut deadline = Instant::now() + FIRST_CALL_TIMEOUT;
    let mut has_sent_goaway = false;
    loop {
        // A client that has not authenticated counts against no user's limits, so it cannot stay even if it has calls.
        let has_deadline = has_sent_goaway || calls.is_empty() || !connection.is_trusted();
        let mut sends_goaway = false;

        tokio::select! {
            accepted = http2.accept() => {
                let Some(Ok((request, respond))) = accepted else { break };
                match admission.admit(request.headers(), calls.len()) {
                    Some(memory) => {
                        let busy = connection.inflow.mark_busy();
                        calls.spawn(call::run(Arc::clone(&connection), busy, memory, request, respond));
                    }
                    // Rejected calls take memory too, so a client that is far over its budget loses the connection.
                    None if admission.is_overdrawn() => break,
                    None => call::reject_for_memory(&connection, respond),
                }
            }
            Some(_) = calls.join_next() => {
                if !has_sent_goaway && connection.is_trusted() {
                    deadline = Instant::now() + broker.config().connections_max_idle;
                }
            }
            () = sleep_until(deadline), if has_deadline => {
                if has_sent_goaway {
                    break;
                }
                // A call may have authenticated during the wait.
                sends_goaway = calls.is_empty() || !connection.user.is_known();
            }
            () = &mut stopping, if !has_sent_goaway => sends_goaway = true,
            () = &mut dead => break,
            () = &mut closed_by_operator => break,
        }

        if sends_goaway {
            http2.graceful_shutdown();
            has_sent_goaway = true;
            deadline = Instant::now() + CLOSE_TIMEOUT;
        }
    }

    // The calls notice that their streams are gone, and release what they hold.
    drop(http2);
    while calls.join_next().await.is_some() {}
}

fn http2_settings() -> Builder {
    let mut builder = Builder::new();
    builder
        .max_concurrent_streams(MAX_CALLS)
        .max_header_list_size(MAX_METADATA_BYTES)
        .initial_window_size(CALL_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW);
    builder
}

/// Pings the client regularly, and returns once it does not answer.
async fn ping_until_dead(pings: Option<PingPong>, inflow: &Inflow) {
    let Some(mut pings) = pings else { return };

    loop {
        sleep(PING_INTERVAL).await;
        inflow.reset_if_idle();

        let Ok(Ok(_pong)) = timeout(PING_TIMEOUT, pings.ping(Ping::opaque())).await else { return };
    }
}
