//! What a seek would do, in offsets and in words, and how it is held to what the user was shown.

use std::collections::BTreeMap;

use alluvium_api::seeks::Jump;
use alluvium_formats::{printable, topic_partition::TopicPartition};

use crate::{Offsets, Refusal, Request, Target, counting::Count};

/// How many partitions or members a sentence names.
const MAX_NAMED: usize = 5;

#[derive(Default)]
pub struct Plan {
    /// Sorted by topic and partition.
    pub jumps: Vec<Jump>,
    /// Where the seek cannot go back as far as was asked.
    pub warnings: Vec<String>,
    /// The records before the new offset, in partitions where the group has no commit although it reads the topic.
    pub(crate) passed_uncommitted: BTreeMap<TopicPartition, Count>,
}

impl Plan {
    pub fn offsets(&self) -> Offsets {
        self.jumps.iter().map(|jump| (partition_of(jump), jump.to)).collect()
    }

    /// The new offsets of the partitions in which records are skipped.
    pub fn forward(&self) -> Offsets {
        self.jumps.iter().filter(|jump| skips(jump)).map(|jump| (partition_of(jump), jump.to)).collect()
    }

    /// The partitions in which records are replayed or skipped, each as "orders-0: replays 5 records".
    pub fn effects(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for jump in self.jumps.iter().filter(|jump| replays(jump) || skips(jump)) {
            lines.push(format!("{}: {}", partition_of(jump), effect(std::slice::from_ref(jump))));
        }
        lines
    }

    /// The effect in all partitions where it is known, such as "replays 5 records". `None` if it is known in none.
    pub fn outcome(&self) -> Option<String> {
        if self.jumps.iter().all(|jump| jump.skipped.is_none()) {
            return None;
        }

        Some(effect(&self.jumps))
    }

    /// The warning about partitions without a commit, where nobody knows how far the group has read.
    pub fn unknown_effect(&self, group: &str) -> Option<String> {
        if self.passed_uncommitted.is_empty() {
            return None;
        }

        let names: Vec<String> = self.passed_uncommitted.keys().map(ToString::to_string).collect();
        let mut unread = Count::default();
        for count in self.passed_uncommitted.values() {
            unread.add(*count);
        }

        let article = if unread.is_upper_bound { "" } else { "the " };
        Some(format!(
            "group '{group}' has no committed offset in {}: it may not have read {article}{} before its new offsets there.",
            listed(&names),
            in_words(unread)
        ))
    }

    /// Keeps the promises of an earlier plan of the same request, which the user has accepted.
    ///
    /// # Errors
    /// A skip would begin with another record than was shown.
    pub fn hold_to(&mut self, request: &Request, shown: &[Jump]) -> Result<(), Refusal> {
        let shown: BTreeMap<TopicPartition, &Jump> =
            shown.iter().map(|jump| (partition_of(jump), jump)).collect();
        let next_offset = |jump: &Jump| jump.next.as_ref().map(|record| record.offset);

        for jump in &mut self.jumps {
            let partition = partition_of(jump);
            let before = shown.get(&partition).copied();

            let shown = before.and_then(next_offset);
            let next = next_offset(jump);
            if shown != next {
                return Err(Refusal::OtherRecord { partition, shown, next });
            }

            // A group that has read past the target in the meantime has ended its replay by itself.
            let has_turned = (replays(jump) && !before.is_some_and(replays))
                || (skips(jump) && !before.is_some_and(skips));
            if has_turned
                && matches!(request.target, Target::Undo(_))
                && let Some(committed) = jump.from
            {
                jump.to = committed;
                jump.replayed = Some(0);
                jump.skipped = Some(0);
                jump.upper_bound = false;
            }
        }
        Ok(())
    }
}

pub(crate) fn partition_of(jump: &Jump) -> TopicPartition {
    TopicPartition { topic: jump.topic.as_str().into(), partition: jump.partition }
}

fn replays(jump: &Jump) -> bool {
    jump.replayed.is_some_and(|count| count > 0)
}

fn skips(jump: &Jump) -> bool {
    jump.skipped.is_some_and(|count| count > 0)
}

fn effect(jumps: &[Jump]) -> String {
    let mut replayed = Count::default();
    let mut skipped = Count::default();
    for jump in jumps {
        let is_upper_bound = jump.upper_bound;
        if replays(jump) {
            replayed.add(Count { records: jump.replayed.unwrap_or(0), is_upper_bound });
        } else if skips(jump) {
            skipped.add(Count { records: jump.skipped.unwrap_or(0), is_upper_bound });
        }
    }

    match (replayed.records, skipped.records) {
        (0, 0) => "neither replays nor skips records".to_owned(),
        (_, 0) => format!("replays {}", in_words(replayed)),
        (0, _) => format!("skips {}", in_words(skipped)),
        _ => format!("replays {} and skips {}", in_words(replayed), in_words(skipped)),
    }
}

fn in_words(count: Count) -> String {
    let mark = if count.is_upper_bound { "up to " } else { "" };
    format!("{mark}{}", count_of(count.records, "record"))
}

pub(crate) fn count_of(count: u64, noun: &str) -> String {
    format!("{} {noun}{}", printable::digits(count), if count == 1 { "" } else { "s" })
}

pub(crate) fn listed(names: &[String]) -> String {
    let more = if names.len() > MAX_NAMED { ", ..." } else { "" };
    format!("{}{more}", names[..names.len().min(MAX_NAMED)].join(", "))
}
