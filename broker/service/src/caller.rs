//! An internal client that sends Kafka requests to the cluster, on behalf of an HTTP user or of the broker itself.
//!
//! Requests go through the normal handlers, including authorization. Requests for another node use the peer connection.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use alluvium_protocol::{
    ErrorCode, Request, encode_request,
    messages::{
        list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic},
        produce::{PartitionData, ProduceRequest, TopicData},
    },
};
use bytes::Bytes;
use consumer_groups::partition_for;
use log_store::RecordBatch;
use replication::metadata::TopicInfo;
use tokio::{task::JoinSet, time::Instant};

use crate::{
    broker::{Broker, Context},
    budget::Budget,
    error::ServiceError,
    routing::{client_id_for, decode},
    topics::CONSUMER_OFFSETS,
};

/// The special ListOffsets timestamps for the latest and the earliest offset.
pub const END: i64 = -1;
pub const START: i64 = -2;
/// Timeout for a request to another node. Long polls wait for at most half of this.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Retries after retriable errors, until a deadline long enough to outlast a failover.
pub struct RetryBackoff(Instant);

impl RetryBackoff {
    pub fn new() -> Self {
        Self(Instant::now() + Duration::from_secs(15))
    }

    /// Sleeps before the next attempt. Returns the error instead if it is not retriable or the deadline has passed.
    pub async fn back_off(&self, refused: ServiceError) -> Result<(), ServiceError> {
        if !refused.error.is_retriable() || Instant::now() > self.0 {
            return Err(refused);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
        Ok(())
    }
}

/// The node that a request must be routed to.
#[derive(Clone, Copy)]
pub enum RouteTarget<'a> {
    Leader(&'a TopicInfo, i32),
    Coordinator(&'a str),
}

impl RouteTarget<'_> {
    pub async fn node(self, broker: &Broker) -> Result<i32, ServiceError> {
        let leader = match self {
            Self::Leader(topic, index) => {
                broker.partitions.topic_by_id(topic.id).and_then(|now| broker.partitions.leader(&now, index))
            }
            Self::Coordinator(group) => {
                Box::pin(crate::groups::make_topic(broker))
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
pub async fn by_leader(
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

/// Runs `work` on the request handler runtime. Dropping the future cancels it.
pub async fn on_handler_runtime(
    broker: &Broker,
    work: impl Future<Output = Bytes> + Send + 'static,
) -> Bytes {
    let mut task = JoinSet::new();
    task.spawn_on(work, &broker.runtime);
    task.join_next().await.and_then(Result::ok).unwrap_or_default()
}

/// Sends requests with the identity in `context`.
#[derive(Clone)]
pub struct Caller {
    pub broker: Arc<Broker>,
    pub context: Context,
}

impl Caller {
    /// A caller that acts as the broker itself and bypasses ACLs.
    pub fn of(broker: &Arc<Broker>) -> Self {
        let context = Context::new(SocketAddr::from(([127, 0, 0, 1], 0)), 0);
        Self { broker: Arc::clone(broker), context: Context { is_broker_request: true, ..context } }
    }

    /// The memory budget, scoped to this caller's user.
    pub fn budget(&self) -> Budget {
        self.broker.budget.of(&self.context)
    }

    /// Sends a request to `node` without retrying. If `node` is `None`, the local handler runs and may forward the
    /// request.
    pub async fn ask<R: Request>(
        &self,
        node: Option<i32>,
        request: &R,
        version: i16,
    ) -> Result<R::Response, ServiceError> {
        let is_here = node.is_none_or(|node| node == self.broker.config.node_id);
        let client_id = if is_here { self.context.client_id.clone() } else { client_id_for(&self.context)? };
        let frame = encode_request(request, version, 0, &client_id).slice(4..);
        let answer = match node.filter(|_| !is_here) {
            Some(node) => self.broker.node.ask_node(node, frame, REQUEST_TIMEOUT).await?,
            None => {
                let context = Context { is_forwarded: node.is_some(), ..self.context.clone() };
                on_handler_runtime(
                    &self.broker,
                    self.broker.local.get().ok_or(ErrorCode::BrokerNotAvailable)?(context, frame),
                )
                .await
            }
        };
        Ok(decode::<R>(answer, version)?)
    }

    /// Sends a request and extracts the result with `read`, retrying after retriable errors.
    pub async fn send_with_retries<R: Request, T>(
        &self,
        site: RouteTarget<'_>,
        request: &R,
        version: i16,
        read: fn(R::Response) -> Result<T, ServiceError>,
    ) -> Result<T, ServiceError> {
        let patience = RetryBackoff::new();
        loop {
            let refused =
                match async { read(self.ask(Some(site.node(&self.broker).await?), request, version).await?) }
                    .await
                {
                    Ok(result) => return Ok(result),
                    Err(refused) => refused,
                };
            patience.back_off(refused).await?;
        }
    }

    /// Appends a batch with `acks=all` and returns its base offset. Retries may duplicate the batch.
    pub async fn produce(
        &self,
        topic: &TopicInfo,
        index: i32,
        batch: &RecordBatch,
    ) -> Result<i64, ServiceError> {
        let partitions = vec![PartitionData { index, records: Some(batch.to_bytes()) }];
        let topics = vec![TopicData { topic_id: topic.id, partitions, ..Default::default() }];
        let request = ProduceRequest {
            acks: -1,
            timeout_ms: REQUEST_TIMEOUT.as_millis() as i32,
            topics,
            transactional_id: None,
        };
        self.send_with_retries(RouteTarget::Leader(topic, index), &request, 13, |answer| {
            let answer = only(only(answer.responses)?.partitions)?;
            ServiceError::check(answer.error_code, answer.error_message.as_deref())
                .map(|()| answer.base_offset)
        })
        .await
    }

    /// Looks up each partition's offset for `timestamp`, which may also be `START` or `END`. Partitions whose lookup
    /// fails are omitted.
    pub async fn offsets(
        &self,
        topic: &TopicInfo,
        partitions: Vec<i32>,
        timestamp: i64,
        reads_committed: bool,
    ) -> BTreeMap<i32, i64> {
        let mut offsets = BTreeMap::new();
        for (node, indexes) in by_leader(&self.broker, topic, partitions).await {
            let wanted = |partition_index| ListOffsetsPartition {
                partition_index,
                timestamp,
                current_leader_epoch: -1,
            };
            let topics = vec![ListOffsetsTopic {
                name: (*topic.name).into(),
                partitions: indexes.into_iter().map(wanted).collect(),
            }];
            let answer = self
                .ask(
                    node,
                    &ListOffsetsRequest {
                        topics,
                        isolation_level: reads_committed.into(),
                        ..Default::default()
                    },
                    7,
                )
                .await
                .unwrap_or_default();
            let found =
                answer.topics.into_iter().flat_map(|topic| topic.partitions).filter(|it| it.error_code == 0);
            offsets.extend(found.map(|it| (it.partition_index, it.offset)));
        }
        offsets
    }
}

/// Extracts the result from the response to a single-item request.
pub fn only<T>(answers: Vec<T>) -> Result<T, ServiceError> {
    answers
        .into_iter()
        .next()
        .ok_or_else(|| ServiceError::new(ErrorCode::UnknownServerError, "a node returned an empty response"))
}
