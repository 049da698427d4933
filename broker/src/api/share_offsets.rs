//! DescribeShareGroupOffsets (90), versions 0 and 1, AlterShareGroupOffsets (91) and DeleteShareGroupOffsets (92), version 0.
//!
//! Version 1 of the first brings the lag: all unfinished records, delayed and locked ones among them (KIP-1226). The other two need a group
//! without members. A tagged field of our own asks for the records by state.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    sync::Arc,
};

use consumer_groups::{assigned::Kind, share::ledger::Standing};
use futures_util::{StreamExt, stream};
use replication::features::QUEUES;

use super::alter_configs::outcome;
use crate::{
    broker::{Broker, Context},
    caller::{Caller, END, START},
    features,
    protocol::{
        ErrorCode, Refused,
        messages::{
            alter_share_group_offsets::{
                self as alter, AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse,
            },
            consumer_group_heartbeat::TopicPartitions,
            delete_share_group_offsets::{
                self as delete, DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponse,
            },
            describe_share_group_offsets::{
                DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsResponse, RequestGroup,
                RequestTopic, ResponseGroup, ResponsePartition, ResponseTopic,
            },
        },
    },
    queues::{calls, counts},
};

pub(super) async fn describe(
    broker: &Arc<Broker>,
    _: &Context,
    mut request: DescribeShareGroupOffsetsRequest,
) -> DescribeShareGroupOffsetsResponse {
    let (mut groups, mut seen) = (Vec::new(), HashSet::new());
    request.groups.retain(|group| seen.insert(group.group_id.clone()));
    for RequestGroup { group_id, topics } in request.groups {
        let mut group = ResponseGroup { group_id, ..Default::default() };
        (group.error_code, group.error_message) = outcome(
            standings(broker, &group.group_id, topics, request.with_counts)
                .await
                .map(|topics| group.topics = topics),
        );
        groups.push(group);
    }
    DescribeShareGroupOffsetsResponse { groups, throttle_time_ms: 0 }
}

/// Where the queues of a group that is coordinated here stand.
pub(crate) async fn standings(
    broker: &Arc<Broker>,
    group: &str,
    asked: Option<Vec<RequestTopic>>,
    with_counts: bool,
) -> Result<Vec<ResponseTopic>, Refused> {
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

/// A topic's count may wait for its leaders.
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

pub(super) async fn alter(
    broker: &Arc<Broker>,
    context: &Context,
    request: AlterShareGroupOffsetsRequest,
) -> AlterShareGroupOffsetsResponse {
    let (group, image) = (Arc::from(&*request.group_id), broker.node.metadata());
    let (mut responses, mut starts) = (Vec::new(), BTreeMap::<_, BTreeMap<_, _>>::new());
    for alter::RequestTopic { topic_name, partitions } in request.topics {
        let (topic_id, count) =
            image.topics.get(&*topic_name).map(|it| (it.id, it.partitions.len() as i32)).unwrap_or_default();
        let partitions =
            partitions.into_iter().map(|alter::RequestPartition { partition_index, start_offset }| {
                let (error_code, error_message) = if !(0..count).contains(&partition_index) {
                    Refused::from(ErrorCode::UnknownTopicOrPartition).fields()
                } else if start_offset < 0 {
                    Refused::invalid("the offset is negative").fields()
                } else {
                    starts.entry((topic_id, count)).or_default().insert(partition_index, start_offset);
                    (0, None)
                };
                alter::ResponsePartition { partition_index, error_code, error_message }
            });
        responses.push(alter::ResponseTopic { topic_name, topic_id, partitions: partitions.collect() });
    }
    let moved = async {
        features::raise(broker, (QUEUES, 1)).await?;
        broker.groups.admit_queue(broker, context, &group, starts.values().map(BTreeMap::len).sum())?;
        let moved = broker.groups.act(broker, &group, |groups, now_ms, outcome| {
            groups.make(&group, Kind::Share, now_ms, outcome)?;
            let ledger = groups.ledger_for(&group, true)?;
            for ((topic, count), starts) in starts {
                starts.iter().for_each(|(index, start)| {
                    ledger.reset(&group, (topic, *index), *start, &mut outcome.records)
                });
                if starts.len() == count as usize {
                    ledger.begin(&group, topic, &starts, &mut outcome.records);
                }
            }
            Ok(())
        });
        moved.await?;
        calls::tell_leaders(broker, &group).await;
        Ok(())
    };
    let (error_code, error_message) = outcome(moved.await);
    responses.retain(|_| error_code == 0);
    AlterShareGroupOffsetsResponse { error_code, error_message, responses, throttle_time_ms: 0 }
}

pub(super) async fn delete(
    broker: &Arc<Broker>,
    _: &Context,
    request: DeleteShareGroupOffsetsRequest,
) -> DeleteShareGroupOffsetsResponse {
    let (group, image) = (&*request.group_id, broker.node.metadata());
    let mut responses = Vec::new();
    let deleted = broker.groups.act(broker, group, |groups, _, written| {
        let ledger = groups.ledger_for(group, true)?;
        for delete::RequestTopic { topic_name } in request.topics {
            let topic_id = image.topics.get(&*topic_name).map(|topic| topic.id).unwrap_or_default();
            let (error_code, error_message) =
                match ledger.forget(group, |id| id == topic_id, &mut written.records) {
                    true => (0, None),
                    false => {
                        Refused::new(ErrorCode::UnknownTopicOrPartition, "the group has not read this topic")
                            .fields()
                    }
                };
            responses.push(delete::ResponseTopic { topic_name, topic_id, error_code, error_message });
        }
        Ok(())
    });
    let (error_code, error_message) = outcome(deleted.await.map_err(Refused::from));
    calls::tell_leaders(broker, group).await;
    DeleteShareGroupOffsetsResponse { error_code, error_message, responses, throttle_time_ms: 0 }
}
