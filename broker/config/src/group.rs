//! The settings of groups and queues: their names, types and defaults.

use std::time::Duration;

use log_store::config::{SettingKind, TopicSetting, closest, did_you_mean};
use metadata::features::PAUSED;

use crate::InvalidSetting;

/// The setting that names a group's dead-letter topic (KIP-1191).
pub const DEAD_LETTERS: &str = "errors.deadletterqueue.topic.name";
/// The setting that controls whether dead-letter records include the original record's contents.
pub const COPIES_RECORDS: &str = "errors.deadletterqueue.copy.record.enable";
/// The setting that determines a new share group's start offset.
pub const RESET: &str = "share.auto.offset.reset";

pub const LOCK: &str = "share.record.lock.duration.ms";
pub const DELIVERY_LIMIT: &str = "share.delivery.count.limit";
pub const TIME_TO_LIVE: &str = "share.record.ttl.ms";
pub const DELAY: &str = "share.delivery.delay.ms";
pub const LOOKAHEAD: &str = "share.lookahead.records";
pub const ORDER: &str = "share.order";
/// The settings that take the place of `DEAD_LETTERS` in an AMQP queue.
pub const DEAD_LETTER_EXCHANGE: &str = "amqp.dead.letter.exchange";
pub const DEAD_LETTER_KEY: &str = "amqp.dead.letter.routing.key";

pub const ISOLATION: &str = "share.isolation.level";

/// How long a fetch waits for a queue that is still loading or scanning new records, even if the consumer asked not to
/// wait.
pub const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

const LIMIT: SettingKind = SettingKind::Long { min: -1 };
const NUMBER: SettingKind = SettingKind::Int { min: 0, max: i32::MAX };

/// A group setting that takes its default, range and description from the broker's `group.*` settings.
const fn bounded(name: &'static str) -> TopicSetting {
    TopicSetting::new(name, NUMBER, "", "")
}

pub const GROUP_SETTINGS: &[TopicSetting] = &[
    bounded("consumer.session.timeout.ms"),
    bounded("consumer.heartbeat.interval.ms"),
    bounded("consumer.assignment.interval.ms"),
    bounded("share.session.timeout.ms"),
    bounded("share.heartbeat.interval.ms"),
    bounded("share.assignment.interval.ms"),
    bounded("share.record.lock.duration.ms"),
    bounded("share.delivery.count.limit"),
    bounded("share.partition.max.record.locks"),
    TopicSetting::new(
        "offsets.new.partitions.from.start",
        SettingKind::Boolean,
        "true",
        "Whether the group reads partitions that are added to its topics from the start, whatever auto.offset.reset says.",
    ),
    TopicSetting::new(
        RESET,
        SettingKind::Text,
        "latest",
        "The start offset of a new queue: latest, earliest, or by_duration:PT1H.",
    ),
    TopicSetting::new(
        ISOLATION,
        SettingKind::OneOf(&["read_uncommitted", "read_committed"]),
        "read_uncommitted",
        "Whether records of open and aborted transactions are delivered. Only a share group that Kafka's clients alone use has this default.",
    ),
    TopicSetting::new(
        "share.renew.acknowledge.enable",
        SettingKind::Boolean,
        "true",
        "Whether consumers may renew their locks.",
    ),
    TopicSetting::new(
        "share.retry.backoff.ms",
        NUMBER,
        "0",
        "The delay in milliseconds before a record is first redelivered. It doubles with each further attempt.",
    ),
    TopicSetting::new(
        "share.retry.backoff.max.ms",
        NUMBER,
        "3600000",
        "The maximum redelivery delay in milliseconds.",
    ),
    TopicSetting::new(
        "share.delivery.delay.ms",
        SettingKind::Long { min: -1 },
        "-1",
        "Overrides the topic's delivery.delay.ms, unless it is -1.",
    ),
    TopicSetting::new(
        "share.lookahead.records",
        SettingKind::Int { min: 1, max: 1_000_000 },
        "2000",
        "The minimum number of available records per partition that are considered when ordering by priority.",
    ),
    TopicSetting::new(
        "share.order",
        SettingKind::OneOf(&["none", "key"]),
        "none",
        "With key, a record is delivered only after all earlier records of its key are finished.",
    ),
    TopicSetting::new(
        "share.record.ttl.ms",
        SettingKind::Long { min: 0 },
        "0",
        "How long after it was appended an undelivered record expires and is dead-lettered, or 0 for never.",
    ),
    TopicSetting::new(
        "share.max.records",
        SettingKind::Long { min: -1 },
        "-1",
        "For a named queue, the number of unfinished records per partition at which appends are rejected, or -1 for no limit.",
    ),
    TopicSetting::new(
        DEAD_LETTERS,
        SettingKind::Text,
        "",
        "The dead-letter topic for records that are rejected or exceed the delivery limit. If empty, such records are dropped.",
    ),
    TopicSetting::new(
        COPIES_RECORDS,
        SettingKind::Boolean,
        "true",
        "Whether a dead-letter record includes the key, value and headers of the original record.",
    ),
    TopicSetting::new(
        PAUSED,
        SettingKind::List,
        "",
        "What the group's consumers may not read: *, TOPIC or TOPIC:PARTITION, each optionally with @ and the end of the pause in milliseconds since 1970.",
    ),
];

/// The settings that only an AMQP queue has.
pub const AMQP_SETTINGS: &[TopicSetting] = &[
    TopicSetting::new(
        "amqp.max.length",
        LIMIT,
        "-1",
        "The maximum number of ready messages, or -1 for no limit.",
    ),
    TopicSetting::new(
        "amqp.max.length.bytes",
        LIMIT,
        "-1",
        "The maximum size of the ready messages' bodies, or -1 for no limit.",
    ),
    TopicSetting::new(
        "amqp.overflow",
        SettingKind::OneOf(&["drop-head", "reject-publish"]),
        "drop-head",
        "Whether a full queue gives up its oldest message or rejects the new one.",
    ),
    TopicSetting::new(
        DEAD_LETTER_EXCHANGE,
        SettingKind::Text,
        "",
        "The exchange for failed and expired messages. The default exchange is amq.default.",
    ),
    TopicSetting::new(
        DEAD_LETTER_KEY,
        SettingKind::Text,
        "",
        "The routing key of dead letters. If empty, they keep their own.",
    ),
    TopicSetting::new(
        "amqp.dead.letter.strategy",
        SettingKind::OneOf(&["at-most-once", "at-least-once"]),
        "at-most-once",
        "Whether a dead letter that has no route or finds its queue full is dropped or waits.",
    ),
    TopicSetting::new(
        "amqp.expires.ms",
        LIMIT,
        "-1",
        "The queue is deleted after this long without use, or never with -1.",
    ),
    TopicSetting::new(
        "amqp.consumer.timeout.ms",
        LIMIT,
        "-1",
        "How long an AMQP consumer may hold a message, or -1 for no limit.",
    ),
    TopicSetting::new(
        "amqp.max.priority",
        SettingKind::Int { min: 0, max: 255 },
        "0",
        "The highest priority that a new message can have.",
    ),
    TopicSetting::new(
        "amqp.single.active.consumer",
        SettingKind::Boolean,
        "false",
        "Whether only the earliest AMQP consumer gets messages.",
    ),
];

/// Looks up a group setting by name.
pub fn find(name: &str) -> Result<&'static TopicSetting, InvalidSetting> {
    GROUP_SETTINGS.iter().chain(AMQP_SETTINGS).find(|setting| setting.name == name).ok_or_else(|| {
        let near = closest(name, GROUP_SETTINGS.iter().chain(AMQP_SETTINGS).map(|setting| setting.name));
        let near = near.map(|near| format!("; {}", did_you_mean(name, near))).unwrap_or_default();
        InvalidSetting { reason: format!("groups have no setting '{name}'{near}") }
    })
}

/// Each argument of an AMQP queue that has an effect, and its setting.
pub const AMQP_ARGUMENTS: [(&str, &str); 12] = [
    ("x-message-ttl", TIME_TO_LIVE),
    ("x-delivery-limit", DELIVERY_LIMIT),
    ("x-max-length", "amqp.max.length"),
    ("x-max-length-bytes", "amqp.max.length.bytes"),
    ("x-overflow", "amqp.overflow"),
    ("x-dead-letter-exchange", DEAD_LETTER_EXCHANGE),
    ("x-dead-letter-routing-key", DEAD_LETTER_KEY),
    ("x-dead-letter-strategy", "amqp.dead.letter.strategy"),
    ("x-expires", "amqp.expires.ms"),
    ("x-consumer-timeout", "amqp.consumer.timeout.ms"),
    ("x-max-priority", "amqp.max.priority"),
    ("x-single-active-consumer", "amqp.single.active.consumer"),
];

/// The setting that an argument of an AMQP queue stands for.
pub fn setting_of(argument: &str) -> Option<&'static str> {
    AMQP_ARGUMENTS.iter().find(|(name, _)| *name == argument).map(|(_, setting)| *setting)
}

/// Whether a queue argument of this name can have an effect.
pub fn has_effect(argument: &str) -> bool {
    argument == "x-queue-type" || setting_of(argument).is_some()
}
