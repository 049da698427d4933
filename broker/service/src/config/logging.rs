//! The `log.level` setting.

use log_store::config::closest;
use tracing::level_filters::{LevelFilter, STATIC_MAX_LEVEL};
use tracing_subscriber::EnvFilter;

/// Parses `log.level` into a filter. openraft's logs are disabled unless the setting names it, because it reports clean
/// shutdowns and slow peers as errors. The `replication` crate logs the real errors.
///
/// # Errors
/// Returns a message that explains why `level` is invalid.
pub fn log_filter(level: &str) -> Result<EnvFilter, String> {
    const LEVELS: [&str; 6] = ["error", "warn", "info", "debug", "trace", "off"];
    // `EnvFilter` would treat a misspelled level as a module name and suppress all other logs.
    let is_level = |word: &str| LEVELS.iter().any(|level| word.eq_ignore_ascii_case(level));
    let words = level.split(',').map(str::trim);
    if let Some(word) = words.into_iter().find(|word| !is_level(word) && !word.contains(['=', '['])) {
        let suggestion = closest(word, LEVELS).map(|level| format!("; did you mean '{level}'?"));
        return Err(format!(
            "'{word}' is not one of {}{}",
            LEVELS.join(", "),
            suggestion.unwrap_or_default()
        ));
    }
    let is_compiled_out = |word: &str| {
        let level = word.rsplit('=').next().and_then(|level| level.trim().parse::<LevelFilter>().ok());
        level > Some(STATIC_MAX_LEVEL)
    };
    if let Some(word) = level.split(',').find(|word| is_compiled_out(word)) {
        return Err(format!(
            "'{}' is more verbose than this build supports: {STATIC_MAX_LEVEL} at most",
            word.trim()
        ));
    }
    let openraft = if level.contains("openraft") { "" } else { ",openraft=off" };
    EnvFilter::try_new(format!("{level}{openraft}")).map_err(|error| format!("invalid log filter: {error}"))
}
