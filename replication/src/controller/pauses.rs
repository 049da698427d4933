//! Ends the pauses of a topic with its deletion, so that a new topic of that name does not start paused.

use std::collections::BTreeSet;

use crate::metadata::{Configs, MetadataImage, MetadataRecord, features::PAUSED};

/// Adds to the `records` of a deletion those that remove the `deleted` topics from each group's pauses.
pub(super) fn end_with_topics(
    image: &MetadataImage,
    deleted: &BTreeSet<&str>,
    records: &mut Vec<MetadataRecord>,
) {
    for (group, stored) in &image.group_configs {
        // The settings of a queue that ends with its topic are kept whole for an undelete.
        let has_record = |record: &MetadataRecord| matches!(record, MetadataRecord::GroupConfigs { group: changed, .. } if changed == group);
        if let Some(configs) = without_pauses(stored, deleted)
            && !records.iter().any(has_record)
        {
            records.push(MetadataRecord::GroupConfigs { group: group.clone(), configs });
        }
    }
}

/// `None` if no pause names one of the topics. An entry begins with its topic, as in `orders:3@1800000000000`.
fn without_pauses(stored: &Configs, topics: &BTreeSet<&str>) -> Option<Configs> {
    let is_ended = |entry: &&str| entry.split([':', '@']).next().is_some_and(|topic| topics.contains(topic));
    let (ended, kept): (Vec<&str>, Vec<&str>) = stored.get(PAUSED)?.split(',').partition(is_ended);
    if ended.is_empty() {
        return None;
    }

    let mut configs = stored.clone();
    if kept.is_empty() {
        configs.remove(PAUSED);
    } else {
        configs.insert(PAUSED.to_owned(), kept.join(","));
    }
    Some(configs)
}
