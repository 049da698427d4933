//! The topic settings, each with its type, default and broker synonyms.

use super::setting::{SettingKind, TopicSetting};

/// A setting that the broker acts on.
const fn setting(
    name: &'static str,
    kind: SettingKind,
    default: &'static str,
    synonyms: &'static [(&'static str, i64)],
    meaning: &'static str,
) -> TopicSetting {
    TopicSetting { name, kind, default, synonyms, has_effect: true, meaning }
}

/// A setting that is only validated and reported.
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

/// Factors from the units of broker settings to milliseconds.
const MINUTES: i64 = 60_000;
const HOURS: i64 = 60 * MINUTES;

/// Every topic setting of Kafka 4.4, sorted by name.
pub const TOPIC_SETTINGS: &[TopicSetting] = &[
    setting(
        "cleanup.policy",
        SettingKind::ListOf(&["compact", "delete"]),
        "delete",
        &[("log.cleanup.policy", 1)],
        "Retention policy: delete (by time and size), compact (keep the latest record of each key and reject records \
         without a key), or both.",
    ),
    setting(
        "compression.gzip.level",
        int(-1, 9),
        "-1",
        &[("compression.gzip.level", 1)],
        "Compression level used when compression.type is gzip: 1 to 9, or -1 for the codec's default. 0 is not allowed.",
    ),
    shown(
        "compression.lz4.level",
        int(1, 17),
        "9",
        &[("compression.lz4.level", 1)],
        "LZ4 compression level in Kafka. Ignored: Alluvium's encoder has only one level.",
    ),
    setting(
        "compression.type",
        SettingKind::OneOf(&["uncompressed", "zstd", "lz4", "snappy", "gzip", "producer"]),
        "producer",
        &[("compression.type", 1)],
        "Compression codec for stored batches; 'producer' keeps the producer's codec.",
    ),
    setting(
        "compression.zstd.level",
        int(-131_072, 22),
        "3",
        &[("compression.zstd.level", 1)],
        "Compression level used when compression.type is zstd.",
    ),
    setting(
        "delete.retention.ms",
        long(0),
        "86400000",
        &[("log.cleaner.delete.retention.ms", 1)],
        "How long compaction keeps tombstones, in milliseconds.",
    ),
    shown(
        "file.delete.delay.ms",
        long(0),
        "60000",
        &[("log.segment.delete.delay.ms", 1)],
        "Milliseconds that Kafka waits before deleting a file. Ignored: Alluvium needs no delay to protect reads.",
    ),
    setting(
        "flush.messages",
        long(1),
        "9223372036854775807",
        &[("log.flush.interval.messages", 1)],
        "Records after which a topic with write.caching starts a sync. Other topics sync before they acknowledge.",
    ),
    setting(
        "flush.ms",
        long(0),
        "9223372036854775807",
        &[("log.flush.interval.ms", 1), ("log.flush.scheduler.interval.ms", 1)],
        "Milliseconds within which a topic with write.caching syncs; the default means 100. Other topics always sync.",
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
        "Bytes of log data between index entries; values below 32768 are treated as 32768.",
    ),
    setting(
        "internal.segment.bytes",
        int(1024, i32::MAX),
        "",
        &[],
        "For tests: a segment size that may be below the minimum of segment.bytes.",
    ),
    shown(
        "leader.replication.throttled.replicas",
        SettingKind::ThrottledReplicas,
        "",
        &[],
        "Replicas throttled on the leader's side while they are reassigned.",
    ),
    setting(
        "local.retention.bytes",
        long(-2),
        "-2",
        &[("log.local.retention.bytes", 1)],
        "Bytes kept locally under tiered storage; -2 uses retention.bytes.",
    ),
    setting(
        "local.retention.ms",
        long(-2),
        "-2",
        &[("log.local.retention.ms", 1)],
        "Milliseconds kept locally under tiered storage; -2 uses retention.ms.",
    ),
    setting(
        "max.compaction.lag.ms",
        long(1),
        "9223372036854775807",
        &[("log.cleaner.max.compaction.lag.ms", 1)],
        "Maximum time a record may remain uncompacted, in milliseconds.",
    ),
    shown(
        "max.decompressed.message.bytes",
        int(1, 2_147_483_639),
        "2147483639",
        &[],
        "Kafka's limit for the decompressed size of a record, in bytes. Ignored and not stored.",
    ),
    setting(
        "max.message.bytes",
        int(0, i32::MAX),
        "1048588",
        &[("message.max.bytes", 1)],
        "Maximum size of a record batch after compression, in bytes.",
    ),
    setting(
        "message.timestamp.after.max.ms",
        long(0),
        "3600000",
        &[("log.message.timestamp.after.max.ms", 1)],
        "How far a record's timestamp may be ahead of the broker's clock, in milliseconds.",
    ),
    setting(
        "message.timestamp.before.max.ms",
        long(0),
        "9223372036854775807",
        &[("log.message.timestamp.before.max.ms", 1)],
        "How far a record's timestamp may be behind the broker's clock, in milliseconds.",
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
        "Fraction of uncompacted bytes above which a log is compacted.",
    ),
    setting(
        "min.compaction.lag.ms",
        long(0),
        "0",
        &[("log.cleaner.min.compaction.lag.ms", 1)],
        "Minimum time a record remains uncompacted, in milliseconds.",
    ),
    setting(
        "min.insync.replicas",
        int(1, i32::MAX),
        "1",
        &[("min.insync.replicas", 1)],
        "Minimum number of in-sync replicas for acks=all writes, capped at the replication factor. A majority is always required.",
    ),
    shown(
        "preallocate",
        SettingKind::Boolean,
        "false",
        &[("log.preallocate", 1)],
        "Whether Kafka preallocates segment files. Ignored: segments grow as needed.",
    ),
    shown(
        "remote.copy.lag.bytes",
        long(-1),
        "-1",
        &[],
        "Bytes of newer records after which Kafka uploads a segment. Ignored and not stored.",
    ),
    shown(
        "remote.copy.lag.ms",
        long(-1),
        "0",
        &[],
        "Milliseconds after which Kafka uploads a segment. Ignored and not stored: see remote.log.upload.interval.ms.",
    ),
    setting(
        "remote.log.copy.disable",
        SettingKind::Boolean,
        "false",
        &[],
        "Whether a tiered topic stops uploading.",
    ),
    setting(
        "remote.log.delete.on.disable",
        SettingKind::Boolean,
        "false",
        &[],
        "Whether tiered data is deleted once tiered storage is disabled.",
    ),
    setting(
        "remote.storage.enable",
        SettingKind::Boolean,
        "false",
        &[],
        "Whether the topic is uploaded to the bucket. The default is true if remote.log.storage.url is set.",
    ),
    setting(
        "retention.bytes",
        long(i64::MIN),
        "-1",
        &[("log.retention.bytes", 1)],
        "Partition size in bytes above which the oldest segments are deleted; -1 means no limit.",
    ),
    setting(
        "retention.ms",
        long(-1),
        "604800000",
        &[("log.retention.ms", 1), ("log.retention.minutes", MINUTES), ("log.retention.hours", HOURS)],
        "Age at which a segment is deleted, in milliseconds since its latest timestamp or append; -1 means no limit.",
    ),
    setting(
        "segment.bytes",
        int(1 << 20, i32::MAX),
        "1073741824",
        &[("log.segment.bytes", 1)],
        "Maximum size of a segment, in bytes.",
    ),
    setting(
        "segment.index.bytes",
        int(4, i32::MAX),
        "10485760",
        &[("log.index.size.max.bytes", 1)],
        "Index size at which a segment rolls, in bytes.",
    ),
    setting(
        "segment.jitter.ms",
        long(0),
        "0",
        &[("log.roll.jitter.ms", 1), ("log.roll.jitter.hours", HOURS)],
        "Maximum random jitter subtracted from segment.ms, in milliseconds.",
    ),
    setting(
        "segment.ms",
        long(1),
        "604800000",
        &[("log.roll.ms", 1), ("log.roll.hours", HOURS)],
        "A segment rolls when a record's timestamp is more than this many milliseconds after the segment's first timestamp.",
    ),
    shown(
        "unclean.leader.election.enable",
        SettingKind::Boolean,
        "false",
        &[("unclean.leader.election.enable", 1)],
        "Whether Kafka may elect a replica that lacks acknowledged records; Raft never does.",
    ),
];

/// Settings without effect whose values are validated and then discarded. Earlier releases ignore all settings of a topic
/// that has one they do not know, including its retention. Storing these would need a feature level, and so prevent a
/// rollback.
pub(super) const NOT_STORED: [&str; 3] =
    ["max.decompressed.message.bytes", "remote.copy.lag.bytes", "remote.copy.lag.ms"];

/// Topic settings that Kafka 4.0 removed; old deployment files still carry them (KIP-724).
pub(super) const REMOVED: [&str; 3] =
    ["message.format.version", "message.downconversion.enable", "message.timestamp.difference.max.ms"];

/// Topic settings that affect only share groups and do not exist in Kafka 4.3.
pub const QUEUE_SETTINGS: &[TopicSetting] = &[
    shown(
        "delivery.delay.ms",
        SettingKind::Long { min: 0 },
        "0",
        &[],
        "Share groups receive a record this many milliseconds after its timestamp, unless its headers override the delay.",
    ),
    shown(
        "errors.deadletterqueue.group.enable",
        SettingKind::Boolean,
        "false",
        &[],
        "Whether share groups may write dead-letter records to this topic.",
    ),
];

/// Topic settings for the key index, jobs and named queues. They do not exist in Kafka 4.3.
pub const JOB_SETTINGS: &[TopicSetting] = &[
    setting(
        "dedupe.window.ms",
        long(60_000),
        "300000",
        &[],
        "How long a topic with a key index remembers the alluvium-id header of each record, in milliseconds.",
    ),
    setting(
        "jobs.enable",
        SettingKind::Boolean,
        "false",
        &[],
        "Whether the topic holds jobs and their events. Implies key.index.enable. Can only be set at creation.",
    ),
    setting(
        "key.index.enable",
        SettingKind::Boolean,
        "false",
        &[],
        "Whether records can be read by key and appended conditionally. Can only be set at creation.",
    ),
    setting(
        "retention.wait.for.groups",
        SettingKind::Text,
        "",
        &[],
        "Comma-separated share groups or consumer groups. Retention deletes no record that one of them has not finished.",
    ),
];

pub const DELETION_PROTECTION: &str = "deletion.protection";
pub const DISK_TARGET: &str = "disk.target.enable";

/// Topic settings that decide who may delete records. They do not exist in Kafka 4.3.
pub const RETENTION_SETTINGS: &[TopicSetting] = &[
    setting(
        DELETION_PROTECTION,
        SettingKind::Boolean,
        "false",
        &[],
        "Whether requests to delete, trim or purge the topic, or to shorten its retention, are rejected.",
    ),
    setting(
        DISK_TARGET,
        SettingKind::Boolean,
        "false",
        &[],
        "Whether the oldest records are deleted early when a disk is fuller than log.disk.target.percent.",
    ),
];

pub const WRITE_CACHING: &str = "write.caching";

/// Redpanda's setting, which does not exist in Kafka 4.3. It has no broker default, so that each topic opts in.
pub const CACHING_SETTINGS: &[TopicSetting] = &[setting(
    WRITE_CACHING,
    SettingKind::Boolean,
    "false",
    &[],
    "Whether records are acknowledged before they are synced. If a majority of the replicas loses power, the records \
     of the last flush.ms may be lost.",
)];
