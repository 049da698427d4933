//! The topic settings that concern the schema registry.

use super::setting::{SettingKind, TopicSetting};

pub const SCHEMA_OWNER: &str = "schema.registry.owner";

const STRATEGIES: [&str; 6] = [
    "io.confluent.kafka.serializers.subject.TopicNameStrategy",
    "io.confluent.kafka.serializers.subject.RecordNameStrategy",
    "io.confluent.kafka.serializers.subject.TopicRecordNameStrategy",
    "TopicNameStrategy",
    "RecordNameStrategy",
    "TopicRecordNameStrategy",
];

/// The topic settings of the schema registry and of schema validation.
pub const SCHEMA_SETTINGS: &[TopicSetting] = &[
    TopicSetting::new(
        "confluent.key.schema.validation",
        SettingKind::Boolean,
        "false",
        "Whether each key must carry the ID of a schema in its subject.",
    ),
    TopicSetting::new(
        "confluent.key.subject.name.strategy",
        SettingKind::OneOf(&STRATEGIES),
        STRATEGIES[0],
        "How the subject of a key is named.",
    ),
    TopicSetting::new(
        "confluent.value.schema.validation",
        SettingKind::Boolean,
        "false",
        "Whether each value must carry the ID of a schema in its subject.",
    ),
    TopicSetting::new(
        "confluent.value.subject.name.strategy",
        SettingKind::OneOf(&STRATEGIES),
        STRATEGIES[0],
        "How the subject of a value is named.",
    ),
    TopicSetting::new(
        SCHEMA_OWNER,
        SettingKind::Boolean,
        "false",
        "Whether the built-in schema registry owns the topic. Clients then cannot write to it or delete it.",
    ),
    TopicSetting::new(
        "schema.validation.payload",
        SettingKind::Boolean,
        "false",
        "Whether schema validation also decodes the data. On its own, it validates the values.",
    ),
];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SubjectStrategy {
    /// `TOPIC-key` or `TOPIC-value`.
    #[default]
    Topic,
    /// The record's full name.
    Record,
    /// `TOPIC-RECORD`.
    TopicRecord,
}

/// Positions in the pairs of [`SchemaRules`].
const KEYS: usize = 0;
const VALUES: usize = 1;

/// Each pair is for keys and values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SchemaRules {
    validates: [bool; 2],
    pub strategies: [SubjectStrategy; 2],
    pub validates_payload: bool,
    pub is_owned: bool,
}

impl SchemaRules {
    /// Whether keys and values are validated. `schema.validation.payload` on its own validates the values.
    pub fn validates(&self) -> [bool; 2] {
        let [keys, values] = self.validates;
        [keys, values || (self.validates_payload && !keys)]
    }

    pub fn validates_any(&self) -> bool {
        self.validates() != [false; 2]
    }

    /// Sets a normalized value. Returns `false` for a setting of another subject.
    pub(super) fn set(&mut self, name: &str, value: &str) -> bool {
        let strategy = || match value.rsplit('.').next() {
            Some("RecordNameStrategy") => SubjectStrategy::Record,
            Some("TopicRecordNameStrategy") => SubjectStrategy::TopicRecord,
            _ => SubjectStrategy::Topic,
        };

        match name {
            "confluent.key.schema.validation" => self.validates[KEYS] = value == "true",
            "confluent.value.schema.validation" => self.validates[VALUES] = value == "true",
            "confluent.key.subject.name.strategy" => self.strategies[KEYS] = strategy(),
            "confluent.value.subject.name.strategy" => self.strategies[VALUES] = strategy(),
            "schema.validation.payload" => self.validates_payload = value == "true",
            SCHEMA_OWNER => self.is_owned = value == "true",
            _ => return false,
        }
        true
    }
}
