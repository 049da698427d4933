//! Why a setting is rejected.

use super::suggestions::did_you_mean;

/// What is wrong with a setting of a topic.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingError {
    /// There is no such setting.
    #[error("unknown topic setting '{name}'{}", .suggestion.map(|meant| format!("; {}", did_you_mean(name, meant))).unwrap_or_default())]
    Unknown {
        /// What was given.
        name: String,
        /// What may have been meant.
        suggestion: Option<&'static str>,
    },
    /// A setting of the broker, given for a topic. The topic has a setting of the same meaning under another name.
    #[error(
        "'{name}' is a setting of brokers; did you mean the topic's own, '{topic}'{}?",
        if *.factor == 1 { "" } else { ", which is in milliseconds" }
    )]
    OfBroker {
        /// What was given.
        name: String,
        /// The topic's setting of the same meaning.
        topic: &'static str,
        /// How many units of the topic's setting are one of the broker's.
        factor: i64,
    },
    /// Kafka had it before 4.0.
    #[error("topic setting '{name}' was removed in Kafka 4.0; leave it out")]
    Removed {
        /// What was given.
        name: String,
    },
    /// The value does not fit.
    #[error("'{value}' is no value for '{name}': expected {expected}")]
    Invalid {
        /// The setting.
        name: String,
        /// What was given.
        value: String,
        /// What it takes.
        expected: String,
    },
    /// The shortest compaction lag is above the longest.
    #[error("min.compaction.lag.ms = {min_ms} is above max.compaction.lag.ms = {max_ms}")]
    CompactionLags {
        /// The shortest, milliseconds.
        min_ms: i64,
        /// The longest, milliseconds.
        max_ms: i64,
    },
    /// More than one thing is wrong.
    #[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
    Several(Vec<SettingError>),
}

impl SettingError {
    /// The same error, but for the broker's setting that the value came from.
    pub(super) fn of(self, synonym: &str) -> Self {
        match self {
            Self::Invalid { value, expected, .. } => {
                Self::Invalid { name: synonym.to_owned(), value, expected }
            }
            other => other,
        }
    }
}
