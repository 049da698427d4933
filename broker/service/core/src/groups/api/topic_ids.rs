//! Commits and reads offsets by topic ID. A consumer of a deleted topic then cannot commit its position for a new topic
//! of the same name. An unknown ID gets UNKNOWN_TOPIC_ID.

use std::{collections::HashMap, sync::Arc};

use alluvium_protocol::{ErrorCode, Str};
use replication::metadata::MetadataImage;
use uuid::Uuid;

use super::{
    ByTopic, Commit, FetchOptions, GroupOffsets, OffsetQuery, PartitionOffset,
    commit::{commit_as_of, reject},
    fetch::failed_offset,
    fetch_offsets,
};
use crate::{access::AccessCheck, broker::Broker, context::Context};

/// Like [`super::commit_offsets`], with `topics` in place of the topics of `commit`.
pub async fn commit_offsets_by_id(
    broker: &Broker,
    context: &Context,
    commit: Commit,
    topics: ByTopic<PartitionOffset, Uuid>,
) -> ByTopic<(i32, ErrorCode), Uuid> {
    let index: fn(&PartitionOffset) -> i32 = |offset| offset.partition;
    if let Err(code) = AccessCheck::new(broker, context).require_group_read(&commit.group_id) {
        return topics.into_iter().map(|topic| reject(topic, index, code)).collect();
    }

    let image = broker.node.metadata();
    let mut unknown = Vec::new();
    let topics = to_names(&image, topics, &mut unknown);
    let results = commit_as_of(broker, context, Commit { topics, ..commit }, Some(&image)).await;

    let unknown = unknown.into_iter().map(|topic| reject(topic, index, ErrorCode::UnknownTopicId));
    to_ids(&image, results).chain(unknown).collect()
}

/// Like [`fetch_offsets`]. A query for all offsets omits those of deleted topics.
pub async fn fetch_offsets_by_id(
    broker: &Arc<Broker>,
    context: &Context,
    queries: Vec<OffsetQuery<Uuid>>,
    options: FetchOptions,
) -> Vec<GroupOffsets<Uuid>> {
    let image = broker.node.metadata();
    let mut unknown = HashMap::<Str, Vec<_>>::new();
    let mut named = Vec::new();
    for OffsetQuery { group_id, member, topics } in queries {
        let topics =
            topics.map(|by_id| to_names(&image, by_id, unknown.entry(group_id.clone()).or_default()));
        named.push(OffsetQuery { group_id, member, topics });
    }

    let groups = fetch_offsets(broker, context, named, options).await;

    let mut results = Vec::with_capacity(groups.len());
    for GroupOffsets { group_id, error, topics } in groups {
        let mut topics: Vec<_> = to_ids(&image, topics).collect();
        let unknown_topics = unknown.remove(&group_id).unwrap_or_default();
        if error == ErrorCode::None {
            let failed = |index| failed_offset(index, ErrorCode::UnknownTopicId);
            for (id, indexes) in unknown_topics {
                topics.push((id, indexes.into_iter().map(failed).collect()));
            }
        }
        results.push(GroupOffsets { group_id, error, topics });
    }
    results
}

/// Moves the topics that `image` lacks to `unknown`.
fn to_names<T>(
    image: &MetadataImage,
    topics: ByTopic<T, Uuid>,
    unknown: &mut ByTopic<T, Uuid>,
) -> ByTopic<T> {
    // A name can be much longer than its ID, so repeats share one copy.
    let mut names = HashMap::new();
    let mut named = Vec::new();
    for (id, partitions) in topics {
        match image.topics_by_id.get(&id) {
            Some(topic) => {
                let name = names.entry(id).or_insert_with(|| Str::from(&*topic.name));
                named.push((name.clone(), partitions));
            }
            None => unknown.push((id, partitions)),
        }
    }
    named
}

fn to_ids<T>(image: &MetadataImage, topics: ByTopic<T>) -> impl Iterator<Item = (Uuid, Vec<T>)> {
    topics.into_iter().filter_map(|(name, partitions)| Some((image.topics.get(&*name)?.id, partitions)))
}
