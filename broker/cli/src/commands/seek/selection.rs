//! The topics and partitions that a seek is limited to.

use std::collections::{BTreeMap, BTreeSet};

use alluvium_client::{TopicPartition, connection::kafka_failure, failure::Failure};
use alluvium_protocol::ErrorCode;
use consumer_groups::pause::Scope;

use crate::commands::topic::matches_pattern;

/// What `--topics` and `--partitions` select.
pub(crate) struct Selection {
    /// If it is empty, every topic is selected.
    topics: Vec<SelectedTopic>,
    /// For the topics that have no partitions of their own. If it is empty, every partition is selected.
    partitions: BTreeSet<i32>,
}

struct SelectedTopic {
    pattern: String,
    partitions: BTreeSet<i32>,
}

impl SelectedTopic {
    /// Parses `PATTERN` or `PATTERN:PARTITION`.
    fn parse(item: &str) -> Result<Self, Failure> {
        let Some((pattern, partition)) = item.split_once(':') else {
            return Ok(Self { pattern: item.to_owned(), partitions: BTreeSet::new() });
        };
        let Ok(index) = partition.parse() else {
            let message = format!("'{item}': '{partition}' is not a partition number");
            return Err(Failure::usage(item, message).hint("orders, orders:1 or orders:0,2"));
        };
        Ok(Self { pattern: pattern.to_owned(), partitions: BTreeSet::from([index]) })
    }
}

impl Selection {
    /// Parses the two flags. `topics` has been split at its commas, so Kafka's `orders:0,2` arrives as `orders:0` and `2`.
    pub(crate) fn parse(topics: &[String], partitions: &[i32]) -> Result<Self, Failure> {
        let mut selected: Vec<SelectedTopic> = Vec::new();
        for item in topics {
            if let Some(previous) = selected.last_mut()
                && !previous.partitions.is_empty()
                && let Ok(partition) = item.parse()
            {
                previous.partitions.insert(partition);
                continue;
            }

            selected.push(SelectedTopic::parse(item)?);
        }
        Ok(Self { topics: selected, partitions: partitions.iter().copied().collect() })
    }

    /// The topics' names or patterns, without partitions.
    pub(crate) fn patterns(&self) -> Vec<String> {
        self.topics.iter().map(|topic| topic.pattern.clone()).collect()
    }

    /// The topics and partitions as scopes of a pause, which cannot be patterns.
    pub(crate) fn scopes(&self) -> Result<Vec<Scope>, Failure> {
        let mut texts = Vec::new();
        for SelectedTopic { pattern, partitions } in &self.topics {
            if partitions.is_empty() {
                texts.push(pattern.clone());
            }
            texts.extend(partitions.iter().map(|index| format!("{pattern}:{index}")));
        }
        texts.iter().map(|text| text.parse().map_err(|reason: String| Failure::usage(text, reason))).collect()
    }

    pub(crate) fn is_everything(&self) -> bool {
        self.topics.is_empty() && self.partitions.is_empty()
    }

    /// Keeps the selected partitions. Fails if a partition that was named is not among `offsets`.
    pub(crate) fn apply(&self, offsets: &mut BTreeMap<TopicPartition, i64>) -> Result<(), Failure> {
        let has_offsets = !offsets.is_empty();
        offsets.retain(|partition, _| self.contains(partition));

        for topic in &self.topics {
            for index in &topic.partitions {
                let is_named = |found: &TopicPartition| {
                    found.partition == *index && matches_pattern(&topic.pattern, &found.topic)
                };
                if !offsets.keys().any(is_named) {
                    return Err(missing(&format!("{}-{index}", topic.pattern)));
                }
            }
        }

        for index in &self.partitions {
            if has_offsets && !offsets.keys().any(|found| found.partition == *index) {
                return Err(missing(&index.to_string()));
            }
        }
        Ok(())
    }

    pub(super) fn contains(&self, partition: &TopicPartition) -> bool {
        let is_among = |indexes: &BTreeSet<i32>| indexes.is_empty() || indexes.contains(&partition.partition);
        if self.topics.is_empty() {
            return is_among(&self.partitions);
        }

        self.topics.iter().any(|topic| {
            let indexes = if topic.partitions.is_empty() { &self.partitions } else { &topic.partitions };
            matches_pattern(&topic.pattern, &partition.topic) && is_among(indexes)
        })
    }
}

fn missing(partition: &str) -> Failure {
    let what = format!("nothing was moved: partition {partition}");
    let reason = "it does not exist, or there is no offset for it";
    kafka_failure(ErrorCode::UnknownTopicOrPartition.number(), partition, &what, Some(reason))
}
