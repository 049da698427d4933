//! Decodes the methods that clients send.

use alluvium_formats::amqp::{
    table::Table,
    wire::{Malformed, long_string, short_string, text},
};
use alluvium_service::operations::amqp::{Disposition, Exchange, QueueFlags, ReplyCode};
use bytes::{Buf, Bytes};

use crate::{
    fault::Fault,
    ids::{self, MethodId},
};

#[derive(Debug)]
pub(crate) enum Method {
    StartOk {
        properties: Table,
        mechanism: String,
        response: Bytes,
    },
    TuneOk {
        max_channel: u16,
        max_frame_bytes: u32,
        heartbeat_seconds: u16,
    },
    Open {
        vhost: String,
    },
    Close,
    CloseOk,
    UpdateSecret,
    OpenChannel,
    CloseChannel,
    CloseChannelOk,
    Publish {
        exchange: String,
        routing_key: String,
        is_mandatory: bool,
        is_immediate: bool,
    },
    /// `basic.ack`, `basic.nack` or `basic.reject`. With `is_multiple`, tag 0 stands for all deliveries.
    Settle {
        tag: u64,
        is_multiple: bool,
        disposition: Disposition,
    },
    Request {
        request: Box<Request>,
        /// Suppresses the answer.
        no_wait: bool,
    },
}

/// A method of an open channel that has an answer.
#[derive(Debug)]
pub(crate) enum Request {
    Flow {
        is_active: bool,
    },
    DeclareExchange {
        name: String,
        /// `None` for a passive declaration.
        exchange: Option<Exchange>,
    },
    DeleteExchange {
        name: String,
        if_unused: bool,
    },
    Bind(BindRequest),
    DeclareQueue {
        name: String,
        /// `None` for a passive declaration.
        flags: Option<QueueFlags>,
        arguments: Table,
    },
    PurgeQueue {
        name: String,
    },
    DeleteQueue {
        name: String,
        if_unused: bool,
        if_empty: bool,
    },
    Qos {
        prefetch_bytes: u32,
        prefetch: u16,
        is_global: bool,
    },
    Consume {
        queue: String,
        tag: String,
        no_ack: bool,
        is_exclusive: bool,
    },
    Cancel {
        tag: String,
    },
    Get {
        queue: String,
        no_ack: bool,
    },
    Recover {
        requeues: bool,
    },
    SelectConfirms,
    SelectTx,
    Commit,
    Rollback,
}

/// Binds an exchange or a queue to the exchange `source`, or unbinds it.
#[derive(Debug)]
pub(crate) struct BindRequest {
    pub(crate) destination: String,
    pub(crate) source: String,
    pub(crate) routing_key: String,
    pub(crate) arguments: Table,
    /// Whether `destination` names a queue, and not an exchange.
    pub(crate) is_queue: bool,
    /// True for a bind, and false for an unbind.
    pub(crate) should_exist: bool,
}

impl Method {
    /// Decodes the payload of a method frame.
    pub(crate) fn decode(mut input: Bytes) -> Result<(MethodId, Self), Fault> {
        let id =
            MethodId { class: input.try_get_u16().unwrap_or(0), method: input.try_get_u16().unwrap_or(0) };

        let error = match decode_fields(id, &mut input) {
            Ok(Some(method)) => return Ok((id, method)),
            Ok(None) => {
                let reason = format!("class {} has no method {} here", id.class, id.method);
                ReplyCode::NotImplemented.because(reason)
            }
            Err(Malformed(reason)) => ReplyCode::SyntaxError.because(reason),
        };
        Err(Fault { error, method: id })
    }
}

/// Decodes the fields of the method `id`. Returns `None` if the broker does not implement that method.
fn decode_fields(id: MethodId, input: &mut Bytes) -> Result<Option<Method>, Malformed> {
    let method = match id {
        ids::CONNECTION_START_OK => Method::StartOk {
            properties: Table::decode(input)?,
            mechanism: text(input)?,
            response: long_string(input)?,
        },
        ids::CONNECTION_TUNE_OK => Method::TuneOk {
            max_channel: input.try_get_u16()?,
            max_frame_bytes: input.try_get_u32()?,
            heartbeat_seconds: input.try_get_u16()?,
        },
        ids::CONNECTION_OPEN => Method::Open { vhost: text(input)? },
        ids::CONNECTION_CLOSE => Method::Close,
        ids::CONNECTION_CLOSE_OK => Method::CloseOk,
        ids::CONNECTION_UPDATE_SECRET => Method::UpdateSecret,
        ids::CHANNEL_OPEN => {
            let _reserved = short_string(input)?;
            Method::OpenChannel
        }
        ids::CHANNEL_CLOSE => Method::CloseChannel,
        ids::CHANNEL_CLOSE_OK => Method::CloseChannelOk,
        ids::BASIC_PUBLISH => {
            let exchange = name_after_reserved(input)?;
            let routing_key = text(input)?;
            let [is_mandatory, is_immediate] = bits(input)?;
            Method::Publish { exchange, routing_key, is_mandatory, is_immediate }
        }
        ids::BASIC_ACK => {
            let tag = input.try_get_u64()?;
            let is_multiple = bit(input)?;
            Method::Settle { tag, is_multiple, disposition: Disposition::Accept }
        }
        ids::BASIC_REJECT => {
            let tag = input.try_get_u64()?;
            let requeues = bit(input)?;
            Method::Settle { tag, is_multiple: false, disposition: rejection(requeues) }
        }
        ids::BASIC_NACK => {
            let tag = input.try_get_u64()?;
            let [is_multiple, requeues] = bits(input)?;
            Method::Settle { tag, is_multiple, disposition: rejection(requeues) }
        }
        _ => return decode_request(id, input),
    };
    Ok(Some(method))
}

/// Like `decode_fields`, for the methods that become a `Method::Request`.
fn decode_request(id: MethodId, input: &mut Bytes) -> Result<Option<Method>, Malformed> {
    let method = match id {
        ids::CHANNEL_FLOW => {
            let is_active = bit(input)?;
            always_answered(Request::Flow { is_active })
        }
        ids::EXCHANGE_DECLARE => decode_exchange_declare(input)?,
        ids::EXCHANGE_DELETE => {
            let name = name_after_reserved(input)?;
            let [if_unused, no_wait] = bits(input)?;
            answered_unless(no_wait, Request::DeleteExchange { name, if_unused })
        }
        ids::EXCHANGE_BIND | ids::EXCHANGE_UNBIND | ids::QUEUE_BIND | ids::QUEUE_UNBIND => {
            decode_bind(id, input)?
        }
        ids::QUEUE_DECLARE => decode_queue_declare(input)?,
        ids::QUEUE_PURGE => {
            let name = name_after_reserved(input)?;
            let no_wait = bit(input)?;
            answered_unless(no_wait, Request::PurgeQueue { name })
        }
        ids::QUEUE_DELETE => {
            let name = name_after_reserved(input)?;
            let [if_unused, if_empty, no_wait] = bits(input)?;
            answered_unless(no_wait, Request::DeleteQueue { name, if_unused, if_empty })
        }
        ids::BASIC_QOS => {
            let prefetch_bytes = input.try_get_u32()?;
            let prefetch = input.try_get_u16()?;
            let is_global = bit(input)?;
            always_answered(Request::Qos { prefetch_bytes, prefetch, is_global })
        }
        ids::BASIC_CONSUME => {
            let queue = name_after_reserved(input)?;
            let tag = text(input)?;
            let [_no_local, no_ack, is_exclusive, no_wait] = bits(input)?;
            answered_unless(no_wait, Request::Consume { queue, tag, no_ack, is_exclusive })
        }
        ids::BASIC_CANCEL => {
            let tag = text(input)?;
            let no_wait = bit(input)?;
            answered_unless(no_wait, Request::Cancel { tag })
        }
        ids::BASIC_GET => {
            let queue = name_after_reserved(input)?;
            let no_ack = bit(input)?;
            always_answered(Request::Get { queue, no_ack })
        }
        ids::BASIC_RECOVER | ids::BASIC_RECOVER_ASYNC => {
            let requeues = bit(input)?;
            answered_unless(id == ids::BASIC_RECOVER_ASYNC, Request::Recover { requeues })
        }
        ids::CONFIRM_SELECT => {
            let no_wait = bit(input)?;
            answered_unless(no_wait, Request::SelectConfirms)
        }
        ids::TX_SELECT => always_answered(Request::SelectTx),
        ids::TX_COMMIT => always_answered(Request::Commit),
        ids::TX_ROLLBACK => always_answered(Request::Rollback),
        _ => return Ok(None),
    };
    Ok(Some(method))
}

fn decode_exchange_declare(input: &mut Bytes) -> Result<Method, Malformed> {
    let name = name_after_reserved(input)?;
    let kind = text(input)?;
    let [is_passive, is_durable, is_auto_delete, is_internal, no_wait] = bits(input)?;
    let arguments = Table::decode(input)?;

    let exchange = Exchange { kind, is_durable, is_auto_delete, is_internal, arguments };
    let exchange = if is_passive { None } else { Some(exchange) };
    Ok(answered_unless(no_wait, Request::DeclareExchange { name, exchange }))
}

fn decode_queue_declare(input: &mut Bytes) -> Result<Method, Malformed> {
    let name = name_after_reserved(input)?;
    let [is_passive, is_durable, is_exclusive, is_auto_delete, no_wait] = bits(input)?;
    let arguments = Table::decode(input)?;

    let flags = if is_passive { None } else { Some(QueueFlags { is_durable, is_exclusive, is_auto_delete }) };
    Ok(answered_unless(no_wait, Request::DeclareQueue { name, flags, arguments }))
}

fn decode_bind(id: MethodId, input: &mut Bytes) -> Result<Method, Malformed> {
    let destination = name_after_reserved(input)?;
    let source = text(input)?;
    let routing_key = text(input)?;
    // `queue.unbind` lacks this field.
    let no_wait = if id == ids::QUEUE_UNBIND { false } else { bit(input)? };
    let arguments = Table::decode(input)?;

    let is_queue = id.class == ids::QUEUE;
    let should_exist = matches!(id, ids::EXCHANGE_BIND | ids::QUEUE_BIND);
    let bind = BindRequest { destination, source, routing_key, arguments, is_queue, should_exist };
    Ok(answered_unless(no_wait, Request::Bind(bind)))
}

fn always_answered(request: Request) -> Method {
    answered_unless(false, request)
}

fn answered_unless(no_wait: bool, request: Request) -> Method {
    Method::Request { request: Box::new(request), no_wait }
}

fn rejection(requeues: bool) -> Disposition {
    if requeues { Disposition::Release } else { Disposition::Reject }
}

fn bit(input: &mut Bytes) -> Result<bool, Malformed> {
    let [bit] = bits::<1>(input)?;
    Ok(bit)
}

/// Reads `N` consecutive bit fields. They share a byte, and the first is its lowest bit.
fn bits<const N: usize>(input: &mut Bytes) -> Result<[bool; N], Malformed> {
    let byte = input.try_get_u8()?;
    Ok(std::array::from_fn(|index| (byte >> index) & 1 == 1))
}

/// Reads a method's first name, after the reserved field that precedes it in most methods.
fn name_after_reserved(input: &mut Bytes) -> Result<String, Malformed> {
    let _reserved = input.try_get_u16()?;
    text(input)
}
