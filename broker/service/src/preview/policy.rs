//! The parts of a queue's policy that decide which records it gives up.

use replication::metadata::features::OVERRIDES_DECLARATION;

use super::settings::{Edits, edited};
use crate::{
    broker::Broker,
    configs::{
        group_settings::{COPIES_RECORDS, DEAD_LETTER_EXCHANGE, DEAD_LETTERS, DELIVERY_LIMIT, TIME_TO_LIVE},
        queue_policy::QueuePolicy,
    },
};

/// A queue's policy before and after some edits.
pub(super) struct Edited {
    pub(super) before: Policy,
    pub(super) after: Policy,
}

impl Edited {
    pub(super) fn new(broker: &Broker, group: &str, edits: &Edits) -> Self {
        let image = broker.node.metadata();
        let current = QueuePolicy::of(broker, &image, group);
        let before = Policy::of(&current);

        let mut own = edited(&current.own(), edits);
        own.insert(OVERRIDES_DECLARATION.to_owned(), true.to_string());
        let proposed =
            QueuePolicy { group: current.group.with_own(Some(&own)), declarations: current.declarations };
        Self { before, after: Policy::of(&proposed) }
    }
}

pub(super) struct Policy {
    pub(super) limits: Limits,
    pub(super) failures: FailureHandling,
}

impl Policy {
    fn of(policy: &QueuePolicy<'_>) -> Self {
        let number = |name: &str| policy.text(name).trim().parse::<u64>().ok();
        let is_amqp = policy.has_protocol("amqp");
        let drops_head = is_amqp && policy.text("amqp.overflow") == "drop-head";
        let has_exchange = is_amqp && !policy.text(DEAD_LETTER_EXCHANGE).is_empty();
        let has_topic = !policy.text(DEAD_LETTERS).is_empty();

        let limits = Limits {
            time_to_live_ms: number(TIME_TO_LIVE).filter(|ms| *ms > 0),
            max_records: if drops_head { number("amqp.max.length") } else { None },
            max_bytes: if drops_head { number("amqp.max.length.bytes") } else { None },
            expires_ms: if is_amqp { number("amqp.expires.ms") } else { None },
        };
        let failures = FailureHandling {
            delivery_limit: number(DELIVERY_LIMIT).unwrap_or(u64::MAX),
            has_dead_letters: has_exchange || has_topic,
            omits_contents: has_topic && policy.text(COPIES_RECORDS).eq_ignore_ascii_case("false"),
            drops_refused: has_exchange && policy.text("amqp.dead.letter.strategy") == "at-most-once",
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
