//! The start offsets, lag and record counts of share partitions.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use alluvium_protocol::messages::{
    consumer_group_heartbeat::TopicPartitions,
    describe_share_group_offsets::{RequestTopic, ResponsePartition, ResponseTopic},
};
use consumer_groups::share::ledger::Standing;
use futures_util::{StreamExt, stream};

use crate::{
    broker::Broker,
    caller::{Caller, END, START},
    error::ServiceError,
    queues::counts,
};

/// Returns the start offset and lag of each share partition of a group that this broker coordinates.
pub async fn standings(
    broker: &Arc<Broker>,
    group: &str,
    asked: Option<Vec<RequestTopic>>,
    with_counts: bool,
) -> Result<Vec<ResponseTopic>, ServiceError> {
    let stored = broker.groups.act(broker, group, |groups, _, _| {
        let (ledger, standings) = (groups.ledger(), groups.ledger().standings(group));
        let topics = BTreeSet::from_iter(standings.keys().map(|(topic, _)| *topic));
        Ok((standings, BTreeSet::from_iter(topics.into_iter().filter(|it| ledger.has_begun(group, *it)))))
    });
    let ((mut standings, begun), image, caller) = (stored.await?, broker.node.metadata(), Caller::of(broker));
    for topic in begun.iter().filter_map(|id| image.topics_by_id.get(id)) {
        let added = (0..topic.partitions.len() as i32).filter(|it| !standings.contains_key(&(topic.id, *it)));
        for (index, start) in caller.offsets(topic, added.collect(), START, false).await {
            standings.insert(
                (topic.id, index),
                Standing { start, finished: 0, leader_epoch: 0, dead_lettered: 0 },
            );
        }
    }
    let named = |it: TopicPartitions| {
        Some(RequestTopic {
            topic_name: (*image.topics_by_id.get(&it.topic_id)?.name).into(),
            partitions: it.partitions,
        })
    };
    let asked = asked.unwrap_or_else(|| {
        TopicPartitions::group(standings.keys().copied()).into_iter().filter_map(named).collect()
    });
    let (image, caller, begun, standings) = (&image, &caller, &begun, &standings);
    let topics = stream::iter(asked).map(|RequestTopic { topic_name, partitions }| async move {
        let (mut topic_id, mut ends, mut counted) = Default::default();
        if let Some(topic) = image.topics.get(&*topic_name) {
            (topic_id, ends) = (topic.id, caller.offsets(topic, partitions.clone(), END, false).await);
            if with_counts && begun.contains(&topic.id) {
                counted = counts::of(broker, group, topic, partitions.clone()).await;
            }
        }
        let partitions = partitions.into_iter().map(|index| match standings.get(&(topic_id, index)) {
            Some(standing) => described(index, standing, &ends, &counted),
            None => ResponsePartition { partition_index: index, start_offset: -1, ..Default::default() },
        });
        ResponseTopic { topic_name, topic_id, partitions: partitions.collect() }
    });
    Ok(topics.buffered(CONCURRENT_TOPICS).collect().await)
}

/// Number of topics described concurrently, since each may have to wait for its partition leaders.
const CONCURRENT_TOPICS: usize = 32;

fn described(
    partition_index: i32,
    standing: &Standing,
    ends: &BTreeMap<i32, i64>,
    counted: &BTreeMap<i32, counts::Counted>,
) -> ResponsePartition {
    let stored = ResponsePartition {
        partition_index,
        start_offset: standing.start,
        leader_epoch: standing.leader_epoch,
        lag: ends.get(&partition_index).map_or(-1, |end| (end - standing.start - standing.finished).max(0)),
        ..Default::default()
    };
    let Some(counts::Counted { counts, oldest_age_ms }) = counted.get(&partition_index) else {
        return stored;
    };
    let [ready, in_flight, delayed, dead_lettered] =
        [counts.ready, counts.in_flight, counts.delayed, counts.dead_lettered].map(u64::cast_signed);
    ResponsePartition {
        ready,
        in_flight,
        delayed,
        dead_lettered,
        oldest_age_ms: oldest_age_ms.unwrap_or(-1),
        ..stored
    }
}
