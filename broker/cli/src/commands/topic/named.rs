//! Matches topic arguments, which are exact names or patterns in which `*` matches any characters.
//!
//! Topic names cannot contain `*`, so a name is never mistaken for a pattern.

use std::{collections::HashSet, sync::Arc};

use alluvium_cli_terminal::output::Report;
use alluvium_client::{
    Client,
    failure::{Exit, Failure},
};
use alluvium_protocol::messages::metadata::MetadataTopic;

/// Whether `name` matches `pattern`, which may be an exact name.
pub(crate) fn matches_pattern(pattern: &str, name: &str) -> bool {
    let mut pieces = pattern.split('*');
    let prefix = pieces.next().unwrap_or_default();
    let Some(mut rest) = name.strip_prefix(prefix) else { return false };
    let Some(suffix) = pieces.next_back() else { return rest.is_empty() };

    for piece in pieces {
        let Some((_, after_piece)) = rest.split_once(piece) else { return false };
        rest = after_piece;
    }
    rest.ends_with(suffix)
}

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

/// Whether `pattern` matches this topic. Internal topics such as `__consumer_offsets` match only their exact name or a
/// pattern starting with `__`, so that `topic delete '*'` affects only user topics.
pub(super) fn matches_topic(pattern: &str, topic: &MetadataTopic) -> bool {
    let may_match_internal = !pattern.contains('*') || pattern.starts_with("__");
    matches_pattern(pattern, topic.name.as_deref().unwrap_or_default())
        && (!topic.is_internal || may_match_internal)
}

/// The error for a name or pattern that matches no topic.
pub(super) fn no_matching_topic(pattern: &str) -> Failure {
    let message = if pattern.contains('*') {
        format!("no topic matches '{pattern}'")
    } else {
        format!("topic '{pattern}': no such topic")
    };
    Failure::local(Exit::NotFound, "NO_SUCH_TOPIC", pattern, message).hint("alluvium topic list")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_match_exactly_and_star_matches_anything() {
        for (text, matching, not_matching) in [
            ("orders", &["orders"][..], &["orders.eu", "order", "", "Orders"][..]),
            ("orders.*", &["orders.", "orders.eu", "orders.eu.1"], &["orders", "orders-eu", "my.orders.eu"]),
            ("*", &["a", "a.b", ""], &[]),
            ("*.eu", &["orders.eu", ".eu", "a.eu.eu"], &["eu", "orders.eu.1"]),
            ("a*b*c", &["abc", "a1b2c", "abbcc", "acbc"], &["acb", "ab", "abcd"]),
            ("a*a", &["aa", "aba"], &["a"]),
            ("a**b", &["ab", "axb"], &["a"]),
            // Other regex and glob metacharacters are literal.
            ("a.c", &["a.c"], &["abc"]),
            ("a?", &[], &["ab"]),
        ] {
            for name in matching {
                assert!(matches_pattern(text, name), "{text} means {name}");
            }
            for name in not_matching {
                assert!(!matches_pattern(text, name), "{text} does not mean {name}");
            }
        }
    }
}
