//! Previews of the commands that leave partitions with fewer replicas.

use std::collections::BTreeMap;

use alluvium_cli_terminal::output::count_of;

/// Counts the partitions that lose replicas.
#[derive(Default)]
pub(crate) struct Reductions {
    partitions: BTreeMap<Reduction, usize>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Reduction {
    topic: String,
    before: usize,
    after: usize,
}

impl Reductions {
    /// Notes the number of replicas of one partition, before and after a change.
    pub(crate) fn add(&mut self, topic: &str, before: usize, after: usize) {
        if after < before {
            *self.partitions.entry(Reduction { topic: topic.to_owned(), before, after }).or_default() += 1;
        }
    }

    /// One line for each topic and pair of numbers.
    pub(crate) fn preview(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (Reduction { topic, before, after }, count) in &self.partitions {
            lines.push(format!(
                "topic '{topic}': {} would go from {before} replicas to {after}, and tolerate {}",
                count_of(*count, "partition"),
                tolerated_failures(*after)
            ));
        }
        lines
    }
}

/// How many of its replicas a Raft group can lose and still accept writes.
pub(crate) fn tolerated_failures(replicas: usize) -> String {
    match replicas.saturating_sub(1) / 2 {
        0 => "no failure".to_owned(),
        failures => count_of(failures, "failure"),
    }
}
