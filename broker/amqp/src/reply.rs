//! The methods that the server sends.

use alluvium_formats::amqp::{
    message::Message,
    table::Table,
    wire::{put_long_string, put_short_string},
};
use alluvium_service::operations::amqp::QueueState;
use bytes::BufMut;

use crate::{
    frame::Fault,
    method::{BASIC, CHANNEL, CONNECTION, EXCHANGE, MethodId, QUEUE},
};

const NO_ROUTE: u16 = 312;

#[derive(Debug)]
pub(crate) enum Reply<'a> {
    Start {
        properties: &'a Table,
        mechanisms: &'a str,
    },
    Tune {
        max_channel: u16,
        max_frame_bytes: u32,
        heartbeat_seconds: u16,
    },
    OpenOk,
    Blocked,
    Unblocked,
    /// Closes the connection on channel 0, and otherwise the channel.
    Close(&'a Fault),
    OpenChannelOk,
    /// The answer to this method, without fields.
    Ok(MethodId),
    FlowOk {
        is_active: bool,
    },
    DeclareQueueOk(QueueState),
    /// The answer to `queue.purge` or `queue.delete`, with a number of messages.
    Count(MethodId, u64),
    /// The answer to `basic.consume` or `basic.cancel`, with the consumer's tag.
    Tag(MethodId, String),
    Cancel {
        tag: &'a str,
    },
    Return(&'a Message),
    Deliver {
        consumer: &'a str,
        tag: u64,
        is_redelivered: bool,
        message: &'a Message,
    },
    GetOk {
        tag: u64,
        is_redelivered: bool,
        message: &'a Message,
        remaining: u64,
    },
    GetEmpty,
    /// A publisher confirm: `basic.ack` or `basic.nack`.
    Confirm {
        tag: u64,
        is_multiple: bool,
        is_stored: bool,
    },
}

fn put_count(out: &mut Vec<u8>, count: u64) {
    out.put_u32(count.try_into().unwrap_or(u32::MAX));
}

fn put_text(out: &mut Vec<u8>, text: &str) {
    put_short_string(out, &text.as_bytes()[..text.floor_char_boundary(255)]);
}

fn put_route(out: &mut Vec<u8>, message: &Message) {
    put_text(out, &message.exchange);
    put_text(out, &message.routing_key);
}

impl Reply<'_> {
    /// The message whose header and body follow the method.
    pub(crate) fn content(&self) -> Option<&Message> {
        match self {
            Self::Return(message) | Self::Deliver { message, .. } | Self::GetOk { message, .. } => {
                Some(message)
            }
            _ => None,
        }
    }

    fn id(&self, channel: u16) -> MethodId {
        match self {
            Self::Start { .. } => (CONNECTION, 10),
            Self::Tune { .. } => (CONNECTION, 30),
            Self::OpenOk => (CONNECTION, 41),
            Self::Blocked => (CONNECTION, 60),
            Self::Unblocked => (CONNECTION, 61),
            Self::Close(_) if channel == 0 => (CONNECTION, 50),
            Self::Close(_) => (CHANNEL, 40),
            Self::OpenChannelOk => (CHANNEL, 11),
            // `exchange.unbind-ok` is the only answer whose number does not follow its request's.
            Self::Ok((EXCHANGE, 40)) => (EXCHANGE, 51),
            Self::Ok((class, method)) | Self::Count((class, method), _) | Self::Tag((class, method), _) => {
                (*class, method + 1)
            }
            Self::FlowOk { .. } => (CHANNEL, 21),
            Self::DeclareQueueOk(_) => (QUEUE, 11),
            Self::Cancel { .. } => (BASIC, 30),
            Self::Return(_) => (BASIC, 50),
            Self::Deliver { .. } => (BASIC, 60),
            Self::GetOk { .. } => (BASIC, 71),
            Self::GetEmpty => (BASIC, 72),
            Self::Confirm { is_stored, .. } => (BASIC, if *is_stored { 80 } else { 120 }),
        }
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>, channel: u16) {
        let put_id = |out: &mut Vec<u8>, (class, method): MethodId| {
            out.put_u16(class);
            out.put_u16(method);
        };
        put_id(out, self.id(channel));
        match self {
            Self::Start { properties, mechanisms } => {
                out.put_slice(&[0, 9]);
                properties.encode(out);
                put_long_string(out, mechanisms.as_bytes());
                put_long_string(out, b"en_US");
            }
            Self::Tune { max_channel, max_frame_bytes, heartbeat_seconds } => {
                out.put_u16(*max_channel);
                out.put_u32(*max_frame_bytes);
                out.put_u16(*heartbeat_seconds);
            }
            Self::OpenOk | Self::GetEmpty => put_text(out, ""),
            Self::Close(Fault { error, method }) => {
                out.put_u16(error.code as u16);
                put_text(out, &format!("{} - {}", error.code.name(), error.reason));
                put_id(out, *method);
            }
            Self::OpenChannelOk => put_long_string(out, b""),
            Self::Blocked => put_text(out, "low on disk"),
            Self::Ok(_) | Self::Unblocked => {}
            Self::FlowOk { is_active } => out.put_u8((*is_active).into()),
            Self::DeclareQueueOk(QueueState { name, messages, consumers }) => {
                put_text(out, name);
                put_count(out, *messages);
                put_count(out, *consumers as u64);
            }
            Self::Count(_, messages) => put_count(out, *messages),
            Self::Tag(_, tag) => put_text(out, tag),
            Self::Cancel { tag } => {
                put_text(out, tag);
                out.put_u8(true.into());
            }
            Self::Return(message) => {
                out.put_u16(NO_ROUTE);
                put_text(out, "NO_ROUTE");
                put_route(out, message);
            }
            Self::Deliver { consumer, tag, is_redelivered, message } => {
                put_text(out, consumer);
                out.put_u64(*tag);
                out.put_u8((*is_redelivered).into());
                put_route(out, message);
            }
            Self::GetOk { tag, is_redelivered, message, remaining } => {
                out.put_u64(*tag);
                out.put_u8((*is_redelivered).into());
                put_route(out, message);
                put_count(out, *remaining);
            }
            Self::Confirm { tag, is_multiple, .. } => {
                out.put_u64(*tag);
                out.put_u8((*is_multiple).into());
            }
        }
    }
}
