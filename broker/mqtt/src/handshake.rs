//! Handles CONNECT: authenticates the client, and opens its session.

use std::{mem, sync::Arc, time::Duration};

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
use bytes::Bytes;
use tokio::time::timeout;

use crate::{
    client::{Client, Login, MAX_UNRELEASED},
    connect::{self, Connect},
    header,
    input::{Input, RawPacket},
    packet::Version,
    properties::{AUTHENTICATION_METHOD, MAX_PACKET_SIZE},
    reason::{Code, Reason},
    reply::{Connack, Replies},
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_CONNECT_BYTES: usize = 256 << 10;
const MAX_CLIENT_ID_BYTES: usize = 256;
/// A will (the message to publish if the connection is lost) of up to this size is exempt from the memory budget.
const EXEMPT_WILL_BYTES: usize = 4 << 10;
const PASSWORD_ADVICE: &str = "authenticate with a user name and a password";

/// Returns the connected client, or the bytes to send before the connection is closed.
pub(crate) async fn open(
    input: &mut Input,
    caller: Caller,
    authenticator: Option<Arc<Authenticator>>,
) -> Result<Box<Client>, Vec<u8>> {
    let Ok(Some(body)) = timeout(CONNECT_TIMEOUT, read_connect(input)).await else { return Err(Vec::new()) };

    // The packet is decoded even if there is no memory for the login, because the refusal depends on its version.
    let mut login_memory = LoginMemory::default();
    let admitted = login_memory.add(&caller.broker, &caller.context, body.len());
    let (version, decoded) = connect::decode(body);
    let decoded = admitted.map_err(Reason::from).and(decoded);

    let mut replies = Replies::new(version);
    if let Ok(connect) = &decoded
        && let Some(max_bytes) = connect.properties.number(MAX_PACKET_SIZE)
    {
        replies.max_packet_bytes = max_bytes as usize;
    }

    let accepted = tokio::select! {
        biased;
        // A client that has closed the socket may have connected elsewhere. This CONNECT must not take that session
        // over.
        () = input.abandoned() => return Err(Vec::new()),
        accepted = async { accept(decoded?, caller, authenticator, &mut replies).await } => accepted,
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

/// Reads the body of the first packet. Returns `None` if that is not a CONNECT of an acceptable size.
async fn read_connect(input: &mut Input) -> Option<Bytes> {
    loop {
        if let Some(RawPacket { first_byte, body }) = input.next_packet(MAX_CONNECT_BYTES).ok()? {
            return (first_byte == header::CONNECT).then_some(body);
        }
        if !input.fill().await {
            return None;
        }
    }
}

/// Authenticates the client and opens its session. On success, the client takes over `replies`, with the CONNACK.
async fn accept(
    connect: Connect,
    mut caller: Caller,
    authenticator: Option<Arc<Authenticator>>,
    replies: &mut Replies,
) -> Result<Box<Client>, Reason> {
    let Connect { mut session, keep_alive_seconds, user, password, properties } = connect;
    let version = replies.version;
    if properties.text(AUTHENTICATION_METHOD).is_some() {
        return Err(Code::BadAuthenticationMethod.because(PASSWORD_ADVICE));
    }

    check_client_id(version, &session)?;
    let is_id_assigned = session.client_id.is_empty();
    if is_id_assigned {
        session.client_id = format!("auto-{:016x}{:016x}", entropy(), entropy());
    }

    let authorization = authorization_of(user, password);
    let requires_credentials =
        authenticator.as_ref().is_some_and(|authenticator| authenticator.sasl.is_some());
    if requires_credentials && authorization.is_empty() {
        return Err(Code::NotAuthorized.because(PASSWORD_ADVICE));
    }
    let connection_user = ConnectionUser::default();
    let expires_ms =
        connection_user.authenticate(authenticator.as_ref(), &mut caller, &authorization).await?;

    let will_bytes = session.will.as_ref().map_or(0, |(message, _delay)| message.size());
    let will_memory =
        if will_bytes > EXEMPT_WILL_BYTES { Some(caller.budget().reserve(will_bytes).await?) } else { None };

    let client_id = session.client_id.clone();
    let wanted_expiry = session.expiry;
    let receive_maximum = session.receive_maximum;
    let opened = mqtt::open(&caller, session).await?;

    let software = if version == Version::V5 { "MQTT 5" } else { "MQTT 3" };
    caller.context.connection.describe("mqtt", &client_id, software);
    let granted_expiry = opened.session.expiry;
    replies.accept(Connack {
        is_resumed: opened.resumed.is_some(),
        assigned_id: is_id_assigned.then_some(client_id.as_str()),
        expiry: (granted_expiry != wanted_expiry).then_some(granted_expiry),
        receive_maximum: MAX_UNRELEASED,
    });

    let login = Login { caller, user: connection_user, expires_ms };
    let replies = mem::replace(replies, Replies::new(version));
    let mut client = Box::new(Client::new(login, opened, replies, receive_maximum));
    client.will_memory = will_memory;
    client.max_silence = max_silence(keep_alive_seconds);
    Ok(client)
}

fn check_client_id(version: Version, session: &mqtt::Connect) -> Result<(), Reason> {
    // Version 3.1.1 cannot tell a client the ID that it was assigned, so it could never resume its session.
    let needs_own_id = version == Version::V3 && !session.is_clean;

    if session.client_id.len() > MAX_CLIENT_ID_BYTES || (needs_own_id && session.client_id.is_empty()) {
        return Err(
            Code::InvalidClientId.because(format!("a client ID has 1 to {MAX_CLIENT_ID_BYTES} bytes"))
        );
    }
    Ok(())
}

/// Converts the credentials to the form of HTTP's header `Authorization`. The result is empty if there are none.
fn authorization_of(user: Option<String>, password: Option<Bytes>) -> String {
    if let Some(user) = user
        && !user.is_empty()
    {
        let password = password.unwrap_or_default();
        let credentials = [user.as_bytes(), b":", &password[..]].concat();
        return format!("Basic {}", encode_base64(&credentials));
    }

    // A password without a user name is a token.
    match password {
        Some(token) => format!("Bearer {}", String::from_utf8_lossy(&token)),
        None => String::new(),
    }
}

/// How long a client may be silent: one and a half times its keep alive, unless that is 0.
fn max_silence(keep_alive_seconds: u16) -> Option<Duration> {
    (keep_alive_seconds > 0).then(|| Duration::from_millis(1500 * u64::from(keep_alive_seconds)))
}
