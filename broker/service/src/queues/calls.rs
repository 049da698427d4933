//! What nodes ask each other about queues. Only the port between nodes takes these; permissions are checked before.
//!
//! A call is the API key -1 and a [`Call`], and its answer a `Result` whose error is (code, reason), both encoded by `postcard`. Nodes of
//! two versions work together, so variants are only ever added at the end. A node that does not know one answers with no bytes.
//! A user's name may follow a call, for that user's limits. Earlier versions ignore it.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use bytes::Bytes;
use consumer_groups::{
    assigned::{Kind, PartitionId},
    share::{
        Progress,
        ledger::Lease,
        queue::{Room, receipts::Settlement},
    },
};
use futures_util::{
    FutureExt,
    future::{BoxFuture, join_all},
};
use replication::features::QUEUES;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use uuid::Uuid;

use super::{Consumer, Reader, Verdicts, counts};
use crate::{
    broker::Broker,
    caller::{ANSWER, Caller, Patience, Site, among_handlers},
    error::Refused,
    groups::settings::Reset,
};

const KEY: [u8; 2] = (-1_i16).to_be_bytes();
/// Where a new queue begins for HTTP: a script that sends and then receives expects its records.
const UNSET: Reset = Reset::Earliest;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Call {
    /// To a group's coordinator that does not know [`Call::Open`]; the answer is the [`Progress`].
    Load { group: String, partition: PartitionId, lease: Lease, start: i64 },
    /// To a group's coordinator.
    Store { group: String, partition: PartitionId, lease: Lease, change: Progress },
    /// To every node: end the queues of this group whose leases have ended.
    Confirm { group: String },
    /// To the leader of partitions: answer when one has records.
    Wait { group: String, partitions: Vec<PartitionId>, wait: Duration },
    /// To the leader of partitions; the answer has (partition, [`super::Taken`]) for those with records.
    Take { reader: Reader, partitions: Vec<PartitionId>, room: Room },
    /// To the leader of a partition that does not know [`Call::Settle`].
    Acknowledge { reader: Reader, partition: PartitionId, verdicts: Verdicts },
    /// To a group's coordinator; the answer is the [`Progress`], if the queue has begun.
    Open { group: String, partition: PartitionId, lease: Lease, log_start: i64 },
    /// To a group's coordinator: the start position of a new queue.
    Begin { group: String, topic: Uuid, starts: BTreeMap<i32, i64> },
    /// To the leader of a partition; the answer has the offsets whose locks have ended.
    Settle { reader: Reader, partition: PartitionId, offsets: Vec<i64>, settlement: Settlement },
    /// To the leader of partitions; the answer has (partition, [`counts::Counted`]).
    Count { group: String, partitions: Vec<PartitionId> },
    /// To a group's coordinator: it has a consumer by HTTP.
    Consumes { group: String },
    /// To a group's coordinator; the answer is the epoch of the leader that has made the queue's progress, if any.
    LeaderEpoch { group: String, partition: PartitionId },
    /// To a group's coordinator: the records of that epoch end at this offset. The answer is whether the queue was beyond it.
    Truncate { group: String, partition: PartitionId, epoch: Option<i32>, end: i64 },
}

impl Call {
    /// The call, and the user for whom it is made.
    pub fn in_frame(frame: &[u8]) -> Option<(Self, Principal)> {
        let (call, rest) = postcard::take_from_bytes(frame.strip_prefix(&KEY)?).ok()?;
        Some((call, postcard::from_bytes(rest).map_or_else(|_| Principal::anonymous(), Principal::user)))
    }

    /// Asks a node, which may be this one.
    pub async fn ask<T: DeserializeOwned>(self, broker: &Arc<Broker>, node: i32) -> Result<T, Refused> {
        self.ask_for(broker, node, &Principal::anonymous()).await
    }

    /// The same, within the limits of a user.
    pub async fn ask_for<T: DeserializeOwned>(
        self,
        broker: &Arc<Broker>,
        node: i32,
        user: &Principal,
    ) -> Result<T, Refused> {
        let answer = match node == broker.config.node_id {
            true => among_handlers(broker, self.answer(Arc::clone(broker), user.clone())).await,
            false => Some(broker.node.ask_node(node, encode(&(KEY, self, user.name())), ANSWER).await?)
                .filter(|answer| !answer.is_empty())
                .ok_or_else(|| {
                    Refused::new(
                        ErrorCode::UnsupportedVersion,
                        format!("node {node} runs an earlier version"),
                    )
                })?,
        };
        let answer: Result<T, (i16, String)> =
            postcard::from_bytes(&answer).map_err(|_| ErrorCode::NetworkException)?;
        answer.map_err(|(code, reason)| {
            Refused::new(ErrorCode::from_number(code).unwrap_or(ErrorCode::UnknownServerError), reason)
        })
    }

    pub async fn ask_at<T: DeserializeOwned>(
        self,
        broker: &Arc<Broker>,
        site: Site<'_>,
    ) -> Result<T, Refused> {
        self.ask(broker, site.node(broker).await?).await
    }

    /// Asks again after errors that pass.
    pub(super) async fn insist<T: DeserializeOwned>(
        self,
        broker: &Arc<Broker>,
        site: Site<'_>,
    ) -> Result<T, Refused> {
        let patience = Patience::new();
        loop {
            match self.clone().ask_at(broker, site).await {
                Ok(answer) => return Ok(answer),
                Err(refused) => patience.bear(refused).await?,
            }
        }
    }

    pub fn answer(self, broker: Arc<Broker>, user: Principal) -> BoxFuture<'static, Bytes> {
        async move {
            self.handle(&broker, &user)
                .await
                .unwrap_or_else(|it| encode(&Err::<(), _>((it.error.number(), it.reason))))
        }
        .boxed()
    }

    async fn handle(self, broker: &Arc<Broker>, user: &Principal) -> Result<Bytes, Refused> {
        let Broker { groups, queues, .. } = &**broker;
        let consumer = Consumer { user, unset: UNSET };
        match self {
            Self::Load { group, partition, lease, start } => {
                let loaded = groups.act(broker, &group, |groups, now_ms, outcome| {
                    groups.make(&group.as_str().into(), Kind::Share, now_ms, outcome)?;
                    groups.ledger_for(&group, false)?.load(
                        &group,
                        partition,
                        lease,
                        start,
                        &mut outcome.records,
                    )
                });
                return Ok(done(loaded.await?));
            }
            Self::Store { group, partition, lease, change } => {
                let stored = groups.act(broker, &group, |groups, _, outcome| {
                    groups.ledger_for(&group, false)?.store(
                        &group,
                        partition,
                        lease,
                        change,
                        &mut outcome.records,
                    )
                });
                stored.await?;
            }
            Self::Confirm { group } => {
                _ = join_all(queues.of_group(&group).iter().map(|queue| queue.stored())).await
            }
            Self::Wait { group, partitions, wait } => {
                queues.wait(broker, &group, &partitions, consumer, 1, wait.min(ANSWER / 2)).await
            }
            Self::Take { reader, partitions, room } => {
                queues.wait(broker, &reader.group, &partitions, consumer, 1, Duration::ZERO).await;
                let mut all = queues.take(broker, &broker.budget, user, &reader, partitions, room).await;
                if all.iter().any(|(_, taken)| taken.is_ok()) {
                    all.retain(|(_, taken)| taken.is_ok());
                }
                return all
                    .into_iter()
                    .map(|((_, index), taken)| Ok((index, taken?)))
                    .collect::<Result<Vec<_>, _>>()
                    .map(done);
            }
            Self::Acknowledge { reader, partition, verdicts } => {
                queues.acknowledge(broker, &reader, partition, &verdicts)?.await?
            }
            Self::Open { group, partition, lease, log_start } => {
                let opened = groups.act(broker, &group, |groups, _, outcome| {
                    if !groups.ledger().has_begun(&group, partition.0) {
                        return Ok(None);
                    }
                    groups
                        .ledger_for(&group, false)?
                        .load(&group, partition, lease, log_start, &mut outcome.records)
                        .map(Some)
                });
                return Ok(done(opened.await?));
            }
            Self::Begin { group, topic, starts } => {
                groups.admit_queue(broker, &Caller::of(broker).context, &group, starts.len())?;
                let begun = groups.act(broker, &group, |groups, now_ms, outcome| {
                    groups.make(&group.as_str().into(), Kind::Share, now_ms, outcome)?;
                    groups.ledger_for(&group, false)?.begin(&group, topic, &starts, &mut outcome.records);
                    Ok(())
                });
                begun.await?;
            }
            Self::Settle { reader, partition, offsets, settlement } => {
                return queues.settle(broker, &reader, partition, offsets, &settlement).await.map(done);
            }
            Self::Count { group, partitions } => {
                return Ok(done(counts::here(broker, &group, partitions).await));
            }
            Self::Consumes { group } => {
                let noted = groups.act(broker, &group, |groups, now_ms, _| {
                    groups.ledger_for(&group, false).map(|ledger| ledger.note_consumer(&group, now_ms))
                });
                noted.await?;
            }
            Self::LeaderEpoch { group, partition } => {
                let epoch = groups
                    .act(broker, &group, |groups, _, _| Ok(groups.ledger().leader_epoch(&group, partition)));
                return Ok(done(epoch.await?));
            }
            Self::Truncate { group, partition, epoch, end } => {
                let truncated = groups.act(broker, &group, |groups, _, outcome| {
                    let ledger = groups.ledger_for(&group, false);
                    Ok(ledger
                        .is_ok_and(|it| it.truncate(&group, partition, epoch, end, &mut outcome.records)))
                });
                return Ok(done(truncated.await?));
            }
        }
        Ok(done(()))
    }
}

/// Tells all nodes that the progress of a group was moved or deleted. One that does not hear it finds out within seconds.
pub async fn tell_leaders(broker: &Arc<Broker>, group: &str) {
    let image = broker.node.metadata();
    let nodes = image
        .brokers
        .keys()
        .filter(|node| image.features.levels.contains_key(QUEUES) && broker.node.is_alive(**node));
    let told: Vec<_> =
        nodes.map(|node| Call::Confirm { group: group.to_owned() }.ask::<()>(broker, *node)).collect();
    join_all(told).await;
}

fn done(value: impl Serialize) -> Bytes {
    encode(&Ok::<_, ()>(value))
}

fn encode(value: &impl Serialize) -> Bytes {
    postcard::to_stdvec(value).expect("these types can be encoded").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_with_or_without_a_user_is_read_by_both_versions() {
        let call = || Call::Confirm { group: "g".to_owned() };
        let (earlier, named) = (encode(&(KEY, call())), encode(&(KEY, call(), "ann")));
        assert!(
            matches!(Call::in_frame(&earlier), Some((Call::Confirm { .. }, user)) if user.is_anonymous())
        );
        assert!(matches!(Call::in_frame(&named), Some((Call::Confirm { .. }, user)) if user.name() == "ann"));
        assert!(
            matches!(postcard::from_bytes(&named[KEY.len()..]), Ok(Call::Confirm { group }) if group == "g")
        );
    }
}
