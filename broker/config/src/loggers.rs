//! Log levels that can change at run time: Kafka's broker loggers (KIP-412).
//!
//! A logger is a prefix of log targets, with `.` for `::`, because Kafka's tools reject a colon in a name. Its level
//! overrides `log.level` until the process exits. The levels belong to the process, as the `tracing` subscriber does.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, OnceLock, PoisonError},
};

use tracing::level_filters::{LevelFilter, STATIC_MAX_LEVEL};
use tracing_subscriber::{EnvFilter, Registry, reload};

use crate::log_filter;

/// The logger whose level applies to all targets that have none of their own.
pub const ROOT: &str = "root";
/// Only `log.level` sets the level of this logger, so that a client cannot hide its changes.
pub const AUDIT: &str = "audit";

/// The loggers that exist besides those that `log.level` names.
const NAMES: [&str; 16] = [
    ROOT,
    AUDIT,
    "alluvium",
    "alluvium.connection",
    "alluvium_amqp",
    "alluvium_http",
    "alluvium_security",
    "alluvium_service",
    "alluvium_service_mirrors",
    "alluvium_tracing",
    "log_store",
    "object_store",
    "openraft",
    "replication",
    "replication.cluster",
    "replication.tier",
];

static INSTALLED: OnceLock<Loggers> = OnceLock::new();

/// Levels by logger name.
pub type Levels = BTreeMap<String, LevelFilter>;

pub struct Loggers {
    /// The value of `log.level`.
    configured: String,
    /// The levels that `log.level` gives the loggers.
    initial: Levels,
    overrides: Mutex<Levels>,
    filter: reload::Handle<EnvFilter, Registry>,
}

/// The levels of all loggers around a change.
pub struct LevelChange {
    pub before: Levels,
    pub after: Levels,
}

impl Loggers {
    /// Creates the loggers of this process, and returns the filter for its subscriber.
    ///
    /// # Errors
    /// `log_level` is invalid, or the loggers exist already.
    pub fn install(log_level: &str) -> Result<reload::Layer<EnvFilter, Registry>, String> {
        let filter = log_filter(log_level)?;
        let named = log_level.split(',').filter_map(|directive| directive.trim().split_once('='));
        let named = named.map(|(target, _)| target).filter(|target| !target.contains('['));
        let names: BTreeSet<String> = named.chain(NAMES).map(|target| target.replace("::", ".")).collect();
        let initial = levels_of(&filter, names.iter().map(String::as_str));

        let (layer, filter) = reload::Layer::new(filter);
        let loggers = Self { configured: log_level.to_owned(), initial, overrides: Mutex::default(), filter };
        INSTALLED.set(loggers).map_err(|_| "logging is set up already".to_owned())?;
        Ok(layer)
    }

    /// Returns `None` for an embedded broker, whose host sets up logging.
    pub fn installed() -> Option<&'static Self> {
        INSTALLED.get()
    }

    pub fn exists(&self, name: &str) -> bool {
        self.initial.contains_key(name)
    }

    /// The level in effect for each logger.
    ///
    /// # Errors
    /// The subscriber has been dropped.
    pub fn levels(&self) -> Result<Levels, String> {
        let names = self.initial.keys().map(String::as_str);
        self.filter.with_current(|filter| levels_of(filter, names)).map_err(|error| error.to_string())
    }

    /// Sets the levels of existing loggers. `None` removes a logger's override.
    ///
    /// # Errors
    /// A level is more verbose than this build supports. Nothing is changed.
    pub fn change(&self, changes: &BTreeMap<&str, Option<LevelFilter>>) -> Result<LevelChange, String> {
        let mut overrides = self.overrides.lock().unwrap_or_else(PoisonError::into_inner);
        let mut next = overrides.clone();
        for (&name, level) in changes {
            match level {
                Some(level) => next.insert(name.to_owned(), *level),
                None => next.remove(name),
            };
        }

        // Of two directives for the same target, the later one counts.
        let mut directives = vec![self.configured.clone()];
        for (name, level) in &next {
            directives.push(if name == ROOT {
                level.to_string()
            } else {
                format!("{}={level}", target_of(name))
            });
        }
        directives.push(format!("{AUDIT}={}", self.initial[AUDIT]));

        let before = self.levels()?;
        self.filter.reload(log_filter(&directives.join(","))?).map_err(|error| error.to_string())?;
        *overrides = next;
        Ok(LevelChange { before, after: self.levels()? })
    }
}

/// Parses one of Kafka's levels. No event is more severe than ERROR, so FATAL is the same as OFF.
///
/// # Errors
/// The level is unknown, or this build has no events of that level.
pub fn parse_level(text: &str) -> Result<LevelFilter, String> {
    let level = match text.trim().to_ascii_uppercase().as_str() {
        "OFF" | "FATAL" => LevelFilter::OFF,
        "ERROR" => LevelFilter::ERROR,
        "WARN" => LevelFilter::WARN,
        "INFO" => LevelFilter::INFO,
        "DEBUG" => LevelFilter::DEBUG,
        "TRACE" => LevelFilter::TRACE,
        _ => return Err("the levels are OFF, FATAL, ERROR, WARN, INFO, DEBUG and TRACE".to_owned()),
    };
    if level > STATIC_MAX_LEVEL {
        return Err(format!("this build supports {} at most", level_name(STATIC_MAX_LEVEL)));
    }
    Ok(level)
}

/// The level as Kafka spells it.
pub fn level_name(level: LevelFilter) -> String {
    level.to_string().to_ascii_uppercase()
}

fn target_of(logger: &str) -> String {
    logger.replace('.', "::")
}

/// A logger has the level of the longest target that is a prefix of its name. `EnvFilter` shows its directives only as text.
fn levels_of<'a>(filter: &EnvFilter, names: impl Iterator<Item = &'a str>) -> Levels {
    let text = filter.to_string();
    let mut directives: Vec<(&str, LevelFilter)> = Vec::new();
    for directive in text.split(',') {
        let (target, level) = directive.rsplit_once('=').unwrap_or(("", directive));
        if let Ok(level) = level.parse() {
            directives.push((target, level));
        }
    }

    let mut levels = Levels::new();
    for name in names {
        let prefix = if name == ROOT { String::new() } else { target_of(name) };
        let matching = directives.iter().filter(|(target, _)| prefix.starts_with(target));
        let longest = matching.max_by_key(|(target, _)| target.len());
        levels.insert(name.to_owned(), longest.map_or(LevelFilter::OFF, |(_, level)| *level));
    }
    levels
}
