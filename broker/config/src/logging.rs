//! The `log.level` setting.

use log_store::config::closest;
use tracing::level_filters::{LevelFilter, STATIC_MAX_LEVEL};
use tracing_subscriber::EnvFilter;

/// How the log targets begin: with a crate, or with a name that a log call gives. Modules are not listed, because their
/// names may change between releases.
const TARGET_PREFIXES: [&str; 15] = [
    "alluvium_",
    "alluvium::connection",
    "alluvium::ephemeral",
    "alluvium::server",
    "audit",
    "h2",
    "log_store",
    "metadata",
    "object_store",
    "openraft",
    "replication",
    "rustls",
    "tokio_tungstenite",
    "tungstenite",
    "ureq",
];

/// Parses `log.level` into a filter. openraft reports clean shutdowns and slow peers as errors, so its logs are
/// disabled unless `log.level` names openraft. The `replication` crate logs the real errors.
///
/// # Errors
/// Returns a message that explains why `level` is invalid.
pub fn log_filter(level: &str) -> Result<EnvFilter, String> {
    const LEVELS: [&str; 6] = ["error", "warn", "info", "debug", "trace", "off"];
    // Reject a misspelled level here. `EnvFilter` would treat it as a module name and suppress the logs of all other
    // modules.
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
    // It logs each retry.
    let store = if level.contains("object_store") { "" } else { ",object_store=off" };
    EnvFilter::try_new(format!("{level}{openraft}{store}"))
        .map_err(|error| format!("invalid log filter: {error}"))
}

/// A warning for each directive of `log.level` whose target cannot select any log line.
pub(crate) fn unknown_targets(level: &str) -> Vec<String> {
    let mut warnings = Vec::new();
    for directive in level.split(',').filter(|directive| directive.contains('=')) {
        let target = directive.split(['=', '[']).next().unwrap_or_default().trim();

        // A directive selects every target that begins with its own.
        let is_known = |prefix: &&str| prefix.starts_with(target) || target.starts_with(prefix);
        if !TARGET_PREFIXES.iter().any(is_known) {
            warnings.push(format!(
                "log.level: '{target}' is ignored, because it names no module; each log line shows its module"
            ));
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use crate::Config;

    #[test]
    fn a_filter_that_names_no_module_gets_a_warning() {
        let warnings = |level: &str| Config::with(&[("log.level", level)]).unwrap().warnings;

        for level in [
            "info",
            "warn,alluvium=info,alluvium::connection=warn,audit=off",
            "info,alluvium_service_core::groups=off,replication::tier=warn,log_store=error,openraft=warn",
            "warn,[request]=info,replication[request]=info",
        ] {
            assert_eq!(warnings(level), Vec::<String>::new(), "{level}");
        }

        for target in ["alluvium::gateway", "replicaton", "kafka.controller"] {
            let warnings = warnings(&format!("info,audit=off,{target}=off"));
            assert_eq!(warnings.len(), 1, "{warnings:?}");
            assert!(warnings[0].starts_with(&format!("log.level: '{target}' is ignored")), "{warnings:?}");
        }
    }
}
