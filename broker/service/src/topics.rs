//! Topics as the admin and metadata APIs see them: which names are legal, which topics are internal, how one is made.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use alluvium_protocol::{
    ErrorCode, Str,
    messages::create_topics::{CreatableTopic, CreatableTopicConfig, CreateTopicsRequest},
};
use replication::{
    ReplicationError,
    metadata::{MetadataError, NewTopic, TopicInfo},
};
use uuid::Uuid;

use crate::{broker::Broker, routing::ask_decider};

/// Kafka's limit for one request.
pub const MOST_PARTITIONS: i64 = 10_000;
/// The topic that holds committed offsets and group metadata.
pub const CONSUMER_OFFSETS: &str = "__consumer_offsets";
/// The topic that holds the state of transactions.
pub const TRANSACTION_STATE: &str = "__transaction_state";
/// The topic of Kafka's share groups; its name is reserved.
const SHARE_GROUP_STATE: &str = "__share_group_state";
/// Topics that clients may not produce to.
pub const INTERNAL: [&str; 3] = [CONSUMER_OFFSETS, TRANSACTION_STATE, SHARE_GROUP_STATE];
/// The directory of the metadata group has the form of a partition's, so no topic may take its name.
const CLUSTER_METADATA: &str = "__cluster_metadata";

/// The longest name of a topic: with `-` and a partition it must fit a file name, with room for a deleted one's id.
pub const MAX_NAME: usize = 249;

/// Whether clients may not produce to it.
pub fn is_internal(name: &str) -> bool {
    INTERNAL.contains(&name)
}

/// What is wrong with a topic's name, in words.
pub fn name_error(name: &str) -> Option<String> {
    if name.is_empty() {
        return Some("a topic's name must not be empty".to_owned());
    }
    if name == "." || name == ".." {
        return Some(format!("a topic cannot be named '{name}'"));
    }
    if name.len() > MAX_NAME {
        return Some(format!(
            "a topic's name has at most {MAX_NAME} characters, this one has {}",
            name.len()
        ));
    }
    let illegal = name.chars().find(|c| !(c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-')))?;
    Some(format!("'{name}' contains {illegal:?}: letters, digits, '.', '_' and '-' are allowed"))
}

/// [`name_error`], and names that only the broker itself may use.
pub fn creation_error(name: &str) -> Option<String> {
    if name == CLUSTER_METADATA {
        return Some(format!("'{name}' is reserved"));
    }
    name_error(name)
}

/// Most replicas of a topic that is created without a number.
const USUAL_REPLICAS: usize = 3;

/// How many replicas a topic has that is created without a number.
pub fn default_factor(broker: &Broker) -> i16 {
    let brokers = broker.node.metadata().takers().len();
    broker.config.default_replication_factor.unwrap_or(brokers.clamp(1, USUAL_REPLICAS) as i16)
}

/// How many replicas a partition has, without those that leave it.
pub fn replicas(topic: &TopicInfo, partition: i32) -> usize {
    let placed = usize::try_from(partition).ok().and_then(|index| topic.partitions.get(index));
    placed.map_or(0, Vec::len) - topic.moving(partition).1.len()
}

/// A broker and its rack.
pub type Taker = (i32, Option<String>);

/// Assigns brokers to so many partitions with so many replicas each. The first partition is led by the broker at position `first`, and the
/// others by those after it. Followers are the next brokers in turn, those in racks without a replica before the rest.
///
/// # Errors
/// [`MetadataError::ReplicationFactor`].
pub fn place(
    brokers: &[Taker],
    first: usize,
    partitions: i32,
    factor: i16,
) -> Result<Vec<Vec<i32>>, MetadataError> {
    let factor = usize::try_from(factor).unwrap_or(0);
    if factor > brokers.len() {
        return Err(MetadataError::ReplicationFactor { factor, brokers: brokers.len() });
    }
    let replicas = |partition: usize| {
        let in_turn = brokers.iter().cycle().skip((first + partition) % brokers.len().max(1));
        by_racks(in_turn.take(brokers.len())).take(factor).map(|(node, _)| *node).collect()
    };
    Ok((0..usize::try_from(partitions).unwrap_or(0)).map(replicas).collect())
}

/// The first broker of each rack, then the second of each, and so on. A broker without a rack is alone in one.
fn by_racks<'a>(brokers: impl Iterator<Item = &'a Taker>) -> impl Iterator<Item = &'a Taker> {
    let mut counts = BTreeMap::new();
    let mut rank = |rack| *counts.entry(rack).and_modify(|count| *count += 1).or_insert(0);
    let mut ranked: Vec<_> = brokers.map(|broker| (broker.1.as_ref().map_or(0, &mut rank), broker)).collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, broker)| broker)
}

/// The brokers for new replicas, with racks taking turns: those that answer, if they are enough.
pub fn takers(broker: &Broker, factor: i16) -> Vec<Taker> {
    let image = broker.node.metadata();
    let all: Vec<Taker> =
        image.takers().into_iter().map(|it| (it, image.rack(it).map(str::to_owned))).collect();
    let living = || all.iter().filter(|(node, _)| broker.node.is_alive(*node));
    match usize::try_from(factor).is_ok_and(|factor| factor <= living().count()) {
        true => by_racks(living()).cloned().collect(),
        false => by_racks(all.iter()).cloned().collect(),
    }
}

/// Creates the topics where the system's limits leave room for all of them.
pub async fn create_within_limits(
    broker: &Broker,
    topics: Vec<NewTopic>,
    validate_only: bool,
) -> Vec<Result<Arc<TopicInfo>, MetadataError>> {
    let _turn = broker.creations.lock().await;
    let partitions: usize = topics.iter().map(|new| new.partitions.len()).sum();
    let is_offsets = topics.iter().any(|new| [CONSUMER_OFFSETS, TRANSACTION_STATE].contains(&&*new.name));
    match allow(broker, partitions, is_offsets) {
        Ok(()) => broker.node.create_topics(topics, validate_only).await,
        Err(limit) => topics.iter().map(|_| Err(limit.clone())).collect(),
    }
}

/// Adds partitions to a topic, which then has `total`, where the system's limits leave room for them; `added` lists the brokers of each
/// new partition. They serve when this returns.
///
/// # Errors
/// [`MetadataError::Limit`], and those of [`replication::Node::add_partitions`].
pub async fn add_partitions_within_limits(
    broker: &Broker,
    topic: Uuid,
    total: usize,
    added: Vec<Vec<i32>>,
    is_pinned: bool,
) -> Result<Arc<TopicInfo>, MetadataError> {
    let _turn = broker.creations.lock().await;
    allow(broker, added.len(), false)?;
    broker.node.add_partitions(topic, total, added, is_pinned).await
}

/// Whether the system's limits leave room for so many more partitions; users' topics must also leave room for the offsets topic.
fn allow(broker: &Broker, partitions: usize, is_offsets: bool) -> Result<(), MetadataError> {
    let open = broker.node.partition_count() as u64;
    let kept = match is_offsets || broker.node.metadata().topics.contains_key(CONSUMER_OFFSETS) {
        true => 0,
        false => broker.limits.kept_for_offsets(broker.config.offsets_topic_partitions.unsigned_abs().into()),
    };
    broker.limits.allow_partitions(open + kept, partitions as u64).map_err(MetadataError::Limit)
}

/// How the topics of coordinators are made, as in Kafka.
const COORDINATOR_CONFIGS: [(&str, &str); 3] =
    [("cleanup.policy", "compact"), ("compression.type", "producer"), ("segment.bytes", "104857600")];

/// Creates a topic with the broker's defaults, as auto-create and the coordinators do; the offsets topic gets settings of its own. It
/// serves when this returns.
///
/// # Errors
/// As [`replication::Node::create_topics`], but a topic that exists is returned.
pub async fn create_with_defaults(broker: &Broker, name: &str) -> Result<Arc<TopicInfo>, MetadataError> {
    let image = broker.node.metadata();
    let brokers = image.takers();
    // Groups must work on a single broker, too, whatever Kafka's default of three says.
    let coordinators = brokers.len().clamp(1, USUAL_REPLICAS) as i16;
    let config = &broker.config;
    let (partitions, factor, configs) = match name {
        CONSUMER_OFFSETS => (config.offsets_topic_partitions, coordinators, &COORDINATOR_CONFIGS[..]),
        TRANSACTION_STATE => (config.transaction_topic_partitions, coordinators, &COORDINATOR_CONFIGS[..]),
        _ => (config.num_partitions, default_factor(broker), &[][..]),
    };
    if !broker.node.decides() {
        return create_elsewhere(broker, name, partitions, factor, configs).await;
    }
    let placed = place(&takers(broker, factor), image.topics.len(), partitions, factor)?;
    let configs: BTreeMap<_, _> =
        configs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    let new = NewTopic { name: name.to_owned(), partitions: placed, configs, is_pinned: false };
    match create_within_limits(broker, vec![new], false).await.pop() {
        Some(Err(MetadataError::TopicExists(name))) => match broker.node.metadata().topics.get(name.as_str())
        {
            Some(topic) => Ok(Arc::clone(topic)),
            None => Err(MetadataError::UnknownTopic),
        },
        Some(result) => result,
        None => Err(MetadataError::UnknownTopic),
    }
}

/// How long a broker waits for another one to create a topic.
const CREATION_WAIT: Duration = Duration::from_secs(30);

/// Has the broker that decides about topics create one, and waits until it is known here.
async fn create_elsewhere(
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
        timeout_ms: CREATION_WAIT.as_millis() as i32,
        validate_only: false,
    };
    let response = ask_decider(broker, &request, VERSION, CREATION_WAIT).await?;
    let lost = || MetadataError::Replication(ReplicationError::NotLeader);
    let result = response.topics.into_iter().next().ok_or_else(lost)?;
    let exists = ErrorCode::TopicAlreadyExists.number();
    if result.error_code != 0 && result.error_code != exists {
        let reason = result.error_message.unwrap_or_default();
        return match ErrorCode::from_number(result.error_code) {
            Some(code) if code.is_retriable() => Err(lost()),
            _ => Err(MetadataError::Limit(reason.to_string())),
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
    tokio::time::timeout(CREATION_WAIT, known).await.map_err(|_| lost())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_are_spread_over_the_brokers_there_are() {
        let two = [(4, None), (7, None)];
        assert_eq!(place(&two, 0, 3, 1).unwrap(), [[4], [7], [4]]);
        assert_eq!(place(&two, 1, 2, 2).unwrap(), [[7, 4], [4, 7]]);
        assert!(matches!(
            place(&two[..1], 0, 1, 2),
            Err(MetadataError::ReplicationFactor { factor: 2, brokers: 1 })
        ));
    }

    #[test]
    fn replicas_are_spread_over_racks() {
        let placed = |racks: &str| {
            let brokers: Vec<Taker> = (1..).zip(racks.chars().map(|rack| Some(rack.to_string()))).collect();
            place(&by_racks(brokers.iter()).cloned().collect::<Vec<_>>(), 0, 4, 3).unwrap()
        };
        assert_eq!(placed("aabbcc"), [[1, 3, 5], [3, 5, 2], [5, 2, 4], [2, 4, 6]]);
        assert_eq!(placed("aaab"), [[1, 4, 2], [4, 2, 3], [2, 4, 3], [3, 4, 1]]);
    }

    /// Proves: M3.
    #[test]
    fn names_are_checked() {
        for legal in ["a", "A.b_c-9", "__consumer_offsets", &"x".repeat(249)] {
            assert_eq!(name_error(legal), None, "{legal}");
        }
        for illegal in ["", ".", "..", "a b", "a/b", "\u{e9}", "a\0", &"x".repeat(250)] {
            assert!(name_error(illegal).is_some(), "{illegal}");
        }
        assert!(creation_error("__cluster_metadata").is_some());
    }
}
