//! Finds the node that must handle a request, and retries during a failover.

use std::{collections::BTreeMap, time::Duration};

use alluvium_config::topic_names::CONSUMER_OFFSETS;
use alluvium_protocol::ErrorCode;
use consumer_groups::partition_for;
use futures_util::FutureExt;
use replication::metadata::TopicInfo;
use tokio::time::Instant;

use crate::{broker::Broker, error::ServiceError};

/// Timeout for a request to another node. Long polls wait for at most half of this.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Retries after retriable errors, until a deadline long enough to outlast a failover.
pub(crate) struct RetryBackoff(Instant);

impl RetryBackoff {
    pub(crate) fn new() -> Self {
        Self(Instant::now() + Duration::from_secs(15))
    }

    /// Sleeps before the next attempt. Returns the error instead if it is not retriable or the deadline has passed.
    pub(crate) async fn back_off(&self, rejected: ServiceError) -> Result<(), ServiceError> {
        // A queue that is full may stay so for a long time, and its producer should know.
        if !rejected.error.is_retriable()
            || rejected.error == ErrorCode::ThrottlingQuotaExceeded
            || Instant::now() > self.0
        {
            return Err(rejected);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
        Ok(())
    }
}

/// The node that a request must be routed to.
#[derive(Clone, Copy)]
pub(crate) enum RouteTarget<'a> {
    Leader(&'a TopicInfo, i32),
    Coordinator(&'a str),
}

impl RouteTarget<'_> {
    pub(crate) async fn node(self, broker: &Broker) -> Result<i32, ServiceError> {
        let leader = match self {
            Self::Leader(topic, index) => {
                broker.partitions.topic_by_id(topic.id).and_then(|now| broker.partitions.leader(&now, index))
            }
            Self::Coordinator(group) => {
                crate::groups::create_offsets_topic(broker)
                    .boxed()
                    .await
                    .map_err(|(error, reason)| ServiceError::new(error, reason))?;
                let topic = broker.partitions.topic(CONSUMER_OFFSETS);
                topic.and_then(|topic| {
                    broker.partitions.leader(&topic, partition_for(group, topic.info.partitions.len() as i32))
                })
            }
        };
        leader
            .map(|(node, _)| node)
            .filter(|node| broker.node.is_alive(*node))
            .ok_or(ErrorCode::LeaderNotAvailable.into())
    }
}

/// Groups partitions by leader node ID. Leaderless partitions are grouped under `None`.
pub(crate) async fn by_leader(
    broker: &Broker,
    topic: &TopicInfo,
    partitions: impl IntoIterator<Item = i32>,
) -> BTreeMap<Option<i32>, Vec<i32>> {
    let mut nodes: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for index in partitions {
        nodes.entry(RouteTarget::Leader(topic, index).node(broker).await.ok()).or_default().push(index);
    }
    nodes
}
