//! Why a seek or a pause is refused.

use std::{fmt, ops::Range};

use alluvium_formats::{time::Rfc3339, topic_partition::TopicPartition};
use consumer_groups::pause::Scope;

use crate::plan::{count_of, listed};

#[derive(Debug, PartialEq, Eq)]
pub enum Refusal {
    /// No partition was named, and the group has no offsets.
    NothingCommitted,
    NoSuchOffset {
        partition: TopicPartition,
        offset: i64,
        log: Range<i64>,
    },
    FutureTime {
        time_ms: i64,
    },
    /// A distance, in a partition where the group is said to continue at the end.
    NothingToCountFrom {
        partition: TopicPartition,
    },
    /// A skip can read only so many records, which are fewer than it is to pass.
    OpenTransaction {
        partition: TopicPartition,
        readable: u64,
    },
    /// The group has moved on, so a skip would pass another record than was shown. `None` is no record.
    OtherRecord {
        partition: TopicPartition,
        shown: Option<i64>,
        next: Option<i64>,
    },
    /// The members, each as its client ID and host, read partitions that are not paused.
    HasMembers {
        members: Vec<String>,
    },
    CannotBePaused {
        reason: String,
    },
    PauseEnded {
        partition: TopicPartition,
    },
    NotReleased {
        obstacle: String,
    },
    /// A timed pause would not end, because an earlier pause lasts longer.
    PausedLonger {
        scope: Scope,
        until_ms: Option<i64>,
    },
}

impl Refusal {
    pub fn message(&self, group: &str) -> String {
        match self {
            Self::NothingCommitted => format!("group '{group}' has no committed offsets to move"),
            Self::NoSuchOffset { partition, offset, log } => format!(
                "nothing was moved: {partition} has no offset {offset}; it starts at {} and ends at {}",
                log.start, log.end
            ),
            Self::FutureTime { time_ms } => {
                format!("nothing was moved: {} is in the future", Rfc3339(*time_ms))
            }
            Self::NothingToCountFrom { partition } => {
                format!("group '{group}' has no committed offset in {partition} to count from")
            }
            Self::OpenTransaction { partition, readable } => format!(
                "nothing was moved: an open transaction holds back the records of {partition}, and group '{group}' has {} to skip before it",
                count_of(*readable, "record")
            ),
            Self::OtherRecord { partition, shown, next } => format!(
                "nothing was moved: group '{group}' has read on in {partition}, where its next record was {} and is now {}",
                RecordAt(*shown),
                RecordAt(*next)
            ),
            Self::HasMembers { members } => format!(
                "group '{group}' cannot be moved while it reads these partitions: it has {}",
                count_of(members.len() as u64, "member")
            ),
            Self::CannotBePaused { reason } => reason.clone(),
            Self::PauseEnded { partition } => {
                format!("nothing was moved: the pause of {partition} ended during the seek")
            }
            Self::NotReleased { obstacle } => {
                format!("nothing was moved: group '{group}' was still waiting for {obstacle}")
            }
            Self::PausedLonger { scope, until_ms } => {
                let place = if *scope == Scope::All { String::new() } else { format!(" in {scope}") };
                let until = until_ms.map_or("it is resumed".to_owned(), |end_ms| Rfc3339(end_ms).to_string());
                format!("'{group}' is already paused{place} until {until}: resume it before a shorter pause")
            }
        }
    }

    /// The advice for `HasMembers`, as in "stop 2 members first: a at host, b at host".
    pub fn members_to_stop(members: &[String]) -> String {
        format!("stop {} first: {}", count_of(members.len() as u64, "member"), listed(members))
    }
}

struct RecordAt(Option<i64>);

impl fmt::Display for RecordAt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(offset) => write!(f, "at offset {offset}"),
            None => f.write_str("yet to be written"),
        }
    }
}
