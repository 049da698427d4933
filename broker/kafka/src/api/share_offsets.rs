//! DescribeShareGroupOffsets (90), versions 0 and 1, AlterShareGroupOffsets (91) and DeleteShareGroupOffsets (92), version 0.
//!
//! DescribeShareGroupOffsets v1 adds the lag: all unfinished records, including delayed and acquired ones (KIP-1226).
//! An Alluvium-specific tagged field requests record counts by state. Altering or deleting offsets requires an empty
//! group.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
};

use alluvium_protocol::{
    ErrorCode,
    messages::{
        alter_share_group_offsets as alter,
        alter_share_group_offsets::{AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse},
        delete_share_group_offsets as delete,
        delete_share_group_offsets::{DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponse},
        describe_share_group_offsets::{
            DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsResponse, RequestGroup, ResponseGroup,
        },
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    error::ServiceError,
    features,
    queues::{calls, offsets::standings},
};
use consumer_groups::assigned::Kind;
use replication::features::QUEUES;

use super::alter_configs::outcome;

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
                    ServiceError::from(ErrorCode::UnknownTopicOrPartition).fields()
                } else if start_offset < 0 {
                    ServiceError::invalid("the offset is negative").fields()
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
        calls::notify_leaders(broker, &group).await;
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
                    false => ServiceError::new(
                        ErrorCode::UnknownTopicOrPartition,
                        "the group has not read this topic",
                    )
                    .fields(),
                };
            responses.push(delete::ResponseTopic { topic_name, topic_id, error_code, error_message });
        }
        Ok(())
    });
    let (error_code, error_message) = outcome(deleted.await.map_err(ServiceError::from));
    calls::notify_leaders(broker, group).await;
    DeleteShareGroupOffsetsResponse { error_code, error_message, responses, throttle_time_ms: 0 }
}
