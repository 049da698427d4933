//! Fallbacks: the defaults of an image or a service unit, which every other source overrides.
//!
//! Earlier images and units named their data directory with a flag, which hid any `log.dir`. A setting that never had an
//! effect must not move a broker away from its data, so the directories are compared before a start.

use std::{collections::BTreeMap, path::Path, time::UNIX_EPOCH};

use log_store::{data_directory::META, wal::last_round::LAST_ROUND};

use super::{Config, ConfigError, Origin, SETTINGS, Sources, Values, environment_name, find};

/// Among `Sources::flags`, those of this name have the lowest precedence instead of the highest.
pub(super) const FLAG: &str = "--fallback";

const DATA_DIR: &str = "log.dir";
const LISTENERS: &str = "listeners";
const ADVERTISED: &str = "advertised.listeners";

/// The variable with a setting's fallback: `log.dir` has `ALLUVIUM_FALLBACK_LOG_DIR`.
pub(super) fn variable_of(setting: &str) -> String {
    environment_name(&format!("fallback.{setting}"))
}

/// A fallback's value, and where it came from.
struct Fallback {
    value: String,
    origin: Origin,
}

fn fallbacks(sources: &Sources) -> BTreeMap<&str, Fallback> {
    let mut fallbacks = BTreeMap::new();
    for setting in SETTINGS {
        let variable = variable_of(setting.name);
        if let Some(value) = sources.environment.get(&variable) {
            fallbacks.insert(
                setting.name,
                Fallback { value: value.clone(), origin: Origin::Environment(variable) },
            );
        }
    }

    for (flag, name, value) in &sources.flags {
        if *flag == FLAG {
            fallbacks.insert(name, Fallback { value: value.clone(), origin: Origin::Flag(FLAG) });
        }
    }
    fallbacks
}

impl Sources {
    /// Adds a value for a setting that applies unless another source sets it.
    ///
    /// # Errors
    /// There is no such setting.
    pub fn add_fallback(&mut self, name: &str, value: String) -> Result<(), ConfigError> {
        let Some(setting) = find(super::names::canonical(name)) else {
            // This gives the error that any other source gets, with its suggestion.
            return super::put(&mut Values::new(), name, &value, Origin::Flag(FLAG));
        };
        self.flags.push((FLAG, setting.name, value));
        Ok(())
    }
}

/// Gives each setting that no source has set its fallback.
pub(super) fn apply(sources: &Sources, values: &mut Values, warnings: &mut Vec<String>) -> Vec<ConfigError> {
    let is_set =
        |values: &Values, name: &str| values.get(name).is_some_and(|(_, origin)| *origin != Origin::Default);
    let mut fallbacks = fallbacks(sources);

    // Advertised addresses belong to the listeners that they were written for.
    if is_set(values, LISTENERS)
        && fallbacks.get(LISTENERS).is_some_and(|listeners| listeners.value != values[LISTENERS].0)
    {
        fallbacks.remove(ADVERTISED);
    }

    // A container with a command of its own has so far used the built-in default.
    let built_in = find(DATA_DIR).map_or("", |setting| setting.default);
    if !is_set(values, DATA_DIR)
        && let Some(fallback) = fallbacks.get(DATA_DIR)
        && has_newer_data(built_in, &fallback.value)
    {
        warnings.push(format!(
            "{DATA_DIR} stays {built_in}, which has this broker's data, instead of {} from {}",
            fallback.value, fallback.origin
        ));
        fallbacks.remove(DATA_DIR);
    }

    let mut errors = Vec::new();
    for (name, Fallback { value, origin }) in fallbacks {
        if !is_set(values, name) {
            errors.extend(super::put(values, name, &value, origin).err());
        }
    }
    errors
}

impl Config {
    /// Checks that a `log.dir` from a file or a variable leaves no data behind in the fallback directory.
    ///
    /// # Errors
    /// [`ConfigError::Contradiction`] if the fallback directory has data, and `log.dir` has none or older data.
    pub fn check_no_data_is_abandoned(&self, sources: &Sources) -> Result<(), ConfigError> {
        let (chosen, origin) = &self.values[DATA_DIR];
        let Some(Fallback { value: fallback, .. }) = fallbacks(sources).remove(DATA_DIR) else {
            return Ok(());
        };

        let was_hidden = matches!(origin, Origin::File(_) | Origin::Environment(_));
        if !was_hidden || !has_newer_data(&fallback, chosen) {
            return Ok(());
        }

        let contents = if last_write(chosen).is_some() { "older data" } else { "no data" };
        Err(ConfigError::Contradiction(format!(
            "{origin}: {DATA_DIR} is {chosen}, which has {contents}, while this broker's data is in {fallback}. \
             Remove the setting to keep using {fallback}, or move the data to {chosen}. \
             To start without that data, pass --data-dir {chosen}"
        )))
    }
}

fn has_newer_data(directory: &str, other: &str) -> bool {
    last_write(directory) > last_write(other)
}

/// When a broker last wrote to a data directory, in whole seconds, which a copy preserves. `None` if it is not one.
fn last_write(directory: &str) -> Option<u64> {
    let modified = |file: &str| {
        let time = Path::new(directory.trim()).join(file).metadata().ok()?.modified().ok()?;
        Some(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs())
    };

    let created = modified(META)?;
    Some(modified(LAST_ROUND).unwrap_or(created))
}
