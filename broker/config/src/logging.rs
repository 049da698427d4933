//! The `log.level` setting.

use log_store::config::closest;
use tracing::level_filters::{LevelFilter, STATIC_MAX_LEVEL};
use tracing_subscriber::EnvFilter;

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
    EnvFilter::try_new(format!("{}{level}{openraft}{store}", aliased_directives(level)))
        .map_err(|error| format!("invalid log filter: {error}"))
}

/// Alternative log target names that `log.level` accepts for compatibility with existing configurations, as (alias,
/// module path).
const TARGET_ALIASES: &[(&str, &str)] = &[
    ("alluvium::api::describe_log_dirs", "alluvium_service::admin::api::cluster::log_dirs"),
    ("alluvium::clock", "alluvium_service::clock"),
    ("alluvium::connection::place", "alluvium_service::access::connections"),
    ("alluvium::coordinators", "alluvium_service::coordinators"),
    ("alluvium::gateway", "alluvium_http"),
    ("alluvium::groups", "alluvium_service::groups"),
    ("alluvium::partitions", "alluvium_service::partitions"),
    ("alluvium::producer_memory", "alluvium_service::admission::producer_memory"),
    ("alluvium::queues", "alluvium_service::queues"),
    ("alluvium::security", "alluvium_security"),
    ("alluvium::transactions", "alluvium_service::transactions"),
    ("alluvium_service::operations::cluster", "alluvium_service::admin::api::cluster"),
    ("alluvium_service::operations::mqtt", "alluvium_service::mqtt::api"),
    ("alluvium_service::producer_memory", "alluvium_service::admission::producer_memory"),
    ("alluvium_service::queues::dead_letters", "alluvium_service::sqs::dead_letters"),
    ("alluvium_service::traces", "alluvium_service::broker::options"),
    ("log_store::rescued", "log_store::recovery::spill"),
    ("replication::cluster::hearing", "replication::membership::heartbeat"),
    ("replication::cluster::joining", "replication::cluster::bootstrap"),
    ("replication::cluster::joining", "replication::cluster::registration"),
    ("replication::cluster::known_loss", "replication::peers::known_loss"),
    ("replication::cluster::liveness", "replication::membership::liveness"),
    ("replication::cluster::rejoining", "replication::cluster::registration::rejoin"),
    ("replication::controller", "replication::context::metadata_store"),
    ("replication::elections", "replication::cluster::elections"),
    ("replication::events", "replication::context::events"),
    ("replication::features", "replication::controller::feature_levels"),
    ("replication::files", "replication::storage::background"),
    ("replication::flusher", "replication::storage::flusher"),
    ("replication::members", "replication::cluster::reconfiguration"),
    ("replication::mending", "replication::cluster::repair"),
    ("replication::metadata::controller", "replication::controller"),
    ("replication::metadata::controller_client", "replication::controller::client"),
    ("replication::metadata::features", "replication::controller::feature_levels"),
    ("replication::metadata::store", "replication::context::metadata_store"),
    ("replication::partition::replica", "replication::partition::corruption"),
    ("replication::partition::replicas", "replication::replicas"),
    ("replication::partition::replicas::raft_task", "replication::partition::raft_task"),
    ("replication::partition::rest", "replication::partition::hibernation"),
    ("replication::partition::storage", "replication::storage"),
    ("replication::peers::book", "replication::peers::registry"),
    ("replication::peers::promises", "replication::peers::lost_writes"),
    ("replication::placement", "replication::cluster::placement"),
    ("replication::progress", "replication::membership::progress"),
    ("replication::replicas::raft_task", "replication::partition::raft_task"),
    ("replication::space", "replication::storage::space"),
];

/// Rewrites the `target=level` directives whose target is in `TARGET_ALIASES` to use the real module path. Each output
/// directive ends with a comma. Directives for more specific targets come later, and so take precedence.
fn aliased_directives(filter: &str) -> String {
    let mut directives: Vec<_> = filter.split(',').filter_map(|it| it.trim().split_once('=')).collect();
    directives.sort_by_key(|(target, _)| target.len());
    let mut translated = String::new();
    for (target, level) in directives {
        for (alias, module) in TARGET_ALIASES.iter().filter(|(_, module)| !module.starts_with(target)) {
            let submodule = target.strip_prefix(alias).filter(|rest| rest.starts_with("::"));
            if let Some(rest) = submodule.or(alias.starts_with(target).then_some("")) {
                translated += &format!("{module}{rest}={level},");
            }
        }
    }
    translated
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aliases_select_their_modules() {
        for (filter, added) in [
            ("warn,alluvium=info,replication=off,replication::membership=info", ""),
            ("replication::storage::space=off", ""),
            ("replication::partition::storage::space=off", "replication::storage::space=off,"),
            (
                "replication::partition::replicas=off",
                "replication::replicas=off,replication::partition::raft_task=off,",
            ),
            ("replication::partition=off", "replication::replicas=off,replication::storage=off,"),
            ("alluvium::connection=off", "alluvium_service::access::connections=off,"),
            (
                "alluvium::queues::hosted=info,alluvium::gateway=off",
                "alluvium_http=off,alluvium_service::queues::hosted=info,",
            ),
        ] {
            assert_eq!(aliased_directives(filter), added);
            assert!(log_filter(filter).is_ok());
        }
    }
}
