//! Makes the copies of a message for its queues, and applies their length limits.

use std::sync::Arc;

use alluvium_formats::{
    amqp::message::Message,
    records::{HEADER_MEMORY, json::ProducedRecord, partition_of_key},
};
use alluvium_service_core::{
    append::{
        Durability,
        api::validate_record,
        batcher::{self, Ticket},
        delivery_headers::{DELAY, PRIORITY, TIME_TO_LIVE},
    },
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    memory::Budget,
    partitions::Topic,
};
use consumer_groups::share::queue::length::Length;

use super::{
    arguments::MAX_TTL_MS,
    depth::depth,
    error::{AmqpError, ReplyCode::PreconditionFailed},
    known_topology,
    topology::{Queue, Topology},
};

/// A time to live of 0 asks for delivery only to a consumer that is waiting. A delivery takes two commits here, so such
/// a message lives this long.
const IMMEDIATE_TTL_MS: i64 = 1000;

/// The header that says how many of the first entries in `x-death` the broker has written since the message was published.
/// The others came from its publisher, and say nothing about a cycle.
pub(super) const OWN_DEATHS: &[u8] = b"alluvium-deaths";

/// What the broker notes on each copy of a message.
#[derive(Clone, Copy, Default)]
pub(crate) struct Marks {
    pub(crate) delay_ms: i64,
    /// The value of `OWN_DEATHS`.
    pub(crate) own_deaths: u16,
}

/// The memory that the copies of a message need while they wait. They share their bytes, but not their lists of headers.
#[derive(Clone, Copy)]
pub(crate) enum Demand {
    /// It is charged without waiting.
    Usual(usize),
    /// It has to be granted first.
    Large(usize),
    /// Only this many copies fit at once.
    TooLarge(usize),
}

impl Demand {
    pub(crate) fn of(budget: &Budget, message: &Message, copies: usize) -> Self {
        const COPY_BYTES: usize = 512;
        const USUAL_HEADERS: usize = 64;

        let headers = message.properties.text_header_count();
        let bytes_per_copy = COPY_BYTES + headers * HEADER_MEMORY;
        let bytes = copies * bytes_per_copy;
        if headers <= USUAL_HEADERS || copies < 2 {
            return Self::Usual(bytes);
        }

        let max_bytes = budget.total() / 4;
        if bytes <= max_bytes {
            Self::Large(bytes)
        } else {
            Self::TooLarge((max_bytes / bytes_per_copy).max(1))
        }
    }
}

/// Parses the message's `expiration` property.
pub(crate) fn expiration_ms(message: &Message) -> Result<Option<i64>, AmqpError> {
    let Some(expiration) = &message.properties.expiration else { return Ok(None) };

    let text = String::from_utf8_lossy(expiration);
    match text.parse::<i64>() {
        Ok(ms) if (0..=MAX_TTL_MS).contains(&ms) => Ok(Some(ms)),
        _ => Err(PreconditionFailed.because(format!("invalid expiration '{text}': expected milliseconds"))),
    }
}

/// Queues a copy of the message for each queue. If one is invalid for its topic, queues none.
pub(crate) fn append(
    broker: &Arc<Broker>,
    topology: &Topology,
    queues: &[Arc<Queue>],
    message: &Message,
    Marks { delay_ms, own_deaths }: Marks,
    durability: Durability,
) -> Result<Vec<Ticket>, AmqpError> {
    let expiration_ms = expiration_ms(message)?;

    let mut copies = Vec::with_capacity(queues.len());
    for (queue, mut copy) in queues.iter().zip(std::iter::repeat_n(message.to_record(), queues.len())) {
        // A queue whose topic was deleted is about to be deleted too.
        let Some(topic) = broker.partitions().topic_by_id(queue.storage.topic_id) else { continue };

        let ttl_ms = expiration_ms.into_iter().chain(queue.options.ttl_ms).min().map(|ms| match ms {
            0 if topology.consumer_count(&queue.name) > 0 => IMMEDIATE_TTL_MS,
            ms => ms.max(1),
        });
        // Without a header the queue's time to live applies, also after a change.
        let needs_header = expiration_ms.is_some() || delay_ms > 0 || queue.options.ttl_ms == Some(0);
        let ttl_ms = if needs_header { ttl_ms } else { None };

        let priority = message.properties.priority.unwrap_or(0).min(queue.options.max_priority);
        let headers = [
            (DELAY, delay_ms),
            (TIME_TO_LIVE, ttl_ms.map_or(0, |ms| ms + delay_ms)),
            (PRIORITY, priority.into()),
            (OWN_DEATHS, own_deaths.into()),
        ];
        let nonzero = headers.into_iter().filter(|(_, value)| *value > 0);
        copy.headers.reserve_exact(nonzero.clone().count());
        copy.headers.extend(nonzero.map(|(name, value)| (name.into(), Some(value.to_string().into()))));

        validate_record(broker, &topic, &copy, broker.clock.now_ms())
            .map_err(|error| error.of(format_args!("queue {}", queue.name)))?;
        let index = partition_of_key(message.routing_key.as_bytes(), topic.partition_count()) as i32;
        copies.push((topic, index, copy));
    }
    Ok(batcher::append(broker, "AMQP", durability, copies))
}

/// The positions of the records that a queue with `x-overflow=reject-publish` has no room for.
pub(crate) async fn overflow(
    broker: &Arc<Broker>,
    topic: &Topic,
    records: &[ProducedRecord],
) -> Result<Vec<usize>, ServiceError> {
    let queue = known_topology(broker)
        .by_topic
        .get(&**topic.name())
        .filter(|queue| queue.options.rejects_overflow)
        .cloned();
    let Some(queue) = queue else { return Ok(Vec::new()) };
    let Some(max_length) = queue.options.max_length else { return Ok(Vec::new()) };

    let mut length = depth(broker, &queue).await?.ready;
    let mut rejected = Vec::new();
    for (position, record) in records.iter().enumerate() {
        let bytes = record.value.as_ref().map_or(0, |value| value.len() as u64);
        let longer = Length { records: length.records + 1, bytes: length.bytes + bytes };
        if longer.exceeds(max_length) {
            rejected.push(position);
        } else {
            length = longer;
        }
    }
    Ok(rejected)
}
