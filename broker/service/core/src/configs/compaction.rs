//! A topic that uses the bucket can become compacted only while it has no released records, whose keys compaction would miss.
//!
//! The controller pauses releases, asks the leaders, and then commits the change. So no release can come in between.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use futures_util::future::{join_all, try_join_all};
use log_store::config::LogConfig;
use replication::{
    NodeId,
    metadata::{Configs, TopicInfo},
    tier::ReleasePause,
};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use uuid::Uuid;

use super::tiering::{has_bucket, log_defaults};
use crate::{
    broker::Broker,
    error::ServiceError,
    rpc::{
        Call, CallId,
        routing::{RetryBackoff, RouteTarget, by_leader},
    },
};

/// Outlasts an election, and ends before a forwarded request does.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// The leaders' answers about the topics that a change would make compacted. Move it into the closure that makes the change,
/// which runs under the controller's lock.
#[derive(Default)]
pub struct Survey {
    pause: Option<ReleasePause>,
    /// By topic name: why it cannot become compacted.
    answers: HashMap<Arc<str>, Result<(), String>>,
}

impl Survey {
    /// For the `next` settings of a topic.
    pub async fn of_topic(broker: &Arc<Broker>, topic: &Arc<TopicInfo>, next: &Configs) -> Self {
        if !topic_becomes_compacted(broker, &topic.configs, next) {
            return Self::default();
        }
        Self::take(broker, vec![Arc::clone(topic)]).await
    }

    /// For the `next` settings of one broker or of all.
    pub(super) async fn of_defaults(broker: &Arc<Broker>, scope: Option<NodeId>, next: &Configs) -> Self {
        let topics = inheriting_compaction(broker, scope, next);
        if topics.is_empty() {
            return Self::default();
        }
        Self::take(broker, topics).await
    }

    async fn take(broker: &Arc<Broker>, topics: Vec<Arc<TopicInfo>>) -> Self {
        let pause = broker.node.tier().pause_releases();
        let mut questions = Vec::new();
        for topic in &topics {
            questions.push(require_unreleased(broker, topic));
        }

        let answers = join_all(questions).await;
        let names = topics.iter().map(|topic| Arc::clone(&topic.name));
        Self { pause: Some(pause), answers: names.zip(answers).collect() }
    }

    pub fn check_topic(
        &self,
        broker: &Broker,
        name: &str,
        current: &Configs,
        next: &Configs,
    ) -> Result<(), ServiceError> {
        if !topic_becomes_compacted(broker, current, next) {
            return Ok(());
        }
        self.check(broker, name).map_err(|reason| ServiceError::new(ErrorCode::InvalidConfig, reason))
    }

    pub(super) fn check_defaults(
        &self,
        broker: &Broker,
        scope: Option<NodeId>,
        next: &Configs,
    ) -> Result<(), ServiceError> {
        for topic in inheriting_compaction(broker, scope, next) {
            if let Err(reason) = self.check(broker, &topic.name) {
                return Err(ServiceError::invalid(format!(
                    "{reason}, or give it its own cleanup.policy=delete"
                )));
            }
        }
        Ok(())
    }

    fn check(&self, broker: &Broker, topic: &str) -> Result<(), String> {
        let is_current = self.pause.as_ref().is_some_and(|pause| broker.node.tier().is_pause_unbroken(pause));
        let reason = match self.answers.get(topic) {
            Some(Ok(())) if is_current => return Ok(()),
            Some(Err(reason)) => reason,
            _ => "its settings or the controller have just changed. Try again",
        };
        Err(format!("topic '{topic}' is tiered and cannot become compacted: {reason}"))
    }
}

fn topic_becomes_compacted(broker: &Broker, current: &Configs, next: &Configs) -> bool {
    let image = broker.node.metadata();
    has_bucket(broker)
        && image.brokers.keys().any(|node| {
            let defaults = log_defaults(broker, &image, *node);
            becomes_compacted(
                LogConfig::from_settings(current, &defaults).ok(),
                LogConfig::from_settings(next, &defaults).ok(),
            )
        })
}

/// The tiered topics that would become compacted through the `next` settings of one broker or of all.
fn inheriting_compaction(broker: &Broker, scope: Option<NodeId>, next: &Configs) -> Vec<Arc<TopicInfo>> {
    if !has_bucket(broker) {
        return Vec::new();
    }

    let image = broker.node.metadata();
    let changed = image.with_broker_configs(scope, next.clone());
    let mut topics = BTreeMap::new();
    for node in image.brokers.keys() {
        let before = log_defaults(broker, &image, *node);
        let after = log_defaults(broker, &changed, *node);
        if before.cleanup_policy == after.cleanup_policy {
            continue;
        }

        for topic in image.topics.values() {
            let with = |defaults: &LogConfig| LogConfig::from_settings(&topic.configs, defaults).ok();
            if becomes_compacted(with(&before), with(&after)) {
                topics.insert(topic.id, Arc::clone(topic));
            }
        }
    }
    topics.into_values().collect()
}

/// A topic with a key index has never released any records. Invalid settings are rejected elsewhere.
fn becomes_compacted(before: Option<LogConfig>, after: Option<LogConfig>) -> bool {
    let (Some(before), Some(after)) = (before, after) else { return false };
    let is_tiered = before.remote.is_enabled && after.remote.is_enabled && !before.has_key_index;
    is_tiered && !before.cleanup_policy.compact && after.cleanup_policy.compact
}

async fn require_unreleased(broker: &Arc<Broker>, topic: &TopicInfo) -> Result<(), String> {
    let retries = RetryBackoff::new();
    match timeout(LEADER_TIMEOUT, retries.retry(|| first_released(broker, topic))).await {
        Ok(Ok(None)) => Ok(()),
        Ok(Ok(Some(index))) => Err(format!(
            "partition {index} has released records to the bucket, or is releasing some, and compaction would miss their keys. Copy \
             the records into a compacted topic, or trim this one to its local start (see 'alluvium tier status')"
        )),
        Ok(Err(error)) => Err(format!(
            "a leader cannot tell whether it has released records ({}). Upgrade all nodes, and try again",
            error.reason
        )),
        Err(_) => {
            Err("a partition has no leader that can tell whether it has released records. Try again"
                .to_owned())
        }
    }
}

pub async fn first_released(broker: &Arc<Broker>, topic: &TopicInfo) -> Result<Option<i32>, ServiceError> {
    let mut calls = Vec::new();
    for (leader, partitions) in by_leader(broker, topic, 0..topic.partitions.len() as i32).await {
        let node = leader.ok_or(ErrorCode::LeaderNotAvailable)?;
        calls.push(FindReleased { topic: topic.id, partitions }.send(broker, RouteTarget::Node(node)));
    }
    Ok(try_join_all(calls).await?.into_iter().flatten().min())
}

/// Asks the leader of these partitions for one that has released records, or has begun a release.
#[derive(Clone, Serialize, Deserialize)]
pub struct FindReleased {
    topic: Uuid,
    partitions: Vec<i32>,
}

impl Call for FindReleased {
    type Response = Option<i32>;
    const ID: CallId = CallId::Plain(93);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Option<i32>, ServiceError> {
        let topic = broker.partitions.topic_by_id(self.topic).ok_or(ErrorCode::NotLeaderOrFollower)?;
        let mut checks = Vec::new();
        for index in &self.partitions {
            let replica = broker.partitions.replica(&topic, *index)?;
            checks.push(broker.node.tier().may_have_released(&replica));
        }

        let first = try_join_all(checks).await?.into_iter().position(|has_released| has_released);
        Ok(first.map(|at| self.partitions[at]))
    }
}
