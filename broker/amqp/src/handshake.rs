//! Opens a connection: the protocol header, authentication, tuning and the virtual host.

use std::{sync::Arc, time::Duration};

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
    blocking::BlockedChannels,
    content::exhausted,
    frame::{End, Fault, MAX_FRAME_BYTES, Payload},
    input::Frames,
    method::Method,
    outbox::Outbox,
    reply::Reply,
};

const MAX_CHANNEL: u16 = 2047;
const MIN_FRAME_BYTES: usize = 4096;
const HEARTBEAT_SECONDS: u16 = 60;
/// The version of RabbitMQ whose behaviour is followed. Clients choose features by it.
const VERSION: &str = "4.2.0";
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

/// An open connection, as its channels see it.
pub(crate) struct Client {
    pub(crate) session: Session,
    pub(crate) outbox: Arc<Outbox>,
    pub(crate) max_channel: u16,
    /// Whether the client understands a `basic.cancel` from the server.
    pub(crate) accepts_cancel: bool,
    /// Whether `basic.qos` also changes running consumers. Celery relies on that, unless the server is called RabbitMQ.
    pub(crate) changes_prefetch: bool,
    pub(crate) blocked: BlockedChannels,
    /// Set once the connection is no longer read.
    pub(crate) has_ended: SetOnce<()>,
    _slot: Option<UserConnectionSlot>,
}

/// Also returns the size of its frame.
async fn next_method(frames: &mut Frames) -> Result<(Method, usize), End> {
    loop {
        let frame = frames.next().await?;
        match frame.payload {
            Payload::Heartbeat => {}
            Payload::Method(_, Method::Close) => return Err(End::Closed),
            Payload::Method(_, method) if frame.channel == 0 => return Ok((method, frame.bytes)),
            _ => return Err(UnexpectedFrame.because("the connection is not open yet").into()),
        }
    }
}

fn expected(method: &str) -> End {
    CommandInvalid.because(format!("expected connection.{method}")).into()
}

pub(crate) async fn open(
    frames: &mut Frames,
    outbox: &Arc<Outbox>,
    mut caller: Caller,
    authenticator: Option<Arc<Authenticator>>,
) -> Result<Client, End> {
    let authenticator = authenticator.filter(|it| it.sasl.is_some());
    let mechanisms = match (&authenticator, caller.context.principal.is_anonymous()) {
        (Some(_), _) => "PLAIN AMQPLAIN",
        (None, true) => "PLAIN AMQPLAIN ANONYMOUS",
        (None, false) => "PLAIN AMQPLAIN EXTERNAL",
    };
    let properties = Table::from([
        ("product", "Alluvium".into()),
        ("version", VERSION.into()),
        ("information", concat!("Alluvium ", env!("CARGO_PKG_VERSION")).into()),
        ("capabilities", Value::Table(CAPABILITIES.map(|name| (name, Value::Bool(true))).into())),
    ]);
    outbox.send(0, &Reply::Start { properties: &properties, mechanisms });
    let (Method::StartOk { properties, mechanism, response }, bytes) = next_method(frames).await? else {
        return Err(expected("start-ok"));
    };
    let mut memory = LoginMemory::default();
    memory.add(&caller.broker, &caller.context, bytes).map_err(|_| exhausted())?;
    if !mechanisms.split(' ').any(|it| it == mechanism) {
        return Err(CommandInvalid
            .because(format!("the mechanism '{mechanism}' is not one of {mechanisms}"))
            .into());
    }
    if let Some(authenticator) = authenticator {
        authenticate(&authenticator, &mut caller, &mechanism, response).await?;
    }
    let slot = UserConnectionSlot::take(&caller.broker, &caller.context.principal)
        .map_err(|it| NotAllowed.because(it))?;
    let max_channel = tune(frames, outbox, &caller).await?;
    let Method::Open { vhost } = next_method(frames).await?.0 else { return Err(expected("open")) };
    let connection = caller.context.connection.clone();
    connection.set_user(&caller.context.principal);
    let session = Session::open(caller, if vhost.is_empty() { "/".to_owned() } else { vhost }).await?;
    let [name, product, version] =
        ["connection_name", "product", "version"].map(|it| properties.text(it).unwrap_or_default());
    connection.describe("amqp", name, format!("{product} {version}").trim());
    outbox.send(0, &Reply::OpenOk);
    let supports = |name| matches!(properties.get("capabilities"), Some(Value::Table(it)) if it.get(name) == Some(Value::Bool(true)));
    let changes_prefetch = properties.text("product") == Some("py-amqp");
    Ok(Client {
        session,
        outbox: Arc::clone(outbox),
        max_channel,
        accepts_cancel: supports("consumer_cancel_notify"),
        blocked: supports("connection.blocked").then(Default::default),
        changes_prefetch,
        has_ended: SetOnce::new(),
        _slot: slot,
    })
}

async fn authenticate(
    authenticator: &Arc<Authenticator>,
    caller: &mut Caller,
    mechanism: &str,
    response: Bytes,
) -> Result<(), AmqpError> {
    let message = match mechanism {
        "AMQPLAIN" => {
            // The response is a table without its length.
            let sized = [&(response.len() as u32).to_be_bytes(), &response[..]].concat();
            let table = Table::decode(&mut sized.into()).unwrap_or_default();
            let [user, password] = ["LOGIN", "PASSWORD"].map(|name| table.text(name).unwrap_or_default());
            format!("\0{user}\0{password}").into()
        }
        _ => response.into(),
    };
    let refused =
        |_| AccessRefused.because(format!("Login was refused using authentication mechanism {mechanism}"));
    authenticator.authenticate(caller, Mechanism::Plain, message).await.map_err(refused)?;
    audit::authenticated(&caller.broker, &caller.context, Mechanism::Plain.name());
    Ok(())
}

/// Returns the highest channel number.
async fn tune(frames: &mut Frames, outbox: &Outbox, caller: &Caller) -> Result<u16, End> {
    let max_frame_bytes = MAX_FRAME_BYTES as u32;
    outbox.send(
        0,
        &Reply::Tune { max_channel: MAX_CHANNEL, max_frame_bytes, heartbeat_seconds: HEARTBEAT_SECONDS },
    );
    let Method::TuneOk { max_channel, max_frame_bytes, heartbeat_seconds } = next_method(frames).await?.0
    else {
        return Err(expected("tune-ok"));
    };
    // 0 means that the client has no limit of its own.
    let max_frame_bytes = if max_frame_bytes == 0 { MAX_FRAME_BYTES } else { max_frame_bytes as usize };
    if !(MIN_FRAME_BYTES..=MAX_FRAME_BYTES).contains(&max_frame_bytes) || max_channel > MAX_CHANNEL {
        let reason = format!(
            "frame_max must be {MIN_FRAME_BYTES} to {MAX_FRAME_BYTES}, and channel_max at most {MAX_CHANNEL}"
        );
        return Err(Fault::from(NotAllowed.because(reason)).into());
    }
    let heartbeat = (heartbeat_seconds > 0).then(|| Duration::from_secs(heartbeat_seconds.into()));
    (frames.max_bytes, frames.timeout) = (max_frame_bytes, heartbeat.map_or(Duration::MAX, |it| 2 * it));
    frames.budget = Some(caller.budget());
    outbox.tune(caller.budget(), max_frame_bytes, heartbeat.map_or(Duration::MAX, |it| it / 2));
    Ok(if max_channel == 0 { MAX_CHANNEL } else { max_channel })
}
