//! Copies *definitions*, which make a topic a queue: its group's settings, its schedules, and its AMQP and SQS
//! declarations.
//!
//! At the source, `export` sends `Definitions` as JSON through the Kafka listener. Here, `wanted` translates each
//! `item` to this cluster's IDs and users, and `reconcile` stores it in the metadata.
//!
//! Invariants:
//! 1. Only a definition that the mirror has copied, and that nobody has changed here, is replaced or removed. The
//!    exception is a topic that is copied back after a failover, because its definitions here are older than the
//!    source's.
//! 2. A definition and the entry that marks it as copied change in one commit, and only while its topic is being copied.
//! 3. What the source does not show is left as it is.
//!
//! A definition has no effect while its topic is mirrored: see `queues::settings`, `jobs::schedules` and
//! `amqp::cleanup`.

pub(super) mod export;
mod item;
pub(super) mod reconcile;
mod wanted;

use std::collections::{BTreeMap, BTreeSet};

use alluvium_service_amqp::{
    portable::{PortableBinding, PortableExchange, PortableQueue},
    topology::{Destination, Name},
};
use alluvium_service_core::{
    access::author::portable::PortableAuthor,
    broker::{Broker, BrokerInternals},
};
use alluvium_service_queues::jobs::schedules::Schedule;
use alluvium_service_sqs as sqs;
use replication::metadata::Configs;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use self::item::Item;
use super::view::Mirror;

/// What a mirror asks its source for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DefinitionsRequest {
    topics: BTreeSet<String>,
    pub groups: BTreeSet<String>,
    /// Those that the mirror has copied, so that the source tells a hidden one from a deleted one.
    exchanges: BTreeSet<Name>,
    /// The `digest` of the last response.
    known_digest: Option<String>,
}

impl DefinitionsRequest {
    /// `share_groups` are those with offsets in the mirrored topics.
    pub(super) fn new(broker: &Broker, mirror: &Mirror, share_groups: BTreeSet<String>) -> Self {
        let mut request = Self { groups: share_groups, ..Self::default() };
        for topic in mirror.copied() {
            request.topics.insert(topic.name().to_string());
            if topic.info.has_queue() {
                request.groups.insert(topic.name().to_string());
            }
        }
        // A queue's group has the name of its topic, and is left out once the mirror no longer copies that topic.
        request.groups.retain(|group| {
            let is_selected = mirror.settings.as_ref().is_ok_and(|settings| settings.groups.contains(group));
            is_selected && (request.topics.contains(group) || mirror.source_of(group).is_err())
        });

        for item in item::copied(&broker.node().metadata(), &mirror.name) {
            match item {
                Item::Exchange(name) => _ = request.exchanges.insert(name),
                Item::Binding { binding, .. } => {
                    request.exchanges.insert(binding.source);
                    if let Destination::Exchange(name) = binding.destination {
                        request.exchanges.insert(name);
                    }
                }
                Item::AmqpQueue { .. } | Item::Group(_) | Item::CatalogEntry { .. } => {}
            }
        }
        request
    }

    pub fn to_json(&self, known_digest: Option<String>) -> Vec<u8> {
        serde_json::to_vec(&Self { known_digest, ..self.clone() }).expect("these types can be encoded")
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub struct DefinitionsResponse {
    /// A hash of the definitions.
    pub digest: String,
    /// `None` if the request has that digest.
    pub definitions: Option<Definitions>,
}

impl DefinitionsResponse {
    pub fn from_json(body: &[u8]) -> Result<Self, String> {
        serde_json::from_slice(body)
            .map_err(|error| format!("the source's definitions are malformed: {error}"))
    }
}

/// Clusters of different versions exchange this, so fields can only be added.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Definitions {
    /// The requested ones that exist.
    topics: BTreeMap<String, TopicDefinitions>,
    /// The requested ones that have settings.
    groups: BTreeMap<String, GroupDefinition>,
    exchanges: Vec<PortableExchange>,
    /// Those between exchanges.
    bindings: Vec<PortableBinding>,
    denied_topics: BTreeSet<String>,
    denied_groups: BTreeSet<String>,
    denied_exchanges: BTreeSet<Name>,
    /// Whole sentences about what else is missing.
    problems: Vec<String>,
    /// Set if the source has only described its groups, as Kafka and older versions do.
    #[serde(skip)]
    has_only_groups: bool,
}

impl Definitions {
    /// For a source that does not export definitions. The methods below add what DescribeConfigs shows.
    pub fn of_groups() -> Self {
        Self { has_only_groups: true, ..Self::default() }
    }

    pub fn add_group(&mut self, group: &str, settings: Configs) {
        self.groups.insert(group.to_owned(), GroupDefinition { settings, ..GroupDefinition::default() });
    }

    pub fn deny_group(&mut self, group: &str) {
        self.denied_groups.insert(group.to_owned());
    }

    pub fn add_problem(&mut self, problem: String) {
        self.problems.push(problem);
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct TopicDefinitions {
    id: Uuid,
    amqp: Option<PortableQueue>,
    sqs: Option<SqsQueue>,
    schedules: BTreeMap<String, JobSchedule>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct GroupDefinition {
    /// Those that clients see.
    settings: Configs,
    /// The user who has set the dead-letter destination.
    author: Option<PortableAuthor>,
    /// Whether the settings take precedence over an AMQP or SQS declaration.
    overrides_declaration: bool,
    /// Whether the queue has created its topic.
    owns_topic: bool,
    /// Whether the group should have a dead-letter destination, but none could be set.
    lacks_dead_letters: bool,
}

impl GroupDefinition {
    /// Whether the whole queue is paused, until somebody resumes it.
    fn is_paused(&self) -> bool {
        let pauses = self.settings.get(replication::metadata::features::PAUSED);
        pauses.is_some_and(|pauses| pauses.split(',').any(|pause| pause.trim() == "*"))
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct SqsQueue {
    definition: sqs::definition::Definition,
    author: Option<PortableAuthor>,
}

#[derive(Debug, Serialize, Deserialize)]
struct JobSchedule {
    schedule: Schedule,
    creator: PortableAuthor,
    created_ms: i64,
}
