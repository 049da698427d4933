//! The parts of a queue's policy that decide which records it gives up.

use std::time::Duration;

use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    configs::queue_policy::{DeadLetterStrategy, Overflow, QueuePolicy, ResolvedPolicy},
};
use replication::metadata::features::OVERRIDES_DECLARATION;

use super::settings::{Edits, edited};

/// A queue's policy before and after some edits.
pub(super) struct Edited {
    pub(super) before: Policy,
    pub(super) after: Policy,
}

impl Edited {
    pub(super) fn new(broker: &Broker, group: &str, edits: &Edits) -> Self {
        let image = broker.node().metadata();
        let current = QueuePolicy::of(broker, &image, group);
        let before = Policy::of(&current.resolve());

        let mut own = edited(&current.own(), edits);
        // Edited settings take precedence over what an AMQP or SQS client has declared.
        own.insert(OVERRIDES_DECLARATION.to_owned(), true.to_string());
        let proposed =
            QueuePolicy { group: current.group.with_own(Some(&own)), declarations: current.declarations };
        Self { before, after: Policy::of(&proposed.resolve()) }
    }
}

pub(super) struct Policy {
    pub(super) limits: Limits,
    pub(super) failures: FailureHandling,
}

impl Policy {
    fn of(policy: &ResolvedPolicy<'_>) -> Self {
        let millis = |duration: Duration| duration.as_millis() as u64;
        let amqp = policy.amqp.as_ref();
        let dropping_head = amqp.filter(|amqp| amqp.overflow == Overflow::DropHead);
        let with_exchange = amqp.filter(|amqp| amqp.dead_letter_exchange.is_some());
        let has_topic = policy.dead_letter_topic.is_some();

        let limits = Limits {
            time_to_live_ms: policy.time_to_live.map(millis),
            max_records: dropping_head.and_then(|amqp| amqp.max_records),
            max_bytes: dropping_head.and_then(|amqp| amqp.max_bytes),
            expires_ms: amqp.and_then(|amqp| amqp.expires_after).map(millis),
        };
        let failures = FailureHandling {
            delivery_limit: u64::try_from(policy.delivery_limit).unwrap_or(u64::MAX),
            has_dead_letters: with_exchange.is_some() || has_topic,
            omits_contents: has_topic && !policy.copies_records,
            drops_refused: with_exchange
                .is_some_and(|amqp| amqp.dead_letter_strategy == DeadLetterStrategy::AtMostOnce),
        };
        Self { limits, failures }
    }
}

/// The limits by which a queue gives up records that wait. `None` is no limit.
pub(super) struct Limits {
    pub(super) time_to_live_ms: Option<u64>,
    pub(super) max_records: Option<u64>,
    pub(super) max_bytes: Option<u64>,
    pub(super) expires_ms: Option<u64>,
}

impl Limits {
    /// Only those limits that are lower than `before`.
    pub(super) fn lower_than(&self, before: &Self) -> Self {
        let if_lower = |new: Option<u64>, old: Option<u64>| new.filter(|new| *new < old.unwrap_or(u64::MAX));
        Self {
            time_to_live_ms: if_lower(self.time_to_live_ms, before.time_to_live_ms),
            max_records: if_lower(self.max_records, before.max_records),
            max_bytes: if_lower(self.max_bytes, before.max_bytes),
            expires_ms: if_lower(self.expires_ms, before.expires_ms),
        }
    }

    pub(super) fn is_unlimited(&self) -> bool {
        [self.time_to_live_ms, self.max_records, self.max_bytes, self.expires_ms].iter().all(Option::is_none)
    }
}

/// What becomes of a record that fails or expires.
pub(super) struct FailureHandling {
    delivery_limit: u64,
    pub(super) has_dead_letters: bool,
    /// Whether a dead letter lacks the record's key, value and headers.
    omits_contents: bool,
    /// Whether a dead letter is dropped if its exchange has no route or no room for it.
    drops_refused: bool,
}

impl FailureHandling {
    /// Describes each way in which this loses records that `before` keeps.
    pub(super) fn weaker_than(&self, before: &Self) -> Vec<String> {
        let mut ways = Vec::new();
        if before.has_dead_letters && !self.has_dead_letters {
            ways.push(
                "without a dead-letter destination, the queue will drop what fails or expires".to_owned(),
            );
        } else if !self.has_dead_letters && self.delivery_limit < before.delivery_limit {
            ways.push(format!("the queue will drop what fails {} times", self.delivery_limit));
        }

        if before.has_dead_letters && self.omits_contents && !before.omits_contents {
            ways.push("the queue's dead letters will lack the contents of what fails or expires".to_owned());
        }
        if before.has_dead_letters && self.drops_refused && !before.drops_refused {
            ways.push("the queue will drop the dead letters that its exchange does not take".to_owned());
        }
        ways
    }
}
