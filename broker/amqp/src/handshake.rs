//! Opens a connection, once the client has sent the protocol header.
//!
//! ```text
//!  server                  client
//!  connection.start    ->  start-ok    authenticates
//!  connection.tune     ->  tune-ok     sets the limits and the heartbeat interval
//!  connection.open-ok  <-  open        chooses the virtual host
//! ```

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use alluvium_formats::amqp::table::{Table, Value};
use alluvium_security::sasl::Mechanism;
use alluvium_service::{
    access::{
        audit,
        connections::UserConnectionSlot,
        listener::{Authenticator, LoginMemory},
    },
    caller::Caller,
    operations::amqp::{AmqpError, ReplyCode::*, Session},
};
use bytes::Bytes;
use tokio::sync::SetOnce;

use crate::{
    client::Client,
    fault::End,
    frame::{CONNECTION_CHANNEL, MAX_FRAME_BYTES, Payload},
    input::FrameReader,
    memory,
    method::Method,
    outbox::Outbox,
    reply::Reply,
};

const MAX_CHANNEL: u16 = 2047;
const MIN_FRAME_BYTES: usize = 4096;
const PROPOSED_HEARTBEAT_SECONDS: u16 = 60;
/// The version of RabbitMQ whose behaviour the broker follows. Clients choose features by it.
const RABBITMQ_VERSION: &str = "4.2.0";
const CAPABILITIES: [&str; 8] = [
    "authentication_failure_close",
    "basic.nack",
    "connection.blocked",
    "consumer_cancel_notify",
    "direct_reply_to",
    "exchange_exchange_bindings",
    "per_consumer_qos",
    "publisher_confirms",
];

pub(crate) async fn open(
    frames: &mut FrameReader,
    outbox: &Arc<Outbox>,
    mut caller: Caller,
    authenticator: Option<Arc<Authenticator>>,
) -> Result<Client, End> {
    // A listener without SASL accepts any credentials.
    let authenticator = authenticator.filter(|authenticator| authenticator.sasl.is_some());
    let mechanisms = offered_mechanisms(&caller, authenticator.is_some());
    outbox.send(CONNECTION_CHANNEL, &Reply::Start { properties: &server_properties(), mechanisms });

    let (Method::StartOk { properties, mechanism, response }, frame_bytes) = next_method(frames).await?
    else {
        return Err(expected("start-ok"));
    };
    let mut login_memory = LoginMemory::default();
    login_memory.add(&caller.broker, &caller.context, frame_bytes).map_err(|_| memory::exhausted())?;

    if !mechanisms.split(' ').any(|offered| offered == mechanism) {
        let reason = format!("the mechanism '{mechanism}' is not one of {mechanisms}");
        return Err(CommandInvalid.because(reason).into());
    }
    if let Some(authenticator) = authenticator {
        authenticate(&authenticator, &mut caller, &mechanism, response).await?;
    }
    let user_slot = UserConnectionSlot::take(&caller.broker, &caller.context.principal)
        .map_err(|reason| NotAllowed.because(reason))?;

    let max_channel = tune(frames, outbox, &caller).await?;

    let (Method::Open { vhost }, _) = next_method(frames).await? else { return Err(expected("open")) };
    let vhost = if vhost.is_empty() { "/".to_owned() } else { vhost };
    caller.context.connection.set_user(&caller.context.principal);
    let session = Session::open(caller, vhost).await?;
    describe_connection(&session.caller, &properties);
    outbox.send(CONNECTION_CHANNEL, &Reply::OpenOk);

    Ok(Client {
        session,
        outbox: Arc::clone(outbox),
        max_channel,
        accepts_cancel: has_capability(&properties, "consumer_cancel_notify"),
        // py-amqp is the client of Celery, which expects `basic.qos` to change its existing consumers.
        qos_changes_consumers: properties.text("product") == Some("py-amqp"),
        blocked_channels: has_capability(&properties, "connection.blocked").then(Mutex::default),
        has_ended: SetOnce::new(),
        _user_slot: user_slot,
    })
}

fn offered_mechanisms(caller: &Caller, requires_password: bool) -> &'static str {
    if requires_password {
        "PLAIN AMQPLAIN"
    } else if caller.context.principal.is_anonymous() {
        "PLAIN AMQPLAIN ANONYMOUS"
    } else {
        // The client's TLS certificate has authenticated it.
        "PLAIN AMQPLAIN EXTERNAL"
    }
}

fn server_properties() -> Table {
    Table::from([
        ("product", "Alluvium".into()),
        ("version", RABBITMQ_VERSION.into()),
        ("information", concat!("Alluvium ", env!("CARGO_PKG_VERSION")).into()),
        ("capabilities", Value::Table(CAPABILITIES.map(|name| (name, Value::Bool(true))).into())),
    ])
}

async fn authenticate(
    authenticator: &Arc<Authenticator>,
    caller: &mut Caller,
    mechanism: &str,
    response: Bytes,
) -> Result<(), AmqpError> {
    let message = if mechanism == "AMQPLAIN" { amqplain_as_plain(&response).into() } else { response.into() };

    authenticator.authenticate(caller, Mechanism::Plain, message).await.map_err(|_| {
        AccessRefused.because(format!("Login was refused using authentication mechanism {mechanism}"))
    })?;
    audit::authenticated(&caller.broker, &caller.context, Mechanism::Plain.name());
    Ok(())
}

/// Converts the response of AMQPLAIN, which is a table without its length, to a message of SASL PLAIN.
fn amqplain_as_plain(response: &[u8]) -> String {
    let length = (response.len() as u32).to_be_bytes();
    let mut encoded = Bytes::from([&length[..], response].concat());
    let table = Table::decode(&mut encoded).unwrap_or_default();

    let user = table.text("LOGIN").unwrap_or_default();
    let password = table.text("PASSWORD").unwrap_or_default();
    format!("\0{user}\0{password}")
}

/// Negotiates the limits and the heartbeat interval, and applies them. Returns the highest channel number.
async fn tune(frames: &mut FrameReader, outbox: &Outbox, caller: &Caller) -> Result<u16, End> {
    outbox.send(
        CONNECTION_CHANNEL,
        &Reply::Tune {
            max_channel: MAX_CHANNEL,
            max_frame_bytes: MAX_FRAME_BYTES as u32,
            heartbeat_seconds: PROPOSED_HEARTBEAT_SECONDS,
        },
    );
    let (Method::TuneOk { max_channel, max_frame_bytes, heartbeat_seconds }, _) = next_method(frames).await?
    else {
        return Err(expected("tune-ok"));
    };

    // 0 means that the client has no limit of its own.
    let max_channel = if max_channel == 0 { MAX_CHANNEL } else { max_channel };
    let max_frame_bytes = if max_frame_bytes == 0 { MAX_FRAME_BYTES } else { max_frame_bytes as usize };
    if !(MIN_FRAME_BYTES..=MAX_FRAME_BYTES).contains(&max_frame_bytes) || max_channel > MAX_CHANNEL {
        let reason = format!(
            "frame_max must be {MIN_FRAME_BYTES} to {MAX_FRAME_BYTES}, and channel_max at most {MAX_CHANNEL}"
        );
        return Err(NotAllowed.because(reason).into());
    }

    // 0 turns heartbeats off.
    let heartbeat = Duration::from_secs(heartbeat_seconds.into());
    let max_silence = if heartbeat.is_zero() { Duration::MAX } else { heartbeat * 2 };
    let send_interval = if heartbeat.is_zero() { Duration::MAX } else { heartbeat / 2 };

    frames.tune(caller.budget(), max_frame_bytes, max_silence);
    outbox.tune(caller.budget(), max_frame_bytes, send_interval);
    Ok(max_channel)
}

/// Records what the client says about itself, for the list of connected clients.
fn describe_connection(caller: &Caller, client_properties: &Table) {
    let name = client_properties.text("connection_name").unwrap_or_default();
    let product = client_properties.text("product").unwrap_or_default();
    let version = client_properties.text("version").unwrap_or_default();
    caller.context.connection.describe("amqp", name, format!("{product} {version}").trim());
}

fn has_capability(client_properties: &Table, name: &str) -> bool {
    let Some(Value::Table(capabilities)) = client_properties.get("capabilities") else { return false };
    capabilities.get(name) == Some(Value::Bool(true))
}

/// Reads the next method of the handshake. Returns it with the size of its frame's payload.
async fn next_method(frames: &mut FrameReader) -> Result<(Method, usize), End> {
    loop {
        let frame = frames.next().await?;
        match frame.payload {
            Payload::Heartbeat => {}
            Payload::Method(_, Method::Close) => return Err(End::Closed),
            Payload::Method(_, method) if frame.channel == CONNECTION_CHANNEL => {
                return Ok((method, frame.payload_bytes));
            }
            _ => return Err(UnexpectedFrame.because("the connection is not open yet").into()),
        }
    }
}

fn expected(method: &str) -> End {
    CommandInvalid.because(format!("expected connection.{method}")).into()
}
