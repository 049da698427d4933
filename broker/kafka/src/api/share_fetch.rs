//! ShareFetch (78) and ShareAcknowledge (79), versions 1 and 2: a share group member acknowledges records and acquires
//! new ones.
//!
//! Version 2 adds a strict record limit (KIP-1206) and lock renewal (KIP-1222). ShareAcknowledge is handled as a
//! ShareFetch that fetches nothing.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use alluvium_protocol::{
    ErrorCode, Str,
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
    access::{
        AccessCheck,
        quotas::{TokenBucket, throttle_time_ms},
    },
    broker::{Broker, Context},
    error::ServiceError,
    features,
    groups::settings::{GroupSettings, Reset},
    queues::{
        AckRanges, Consumer, Reader,
        sessions::{CLOSES, OPENS},
    },
};
use consumer_groups::{
    assigned::PartitionId,
    share::queue::{Room, Sighting, Verdict},
};
use futures_util::future::join_all;
use log_store::LogSlice;
use replication::features::QUEUES;

use super::{alter_configs::outcome, group_heartbeats::check_share_member_id};

/// Cap on `max_wait_ms`, because a waiting request holds memory.
const MAX_WAIT: Duration = Duration::from_secs(30);

type Answers = BTreeMap<PartitionId, PartitionData>;

pub(super) async fn fetch(
    broker: &Arc<Broker>,
    context: &Context,
    request: ShareFetchRequest,
) -> ShareFetchResponse {
    serve(broker, context, request, true).await.unwrap_or_else(refusal)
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
        max_bytes: 0,
        ..Default::default()
    };
    let answer = serve(broker, context, request, false).await.unwrap_or_else(refusal);
    let partition = |it: PartitionData| share_acknowledge::PartitionData {
        partition_index: it.partition_index,
        error_code: it.acknowledge_error_code,
        error_message: it.acknowledge_error_message,
        current_leader: it.current_leader,
    };
    let topic = |it: TopicResponse| share_acknowledge::TopicResponse {
        topic_id: it.topic_id,
        partitions: it.partitions.into_iter().map(partition).collect(),
    };
    ShareAcknowledgeResponse {
        throttle_time_ms: 0,
        error_code: answer.error_code,
        error_message: answer.error_message,
        acquisition_lock_timeout_ms: answer.acquisition_lock_timeout_ms,
        responses: answer.responses.into_iter().map(topic).collect(),
        node_endpoints: answer.node_endpoints,
    }
}

fn refusal(refused: ServiceError) -> ShareFetchResponse {
    let (error_code, error_message) = refused.fields();
    ShareFetchResponse { error_code, error_message, ..Default::default() }
}

async fn serve(
    broker: &Arc<Broker>,
    context: &Context,
    request: ShareFetchRequest,
    fetches: bool,
) -> Result<ShareFetchResponse, ServiceError> {
    let reader = check(&request, fetches)?;
    features::raise(broker, (QUEUES, 1)).await?;
    let mut named: BTreeMap<PartitionId, Vec<&AcknowledgementBatch>> = BTreeMap::new();
    for topic in &request.topics {
        topic.partitions.iter().for_each(|it| {
            named.entry((topic.topic_id, it.partition_index)).or_default().extend(&it.acknowledgement_batches)
        });
    }
    let mut answers: Answers = named.keys().map(|id| (*id, PartitionData::default())).collect();
    let session =
        broker.queues.sessions.advance(broker, context, &reader, request.share_session_epoch, |partitions| {
            partitions.extend(named.keys().filter(|_| fetches));
            for topic in &request.forgotten_topics_data {
                topic.partitions.iter().for_each(|index| _ = partitions.remove(&(topic.topic_id, *index)));
            }
        });
    if session == Err(ErrorCode::ShareSessionLimitReached) {
        tokio::time::sleep(wait_of(&request)).await;
    }
    let partitions = session?;
    named.retain(|_, batches| !batches.is_empty());
    let access = AccessCheck::new(broker, context);
    let mut stored = Vec::new();
    for (id, batches) in &named {
        let acknowledgements = access
            .shares(id.0)
            .map_err(ServiceError::from)
            .and_then(|()| acknowledgements(batches, request.is_renew_ack));
        let applied = acknowledgements
            .and_then(|acknowledgements| broker.queues.acknowledge(broker, &reader, *id, &acknowledgements));
        stored.push(async { applied?.await });
    }
    if request.share_session_epoch == CLOSES {
        broker.queues.abandon(broker, &reader);
    }
    for (id, stored) in named.keys().zip(join_all(stored).await) {
        let answer = answers.entry(*id).or_default();
        (answer.acknowledge_error_code, answer.acknowledge_error_message) = outcome(stored);
    }
    let mut delay = Duration::ZERO;
    if request.max_records > 0 && request.max_bytes > 0 && request.share_session_epoch != CLOSES {
        delay = deliver(broker, context, &request, &reader, partitions, &mut answers).await?;
    }
    Ok(ShareFetchResponse {
        throttle_time_ms: throttle_time_ms(delay),
        ..response(broker, context, &reader, answers)
    })
}

fn wait_of(request: &ShareFetchRequest) -> Duration {
    Duration::from_millis(request.max_wait_ms.try_into().unwrap_or(0)).min(MAX_WAIT)
}

fn check(request: &ShareFetchRequest, fetches: bool) -> Result<Reader, ServiceError> {
    let [group, member] = [&request.group_id, &request.member_id].map(|id| id.as_deref().unwrap_or_default());
    check_share_member_id(member)?;
    let mut partitions = request.topics.iter().flat_map(|topic| &topic.partitions);
    let wrong = match request.share_session_epoch {
        _ if group.is_empty() || group.len() > i16::MAX as usize => {
            "a group name must be 1 to 32767 bytes long"
        }
        OPENS if !fetches => return Err(ErrorCode::InvalidShareSessionEpoch.into()),
        OPENS if partitions.any(|it| !it.acknowledgement_batches.is_empty()) => {
            "the first request of a share session must not contain acknowledgements"
        }
        _ if request.is_renew_ack
            && [request.max_bytes, request.min_bytes, request.max_records, request.max_wait_ms] != [0; 4] =>
        {
            "a request that renews locks must not fetch records"
        }
        _ => return Ok(Reader { group: group.into(), member: member.into() }),
    };
    Err(ServiceError::invalid(wrong))
}

fn acknowledgements(batches: &[&AcknowledgementBatch], may_renew: bool) -> Result<AckRanges, ServiceError> {
    let (mut acknowledgements, mut before) = (AckRanges::new(), -1);
    for &&AcknowledgementBatch { first_offset, last_offset, acknowledge_types: ref types } in batches {
        if first_offset <= std::mem::replace(&mut before, last_offset) || first_offset > last_offset {
            return Err(ServiceError::invalid("the acknowledged ranges are not in order"));
        }
        if types.len() != 1 && types.len() as i64 - 1 != last_offset - first_offset {
            return Err(ServiceError::invalid(
                "a range must have either one acknowledgement type or one per offset",
            ));
        }
        for (offset, kind) in (first_offset..=last_offset).zip(types) {
            let ack_type = match kind {
                // Type 0 (GAP) means that there is no record at this offset.
                0 | 1 => Verdict::Accept,
                2 => Verdict::Release,
                3 => Verdict::Reject,
                4 if may_renew => Verdict::Renew,
                _ => {
                    return Err(ServiceError::invalid(format!(
                        "this request cannot have acknowledgements of type {kind}"
                    )));
                }
            };
            match acknowledgements.last_mut() {
                Some((range, last)) if offset > first_offset && *last == ack_type => {
                    *range = *range.start()..=offset
                }
                _ => acknowledgements
                    .push((offset..=if types.len() == 1 { last_offset } else { offset }, ack_type)),
            }
        }
    }
    Ok(acknowledgements)
}

/// Waits for records, acquires them and adds them to the response. Returns the throttle time. A client that is over its
/// quota acquires no records.
async fn deliver(
    broker: &Arc<Broker>,
    context: &Context,
    request: &ShareFetchRequest,
    reader: &Reader,
    mut partitions: Vec<PartitionId>,
    answers: &mut Answers,
) -> Result<Duration, ServiceError> {
    let account = TokenBucket::of(broker, context, replication::access::Quota::Fetch);
    if let Some(delay) = account.as_ref().map(|account| account.take(0.0)).filter(|delay| !delay.is_zero()) {
        return Ok(delay);
    }
    let mut screen = |access: &AccessCheck<'_>, partitions: &mut Vec<PartitionId>| {
        partitions.retain(|id| {
            access
                .shares(id.0)
                .map_err(|code| answers.entry(*id).or_default().error_code = code.number())
                .is_ok()
        });
    };
    let access = AccessCheck::new(broker, context);
    screen(&access, &mut partitions);
    let (user, budget) = (&context.principal, broker.budget.of(context));
    broker
        .queues
        .wait(
            broker,
            &reader.group,
            &partitions,
            Consumer { user, unset: Reset::Latest },
            request.min_bytes.max(1) as usize,
            wait_of(request),
        )
        .await;
    if broker.queues.sessions.has_moved(context, reader) {
        return Err(ErrorCode::ShareSessionNotFound.into());
    }
    if access.is_outdated() {
        let access = AccessCheck::new(broker, context);
        access.joins(&reader.group)?;
        screen(&access, &mut partitions);
    }
    let whole_batches = request.share_acquire_mode == 0;
    let room = Room {
        records: request.max_records as usize,
        bytes: request.max_bytes as usize,
        whole_batches,
        is_empty: true,
    };
    let mut bytes = 0;
    for (id, taken) in broker.queues.take(broker, &budget, user, reader, partitions, room).await {
        let answer = answers.entry(id).or_default();
        (answer.error_code, answer.error_message) = outcome(taken.map(|taken| {
            bytes += taken.batches.len();
            answer.acquired_records = ranges(&taken.records, request.batch_size);
            answer.records = Records(vec![LogSlice::Bytes(taken.batches.into())]);
        }));
    }
    Ok(account.map_or(Duration::ZERO, |account| account.take(bytes as f64)))
}

/// Groups consecutive offsets with the same delivery count into ranges. Once a range has `size` records, it ends at the
/// next batch boundary.
fn ranges(records: &[(Sighting, i16)], size: i32) -> Vec<AcquiredRecords> {
    let mut ranges: Vec<AcquiredRecords> = Vec::new();
    for &(Sighting { offset, batch, .. }, delivery_count) in records {
        match ranges.last_mut() {
            Some(last)
                if (last.last_offset + 1, last.delivery_count) == (offset, delivery_count)
                    && (offset != batch || offset - last.first_offset < size.into()) =>
            {
                last.last_offset = offset
            }
            _ => ranges.push(AcquiredRecords { first_offset: offset, last_offset: offset, delivery_count }),
        }
    }
    ranges
}

/// Groups the partition results by topic, and adds the current leader to NOT_LEADER_OR_FOLLOWER errors.
fn response(broker: &Broker, context: &Context, reader: &Reader, answers: Answers) -> ShareFetchResponse {
    let image = broker.node.metadata();
    let (mut responses, mut leaders) = (Vec::<TopicResponse>::new(), BTreeSet::new());
    for ((topic_id, partition_index), mut answer) in answers {
        answer.partition_index = partition_index;
        if [answer.error_code, answer.acknowledge_error_code]
            .contains(&ErrorCode::NotLeaderOrFollower.number())
        {
            let leader = broker
                .partitions
                .topic_by_id(topic_id)
                .and_then(|topic| broker.partitions.leader(&topic, partition_index));
            let (leader_id, leader_epoch) = leader.unwrap_or((-1, -1));
            answer.current_leader = LeaderIdAndEpoch { leader_id, leader_epoch };
            leaders.insert(leader_id);
        }
        match responses.last_mut() {
            Some(topic) if topic.topic_id == topic_id => topic.partitions.push(answer),
            _ => responses.push(TopicResponse { topic_id, partitions: vec![answer] }),
        }
    }
    let endpoints = leaders.into_iter().filter_map(|node_id| {
        let info = image.brokers.get(&node_id)?;
        let (host, port) = broker.reached(info, context.listener)?;
        Some(NodeEndpoint { node_id, host, port, rack: info.rack.as_deref().map(Str::from) })
    });
    ShareFetchResponse {
        acquisition_lock_timeout_ms: GroupSettings::of(&broker.config, &image, &reader.group)
            .number("share.record.lock.duration.ms"),
        responses,
        node_endpoints: endpoints.collect(),
        ..Default::default()
    }
}
