//! Encodes the methods that the server sends.

use alluvium_formats::amqp::{
    message::Message,
    table::Table,
    wire::{put_long_string, put_short_string},
};
use alluvium_service::operations::amqp::QueueState;
use bytes::BufMut;

use crate::{
    fault::Fault,
    frame::CONNECTION_CHANNEL,
    ids::{self, MethodId},
};

/// The major and the minor version.
const PROTOCOL_VERSION: [u8; 2] = [0, 9];
/// The reply code of a returned message.
const NO_ROUTE: u16 = 312;
const MAX_SHORT_STRING_BYTES: usize = 255;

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
    /// Closes the channel that it is sent on, or the connection if that is `CONNECTION_CHANNEL`.
    Close(&'a Fault),
    OpenChannelOk,
    /// The answer to the given method, for answers that have no fields.
    Ok(MethodId),
    FlowOk {
        is_active: bool,
    },
    DeclareQueueOk(QueueState),
    /// The answer to `queue.purge` or `queue.delete`.
    MessageCount(MethodId, u64),
    /// The answer to `basic.consume` or `basic.cancel`.
    ConsumerTag(MethodId, String),
    Cancel {
        consumer_tag: &'a str,
    },
    Return(&'a Message),
    Deliver {
        consumer_tag: &'a str,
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

    /// Appends the payload of the method frame.
    pub(crate) fn encode(&self, out: &mut Vec<u8>, channel: u16) {
        put_id(out, self.id(channel));

        match self {
            Self::Start { properties, mechanisms } => {
                out.put_slice(&PROTOCOL_VERSION);
                properties.encode(out);
                put_long_string(out, mechanisms.as_bytes());
                put_long_string(out, b"en_US");
            }
            Self::Tune { max_channel, max_frame_bytes, heartbeat_seconds } => {
                out.put_u16(*max_channel);
                out.put_u32(*max_frame_bytes);
                out.put_u16(*heartbeat_seconds);
            }
            // These have only a reserved field.
            Self::OpenOk | Self::GetEmpty => put_text(out, ""),
            Self::OpenChannelOk => put_long_string(out, b""),
            Self::Close(Fault { error, method }) => {
                out.put_u16(error.code as u16);
                put_text(out, &format!("{} - {}", error.code.name(), error.reason));
                put_id(out, *method);
            }
            Self::Blocked => put_text(out, "low on disk"),
            Self::Ok(_) | Self::Unblocked => {}
            Self::FlowOk { is_active } => put_bit(out, *is_active),
            Self::DeclareQueueOk(QueueState { name, messages, consumers }) => {
                put_text(out, name);
                put_count(out, *messages);
                put_count(out, *consumers as u64);
            }
            Self::MessageCount(_, messages) => put_count(out, *messages),
            Self::ConsumerTag(_, consumer_tag) => put_text(out, consumer_tag),
            Self::Cancel { consumer_tag } => {
                let no_wait = true;
                put_text(out, consumer_tag);
                put_bit(out, no_wait);
            }
            Self::Return(message) => {
                out.put_u16(NO_ROUTE);
                put_text(out, "NO_ROUTE");
                put_route(out, message);
            }
            Self::Deliver { consumer_tag, tag, is_redelivered, message } => {
                put_text(out, consumer_tag);
                out.put_u64(*tag);
                put_bit(out, *is_redelivered);
                put_route(out, message);
            }
            Self::GetOk { tag, is_redelivered, message, remaining } => {
                out.put_u64(*tag);
                put_bit(out, *is_redelivered);
                put_route(out, message);
                put_count(out, *remaining);
            }
            Self::Confirm { tag, is_multiple, .. } => {
                out.put_u64(*tag);
                put_bit(out, *is_multiple);
            }
        }
    }

    fn id(&self, channel: u16) -> MethodId {
        match self {
            Self::Start { .. } => ids::CONNECTION_START,
            Self::Tune { .. } => ids::CONNECTION_TUNE,
            Self::OpenOk => ids::CONNECTION_OPEN_OK,
            Self::Blocked => ids::CONNECTION_BLOCKED,
            Self::Unblocked => ids::CONNECTION_UNBLOCKED,
            Self::Close(_) if channel == CONNECTION_CHANNEL => ids::CONNECTION_CLOSE,
            Self::Close(_) => ids::CHANNEL_CLOSE,
            Self::OpenChannelOk => ids::CHANNEL_OPEN_OK,
            Self::Ok(request) | Self::MessageCount(request, _) | Self::ConsumerTag(request, _) => {
                request.answer()
            }
            Self::FlowOk { .. } => ids::CHANNEL_FLOW_OK,
            Self::DeclareQueueOk(_) => ids::QUEUE_DECLARE_OK,
            Self::Cancel { .. } => ids::BASIC_CANCEL,
            Self::Return(_) => ids::BASIC_RETURN,
            Self::Deliver { .. } => ids::BASIC_DELIVER,
            Self::GetOk { .. } => ids::BASIC_GET_OK,
            Self::GetEmpty => ids::BASIC_GET_EMPTY,
            Self::Confirm { is_stored: true, .. } => ids::BASIC_ACK,
            Self::Confirm { is_stored: false, .. } => ids::BASIC_NACK,
        }
    }
}

fn put_id(out: &mut Vec<u8>, id: MethodId) {
    out.put_u16(id.class);
    out.put_u16(id.method);
}

fn put_bit(out: &mut Vec<u8>, bit: bool) {
    out.put_u8(bit.into());
}

fn put_count(out: &mut Vec<u8>, count: u64) {
    out.put_u32(count.try_into().unwrap_or(u32::MAX));
}

/// Appends a short string. A longer `text` is truncated.
fn put_text(out: &mut Vec<u8>, text: &str) {
    let end = text.floor_char_boundary(MAX_SHORT_STRING_BYTES);
    put_short_string(out, &text.as_bytes()[..end]);
}

fn put_route(out: &mut Vec<u8>, message: &Message) {
    put_text(out, &message.exchange);
    put_text(out, &message.routing_key);
}
