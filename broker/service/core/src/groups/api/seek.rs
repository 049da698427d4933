//! Commits the offsets of a seek.

use std::collections::BTreeMap;

use alluvium_protocol::Str;
use consumer_groups::SEEK_GENERATION;

use super::routed::{self, Commits};
use crate::{
    caller::Caller,
    error::ServiceError,
    groups::audit::{OffsetMove, record_moves},
};

/// Offsets by topic and partition.
pub type Offsets = BTreeMap<String, BTreeMap<i32, i64>>;

/// Commits the offsets, all or none, and records the reset in the audit trail. The group must be empty, or the
/// partitions paused.
pub async fn commit(caller: &Caller, group: &str, offsets: &Offsets) -> Result<(), ServiceError> {
    let earlier = routed::committed(caller, group).await?;
    let mut topics: BTreeMap<String, Commits> = BTreeMap::new();
    for (topic, partitions) in offsets {
        let commits = partitions.iter().map(|(&index, &offset)| (index, (offset, Str::default())));
        topics.insert(topic.clone(), commits.collect());
    }

    let as_seek = Some((Str::default(), SEEK_GENERATION));
    routed::commit_topics(caller, group, as_seek, topics).await?;

    for (topic, partitions) in offsets {
        let mut moves = Vec::new();
        for (&partition, &to) in partitions {
            let from = earlier.get(topic).and_then(|commits| commits.get(&partition));
            moves.push(OffsetMove { partition, from: from.map(|(offset, _)| *offset), to });
        }
        record_moves(&caller.broker, &caller.context, "offsets_reset", group, topic, &moves);
    }
    Ok(())
}
