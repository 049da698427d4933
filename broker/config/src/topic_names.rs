//! The rules for topic names and their patterns, and the names of the internal topics.

/// The topic that holds committed offsets and group metadata.
pub const CONSUMER_OFFSETS: &str = "__consumer_offsets";
/// The topic that holds the state of transactions.
pub const TRANSACTION_STATE: &str = "__transaction_state";
/// The topic that holds the earlier offsets of groups.
pub const OFFSET_HISTORY: &str = "__offset_history";
/// The topic in which Apache Kafka stores share group state. Its name is reserved here.
const SHARE_GROUP_STATE: &str = "__share_group_state";
/// The topic that holds MQTT sessions.
pub const MQTT_SESSIONS: &str = "__mqtt_sessions";
/// Topics that clients may not produce to.
pub const INTERNAL: [&str; 4] = [CONSUMER_OFFSETS, TRANSACTION_STATE, OFFSET_HISTORY, SHARE_GROUP_STATE];
/// Reserved, because the metadata log's directory is named like a partition of this topic.
const CLUSTER_METADATA: &str = "__cluster_metadata";
/// Maximum topic name length. It leaves room for the rest of a partition's directory name: `-`, the partition number,
/// and an ID that is added on deletion.
pub const MAX_NAME: usize = 249;

/// Whether this is an internal topic, which clients may not produce to.
pub fn is_internal(name: &str) -> bool {
    INTERNAL.contains(&name)
}

/// Whether lists and totals treat this topic as internal. Only ACLs protect `MQTT_SESSIONS`.
pub fn is_listed_as_internal(name: &str) -> bool {
    is_internal(name) || name == MQTT_SESSIONS
}

/// Returns an error message if the topic name is invalid.
pub fn name_error(name: &str) -> Option<String> {
    if name.is_empty() {
        return Some("a topic's name must not be empty".to_owned());
    }
    if name == "." || name == ".." {
        return Some(format!("a topic cannot be named '{name}'"));
    }
    if name.len() > MAX_NAME {
        return Some(format!(
            "a topic's name has at most {MAX_NAME} characters, this one has {}",
            name.len()
        ));
    }
    let illegal = name.chars().find(|c| !(c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-')))?;
    Some(format!("'{name}' contains {illegal:?}: letters, digits, '.', '_' and '-' are allowed"))
}

/// Like `name_error`, but also rejects reserved names.
pub fn creation_error(name: &str) -> Option<String> {
    if name == CLUSTER_METADATA {
        return Some(format!("'{name}' is reserved"));
    }
    name_error(name)
}

/// Whether `name` matches `pattern`, in which `*` matches any characters.
pub fn matches_pattern(pattern: &str, name: &str) -> bool {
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

/// Whether `pattern` matches this topic. Internal topics such as `__consumer_offsets` match only their exact name or a
/// pattern starting with `__`, so that `topic delete '*'` affects only user topics.
pub fn selects_topic(pattern: &str, name: &str, is_internal: bool) -> bool {
    let may_match_internal = !pattern.contains('*') || pattern.starts_with("__");
    matches_pattern(pattern, name) && (!is_internal || may_match_internal)
}

/// The error message for a name or pattern that matches no topic.
pub fn no_match_message(pattern: &str) -> String {
    if pattern.contains('*') {
        format!("no topic matches '{pattern}'")
    } else {
        format!("topic '{pattern}': no such topic")
    }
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

    #[test]
    fn a_pattern_selects_an_internal_topic_only_if_it_begins_like_one() {
        assert!(selects_topic("*", "orders", false));
        assert!(!selects_topic("*", CONSUMER_OFFSETS, true));
        assert!(selects_topic("__*", CONSUMER_OFFSETS, true));
        assert!(selects_topic(CONSUMER_OFFSETS, CONSUMER_OFFSETS, true));
    }

    #[test]
    fn names_are_checked() {
        for legal in ["a", "A.b_c-9", "__consumer_offsets", &"x".repeat(249)] {
            assert_eq!(name_error(legal), None, "{legal}");
        }
        for illegal in ["", ".", "..", "a b", "a/b", "\u{e9}", "a\0", &"x".repeat(250)] {
            assert!(name_error(illegal).is_some(), "{illegal}");
        }
        assert!(creation_error("__cluster_metadata").is_some());
    }
}
