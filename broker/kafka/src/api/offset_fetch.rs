//! OffsetFetch (9), versions 1 to 9: returns the committed offsets of groups.
//!
//! | version | adds |
//! | --- | --- |
//! | 2 | a null topic list selects all offsets; top-level error code |
//! | 5 | leader epochs (KIP-320) |
//! | 6 | flexible encoding |
//! | 7 | `require_stable`: UNSTABLE_OFFSET_COMMIT while a transactional commit is pending (KIP-447) |
//! | 8 | multiple groups (KIP-709) |
//! | 9 | member ID and member epoch (KIP-848) |
//!
//! A partition without a committed offset gets offset -1 and no error. A partition listed twice is returned once,
//! because its commit metadata can be a thousand times larger than its entry in the request.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use alluvium_protocol::{
    ErrorCode, Str,
    messages::offset_fetch::{
        OffsetFetchRequest, OffsetFetchResponse, OffsetFetchResponseGroup, OffsetFetchResponsePartition,
        OffsetFetchResponsePartitions, OffsetFetchResponseTopic, OffsetFetchResponseTopics,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    error::HasErrorCode,
};
use consumer_groups::{
    GroupError, Request, Response,
    request::{CommittedOffset, OffsetFetch, OffsetsByTopic},
};

/// The requested topics and their partitions. `None` means all.
type RequestedTopics = Option<Vec<(Arc<str>, Vec<i32>)>>;

/// The partitions of one group seen so far in a request, for deduplication.
#[derive(Default)]
struct Seen {
    all: bool,
    partitions: HashMap<Arc<str>, HashSet<i32>>,
}

impl Seen {
    /// Returns the partitions in `requested` that have not been seen yet, or `None` if there are none.
    fn rest(&mut self, requested: RequestedTopics) -> Option<RequestedTopics> {
        let Some(mut topics) = requested else {
            return (!std::mem::replace(&mut self.all, true)).then_some(None);
        };
        topics.retain_mut(|(name, partitions)| {
            let asked_for_none = partitions.is_empty();
            let seen = self.partitions.entry(Arc::clone(name)).or_default();
            partitions.retain(|partition| seen.insert(*partition));
            asked_for_none || !partitions.is_empty()
        });
        (!topics.is_empty()).then_some(Some(topics))
    }
}

pub async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: OffsetFetchRequest,
) -> OffsetFetchResponse {
    if context.version >= 8 {
        let mut groups = Vec::with_capacity(request.groups.len());
        let mut seen: HashMap<Str, Seen> = HashMap::new();
        for group in request.groups {
            let requested: RequestedTopics = group.topics.map(|topics| {
                topics.into_iter().map(|topic| (Arc::from(&*topic.name), topic.partition_indexes)).collect()
            });
            // As in Kafka, a group may be listed more than once with different topics.
            let first = !seen.contains_key(&group.group_id);
            let rest = seen.entry(group.group_id.clone()).or_default().rest(requested);
            let requested = match rest {
                Some(requested) => requested,
                None if first => Some(Vec::new()),
                None => continue,
            };
            let mut fetched = fetch(broker, &group.group_id, requested, request.require_stable).await;
            if fetched.is_ok()
                && (group.member_id.as_ref().is_some_and(|id| !id.is_empty()) || group.member_epoch >= 0)
            {
                let (id, member) = (&group.group_id, group.member_id.as_deref().unwrap_or_default());
                fetched = broker
                    .groups
                    .act(broker, id, |groups, _, _| groups.check_fetch(id, member, group.member_epoch))
                    .await
                    .and(fetched);
            }
            groups.push(match fetched {
                Ok(topics) => OffsetFetchResponseGroup { group_id: group.group_id, topics, error_code: 0 },
                Err(error) => OffsetFetchResponseGroup {
                    group_id: group.group_id,
                    topics: Vec::new(),
                    error_code: error.code().number(),
                },
            });
        }
        return OffsetFetchResponse { groups, ..OffsetFetchResponse::default() };
    }
    let requested: RequestedTopics = request.topics.map(|topics| {
        topics.into_iter().map(|topic| (Arc::from(&*topic.name), topic.partition_indexes)).collect()
    });
    let requested = Seen::default().rest(requested).unwrap_or_else(|| Some(Vec::new()));
    match fetch(broker, &request.group_id, requested.clone(), request.require_stable).await {
        Ok(topics) => {
            let topics = topics.into_iter().map(single).collect();
            OffsetFetchResponse { topics, ..OffsetFetchResponse::default() }
        }
        Err(error) => {
            let code = error.code().number();
            // Version 1 has no top-level error code, so set the error on each partition.
            let topics = match (context.version, requested) {
                (..=1, Some(requested)) => {
                    requested.into_iter().map(|(name, partitions)| failed(&name, partitions, code)).collect()
                }
                _ => Vec::new(),
            };
            OffsetFetchResponse { topics, error_code: code, ..OffsetFetchResponse::default() }
        }
    }
}

async fn fetch(
    broker: &Broker,
    group_id: &str,
    requested: RequestedTopics,
    names_unstable: bool,
) -> Result<Vec<OffsetFetchResponseTopics>, GroupError> {
    let fetch = OffsetFetch { group_id: Arc::from(group_id), topics: requested.clone(), names_unstable };
    let (mut stored, unstable) =
        match broker.groups.ask(broker, group_id, Request::OffsetFetch(fetch)).await? {
            Response::OffsetFetch(stored, unstable) => (stored, unstable),
            other => unreachable!("unexpected response to OffsetFetch: {other:?}"),
        };
    drop_offsets_of_recreated_topics(broker, &mut stored);
    let mut topics: Vec<_> = match requested {
        Some(requested) => requested
            .into_iter()
            .map(|(name, partitions)| topic_response(&stored, &name, partitions))
            .collect(),
        None => stored
            .iter()
            .map(|(name, partitions)| OffsetFetchResponseTopics {
                name: Str::from(&**name),
                partitions: partitions
                    .iter()
                    .map(|(index, stored)| partition(*index, Some(stored)))
                    .collect(),
            })
            .collect(),
    };
    for topic in &mut topics {
        let Some(indexes) = unstable.get(&*topic.name) else { continue };
        for answer in topic.partitions.iter_mut().filter(|it| indexes.contains(&it.partition_index)) {
            let error_code = ErrorCode::UnstableOffsetCommit.number();
            *answer = OffsetFetchResponsePartitions { error_code, ..partition(answer.partition_index, None) };
        }
    }
    Ok(topics)
}

/// Filters out offsets committed for a deleted topic of the same name. Topic deletion removes them too, but
/// asynchronously.
fn drop_offsets_of_recreated_topics(broker: &Broker, stored: &mut OffsetsByTopic) {
    stored.retain(|name, partitions| {
        let Some(topic) = broker.partitions.topic(name) else { return true };
        partitions.retain(|_, offset| offset.topic_id.is_nil() || offset.topic_id == topic.info.id);
        !partitions.is_empty()
    });
}

fn topic_response(
    stored: &OffsetsByTopic,
    name: &Arc<str>,
    partitions: Vec<i32>,
) -> OffsetFetchResponseTopics {
    let of_topic = stored.get(name);
    OffsetFetchResponseTopics {
        name: Str::from(&**name),
        partitions: partitions
            .into_iter()
            .map(|index| partition(index, of_topic.and_then(|stored| stored.get(&index))))
            .collect(),
    }
}

fn partition(partition_index: i32, stored: Option<&CommittedOffset>) -> OffsetFetchResponsePartitions {
    OffsetFetchResponsePartitions {
        partition_index,
        committed_offset: stored.map_or(-1, |stored| stored.offset),
        committed_leader_epoch: stored.map_or(-1, |stored| stored.leader_epoch),
        metadata: Some(stored.map(|stored| Str::from(&*stored.metadata)).unwrap_or_default()),
        error_code: 0,
    }
}

fn single(topic: OffsetFetchResponseTopics) -> OffsetFetchResponseTopic {
    OffsetFetchResponseTopic {
        name: topic.name,
        partitions: topic
            .partitions
            .into_iter()
            .map(|partition| OffsetFetchResponsePartition {
                partition_index: partition.partition_index,
                committed_offset: partition.committed_offset,
                committed_leader_epoch: partition.committed_leader_epoch,
                metadata: partition.metadata,
                error_code: partition.error_code,
            })
            .collect(),
    }
}

fn failed(name: &str, partitions: Vec<i32>, error_code: i16) -> OffsetFetchResponseTopic {
    let mut topic = single(OffsetFetchResponseTopics {
        name: Str::from(name),
        partitions: partitions.into_iter().map(|index| partition(index, None)).collect(),
    });
    for partition in &mut topic.partitions {
        partition.error_code = error_code;
    }
    topic
}
