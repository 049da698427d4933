//! Commits changes to the registry.

use std::sync::Arc;

use alluvium_protocol::ErrorCode;
use alluvium_schemas::registry::{Change, Code, Decision, Image, Outcome, Record, RegistryError};
use futures_util::future::{BoxFuture, join_all};
use log_store::{batch::BatchBuilder, config::SCHEMA_OWNER};
use replication::{Acks, Completion, ReplicationError, metadata::access::Quota};
use tokio::{sync::oneshot, time::timeout};
use uuid::Uuid;

use super::{
    Schemas,
    calls::{CatchUp, WriteSchemas},
    follower,
    threads::Work,
};
use crate::{
    access::byte_rate,
    admission::replicas::check_writable,
    broker::{Broker, BrokerInternals},
    caller::{Caller, CallerInternals},
    configs::{api as configs, topic_settings},
    error::ServiceError,
    memory::pools::Pool,
    partitions::Topic,
    rpc::{
        Call,
        routing::{REQUEST_TIMEOUT, RetryBackoff, RouteTarget},
    },
    tasks,
    topics::{self, ownership::registry_topic},
};

/// The header of the records that this registry writes. Its value is the topic's ID, which a mirror's copy does not share.
pub(super) const OWN_RECORD: &[u8] = b"alluvium-registry";
const CONFIGS: [(&str, &str); 2] = [("cleanup.policy", "compact"), (SCHEMA_OWNER, "true")];

/// Keeps a copy of the registry outside the cluster.
pub trait SchemaBackup: Sync {
    /// On the leader of the registry's topic, after a change. `is_new` says that this was the topic's first.
    fn save<'a>(&self, broker: &'a Arc<Broker>, topic: &'a Topic, is_new: bool) -> BoxFuture<'a, ()>;
}

type Changed = Result<Result<Outcome, RegistryError>, ServiceError>;

async fn decide(
    broker: &Broker,
    user: &str,
    image: Arc<Image>,
    change: Change,
) -> Result<Result<Decision, RegistryError>, ServiceError> {
    let threads = &broker.state::<Schemas>().threads;
    let decision = threads.run(Work::Parsing, user, move || image.decide(&change)).await?;
    if let Err(error) = &decision
        && error.lacks_memory
    {
        broker.rejections.record(Pool::Schemas, user, &error.message);
    }
    Ok(decision)
}

/// Has the leader make a change, which counts against the caller's produce quota. `image` must be current.
pub(crate) async fn change(caller: &Caller, image: Arc<Image>, mut change: Change) -> Changed {
    let broker = &caller.broker;
    // Decide on this node first: most registrations repeat an earlier one, and neither these nor rejected ones need the
    // leader.
    let (expected, bytes) =
        match decide(broker, &caller.context.user_or_address(), image, change.clone()).await? {
            Ok(Decision { records, outcome }) if !records.is_empty() => {
                (outcome, records.iter().map(record_bytes).sum())
            }
            settled => return Ok(settled.map(|decision| decision.outcome)),
        };

    byte_rate::admit(caller, Quota::Produce, bytes).await;
    // A permission may have been revoked during that wait.
    super::api::authorize_change(caller, &change)?;
    let topic = match owned_topic(broker, matches!(change, Change::Adopt)).await? {
        Ok(topic) => topic,
        Err(error) => return Ok(Err(error)),
    };

    let retries = RetryBackoff::new();
    let mut is_retry = false;
    let result = loop {
        let call = WriteSchemas { topic: topic.id(), change: change.clone() };
        match call.send_as(broker, RouteTarget::Leader(&topic.info, 0), &caller.context.principal).await {
            // An earlier attempt made the deletion, and its response was lost.
            Ok(Err(error)) if is_retry && is_gone(error.code) => break Ok(expected),
            Ok(result) => break result,
            Err(error) => retries.back_off(error).await?,
        }
        is_retry = true;
        // A retry must not delete a version that has been registered since the first attempt.
        if let (Change::Delete { last, .. }, Outcome::Deleted(versions)) = (&mut change, &expected) {
            *last = versions.last().copied();
        }
    };

    if result.is_ok() && matches!(change, Change::Delete { is_permanent: true, .. }) {
        // Nodes serve a known ID without asking the leader, so each must learn of the deletion.
        let mut nodes: Vec<_> = broker.node.metadata().brokers.keys().copied().collect();
        nodes.retain(|node| broker.node.is_alive(*node));
        let calls = nodes.into_iter().map(|node| CatchUp.send(broker, RouteTarget::Node(node)));
        join_all(calls.collect::<Vec<_>>()).await;
    }
    Ok(result)
}

fn record_bytes(record: &Record) -> usize {
    record.key.len() + record.value.as_deref().map_or(0, <[u8]>::len)
}

fn is_gone(code: Code) -> bool {
    [Code::SUBJECT_NOT_FOUND, Code::VERSION_NOT_FOUND, Code::SUBJECT_SOFT_DELETED, Code::VERSION_SOFT_DELETED]
        .contains(&code)
}

/// Creates the topic if there is none. Takes over one that exists if it is unused, or with `adopts`.
async fn owned_topic(
    broker: &Arc<Broker>,
    adopts: bool,
) -> Result<Result<Arc<Topic>, RegistryError>, ServiceError> {
    let name = registry_topic(broker);
    let retries = RetryBackoff::new();
    if let Some(topic) = broker.partitions.topic(name)
        && topic.config.schemas.is_owned
        && topic.partition_count() == 1
    {
        return Ok(Ok(topic));
    }

    let prepare = async || {
        broker.node.confirmed_metadata().await?;
        match broker.partitions.topic(name) {
            None => {
                topics::create_for_broker(broker, name, 1, topic_settings::internal_factor(broker), &CONFIGS)
                    .await?;
            }
            Some(topic)
                if (adopts || follower::is_unused(broker, &topic)) && topic.partition_count() == 1 =>
            {
                topic.require_unmirrored()?;
                topics::replicas::replicate(broker, &topic.info).await?;
                let values = CONFIGS.map(|(name, value)| (name.into(), Some(value.into())));
                configs::alter(&Caller::of(broker), configs::TOPIC, name, values.into()).await?;
            }
            Some(_) => {}
        }
        broker.partitions.topic(name).ok_or(ServiceError::from(ErrorCode::UnknownTopicOrPartition))
    };
    loop {
        match prepare().await {
            Ok(topic) => return Ok(require_owned(&topic).map(|()| topic)),
            Err(error) => retries.back_off(error).await?,
        }
    }
}

fn require_owned(topic: &Topic) -> Result<(), RegistryError> {
    let reason = match topic.partition_count() {
        1 if topic.config.schemas.is_owned => return Ok(()),
        1 => "belongs to another registry: stop that one, then run 'alluvium schema adopt'".to_owned(),
        count => format!("has {count} partitions, and a registry needs one"),
    };
    Err(Code::NOT_PERMITTED
        .because(format!("the registry is read-only, because the topic '{}' {reason}", topic.name())))
}

/// Serves `WriteSchemas` on the leader.
pub(super) async fn write(broker: &Arc<Broker>, user: &str, topic: Uuid, change: Change) -> Changed {
    let turn = timeout(REQUEST_TIMEOUT / 2, broker.state::<Schemas>().writing.take(user)).await;
    let turn = turn.map_err(|_| ErrorCode::RequestTimedOut)?;
    let broker = Arc::clone(broker);

    // The task keeps its turn until the append has ended, even if the caller gives up.
    let written = tasks::spawn(async move {
        let is_new = end_offset(&broker, topic) == Some(0);
        let changed = write_in_turn(&broker, topic, change).await;
        drop(turn);

        // Once a producer has the ID, the bucket may get records that need the schema.
        if let (Ok(Ok(_)), Some(topic)) = (&changed, broker.partitions.topic_by_id(topic)) {
            for backup in broker.extensions::<dyn SchemaBackup>() {
                backup.save(&broker, &topic, is_new).await;
            }
        }
        changed
    });
    written.await.map_err(|_| ReplicationError::Stopping)?
}

fn end_offset(broker: &Broker, topic: Uuid) -> Option<i64> {
    let topic = broker.partitions.topic_by_id(topic)?;
    Some(broker.partitions.replica(&topic, 0).ok()?.offsets().ok()?.log_end)
}

async fn write_in_turn(broker: &Arc<Broker>, topic: Uuid, change: Change) -> Changed {
    let find = || broker.partitions.topic_by_id(topic).ok_or(ErrorCode::UnknownTopicId);
    if !find()?.config.schemas.is_owned {
        broker.node.confirmed_metadata().await?;
    }
    let topic = find()?;
    if let Err(error) = require_owned(&topic) {
        return Ok(Err(error));
    }
    if **topic.name() != *registry_topic(broker) {
        return Err(ServiceError::new(
            ErrorCode::InvalidConfig,
            "kafkastore.topic differs between the nodes",
        ));
    }

    let partition = broker.partitions.replica(&topic, 0)?;
    loop {
        check_writable(broker, &topic, &partition, Acks::All)?;
        let epoch = partition.offsets()?.epoch;
        let loaded = follower::catch_up(broker, true).await?;
        let offsets = partition.offsets()?;
        // The decision must rest on the whole log that it is appended to.
        if (loaded.topic, loaded.offset, epoch) != (topic.id(), offsets.log_end, offsets.epoch) {
            return Err(ErrorCode::NotLeaderOrFollower.into());
        }

        // IDs may be in use that the topic lacks, as after another registry or an unclean election. `Change::Adopt`
        // comes first then, so that they are not issued again.
        let adopts_first = loaded.may_lack_ids() && !matches!(change, Change::Adopt);
        let next = if adopts_first { Change::Adopt } else { change.clone() };
        // All changes wait for this one, so it runs as the broker, the empty user, and not behind its user's work.
        let Decision { records, outcome } = match decide(broker, "", Arc::clone(&loaded.image), next).await? {
            Ok(decision) => decision,
            Err(error) => return Ok(Err(error)),
        };

        if !records.is_empty() {
            let mut batch = BatchBuilder::default();
            for Record { key, value } in &records {
                batch.append(
                    broker.clock.now_ms(),
                    Some(key),
                    value.as_deref(),
                    &[(OWN_RECORD, Some(loaded.topic.as_bytes()))],
                );
            }
            let (sender, committed) = oneshot::channel();
            partition.append_in_epoch(epoch, batch.build(), Completion::Once(sender), None);
            committed.await.map_err(|_| ReplicationError::NotLeader)??;
        }
        if !adopts_first {
            return Ok(Ok(outcome));
        }
    }
}
