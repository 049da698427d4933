//! Brings back the records that a trim or a lowered retention has removed. The leaders copy their objects to a new
//! directory, which is then undeleted like that of a deleted topic, or expires like one.

use std::{
    collections::{BTreeSet, HashSet},
    sync::Arc,
    time::Duration,
};

use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    configs::tiering::log_defaults,
    error::ServiceError,
    partitions::Topic,
    rpc::{
        self, Call, CallId,
        routing::{RetryBackoff, RouteTarget, by_leader},
    },
};
use alluvium_service_queues::queues::retention::keep_unfinished;
use consumer_groups::assigned::PartitionId;
use futures_util::future::join_all;
use log_store::config::LogConfig;
use replication::{
    NodeId, Partition,
    metadata::{Configs, TopicInfo, UndeleteStage, Undeleted},
    tier::Description,
};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout_at};
use uuid::Uuid;

use super::{is_bucket_reachable, is_undoable, tails};

/// A leader responds after this time, and goes on with its work.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The copy keeps these settings of its topic. The others could delete its records again, or deliver them.
const KEPT_SETTINGS: [&str; 2] = ["max.message.bytes", "message.timestamp.type"];
const COPY_SETTINGS: [(&str, &str); 3] =
    [("cleanup.policy", "delete"), ("retention.bytes", "-1"), ("retention.ms", "-1")];

pub(super) fn register(broker: &mut Broker) {
    rpc::register::<WorkOnRemoved>(broker);
    rpc::register::<BeginCopy>(broker);
}

/// Uploads a topic's last records if the `planned` settings lower its retention.
pub(super) async fn prepare_settings(broker: &Arc<Broker>, id: Uuid, planned: &Configs) {
    let Some(topic) = broker.partitions().topic_by_id(id) else { return };
    let defaults = log_defaults(broker, &broker.node().metadata(), broker.node_id);
    if keeps_less(planned, &defaults, &topic.config) {
        upload_tails(broker, vec![topic]).await;
    }
}

/// The same for the topics that inherit their retention from the `planned` settings of one broker or of all.
pub(super) async fn prepare_defaults(broker: &Arc<Broker>, scope: Option<NodeId>, planned: &Configs) {
    let image = broker.node().metadata();
    let node = scope.unwrap_or(broker.node_id);
    let before = log_defaults(broker, &image, node);
    let after = log_defaults(broker, &image.with_broker_configs(scope, planned.clone()), node);
    if after.keeps_less_than(&before).is_none() {
        return;
    }

    let mut topics = broker.partitions().topics();
    topics.retain(|topic| {
        let configs = &topic.info.configs;
        LogConfig::from_settings(configs, &before).is_ok_and(|current| keeps_less(configs, &after, &current))
    });
    upload_tails(broker, topics).await;
}

fn keeps_less(configs: &Configs, defaults: &LogConfig, current: &LogConfig) -> bool {
    LogConfig::from_settings(configs, defaults).is_ok_and(|next| next.keeps_less_than(current).is_some())
}

async fn upload_tails(broker: &Arc<Broker>, mut topics: Vec<Arc<Topic>>) {
    topics.retain(|topic| is_undoable(broker, topic) && topic.config.remote.uploads());
    if topics.is_empty() {
        return;
    }

    let mut uploaded = BTreeSet::new();
    if is_bucket_reachable(broker).await {
        let infos: Vec<_> = topics.iter().map(|topic| Arc::clone(&topic.info)).collect();
        let is_sealed = false;
        let is_reachable = true;
        uploaded = tails::upload(broker, &infos, is_sealed, is_reachable).await;
    }
    for topic in topics {
        if topic.info.indexes().any(|index| !uploaded.contains(&PartitionId::new(topic.id(), index))) {
            tracing::warn!(topic = %topic.name(), "lowering the retention of a topic whose last records were not uploaded");
        }
    }
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Work {
    Describe,
    Purge,
    /// Copies the objects into the bucket's directory with this ID.
    CopyTo(Uuid),
}

/// The removed records of one partition that the bucket still has.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct RemovedRecords {
    pub partition: i32,
    pub start: i64,
    /// Exclusive.
    pub end: i64,
    pub bytes: u64,
    pub expires_ms: i64,
}

/// The result of some `Work`.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Worked {
    /// Only for `Work::Describe`.
    pub(crate) removed: Vec<RemovedRecords>,
    /// Whether the work must be requested again.
    pub(crate) is_running: bool,
}

/// Does the work at the leader of each partition.
pub(crate) async fn at_leaders(
    broker: &Arc<Broker>,
    topic: &TopicInfo,
    work: Work,
) -> Result<Worked, ServiceError> {
    let attempt = || async {
        let mut calls = Vec::new();
        for (node, indexes) in by_leader(broker, topic, topic.indexes()).await {
            let node = node.ok_or(ErrorCode::LeaderNotAvailable)?;
            calls
                .push(WorkOnRemoved { topic: topic.id, indexes, work }.send(broker, RouteTarget::Node(node)));
        }

        let mut all = Worked::default();
        for response in join_all(calls).await {
            let worked = response?;
            all.removed.extend(worked.removed);
            all.is_running |= worked.is_running;
        }
        all.removed.sort_by_key(|removed| removed.partition);
        Ok(all)
    };
    RetryBackoff::new().retry(attempt).await.map_err(|error| error.of(format_args!("topic '{}'", topic.name)))
}

#[derive(Clone, Serialize, Deserialize)]
struct WorkOnRemoved {
    topic: Uuid,
    indexes: Vec<i32>,
    work: Work,
}

impl Call for WorkOnRemoved {
    type Response = Worked;
    const ID: CallId = CallId::Plain(168);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Worked, ServiceError> {
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        if matches!(self.work, Work::Purge) {
            // A retention that has just been lowered may not have deleted its records yet.
            broker.node().confirmed_metadata().await?;
            keep_unfinished(broker, |topic| topic.id() == self.topic).await;
            let is_urgent = true;
            broker
                .node()
                .retention_of(&HashSet::from([self.topic]), broker.clock.expiry_ms(), is_urgent)
                .await;
        }

        let mut works = Vec::new();
        for index in self.indexes {
            let replica = tails::local_replica(broker, PartitionId::new(self.topic, index))?;
            works.push(timeout_at(deadline, work_on(broker, replica, self.work)));
        }

        let mut worked = Worked::default();
        for result in join_all(works).await {
            match result {
                Ok(removed) => worked.removed.extend(removed?),
                Err(_) => worked.is_running = true,
            }
        }
        Ok(worked)
    }
}

async fn work_on(
    broker: &Broker,
    replica: Arc<Partition>,
    work: Work,
) -> Result<Option<RemovedRecords>, ServiceError> {
    let tier = broker.node().tier();
    match work {
        Work::Describe => {
            let Some(removed) = tier.removed(&replica).await? else { return Ok(None) };
            return Ok(Some(RemovedRecords {
                partition: replica.index(),
                start: removed.offsets.start,
                end: removed.offsets.end,
                bytes: removed.bytes,
                expires_ms: removed.expires_ms,
            }));
        }
        Work::Purge => tier.purge(&replica).await?,
        Work::CopyTo(directory) => _ = tier.copy_removed(&replica, directory).await?,
    }
    Ok(None)
}

/// Asks the controller to record `directory` in the bucket as if it held a deleted topic. It will get a copy of the
/// topic's removed records.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct BeginCopy {
    pub(crate) topic: Uuid,
    pub(crate) directory: Uuid,
}

impl Call for BeginCopy {
    type Response = ();
    const ID: CallId = CallId::Plain(169);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<(), ServiceError> {
        let image = broker.node().metadata();
        let source = image.topics_by_id.get(&self.topic).ok_or(ErrorCode::UnknownTopicId)?;

        let mut topic = TopicInfo::clone(source);
        topic.undeleted = Some(Undeleted { directory: self.directory, stage: UndeleteStage::Done });
        topic.configs.retain(|name, _| KEPT_SETTINGS.contains(&name.as_str()));
        topic.configs.extend(COPY_SETTINGS.map(|(name, value)| (name.to_owned(), value.to_owned())));

        let description = Description {
            is_copy: true,
            incomplete: Vec::new(),
            attached: Vec::new(),
            has_all_groups: true,
            ..Description::new(&image, &topic, broker.clock.now_ms())
        };
        Ok(broker.node().tier().describe_deleted(description).await?)
    }
}
