//! Topics as the command line names them: a name stands for itself, and `*` in a pattern for any characters.
//!
//! No topic's name has a `*`, so a name is never taken for a pattern.

use std::sync::Arc;

use alluvium_client::{
    Client,
    failure::{Exit, Failure},
};
use alluvium_protocol::messages::metadata::MetadataTopic;

/// Whether `text`, a name or a pattern, means the topic `name`.
pub(in super::super) fn means(text: &str, name: &str) -> bool {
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

/// Whether `text` means this topic. The cluster's own topics, such as `__consumer_offsets`, have to be named, or meant by a
/// pattern that begins with `__`: `topic delete '*'` is about the user's topics.
pub(super) fn means_topic(text: &str, topic: &MetadataTopic) -> bool {
    means(text, topic.name.as_deref().unwrap_or_default())
        && (!topic.is_internal || !text.contains('*') || text.starts_with("__"))
}

/// The failure if `text` means no topic.
pub(super) fn nothing_named(text: &str) -> Failure {
    let message = match text.contains('*') {
        true => format!("no topic matches '{text}'"),
        false => format!("topic '{text}': no such topic"),
    };
    Failure::local(Exit::NotFound, "NO_SUCH_TOPIC", text, message).hint("alluvium topic list")
}

/// The names of the topics that are meant, each once: names as they are given, whether there is such a topic or not, and
/// the topics of each pattern; the failures are of patterns that match none.
///
/// # Errors
/// No broker answers; none is asked where there is no pattern.
pub(in super::super) async fn topics_named(
    client: &Client,
    given: &[String],
) -> Result<(Vec<Arc<str>>, Vec<Failure>), Failure> {
    let all = match given.iter().any(|text| text.contains('*')) {
        true => client.metadata(None).await?.topics,
        false => Vec::new(),
    };
    let (mut names, mut failures): (Vec<Arc<str>>, _) = (Vec::new(), Vec::new());
    for text in given {
        let mut meant: Vec<Arc<str>> = match text.contains('*') {
            true => all
                .iter()
                .filter(|topic| means_topic(text, topic))
                .filter_map(|topic| topic.name.as_deref().map(Arc::from))
                .collect(),
            false => vec![text.as_str().into()],
        };
        if meant.is_empty() {
            failures.push(nothing_named(text));
        }
        meant.sort();
        names.extend(meant);
    }
    let mut seen = std::collections::HashSet::new();
    names.retain(|name| seen.insert(Arc::clone(name)));
    Ok((names, failures))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_means_itself_and_a_star_any_characters() {
        for (text, means_it, means_not) in [
            ("orders", &["orders"][..], &["orders.eu", "order", "", "Orders"][..]),
            ("orders.*", &["orders.", "orders.eu", "orders.eu.1"], &["orders", "orders-eu", "my.orders.eu"]),
            ("*", &["a", "a.b", ""], &[]),
            ("*.eu", &["orders.eu", ".eu", "a.eu.eu"], &["eu", "orders.eu.1"]),
            ("a*b*c", &["abc", "a1b2c", "abbcc", "acbc"], &["acb", "ab", "abcd"]),
            ("a*a", &["aa", "aba"], &["a"]),
            ("a**b", &["ab", "axb"], &["a"]),
            // other characters of regular expressions and shells mean nothing
            ("a.c", &["a.c"], &["abc"]),
            ("a?", &[], &["ab"]),
        ] {
            for name in means_it {
                assert!(means(text, name), "{text} means {name}");
            }
            for name in means_not {
                assert!(!means(text, name), "{text} does not mean {name}");
            }
        }
    }
}
