//! The arguments of queues, exchanges and bindings. Those that are not named here are stored, and have no effect.

use std::time::Duration;

use alluvium_formats::amqp::table::{Table, Value};
use consumer_groups::share::queue::length::Length;

use super::topology::Exchange;

pub(crate) const ALTERNATE_EXCHANGE: &str = "alternate-exchange";
pub(crate) const DELAYED: &str = "x-delayed-message";
const DELAYED_TYPE: &str = "x-delayed-type";
const ROUTING_TYPES: [&str; 4] = ["direct", "fanout", "headers", "topic"];
/// Ten years, as in RabbitMQ.
pub(crate) const MAX_TTL_MS: i64 = 315_360_000_000;
const QUORUM_DELIVERY_LIMIT: i64 = 20;

/// A second declaration must repeat these arguments.
pub(super) const COMPARED_EXCHANGE_ARGUMENTS: [&str; 2] = [ALTERNATE_EXCHANGE, DELAYED_TYPE];
pub(super) const COMPARED_QUEUE_ARGUMENTS: [&str; 10] = [
    "x-dead-letter-exchange",
    "x-dead-letter-routing-key",
    "x-delivery-limit",
    "x-expires",
    "x-max-length",
    "x-max-length-bytes",
    "x-max-priority",
    "x-message-ttl",
    "x-overflow",
    "x-single-active-consumer",
];

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct QueueOptions {
    pub(crate) ttl_ms: Option<i64>,
    pub(crate) expires_ms: Option<i64>,
    /// Each part that has no limit is `u64::MAX`.
    pub(crate) max_length: Option<Length>,
    /// Whether a full queue rejects new messages. Otherwise it drops its oldest.
    pub(crate) rejects_overflow: bool,
    pub(crate) dead_letter_exchange: Option<String>,
    pub(crate) dead_letter_key: Option<String>,
    /// Whether a dead letter waits until all of its queues take it.
    pub(crate) keeps_dead_letters: bool,
    pub(crate) max_priority: u8,
    /// How often a message may be returned to the queue.
    pub(crate) delivery_limit: Option<i64>,
    pub(crate) has_single_active_consumer: bool,
    pub(crate) consumer_timeout: Option<Duration>,
}

/// An argument's name, and what is wrong with it.
pub(crate) type Invalid = (&'static str, String);

fn integer(table: &Table, name: &'static str, min: i64, max: i64) -> Result<Option<i64>, Invalid> {
    let Some(value) = table.get(name) else { return Ok(None) };
    match value.as_integer() {
        Some(number) if (min..=max).contains(&number) => Ok(Some(number)),
        _ => Err((name, format!("expected an integer from {min} to {max}, not '{value}'"))),
    }
}

fn text<'a>(table: &'a Table, name: &'static str) -> Result<Option<&'a str>, Invalid> {
    let Some(value) = table.get(name) else { return Ok(None) };
    match table.text(name) {
        Some(text) if text.len() <= 255 => Ok(Some(text)),
        _ => Err((name, format!("expected a string of at most 255 bytes, not '{value}'"))),
    }
}

/// A boolean argument, which is false by default.
fn flag(table: &Table, name: &'static str) -> Result<bool, Invalid> {
    match table.get(name) {
        None => Ok(false),
        Some(Value::Bool(is_set)) => Ok(is_set),
        Some(other) => Err((name, format!("expected a boolean, not '{other}'"))),
    }
}

/// The value of an argument that is one of `allowed`. The first is the default.
fn choice(table: &Table, name: &'static str, allowed: &[&'static str]) -> Result<&'static str, Invalid> {
    let given = text(table, name)?.unwrap_or(allowed[0]);
    let invalid = || (name, format!("expected one of {}, not '{given}'", allowed.join(", ")));
    allowed.iter().copied().find(|word| *word == given).ok_or_else(invalid)
}

pub(super) fn queue_type(table: &Table) -> Result<&'static str, Invalid> {
    choice(table, "x-queue-type", &["classic", "quorum"])
}

impl QueueOptions {
    pub(crate) fn parse(table: &Table) -> Result<Self, Invalid> {
        let limit = |name| Ok(integer(table, name, 0, i64::MAX)?.map(i64::unsigned_abs));
        let max_length = match (limit("x-max-length")?, limit("x-max-length-bytes")?) {
            (None, None) => None,
            (records, bytes) => {
                Some(Length { records: records.unwrap_or(u64::MAX), bytes: bytes.unwrap_or(u64::MAX) })
            }
        };
        let default_limit = (queue_type(table)? == "quorum").then_some(QUORUM_DELIVERY_LIMIT);

        let options = Self {
            ttl_ms: integer(table, "x-message-ttl", 0, MAX_TTL_MS)?,
            expires_ms: integer(table, "x-expires", 1, MAX_TTL_MS)?,
            max_length,
            consumer_timeout: integer(table, "x-consumer-timeout", 1, MAX_TTL_MS)?
                .map(|ms| Duration::from_millis(ms.unsigned_abs())),
            rejects_overflow: choice(table, "x-overflow", &["drop-head", "reject-publish"])?
                == "reject-publish",
            dead_letter_exchange: text(table, "x-dead-letter-exchange")?.map(str::to_owned),
            dead_letter_key: text(table, "x-dead-letter-routing-key")?.map(str::to_owned),
            keeps_dead_letters: text(table, "x-dead-letter-strategy") == Ok(Some("at-least-once")),
            max_priority: integer(table, "x-max-priority", 0, 255)?.unwrap_or(0) as u8,
            delivery_limit: integer(table, "x-delivery-limit", -1, 32_765)?
                .or(default_limit)
                .filter(|limit| *limit >= 0),
            has_single_active_consumer: flag(table, "x-single-active-consumer")?,
        };

        if options.dead_letter_key.is_some() && options.dead_letter_exchange.is_none() {
            return Err(("x-dead-letter-routing-key", "it needs x-dead-letter-exchange".to_owned()));
        }
        Ok(options)
    }

    /// Whether messages may leave the queue while it has no consumer.
    pub(crate) fn works_alone(&self) -> bool {
        self.dead_letter_exchange.is_some() || self.ttl_ms.is_some() || self.max_length.is_some()
    }
}

impl Exchange {
    pub(crate) fn has_known_type(&self) -> bool {
        self.kind == DELAYED || ROUTING_TYPES.contains(&&*self.kind)
    }

    /// The type by which the exchange routes.
    pub(crate) fn routing_type(&self) -> &str {
        match &*self.kind {
            DELAYED => self.arguments.text(DELAYED_TYPE).unwrap_or_default(),
            kind => kind,
        }
    }

    pub(crate) fn alternate(&self) -> Option<&str> {
        self.arguments.text(ALTERNATE_EXCHANGE)
    }

    pub(crate) fn check_arguments(&self) -> Result<(), Invalid> {
        text(&self.arguments, ALTERNATE_EXCHANGE)?;
        if !ROUTING_TYPES.contains(&self.routing_type()) {
            return Err((DELAYED_TYPE, format!("expected one of {}", ROUTING_TYPES.join(", "))));
        }
        Ok(())
    }
}

/// How a binding of a headers exchange combines its arguments.
pub(super) fn match_mode(arguments: &Table) -> Result<&'static str, Invalid> {
    choice(arguments, "x-match", &["all", "any", "all-with-x", "any-with-x"])
}
