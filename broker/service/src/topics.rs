//! Topics: replica placement and creation, also on the broker's own behalf.

pub mod api;
pub(crate) mod creation;
pub(crate) mod ownership;
pub(crate) mod replicas;
pub(crate) mod reserved;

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
    ReplicationError,
    metadata::{MetadataError, NewTopic, TopicInfo},
};

use crate::{
    broker::Broker,
    configs::topic_settings::{coordinator_factor, default_factor},
    rpc::kafka::send_to_controller,
};

/// Maximum number of partitions created by one request, as in Kafka.
pub(crate) const MAX_PARTITIONS: i64 = 10_000;

pub(crate) fn register(broker: &mut Broker) {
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
    /// Each topic that waits for its commit holds a reference.
    uncommitted: Arc<()>,
}

/// A broker that can receive new replicas: (node ID, rack).
pub(crate) type Candidate = (i32, Option<String>);

/// Builds a replica assignment. Leaders are assigned round-robin, starting at index `first` of `brokers`. Followers are
/// the next brokers in order, preferring racks that have no replica yet.
///
/// # Errors
/// [`MetadataError::ReplicationFactor`].
pub(crate) fn place_replicas(
    brokers: &[Candidate],
    first: usize,
    partitions: i32,
    factor: i16,
) -> Result<Vec<Vec<i32>>, MetadataError> {
    let factor = usize::try_from(factor).unwrap_or(0);
    if factor > brokers.len() {
        return Err(MetadataError::ReplicationFactor { factor, brokers: brokers.len() });
    }
    let replicas = |partition: usize| {
        let rotated = brokers.iter().cycle().skip((first + partition) % brokers.len().max(1));
        by_racks(rotated.take(brokers.len())).take(factor).map(|(node, _)| *node).collect()
    };
    Ok((0..usize::try_from(partitions).unwrap_or(0)).map(replicas).collect())
}

/// Places the partitions of a new topic. No preferred leader is a broker that is down, because the partition would have to
/// wait for an election timeout.
pub(crate) fn place_topic(
    broker: &Broker,
    partitions: i32,
    factor: i16,
) -> Result<Vec<Vec<i32>>, MetadataError> {
    let brokers = candidates(broker, factor);
    let image = broker.node.metadata();
    let first = image.topics.len() + Arc::strong_count(&broker.state::<Creations>().uncommitted) - 1;
    let mut placed = place_replicas(&brokers, first, partitions, factor)?;
    for (turn, replicas) in (first..).zip(&mut placed) {
        let live: Vec<_> = (0..replicas.len()).filter(|at| broker.node.is_alive(replicas[*at])).collect();
        if live.first().is_some_and(|at| *at > 0) {
            replicas.swap(0, live[turn / brokers.len() % live.len()]);
        }
        let is_preferred = |node: &i32| image.is_in_preferred_rack(*node) && broker.node.is_alive(*node);
        if let Some(at) = replicas.iter().position(is_preferred) {
            replicas.swap(0, at);
        }
    }
    Ok(placed)
}

/// Places the partitions that bring a topic to `total`. They continue the round-robin order of the existing ones.
pub(crate) fn place_added(
    broker: &Broker,
    topic: &TopicInfo,
    total: i32,
) -> Result<Vec<Vec<i32>>, MetadataError> {
    let factor = i16::try_from(topic.partitions.first().map_or(1, Vec::len)).unwrap_or(i16::MAX);
    let brokers = candidates(broker, factor);
    let leader = topic.partitions.first().and_then(|replicas| replicas.first());
    let first = brokers.iter().position(|(broker, _)| Some(broker) == leader).unwrap_or(0);
    Ok(place_replicas(&brokers, first, total, factor)?.into_iter().skip(topic.partitions.len()).collect())
}

/// Interleaves brokers by rack: the first of each rack, then the second, and so on. A broker without a rack counts as
/// its own rack.
fn by_racks<'a>(brokers: impl Iterator<Item = &'a Candidate>) -> impl Iterator<Item = &'a Candidate> {
    let mut counts = BTreeMap::new();
    let mut rank = |rack| *counts.entry(rack).and_modify(|count| *count += 1).or_insert(0);
    let mut ranked: Vec<_> = brokers.map(|broker| (broker.1.as_ref().map_or(0, &mut rank), broker)).collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, broker)| broker)
}

/// The candidate brokers for new replicas, interleaved by rack. If there are enough live brokers, brokers that are down
/// are left out.
pub(crate) fn candidates(broker: &Broker, factor: i16) -> Vec<Candidate> {
    let image = broker.node.metadata();
    let all: Vec<Candidate> =
        image.eligible_nodes().into_iter().map(|it| (it, image.rack(it).map(str::to_owned))).collect();
    let live = || all.iter().filter(|(node, _)| broker.node.is_alive(*node));
    let has_enough_live = usize::try_from(factor).is_ok_and(|factor| factor <= live().count());
    if has_enough_live {
        by_racks(live()).cloned().collect()
    } else {
        by_racks(all.iter()).cloned().collect()
    }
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
    let config = &broker.config;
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
pub(crate) async fn create_for_broker(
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_are_spread_over_available_brokers() {
        let two = [(4, None), (7, None)];
        assert_eq!(place_replicas(&two, 0, 3, 1).unwrap(), [[4], [7], [4]]);
        assert_eq!(place_replicas(&two, 1, 2, 2).unwrap(), [[7, 4], [4, 7]]);
        assert!(matches!(
            place_replicas(&two[..1], 0, 1, 2),
            Err(MetadataError::ReplicationFactor { factor: 2, brokers: 1 })
        ));
    }

    #[test]
    fn replicas_are_spread_over_racks() {
        let placed = |racks: &str| {
            let brokers: Vec<Candidate> =
                (1..).zip(racks.chars().map(|rack| Some(rack.to_string()))).collect();
            place_replicas(&by_racks(brokers.iter()).cloned().collect::<Vec<_>>(), 0, 4, 3).unwrap()
        };
        assert_eq!(placed("aabbcc"), [[1, 3, 5], [3, 5, 2], [5, 2, 4], [2, 4, 6]]);
        assert_eq!(placed("aaab"), [[1, 4, 2], [4, 2, 3], [2, 4, 3], [3, 4, 1]]);
    }
}
