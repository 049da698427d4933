//! Pauses: the partitions that a group's members must not read for now.
//!
//! ```text
//!   the setting changes ─> the next heartbeat starts a rebalance ─> the new assignment lacks the paused partitions
//!                       ─> the members commit and give them up: they are *released* ─> an administrator may commit
//! ```
//! When a pause ends, another rebalance hands the partitions out again, and their new owners fetch the committed offsets.
//! Members learn of a rebalance only through their heartbeats, so nothing else needs to watch the setting or its expiry.
//!
//! `classic::withheld` and `assigned::withheld` filter the assignments, and `coordinator::pauses` decides on commits.

use std::{cmp::Reverse, fmt, str::FromStr};

use serde::{Deserialize, Serialize};

/// The longest topic name that Kafka allows.
const MAX_TOPIC_BYTES: usize = 249;

/// The classic assignors whose clients take their partitions from the assignment alone. Others, such as that of Kafka
/// Streams, repeat them in the user data, and fail if the two differ.
pub(crate) const FILTERED_ASSIGNORS: [&str; 5] =
    ["range", "roundrobin", "sticky", "cooperative-sticky", KAFKAJS_ASSIGNOR];
pub(crate) const KAFKAJS_ASSIGNOR: &str = "RoundRobinAssigner";

/// What a pause applies to: `*`, `TOPIC` or `TOPIC:PARTITION`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    All,
    Topic(String),
    Partition(String, i32),
}

impl Scope {
    pub fn topic(&self) -> Option<&str> {
        match self {
            Self::All => None,
            Self::Topic(topic) | Self::Partition(topic, _) => Some(topic),
        }
    }

    pub fn partition(&self) -> Option<i32> {
        match self {
            Self::All | Self::Topic(_) => None,
            Self::Partition(_, partition) => Some(*partition),
        }
    }

    /// Whether every partition of `other` is in this scope.
    pub fn includes(&self, other: &Self) -> bool {
        match self {
            Self::All => true,
            Self::Topic(topic) => other.topic() == Some(topic),
            Self::Partition(..) => self == other,
        }
    }
}

impl FromStr for Scope {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "*" {
            return Ok(Self::All);
        }

        let (topic, partition) = match text.split_once(':') {
            Some((topic, partition)) => (topic, Some(partition)),
            None => (text, None),
        };
        let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        if topic.is_empty() || topic.len() > MAX_TOPIC_BYTES || !topic.bytes().all(is_legal) {
            return Err(format!("'{text:.300}' is not *, TOPIC or TOPIC:PARTITION"));
        }

        let Some(partition) = partition else { return Ok(Self::Topic(topic.to_owned())) };
        match partition.parse() {
            Ok(index) if index >= 0 => Ok(Self::Partition(topic.to_owned(), index)),
            _ => Err(format!("'{text:.300}': '{partition:.30}' is not a partition number")),
        }
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::All => f.write_str("*"),
            Self::Topic(topic) => f.write_str(topic),
            Self::Partition(topic, partition) => write!(f, "{topic}:{partition}"),
        }
    }
}

/// One entry of the group setting `paused`: a scope, and optionally `@` and when the pause ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pause {
    pub scope: Scope,
    /// In milliseconds since 1970. `None` lasts until the group is resumed.
    pub until_ms: Option<i64>,
}

impl Pause {
    pub fn is_active(&self, now_ms: i64) -> bool {
        self.until_ms.is_none_or(|until_ms| now_ms < until_ms)
    }

    /// Sorts by scope, and within one scope puts the longest pause first.
    fn order(&self) -> (Option<&str>, Option<i32>, Reverse<i64>) {
        (self.scope.topic(), self.scope.partition(), Reverse(self.until_ms.unwrap_or(i64::MAX)))
    }
}

impl FromStr for Pause {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let Some((scope, expiry)) = text.split_once('@') else {
            return Ok(Self { scope: text.parse()?, until_ms: None });
        };
        let Ok(until_ms) = expiry.parse() else {
            return Err(format!("'{text:.300}': '{expiry:.30}' is not a time in milliseconds since 1970"));
        };
        Ok(Self { scope: scope.parse()?, until_ms: Some(until_ms) })
    }
}

impl fmt::Display for Pause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.until_ms {
            Some(until_ms) => write!(f, "{}@{until_ms}", self.scope),
            None => self.scope.fmt(f),
        }
    }
}

/// The value of the group setting `paused`: pauses, separated by commas. It may include some that have expired.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pauses {
    /// In the order of `Pause::order`, without duplicates.
    entries: Vec<Pause>,
}

impl Pauses {
    pub fn new(mut entries: Vec<Pause>) -> Self {
        entries.sort_unstable_by(|one, other| one.order().cmp(&other.order()));
        entries.dedup();
        Self { entries }
    }

    pub fn entries(&self) -> &[Pause] {
        &self.entries
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Drops the pauses that have expired.
    #[must_use]
    pub fn active(mut self, now_ms: i64) -> Self {
        self.entries.retain(|pause| pause.is_active(now_ms));
        self
    }

    /// Whether the partition is paused at this time.
    pub fn covers(&self, topic: &str, partition: i32, now_ms: i64) -> bool {
        self.has_active(None, None, now_ms)
            || self.has_active(Some(topic), None, now_ms)
            || self.has_active(Some(topic), Some(partition), now_ms)
    }

    /// Like `covers`, for pauses that are known to be active.
    pub fn names(&self, topic: &str, partition: i32) -> bool {
        self.covers(topic, partition, i64::MIN)
    }

    /// Whether the longest pause with exactly this scope is active.
    fn has_active(&self, topic: Option<&str>, partition: Option<i32>, now_ms: i64) -> bool {
        let first = self
            .entries
            .partition_point(|pause| (pause.scope.topic(), pause.scope.partition()) < (topic, partition));
        self.entries.get(first).is_some_and(|pause| {
            pause.scope.topic() == topic && pause.scope.partition() == partition && pause.is_active(now_ms)
        })
    }

    /// When the next pause expires.
    pub fn next_expiry(&self, now_ms: i64) -> Option<i64> {
        self.entries.iter().filter_map(|pause| pause.until_ms).filter(|until_ms| now_ms < *until_ms).min()
    }
}

impl FromStr for Pauses {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut entries = Vec::new();
        for entry in text.split(',').map(str::trim) {
            if !entry.is_empty() {
                entries.push(entry.parse()?);
            }
        }
        Ok(Self::new(entries))
    }
}

impl fmt::Display for Pauses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries: Vec<String> = self.entries.iter().map(Pause::to_string).collect();
        f.write_str(&entries.join(","))
    }
}

/// How far a group's members have followed its pauses. Nodes send this to each other, so its fields may not change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    /// Whether no member can read or commit a paused partition any more.
    pub is_complete: bool,
    /// The members that hold the release up. It may be incomplete without any, during a rebalance or a transaction.
    pub waiting_for: Vec<Holder>,
    /// The group's assignor or protocol type, if its members cannot be paused.
    pub unsupported: Option<String>,
}

/// A member that may still read a paused partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    pub member_id: String,
    pub client_id: String,
    pub client_host: String,
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_partition_is_paused_until_its_last_pause_ends() {
        let pauses: Pauses = "orders:3@10, orders@20,orders:3@30,*@5,bills:0,bills:0".parse().unwrap();
        assert_eq!(pauses.to_string(), "*@5,bills:0,orders@20,orders:3@30,orders:3@10");

        let ends_at = |topic, partition| (0..40).find(|&now_ms| !pauses.covers(topic, partition, now_ms));
        assert_eq!(ends_at("orders", 3), Some(30));
        assert_eq!(ends_at("orders", 2), Some(20));
        assert_eq!(ends_at("bills", 0), None);
        assert_eq!(ends_at("bills", 1), Some(5));
        assert_eq!(pauses.next_expiry(10), Some(20));
        assert_eq!(pauses.active(20).to_string(), "bills:0,orders:3@30");
    }

    #[test]
    fn an_invalid_entry_is_named() {
        for entry in ["a b", ":3", "orders:", "orders:-1", "orders:1:2", "*:1", "orders@", "orders@soon"] {
            let error = format!("ok,{entry}").parse::<Pauses>().unwrap_err();
            assert!(error.starts_with(&format!("'{entry}'")), "{error}");
        }
    }

    proptest! {
        #[test]
        fn what_is_accepted_reads_back_equal(text in "[ab*:@,é 0-2-]{0,12}") {
            if let Ok(pauses) = text.parse::<Pauses>() {
                prop_assert_eq!(pauses.to_string().parse(), Ok(pauses));
            }
        }
    }
}
