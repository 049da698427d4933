//! The topic settings, each with its type, default and broker synonyms.

use super::setting::{SettingKind, TopicSetting};

const fn setting(
    name: &'static str,
    kind: SettingKind,
    default: &'static str,
    synonyms: &'static [(&'static str, i64)],
    meaning: &'static str,
) -> TopicSetting {
    TopicSetting { name, kind, default, synonyms, has_effect: true, meaning }
}

const fn shown(
    name: &'static str,
    kind: SettingKind,
    default: &'static str,
    synonyms: &'static [(&'static str, i64)],
    meaning: &'static str,
) -> TopicSetting {
    TopicSetting { name, kind, default, synonyms, has_effect: false, meaning }
}

const fn int(min: i32, max: i32) -> SettingKind {
    SettingKind::Int { min, max }
}

const fn long(min: i64) -> SettingKind {
    SettingKind::Long { min }
}

const HOURS: i64 = 60 * MINUTES;

const MINUTES: i64 = 60_000;

/// Every topic setting of Kafka 4.3, by name.
pub const TOPIC_SETTINGS: &[TopicSetting] = &[
    setting(
        "cleanup.policy",
        SettingKind::ListOf(&["compact", "delete"]),
        "delete",
        &[("log.cleanup.policy", 1)],
        "What happens to old records: delete (by time and size), compact (the newest one of each key stays, and records without key are \
         refused), or both.",
    ),
    setting(
        "compression.gzip.level",
        int(-1, 9),
        "-1",
        &[("compression.gzip.level", 1)],
        "Level at which the broker compresses where compression.type is gzip, 1 to 9; -1 is the codec's default, 0 is refused.",
    ),
    shown(
        "compression.lz4.level",
        int(1, 17),
        "9",
        &[("compression.lz4.level", 1)],
        "Level of LZ4 in Kafka; the encoder here has one level.",
    ),
    setting(
        "compression.type",
        SettingKind::OneOf(&["uncompressed", "zstd", "lz4", "snappy", "gzip", "producer"]),
        "producer",
        &[("compression.type", 1)],
        "Codec in which batches are stored; producer keeps them as they were sent.",
    ),
    setting(
        "compression.zstd.level",
        int(-131_072, 22),
        "3",
        &[("compression.zstd.level", 1)],
        "Level at which the broker compresses where compression.type is zstd.",
    ),
    setting(
        "delete.retention.ms",
        long(0),
        "86400000",
        &[("log.cleaner.delete.retention.ms", 1)],
        "How long compaction keeps tombstones, milliseconds.",
    ),
    shown(
        "file.delete.delay.ms",
        long(0),
        "60000",
        &[("log.segment.delete.delay.ms", 1)],
        "How long Kafka waits before it unlinks a file, milliseconds; readers are safe without a delay here.",
    ),
    shown(
        "flush.messages",
        long(1),
        "9223372036854775807",
        &[("log.flush.interval.messages", 1)],
        "Messages between two forced syncs in Kafka; here every acknowledged record is on disk.",
    ),
    shown(
        "flush.ms",
        long(0),
        "9223372036854775807",
        &[("log.flush.interval.ms", 1), ("log.flush.scheduler.interval.ms", 1)],
        "Milliseconds between two forced syncs in Kafka; here every acknowledged record is on disk.",
    ),
    shown(
        "follower.replication.throttled.replicas",
        SettingKind::ThrottledReplicas,
        "",
        &[],
        "Replicas throttled on the follower's side while they are reassigned.",
    ),
    setting(
        "index.interval.bytes",
        int(0, i32::MAX),
        "4096",
        &[("log.index.interval.bytes", 1)],
        "Bytes of batches between two entries of a segment's indexes; less than 32768 counts as 32768.",
    ),
    setting(
        "internal.segment.bytes",
        int(1024, i32::MAX),
        "",
        &[],
        "For tests: a segment size below the least that segment.bytes takes.",
    ),
    shown(
        "leader.replication.throttled.replicas",
        SettingKind::ThrottledReplicas,
        "",
        &[],
        "Replicas throttled on the leader's side while they are reassigned.",
    ),
    shown(
        "local.retention.bytes",
        long(-2),
        "-2",
        &[("log.local.retention.bytes", 1)],
        "Bytes kept locally under tiered storage; -2: as retention.bytes.",
    ),
    shown(
        "local.retention.ms",
        long(-2),
        "-2",
        &[("log.local.retention.ms", 1)],
        "Milliseconds kept locally under tiered storage; -2: as retention.ms.",
    ),
    setting(
        "max.compaction.lag.ms",
        long(1),
        "9223372036854775807",
        &[("log.cleaner.max.compaction.lag.ms", 1)],
        "Longest time for which a record may stay uncompacted, milliseconds.",
    ),
    setting(
        "max.message.bytes",
        int(0, i32::MAX),
        "1048588",
        &[("message.max.bytes", 1)],
        "Largest record batch, compressed, bytes.",
    ),
    setting(
        "message.timestamp.after.max.ms",
        long(0),
        "3600000",
        &[("log.message.timestamp.after.max.ms", 1)],
        "How far a record's timestamp may lie after the broker's clock, milliseconds.",
    ),
    setting(
        "message.timestamp.before.max.ms",
        long(0),
        "9223372036854775807",
        &[("log.message.timestamp.before.max.ms", 1)],
        "How far a record's timestamp may lie before the broker's clock, milliseconds.",
    ),
    setting(
        "message.timestamp.type",
        SettingKind::OneOf(&["CreateTime", "LogAppendTime"]),
        "CreateTime",
        &[("log.message.timestamp.type", 1)],
        "Whose timestamp records carry: the producer's or the broker's.",
    ),
    setting(
        "min.cleanable.dirty.ratio",
        SettingKind::Double { min: 0.0, max: 1.0 },
        "0.5",
        &[("log.cleaner.min.cleanable.ratio", 1)],
        "Share of uncompacted bytes from which a log is compacted.",
    ),
    setting(
        "min.compaction.lag.ms",
        long(0),
        "0",
        &[("log.cleaner.min.compaction.lag.ms", 1)],
        "Shortest time for which a record stays uncompacted, milliseconds.",
    ),
    setting(
        "min.insync.replicas",
        int(1, i32::MAX),
        "1",
        &[("min.insync.replicas", 1)],
        "In-sync replicas without which acks=all is refused; where there are fewer replicas, all of them. A majority is needed in any case.",
    ),
    shown(
        "preallocate",
        SettingKind::Boolean,
        "false",
        &[("log.preallocate", 1)],
        "Whether Kafka preallocates segment files; here they grow.",
    ),
    shown(
        "remote.log.copy.disable",
        SettingKind::Boolean,
        "false",
        &[],
        "Whether a tiered topic stops uploading.",
    ),
    shown(
        "remote.log.delete.on.disable",
        SettingKind::Boolean,
        "false",
        &[],
        "Whether tiered data is deleted once tiered storage is disabled.",
    ),
    shown(
        "remote.storage.enable",
        SettingKind::OneOf(&["false"]),
        "false",
        &[],
        "Whether the topic is tiered; there is no tiered storage.",
    ),
    setting(
        "retention.bytes",
        long(i64::MIN),
        "-1",
        &[("log.retention.bytes", 1)],
        "Bytes of a partition above which its oldest segments go; -1: never.",
    ),
    setting(
        "retention.ms",
        long(-1),
        "604800000",
        &[("log.retention.ms", 1), ("log.retention.minutes", MINUTES), ("log.retention.hours", HOURS)],
        "Age above which a segment goes, milliseconds since its latest timestamp or append; -1: never.",
    ),
    setting(
        "segment.bytes",
        int(1 << 20, i32::MAX),
        "1073741824",
        &[("log.segment.bytes", 1)],
        "Size beyond which a segment does not grow, bytes.",
    ),
    setting(
        "segment.index.bytes",
        int(4, i32::MAX),
        "10485760",
        &[("log.index.size.max.bytes", 1)],
        "Size of an index at which its segment is closed, bytes.",
    ),
    setting(
        "segment.jitter.ms",
        long(0),
        "0",
        &[("log.roll.jitter.ms", 1), ("log.roll.jitter.hours", HOURS)],
        "Largest amount taken off segment.ms at random, milliseconds.",
    ),
    setting(
        "segment.ms",
        long(1),
        "604800000",
        &[("log.roll.ms", 1), ("log.roll.hours", HOURS)],
        "Time between a segment's first timestamp and a record's after which it is closed, milliseconds.",
    ),
    shown(
        "unclean.leader.election.enable",
        SettingKind::Boolean,
        "false",
        &[("unclean.leader.election.enable", 1)],
        "Whether Kafka may elect a replica that lacks acknowledged records; Raft never does.",
    ),
];

/// Topic settings that Kafka 4.0 removed; old deployment files still carry them (KIP-724).
pub(super) const REMOVED: [&str; 3] =
    ["message.format.version", "message.downconversion.enable", "message.timestamp.difference.max.ms"];

/// Settings of a topic that only share groups heed, and that Kafka 4.3 does not have.
pub const QUEUE_SETTINGS: &[TopicSetting] = &[
    shown(
        "delivery.delay.ms",
        SettingKind::Long { min: 0 },
        "0",
        &[],
        "Share groups get a record so many milliseconds after its timestamp, unless its headers say otherwise.",
    ),
    shown(
        "errors.deadletterqueue.group.enable",
        SettingKind::Boolean,
        "false",
        &[],
        "Whether share groups may write their dead letters to this topic.",
    ),
];
