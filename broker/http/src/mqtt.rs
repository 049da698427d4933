//! MQTT over WebSocket, on any path. The client authenticates in its CONNECT packet.

use std::sync::Arc;

use alluvium_service::access::{listener::Authenticator, port::Server};
use axum::{
    extract::FromRequestParts,
    http::{HeaderMap, header, request::Parts},
    response::{IntoResponse, Response},
};
use futures_util::{SinkExt, StreamExt};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tungstenite::Message;

use crate::{
    admin::pages::text,
    guard::User,
    websocket::{Upgrade, WebSocket},
};

const SUBPROTOCOL: &str = "mqtt";
/// A packet of the largest size, and a few small ones.
const MAX_MESSAGE_BYTES: usize = (1 << 20) + (64 << 10);
/// The capacity of the pipe to the MQTT front end, in each direction.
const PIPE_BYTES: usize = 16 << 10;
const MIN_READ_BYTES: usize = 256;

/// Whether the client offers the WebSocket subprotocol of MQTT.
pub(super) fn is_wanted(headers: &HeaderMap) -> bool {
    text(headers, header::SEC_WEBSOCKET_PROTOCOL).split(',').any(|offered| offered.trim() == SUBPROTOCOL)
}

/// Accepts the WebSocket, and has `serve` handle its bytes like those of a TCP connection.
pub(super) async fn upgrade(
    mut head: Parts,
    mut user: User,
    authenticator: Option<Arc<Authenticator>>,
    serve: Server,
) -> Response {
    let upgrade = match Upgrade::from_request_parts(&mut head, &()).await {
        Ok(upgrade) => upgrade.with_protocol(SUBPROTOCOL),
        Err(rejection) => return rejection.into_response(),
    };

    user.caller.context.client_id = "mqtt".into();
    user.caller.context.api = "MQTT";

    upgrade.accept(Arc::clone(&user.connection.buffered), MAX_MESSAGE_BYTES, async move |socket| {
        let (socket_end, server_end) = tokio::io::duplex(PIPE_BYTES);
        let server = serve(Box::new(server_end), user.caller.clone(), authenticator);
        tokio::join!(server, pump(socket, socket_end, &user));
    })
}

/// Copies bytes in both directions, until the MQTT connection has ended.
async fn pump(socket: WebSocket, pipe: DuplexStream, user: &User) {
    let (mut sink, mut messages) = socket.split();
    let (mut reader, mut writer) = tokio::io::split(pipe);

    let inbound = async {
        loop {
            match messages.next().await {
                Some(Ok(Message::Binary(bytes))) => {
                    if writer.write_all(&bytes).await.is_err() {
                        break;
                    }
                    user.connection.buffered.consumed();
                }
                Some(Ok(Message::Ping(bytes) | Message::Pong(bytes))) => {
                    user.connection.buffered.consumed_control_frame(bytes.len())
                }
                _ => break,
            }
        }

        // Tell the front end that its input has ended. Then let `outbound` run until the front end closes the pipe.
        let _ = writer.shutdown().await;
        std::future::pending().await
    };

    let outbound = async {
        let mut bytes = Vec::with_capacity(MIN_READ_BYTES);
        while let Ok(count @ 1..) = reader.read_buf(&mut bytes).await {
            // The next buffer's size follows the traffic, so that an idle connection keeps a small one.
            let next = Vec::with_capacity((2 * count).clamp(MIN_READ_BYTES, PIPE_BYTES));
            let message = Message::Binary(std::mem::replace(&mut bytes, next).into());
            if sink.send(message).await.is_err() {
                return;
            }
        }
        let _ = sink.send(Message::Close(None)).await;
    };

    tokio::select! {
        () = inbound => {}
        () = outbound => {}
    }
}
