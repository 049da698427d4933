//! Matches topic arguments, which are exact names or patterns in which `*` matches any characters.
//!
//! Topic names cannot contain `*`, so a name is never mistaken for a pattern.

use std::{collections::HashSet, sync::Arc};

use alluvium_cli_terminal::output::Report;
use alluvium_client::{
    Client,
    failure::{Exit, Failure},
};
pub(crate) use alluvium_config::topic_names::matches_pattern;
use alluvium_config::topic_names::{no_match_message, selects_topic};
use alluvium_protocol::messages::metadata::MetadataTopic;

/// Expands patterns to topic names and removes duplicates. Exact names are kept without checking that they exist. Also
/// returns a failure for each pattern that matches nothing.
///
/// Contacts a broker only if there is a pattern.
pub(crate) async fn resolve_topics(
    client: &Client,
    given: &[String],
) -> Result<(Vec<Arc<str>>, Vec<Failure>), Failure> {
    let existing = if has_wildcard(given) { client.metadata(None).await?.topics } else { Vec::new() };

    let mut names: Vec<Arc<str>> = Vec::new();
    let mut failures = Vec::new();
    for pattern in given {
        if !pattern.contains('*') {
            names.push(pattern.as_str().into());
            continue;
        }

        let mut matched: Vec<Arc<str>> = existing
            .iter()
            .filter(|topic| matches_topic(pattern, topic))
            .filter_map(|topic| topic.name.as_deref().map(Arc::from))
            .collect();
        if matched.is_empty() {
            failures.push(no_matching_topic(pattern));
        }
        matched.sort();
        names.extend(matched);
    }

    let mut seen = HashSet::new();
    names.retain(|name| seen.insert(Arc::clone(name)));
    Ok((names, failures))
}

/// Like `resolve_topics`, but adds the failures to `report`.
pub(super) async fn resolve_or_report(
    client: &Client,
    given: &[String],
    report: &mut Report,
) -> Result<Vec<Arc<str>>, Failure> {
    let (topics, failures) = resolve_topics(client, given).await?;
    for failure in failures {
        report.fail(failure);
    }
    Ok(topics)
}

/// Whether any of the arguments is a pattern, and not an exact name.
pub(super) fn has_wildcard(given: &[String]) -> bool {
    given.iter().any(|pattern| pattern.contains('*'))
}

/// Whether `pattern` selects this topic.
pub(super) fn matches_topic(pattern: &str, topic: &MetadataTopic) -> bool {
    selects_topic(pattern, topic.name.as_deref().unwrap_or_default(), topic.is_internal)
}

/// The error for a name or pattern that matches no topic.
pub(super) fn no_matching_topic(pattern: &str) -> Failure {
    let message = no_match_message(pattern);
    Failure::local(Exit::NotFound, "NO_SUCH_TOPIC", pattern, message).hint("alluvium topic list")
}
