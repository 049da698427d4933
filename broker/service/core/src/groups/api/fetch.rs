//! Reads the committed offsets of consumer groups.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use alluvium_protocol::{ErrorCode, Str};
use consumer_groups::{
    GroupError, Request, Response,
    request::{CommittedOffset, OffsetFetch, OffsetsByTopic},
};
use replication::metadata::{
    UndeleteStage,
    access::acl::{Operation::Describe, ResourceType::Group},
};

use super::{ByTopic, PartitionOffset};
use crate::{
    access::{AccessCheck, authorize_each},
    broker::{Broker, BrokerInternals},
    context::Context,
    error::HasErrorCode,
    groups::{Groups, lost_records, new_partitions},
};

pub struct OffsetQuery<Topic = Str> {
    pub group_id: Str,
    /// A member ID and member epoch to validate (KIP-848).
    pub member: Option<(Str, i32)>,
    /// `None` selects all committed offsets.
    pub topics: Option<ByTopic<i32, Topic>>,
}

#[derive(Clone, Copy, Default)]
pub struct FetchOptions {
    /// Fail a partition with UNSTABLE_OFFSET_COMMIT while a transactional commit is pending (KIP-447).
    pub require_stable: bool,
    /// Repeat a coordinator error on each requested partition, instead of returning no topics.
    pub errors_on_partitions: bool,
}

pub struct GroupOffsets<Topic = Str> {
    pub group_id: Str,
    pub error: ErrorCode,
    pub topics: ByTopic<(PartitionOffset, ErrorCode), Topic>,
}

/// Requires DESCRIBE on each group and topic. An unauthorized topic gets an error if it was requested by name, and is
/// omitted if all topics were requested.
///
/// A partition that is listed twice is returned only once. Its commit metadata can be a thousand times larger than its
/// entry in the request, so repeats would let a small request cause a huge response.
pub async fn fetch_offsets(
    broker: &Arc<Broker>,
    context: &Context,
    queries: Vec<OffsetQuery>,
    options: FetchOptions,
) -> Vec<GroupOffsets> {
    let access = AccessCheck::new(broker, context);
    let (queries, denied) =
        authorize_each(queries, |query| access.require(Describe, (Group, &query.group_id)));

    let mut groups = Vec::with_capacity(queries.len());
    let mut seen = HashMap::<Str, Seen>::new();
    for query in queries {
        // As in Kafka, a group may be listed more than once with different topics.
        let is_first = !seen.contains_key(&query.group_id);
        let topics = match seen.entry(query.group_id.clone()).or_default().take_unseen(query.topics) {
            Unseen::AllOffsets => None,
            Unseen::Partitions(topics) => Some(topics),
            // Each group gets a result, even if it asks for nothing.
            Unseen::Nothing if is_first => Some(Vec::new()),
            Unseen::Nothing => continue,
        };
        groups.push(fetch_group(broker, OffsetQuery { topics, ..query }, options).await);
    }

    for group in &mut groups {
        if seen[&group.group_id].all {
            group.topics.retain(|(name, _)| access.may_describe_topic(name));
        }
        for (name, partitions) in &mut group.topics {
            if let Err(code) = access.describes(name) {
                for result in partitions {
                    let (fetched, _) = result;
                    *result = failed_offset(fetched.partition, code);
                }
            }
        }
    }

    for (query, error) in denied {
        groups.push(GroupOffsets { group_id: query.group_id, error, topics: Vec::new() });
    }
    groups
}

async fn fetch_group(broker: &Arc<Broker>, query: OffsetQuery, options: FetchOptions) -> GroupOffsets {
    let (error, topics) = match read(broker, &query, options.require_stable).await {
        Ok(topics) => (ErrorCode::None, topics),
        Err(error) if options.errors_on_partitions => {
            let failed = |index| failed_offset(index, error.code());
            let requested = query.topics.into_iter().flatten();
            let topics = requested.map(|(name, indexes)| (name, indexes.into_iter().map(failed).collect()));
            (error.code(), topics.collect())
        }
        Err(error) => (error.code(), Vec::new()),
    };
    GroupOffsets { group_id: query.group_id, error, topics }
}

async fn read(
    broker: &Arc<Broker>,
    query: &OffsetQuery,
    report_unstable: bool,
) -> Result<ByTopic<(PartitionOffset, ErrorCode)>, GroupError> {
    // A consumer that found no offset now would reset its position.
    if query.topics.iter().flatten().any(|(name, _)| awaits_groups(broker, name)) {
        return Err(GroupError::Loading);
    }

    let group_id = &*query.group_id;
    let topics = query
        .topics
        .as_ref()
        .map(|topics| topics.iter().map(|(name, indexes)| (Arc::from(&**name), indexes.clone())).collect());
    let request =
        Request::OffsetFetch(OffsetFetch { group_id: Arc::from(group_id), topics, report_unstable });
    let (mut stored, unstable) = match broker.state::<Groups>().submit(broker, group_id, request).await? {
        Response::OffsetFetch(stored, unstable) => (stored, unstable),
        other => unreachable!("unexpected response to OffsetFetch: {other:?}"),
    };

    drop_offsets_of_recreated_topics(broker, &mut stored);
    lost_records::lower_fetched(broker, &mut stored).await?;
    new_partitions::add_fetched(broker, query, &mut stored).await?;

    if let Some((member, epoch)) = &query.member {
        broker
            .state::<Groups>()
            .execute(broker, group_id, |groups, _, _| groups.check_fetch(group_id, member, *epoch))
            .await?;
    }

    let topic_offsets = |name: &str, indexes: &mut dyn Iterator<Item = &i32>| {
        let stored = stored.get(name);
        let unstable = unstable.get(name);
        let partitions = indexes.map(|index| {
            if unstable.is_some_and(|unstable| unstable.contains(index)) {
                return failed_offset(*index, ErrorCode::UnstableOffsetCommit);
            }
            let committed = stored.and_then(|offsets| offsets.get(index));
            (offset(*index, committed), ErrorCode::None)
        });
        (Str::from(name), partitions.collect())
    };
    Ok(match &query.topics {
        Some(topics) => {
            topics.iter().map(|(name, indexes)| topic_offsets(name, &mut indexes.iter())).collect()
        }
        None => stored.iter().map(|(name, offsets)| topic_offsets(name, &mut offsets.keys())).collect(),
    })
}

/// Whether the offsets of an undeleted topic's groups are still being stored.
fn awaits_groups(broker: &Broker, topic: &str) -> bool {
    broker.partitions.topic(topic).is_some_and(|topic| topic.info.undelete_stage() == UndeleteStage::Groups)
}

/// Filters out offsets that were committed before their topic was deleted and recreated. Topic deletion also removes
/// such offsets, but does so asynchronously.
fn drop_offsets_of_recreated_topics(broker: &Broker, stored: &mut OffsetsByTopic) {
    stored.retain(|name, partitions| {
        let Some(topic) = broker.partitions.topic(name) else { return true };
        partitions.retain(|_, offset| offset.is_of(topic.info.id));
        !partitions.is_empty()
    });
}

fn offset(partition: i32, stored: Option<&CommittedOffset>) -> PartitionOffset {
    PartitionOffset {
        partition,
        offset: stored.map_or(-1, |stored| stored.offset),
        leader_epoch: stored.map_or(-1, |stored| stored.leader_epoch),
        metadata: stored.map(|stored| Str::from(&*stored.metadata)).unwrap_or_default(),
    }
}

pub(super) fn failed_offset(partition: i32, code: ErrorCode) -> (PartitionOffset, ErrorCode) {
    (offset(partition, None), code)
}

/// The part of a query that no earlier query for its group has asked for.
enum Unseen {
    AllOffsets,
    Partitions(ByTopic<i32>),
    Nothing,
}

/// The partitions of one group seen so far in a request, for deduplication.
#[derive(Default)]
struct Seen {
    /// Whether a query has asked for all offsets.
    all: bool,
    partitions: HashMap<Str, HashSet<i32>>,
}

impl Seen {
    /// Marks `requested` as seen, and returns what was new. As in `OffsetQuery`, `None` requests all offsets.
    fn take_unseen(&mut self, requested: Option<ByTopic<i32>>) -> Unseen {
        let Some(mut topics) = requested else {
            if self.all {
                return Unseen::Nothing;
            }
            self.all = true;
            return Unseen::AllOffsets;
        };

        topics.retain_mut(|(name, partitions)| {
            let was_empty = partitions.is_empty();
            let seen = self.partitions.entry(name.clone()).or_default();
            partitions.retain(|partition| seen.insert(*partition));
            was_empty || !partitions.is_empty()
        });
        if topics.is_empty() { Unseen::Nothing } else { Unseen::Partitions(topics) }
    }
}
