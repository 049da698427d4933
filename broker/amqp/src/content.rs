//! Assembles a published message from its method, header and body frames.

use std::time::Duration;

use alluvium_formats::amqp::message::Message;
use alluvium_service::{
    memory::{Budget, Share},
    operations::amqp::{AmqpError, ReplyCode::*},
};
use tokio::time::timeout;

use crate::frame::{Frame, Payload};

const MAX_BODY_BYTES: usize = 16 << 20;
/// The memory of a command besides its frames.
const COMMAND_BYTES: usize = 1024;
/// A decoded table takes up to this many times its size on the wire, except for contrived ones.
const TABLE_GROWTH: usize = 8;
/// How long a connection waits for memory, or for the rest of a message whose memory it holds.
pub(crate) const MEMORY_TIMEOUT: Duration = Duration::from_secs(60);

/// Waits for the memory of a method or header frame, and of the body that it announces.
pub(crate) async fn reserve(
    budget: &Budget,
    frame_bytes: usize,
    body_bytes: usize,
) -> Result<Share, AmqpError> {
    let bytes = (COMMAND_BYTES + TABLE_GROWTH * frame_bytes + body_bytes).min(budget.largest());
    match budget.try_take(bytes) {
        Some(memory) => Ok(memory),
        None => Box::pin(timeout(MEMORY_TIMEOUT, budget.take(bytes))).await.map_err(|_| exhausted()),
    }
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
                let memory = reserve(budget, frame.bytes, missing).await?;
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
