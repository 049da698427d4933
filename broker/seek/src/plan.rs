//! What a seek would do, in offsets and in words, and how it is held to what the user was shown.

use std::collections::BTreeMap;

use alluvium_api::seeks::Jump;
use alluvium_formats::{printable, topic_partition::TopicPartition};

use crate::{Offsets, Refusal, Request, Target};

/// How many partitions or members a sentence names.
const MAX_NAMED: usize = 5;

#[derive(Default)]
pub struct Plan {
    /// Sorted by topic and partition.
    pub jumps: Vec<Jump>,
    /// Where the seek cannot go back as far as was asked.
    pub warnings: Vec<String>,
    /// The number of offsets before the new one, in partitions where the group has no commit although it reads the topic.
    pub(crate) passed_uncommitted: BTreeMap<TopicPartition, u64>,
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
            let effect = effect(jump.replayed.unwrap_or(0), jump.skipped.unwrap_or(0));
            lines.push(format!("{}: {effect}", partition_of(jump)));
        }
        lines
    }

    /// The effect in all partitions where it is known, such as "replays 5 records". `None` if it is known in none.
    pub fn outcome(&self) -> Option<String> {
        if self.jumps.iter().all(|jump| jump.skipped.is_none()) {
            return None;
        }

        let replayed = self.jumps.iter().filter_map(|jump| jump.replayed).sum();
        let skipped = self.jumps.iter().filter_map(|jump| jump.skipped).sum();
        Some(effect(replayed, skipped))
    }

    /// The warning about partitions without a commit, where nobody knows how far the group has read.
    pub fn unknown_effect(&self, group: &str) -> Option<String> {
        if self.passed_uncommitted.is_empty() {
            return None;
        }

        let names: Vec<String> = self.passed_uncommitted.keys().map(ToString::to_string).collect();
        Some(format!(
            "group '{group}' has no committed offset in {}: it may not have read the {} before its new offsets there.",
            listed(&names),
            count_of(self.passed_uncommitted.values().sum(), "record")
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

fn effect(replayed: u64, skipped: u64) -> String {
    match (replayed, skipped) {
        (0, 0) => "neither replays nor skips records".to_owned(),
        (_, 0) => format!("replays {}", count_of(replayed, "record")),
        (0, _) => format!("skips {}", count_of(skipped, "record")),
        _ => format!("replays {} and skips {}", count_of(replayed, "record"), count_of(skipped, "record")),
    }
}

pub(crate) fn count_of(count: u64, noun: &str) -> String {
    format!("{} {noun}{}", printable::digits(count), if count == 1 { "" } else { "s" })
}

pub(crate) fn listed(names: &[String]) -> String {
    let more = if names.len() > MAX_NAMED { ", ..." } else { "" };
    format!("{}{more}", names[..names.len().min(MAX_NAMED)].join(", "))
}
