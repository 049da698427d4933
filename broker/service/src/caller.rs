//! This broker as a client of its cluster, for a user of HTTP or for itself.
//!
//! Requests take the way of any client's, permissions included. Those for another node go over the connection between the nodes.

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
    error::Refused,
    routing::{client_id_for, decode},
    topics::CONSUMER_OFFSETS,
};

/// For ListOffsets: the end and the start of a log.
pub const END: i64 = -1;
pub const START: i64 = -2;
/// How long another node may take. A request waits for records for half of that at most.
pub const ANSWER: Duration = Duration::from_secs(10);

/// Tries again after errors that pass, for longer than a failover takes.
pub struct Patience(Instant);

impl Patience {
    pub fn new() -> Self {
        Self(Instant::now() + Duration::from_secs(15))
    }

    /// Pauses before another try, or returns the error.
    pub async fn bear(&self, refused: Refused) -> Result<(), Refused> {
        if !refused.error.is_retriable() || Instant::now() > self.0 {
            return Err(refused);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
        Ok(())
    }
}

/// Which node has to answer.
#[derive(Clone, Copy)]
pub enum Site<'a> {
    Leader(&'a TopicInfo, i32),
    Coordinator(&'a str),
}

impl Site<'_> {
    pub async fn node(self, broker: &Broker) -> Result<i32, Refused> {
        let leader = match self {
            Self::Leader(topic, index) => {
                broker.partitions.topic_by_id(topic.id).and_then(|now| broker.partitions.leader(&now, index))
            }
            Self::Coordinator(group) => {
                Box::pin(crate::groups::make_topic(broker))
                    .await
                    .map_err(|(error, reason)| Refused::new(error, reason))?;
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

/// Partitions by the nodes that lead them; those without a leader under `None`.
pub async fn by_leader(
    broker: &Broker,
    topic: &TopicInfo,
    partitions: impl IntoIterator<Item = i32>,
) -> BTreeMap<Option<i32>, Vec<i32>> {
    let mut nodes: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for index in partitions {
        nodes.entry(Site::Leader(topic, index).node(broker).await.ok()).or_default().push(index);
    }
    nodes
}

/// Runs work on the runtime of handlers, for as long as the caller waits.
pub async fn among_handlers(broker: &Broker, work: impl Future<Output = Bytes> + Send + 'static) -> Bytes {
    let mut task = JoinSet::new();
    task.spawn_on(work, &broker.runtime);
    task.join_next().await.and_then(Result::ok).unwrap_or_default()
}

/// Who asks.
#[derive(Clone)]
pub struct Caller {
    pub broker: Arc<Broker>,
    pub context: Context,
}

impl Caller {
    /// The broker itself, for which no ACL counts.
    pub fn of(broker: &Arc<Broker>) -> Self {
        let context = Context::new(SocketAddr::from(([127, 0, 0, 1], 0)), 0);
        Self { broker: Arc::clone(broker), context: Context { is_of_a_broker: true, ..context } }
    }

    /// The memory budget, within the limits of this user.
    pub fn budget(&self) -> Budget {
        self.broker.budget.of(&self.context)
    }

    /// Asks a node, once; without one, this node, which passes on what it does not decide.
    pub async fn ask<R: Request>(
        &self,
        node: Option<i32>,
        request: &R,
        version: i16,
    ) -> Result<R::Response, Refused> {
        let is_here = node.is_none_or(|node| node == self.broker.config.node_id);
        let client_id = if is_here { self.context.client_id.clone() } else { client_id_for(&self.context)? };
        let frame = encode_request(request, version, 0, &client_id).slice(4..);
        let answer = match node.filter(|_| !is_here) {
            Some(node) => self.broker.node.ask_node(node, frame, ANSWER).await?,
            None => {
                let context = Context { is_passed_on: node.is_some(), ..self.context.clone() };
                among_handlers(
                    &self.broker,
                    self.broker.local.get().ok_or(ErrorCode::BrokerNotAvailable)?(context, frame),
                )
                .await
            }
        };
        Ok(decode::<R>(answer, version)?)
    }

    /// Asks until `read` finds no error in the answer that passes.
    pub async fn insist<R: Request, T>(
        &self,
        site: Site<'_>,
        request: &R,
        version: i16,
        read: fn(R::Response) -> Result<T, Refused>,
    ) -> Result<T, Refused> {
        let patience = Patience::new();
        loop {
            let refused =
                match async { read(self.ask(Some(site.node(&self.broker).await?), request, version).await?) }
                    .await
                {
                    Ok(result) => return Ok(result),
                    Err(refused) => refused,
                };
            patience.bear(refused).await?;
        }
    }

    /// Appends a batch with `acks=all`, at least once. Returns its first offset.
    pub async fn produce(&self, topic: &TopicInfo, index: i32, batch: &RecordBatch) -> Result<i64, Refused> {
        let partitions = vec![PartitionData { index, records: Some(batch.to_bytes()) }];
        let topics = vec![TopicData { topic_id: topic.id, partitions, ..Default::default() }];
        let request = ProduceRequest {
            acks: -1,
            timeout_ms: ANSWER.as_millis() as i32,
            topics,
            transactional_id: None,
        };
        self.insist(Site::Leader(topic, index), &request, 13, |answer| {
            let answer = only(only(answer.responses)?.partitions)?;
            Refused::check(answer.error_code, answer.error_message.as_deref()).map(|()| answer.base_offset)
        })
        .await
    }

    /// The first offset at a time, [`START`] or [`END`], of those partitions whose leaders answer now.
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

/// The answer to the one item of a request.
pub fn only<T>(answers: Vec<T>) -> Result<T, Refused> {
    answers
        .into_iter()
        .next()
        .ok_or_else(|| Refused::new(ErrorCode::UnknownServerError, "a node's answer is empty"))
}
