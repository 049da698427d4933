//! Settings of a topic: Kafka's table of them, their checks, and the typed [`LogConfig`] that the log uses.
//!
//! ```text
//! set on the topic > the broker's setting of the same meaning (the first synonym that is set) > default
//! ```
//! [`TOPIC_SETTINGS`] has every topic setting of Kafka 4.3. Those without effect here are accepted, checked and shown, too,
//! because tools set them and check the result. The check of a value never depends on another setting, except for the two
//! compaction lags.
//!
//! `table` lists the settings, `setting` validates values, and `suggestions` finds the closest name to a misspelt one.

mod error;
mod setting;
mod suggestions;
mod table;

use std::collections::BTreeMap;

use self::setting::list;
pub use self::suggestions::{closest, did_you_mean};
pub use self::{
    error::SettingError,
    setting::{SettingKind, TopicSetting},
    table::{QUEUE_SETTINGS, TOPIC_SETTINGS},
};
use crate::batch::compression::Codec;

/// `cleanup.policy`: what happens to old records. Both policies may be set, or (from Kafka 4 on) neither.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CleanupPolicy {
    /// Whole segments are removed by time and size.
    pub delete: bool,
    /// Only the latest record of each key stays.
    pub compact: bool,
}

/// `message.timestamp.type`: whose timestamp a record carries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TimestampType {
    /// The producer's.
    #[default]
    CreateTime,
    /// The broker's, of the append.
    LogAppendTime,
}

/// Settings of one log, by Kafka's names in snake case.
#[derive(Clone, Debug, PartialEq)]
pub struct LogConfig {
    /// `segment.bytes`: a segment is closed before it would grow beyond.
    pub segment_bytes: u64,
    /// `segment.ms`: a segment is closed once it spans more than this.
    pub segment_ms: i64,
    /// `segment.jitter.ms`: a segment may be closed up to this much earlier than `segment.ms`, so that segments do not all
    /// close at once.
    pub segment_jitter_ms: i64,
    /// `segment.index.bytes`: a segment is closed once an index is full.
    pub segment_index_bytes: u32,
    /// `index.interval.bytes`: bytes of batches per index entry.
    pub index_interval_bytes: u32,
    /// `retention.ms`; `None` = for ever.
    pub retention_ms: Option<i64>,
    /// `retention.bytes`; `None` = without bound.
    pub retention_bytes: Option<u64>,
    /// `cleanup.policy`.
    pub cleanup_policy: CleanupPolicy,
    /// `max.message.bytes`: the largest batch.
    pub max_message_bytes: u32,
    /// `compression.type`; `None` = as the producer sent it.
    pub compression: Option<Codec>,
    /// `compression.gzip.level`; -1 is the codec's default.
    pub compression_gzip_level: i32,
    /// `compression.lz4.level`: shown, but the LZ4 encoder has no levels.
    pub compression_lz4_level: i32,
    /// `compression.zstd.level`.
    pub compression_zstd_level: i32,
    /// `message.timestamp.type`.
    pub timestamp_type: TimestampType,
    /// `message.timestamp.before.max.ms`: how far a timestamp may lie before the broker's clock.
    pub timestamp_before_max_ms: i64,
    /// `message.timestamp.after.max.ms`: how far after it.
    pub timestamp_after_max_ms: i64,
    /// `min.insync.replicas`.
    pub min_insync_replicas: u32,
    /// `min.cleanable.dirty.ratio`: the log is compacted once more than this part of it was not.
    pub min_cleanable_dirty_ratio: f64,
    /// `min.compaction.lag.ms`: younger records are not compacted.
    pub min_compaction_lag_ms: i64,
    /// `max.compaction.lag.ms`: older records are, whatever their part is.
    pub max_compaction_lag_ms: i64,
    /// `delete.retention.ms`: for how long compaction keeps deletions.
    pub delete_retention_ms: i64,
}

impl Default for LogConfig {
    fn default() -> Self {
        const WEEK_MS: i64 = 7 * 24 * 60 * 60 * 1000;
        Self {
            segment_bytes: 1 << 30,
            segment_ms: WEEK_MS,
            segment_jitter_ms: 0,
            segment_index_bytes: 10 << 20,
            index_interval_bytes: 4096,
            retention_ms: Some(WEEK_MS),
            retention_bytes: None,
            cleanup_policy: CleanupPolicy { delete: true, compact: false },
            max_message_bytes: (1 << 20) + 12,
            compression: None,
            compression_gzip_level: -1,
            compression_lz4_level: 9,
            compression_zstd_level: 3,
            timestamp_type: TimestampType::CreateTime,
            timestamp_before_max_ms: i64::MAX,
            timestamp_after_max_ms: 60 * 60 * 1000,
            min_insync_replicas: 1,
            min_cleanable_dirty_ratio: 0.5,
            min_compaction_lag_ms: 0,
            max_compaction_lag_ms: i64::MAX,
            delete_retention_ms: 24 * 60 * 60 * 1000,
        }
    }
}

impl LogConfig {
    /// The settings of a topic: `defaults` (the broker's), changed by what is set on the topic itself.
    ///
    /// # Errors
    /// A name that is unknown, or a value that its setting does not take.
    pub fn from_settings(
        settings: &BTreeMap<String, String>,
        defaults: &LogConfig,
    ) -> Result<Self, SettingError> {
        let mut config = defaults.clone();
        let settings = normalized(settings)?;
        // `internal.segment.bytes` beats `segment.bytes`, but comes first in the order of names: apply it again at the end.
        let internal = settings.get_key_value("internal.segment.bytes");
        for (name, value) in settings.iter().chain(internal) {
            config.set(TopicSetting::find(name)?, value);
        }
        Ok(config)
    }

    /// The broker's defaults for its topics, from the broker's settings by name.
    ///
    /// # Errors
    /// A value that the topic setting does not take; the error names the broker's setting.
    pub fn from_broker_settings(lookup: impl Fn(&str) -> Option<String>) -> Result<Self, SettingError> {
        let mut config = Self::default();
        let mut settings = BTreeMap::new();
        for setting in TOPIC_SETTINGS {
            let Some((synonym, value)) = setting.broker_value(&lookup) else { continue };
            let value = setting.normalize(&value).map_err(|error| error.of(synonym))?;
            config.set(setting, &value);
            settings.insert(setting.name.to_owned(), value);
        }
        check_compaction_lags(&settings)?;
        Ok(config)
    }

    /// Sets a value that is already in its normal form.
    fn set(&mut self, setting: &TopicSetting, value: &str) {
        fn number<T: std::str::FromStr>(value: &str) -> T {
            value.parse().unwrap_or_else(|_| unreachable!("'{value}' was checked to be such a number"))
        }
        match setting.name {
            "cleanup.policy" => {
                self.cleanup_policy = CleanupPolicy {
                    delete: list(value).any(|policy| policy == "delete"),
                    compact: list(value).any(|policy| policy == "compact"),
                };
            }
            "compression.type" => {
                self.compression = match value {
                    "producer" => None,
                    "uncompressed" => Some(Codec::None),
                    name => Some(
                        name.parse().unwrap_or_else(|_| unreachable!("'{name}' was checked to be a codec")),
                    ),
                };
            }
            "compression.gzip.level" => self.compression_gzip_level = number(value),
            "compression.lz4.level" => self.compression_lz4_level = number(value),
            "compression.zstd.level" => self.compression_zstd_level = number(value),
            "delete.retention.ms" => self.delete_retention_ms = number(value),
            "index.interval.bytes" => self.index_interval_bytes = number(value),
            "internal.segment.bytes" | "segment.bytes" => self.segment_bytes = number(value),
            "max.compaction.lag.ms" => self.max_compaction_lag_ms = number(value),
            "max.message.bytes" => self.max_message_bytes = number(value),
            "message.timestamp.after.max.ms" => self.timestamp_after_max_ms = number(value),
            "message.timestamp.before.max.ms" => self.timestamp_before_max_ms = number(value),
            "message.timestamp.type" => {
                self.timestamp_type = match value {
                    "LogAppendTime" => TimestampType::LogAppendTime,
                    _ => TimestampType::CreateTime,
                };
            }
            "min.cleanable.dirty.ratio" => self.min_cleanable_dirty_ratio = number(value),
            "min.compaction.lag.ms" => self.min_compaction_lag_ms = number(value),
            "min.insync.replicas" => self.min_insync_replicas = number(value),
            "retention.bytes" => self.retention_bytes = u64::try_from(number::<i64>(value)).ok(),
            "retention.ms" => self.retention_ms = Some(number(value)).filter(|retention| *retention >= 0),
            "segment.index.bytes" => self.segment_index_bytes = number(value),
            "segment.jitter.ms" => self.segment_jitter_ms = number(value),
            "segment.ms" => self.segment_ms = number(value),
            _ => debug_assert!(!setting.has_effect, "{} is said to have an effect", setting.name),
        }
    }

    /// The level at which the broker compresses with `codec`.
    pub fn compression_level(&self, codec: Codec) -> Option<i32> {
        match codec {
            Codec::Gzip => Some(self.compression_gzip_level),
            Codec::Lz4 => Some(self.compression_lz4_level),
            Codec::Zstd => Some(self.compression_zstd_level),
            Codec::None | Codec::Snappy => None,
        }
    }
}

/// The settings of a topic in Kafka's normal form. This is the only place that decides whether a topic may have these
/// settings. The normal form matters because tools compare what they wrote with what they read, and alter a topic again and
/// again if a blank or a capital differs.
///
/// # Errors
/// All faults at once.
pub fn normalized(settings: &BTreeMap<String, String>) -> Result<BTreeMap<String, String>, SettingError> {
    let mut errors = Vec::new();
    let mut normal = BTreeMap::new();
    for (name, value) in settings {
        match TopicSetting::find(name).and_then(|setting| setting.normalize(value)) {
            Ok(value) => _ = normal.insert(name.clone(), value),
            Err(error) => errors.push(error),
        }
    }
    errors.extend(check_compaction_lags(&normal).err());
    match errors.len() {
        0 => Ok(normal),
        1 => Err(errors.remove(0)),
        _ => Err(SettingError::Several(errors)),
    }
}

fn check_compaction_lags(settings: &BTreeMap<String, String>) -> Result<(), SettingError> {
    let lag = |name, default| {
        settings.get(name).and_then(|value| value.trim().parse::<i64>().ok()).unwrap_or(default)
    };
    let (min_ms, max_ms) = (lag("min.compaction.lag.ms", 0), lag("max.compaction.lag.ms", i64::MAX));
    if min_ms > max_ms { Err(SettingError::CompactionLags { min_ms, max_ms }) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::{table::REMOVED, *};

    fn from(settings: &[(&str, &str)]) -> Result<LogConfig, SettingError> {
        let settings = settings.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
        LogConfig::from_settings(&settings, &LogConfig::default())
    }

    fn broker(settings: &[(&str, &str)]) -> Result<LogConfig, SettingError> {
        LogConfig::from_broker_settings(|name| {
            settings.iter().find(|(set, _)| *set == name).map(|(_, value)| value.to_string())
        })
    }

    #[test]
    fn the_table_is_sorted_and_its_defaults_are_those_of_the_typed_settings() {
        assert!(TOPIC_SETTINGS.is_sorted_by_key(|setting| setting.name));
        let mut settings = BTreeMap::new();
        for setting in TOPIC_SETTINGS {
            if setting.name != "internal.segment.bytes" {
                assert_eq!(setting.normalize(setting.default).as_deref(), Ok(setting.default));
                settings.insert(setting.name.to_owned(), setting.default.to_owned());
            }
            assert!(setting.meaning.ends_with('.'), "{}", setting.name);
        }
        assert_eq!(LogConfig::from_settings(&settings, &LogConfig::default()), Ok(LogConfig::default()));
    }

    #[test]
    fn every_setting_said_to_have_an_effect_changes_something() {
        for setting in TOPIC_SETTINGS {
            let other = match setting.kind {
                SettingKind::Int { max, .. } => max.min(2_000_000).to_string(),
                SettingKind::Long { .. } => "77777".to_owned(),
                SettingKind::Double { .. } => "0.25".to_owned(),
                SettingKind::Boolean | SettingKind::Text => "true".to_owned(),
                SettingKind::OneOf(words) => {
                    words.iter().find(|word| **word != setting.default).unwrap_or(&"").to_string()
                }
                SettingKind::ListOf(words) => words.join(","),
                SettingKind::ThrottledReplicas => "0:1,1:2".to_owned(),
            };
            if setting.name == "remote.storage.enable" {
                continue;
            }
            let changed = from(&[(setting.name, &other)]).unwrap() != LogConfig::default();
            // The level of LZ4 is kept for DescribeConfigs although the encoder has none.
            assert_eq!(
                changed,
                setting.has_effect || setting.name == "compression.lz4.level",
                "{}",
                setting.name
            );
        }
    }

    #[test]
    fn values_become_typed() {
        let config = from(&[
            ("cleanup.policy", "compact, delete"),
            ("compression.type", "uncompressed"),
            ("retention.ms", "-1"),
            ("retention.bytes", "1000"),
            ("segment.bytes", " 1048576 "),
            ("message.timestamp.type", "LogAppendTime"),
        ])
        .unwrap();
        assert_eq!(config.cleanup_policy, CleanupPolicy { delete: true, compact: true });
        assert_eq!(config.compression, Some(Codec::None));
        assert_eq!((config.retention_ms, config.retention_bytes), (None, Some(1000)));
        assert_eq!((config.segment_bytes, config.timestamp_type), (1 << 20, TimestampType::LogAppendTime));
        assert_eq!(from(&[("retention.bytes", "-1")]).unwrap().retention_bytes, None);
        assert_eq!(
            from(&[("cleanup.policy", "")]).unwrap().cleanup_policy,
            CleanupPolicy { delete: false, compact: false }
        );
    }

    /// Proves: D24 (the names that Kafka 4.0 dropped are refused by name), D11 (the lags).
    #[test]
    fn unknown_removed_and_ill_typed_settings_say_what_is_wrong() {
        let text = |settings: &[(&str, &str)]| from(settings).unwrap_err().to_string();
        assert_eq!(
            text(&[("retention.sm", "1")]),
            "unknown topic setting 'retention.sm'; did you mean 'retention.ms'?"
        );
        assert_eq!(text(&[("colour", "red")]), "unknown topic setting 'colour'");
        for name in REMOVED {
            assert_eq!(
                text(&[(name, "1")]),
                format!("topic setting '{name}' was removed in Kafka 4.0; leave it out")
            );
        }
        assert_eq!(
            text(&[("segment.bytes", "1048575")]),
            "'1048575' is no value for 'segment.bytes': expected a whole number from 1048576 to 2147483647"
        );
        assert_eq!(
            text(&[("compression.type", "brotli")]),
            "'brotli' is no value for 'compression.type': expected one of uncompressed, zstd, lz4, snappy, gzip, producer"
        );
        assert_eq!(
            text(&[("min.compaction.lag.ms", "5"), ("max.compaction.lag.ms", "4")]),
            "min.compaction.lag.ms = 5 is above max.compaction.lag.ms = 4"
        );
        for (name, value) in [
            ("retention.ms", "-2"),
            ("retention.ms", "7d"),
            ("retention.ms", "9223372036854775808"),
            ("min.insync.replicas", "0"),
            ("compression.gzip.level", "0"),
            ("compression.gzip.level", "10"),
            ("compression.zstd.level", "23"),
            ("cleanup.policy", "delete,remove"),
            ("preallocate", "yes"),
            ("min.cleanable.dirty.ratio", "1.1"),
            ("remote.storage.enable", "true"),
            ("leader.replication.throttled.replicas", "0:1,2"),
            ("message.timestamp.type", "createtime"),
        ] {
            assert!(matches!(from(&[(name, value)]), Err(SettingError::Invalid { .. })), "{name} = {value}");
        }
        for (name, value) in [
            ("compression.gzip.level", "-1"),
            ("retention.ms", "0"),
            ("preallocate", "TRUE"),
            ("leader.replication.throttled.replicas", "*"),
            ("follower.replication.throttled.replicas", "0:1, 1:2"),
            ("max.message.bytes", "0"),
        ] {
            assert!(from(&[(name, value)]).is_ok(), "{name} = {value}");
        }
    }

    /// As Kafka 4.3.1 gives back what was set so.
    #[test]
    fn values_come_back_in_kafkas_normal_form() {
        for (name, value, normal) in [
            ("cleanup.policy", "delete, compact", "delete,compact"),
            ("cleanup.policy", "compact,delete", "compact,delete"),
            ("cleanup.policy", "delete,delete", "delete"),
            ("cleanup.policy", "delete,compact,delete", "delete,compact"),
            ("cleanup.policy", "", ""),
            ("preallocate", "False", "false"),
            ("preallocate", " TRUE ", "true"),
            ("remote.storage.enable", "False", "false"),
            ("retention.ms", " 5 ", "5"),
            ("retention.ms", "+5", "5"),
            ("retention.ms", "007", "7"),
            ("min.cleanable.dirty.ratio", ".5", "0.5"),
            ("min.cleanable.dirty.ratio", "5e-1", "0.5"),
            ("min.cleanable.dirty.ratio", "1", "1.0"),
            ("min.cleanable.dirty.ratio", "0.00001", "1.0E-5"),
            ("min.cleanable.dirty.ratio", "1.5e-10", "1.5E-10"),
            ("leader.replication.throttled.replicas", "0:1, 1:2", "0:1,1:2"),
            ("compression.type", " gzip ", "gzip"),
            ("compression.zstd.level", "-0", "0"),
        ] {
            let setting = TopicSetting::find(name).unwrap();
            assert_eq!(setting.normalize(value).as_deref(), Ok(normal), "{name} = {value}");
            assert_eq!(setting.normalize(normal).as_deref(), Ok(normal));
        }
    }

    /// A suggestion with another meaning loses data: `log.retention.ms` does not mean `local.retention.ms`, and 24 hours
    /// are not 24 ms.
    #[test]
    fn a_brokers_setting_leads_to_the_topics_of_the_same_meaning() {
        for setting in TOPIC_SETTINGS {
            for (synonym, factor) in setting.synonyms {
                match TopicSetting::find(synonym) {
                    Ok(found) => assert_eq!(found.name, setting.name),
                    Err(error) => {
                        let error = error.to_string();
                        assert!(error.contains(&format!("'{}'", setting.name)), "{error}");
                        assert_eq!(error.contains("in milliseconds"), *factor != 1, "{error}");
                    }
                }
            }
        }
    }

    #[test]
    fn everything_that_is_wrong_is_said_at_once() {
        let error =
            from(&[("retention.sm", "1"), ("preallocate", "maybe"), ("segment.ms", "0")]).unwrap_err();
        let text = error.to_string();
        assert!(
            ["'retention.ms'?", "'maybe'", "'0' is no value"].iter().all(|part| text.contains(part)),
            "{text}"
        );
    }

    #[test]
    fn of_the_brokers_synonyms_the_strongest_that_is_set_counts() {
        let retention = |settings: &[(&str, &str)]| broker(settings).unwrap().retention_ms;
        let hours = ("log.retention.hours", "2");
        let minutes = ("log.retention.minutes", "3");
        assert_eq!(retention(&[hours]), Some(7_200_000));
        assert_eq!(retention(&[hours, minutes]), Some(180_000));
        assert_eq!(retention(&[hours, minutes, ("log.retention.ms", "5")]), Some(5));
        assert_eq!(retention(&[hours, ("log.retention.ms", "")]), Some(7_200_000));
        assert_eq!(retention(&[("log.retention.hours", "-1")]), None);
        assert_eq!(broker(&[("log.roll.hours", "1")]).unwrap().segment_ms, 3_600_000);
        assert_eq!(broker(&[("message.max.bytes", "5000000")]).unwrap().max_message_bytes, 5_000_000);
        let error = broker(&[("log.retention.ms", "x")]).unwrap_err();
        assert!(error.to_string().contains("'log.retention.ms'"), "{error}");
        let lags = [("log.cleaner.min.compaction.lag.ms", "5"), ("log.cleaner.max.compaction.lag.ms", "4")];
        assert!(matches!(broker(&lags), Err(SettingError::CompactionLags { min_ms: 5, max_ms: 4 })));
        let own = from(&[("retention.ms", "9")]).unwrap();
        assert_eq!(own.retention_ms, Some(9));
    }
}
