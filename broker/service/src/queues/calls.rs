//! Inter-node RPCs for queues, the key index, jobs, schemas and the other protocols, which are accepted only on the peer port.
//! The `operations` module checks permissions on the sending node, so the receiving node does not check them.
//!
//! A request is the API key -1 followed by a `Call`; the response is a `Result` whose error is (code, reason). Both are
//! encoded with `postcard`. To support mixed-version clusters, only add variants at the end. A node sends an empty
//! response to a variant it does not know. The call may be followed by a user name for per-user limits, which older
//! versions ignore.

use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use alluvium_config::topic_names::CONSUMER_OFFSETS;
use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use bytes::Bytes;
use consumer_groups::{
    assigned::{Kind, PartitionId},
    partition_for,
    share::{
        Progress, ProgressWithLocks,
        ledger::Lease,
        queue::{FetchLimit, locks::LockTerms, receipts::Settlement},
    },
};
use futures_util::{
    FutureExt,
    future::{BoxFuture, join_all},
};
use replication::{Partition, metadata::features::QUEUES};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use uuid::Uuid;

use super::{AckRanges, Consumer, Queues, ShareConsumer, counts, driver::Report};
use crate::{
    amqp::calls::AmqpCall,
    broker::Broker,
    caller::Caller,
    configs::group_settings::Reset,
    error::ServiceError,
    groups::Groups,
    jobs::calls::{Action, JobCall},
    keys::calls::KeyCall,
    mqtt::calls::MqttCall,
    rpc::routing::{REQUEST_TIMEOUT, RetryBackoff, RouteTarget},
    schemas::calls::SchemaCall,
    sqs::calls::SqsCall,
    tasks,
};

const KEY: [u8; 2] = (-1_i16).to_be_bytes();
/// The default start position of a queue created over HTTP. It is the earliest offset, because a script that sends and
/// then receives expects to get its records.
const HTTP_DEFAULT_RESET: Reset = Reset::Earliest;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Call {
    /// Fallback for an older group coordinator that does not support `Call::Open`. Returns the queue's `Progress`.
    Load {
        group: String,
        partition: PartitionId,
        lease: Lease,
        start: i64,
    },
    /// Asks the group coordinator to persist a change to a queue's progress.
    Store {
        group: String,
        partition: PartitionId,
        lease: Lease,
        change: Progress,
    },
    /// Asks a node to confirm that it still owns its queues of this group. The node checks each queue's lease with the
    /// group coordinator, and unloads the queue if the lease was revoked.
    Confirm {
        group: String,
    },
    /// Long-polls the leader of these partitions until one of the partitions has records available.
    Wait {
        group: String,
        partitions: Vec<PartitionId>,
        wait: Duration,
    },
    /// Acquires records from the partitions' leader. Returns (partition, `AcquiredBatches`) for each partition that had
    /// records.
    Take {
        consumer: ShareConsumer,
        partitions: Vec<PartitionId>,
        limit: FetchLimit,
    },
    /// Fallback for an older partition leader that does not support `Call::Settle`.
    Acknowledge {
        consumer: ShareConsumer,
        partition: PartitionId,
        acks: AckRanges,
    },
    /// Loads a queue's `Progress` from the group coordinator. Returns `None` if the queue is not initialized.
    Open {
        group: String,
        partition: PartitionId,
        lease: Lease,
        log_start: i64,
    },
    /// Asks the group coordinator to initialize a new queue with these start offsets.
    Begin {
        group: String,
        topic: Uuid,
        starts: BTreeMap<i32, i64>,
    },
    /// Acknowledges records at the partition leader. Returns the offsets whose locks were no longer held.
    Settle {
        consumer: ShareConsumer,
        partition: PartitionId,
        offsets: Vec<i64>,
        settlement: Settlement,
    },
    /// Asks the partitions' leader for record counts. Returns (partition, `Counted`) pairs.
    Count {
        group: String,
        partitions: Vec<PartitionId>,
    },
    /// Notifies the group coordinator that the group has an HTTP consumer.
    Consumes {
        group: String,
    },
    /// Asks the group coordinator which leader epoch the queue's stored delivery state belongs to. There may be no such
    /// epoch.
    LeaderEpoch {
        group: String,
        partition: PartitionId,
    },
    /// Asks the group coordinator to rewind a queue to `end`, the end offset of `epoch`. Returns whether the queue was
    /// past that offset.
    Truncate {
        group: String,
        partition: PartitionId,
        epoch: Option<i32>,
        end: i64,
    },
    /// Like `Open`, but returns `ProgressWithLocks`.
    OpenWithLocks {
        group: String,
        partition: PartitionId,
        lease: Lease,
        log_start: i64,
    },
    /// Like `Store`, for a change that has locks.
    StoreWithLocks {
        group: String,
        partition: PartitionId,
        lease: Lease,
        change: ProgressWithLocks,
    },
    /// Like `Take`, with a lock duration of its own.
    TakeFor {
        consumer: ShareConsumer,
        partitions: Vec<PartitionId>,
        limit: FetchLimit,
        lock_ms: Option<i64>,
    },
    /// Like `Settle`, for jobs. Returns (offset, `Rejection`) pairs.
    SettleJobs {
        member: String,
        partition: PartitionId,
        reports: Vec<(i64, Report)>,
        settlement: Settlement,
    },
    /// See `Queues::purge`.
    Purge {
        group: String,
        partition: PartitionId,
        rest: Option<Range<i64>>,
    },
    /// Asks the group coordinator for the stored start offsets of a share group in a topic, by partition.
    Starts {
        group: String,
        topic: Uuid,
    },
    Keys {
        partition: PartitionId,
        call: KeyCall,
    },
    Jobs {
        partition: PartitionId,
        call: JobCall,
    },
    /// Asks the controller to store or delete a catalog entry.
    Catalog {
        topic: Uuid,
        name: String,
        value: Option<Bytes>,
    },
    /// Like `TakeFor`, but leaves an equal part of the ready records to each of the queue's other `consumers`.
    TakeShare {
        consumer: ShareConsumer,
        partitions: Vec<PartitionId>,
        limit: FetchLimit,
        lock_ms: i64,
        consumers: usize,
    },
    /// Fallback for an older partition leader that does not support `Call::Measure`. Returns the number of ready records.
    CountReady {
        group: String,
        partition: PartitionId,
    },
    Amqp(AmqpCall),
    /// Asks the partition leader for the queue's `Depth`, and fails if that is unknown.
    Measure {
        group: String,
        partition: PartitionId,
    },
    Schemas(SchemaCall),
    Sqs(SqsCall),
    /// Asks the controller to store an access key of a user, or to delete it if there is no secret.
    AccessKey {
        user: String,
        id: String,
        secret: Option<String>,
    },
    Mqtt(MqttCall),
    /// See `Queues::count_notes`.
    CountNotes {
        group: String,
        partition: PartitionId,
        locks: Vec<(String, i64)>,
        is_note: bool,
    },
    /// See `unseen::give_back`.
    GiveBack {
        consumer: ShareConsumer,
        partition: PartitionId,
        offsets: Vec<i64>,
    },
}

impl Call {
    /// Decodes a call, and the user on whose behalf it is made.
    pub(crate) fn in_frame(frame: &[u8]) -> Option<(Self, Principal)> {
        let (call, rest) = postcard::take_from_bytes(frame.strip_prefix(&KEY)?).ok()?;
        Some((call, postcard::from_bytes(rest).map_or_else(|_| Principal::anonymous(), Principal::user)))
    }

    /// Whether the call only reads, and may wait for long.
    pub(crate) fn is_cancellable(&self) -> bool {
        matches!(
            self,
            Self::Wait { .. }
                | Self::Jobs {
                    call: JobCall::Get { .. } | JobCall::Read { action: Action::Wait(_), .. },
                    ..
                }
                | Self::Mqtt(MqttCall::Read(_))
        )
    }

    /// Sends the call to `node`, which may be the local node.
    pub(crate) async fn send<T: DeserializeOwned>(
        self,
        broker: &Arc<Broker>,
        node: i32,
    ) -> Result<T, ServiceError> {
        self.send_as(broker, node, &Principal::anonymous()).await
    }

    /// Sends the call on behalf of `user`, whose per-user limits apply.
    pub(crate) async fn send_as<T: DeserializeOwned>(
        self,
        broker: &Arc<Broker>,
        node: i32,
        user: &Principal,
    ) -> Result<T, ServiceError> {
        let response = match node == broker.config.node_id {
            true => {
                let replica = self.short_request_to(broker);
                let runtime = replica.as_ref().map_or_else(|| broker.worker(), |it| it.runtime());
                tasks::run_on(runtime, self.respond(Arc::clone(broker), user.clone()))
                    .await
                    .unwrap_or_default()
            }
            false => Some(
                broker.node.forward_to_node(node, encode(&(KEY, self, user.name())), REQUEST_TIMEOUT).await?,
            )
            .filter(|response| !response.is_empty())
            .ok_or_else(|| {
                ServiceError::new(ErrorCode::UnsupportedVersion, format!("node {node} runs an older version"))
            })?,
        };
        decode(&response)
    }

    /// The replica whose tasks do nearly all the work of this call. Running the call on their thread saves two wakeups.
    fn short_request_to(&self, broker: &Broker) -> Option<Arc<Partition>> {
        let (topic, index) = match self {
            Self::Keys { partition, call: KeyCall::Append(records) } if records.len() == 1 => *partition,
            Self::SettleJobs { partition, reports, .. } if reports.len() == 1 => *partition,
            Self::Settle { partition, .. }
            | Self::Measure { partition, .. }
            | Self::Sqs(SqsCall::Delete { partition, .. }) => *partition,
            Self::Wait { partitions, .. } | Self::TakeShare { partitions, .. } if partitions.len() == 1 => {
                partitions[0]
            }
            Self::Store { group, .. } | Self::StoreWithLocks { group, .. } => {
                let topic = broker.partitions.topic(CONSUMER_OFFSETS)?;
                (topic.id(), partition_for(group, topic.partition_count() as i32))
            }
            _ => return None,
        };
        broker.partitions.replica(&*broker.partitions.topic_by_id(topic)?, index).ok()
    }

    /// Sends the call to the controller, and waits until the local metadata reflects the change.
    pub(crate) async fn send_to_controller<T: DeserializeOwned>(
        self,
        broker: &Arc<Broker>,
    ) -> Result<T, ServiceError> {
        let retries = RetryBackoff::new();
        loop {
            let sent = match broker.node.handles_metadata_changes() {
                true => self.clone().send(broker, broker.config.node_id).await,
                false => {
                    match broker.node.forward_to_controller(encode(&(KEY, &self)), REQUEST_TIMEOUT).await {
                        Ok(response) => decode(&response),
                        Err(error) => Err(error.into()),
                    }
                }
            };
            match sent {
                Err(error) => retries.back_off(error).await?,
                done => return done,
            }
        }
    }

    pub(crate) async fn send_to<T: DeserializeOwned>(
        self,
        broker: &Arc<Broker>,
        target: RouteTarget<'_>,
    ) -> Result<T, ServiceError> {
        self.send(broker, target.node(broker).await?).await
    }

    /// Sends the call, retrying after retriable errors.
    pub(crate) async fn send_with_retries<T: DeserializeOwned>(
        self,
        broker: &Arc<Broker>,
        target: RouteTarget<'_>,
    ) -> Result<T, ServiceError> {
        let retries = RetryBackoff::new();
        loop {
            match self.clone().send_to(broker, target).await {
                Ok(response) => return Ok(response),
                Err(error) => retries.back_off(error).await?,
            }
        }
    }

    pub(crate) fn respond(self, broker: Arc<Broker>, user: Principal) -> BoxFuture<'static, Bytes> {
        async move {
            self.handle(&broker, &user)
                .await
                .unwrap_or_else(|it| encode(&Err::<(), _>((it.error.number(), it.reason))))
        }
        .boxed()
    }

    async fn handle(self, broker: &Arc<Broker>, user: &Principal) -> Result<Bytes, ServiceError> {
        let groups = broker.state::<Groups>();
        let queues = broker.state::<Queues>();
        let consumer = Consumer { user, unset: HTTP_DEFAULT_RESET };
        match self {
            Self::Load { group, partition, lease, start } => {
                let loaded = groups.execute(broker, &group, |groups, now_ms, outcome| {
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
                let stored = groups.execute(broker, &group, |groups, _, outcome| {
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
                queues
                    .wait_in_turn(broker, &group, &partitions, consumer, wait.min(REQUEST_TIMEOUT / 2))
                    .await
            }
            Self::Take { consumer, partitions, limit } => {
                return Box::pin(
                    Self::TakeFor { consumer, partitions, limit, lock_ms: None }.handle(broker, user),
                )
                .await;
            }
            Self::TakeFor { consumer: member, partitions, limit, lock_ms } => {
                let terms = LockTerms { duration_ms: lock_ms, is_stored: true };
                queues.wait(broker, &member.group, &partitions, consumer, 1, Duration::ZERO).await;
                let mut all =
                    queues.take(broker, &broker.budget, user, (&member, terms), partitions, limit).await;
                if all.iter().any(|(_, taken)| taken.is_ok()) {
                    all.retain(|(_, taken)| taken.is_ok());
                }
                return all
                    .into_iter()
                    .map(|((_, index), taken)| Ok((index, taken?)))
                    .collect::<Result<Vec<_>, _>>()
                    .map(done);
            }
            Self::TakeShare { consumer, partitions, mut limit, lock_ms, consumers } => {
                if consumers > 1 {
                    let ready: usize =
                        partitions.iter().map(|id| queues.ready_count(broker, &consumer.group, *id)).sum();
                    limit.records = limit.records.min(ready.div_ceil(consumers).max(1));
                }
                let take = Self::TakeFor { consumer, partitions, limit, lock_ms: Some(lock_ms) };
                return Box::pin(take.handle(broker, user)).await;
            }
            Self::CountReady { group, partition } => {
                return counts::depth(broker, &group, partition, consumer)
                    .await
                    .map(|it| done(it.ready.records));
            }
            Self::Measure { group, partition } => {
                return counts::depth(broker, &group, partition, consumer).await.map(done);
            }
            Self::Amqp(call) => return Box::pin(call.handle(broker)).await,
            Self::Schemas(call) => return Box::pin(call.handle(broker)).await,
            Self::Sqs(call) => return Box::pin(call.handle(broker)).await,
            Self::Mqtt(call) => return Box::pin(call.handle(broker)).await,
            Self::AccessKey { user, id, secret } => {
                Box::pin(crate::access::keys::commit(broker, user, id, secret)).await?
            }
            Self::Acknowledge { consumer: member, partition, acks } => {
                queues.acknowledge(broker, &member, partition, &acks)?.await?
            }
            Self::Open { group, partition, lease, log_start } => {
                return open(broker, &group, partition, lease, log_start).await.map(done);
            }
            Self::OpenWithLocks { group, partition, lease, log_start } => {
                return Ok(done(
                    open(broker, &group, partition, lease, log_start).await?.map(ProgressWithLocks::from),
                ));
            }
            Self::StoreWithLocks { group, partition, lease, change } => {
                return Box::pin(
                    Self::Store { group, partition, lease, change: change.into() }.handle(broker, user),
                )
                .await;
            }
            Self::SettleJobs { member, partition, reports, settlement } => {
                return queues.settle_jobs(broker, &member, partition, reports, settlement).await.map(done);
            }
            Self::Purge { group, partition, rest } => {
                return queues.purge(broker, (&group, partition), consumer, rest).await.map(done);
            }
            Self::Starts { group, topic } => {
                let all = groups.execute(broker, &group, |groups, _, _| {
                    Ok(groups.ledger().progress_by_partition(&group))
                });
                let of_topic = all.await?.into_iter().filter(|((id, _), _)| *id == topic);
                return Ok(done(BTreeMap::from_iter(of_topic.map(|((_, index), it)| (index, it.start)))));
            }
            Self::Keys { partition, call } => return Box::pin(call.handle(broker, partition)).await,
            Self::Jobs { partition, call } => return Box::pin(call.handle(broker, partition)).await,
            Self::Catalog { topic, name, value } => {
                let _guard = broker.node.controller_guard().await.ok_or(ErrorCode::NotController)?;
                broker.node.set_catalog_entry(topic, name, value, |_| true).await?;
            }
            Self::Begin { group, topic, starts } => {
                groups.admit_queue(broker, &Caller::of(broker).context, &group, starts.len())?;
                let begun = groups.execute(broker, &group, |groups, now_ms, outcome| {
                    groups.make(&group.as_str().into(), Kind::Share, now_ms, outcome)?;
                    groups.ledger_for(&group, false)?.begin(&group, topic, &starts, &mut outcome.records);
                    Ok(())
                });
                begun.await?;
            }
            Self::Settle { consumer: member, partition, offsets, settlement } => {
                return queues.settle(broker, &member, partition, offsets, &settlement).await.map(done);
            }
            Self::CountNotes { group, partition, locks, is_note } => {
                return queues.count_notes(broker, (&group, partition), &locks, is_note).await.map(done);
            }
            Self::GiveBack { consumer: member, partition, offsets } => {
                Box::pin(queues.give_back(broker, &member, partition, offsets)).await?;
            }
            Self::Count { group, partitions } => {
                return Ok(done(counts::local(broker, &group, partitions).await));
            }
            Self::Consumes { group } => {
                let noted = groups.execute(broker, &group, |groups, now_ms, _| {
                    groups.ledger_for(&group, false).map(|ledger| ledger.note_consumer(&group, now_ms))
                });
                noted.await?;
            }
            Self::LeaderEpoch { group, partition } => {
                let epoch = groups.execute(broker, &group, |groups, _, _| {
                    Ok(groups.ledger().leader_epoch(&group, partition))
                });
                return Ok(done(epoch.await?));
            }
            Self::Truncate { group, partition, epoch, end } => {
                let truncated = groups.execute(broker, &group, |groups, _, outcome| {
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

async fn open(
    broker: &Arc<Broker>,
    group: &str,
    partition: PartitionId,
    lease: Lease,
    log_start: i64,
) -> Result<Option<Progress>, ServiceError> {
    let opened = broker.state::<Groups>().execute(broker, group, |groups, _, outcome| {
        if !groups.ledger().has_begun(group, partition.0) {
            return Ok(None);
        }
        groups
            .ledger_for(group, false)?
            .load(group, partition, lease, log_start, &mut outcome.records)
            .map(Some)
    });
    Ok(opened.await?)
}

/// Notifies all nodes that a group's queue offsets were reset or deleted. A node that misses this finds out within
/// seconds, when it next revalidates its queues' leases with the coordinator.
pub(crate) async fn notify_leaders(broker: &Arc<Broker>, group: &str) {
    let image = broker.node.metadata();
    let nodes = image
        .brokers
        .keys()
        .filter(|node| image.features.levels.contains_key(QUEUES) && broker.node.is_alive(**node));
    let calls: Vec<_> =
        nodes.map(|node| Call::Confirm { group: group.to_owned() }.send::<()>(broker, *node)).collect();
    join_all(calls).await;
}

fn decode<T: DeserializeOwned>(response: &[u8]) -> Result<T, ServiceError> {
    let response: Result<T, (i16, String)> =
        postcard::from_bytes(response).map_err(|_| ErrorCode::NetworkException)?;
    response.map_err(|(code, reason)| {
        ServiceError::new(ErrorCode::from_number(code).unwrap_or(ErrorCode::UnknownServerError), reason)
    })
}

pub(crate) fn done(value: impl Serialize) -> Bytes {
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
