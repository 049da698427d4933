//! Finds the node that must handle a request, and retries during a failover.

use std::{collections::BTreeMap, time::Duration};

use alluvium_clock::entropy;
use alluvium_protocol::ErrorCode;
use consumer_groups::{assigned::PartitionId, partition_for};
use futures_util::future::BoxFuture;
use replication::{NodeId, metadata::TopicInfo, tier::SUPERSEDED};
use tokio::time::Instant;

use crate::{broker::Broker, error::ServiceError};

/// Timeout for a request to another node. Long polls wait for at most half of this.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

const RETRY_PERIOD: Duration = Duration::from_secs(15);
const MIN_BACKOFF_MS: u64 = 25;
/// Spreads the retries of the requests that one failover has interrupted.
const BACKOFF_JITTER_MS: u64 = 50;

/// Retries after retriable errors, until a deadline long enough to outlast a failover.
pub struct RetryBackoff {
    deadline: Instant,
}

impl RetryBackoff {
    #[expect(clippy::new_without_default, reason = "it starts a deadline, which is no default value")]
    pub fn new() -> Self {
        Self { deadline: Instant::now() + RETRY_PERIOD }
    }

    /// Sleeps before the next attempt. Returns the error instead if it is not retriable or the deadline has passed.
    pub async fn back_off(&self, rejected: ServiceError) -> Result<(), ServiceError> {
        // A full queue or a superseded cluster may stay so for a long time, and the producer should know.
        let may_last = rejected.error == ErrorCode::ThrottlingQuotaExceeded || rejected.reason == SUPERSEDED;
        if !rejected.error.is_retriable() || may_last || Instant::now() > self.deadline {
            return Err(rejected);
        }

        tokio::time::sleep(Duration::from_millis(MIN_BACKOFF_MS + entropy() % BACKOFF_JITTER_MS)).await;
        Ok(())
    }

    /// Calls `attempt`, and again after each retriable error.
    pub async fn retry<T, F: Future<Output = Result<T, ServiceError>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> Result<T, ServiceError> {
        loop {
            let error = match attempt().await {
                Ok(result) => return Ok(result),
                Err(error) => error,
            };
            self.back_off(error).await?;
        }
    }

    /// Like `retry`, and passes the target's current node ID.
    pub async fn route<T, F: Future<Output = Result<T, ServiceError>>>(
        &self,
        broker: &Broker,
        target: RouteTarget<'_>,
        attempt: impl Fn(NodeId) -> F,
    ) -> Result<T, ServiceError> {
        self.retry(|| async { attempt(target.node(broker).await?).await }).await
    }
}

/// The node that a request must be routed to.
#[derive(Clone, Copy)]
pub enum RouteTarget<'a> {
    Node(NodeId),
    /// A call to it returns once the local metadata reflects the change.
    Controller,
    Leader(&'a TopicInfo, i32),
    /// The leader of the partition of an internal topic that `key` maps to.
    Coordinator {
        topic: &'static str,
        key: &'a str,
        create_topic: fn(&Broker) -> BoxFuture<'_, Result<(), ServiceError>>,
    },
}

impl RouteTarget<'_> {
    pub async fn node(self, broker: &Broker) -> Result<NodeId, ServiceError> {
        let partition = match self {
            Self::Node(node) => return Ok(node),
            Self::Controller => {
                return Ok(broker.node.active_controller().ok_or(ErrorCode::NotController)?);
            }
            Self::Leader(topic, index) => Some(PartitionId::new(topic.id, index)),
            Self::Coordinator { topic, key, create_topic } => match partition_of(broker, topic, key) {
                None => {
                    create_topic(broker).await?;
                    partition_of(broker, topic, key)
                }
                found => found,
            },
        };

        let leader = partition.and_then(|PartitionId { topic_id: topic, index }| {
            broker.partitions.leader(&*broker.partitions.topic_by_id(topic)?, index)
        });
        match leader {
            Some(leader) if broker.node.is_alive(leader.node) => Ok(leader.node),
            _ => Err(ErrorCode::LeaderNotAvailable.into()),
        }
    }
}

/// The partition of an internal topic that holds the state of a group or a transactional ID.
pub fn partition_of(broker: &Broker, topic: &str, key: &str) -> Option<PartitionId> {
    let topic = broker.partitions.topic(topic)?;
    Some(PartitionId::new(topic.id(), partition_for(key, topic.partition_count() as i32)))
}

/// Groups partitions by leader node ID. Leaderless partitions are grouped under `None`.
pub async fn by_leader(
    broker: &Broker,
    topic: &TopicInfo,
    partitions: impl IntoIterator<Item = i32>,
) -> BTreeMap<Option<NodeId>, Vec<i32>> {
    let mut nodes: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for index in partitions {
        let leader = RouteTarget::Leader(topic, index).node(broker).await.ok();
        nodes.entry(leader).or_default().push(index);
    }
    nodes
}
