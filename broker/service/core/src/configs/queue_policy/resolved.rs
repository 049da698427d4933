//! The values of a queue's policy that are in effect, with their types.
//!
//! Each comes from the first layer whose text parses. Settings are validated before they are stored, but another version
//! may have accepted a value that this one cannot read.

use std::{str::FromStr, time::Duration};

use replication::Isolation;

use super::{Protocol, QueuePolicy};
use crate::configs::group_settings::{
    COPIES_RECORDS, DEAD_LETTER_EXCHANGE, DEAD_LETTERS, DELAY, DELIVERY_LIMIT, LOCK, LOOKAHEAD, ORDER,
    TIME_TO_LIVE,
};

pub struct ResolvedPolicy<'a> {
    /// Zero only as the visibility timeout of an SQS queue.
    pub lock: Duration,
    pub may_renew: bool,
    pub max_locks: usize,
    /// [`UNLIMITED`](super::UNLIMITED) stands for no limit.
    pub delivery_limit: i16,
    pub backoff: Duration,
    pub max_backoff: Duration,
    /// `None` if the topic's delay applies.
    pub delay: Option<Duration>,
    pub time_to_live: Option<Duration>,
    pub lookahead: usize,
    pub order: Order,
    pub isolation: Isolation,
    pub dead_letter_topic: Option<&'a str>,
    /// Whether a dead letter has the key, value and headers of its record.
    pub copies_records: bool,
    /// `None` unless AMQP has declared the queue.
    pub amqp: Option<AmqpPolicy<'a>>,
}

/// The settings by which an AMQP queue gives up messages. `None` is no limit.
pub struct AmqpPolicy<'a> {
    pub max_records: Option<u64>,
    pub max_bytes: Option<u64>,
    pub overflow: Overflow,
    pub expires_after: Option<Duration>,
    pub dead_letter_exchange: Option<&'a str>,
    pub dead_letter_strategy: DeadLetterStrategy,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    Unordered,
    ByKey,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Overflow {
    DropHead,
    RejectPublish,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum DeadLetterStrategy {
    AtMostOnce,
    AtLeastOnce,
}

// The words of each setting that is a choice. The first is its built-in default.
const TRUE_OR_FALSE: [(&str, bool); 2] = [("true", true), ("false", false)];
const ORDERS: [(&str, Order); 2] = [("none", Order::Unordered), ("key", Order::ByKey)];
const ISOLATIONS: [(&str, Isolation); 2] =
    [("read_uncommitted", Isolation::ReadUncommitted), ("read_committed", Isolation::ReadCommitted)];
const OVERFLOWS: [(&str, Overflow); 2] =
    [("drop-head", Overflow::DropHead), ("reject-publish", Overflow::RejectPublish)];
const STRATEGIES: [(&str, DeadLetterStrategy); 2] =
    [("at-most-once", DeadLetterStrategy::AtMostOnce), ("at-least-once", DeadLetterStrategy::AtLeastOnce)];

impl QueuePolicy<'_> {
    pub fn resolve(&self) -> ResolvedPolicy<'_> {
        ResolvedPolicy {
            lock: self.lock(),
            may_renew: self.choice("share.renew.acknowledge.enable", &TRUE_OR_FALSE),
            max_locks: self.number("share.partition.max.record.locks"),
            delivery_limit: self.number(DELIVERY_LIMIT),
            backoff: self.duration("share.retry.backoff.ms"),
            max_backoff: self.duration("share.retry.backoff.max.ms"),
            delay: self.unless_negative(DELAY).map(Duration::from_millis),
            time_to_live: Some(self.duration(TIME_TO_LIVE)).filter(|ttl| !ttl.is_zero()),
            lookahead: self.number(LOOKAHEAD),
            order: self.choice(ORDER, &ORDERS),
            isolation: self.choice("share.isolation.level", &ISOLATIONS),
            dead_letter_topic: self.dead_letter_topic(),
            copies_records: self.copies_records(),
            amqp: self.is_declared_by(Protocol::Amqp).then(|| self.resolve_amqp()),
        }
    }

    fn resolve_amqp(&self) -> AmqpPolicy<'_> {
        AmqpPolicy {
            max_records: self.unless_negative("amqp.max.length"),
            max_bytes: self.unless_negative("amqp.max.length.bytes"),
            overflow: self.choice("amqp.overflow", &OVERFLOWS),
            expires_after: self.unless_negative("amqp.expires.ms").map(Duration::from_millis),
            dead_letter_exchange: self.dead_letter_exchange(),
            dead_letter_strategy: self.choice("amqp.dead.letter.strategy", &STRATEGIES),
        }
    }

    // Single fields, for callers that run for each fetch or for each queue, and need no other.

    pub fn lock(&self) -> Duration {
        self.duration(LOCK)
    }

    pub fn dead_letter_topic(&self) -> Option<&str> {
        Some(self.text(DEAD_LETTERS)).filter(|topic| !topic.is_empty())
    }

    pub fn dead_letter_exchange(&self) -> Option<&str> {
        Some(self.text(DEAD_LETTER_EXCHANGE)).filter(|exchange| !exchange.is_empty())
    }

    pub fn copies_records(&self) -> bool {
        self.choice(COPIES_RECORDS, &TRUE_OR_FALSE)
    }

    /// The last layer always parses, because the broker validates its own settings when it starts.
    fn number<T: FromStr + Default>(&self, name: &str) -> T {
        self.layers(name).find_map(|(text, _)| text.trim().parse().ok()).unwrap_or_default()
    }

    fn duration(&self, name: &str) -> Duration {
        Duration::from_millis(self.number(name))
    }

    /// For a setting in which -1 is a value that means none, and so hides the layers below.
    fn unless_negative(&self, name: &str) -> Option<u64> {
        u64::try_from(self.number::<i64>(name)).ok()
    }

    fn choice<T: Copy>(&self, name: &str, choices: &[(&str, T); 2]) -> T {
        let parse = |text: &str| choices.iter().find(|(word, _)| word.eq_ignore_ascii_case(text.trim()));
        let (_, value) = self.layers(name).find_map(|(text, _)| parse(text)).unwrap_or(&choices[0]);
        *value
    }
}
