//! The methods that clients send.

use alluvium_formats::amqp::{
    table::Table,
    wire::{Malformed, long_string, short_string, text},
};
use alluvium_service::operations::amqp::{Disposition, Exchange, QueueFlags, ReplyCode};
use bytes::{Buf, Bytes};

use crate::frame::Fault;

/// A class and a method.
pub(crate) type MethodId = (u16, u16);

pub(crate) const CONNECTION: u16 = 10;
pub(crate) const CHANNEL: u16 = 20;
pub(crate) const EXCHANGE: u16 = 40;
pub(crate) const QUEUE: u16 = 50;
pub(crate) const BASIC: u16 = 60;
pub(crate) const CONFIRM: u16 = 85;
pub(crate) const TX: u16 = 90;
pub(crate) const PUBLISH: MethodId = (BASIC, 40);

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
    /// `basic.ack`, `basic.nack` or `basic.reject`. With `is_multiple`, tag 0 stands for all.
    Settle {
        tag: u64,
        is_multiple: bool,
        disposition: Disposition,
    },
    /// A method with an answer, which `no_wait` suppresses.
    Request {
        request: Box<Request>,
        no_wait: bool,
    },
}

#[derive(Debug)]
pub(crate) enum Request {
    Flow {
        is_active: bool,
    },
    /// `None` for a passive declaration.
    DeclareExchange {
        name: String,
        exchange: Option<Exchange>,
    },
    DeleteExchange {
        name: String,
        if_unused: bool,
    },
    /// Binds or unbinds an exchange or a queue.
    Bind {
        destination: String,
        source: String,
        routing_key: String,
        arguments: Table,
        is_queue: bool,
        exists: bool,
    },
    /// `None` for a passive declaration.
    DeclareQueue {
        name: String,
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

/// Consecutive bit fields share a byte, from its lowest bit on.
fn bits<const N: usize>(input: &mut Bytes) -> Result<[bool; N], Malformed> {
    let byte = input.try_get_u8()?;
    Ok(std::array::from_fn(|at| byte >> at & 1 == 1))
}

/// Skips the reserved field that comes before the first name in most methods.
fn first_name(input: &mut Bytes) -> Result<String, Malformed> {
    input.try_get_u16()?;
    text(input)
}

impl Method {
    pub(crate) fn decode(mut input: Bytes) -> Result<(MethodId, Self), Fault> {
        let id = (input.try_get_u16().unwrap_or(0), input.try_get_u16().unwrap_or(0));
        let error = match Self::decode_fields(id, &mut input) {
            Ok(Some(method)) => return Ok((id, method)),
            Ok(None) => {
                ReplyCode::NotImplemented.because(format!("class {} has no method {} here", id.0, id.1))
            }
            Err(Malformed(reason)) => ReplyCode::SyntaxError.because(reason),
        };
        Err(Fault { error, method: id })
    }

    fn decode_fields(id: MethodId, input: &mut Bytes) -> Result<Option<Self>, Malformed> {
        let requeued = |requeues| if requeues { Disposition::Release } else { Disposition::Reject };
        Ok(Some(match id {
            (CONNECTION, 11) => Self::StartOk {
                properties: Table::decode(input)?,
                mechanism: text(input)?,
                response: long_string(input)?,
            },
            (CONNECTION, 31) => Self::TuneOk {
                max_channel: input.try_get_u16()?,
                max_frame_bytes: input.try_get_u32()?,
                heartbeat_seconds: input.try_get_u16()?,
            },
            (CONNECTION, 40) => Self::Open { vhost: text(input)? },
            (CONNECTION, 50) => Self::Close,
            (CONNECTION, 51) => Self::CloseOk,
            (CONNECTION, 70) => Self::UpdateSecret,
            (CHANNEL, 10) => short_string(input).map(|_| Self::OpenChannel)?,
            (CHANNEL, 40) => Self::CloseChannel,
            (CHANNEL, 41) => Self::CloseChannelOk,
            PUBLISH => {
                let (exchange, routing_key, [is_mandatory, is_immediate]) =
                    (first_name(input)?, text(input)?, bits(input)?);
                Self::Publish { exchange, routing_key, is_mandatory, is_immediate }
            }
            (BASIC, 80) => Self::Settle {
                tag: input.try_get_u64()?,
                is_multiple: bits::<1>(input)?[0],
                disposition: Disposition::Accept,
            },
            (BASIC, 90) => Self::Settle {
                tag: input.try_get_u64()?,
                is_multiple: false,
                disposition: requeued(bits::<1>(input)?[0]),
            },
            (BASIC, 120) => {
                let (tag, [is_multiple, requeues]) = (input.try_get_u64()?, bits(input)?);
                Self::Settle { tag, is_multiple, disposition: requeued(requeues) }
            }
            _ => match Request::decode(id, input)? {
                Some((request, no_wait)) => Self::Request { request: Box::new(request), no_wait },
                None => return Ok(None),
            },
        }))
    }
}

impl Request {
    fn decode(id: MethodId, input: &mut Bytes) -> Result<Option<(Self, bool)>, Malformed> {
        Ok(Some(match id {
            (CHANNEL, 20) => (Self::Flow { is_active: bits::<1>(input)?[0] }, false),
            (EXCHANGE, 10) => {
                let (name, kind) = (first_name(input)?, text(input)?);
                let [is_passive, is_durable, is_auto_delete, is_internal, no_wait] = bits(input)?;
                let exchange = Exchange {
                    kind,
                    is_durable,
                    is_auto_delete,
                    is_internal,
                    arguments: Table::decode(input)?,
                };
                (Self::DeclareExchange { name, exchange: (!is_passive).then_some(exchange) }, no_wait)
            }
            (EXCHANGE, 20) => {
                let (name, [if_unused, no_wait]) = (first_name(input)?, bits(input)?);
                (Self::DeleteExchange { name, if_unused }, no_wait)
            }
            (EXCHANGE, 30 | 40) | (QUEUE, 20 | 50) => {
                let (destination, source, routing_key) = (first_name(input)?, text(input)?, text(input)?);
                let no_wait = id != (QUEUE, 50) && bits::<1>(input)?[0];
                let (arguments, is_queue, exists) = (Table::decode(input)?, id.0 == QUEUE, id.1 < 40);
                (Self::Bind { destination, source, routing_key, arguments, is_queue, exists }, no_wait)
            }
            (QUEUE, 10) => {
                let name = first_name(input)?;
                let [is_passive, is_durable, is_exclusive, is_auto_delete, no_wait] = bits(input)?;
                let flags = (!is_passive).then_some(QueueFlags { is_durable, is_exclusive, is_auto_delete });
                (Self::DeclareQueue { name, flags, arguments: Table::decode(input)? }, no_wait)
            }
            (QUEUE, 30) => (Self::PurgeQueue { name: first_name(input)? }, bits::<1>(input)?[0]),
            (QUEUE, 40) => {
                let (name, [if_unused, if_empty, no_wait]) = (first_name(input)?, bits(input)?);
                (Self::DeleteQueue { name, if_unused, if_empty }, no_wait)
            }
            (BASIC, 10) => {
                let (prefetch_bytes, prefetch, [is_global]) =
                    (input.try_get_u32()?, input.try_get_u16()?, bits(input)?);
                (Self::Qos { prefetch_bytes, prefetch, is_global }, false)
            }
            (BASIC, 20) => {
                let (queue, tag, [_no_local, no_ack, is_exclusive, no_wait]) =
                    (first_name(input)?, text(input)?, bits(input)?);
                (Self::Consume { queue, tag, no_ack, is_exclusive }, no_wait)
            }
            (BASIC, 30) => (Self::Cancel { tag: text(input)? }, bits::<1>(input)?[0]),
            (BASIC, 70) => (Self::Get { queue: first_name(input)?, no_ack: bits::<1>(input)?[0] }, false),
            // The first is `basic.recover-async`.
            (BASIC, 100 | 110) => (Self::Recover { requeues: bits::<1>(input)?[0] }, id.1 == 100),
            (CONFIRM, 10) => (Self::SelectConfirms, bits::<1>(input)?[0]),
            (TX, 10) => (Self::SelectTx, false),
            (TX, 20) => (Self::Commit, false),
            (TX, 30) => (Self::Rollback, false),
            _ => return Ok(None),
        }))
    }
}
