//! Configuration errors.

use std::path::PathBuf;

use super::{Origin, Values, names::shown};

/// An invalid configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// There is no such setting.
    #[error("{origin}: there is no setting '{name}'{}", match suggestion { Some(meant) => format!("; {}", log_store::config::did_you_mean(name, meant)), None => String::new() })]
    Unknown {
        origin: Origin,
        name: String,
        /// The closest valid setting name.
        suggestion: Option<&'static str>,
    },
    /// The value is invalid for the setting.
    #[error("{origin}: {name} = '{value}': {reason}")]
    Invalid {
        origin: Origin,
        name: String,
        value: String,
        /// Why the value is invalid, or what was expected.
        reason: String,
    },
    /// A file could not be read, or is not TOML.
    #[error("{path}: {reason}")]
    File {
        path: PathBuf,
        /// The I/O or parse error.
        reason: String,
    },
    /// The value of an `ALLUVIUM_` environment variable is not UTF-8.
    #[error("environment variable {name}: its value is not UTF-8")]
    NotUtf8 { name: String },
    /// Settings that contradict each other.
    #[error("{0}")]
    Contradiction(String),
    /// Multiple errors.
    #[error("{} settings are invalid:{}", .0.len(), .0.iter().map(|error| format!("\n  {error}")).collect::<String>())]
    Several(Vec<ConfigError>),
}

impl ConfigError {
    /// Joins errors into one; `Ok` if there are none.
    pub(super) fn join(mut errors: Vec<Self>) -> Result<(), Self> {
        match errors.len() {
            0 => Ok(()),
            1 => Err(errors.remove(0)),
            _ => Err(Self::Several(errors)),
        }
    }
}

/// Builds the error for an invalid setting. `value` may be just the offending part.
pub(super) fn invalid(values: &Values, name: &'static str, value: &str, reason: String) -> ConfigError {
    ConfigError::Invalid {
        origin: values[name].1.clone(),
        name: name.to_owned(),
        value: shown(name, value).to_owned(),
        reason,
    }
}

/// A setting of a group or a mirror is unknown, or its value is invalid. Kafka's code for this is INVALID_CONFIG.
#[derive(Debug)]
pub struct InvalidSetting {
    pub reason: String,
}
