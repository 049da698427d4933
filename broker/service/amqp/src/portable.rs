//! Exchanges, queues and bindings in a form that another cluster can store, for mirrors.
//!
//! The metadata stores each as a *definition*: a key and a value. The value ends with the *authors*, the users on whose
//! behalf a binding, an alternate exchange or a dead-letter exchange forwards messages.

use std::{collections::BTreeSet, sync::Arc};

use alluvium_formats::amqp::table::Table;
use alluvium_service_core::{
    access::author::{
        Author,
        portable::{LocalUsers, PortableAuthor},
    },
    broker::Broker,
};
use bytes::Bytes;
use replication::metadata::{MetadataImage, TopicInfo};
use serde::{Deserialize, Serialize};

pub use super::api::access::{exchange_resource, may_describe};
use super::{
    arguments::QueueOptions,
    authors::Hop,
    changes::encode,
    commits::{MAX_DEFINITION_BYTES, MAX_DEFINITIONS},
    topology::{
        Binding, Declaration, Destination, Exchange, Key, Name, Queue, QueueUsers, Storage, Topology,
    },
};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PortableExchange {
    pub name: Name,
    pub(crate) exchange: Exchange,
    authors: Vec<PortableAuthor>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PortableQueue {
    pub name: Name,
    is_durable: bool,
    is_auto_delete: bool,
    arguments: Table,
    is_adopted: bool,
    authors: Vec<PortableAuthor>,
    /// The one in effect, which the group's settings may have chosen.
    pub dead_letter_exchange: Option<String>,
    pub bindings: Vec<PortableBinding>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PortableBinding {
    pub binding: Binding,
    authors: Vec<PortableAuthor>,
}

fn authors_of(broker: &Broker, topology: &Topology, hop: &Hop) -> Vec<PortableAuthor> {
    let authors = topology.authors.get(hop).into_iter().flat_map(|authors| &authors.all);
    authors.map(|author| PortableAuthor::of(broker, author)).collect()
}

fn with_authors(value: Bytes, authors: &[Author]) -> Bytes {
    if authors.is_empty() { value } else { [value, encode(&authors)].concat().into() }
}

impl PortableExchange {
    pub fn of(broker: &Broker, topology: &Topology, name: &Name, exchange: &Exchange) -> Self {
        let authors = authors_of(broker, topology, &Hop::Alternate(name.clone()));
        Self { name: name.clone(), exchange: exchange.clone(), authors }
    }

    /// The value of its definition in this cluster.
    pub fn value(&self, users: &mut LocalUsers<'_>) -> Result<Bytes, String> {
        if !self.exchange.has_known_type() {
            return Err(format!("this version lacks the type '{}'", self.exchange.kind));
        }
        self.exchange.check_arguments().map_err(|(argument, reason)| format!("{argument}: {reason}"))?;

        // Only an alternate exchange forwards on a user's behalf.
        let authors = if self.exchange.alternate().is_some() { &self.authors[..] } else { &[] };
        Ok(with_authors(encode(&self.exchange), &users.authors(authors)))
    }
}

impl PortableQueue {
    pub fn of(broker: &Broker, topology: &Topology, queue: &Queue) -> Self {
        let declaration = &queue.declaration;
        let bindings = topology.inbound.get(&Destination::Queue(queue.name.clone())).into_iter().flatten();
        Self {
            name: queue.name.clone(),
            is_durable: declaration.is_durable,
            is_auto_delete: declaration.is_auto_delete,
            arguments: declaration.arguments.clone(),
            is_adopted: queue.storage.is_adopted,
            authors: declaration
                .users
                .authors
                .iter()
                .map(|author| PortableAuthor::of(broker, author))
                .collect(),
            dead_letter_exchange: queue.options.dead_letter_exchange.clone(),
            bindings: bindings.map(|binding| PortableBinding::of(broker, topology, binding)).collect(),
        }
    }

    /// The value of its definition in this cluster, where `topic` has its messages.
    pub fn value(&self, topic: &TopicInfo, users: &mut LocalUsers<'_>) -> Result<Bytes, String> {
        QueueOptions::parse(&self.arguments).map_err(|(argument, reason)| format!("{argument}: {reason}"))?;

        let declaration = Declaration {
            is_durable: self.is_durable,
            is_auto_delete: self.is_auto_delete,
            owner: None,
            creator: None,
            arguments: self.arguments.clone(),
            users: QueueUsers::default(),
        };
        let storage =
            Storage { topic: topic.name.to_string(), topic_id: topic.id, is_adopted: self.is_adopted };
        if self.authors.is_empty() {
            return Ok(encode(&(declaration, storage)));
        }
        let users = QueueUsers { creator: None, authors: users.authors(&self.authors) };
        Ok(encode(&(declaration, storage, users)))
    }
}

impl PortableBinding {
    pub fn of(broker: &Broker, topology: &Topology, binding: &Arc<Binding>) -> Self {
        let authors = authors_of(broker, topology, &Hop::Binding(Arc::clone(binding)));
        Self { binding: Binding::clone(binding), authors }
    }

    /// The value of its definition in this cluster.
    pub fn value(&self, users: &mut LocalUsers<'_>) -> Bytes {
        with_authors(Bytes::new(), &users.authors(&self.authors))
    }
}

/// The queue of a topic, unless it is exclusive or server-named. Only its own client can use such a queue.
pub fn lasting_queue<'a>(topology: &'a Topology, topic: &str) -> Option<&'a Queue> {
    let queue: &Queue = topology.by_topic.get(topic)?;
    (queue.declaration.owner.is_none() && queue.declaration.creator.is_none()).then_some(queue)
}

/// Adds the exchanges that route to one of `names`, and those that they route to.
pub fn add_connected(
    names: &mut BTreeSet<Name>,
    exchanges: &[PortableExchange],
    bindings: &[PortableBinding],
) {
    let mut links = BTreeSet::new();
    let mut link = |from: &Name, to: &Name| {
        links.insert((from.clone(), to.clone()));
        links.insert((to.clone(), from.clone()));
    };
    for PortableExchange { name, exchange, .. } in exchanges {
        if let Some(alternate) = exchange.alternate() {
            link(name, &name.sibling(alternate));
        }
    }
    for PortableBinding { binding, .. } in bindings {
        if let Destination::Exchange(destination) = &binding.destination {
            link(&binding.source, destination);
        }
    }

    let mut unvisited: Vec<Name> = names.iter().cloned().collect();
    while let Some(name) = unvisited.pop() {
        let neighbours = links.range((name.clone(), Name::default())..).take_while(|(from, _)| *from == name);
        for (_, neighbour) in neighbours {
            if names.insert(neighbour.clone()) {
                unvisited.push(neighbour.clone());
            }
        }
    }
}

pub fn stored_key(key: &Key) -> Bytes {
    encode(key)
}

/// What a client has declared, without the users and the topic's ID.
pub fn declared_part(key: &Key, value: &[u8]) -> Option<Bytes> {
    match key {
        Key::Exchange(_) => Some(encode(&postcard::from_bytes::<Exchange>(value).ok()?)),
        Key::Queue(_) => Some(encode(&postcard::from_bytes::<Declaration>(value).ok()?)),
        Key::Binding(_) | Key::Consumer(..) | Key::LooseTopic(_) => Some(Bytes::new()),
    }
}

/// Sets or removes a definition in `topology`, unless that would leave another one dangling. `topic` is that of the
/// queue that it declares or binds.
pub fn edit(
    image: &MetadataImage,
    topology: &mut Topology,
    key: Key,
    topic: Option<&str>,
    value: Option<&Bytes>,
) -> Result<(), String> {
    match value {
        Some(value) => check_addition(image, topology, &key, topic, value)?,
        None => check_removal(topology, &key)?,
    }
    topology.apply(key, value);
    Ok(())
}

fn check_addition(
    image: &MetadataImage,
    topology: &Topology,
    key: &Key,
    topic: Option<&str>,
    value: &Bytes,
) -> Result<(), String> {
    let stored_key = encode(key);
    if stored_key.len() + declared_part(key, value).unwrap_or_default().len() > MAX_DEFINITION_BYTES {
        return Err("its names and arguments take more than 4 KiB".to_owned());
    }
    if image.definitions.len() >= MAX_DEFINITIONS && !image.definitions.contains_key(&stored_key) {
        return Err(format!("this cluster has its maximum of {MAX_DEFINITIONS} AMQP definitions"));
    }

    let queue_of_topic = topic.and_then(|topic| topology.by_topic.get(topic)).map(|queue| &queue.name);
    match key {
        Key::Queue(name) if queue_of_topic == Some(name) => Ok(()),
        Key::Queue(name) => match queue_of_topic {
            Some(other) => Err(format!("its topic belongs to the queue {other} here: delete that")),
            None if topology.queues.contains_key(name) => {
                Err("a queue of that name has another topic here: delete it".to_owned())
            }
            None => Ok(()),
        },
        Key::Binding(binding) => {
            let has_destination = match &binding.destination {
                Destination::Queue(name) => queue_of_topic == Some(name),
                Destination::Exchange(name) => topology.exchange(name).is_some(),
            };
            if has_destination && topology.exchange(&binding.source).is_some() {
                return Ok(());
            }
            Err("its exchange or its destination is not copied".to_owned())
        }
        Key::Exchange(_) | Key::Consumer(..) | Key::LooseTopic(_) => Ok(()),
    }
}

fn check_removal(topology: &Topology, key: &Key) -> Result<(), String> {
    let is_used = match key {
        Key::Exchange(name) => {
            topology.outbound.contains_key(name)
                || topology.inbound.contains_key(&Destination::Exchange(name.clone()))
        }
        Key::Queue(name) => {
            topology.consumer_count(name) > 0
                || topology.inbound.contains_key(&Destination::Queue(name.clone()))
        }
        Key::Binding(_) | Key::Consumer(..) | Key::LooseTopic(_) => false,
    };
    if is_used {
        return Err(
            "the source has deleted it, but it has bindings or consumers here: remove them".to_owned()
        );
    }
    Ok(())
}
