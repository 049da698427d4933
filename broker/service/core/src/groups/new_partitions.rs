//! `offsets.new.partitions.from.start`: until a group commits in a partition that was added after its first commit in the topic, its
//! offset there is the log start offset. A consumer with `auto.offset.reset=latest` would otherwise skip what is written before it
//! notices the partition.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use consumer_groups::{
    Carried, GroupError, first_partition_count,
    request::{CommittedOffset, OffsetsByTopic},
};
use replication::metadata::{MetadataImage, TopicInfo};

use super::{Groups, api::OffsetQuery, positions::Position};
use crate::{
    broker::{Broker, BrokerInternals},
    configs::group_settings::GroupSettings,
};

const SETTING: &str = "offsets.new.partitions.from.start";

fn is_enabled(broker: &Broker, image: &MetadataImage, group: &str) -> bool {
    GroupSettings::of(&broker.config(), image, group).text(SETTING) == "true"
}

/// The partitions that the group reads from their start unless it has an offset. If there are none, the range begins
/// at the partition count. `offsets` are the group's in this topic.
pub(super) fn read_from_start(
    broker: &Broker,
    image: &MetadataImage,
    group: &str,
    topic: &TopicInfo,
    offsets: &BTreeMap<i32, CommittedOffset>,
) -> Range<i32> {
    let count = topic.partitions.len() as i32;
    match first_partition_count(offsets, topic.id) {
        Some(first_count) if first_count < count && is_enabled(broker, image, group) => first_count..count,
        _ => count..count,
    }
}

/// Adds the offsets of new partitions to those that OffsetFetch is about to return.
///
/// # Errors
/// This node no longer coordinates the group.
pub(super) async fn add_fetched(
    broker: &Broker,
    query: &OffsetQuery,
    fetched: &mut OffsetsByTopic,
) -> Result<(), GroupError> {
    let group = &*query.group_id;
    let mut image = broker.node.metadata();
    if !is_enabled(broker, &image, group) {
        return Ok(());
    }

    // The consumer may have learned of a partition before this node. If that stays unknown, it counts as existing.
    let mut requested = query.topics.iter().flatten();
    let mut is_complete = requested.all(|(name, indexes)| {
        image.topics.get(&**name).is_none_or(|topic| indexes.iter().all(|index| exists(topic, *index)))
    });
    if !is_complete && let Ok(confirmed) = broker.node.confirmed_metadata().await {
        image = confirmed;
        is_complete = true;
    }

    let first_counts = broker.state::<Groups>().execute(broker, group, |coordinator, _, _| {
        let mut counts = BTreeMap::new();
        for (name, offsets) in coordinator.offsets_of(group).into_iter().flatten() {
            if let Some(topic) = image.topics.get(&**name)
                && let Some(count) = first_partition_count(offsets, topic.id)
            {
                counts.insert(Arc::clone(name), count);
            }
        }
        Ok(counts)
    });
    let first_counts: BTreeMap<Arc<str>, i32> = first_counts.await?;

    let mut missing: Vec<(&TopicInfo, i32)> = Vec::new();
    let mut add_if_missing = |name: &str, index: i32| {
        let is_new = first_counts.get(name).is_some_and(|first_count| index >= *first_count);
        let is_committed = fetched.get(name).is_some_and(|offsets| has_offset(offsets, index));
        if is_new
            && !is_committed
            && let Some(topic) = image.topics.get(name)
            && (exists(topic, index) || !is_complete)
        {
            missing.push((&**topic, index));
        }
    };
    if let Some(requested) = &query.topics {
        for (name, indexes) in requested {
            for index in indexes {
                add_if_missing(name, *index);
            }
        }
    } else {
        for (name, first_count) in &first_counts {
            let count = image.topics.get(&**name).map_or(0, |topic| topic.partitions.len() as i32);
            for index in *first_count..count {
                add_if_missing(name, index);
            }
        }
    }

    // An offset below the log start would be out of range, and the consumer would skip to the end after all.
    missing.sort_by_key(|(topic, index)| !exists(topic, *index));
    let existing = missing.partition_point(|(topic, index)| exists(topic, *index));
    let mut ranges = broker.node.offsets_at_leaders(&missing[..existing]).await.into_iter();

    for (topic, index) in missing {
        let start_offset = ranges.next().flatten().map_or(0, |range| range.start);
        fetched.entry(Arc::clone(&topic.name)).or_default().insert(index, implied(topic, start_offset));
    }
    Ok(())
}

/// To consumers, a negative offset means that none is committed.
fn has_offset(offsets: &BTreeMap<i32, CommittedOffset>, index: i32) -> bool {
    offsets.get(&index).is_some_and(|committed| committed.offset >= 0)
}

fn exists(topic: &TopicInfo, index: i32) -> bool {
    (index as usize) < topic.partitions.len()
}

fn implied(topic: &TopicInfo, offset: i64) -> CommittedOffset {
    CommittedOffset {
        offset,
        leader_epoch: -1,
        metadata: Arc::default(),
        commit_timestamp_ms: -1,
        expire_timestamp_ms: None,
        topic_id: topic.id,
        is_mirrored: false,
        log_epoch: None,
        carried: Carried::default(),
    }
}

/// The new partitions in which this node's groups have not committed yet.
pub(super) fn uncommitted(broker: &Broker) -> Vec<Position> {
    let image = broker.node.metadata();
    let mut found = Vec::new();
    for host in broker.state::<Groups>().coordinators.all(broker) {
        host.read(|groups| {
            for (group, topics) in groups.coordinator.offsets_by_group() {
                for (name, offsets) in topics {
                    let Some(topic) = image.topics.get(&**name) else { continue };
                    let added = read_from_start(broker, &image, group, topic, offsets);
                    found.extend(added.filter(|index| !has_offset(offsets, *index)).map(|partition| {
                        Position {
                            group: Arc::clone(group),
                            topic: Arc::clone(name),
                            partition,
                            is_queue: false,
                            committed: 0,
                            seek_ms: None,
                        }
                    }));
                }
            }
        });
    }
    found
}
