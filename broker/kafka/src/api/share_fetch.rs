//! ShareFetch (78) and ShareAcknowledge (79), versions 1 and 2: a share group member acknowledges records and acquires
//! new ones.
//!
//! ShareFetch v2 adds a strict record limit (KIP-1206) and lock renewal (KIP-1222). ShareAcknowledge is handled as a
//! ShareFetch that fetches nothing.

use std::{collections::BTreeMap, sync::Arc};

use alluvium_protocol::{
    messages::{
        share_acknowledge,
        share_acknowledge::{ShareAcknowledgeRequest, ShareAcknowledgeResponse},
        share_fetch::{
            AcknowledgementBatch, AcquiredRecords, LeaderIdAndEpoch, NodeEndpoint, PartitionData,
            ShareFetchRequest, ShareFetchResponse, TopicResponse,
        },
    },
    primitive::Records,
};
use alluvium_service::{
    broker::{Broker, BrokerAddress, Context},
    error::ServiceError,
    operations::{
        clients::SourceKind,
        queues::{self, AckRanges, FetchLimits, SessionRequest, SessionResponse, ShareConsumer},
    },
};
use consumer_groups::{
    assigned::PartitionId,
    share::queue::{AckType, RecordMeta},
};
use log_store::LogSlice;

pub(super) async fn fetch(
    broker: &Arc<Broker>,
    context: &Context,
    request: ShareFetchRequest,
) -> ShareFetchResponse {
    let limits = FetchLimits {
        max_records: request.max_records,
        min_bytes: request.min_bytes,
        max_bytes: request.max_bytes,
        max_wait_ms: request.max_wait_ms,
        whole_batches: request.share_acquire_mode == 0,
    };
    serve(broker, context, request, Some(limits)).await
}

pub(super) async fn acknowledge(
    broker: &Arc<Broker>,
    context: &Context,
    request: ShareAcknowledgeRequest,
) -> ShareAcknowledgeResponse {
    let ShareAcknowledgeRequest { group_id, member_id, share_session_epoch, is_renew_ack, topics } = request;
    let request = ShareFetchRequest {
        group_id,
        member_id,
        share_session_epoch,
        is_renew_ack,
        topics,
        ..Default::default()
    };
    let response = serve(broker, context, request, None).await;

    let partition = |partition: PartitionData| share_acknowledge::PartitionData {
        partition_index: partition.partition_index,
        error_code: partition.acknowledge_error_code,
        error_message: partition.acknowledge_error_message,
        current_leader: partition.current_leader,
    };
    let topic = |topic: TopicResponse| share_acknowledge::TopicResponse {
        topic_id: topic.topic_id,
        partitions: topic.partitions.into_iter().map(partition).collect(),
    };
    ShareAcknowledgeResponse {
        throttle_time_ms: 0,
        error_code: response.error_code,
        error_message: response.error_message,
        acquisition_lock_timeout_ms: response.acquisition_lock_timeout_ms,
        responses: response.responses.into_iter().map(topic).collect(),
        node_endpoints: response.node_endpoints,
    }
}

async fn serve(
    broker: &Arc<Broker>,
    context: &Context,
    request: ShareFetchRequest,
    fetch: Option<FetchLimits>,
) -> ShareFetchResponse {
    let mut batches: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for topic in request.topics {
        for partition in topic.partitions {
            let id = PartitionId::new(topic.topic_id, partition.partition_index);
            batches.entry(id).or_default().extend(partition.acknowledgement_batches);
        }
    }

    let renews_locks = request.is_renew_ack;
    let partitions = batches.into_iter().map(|(id, batches)| {
        let has_acknowledgements = !batches.is_empty();
        let decode = move || acknowledgements(&batches, renews_locks);
        (id, has_acknowledgements.then_some(decode))
    });

    let group = request.group_id.unwrap_or_default().to_string();
    let member = request.member_id.unwrap_or_default().to_string();
    let session = SessionRequest {
        member: ShareConsumer { group: group.clone(), member },
        epoch: request.share_session_epoch,
        partitions: partitions.collect(),
        forgotten: request
            .forgotten_topics_data
            .into_iter()
            .map(|topic| (topic.topic_id, topic.partitions))
            .collect(),
        renews_locks,
        fetch,
    };

    match queues::share_fetch(broker, context, session).await {
        Ok(response) => {
            context.connection.polls(SourceKind::Queue, &group);
            encode(response, request.batch_size)
        }
        Err(error) => {
            let (error_code, error_message) = error.fields();
            ShareFetchResponse { error_code, error_message, ..Default::default() }
        }
    }
}

/// Validates a partition's acknowledgements, and converts them to ranges of offsets that have the same type.
fn acknowledgements(batches: &[AcknowledgementBatch], may_renew: bool) -> Result<AckRanges, ServiceError> {
    let mut acknowledgements = AckRanges::new();
    let mut previous_last_offset = -1;
    for &AcknowledgementBatch { first_offset, last_offset, acknowledge_types: ref types } in batches {
        if first_offset <= previous_last_offset || first_offset > last_offset {
            return Err(ServiceError::invalid("the acknowledged ranges are not in order"));
        }
        previous_last_offset = last_offset;

        let has_one_type = types.len() == 1;
        if !has_one_type && types.len() as i64 - 1 != last_offset - first_offset {
            return Err(ServiceError::invalid(
                "a range must have either one acknowledgement type or one per offset",
            ));
        }

        for (offset, kind) in (first_offset..=last_offset).zip(types) {
            let ack_type = decode_ack_type(*kind, may_renew)?;
            match acknowledgements.last_mut() {
                Some((range, previous_type)) if offset > first_offset && *previous_type == ack_type => {
                    *range = *range.start()..=offset;
                }
                _ => {
                    let end = if has_one_type { last_offset } else { offset };
                    acknowledgements.push((offset..=end, ack_type));
                }
            }
        }
    }
    Ok(acknowledgements)
}

fn decode_ack_type(kind: i8, may_renew: bool) -> Result<AckType, ServiceError> {
    match kind {
        // Type 0 (GAP) means that there is no record at this offset.
        0 | 1 => Ok(AckType::Accept),
        2 => Ok(AckType::Release),
        3 => Ok(AckType::Reject),
        4 if may_renew => Ok(AckType::Renew),
        _ => Err(ServiceError::invalid(format!("this request cannot have acknowledgements of type {kind}"))),
    }
}

fn encode(response: SessionResponse, batch_size: i32) -> ShareFetchResponse {
    let mut responses = Vec::<TopicResponse>::new();
    for (PartitionId { topic_id, index: partition_index }, result) in response.partitions {
        let mut data = PartitionData { partition_index, ..Default::default() };
        (data.error_code, data.error_message) =
            result.fetch_error.map(ServiceError::fields).unwrap_or_default();
        (data.acknowledge_error_code, data.acknowledge_error_message) =
            result.acknowledge_error.map(ServiceError::fields).unwrap_or_default();
        if let Some(acquired) = result.acquired {
            data.acquired_records = ranges(&acquired.records, batch_size);
            data.records = Records(vec![LogSlice::Bytes(acquired.batches)]);
        }
        if let Some(leader) = result.current_leader {
            data.current_leader =
                LeaderIdAndEpoch { leader_id: leader.node.0, leader_epoch: leader.epoch.get() };
        }

        match responses.last_mut() {
            Some(topic) if topic.topic_id == topic_id => topic.partitions.push(data),
            _ => responses.push(TopicResponse { topic_id, partitions: vec![data] }),
        }
    }

    let endpoint =
        |BrokerAddress { node_id, host, port, rack }| NodeEndpoint { node_id: node_id.0, host, port, rack };
    ShareFetchResponse {
        throttle_time_ms: response.throttle_time_ms,
        acquisition_lock_timeout_ms: response.lock_timeout_ms,
        responses,
        node_endpoints: response.leaders.into_iter().map(endpoint).collect(),
        ..Default::default()
    }
}

/// Groups consecutive offsets with the same delivery count into ranges. Once a range has `size` records, it ends at the
/// next batch boundary.
fn ranges(records: &[(RecordMeta, i16)], size: i32) -> Vec<AcquiredRecords> {
    let mut ranges: Vec<AcquiredRecords> = Vec::new();
    for &(RecordMeta { offset, batch, .. }, delivery_count) in records {
        let starts_batch = offset == batch;
        if let Some(last) = ranges.last_mut()
            && last.last_offset + 1 == offset
            && last.delivery_count == delivery_count
            && (!starts_batch || offset - last.first_offset < size.into())
        {
            last.last_offset = offset;
        } else {
            ranges.push(AcquiredRecords { first_offset: offset, last_offset: offset, delivery_count });
        }
    }
    ranges
}
