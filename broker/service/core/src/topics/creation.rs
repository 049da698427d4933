//! Commits new topics and partitions within the operating system's limits. Concurrent creations share a commit.

use std::{collections::BTreeMap, sync::Arc};

use alluvium_config::topic_names::{CONSUMER_OFFSETS, TRANSACTION_STATE};
use alluvium_protocol::ErrorCode;
use futures_util::future::BoxFuture;
use replication::{
    NodeId, ReplicationError,
    metadata::{MetadataError, NewTopic, TopicInfo},
};
use tokio::sync::oneshot;
use uuid::Uuid;

use super::Creations;
use crate::{
    broker::{Broker, BrokerInternals},
    group_commit::GroupCommit,
};

/// Requests share a commit up to this number of partitions.
const SHARED_PARTITIONS: usize = 256;

type Created = Vec<Result<Arc<TopicInfo>, MetadataError>>;

/// A feature, such as a mirror, that is about to create topics of certain names. These are not auto-created.
pub trait NameClaim: Sync {
    /// Who will create the topic. Called on the controller.
    fn claimant(&self, broker: &Broker, topic: &str) -> Option<String>;
}

struct Request {
    topics: Vec<NewTopic>,
    response: oneshot::Sender<Created>,
    /// One reference for each topic. Their count tells the placement of new topics how many wait for a commit.
    uncommitted: Vec<Arc<()>>,
}

pub(super) fn register(broker: &mut Broker) {
    broker.set_state(GroupCommit::<Request>::default());
    broker.add_task("topic creation", |broker| {
        GroupCommit::run(broker, |broker, requests| Box::pin(commit(broker, requests)))
    });
}

/// Creates the topics if they all fit, even if the future is dropped. The future also waits for their leaders.
pub fn create_within_limits(
    broker: &Broker,
    topics: Vec<NewTopic>,
    validate_only: bool,
) -> BoxFuture<'_, Created> {
    let count = topics.len();
    if validate_only {
        return match check_topics(broker, &[], &topics) {
            Ok(()) => broker.node.create_topics(topics, true),
            Err(limit) => Box::pin(std::future::ready(vec![Err(limit); count])),
        };
    }

    let (response, created) = oneshot::channel();
    let uncommitted = vec![Arc::clone(&broker.state::<Creations>().uncommitted); count];
    broker.state::<GroupCommit<Request>>().submit(Request { topics, response, uncommitted });
    Box::pin(async move {
        let created = created.await.unwrap_or_else(|_| vec![Err(ReplicationError::Stopping.into()); count]);
        broker.node.wait_for_leaders(created.iter().flatten().cloned().collect::<Vec<_>>()).await;
        created
    })
}

async fn commit(broker: Arc<Broker>, requests: Vec<Request>) {
    let _guard = broker.state::<Creations>().limits.lock().await;
    let partitions = |topics: &[NewTopic]| topics.iter().map(|topic| topic.partitions.len()).sum::<usize>();

    let mut requests = requests.into_iter().peekable();
    while requests.peek().is_some() {
        let mut topics = Vec::new();
        let mut admitted = Vec::new();
        while let Some(request) = requests.next_if(|next| {
            topics.is_empty() || partitions(&topics) + partitions(&next.topics) <= SHARED_PARTITIONS
        }) {
            match check_topics(&broker, &topics, &request.topics) {
                Ok(()) => {
                    topics.extend_from_slice(&request.topics);
                    admitted.push(request);
                }
                Err(limit) => _ = request.response.send(vec![Err(limit); request.topics.len()]),
            }
        }

        let mut results = broker.node.commit_topics(topics).await.into_iter();
        for request in admitted {
            drop(request.uncommitted);
            let _ = request.response.send(results.by_ref().take(request.topics.len()).collect());
        }
    }
}

/// Whether the names of `topics` are free, and they fit in addition to the `admitted` ones.
fn check_topics(broker: &Broker, admitted: &[NewTopic], topics: &[NewTopic]) -> Result<(), MetadataError> {
    for NewTopic { name, .. } in topics.iter().filter(|topic| topic.is_automatic) {
        let claims = broker.extensions::<dyn NameClaim>();
        if let Some(claimant) = claims.iter().find_map(|claim| claim.claimant(broker, name)) {
            let code = ErrorCode::UnknownTopicOrPartition.number();
            let reason = format!("topic '{name}' is not created automatically, because {claimant} copies it");
            return Err(MetadataError::Rejected { code, reason });
        }
    }

    let is_offsets = topics.iter().any(|new| [CONSUMER_OFFSETS, TRANSACTION_STATE].contains(&&*new.name));
    check_limits(broker, admitted.iter().chain(topics).flat_map(|new| &new.partitions), is_offsets)
}

/// Grows a topic to `total` partitions if the OS resource limits allow it. `added` is the replica assignment of the new
/// partitions, which are ready when this returns.
///
/// # Errors
/// [`MetadataError::Limit`], and those of [`replication::Node::add_partitions`].
pub async fn add_partitions_within_limits(
    broker: &Broker,
    topic: Uuid,
    total: usize,
    added: Vec<Vec<NodeId>>,
    is_pinned: bool,
) -> Result<Arc<TopicInfo>, MetadataError> {
    let _guard = broker.state::<Creations>().limits.lock().await;
    check_limits(broker, added.iter(), false)?;
    broker.node.add_partitions(topic, total, added, is_pinned).await
}

/// Checks new partitions against the OS resource limits of the nodes that would hold their replicas. User topics must
/// leave capacity for the offsets topic.
pub fn check_limits<'a>(
    broker: &Broker,
    partitions: impl Iterator<Item = &'a Vec<NodeId>>,
    is_offsets: bool,
) -> Result<(), MetadataError> {
    let image = broker.node.metadata();
    let mut added = BTreeMap::new();
    for node in partitions.flatten() {
        *added.entry(*node).or_insert(0) += 1;
    }

    let reserved = if is_offsets || image.topics.contains_key(CONSUMER_OFFSETS) {
        0
    } else {
        broker.limits.reserved_for_offsets(broker.config().offsets_topic_partitions.unsigned_abs().into())
    };
    for (node, more) in added {
        let held = image.replica_count(node) + reserved;
        let limit = broker.node.replica_limit(node);
        replication::cluster::placement::check_replica_limit(node, held, more, limit)?;
    }
    Ok(())
}
