//! The `ALLUVIUM_` environment variables.

use std::fmt;

use log_store::config::{TOPIC_SETTINGS, closest};

use super::{CLIENT_SETTINGS, ConfigError, SETTINGS, Sources, names::setting_names};

/// The environment variable for a setting: `log.retention.ms` is `ALLUVIUM_LOG_RETENTION_MS`.
pub fn environment_name(setting: &str) -> String {
    let mut name = String::from("ALLUVIUM_");
    name.extend(
        setting.chars().map(|c| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' }),
    );
    name
}

/// An `ALLUVIUM_` variable that matches no setting. Displays as a warning.
#[derive(Debug)]
pub struct UnknownVariable {
    name: String,
    /// The variable that was probably meant.
    pub suggestion: Option<String>,
}

impl UnknownVariable {
    /// The error for a misspelt setting of the broker, which may be one that keeps records or restricts access.
    pub(super) fn as_error(&self) -> Option<ConfigError> {
        let meant = self.suggestion.as_ref()?;
        let is_setting = setting_names().any(|setting| environment_name(setting) == *meant);
        // Kubernetes adds such variables for each service whose name begins with `alluvium-`.
        let is_service_link = self.name.contains("_PORT") || self.name.contains("_SERVICE_");

        let message = format!("environment variable {} matches no setting; did you mean {meant}?", self.name);
        (is_setting && !is_service_link).then_some(ConfigError::Contradiction(message))
    }
}

impl fmt::Display for UnknownVariable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "environment variable {} matches no setting and is ignored", self.name)?;
        match &self.suggestion {
            Some(suggestion) => write!(f, "; did you mean {suggestion}?"),
            None => Ok(()),
        }
    }
}

/// Lists the unrecognized `ALLUVIUM_` environment variables.
pub fn unknown_variables(sources: &Sources) -> Vec<UnknownVariable> {
    // Ignore the variables that Docker and Kubernetes inject for a container or service named alluvium, and those used
    // by this project's tests.
    const OTHERS: [&str; 10] = [
        "PORT",
        "SERVICE_",
        "ENV_",
        "NAME",
        "REQUIRE_CLIENTS",
        "SEED",
        "CASES",
        "CRASH_",
        "BLESS",
        "UPDATE_SCRIPTS",
    ];
    let is_unrelated = |name: &str| {
        let rest = name.trim_start_matches("ALLUVIUM_");
        rest == "PEER" || OTHERS.iter().any(|prefix| rest.starts_with(prefix))
    };
    let clients = CLIENT_SETTINGS.iter().flat_map(|setting| [Some(setting.variable), setting.variable_alias]);
    let known: Vec<String> = setting_names()
        .map(environment_name)
        .chain(SETTINGS.iter().map(|setting| super::fallbacks::variable_of(setting.name)))
        .chain(clients.flatten().map(str::to_owned))
        .chain(sources.known_variables.iter().cloned())
        .collect();
    let ours = sources.environment.keys().filter(|name| name.starts_with("ALLUVIUM_"));
    ours.filter(|name| !known.contains(name) && !is_unrelated(name))
        .map(|name| {
            let meant = SETTINGS.iter().map(|setting| setting.name).find(|setting| {
                // Recognize variables named after the topic-level setting, such as `ALLUVIUM_RETENTION_MS`.
                TOPIC_SETTINGS.iter().any(|topic| {
                    environment_name(topic.name) == **name
                        && topic.synonyms.first().is_some_and(|(synonym, _)| synonym == setting)
                })
            });
            let suggestion = meant
                .map(environment_name)
                .or_else(|| closest(name, known.iter().map(String::as_str)).map(str::to_owned));
            UnknownVariable { name: name.clone(), suggestion }
        })
        .collect()
}
