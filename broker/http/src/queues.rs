//! Sessionless queue endpoints. Each `receive` call acts as a new consumer whose ID is embedded in its receipts, so
//! they can be acknowledged through any node.

use std::{collections::BTreeMap, sync::Arc};

use alluvium_formats::{
    records::bounded::{MAX_RECORD_BYTES, pick},
    time::parse_duration,
};
use alluvium_protocol::ErrorCode;
use alluvium_service::{
    access::AccessCheck,
    budget::{Share, exhausted},
    caller::{RetryBackoff, RouteTarget, by_leader},
    error::ServiceError,
    features,
    partitions::Topic,
    queues::{Reader, Taken, calls::Call, lock, reading::damaged},
};
use axum::{
    Json,
    extract::{Path, Query},
    http::StatusCode,
};
use consumer_groups::{
    assigned::PartitionId,
    share::queue::{Room, Verdict, receipts::Settlement},
};
use futures_util::{
    FutureExt,
    future::{join_all, select_all},
};
use replication::{access::Quota, features::QUEUES};
use serde::{Deserialize, Serialize};
use tokio::time::{Duration, Instant, timeout};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::{router::OpenApiRouter, routes};
use uuid::Uuid;

use super::{
    Failure, Reply, User,
    body::{BODY_BYTES, Sent, bounded},
    cursor::rotate_randomly,
    failure::{Cause, status_of},
    guard::{charge, charge_and_throttle},
    reading::{Record, limit_of, wait_of},
    topics::{find, partition_of},
};
use crate::failure::HttpError;

/// How often this node tells a group's coordinator that the group has active HTTP consumers.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum length of the reason given for a reject or release.
const REASON_BYTES: usize = 1024;

pub(super) fn routes() -> OpenApiRouter {
    OpenApiRouter::new().routes(routes!(receive)).routes(routes!(settle))
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
struct ReceiveParams {
    topic: String,
    /// Maximum number of records (default 1).
    limit: Option<usize>,
    /// How long to wait for the first record: seconds, or a duration such as `500ms`. At most one minute.
    wait: Option<String>,
}

#[derive(Serialize, ToSchema)]
struct Received {
    records: Vec<Delivery>,
}

#[derive(Serialize, ToSchema)]
struct Delivery {
    #[serde(flatten)]
    record: Record,
    /// The number of this delivery attempt, starting at 1.
    delivery_count: i16,
    /// Identifies this delivery in `ack`, `release`, `reject` and `renew`. Valid until the record's lock expires.
    receipt: String,
}

async fn admit(user: &User, group: &str, topic: Uuid) -> Result<(), ServiceError> {
    let access = AccessCheck::new(&user.broker, &user.context);
    access.joins(group).and_then(|()| access.shares(topic))?;
    features::raise(&user.broker, (QUEUES, 1)).await
}

/// Tells the coordinator that the group has a consumer, so that it is not shown as empty. Reports at most once per
/// `REPORT_INTERVAL`.
async fn report_consumer(user: &User, group: &str) {
    let is_due = {
        let (since, groups) = &mut *lock(&user.broker.queues.reported);
        if since.is_none_or(|since| since.elapsed() >= REPORT_INTERVAL) {
            (*since, *groups) = (Some(Instant::now()), Default::default());
        }
        !groups.contains(group) && groups.insert(group.to_owned())
    };
    if is_due {
        let (broker, group) = (Arc::clone(&user.broker), group.to_owned());
        let report = tokio::spawn(async move {
            let reported = Call::Consumes { group: group.clone() }
                .ask_at::<()>(&broker, RouteTarget::Coordinator(&group))
                .await;
            if reported.is_err_and(|it| it.error != ErrorCode::UnsupportedVersion) {
                lock(&broker.queues.reported).1.remove(&group);
            }
        });
        // The record locks are already counting down, so do not wait for a slow coordinator.
        let _ = timeout(Duration::from_millis(50), report).await;
    }
}

/// Receive records and lock them for `share.record.lock.duration.ms`
#[utoipa::path(post, path = "/v1/queues/{group}/receive", params(ReceiveParams),
    responses((status = 200, body = Received), (status = "default", body = Failure)))]
async fn receive(
    user: User,
    Path(group): Path<String>,
    Query(query): Query<ReceiveParams>,
) -> Reply<Received> {
    let (limit, end) =
        (limit_of(query.limit.unwrap_or(1))?, Instant::now() + wait_of(query.wait.as_deref())?);
    let (reader, mut patience) =
        (Reader { group, member: Uuid::new_v4().simple().to_string() }, RetryBackoff::new());
    let (mut records, mut bytes_left) = (Vec::new(), BODY_BYTES / 2);
    let (budget, mut held) = (user.budget(), Vec::new());
    charge_and_throttle(&user, Quota::Fetch, 0).await;
    while user.may_continue() {
        let topic = find(&user, &query.topic, false).await?;
        admit(&user, &reader.group, topic.info.id).await?;
        let (mut waits, mut failed) = (Vec::new(), None);
        for (node, indexes) in rotate_randomly(
            by_leader(&user.broker, &topic.info, 0..topic.info.partitions.len() as i32)
                .await
                .into_iter()
                .collect(),
        ) {
            // Send leaderless partitions to the local node, which returns the appropriate error.
            let node = node.unwrap_or(user.broker.config.node_id);
            let partitions: Vec<_> = indexes.into_iter().map(|index| (topic.info.id, index)).collect();
            // Reserve memory for the batches before acquiring any record locks.
            let bytes = (BODY_BYTES / 4)
                .min(budget.for_records())
                .min(limit.saturating_mul(topic.config.max_message_bytes as usize));
            let reserved = match budget.reserve(bytes.max(topic.config.max_message_bytes as usize)).await {
                Ok(reserved) => reserved,
                Err(_) if !records.is_empty() => break,
                Err(refused) => return Err(refused.into()),
            };
            let room = Room {
                records: limit - records.len(),
                bytes,
                whole_batches: false,
                is_empty: records.is_empty(),
            };
            match (Call::Take { reader: reader.clone(), partitions: partitions.clone(), room })
                .ask_for::<Vec<_>>(&user.broker, node, &user.context.principal)
                .await
            {
                Ok(all) => {
                    for (index, taken) in all {
                        bytes_left = bytes_left.min(budget.for_records());
                        records.extend(
                            deliveries(&user, &reader, (&topic, index), taken, (&mut bytes_left, &mut held))
                                .await?,
                        );
                    }
                }
                Err(refused) => failed = Some(refused.of(format_args!("queue '{:.200}'", reader.group))),
            }
            drop(reserved);
            // Also stop if all records so far are redeliveries: records that keep failing must not be delivered
            // together with others.
            if records.len() == limit
                || bytes_left == 0
                || records.iter().map(|it: &Delivery| it.delivery_count).min() > Some(1)
            {
                break;
            }
            waits.push(
                Call::Wait { group: reader.group.clone(), partitions, wait: end - Instant::now() }
                    .ask_for::<()>(&user.broker, node, &user.context.principal)
                    .boxed(),
            );
        }
        report_consumer(&user, &reader.group).await;
        match failed {
            _ if !records.is_empty() => break,
            _ if bytes_left == 0 => return Err(exhausted().into()),
            Some(refused) => patience.back_off(refused).await?,
            None if Instant::now() >= end => break,
            None => tokio::select! {
                _ = select_all(waits) => patience = RetryBackoff::new(),
                () = user.broker.stopping.wait() => break,
            },
        }
    }
    Ok(Json(Received { records }))
}

/// Decompresses as many acquired records as fit in `bytes_left`, and returns the rest to the queue.
async fn deliveries(
    user: &User,
    reader: &Reader,
    (topic, index): (&Topic, i32),
    taken: Taken,
    (bytes_left, held): (&mut usize, &mut Vec<Share>),
) -> Result<Vec<Delivery>, ServiceError> {
    // Charge the quota but throttle only the next request, because these records' locks are already counting down.
    charge(user, Quota::Fetch, taken.batches.len());
    let mut counts: BTreeMap<_, _> =
        taken.records.iter().map(|(record, count)| (record.offset, *count)).collect();
    let picked = pick(taken.batches.into(), (&topic.info.name, index), bytes_left, |offset| {
        counts.contains_key(&offset)
    })
    .map_err(damaged)?;
    held.push(user.budget().charge(picked.memory));
    let deliveries = picked.records.into_iter().map(|record| Delivery {
        delivery_count: counts.remove(&record.offset).unwrap_or(1),
        receipt: format!("{}.{}.{index}.{}", reader.member, topic.info.id.simple(), record.offset),
        record: record.into(),
    });
    let deliveries = deliveries.collect();
    picked.too_large.iter().for_each(|offset| _ = counts.remove(offset));
    let rest = counts.split_off(&picked.rest.unwrap_or(i64::MAX));
    let too_large =
        format!("records of more than {} MiB cannot be delivered over HTTP", MAX_RECORD_BYTES >> 20);
    for (offsets, verdict, reason) in [
        // Offsets still in `counts` were removed by compaction, so accept them.
        (counts.into_keys().collect(), Some(Verdict::Accept), None),
        (rest.into_keys().collect(), None, None),
        (picked.too_large, Some(Verdict::Release), Some(too_large)),
    ] {
        if !offsets.is_empty() {
            // If this fails, the records are redelivered when their locks expire.
            let settlement = Settlement { verdict, delay_ms: None, reason };
            let _ = acknowledge(user, reader.clone(), (topic.info.id, index), offsets, &settlement).await;
        }
    }
    Ok(deliveries)
}

/// Acknowledges offsets at the partition leader. Returns those that failed because their locks had expired.
async fn acknowledge(
    user: &User,
    reader: Reader,
    partition: PartitionId,
    offsets: Vec<i64>,
    settlement: &Settlement,
) -> Result<Vec<i64>, ServiceError> {
    admit(user, &reader.group, partition.0).await?;
    let topic = user.broker.partitions.topic_by_id(partition.0).ok_or(ErrorCode::UnknownTopicId)?;
    let leader = RouteTarget::Leader(&topic.info, partition_of(&topic, partition.1)?);
    let settle = Call::Settle {
        reader: reader.clone(),
        partition,
        offsets: offsets.clone(),
        settlement: settlement.clone(),
    };
    match settle.ask_at(&user.broker, leader).await {
        Err(ServiceError { error: ErrorCode::UnsupportedVersion, .. }) if settlement.delay_ms.is_none() => {
            let verdict = settlement.verdict.unwrap_or(Verdict::Release);
            let verdicts = offsets.into_iter().map(|offset| (offset..=offset, verdict)).collect();
            Call::Acknowledge { reader, partition, verdicts }
                .ask_at(&user.broker, leader)
                .await
                .map(|()| Vec::new())
        }
        settled => settled,
    }
}

/// `ack` marks records as processed, `release` returns them for redelivery, `reject` marks them as unprocessable, and
/// `renew` extends their locks.
#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum Verb {
    Ack,
    Release,
    Reject,
    Renew,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Receipts {
    #[serde(deserialize_with = "bounded")]
    receipts: Vec<String>,
    /// For `reject` and `release`: the reason to store in the dead-letter record, up to 1 KiB.
    reason: Option<String>,
    /// For `release`: the delay before redelivery, in seconds or as a duration such as `"1h30m"`.
    #[schema(value_type = Option<String>)]
    delay: Option<Box<serde_json::value::RawValue>>,
}

impl Receipts {
    fn settlement(&mut self, verb: &Verb) -> Result<Settlement, ServiceError> {
        let verdict = match verb {
            Verb::Ack => Verdict::Accept,
            Verb::Release => Verdict::Release,
            Verb::Reject => Verdict::Reject,
            Verb::Renew => Verdict::Renew,
        };
        if self.delay.is_some() && verdict != Verdict::Release {
            return Err(ServiceError::invalid("only release takes a delay"));
        }
        if self.reason.is_some() && !matches!(verdict, Verdict::Release | Verdict::Reject) {
            return Err(ServiceError::invalid("only reject and release take a reason"));
        }
        let delay_ms = self.delay.as_ref().map(|json| {
            let text = json.get().trim_matches('"');
            let seconds = text.parse().ok().filter(|it: &f64| it.is_finite());
            seconds
                .map(|it| (it * 1e3) as i64)
                .or_else(|| parse_duration(text))
                .filter(|ms| *ms >= 0)
                .ok_or_else(|| {
                    ServiceError::invalid(format!(
                        "the delay '{text:.100}' is neither seconds nor a duration such as 1h30m"
                    ))
                })
        });
        let reason = self.reason.take().map(|it| it[..it.floor_char_boundary(REASON_BYTES)].to_owned());
        Ok(Settlement { verdict: Some(verdict), delay_ms: delay_ms.transpose()?, reason })
    }
}

#[derive(Serialize, ToSchema)]
struct Settled {
    /// The receipts that failed. All others succeeded.
    failed: Vec<String>,
    /// The error for the first failed receipt.
    #[serde(flatten)]
    failure: Cause,
}

/// Parses a receipt into its member ID, partition and offset.
fn read_receipt(receipt: &str) -> Option<((String, PartitionId), i64)> {
    let [member, topic, index, offset] = receipt.splitn(4, '.').collect::<Vec<_>>()[..] else { return None };
    Some(((member.to_owned(), (topic.parse().ok()?, index.parse().ok()?)), offset.parse().ok()?))
}

/// Acknowledge, release, reject or renew records; responds once the result is on disk
#[utoipa::path(post, path = "/v1/queues/{group}/{verb}", params(("group" = String, Path), ("verb" = inline(Verb), Path)), request_body = Receipts,
    responses((status = 200, body = Settled), (status = "default", body = Failure)))]
async fn settle(
    user: User,
    Path((group, verb)): Path<(String, Verb)>,
    Sent(mut sent): Sent<Receipts>,
) -> Result<(StatusCode, Json<Settled>), HttpError> {
    let settlement = sent.settlement(&verb)?;
    let mut parts: BTreeMap<_, BTreeMap<i64, String>> = BTreeMap::new();
    for (at, receipt) in sent.receipts.into_iter().enumerate() {
        let (part, offset) = read_receipt(&receipt)
            .ok_or_else(|| ServiceError::invalid(format!("receipts[{at}] is not a valid receipt")))?;
        parts.entry(part).or_default().insert(offset, receipt);
    }
    let (mut failed, mut first, parts_are_empty) = (Vec::new(), None, parts.is_empty());
    for some in Vec::from_iter(parts).chunks(64) {
        let asked = some.iter().map(|((member, partition), receipts)| {
            acknowledge(
                &user,
                Reader { group: group.clone(), member: member.clone() },
                *partition,
                receipts.keys().copied().collect(),
                &settlement,
            )
        });
        for ((_, receipts), result) in some.iter().zip(join_all(asked.collect::<Vec<_>>()).await) {
            let (offsets, refused) = match result {
                Ok(ended) if ended.is_empty() => continue,
                Ok(ended) => (
                    ended,
                    ServiceError::new(ErrorCode::InvalidRecordState, "the lock for a receipt has expired"),
                ),
                Err(refused) => (receipts.keys().copied().collect(), refused),
            };
            failed.extend(offsets.iter().filter_map(|offset| receipts.get(offset)).cloned());
            first.get_or_insert(refused);
        }
    }
    if first.is_none() && !parts_are_empty {
        report_consumer(&user, &group).await;
    }
    Ok((
        first.as_ref().map_or(StatusCode::OK, |it| status_of(it.error)),
        Json(Settled { failed, failure: first.into() }),
    ))
}
