//! Assembles a published message from its method, header and body frames.

use alluvium_formats::{amqp::message::Message, records::HEADER_MEMORY};
use alluvium_service::{
    memory::{Budget, Share},
    operations::amqp::{AmqpError, ReplyCode::*},
};

use crate::{
    frame::{Frame, Payload},
    memory::reserve,
};

const MAX_BODY_BYTES: usize = 16 << 20;

/// A message that a client publishes.
pub(crate) struct Publish {
    pub(crate) message: Message,
    pub(crate) is_mandatory: bool,
    /// The size of the header and the body.
    pub(crate) bytes: usize,
    pub(crate) memory: Share,
}

/// A message whose frames have not all arrived.
pub(crate) enum PartialMessage {
    /// Only `basic.publish` has arrived.
    AwaitingHeader { exchange: String, routing_key: String, is_mandatory: bool },
    /// The header has arrived, and the memory for the whole message is reserved.
    AwaitingBody { publish: Box<Publish>, body: Vec<u8>, missing_bytes: usize },
    /// The header has announced a body that is too large.
    Skipping { missing_bytes: u64 },
}

/// What has become of a message after another of its frames.
pub(crate) enum Progress {
    Incomplete(PartialMessage),
    Complete(Box<Publish>),
    /// The message is rejected. The rest of it must be skipped.
    TooLarge(AmqpError, PartialMessage),
    /// The last frame of a rejected message has been skipped.
    Skipped,
}

impl PartialMessage {
    /// The size of the part of the body that has its memory, but has not arrived yet.
    pub(crate) fn reserved_bytes(&self) -> usize {
        match self {
            Self::AwaitingBody { missing_bytes, .. } => *missing_bytes,
            Self::AwaitingHeader { .. } | Self::Skipping { .. } => 0,
        }
    }

    /// Adds the channel's next frame. If that is the header, waits for the memory of the whole message.
    pub(crate) async fn add(self, frame: Frame, budget: &Budget) -> Result<Progress, AmqpError> {
        match self {
            Self::AwaitingHeader { exchange, routing_key, is_mandatory } => {
                let Payload::Header { body_bytes, properties } = frame.payload else {
                    return Err(UnexpectedFrame.because("expected a content header"));
                };

                let max_bytes = MAX_BODY_BYTES.min(budget.largest());
                if body_bytes > max_bytes as u64 {
                    return Ok(too_large(body_bytes, max_bytes));
                }
                let body_bytes = body_bytes as usize;

                // The message's text headers become headers of its record, each with a fixed overhead.
                let record_bytes = body_bytes + HEADER_MEMORY * properties.text_header_count();
                let memory = reserve(budget, frame.payload_bytes, record_bytes).await?;

                let message =
                    Message { exchange, routing_key, properties: *properties, ..Message::default() };
                let publish =
                    Publish { message, is_mandatory, bytes: frame.payload_bytes + body_bytes, memory };
                Ok(progress_of(Box::new(publish), Vec::with_capacity(body_bytes), body_bytes))
            }
            Self::AwaitingBody { publish, mut body, missing_bytes } => {
                let part = body_part(&frame.payload)?;
                if part.len() > missing_bytes {
                    return Err(FrameError.because("a body is longer than its header says"));
                }

                body.extend_from_slice(part);
                Ok(progress_of(publish, body, missing_bytes - part.len()))
            }
            Self::Skipping { missing_bytes } => {
                let part = body_part(&frame.payload)?;
                match missing_bytes.saturating_sub(part.len() as u64) {
                    0 => Ok(Progress::Skipped),
                    missing_bytes => Ok(Progress::Incomplete(Self::Skipping { missing_bytes })),
                }
            }
        }
    }
}

fn body_part(payload: &Payload) -> Result<&[u8], AmqpError> {
    match payload {
        Payload::Body(part) => Ok(&part[..]),
        _ => Err(UnexpectedFrame.because("expected a content body")),
    }
}

/// Completes the message, unless a part of its body is missing.
fn progress_of(mut publish: Box<Publish>, body: Vec<u8>, missing_bytes: usize) -> Progress {
    if missing_bytes > 0 {
        return Progress::Incomplete(PartialMessage::AwaitingBody { publish, body, missing_bytes });
    }

    publish.message.body = body.into();
    Progress::Complete(publish)
}

fn too_large(body_bytes: u64, max_bytes: usize) -> Progress {
    let reason = format!("message size {body_bytes} is larger than configured max size {max_bytes}");
    Progress::TooLarge(
        PreconditionFailed.because(reason),
        PartialMessage::Skipping { missing_bytes: body_bytes },
    )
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
        method::{BindRequest, Method, Request},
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
                let begun = PartialMessage::AwaitingHeader { exchange: String::new(), routing_key: String::new(), is_mandatory: false };
                let Some(Ok(Progress::Complete(publish))) = begun.add(frame, &budget).now_or_never() else { panic!("incomplete") };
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
                let Request::Bind(BindRequest { mut arguments, .. }) = *request else { panic!("no binding") };
                arguments.sort();
            });
            prop_assert!(real.bytes_max as usize <= charge, "{real:?} for {charge}");
        }
    }
}
