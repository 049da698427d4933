//! Matches topic arguments, which are exact names or patterns in which `*` matches any characters.
//!
//! Topic names cannot contain `*`, so a name is never mistaken for a pattern.

use std::sync::Arc;

use alluvium_client::{
    Client,
    failure::{Exit, Failure},
};
use alluvium_protocol::messages::metadata::MetadataTopic;

/// Whether the name or pattern `text` matches `name`.
pub(crate) fn matches_pattern(text: &str, name: &str) -> bool {
    let mut pieces = text.split('*');
    let Some(mut left) = name.strip_prefix(pieces.next().unwrap_or_default()) else { return false };
    let Some(last) = pieces.next_back() else { return left.is_empty() };
    for piece in pieces {
        match left.split_once(piece) {
            Some((_, behind)) => left = behind,
            None => return false,
        }
    }
    left.ends_with(last)
}

/// Whether `text` matches this topic. Internal topics such as `__consumer_offsets` match only their exact name or a
/// pattern starting with `__`, so that `topic delete '*'` affects only user topics.
pub(super) fn matches_topic(text: &str, topic: &MetadataTopic) -> bool {
    matches_pattern(text, topic.name.as_deref().unwrap_or_default())
        && (!topic.is_internal || !text.contains('*') || text.starts_with("__"))
}

/// The error for a name or pattern that matches no topic.
pub(super) fn no_matching_topic(text: &str) -> Failure {
    let message = if text.contains('*') {
        format!("no topic matches '{text}'")
    } else {
        format!("topic '{text}': no such topic")
    };
    Failure::local(Exit::NotFound, "NO_SUCH_TOPIC", text, message).hint("alluvium topic list")
}

/// Expands patterns to topic names and removes duplicates. Exact names are kept without checking that they exist. Also
/// returns a failure for each pattern that matches nothing.
///
/// Contacts a broker only if there is a pattern.
pub(crate) async fn resolve_topics(
    client: &Client,
    given: &[String],
) -> Result<(Vec<Arc<str>>, Vec<Failure>), Failure> {
    let all = if given.iter().any(|text| text.contains('*')) {
        client.metadata(None).await?.topics
    } else {
        Vec::new()
    };
    let (mut names, mut failures): (Vec<Arc<str>>, _) = (Vec::new(), Vec::new());
    for text in given {
        let mut matched: Vec<Arc<str>> = if text.contains('*') {
            all.iter()
                .filter(|topic| matches_topic(text, topic))
                .filter_map(|topic| topic.name.as_deref().map(Arc::from))
                .collect()
        } else {
            vec![text.as_str().into()]
        };
        if matched.is_empty() {
            failures.push(no_matching_topic(text));
        }
        matched.sort();
        names.extend(matched);
    }
    let mut seen = std::collections::HashSet::new();
    names.retain(|name| seen.insert(Arc::clone(name)));
    Ok((names, failures))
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
