//! An `Item` names one definition that a mirror copies: an AMQP exchange, queue or binding, a schedule, an SQS queue's
//! attributes, or a group's settings. This reads and writes each kind where the metadata stores it.
//!
//! An item's value is the bytes that are stored there, or JSON for a group.

use std::fmt;

use alluvium_service_amqp::{
    portable,
    topology::{Binding, Destination, Key, Name, Topology},
};
use alluvium_service_queues::jobs::schedules::Stored;
use alluvium_service_sqs::definition::{Definition, ENTRY as SQS_ENTRY};
use bytes::Bytes;
use replication::metadata::{Configs, MetadataImage, MetadataRecord, features::PAUSED};
use serde::{Deserialize, Serialize};

use crate::{
    copied::{self, digest},
    stored,
};

/// The part of a mark's key that tells it from the marks of ACLs.
const KIND: &str = "definition";

/// An item sorts after those that it depends on.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Item {
    Exchange(Name),
    AmqpQueue {
        topic: String,
        name: Name,
    },
    /// A schedule, or the attributes of an SQS queue.
    CatalogEntry {
        topic: String,
        name: String,
    },
    /// Its settings, without the pauses, which belong to each cluster.
    Group(String),
    Binding {
        /// That of the destination, if it is a queue.
        topic: Option<String>,
        binding: Binding,
    },
}

/// Says that a mirror has copied an item.
#[derive(Serialize, Deserialize)]
pub(super) struct Mark {
    pub(super) item: Item,
    /// The item's `content_digest` at that time.
    pub(super) digest: String,
}

/// The items that a mirror has marked.
pub(super) fn copied(image: &MetadataImage, mirror: &str) -> Vec<Item> {
    let prefix = copied::prefix(mirror, KIND);
    let marks =
        stored::under(image, &prefix).filter_map(|(_, value)| serde_json::from_slice::<Mark>(value).ok());
    marks.map(|mark| mark.item).collect()
}

pub(super) fn group_value(settings: &Configs) -> Option<Bytes> {
    (!settings.is_empty()).then(|| serde_json::to_vec(settings).expect("texts can be encoded").into())
}

/// The settings that clients see, without the internal ones.
fn visible_settings(value: &[u8]) -> Configs {
    let mut settings: Configs = serde_json::from_slice(value).unwrap_or_default();
    settings.retain(|name, _| !name.starts_with("internal."));
    settings
}

impl Item {
    /// The topic that it belongs to. A group belongs to the topic of its name, if there is one.
    pub(super) fn topic(&self) -> Option<&str> {
        match self {
            Self::Exchange(_) => None,
            Self::AmqpQueue { topic, .. } | Self::CatalogEntry { topic, .. } | Self::Group(topic) => {
                Some(topic)
            }
            Self::Binding { topic, .. } => topic.as_deref(),
        }
    }

    pub(super) fn mark_key(&self, mirror: &str) -> String {
        copied::prefix(mirror, KIND) + &digest(&serde_json::to_vec(self).expect("an item can be encoded"))
    }

    fn amqp_key(&self) -> Option<Key> {
        match self {
            Self::Exchange(name) => Some(Key::Exchange(name.clone())),
            Self::AmqpQueue { name, .. } => Some(Key::Queue(name.clone())),
            Self::Binding { binding, .. } => Some(Key::Binding(binding.clone())),
            Self::CatalogEntry { .. } | Self::Group(_) => None,
        }
    }

    pub(super) fn value(&self, image: &MetadataImage, topology: &Topology) -> Option<Bytes> {
        let queue = match self {
            Self::CatalogEntry { topic, name } => {
                return image.catalog.get(image.topics.get(topic.as_str())?.id, name).cloned();
            }
            Self::Group(group) => {
                let mut settings = image.group_configs.get(group)?.clone();
                settings.remove(PAUSED);
                return group_value(&settings);
            }
            Self::AmqpQueue { name, .. }
            | Self::Binding { binding: Binding { destination: Destination::Queue(name), .. }, .. } => {
                Some(name)
            }
            Self::Exchange(_) | Self::Binding { .. } => None,
        };

        // A queue of the same name on another topic is another queue.
        if let Some(name) = queue
            && Some(topology.queues.get(name)?.storage.topic.as_str()) != self.topic()
        {
            return None;
        }
        image.definitions.get(&portable::stored_key(&self.amqp_key()?)).cloned()
    }

    /// Identifies what a user has defined. It leaves out who did so, and when.
    pub(super) fn content_digest(&self, value: &Bytes) -> String {
        let content = match self {
            Self::Group(_) => group_value(&visible_settings(value)).map(Vec::from),
            Self::CatalogEntry { name, .. } if name == SQS_ENTRY => postcard::from_bytes::<Definition>(value)
                .ok()
                .and_then(|queue| postcard::to_vec(&(queue.attributes, queue.tags)).ok()),
            Self::CatalogEntry { .. } => postcard::from_bytes::<Stored>(value)
                .ok()
                .and_then(|stored| postcard::to_vec(&stored.schedule).ok()),
            Self::Exchange(_) | Self::AmqpQueue { .. } | Self::Binding { .. } => {
                self.amqp_key().and_then(|key| portable::declared_part(&key, value)).map(Vec::from)
            }
        };
        digest(&content.unwrap_or_default())
    }

    /// Whether `next` has all that a user has defined in `current`.
    pub(super) fn is_kept_by(&self, current: &Bytes, next: &Bytes) -> bool {
        if let Self::Group(_) = self {
            let next = visible_settings(next);
            return visible_settings(current).iter().all(|(name, value)| next.get(name) == Some(value));
        }
        self.content_digest(current) == self.content_digest(next)
    }

    /// The record that sets or removes the item. It also applies that change to `topology`.
    pub(super) fn record(
        &self,
        image: &MetadataImage,
        topology: &mut Topology,
        value: Option<Bytes>,
    ) -> Result<MetadataRecord, String> {
        match self {
            Self::Group(group) => {
                let mut configs: Configs =
                    value.and_then(|value| serde_json::from_slice(&value).ok()).unwrap_or_default();
                if let Some(pauses) = image.group_configs.get(group).and_then(|current| current.get(PAUSED)) {
                    configs.insert(PAUSED.to_owned(), pauses.clone());
                }
                Ok(MetadataRecord::GroupConfigs { group: group.clone(), configs })
            }
            Self::CatalogEntry { topic, name } => {
                let topic = image.topics.get(topic.as_str()).ok_or("its topic was deleted here")?.id;
                if let Some(value) = &value {
                    image.catalog.check_limits(topic, name, value).map_err(|error| error.to_string())?;
                }
                Ok(MetadataRecord::CatalogEntry { topic, name: name.clone(), value })
            }
            Self::Exchange(_) | Self::AmqpQueue { .. } | Self::Binding { .. } => {
                let key = self.amqp_key().expect("these items are AMQP's");
                let stored_key = portable::stored_key(&key);
                portable::edit(image, topology, key, self.topic(), value.as_ref())?;
                Ok(MetadataRecord::Definition { key: stored_key, value })
            }
        }
    }
}

impl fmt::Display for Item {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exchange(name) => write!(formatter, "exchange {name}"),
            Self::AmqpQueue { name, .. } => write!(formatter, "AMQP queue {name}"),
            Self::CatalogEntry { topic, name } if name == SQS_ENTRY => {
                write!(formatter, "SQS queue '{topic}'")
            }
            Self::CatalogEntry { topic, name } => write!(formatter, "schedule '{name}' of queue '{topic}'"),
            Self::Group(group) => write!(formatter, "the configuration of group '{group}'"),
            Self::Binding { binding, .. } => {
                let (Destination::Queue(destination) | Destination::Exchange(destination)) =
                    &binding.destination;
                write!(formatter, "the binding of '{}' to exchange {}", destination.name, binding.source)
            }
        }
    }
}
