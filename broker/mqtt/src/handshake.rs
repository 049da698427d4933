//! Handles CONNECT: authenticates the client, and opens its session.

use std::{sync::Arc, time::Duration};

use alluvium_formats::records::json::encode_base64;
use alluvium_service::{
    access::{
        authorization::ConnectionUser,
        listener::{Authenticator, LoginMemory},
    },
    caller::Caller,
    clock::entropy,
    operations::mqtt,
};
use tokio::{io::AsyncRead, time::timeout};

use crate::{
    client::{Client, MAX_UNRELEASED},
    input::Input,
    packet::{self, CONNECT, Connect, Version},
    properties::{AUTHENTICATION_METHOD, MAX_PACKET_SIZE},
    reason::{Code, Reason},
    reply::{Replies, Welcome},
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_CONNECT_BYTES: usize = 256 << 10;
const MAX_CLIENT_ID_BYTES: usize = 256;
/// A will of up to this size counts as part of its connection.
const SMALL_WILL_BYTES: usize = 4 << 10;

/// Returns the client, or what to send before its connection is closed.
pub(crate) async fn open(
    input: &mut Input<impl AsyncRead + Unpin>,
    caller: Caller,
    authenticator: Option<Arc<Authenticator>>,
) -> Result<Box<Client>, Vec<u8>> {
    let first = async {
        loop {
            match input.next(MAX_CONNECT_BYTES).ok()? {
                Some((first, body)) => return (first == CONNECT).then_some(body),
                None => input.fill().await.then_some(())?,
            }
        }
    };
    let body = timeout(CONNECT_TIMEOUT, first).await.ok().flatten().ok_or_else(Vec::new)?;
    let mut memory = LoginMemory::default();
    let admitted = memory.add(&caller.broker, &caller.context, body.len());
    let (version, connect) = packet::connect(body);
    let connect = admitted.map_err(Reason::from).and(connect);
    let mut replies = Replies::new(version);
    if let Some(bytes) = connect.as_ref().ok().and_then(|it| it.properties.number(MAX_PACKET_SIZE)) {
        replies.max_bytes = bytes as usize;
    }
    let accepted = tokio::select! {
        biased;
        // The client may have connected to another node since, and this CONNECT would take its session from it.
        () = input.abandoned() => return Err(Vec::new()),
        accepted = async { accept(connect?, caller, authenticator, &mut replies).await } => accepted,
    };
    match accepted {
        Ok(client) => {
            input.set_budget(&client.caller.budget());
            Ok(client)
        }
        Err(reason) => {
            replies.refuse(&reason);
            Err(replies.bytes)
        }
    }
}

async fn accept(
    Connect { mut session, keep_alive, user, password, properties }: Connect,
    mut caller: Caller,
    authenticator: Option<Arc<Authenticator>>,
    replies: &mut Replies,
) -> Result<Box<Client>, Reason> {
    if properties.text(AUTHENTICATION_METHOD).is_some() {
        return Err(Code::BadAuthenticationMethod.because("authenticate with a user name and a password"));
    }
    let is_assigned = session.client_id.is_empty();
    if session.client_id.len() > MAX_CLIENT_ID_BYTES
        || is_assigned && replies.version == Version::V3 && !session.is_clean
    {
        return Err(
            Code::InvalidClientId.because(format!("a client ID has 1 to {MAX_CLIENT_ID_BYTES} bytes"))
        );
    }
    if is_assigned {
        session.client_id = format!("auto-{:016x}{:016x}", entropy(), entropy());
    }
    // A password without a user name is a token.
    let (authorization, connection) = match (user.filter(|it| !it.is_empty()), password) {
        (Some(user), password) => (
            format!(
                "Basic {}",
                encode_base64(&[user.as_bytes(), b":", &password.unwrap_or_default()].concat())
            ),
            ConnectionUser::default(),
        ),
        (None, Some(token)) => {
            (format!("Bearer {}", String::from_utf8_lossy(&token)), ConnectionUser::default())
        }
        (None, None) if authenticator.as_ref().is_some_and(|it| it.sasl.is_some()) => {
            return Err(Code::NotAuthorized.because("authenticate with a user name and a password"));
        }
        (None, None) => Default::default(),
    };
    let expires_ms = connection.authenticate(authenticator.as_ref(), &mut caller, &authorization).await?;
    let (client_id, wanted_expiry, receive_maximum) =
        (session.client_id.clone(), session.expiry, session.receive_maximum);
    let will_memory = match session.will.as_ref().map_or(0, |(message, _)| message.size()) {
        ..=SMALL_WILL_BYTES => None,
        bytes => Some(caller.budget().reserve(bytes).await?),
    };
    let opened = mqtt::open(&caller, session).await?;
    let software = if replies.version == Version::V5 { "MQTT 5" } else { "MQTT 3" };
    caller.context.connection.describe("mqtt", &client_id, software);
    replies.accept(Welcome {
        is_resumed: opened.resumed.is_some(),
        assigned_id: is_assigned.then_some(&client_id),
        expiry: Some(opened.session.expiry).filter(|it| *it != wanted_expiry),
        receive_maximum: MAX_UNRELEASED,
    });
    let replies = std::mem::replace(replies, Replies::new(replies.version));
    let mut client =
        Box::new(Client::new((caller, connection, expires_ms), opened, replies, receive_maximum));
    client.will_memory = will_memory;
    client.keep_alive = (keep_alive > 0).then(|| Duration::from_millis(1500 * u64::from(keep_alive)));
    Ok(client)
}
