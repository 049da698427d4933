//! Assembles a published message from its method, header and body frames.

use std::time::Duration;

use alluvium_formats::{amqp::message::Message, records::HEADER_MEMORY};
use alluvium_service::{
    memory::{Budget, Share},
    operations::amqp::{AmqpError, ReplyCode::*},
};
use tokio::time::timeout;

use crate::frame::{Frame, Payload};

const MAX_BODY_BYTES: usize = 16 << 20;
/// The memory of a command besides its frames.
const COMMAND_BYTES: usize = 1024;
/// The frame itself, its table without `BCC`, the record's envelope, and the batch.
const FRAME_COPIES: usize = 4;
/// How long a connection waits for memory, or for the rest of a message whose memory it holds.
pub(crate) const MEMORY_TIMEOUT: Duration = Duration::from_secs(60);

/// Waits for the memory of a method or header frame, and of the record that it announces.
pub(crate) async fn reserve(
    budget: &Budget,
    frame_bytes: usize,
    record_bytes: usize,
) -> Result<Share, AmqpError> {
    let bytes = (COMMAND_BYTES + FRAME_COPIES * frame_bytes + record_bytes).min(budget.largest());
    match budget.try_take(bytes) {
        Some(memory) => Ok(memory),
        None => Box::pin(timeout(MEMORY_TIMEOUT, budget.take(bytes))).await.map_err(|_| reject(budget)),
    }
}

/// Counts and logs that a connection has waited too long for memory.
pub(crate) fn reject(budget: &Budget) -> AmqpError {
    budget.reject();
    exhausted()
}

pub(crate) fn exhausted() -> AmqpError {
    ResourceError.because("the broker's memory for clients is exhausted (queued.max.request.bytes)")
}

pub(crate) struct Publish {
    pub(crate) message: Message,
    pub(crate) is_mandatory: bool,
    /// The size of the header and the body.
    pub(crate) bytes: usize,
    pub(crate) memory: Share,
}

pub(crate) enum Content {
    /// The header comes next.
    Begun {
        exchange: String,
        routing_key: String,
        is_mandatory: bool,
    },
    Body {
        publish: Box<Publish>,
        body: Vec<u8>,
        missing: usize,
    },
    /// The body of a message that is too large is skipped.
    Skipped {
        missing: u64,
    },
}

pub(crate) enum Step {
    Open(Content),
    Complete(Box<Publish>),
    /// The message is rejected. The rest of it must be skipped.
    TooLarge(AmqpError, Content),
    Skipped,
}

impl Content {
    /// The part of the body that has its memory, and has not arrived yet.
    pub(crate) fn reserved_bytes(&self) -> usize {
        if let Self::Body { missing, .. } = self { *missing } else { 0 }
    }

    pub(crate) async fn add(self, frame: Frame, budget: &Budget) -> Result<Step, AmqpError> {
        let (mut publish, body, missing) = match (self, frame.payload) {
            (
                Self::Begun { exchange, routing_key, is_mandatory },
                Payload::Header { body_bytes, properties },
            ) => {
                let max = MAX_BODY_BYTES.min(budget.largest());
                let Some(missing) = usize::try_from(body_bytes).ok().filter(|it| *it <= max) else {
                    let reason =
                        format!("message size {body_bytes} is larger than configured max size {max}");
                    return Ok(Step::TooLarge(
                        PreconditionFailed.because(reason),
                        Self::Skipped { missing: body_bytes },
                    ));
                };
                let headers = HEADER_MEMORY * properties.text_header_count();
                let memory = reserve(budget, frame.bytes, missing + headers).await?;
                let message =
                    Message { exchange, routing_key, properties: *properties, ..Message::default() };
                let publish = Publish { message, is_mandatory, bytes: frame.bytes + missing, memory };
                (Box::new(publish), Vec::with_capacity(missing), missing)
            }
            (Self::Body { publish, mut body, missing }, Payload::Body(part)) => {
                let missing = missing.checked_sub(part.len());
                let missing =
                    missing.ok_or_else(|| FrameError.because("a body is longer than its header says"))?;
                body.extend_from_slice(&part);
                (publish, body, missing)
            }
            (Self::Skipped { missing }, Payload::Body(part)) => {
                let missing = missing.saturating_sub(part.len() as u64);
                return Ok(if missing == 0 { Step::Skipped } else { Step::Open(Self::Skipped { missing }) });
            }
            (Self::Begun { .. }, _) => return Err(UnexpectedFrame.because("expected a content header")),
            _ => return Err(UnexpectedFrame.because("expected a content body")),
        };
        if missing > 0 {
            return Ok(Step::Open(Self::Body { publish, body, missing }));
        }
        publish.message.body = body.into();
        Ok(Step::Complete(publish))
    }
}

#[cfg(test)]
mod tests {
    use allocation_counter::measure;
    use alluvium_formats::{amqp::wire::put_long_string, records::pack};
    use bytes::BytesMut;
    use futures_util::FutureExt;
    use proptest::{collection::vec, prelude::*, sample::select};

    use super::*;
    use crate::{
        frame::{HEADER, MAX_FRAME_BYTES, METHOD, put_frame},
        method::{Method, Request},
    };

    /// The smallest values of each kind.
    const VALUES: &[&[u8]] = &[b"V", b"t\x02", b"b\0", b"S\0\0\0\0", b"A\0\0\0\x01V", b"F\0\0\0\x02\0V"];

    /// The contents of a table, which has the values as its fields or in one array.
    fn dense_tables() -> impl Strategy<Value = Vec<u8>> {
        (vec(select(VALUES), 1..3), 1..1100_usize, any::<bool>()).prop_map(|(values, count, is_array)| {
            if !is_array {
                return [vec![0], values.join(&0)].concat().repeat(count);
            }
            let mut field = b"\0A".to_vec();
            put_long_string(&mut field, &values.concat().repeat(count));
            field
        })
    }

    fn frame(kind: u8, before: &[u8], table: &[u8], after: &[u8]) -> BytesMut {
        let mut bytes = Vec::new();
        put_frame(&mut bytes, kind, 1, |out| {
            out.extend(before);
            put_long_string(out, table);
            out.extend(after);
        });
        bytes[..].into()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn the_densest_headers_fit_their_charge_from_frame_to_delivery(table in dense_tables()) {
            let budget = Budget::new(1 << 30);
            let mut input = frame(HEADER, b"\0\x3c\0\0\0\0\0\0\0\0\0\0\x20\0", &table, b"");
            let mut stored = None;
            let real = measure(|| {
                let frame = Frame::split(&mut input, MAX_FRAME_BYTES).unwrap().unwrap();
                let begun = Content::Begun { exchange: String::new(), routing_key: String::new(), is_mandatory: false };
                let Some(Ok(Step::Complete(publish))) = begun.add(frame, &budget).now_or_never() else { panic!("incomplete") };
                let record = publish.message.to_record();
                drop(pack([&record].into_iter(), 1 << 20, None, 0));
                stored = Some((record, publish.memory.bytes()));
            });
            let (record, charge) = stored.unwrap();
            // The allowance is for the lists of batches in `pack`, which the broker does not have for each message.
            prop_assert!(real.bytes_max as usize <= charge + 1024, "{real:?} for {charge}");

            let charge = record.memory();
            let real = measure(|| drop(Message::of_parts(record.key, record.value, record.headers, "q")));
            prop_assert!(real.bytes_max as usize <= charge, "{real:?} for {charge}");
        }

        #[test]
        fn the_densest_logins_and_arguments_fit_their_charge(table in dense_tables()) {
            let mut login = frame(METHOD, b"\0\x0a\0\x0b", &table, b"\0\0\0\0\0");
            let real = measure(|| drop(Frame::split(&mut login, MAX_FRAME_BYTES).unwrap().unwrap()));
            prop_assert!(real.bytes_max as usize <= alluvium_security::sasl::working_memory(table.len()) / 3, "{real:?}");

            let mut bind = frame(METHOD, b"\0\x32\0\x14\0\0\0\0\0\0", &table, b"");
            let charge = reserve(&Budget::new(1 << 30), table.len(), 0).now_or_never().unwrap().unwrap().bytes();
            let real = measure(|| {
                let frame = Frame::split(&mut bind, MAX_FRAME_BYTES).unwrap().unwrap();
                let Payload::Method(_, Method::Request { request, .. }) = frame.payload else { panic!("no request") };
                let Request::Bind { mut arguments, .. } = *request else { panic!("no binding") };
                arguments.sort();
            });
            prop_assert!(real.bytes_max as usize <= charge, "{real:?} for {charge}");
        }
    }
}
