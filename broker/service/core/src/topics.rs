//! Topics: replica placement and creation, also on the broker's own behalf.

pub mod api;
pub mod creation;
pub mod ownership;
pub mod replicas;
pub mod reserved;

use std::{
    collections::{BTreeMap, HashSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use alluvium_config::topic_names::{CONSUMER_OFFSETS, OFFSET_HISTORY, TRANSACTION_STATE};
use alluvium_protocol::{
    ErrorCode, Str,
    messages::create_topics::{CreatableTopic, CreatableTopicConfig, CreateTopicsRequest},
};
use replication::{
    NodeId, ReplicationError,
    cluster::placement::{Candidate, by_racks, place_partitions},
    metadata::{MetadataError, NewTopic, TopicInfo},
};

use crate::{
    broker::{Broker, BrokerInternals},
    configs::topic_settings::{coordinator_factor, default_factor},
    rpc::kafka::send_to_controller,
};

/// Maximum number of partitions created by one request, as in Kafka.
pub const MAX_PARTITIONS: i64 = 10_000;

pub fn register(broker: &mut Broker) {
    broker.set_state(Creations::default());
    broker.set_state(api::handover::LeaderWaits::default());
    creation::register(broker);
}

#[derive(Default)]
struct Creations {
    /// Held from the check against the operating system's limits until the new partitions exist. Otherwise concurrent
    /// creations could together exceed the limits.
    limits: tokio::sync::Mutex<()>,
    /// The topics that a request to this node is creating.
    claimed: Mutex<HashSet<String>>,
    /// Counts the topics that wait for their commit: each holds a reference.
    uncommitted: Arc<()>,
}

/// Places the partitions of a new topic. No preferred leader is a broker that is down, because the partition would have to
/// wait for an election timeout.
pub fn place_topic(broker: &Broker, partitions: i32, factor: i16) -> Result<Vec<Vec<NodeId>>, MetadataError> {
    let brokers = candidates(broker, factor);
    let image = broker.node.metadata();
    // Each new topic starts one broker further. Topics that wait for their commit count, or they would all start alike.
    let first = image.topics.len() + Arc::strong_count(&broker.state::<Creations>().uncommitted) - 1;
    let total = usize::try_from(partitions).unwrap_or(0);
    let mut placed = place_partitions(&brokers, first, &[], total, usize::try_from(factor).unwrap_or(0))?;
    for (turn, replicas) in (first..).zip(&mut placed) {
        // If the first replica is down, one of the live ones becomes the preferred leader, each in turn.
        let live: Vec<_> = (0..replicas.len()).filter(|at| broker.node.is_alive(replicas[*at])).collect();
        if live.first().is_some_and(|at| *at > 0) {
            replicas.swap(0, live[turn / brokers.len() % live.len()]);
        }
        let is_preferred = |node: &NodeId| image.is_in_preferred_rack(*node) && broker.node.is_alive(*node);
        if let Some(at) = replicas.iter().position(is_preferred) {
            replicas.swap(0, at);
        }
    }
    Ok(placed)
}

/// Places the partitions that bring a topic to `total`. They continue the round-robin order of the existing ones.
pub fn place_added(
    broker: &Broker,
    topic: &TopicInfo,
    total: i32,
) -> Result<Vec<Vec<NodeId>>, MetadataError> {
    let factor = i16::try_from(topic.partitions.first().map_or(1, Vec::len)).unwrap_or(i16::MAX);
    let brokers = candidates(broker, factor);
    let leader = topic.partitions.first().and_then(|replicas| replicas.first());
    let first = brokers.iter().position(|broker| Some(&broker.node) == leader).unwrap_or(0);
    let total = usize::try_from(total).unwrap_or(0);
    place_partitions(&brokers, first, &topic.partitions, total, usize::try_from(factor).unwrap_or(0))
}

/// The candidate brokers for new replicas, interleaved by rack. If there are enough live brokers, brokers that are down
/// are left out.
pub(crate) fn candidates(broker: &Broker, factor: i16) -> Vec<Candidate> {
    let image = broker.node.metadata();
    let candidate = |node| Candidate { node, rack: image.rack(node).map(str::to_owned) };
    let all: Vec<Candidate> = image.eligible_nodes().into_iter().map(candidate).collect();
    let live = || all.iter().filter(|candidate| broker.node.is_alive(candidate.node));
    // A fit broker has passed its checks of its addresses, its settings and the bucket.
    let fit = || live().filter(|candidate| broker.node.is_fit(candidate.node));
    let suffice = |count| usize::try_from(factor).is_ok_and(|factor| factor <= count);
    let ordered = if suffice(fit().count()) {
        by_racks(fit())
    } else if suffice(live().count()) {
        by_racks(live())
    } else {
        by_racks(all.iter())
    };
    ordered.into_iter().cloned().collect()
}

/// The configuration of the offsets and transaction state topics, as in Kafka.
const COORDINATOR_CONFIGS: [(&str, &str); 3] =
    [("cleanup.policy", "compact"), ("compression.type", "producer"), ("segment.bytes", "104857600")];

/// Nothing needs the history after a restore, so it stays out of the bucket.
const HISTORY_CONFIGS: [(&str, &str); 5] = [
    ("cleanup.policy", "delete"),
    ("retention.ms", "259200000"),
    ("segment.ms", "21600000"),
    ("segment.bytes", "67108864"),
    ("remote.storage.enable", "false"),
];

/// Auto-creates a topic. The internal and the `reserved` topics have their own settings, and
/// any other topic gets the broker's defaults. The topic is ready when this function returns.
///
/// # Errors
/// The same as `Node::create_topics`, except that an existing topic is returned instead of an error.
pub(crate) async fn create_with_defaults(
    broker: &Broker,
    name: &str,
) -> Result<Arc<TopicInfo>, MetadataError> {
    let coordinators = coordinator_factor(broker);
    let config = &broker.config();
    let (partitions, factor, configs) = match name {
        CONSUMER_OFFSETS => (config.offsets_topic_partitions, coordinators, &COORDINATOR_CONFIGS[..]),
        TRANSACTION_STATE => (config.transaction_topic_partitions, coordinators, &COORDINATOR_CONFIGS[..]),
        OFFSET_HISTORY => (1, coordinators, &HISTORY_CONFIGS[..]),
        _ => match reserved::settings(broker, name) {
            Some(settings) => (1, reserved::replication_factor(broker), settings),
            None => (config.num_partitions, default_factor(broker), &[][..]),
        },
    };
    create_for_broker(broker, name, partitions, factor, configs).await
}

/// Creates a topic without authorization, or returns the one that exists.
pub async fn create_for_broker(
    broker: &Broker,
    name: &str,
    partitions: i32,
    factor: i16,
    configs: &[(&'static str, &'static str)],
) -> Result<Arc<TopicInfo>, MetadataError> {
    if !broker.node.handles_metadata_changes() {
        return create_via_controller(broker, name, partitions, factor, configs).await;
    }
    let placed = place_topic(broker, partitions, factor)?;
    let configs: BTreeMap<_, _> =
        configs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    let new = NewTopic {
        name: name.to_owned(),
        partitions: placed,
        is_automatic: configs.is_empty(),
        configs,
        is_pinned: false,
    };
    match creation::create_within_limits(broker, vec![new], false).await.pop() {
        Some(Err(MetadataError::TopicExists(name))) => match broker.node.metadata().topics.get(name.as_str())
        {
            Some(topic) => Ok(Arc::clone(topic)),
            None => Err(MetadataError::UnknownTopic),
        },
        Some(result) => result,
        None => Err(MetadataError::UnknownTopic),
    }
}

/// How long to wait for the controller to create a topic.
const CREATION_TIMEOUT: Duration = Duration::from_secs(30);

/// Creates a topic on the controller, and waits until it appears in the local metadata.
async fn create_via_controller(
    broker: &Broker,
    name: &str,
    partitions: i32,
    factor: i16,
    configs: &[(&'static str, &'static str)],
) -> Result<Arc<TopicInfo>, MetadataError> {
    const VERSION: i16 = 7;
    let config = |(name, value): &(&'static str, &'static str)| CreatableTopicConfig {
        name: Str::from_static(name),
        value: Some(Str::from_static(value)),
    };
    let topic = CreatableTopic {
        name: Str::from(name),
        num_partitions: partitions,
        replication_factor: factor,
        assignments: Vec::new(),
        configs: configs.iter().map(config).collect(),
    };
    let request = CreateTopicsRequest {
        topics: vec![topic],
        timeout_ms: CREATION_TIMEOUT.as_millis() as i32,
        validate_only: false,
    };
    let response = send_to_controller(broker, &request, VERSION, CREATION_TIMEOUT).await?;
    let unavailable = || MetadataError::Replication(ReplicationError::NotLeader);
    let result = response.topics.into_iter().next().ok_or_else(unavailable)?;
    let exists = ErrorCode::TopicAlreadyExists.number();
    if result.error_code != 0 && result.error_code != exists {
        let reason = result.error_message.unwrap_or_default();
        return match ErrorCode::from_number(result.error_code) {
            Some(code) if code.is_retriable() => Err(unavailable()),
            _ => Err(MetadataError::Rejected { code: result.error_code, reason: reason.to_string() }),
        };
    }
    let known = async {
        loop {
            if let Some(topic) = broker.node.metadata().topics.get(name) {
                return Arc::clone(topic);
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout(CREATION_TIMEOUT, known).await.map_err(|_| unavailable())
}
