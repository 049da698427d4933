//! Queues without a session. Each `receive` is a reader of its own, which its receipts name, so any node takes them back.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use axum::{
    Json,
    extract::{Path, Query},
    http::StatusCode,
};
use consumer_groups::{
    assigned::PartitionId,
    share::queue::{Room, Verdict},
};
use futures_util::{
    FutureExt,
    future::{join_all, select_all},
};
use replication::{access::Quota, features::QUEUES};
use serde::{Deserialize, Serialize};
use tokio::time::{Duration, Instant};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::{router::OpenApiRouter, routes};
use uuid::Uuid;

use super::{
    Failure, Reply, User,
    cursor::{Cursor, locate, turned},
    failure::{Cause, status_of},
    groups::{commit, committed, dead_letters_of, queues_of},
    guard::{BODY_BYTES, Sent, bounded, charge, pay},
    producing::{append, check},
    reading::{Record, limit_of, wait_of},
    topics::{find, partition_of},
};
use crate::{
    api::Asker,
    caller::{Patience, Site, by_leader},
    features,
    partitions::Topic,
    protocol::{ErrorCode, Refused},
    queues::{
        Reader, Taken,
        calls::Call,
        dead_letters::{Return, redrive_group, way_back},
        lock,
        reading::damaged,
    },
    records::pick,
};

pub(super) fn routes() -> OpenApiRouter {
    OpenApiRouter::new().routes(routes!(receive)).routes(routes!(settle)).routes(routes!(redrive))
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
struct Wanted {
    topic: String,
    /// Most records: 1 unless it is given.
    limit: Option<usize>,
    /// How long to wait for the first: seconds, or a duration such as `500ms`; a minute at most.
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
    /// 1 at the first time.
    delivery_count: i16,
    /// Settles the record while its lock holds.
    receipt: String,
}

async fn admit(user: &User, group: &str, topic: Uuid) -> Result<(), Refused> {
    let asker = Asker::new(&user.broker, &user.context);
    asker.joins(group).and_then(|()| asker.shares(topic))?;
    features::raise(&user.broker, (QUEUES, 1)).await
}

/// Take records, which are locked for `share.record.lock.duration.ms`
#[utoipa::path(post, path = "/v1/queues/{group}/receive", params(Wanted),
    responses((status = 200, body = Received), (status = "default", body = Failure)))]
async fn receive(user: User, Path(group): Path<String>, Query(wanted): Query<Wanted>) -> Reply<Received> {
    let (limit, end) =
        (limit_of(wanted.limit.unwrap_or(1))?, Instant::now() + wait_of(wanted.wait.as_deref())?);
    let (reader, mut patience) =
        (Reader { group, member: Uuid::new_v4().simple().to_string() }, Patience::new());
    let mut records = Vec::new();
    pay(&user, Quota::Fetch, 0).await;
    while user.is_welcome() {
        let topic = find(&user, &wanted.topic, false).await?;
        admit(&user, &reader.group, topic.info.id).await?;
        let (mut waits, mut failed) = (Vec::new(), None);
        for (node, indexes) in turned(
            by_leader(&user.broker, &topic.info, 0..topic.info.partitions.len() as i32)
                .await
                .into_iter()
                .collect(),
        ) {
            // Without a leader, this node says why.
            let node = node.unwrap_or(user.broker.config.node_id);
            let partitions: Vec<_> = indexes.into_iter().map(|index| (topic.info.id, index)).collect();
            let room = Room {
                records: limit - records.len(),
                bytes: BODY_BYTES / 4,
                whole_batches: false,
                is_empty: records.is_empty(),
            };
            match (Call::Take { reader: reader.clone(), partitions: partitions.clone(), room })
                .ask::<Vec<_>>(&user.broker, node)
                .await
            {
                Ok(all) => {
                    for (index, taken) in all {
                        records.extend(deliveries(&user, &reader, &topic, index, taken).await?);
                    }
                }
                Err(refused) => failed = Some(refused.of(format_args!("queue '{:.200}'", reader.group))),
            }
            // A record that came alone because it keeps failing has to stay alone.
            if records.len() == limit || matches!(records[..], [Delivery { delivery_count: 2.., .. }]) {
                break;
            }
            waits.push(
                Call::Wait { group: reader.group.clone(), partitions, wait: end - Instant::now() }
                    .ask::<()>(&user.broker, node)
                    .boxed(),
            );
        }
        match failed {
            _ if !records.is_empty() => break,
            Some(refused) => patience.bear(refused).await?,
            None if Instant::now() >= end => break,
            None => tokio::select! {
                _ = select_all(waits) => patience = Patience::new(),
                () = user.broker.stopping.wait() => break,
            },
        }
    }
    Ok(Json(Received { records }))
}

async fn deliveries(
    user: &User,
    reader: &Reader,
    topic: &Topic,
    index: i32,
    taken: Taken,
) -> Result<Vec<Delivery>, Refused> {
    // The next request waits for the quota: the locks of this one are running.
    charge(user, Quota::Fetch, taken.batches.len());
    let mut counts: BTreeMap<_, _> =
        taken.records.iter().map(|(record, count)| (record.offset, *count)).collect();
    let records = pick(taken.batches.into(), &topic.info.name, index, |offset| counts.contains_key(&offset))
        .map_err(damaged)?;
    let deliveries = records.into_iter().map(|record| Delivery {
        delivery_count: counts.remove(&record.offset).unwrap_or(1),
        receipt: format!("{}.{}.{index}.{}", reader.member, topic.info.id.simple(), record.offset),
        record: record.into(),
    });
    let deliveries = deliveries.collect();
    if !counts.is_empty() {
        // Compaction has removed these. If this fails, they come again.
        let _ = acknowledge(
            user,
            reader.clone(),
            (topic.info.id, index),
            counts.into_keys().collect(),
            Verdict::Accept,
        )
        .await;
    }
    Ok(deliveries)
}

async fn acknowledge(
    user: &User,
    reader: Reader,
    partition: PartitionId,
    offsets: Vec<i64>,
    verdict: Verdict,
) -> Result<(), Refused> {
    admit(user, &reader.group, partition.0).await?;
    let topic = user.broker.partitions.topic_by_id(partition.0).ok_or(ErrorCode::UnknownTopicId)?;
    let verdicts = offsets.into_iter().map(|offset| (offset..=offset, verdict)).collect();
    Call::Acknowledge { reader, partition, verdicts }
        .ask_at(&user.broker, Site::Leader(&topic.info, partition_of(&topic, partition.1)?))
        .await
}

/// `ack` finishes records, `release` has them delivered again, `reject` gives up on them, `renew` begins their locks anew.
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
}

#[derive(Serialize, ToSchema)]
struct Settled {
    /// The receipts that were not taken. Those of one `receive` and one partition fail together.
    failed: Vec<String>,
    /// Why the first of them was not.
    #[serde(flatten)]
    failure: Cause,
}

/// The reader and the partition that a receipt names, and the offset.
fn read_receipt(receipt: &str) -> Option<((String, PartitionId), i64)> {
    let [member, topic, index, offset] = receipt.splitn(4, '.').collect::<Vec<_>>()[..] else { return None };
    Some(((member.to_owned(), (topic.parse().ok()?, index.parse().ok()?)), offset.parse().ok()?))
}

/// Say what became of records; the answer comes when that is on disk
#[utoipa::path(post, path = "/v1/queues/{group}/{verb}", params(("group" = String, Path), ("verb" = inline(Verb), Path)), request_body = Receipts,
    responses((status = 200, body = Settled), (status = "default", body = Failure)))]
async fn settle(
    user: User,
    Path((group, verb)): Path<(String, Verb)>,
    Sent(sent): Sent<Receipts>,
) -> Result<(StatusCode, Json<Settled>), Refused> {
    let verdict = match verb {
        Verb::Ack => Verdict::Accept,
        Verb::Release => Verdict::Release,
        Verb::Reject => Verdict::Reject,
        Verb::Renew => Verdict::Renew,
    };
    let mut parts: BTreeMap<_, BTreeMap<i64, String>> = BTreeMap::new();
    for (at, receipt) in sent.receipts.into_iter().enumerate() {
        let (part, offset) = read_receipt(&receipt)
            .ok_or_else(|| Refused::invalid(format!("receipts[{at}] is no receipt")))?;
        parts.entry(part).or_default().insert(offset, receipt);
    }
    let (mut failed, mut first) = (Vec::new(), None);
    for some in Vec::from_iter(parts).chunks(64) {
        let asked = some.iter().map(|((member, partition), receipts)| {
            acknowledge(
                &user,
                Reader { group: group.clone(), member: member.clone() },
                *partition,
                receipts.keys().copied().collect(),
                verdict,
            )
        });
        for ((_, receipts), result) in some.iter().zip(join_all(asked.collect::<Vec<_>>()).await) {
            failed.extend(receipts.values().filter(|_| result.is_err()).cloned());
            first = first.or(result.err());
        }
    }
    Ok((
        first.as_ref().map_or(StatusCode::OK, |it| status_of(it.error)),
        Json(Settled { failed, failure: first.into() }),
    ))
}

#[derive(Default, Serialize, ToSchema)]
struct Redriven {
    sent: usize,
    /// Letters that do not have their records.
    omitted: usize,
    /// Letters whose topics do not take them, are compacted, are not read by the group, or are hidden from the user.
    refused: usize,
}

/// Send back the dead letters that have come since the last time
#[utoipa::path(post, path = "/v1/queues/{group}/redrive",
    responses((status = 200, body = Redriven), (status = "default", body = Failure)))]
async fn redrive(user: User, Path(group): Path<String>) -> Reply<Redriven> {
    let broker = Arc::clone(&user.broker);
    Asker::new(&broker, &user.context).joins(&redrive_group(&group))?;
    if !lock(&broker.queues.redrives).insert(group.clone()) {
        return Err(Refused::new(ErrorCode::DuplicateResource, "its letters are being sent back already"));
    }
    // It goes on if the client gives up: letters that were sent and not committed would be sent again.
    let sending = tokio::spawn(async move {
        let sent = tokio::spawn(send_back(user, group.clone())).await;
        lock(&broker.queues.redrives).remove(&group);
        sent
    });
    sending.await.flatten().map_err(|_| ErrorCode::UnknownServerError)?
}

async fn send_back(user: User, group: String) -> Reply<Redriven> {
    let read: BTreeSet<_> = queues_of(&user, &group).await?.into_iter().map(|it| it.topic).collect();
    let name = dead_letters_of(&user, &group).filter(|_| !read.is_empty());
    let name = name.ok_or_else(|| {
        Refused::new(
            ErrorCode::GroupIdNotFound,
            format!("there is no queue '{group:.200}' with dead letters"),
        )
    })?;
    let (letters, progress) = (find(&user, &name, false).await?, redrive_group(&group));
    let is_compacted =
        |it: &str| user.broker.partitions.topic(it).is_some_and(|it| it.config.cleanup_policy.compact);
    let (before, mut done) =
        (committed(&user, &progress).await?.remove(&name).unwrap_or_default(), Redriven::default());
    for (index, end) in locate(&user, &letters, None, "end").await? {
        let mut cursor =
            Cursor::new(letters.clone(), [(index, before.get(&index).copied().unwrap_or(0))].into());
        while cursor.positions[&index] < end {
            let mut by_topic: BTreeMap<_, Vec<_>> = BTreeMap::new();
            for letter in
                cursor.next(&user, 1000, Duration::ZERO).await?.into_iter().filter(|it| it.offset < end)
            {
                match way_back(&group, letter, |topic| read.contains(topic) && !is_compacted(topic)) {
                    Return::To(topic, record) => by_topic.entry(topic).or_default().push(record),
                    Return::Omitted => done.omitted += 1,
                    Return::Refused => done.refused += 1,
                    Return::Foreign => {}
                }
            }
            for (topic, mut records) in by_topic {
                let (topic, now_ms) = (find(&user, &topic, false).await?, user.broker.clock.now_ms());
                done.refused += records.extract_if(.., |it| check(&topic, it, now_ms).is_err()).count();
                append(&user, &topic, &records, None)
                    .await?
                    .into_iter()
                    .try_for_each(|(_, offset)| offset.map(drop))?;
                done.sent += records.len();
            }
            commit(&user, &progress, None, &name, &[(index, cursor.positions[&index].min(end))].into())
                .await?;
            pay(&user, Quota::Produce, 0).await;
        }
    }
    Ok(Json(done))
}
