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
    admission::Admission,
    call,
    inflow::{CONNECTION_WINDOW, Inflow, Metered},
    outbox,
};

/// For the handshake, for the first call, and for the calls that remain after GOAWAY.
const SHORT_TIMEOUT: Duration = Duration::from_secs(10);
/// A worker's records are released only once its connection is known to be dead.
const PING_INTERVAL: Duration = Duration::from_secs(20);
const PING_TIMEOUT: Duration = Duration::from_secs(20);
pub(crate) const MAX_CALLS: u32 = 200;
/// Smaller than the connection's window, so that a throttled call does not block the others.
const CALL_WINDOW: u32 = 256 << 10;
const METADATA_BYTES: u32 = 32 << 10;

/// What the calls of a connection share.
pub(crate) struct Connection {
    pub(crate) caller: Caller,
    pub(crate) authenticator: Option<Arc<Authenticator>>,
    pub(crate) user: ConnectionUser,
    pub(crate) inflow: Arc<Inflow>,
}

/// Serves a connection on which the client is about to send the HTTP/2 preface.
pub(crate) async fn serve(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    mut caller: Caller,
    authenticator: Option<Arc<Authenticator>>,
) {
    (caller.context.client_id, caller.context.api) = ("grpc".into(), "gRPC");
    let (broker, inflow) = (Arc::clone(&caller.broker), Inflow::new(caller.budget()));
    let mut admission = Admission::new(caller.budget());
    let mut builder = Builder::new();
    builder.max_concurrent_streams(MAX_CALLS).max_header_list_size(METADATA_BYTES);
    builder.initial_window_size(CALL_WINDOW).initial_connection_window_size(CONNECTION_WINDOW);
    let handshake = builder.handshake::<_, Bytes>(Metered::new(stream, Arc::clone(&inflow)));
    let Ok(Ok(mut frames)) = timeout(SHORT_TIMEOUT, handshake).await else { return };
    let needs_user = authenticator.as_ref().is_some_and(|it| it.sasl.is_some());
    let connection = Arc::new(Connection { caller, authenticator, user: ConnectionUser::default(), inflow });
    let (mut dead, mut stopping) =
        (Box::pin(until_dead(frames.ping_pong(), &connection.inflow)), Box::pin(broker.stopping.wait()));
    let mut closed = Box::pin(connection.caller.context.connection.closed());
    let (mut calls, mut deadline, mut is_closing) = (JoinSet::new(), Instant::now() + SHORT_TIMEOUT, false);
    loop {
        // A client that has not authenticated counts against no user's limits, so it cannot stay.
        let is_trusted = !needs_user || connection.user.is_known();
        let closes = tokio::select! {
            accepted = frames.accept() => {
                let Some(Ok((request, respond))) = accepted else { break };
                match admission.admit(request.headers(), calls.len()) {
                    Some(memory) => {
                        calls.spawn(call::run(Arc::clone(&connection), connection.inflow.busy(), memory, request, respond));
                    }
                    None if admission.is_overdrawn() => break,
                    None => {
                        let error = connection.caller.budget().reject();
                        call::count(&connection, outbox::reject(respond, &error.into()));
                    }
                }
                false
            }
            Some(_) = calls.join_next() => {
                if !is_closing && (!needs_user || connection.user.is_known()) {
                    deadline = Instant::now() + broker.config().connections_max_idle;
                }
                false
            }
            () = sleep_until(deadline), if is_closing || calls.is_empty() || !is_trusted => {
                if is_closing {
                    break;
                }
                calls.is_empty() || !connection.user.is_known()
            }
            () = &mut stopping, if !is_closing => true,
            () = &mut dead => break,
            () = &mut closed => break,
        };
        if closes {
            frames.graceful_shutdown();
            (is_closing, deadline) = (true, Instant::now() + SHORT_TIMEOUT);
        }
    }
    // The calls notice that their streams are gone, and release what they hold.
    drop(frames);
    while calls.join_next().await.is_some() {}
}

async fn until_dead(pings: Option<PingPong>, inflow: &Inflow) {
    let Some(mut pings) = pings else { return };
    loop {
        sleep(PING_INTERVAL).await;
        inflow.reset_if_idle();
        if !matches!(timeout(PING_TIMEOUT, pings.ping(Ping::opaque())).await, Ok(Ok(_))) {
            return;
        }
    }
}
