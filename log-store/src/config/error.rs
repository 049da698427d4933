//! Why a setting is rejected.

use super::suggestions::did_you_mean;

/// An invalid topic setting.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingError {
    /// There is no such setting.
    #[error("unknown topic setting '{name}'{}", .suggestion.map(|meant| format!("; {}", did_you_mean(name, meant))).unwrap_or_default())]
    Unknown {
        name: String,
        /// The closest known name.
        suggestion: Option<&'static str>,
    },
    /// A broker setting was given for a topic. The equivalent topic setting has a different name.
    #[error(
        "'{name}' is a broker setting; did you mean the topic setting '{topic}'{}?",
        if *.factor == 1 { "" } else { ", which is in milliseconds" }
    )]
    BrokerSetting {
        name: String,
        /// The equivalent topic setting.
        topic: &'static str,
        /// Multiplier from the broker setting's unit to the topic setting's unit.
        factor: i64,
    },
    /// The setting was removed in Kafka 4.0.
    #[error("topic setting '{name}' was removed in Kafka 4.0; leave it out")]
    Removed { name: String },
    /// The value has the wrong type or is out of range.
    #[error("'{value}' is not a valid value for '{name}': expected {expected}")]
    Invalid {
        name: String,
        value: String,
        /// A description of the valid values.
        expected: String,
    },
    /// The minimum compaction lag exceeds the maximum.
    #[error("min.compaction.lag.ms = {min_ms} is above max.compaction.lag.ms = {max_ms}")]
    CompactionLags { min_ms: i64, max_ms: i64 },
    /// Multiple errors.
    #[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
    Several(Vec<SettingError>),
}

impl SettingError {
    /// Attributes the error to the broker setting that supplied the value.
    pub(super) fn of(self, synonym: &str) -> Self {
        match self {
            Self::Invalid { value, expected, .. } => {
                Self::Invalid { name: synonym.to_owned(), value, expected }
            }
            other => other,
        }
    }
}
