//! Exchanges, queues, bindings and consumers, as decoded from the definitions in the metadata.
//!
//! A definition's key is a `Key`, and its value is the type that the variant names. Both are encoded with `postcard`, so
//! variants and fields can only be added at the end. From level 1 of the feature `route.version` on, the value of a queue
//! may be followed by its `QueueUsers`, and that of a binding or an exchange by a list of authors.
//!
//! An *author* is a user on whose behalf a binding, an alternate exchange or a dead-letter exchange forwards messages.

use std::{fmt, sync::Arc};

use alluvium_formats::amqp::table::Table;
use alluvium_service_core::access::author::Author;
use bytes::Bytes;
use imbl::{OrdMap, OrdSet, ordmap::DiffItem};
use replication::{
    NodeId,
    metadata::{Configs, definitions::Definitions},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use uuid::Uuid;

use super::{
    arguments::QueueOptions,
    authors::{Authors, Hop},
    policy,
};

/// The name of an exchange or a queue.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Name {
    pub vhost: String,
    pub name: String,
}

impl Name {
    /// Another name in the same virtual host.
    pub fn sibling(&self, name: &str) -> Self {
        Self { vhost: self.vhost.clone(), name: name.to_owned() }
    }

    /// The name in ACLs. It is also the name of a queue's topic, if that is legal and free.
    pub(crate) fn qualified(&self) -> String {
        if self.vhost == "/" { self.name.clone() } else { format!("{}.{}", self.vhost, self.name) }
    }
}

impl fmt::Display for Name {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "'{}' in vhost '{}'", self.name, self.vhost)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exchange {
    /// `direct`, `fanout`, `topic`, `headers` or `x-delayed-message`.
    pub kind: String,
    pub is_durable: bool,
    pub is_auto_delete: bool,
    pub is_internal: bool,
    pub arguments: Table,
}

/// The exchanges that every virtual host has, and their types. The first is the default exchange.
pub(crate) const BUILT_IN: [(&str, &str); 6] = [
    ("", "direct"),
    ("amq.direct", "direct"),
    ("amq.fanout", "fanout"),
    ("amq.headers", "headers"),
    ("amq.match", "headers"),
    ("amq.topic", "topic"),
];

/// A connection or a consumer. The ID is random, so it is not used again after a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Owner {
    pub(crate) node: NodeId,
    pub(crate) id: u64,
}

/// What a client says about a queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Declaration {
    pub(crate) is_durable: bool,
    pub is_auto_delete: bool,
    /// The connection of an exclusive queue.
    pub(crate) owner: Option<Owner>,
    /// The name of the user who declared a server-named queue, with or without ACLs. `None` for other queues.
    pub(crate) creator: Option<String>,
    pub(crate) arguments: Table,
    /// Stored, but not as a field: it follows the `Declaration` and the `Storage` in the queue's value, so that a value
    /// without it still decodes. `Topology::apply` fills it in.
    #[serde(skip)]
    pub(crate) users: QueueUsers,
}

/// The users on whose permissions a queue depends. Empty unless ACLs applied to the declaration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct QueueUsers {
    /// The identity of the user that `Declaration::creator` only names. It shows whether that user has been deleted, so
    /// that a later user of the same name does not count as the creator.
    pub(crate) creator: Option<Author>,
    /// The authors of the route to the declared dead-letter exchange.
    pub(crate) authors: Vec<Author>,
}

/// Where a queue's messages are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Storage {
    /// Also the ID of the share group.
    pub topic: String,
    pub topic_id: Uuid,
    /// Whether the topic existed before the queue, and so outlives it.
    pub is_adopted: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Queue {
    pub name: Name,
    pub declaration: Declaration,
    pub storage: Storage,
    /// The options in effect, which follow from the arguments and the settings of the group.
    pub(crate) options: QueueOptions,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Destination {
    Queue(Name),
    Exchange(Name),
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Binding {
    pub source: Name,
    pub destination: Destination,
    pub routing_key: String,
    /// Sorted.
    pub arguments: Table,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Consumer {
    pub(crate) is_exclusive: bool,
    /// The metadata offset at its registration. The earliest consumer is the single active one.
    pub(crate) since: i64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Key {
    /// An `Exchange`.
    Exchange(Name),
    /// A `Declaration` and a `Storage`.
    Queue(Name),
    /// No value.
    Binding(Binding),
    /// A `Consumer` of a queue.
    Consumer(Name, Owner),
    /// A topic that belongs to no queue, because it is being created or is to be deleted. An `Option<Uuid>`: its ID, if known.
    LooseTopic(String),
}

pub(crate) type Bindings = OrdSet<Arc<Binding>>;

/// The decoded definitions and their indexes. A clone is cheap, because the maps share their structure.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Topology {
    /// Without the built-in ones.
    pub exchanges: OrdMap<Name, Arc<Exchange>>,
    pub queues: OrdMap<Name, Arc<Queue>>,
    pub by_topic: OrdMap<String, Arc<Queue>>,
    /// The server-named queues of each user.
    pub(crate) by_creator: OrdMap<String, OrdSet<Name>>,
    /// The bindings, by their source and then by routing key.
    pub(crate) outbound: OrdMap<Name, OrdMap<String, Bindings>>,
    /// The bindings, by their destination.
    pub inbound: OrdMap<Destination, Bindings>,
    pub(crate) authors: OrdMap<Hop, Arc<Authors>>,
    pub(crate) consumers: OrdMap<Name, OrdMap<Owner, Consumer>>,
    /// The exclusive queues of each connection, and the queue of each consumer.
    pub(crate) owned: OrdMap<Owner, OrdSet<Name>>,
    pub(crate) loose_topics: OrdMap<String, Option<Uuid>>,
    /// The settings of all groups, which the options of the queues reflect.
    pub(super) settings: OrdMap<String, Configs>,
}

impl Topology {
    pub(crate) fn exchange(&self, name: &Name) -> Option<Arc<Exchange>> {
        let built_in = || {
            let (_, kind) = BUILT_IN.iter().find(|(built_in, _)| *built_in == name.name)?;
            Some(Arc::new(Exchange { kind: (*kind).to_owned(), is_durable: true, ..Exchange::default() }))
        };
        self.exchanges.get(name).cloned().or_else(built_in)
    }

    /// The stored binding that differs from this one only in the width of integers, which each client library chooses.
    pub(super) fn equivalent(&self, binding: &Binding) -> Option<Binding> {
        let wanted = &binding.arguments;
        let has_integers = wanted.iter().any(|(_, value)| value.as_integer().is_some());
        let stored = self.inbound.get(&binding.destination)?;
        if !has_integers || stored.contains(binding) {
            return None;
        }

        let found = stored.iter().find(|other| {
            other.source == binding.source
                && other.routing_key == binding.routing_key
                && are_equivalent(&other.arguments, wanted)
        })?;
        Some(Binding::clone(found))
    }

    /// The bindings whose source is this exchange, in the order of their routing keys.
    pub(crate) fn bindings_from<'a>(
        &'a self,
        source: &Name,
    ) -> impl Iterator<Item = &'a Arc<Binding>> + use<'a> {
        self.outbound.get(source).into_iter().flat_map(|by_key| by_key.values().flatten())
    }

    pub(crate) fn consumer_count(&self, queue: &Name) -> usize {
        self.consumers.get(queue).map_or(0, OrdMap::len)
    }

    /// Applies the differences between two versions of the definitions. It takes time only for what has changed.
    /// Returns whether anything was replaced or removed.
    pub(super) fn follow(&mut self, before: &Definitions, after: &Definitions) -> bool {
        let mut affects_existing = false;
        for item in before.diff(after) {
            affects_existing |= !matches!(item, DiffItem::Add(..));
            let (key, value) = match item {
                DiffItem::Add(key, value) | DiffItem::Update { new: (key, value), .. } => (key, Some(value)),
                DiffItem::Remove(key, _) => (key, None),
            };
            // A feature level keeps newer versions from writing keys that this one cannot read.
            if let Ok(key) = postcard::from_bytes(key) {
                self.apply(key, value);
            }
        }
        affects_existing
    }

    /// Like `follow`, for the settings of groups.
    pub(super) fn follow_settings(&mut self, after: &OrdMap<String, Configs>) {
        let before = std::mem::replace(&mut self.settings, after.clone());
        for item in before.diff(after) {
            let (DiffItem::Add(group, _)
            | DiffItem::Update { new: (group, _), .. }
            | DiffItem::Remove(group, _)) = item;
            if let Some(queue) = self.by_topic.get(group).cloned() {
                self.set_queue(queue.name.clone(), Some((queue.declaration.clone(), queue.storage.clone())));
            }
        }
    }

    /// Sets a definition, or removes it if `value` is `None`.
    pub(super) fn apply(&mut self, key: Key, value: Option<&Bytes>) {
        match key {
            Key::Exchange(name) => {
                let (exchange, authors) = decoded_with_users(value).unzip();
                assign(&mut self.exchanges, &name, exchange.map(Arc::new));
                assign(&mut self.authors, &Hop::Alternate(name), authors.flatten().map(Authors::shared));
            }
            Key::Queue(name) => {
                let queue = decoded_with_users(value).map(|((declaration, storage), users)| {
                    (Declaration { users: users.unwrap_or_default(), ..declaration }, storage)
                });
                self.set_queue(name, queue);
            }
            Key::Binding(binding) => self.set_binding(Arc::new(binding), value),
            Key::Consumer(queue, owner) => {
                edit(&mut self.consumers, &queue, |all| assign(all, &owner, decoded(value)));
                edit(&mut self.owned, &owner, |all| include(all, &queue, value.is_some()));
            }
            Key::LooseTopic(topic) => _ = assign(&mut self.loose_topics, &topic, decoded(value)),
        }
    }

    fn set_binding(&mut self, binding: Arc<Binding>, value: Option<&Bytes>) {
        let authors = decoded(value).map(Authors::shared);
        assign(&mut self.authors, &Hop::Binding(Arc::clone(&binding)), authors);

        let exists = value.is_some();
        edit(&mut self.inbound, &binding.destination, |all| include(all, &binding, exists));
        edit(&mut self.outbound, &binding.source, |by_key| {
            edit(by_key, &binding.routing_key, |all| include(all, &binding, exists));
            !by_key.is_empty()
        });
    }

    fn set_queue(&mut self, name: Name, value: Option<(Declaration, Storage)>) {
        self.remove_queue(&name);
        let Some((declaration, storage)) = value else { return };

        if let Some(owner) = &declaration.owner {
            edit(&mut self.owned, owner, |all| include(all, &name, true));
        }
        if let Some(creator) = &declaration.creator {
            edit(&mut self.by_creator, creator, |all| include(all, &name, true));
        }

        let options = policy::options(&declaration.arguments, self.settings.get(&storage.topic));
        let queue = Arc::new(Queue { name: name.clone(), declaration, storage, options });
        self.by_topic.insert(queue.storage.topic.clone(), Arc::clone(&queue));
        self.queues.insert(name, queue);
    }

    fn remove_queue(&mut self, name: &Name) {
        let Some(old) = self.queues.remove(name) else { return };

        if let Some(creator) = &old.declaration.creator {
            edit(&mut self.by_creator, creator, |all| include(all, name, false));
        }
        // One diff may give the topic to another queue first.
        if self.by_topic.get(&old.storage.topic).is_some_and(|queue| queue.name == *name) {
            self.by_topic.remove(&old.storage.topic);
        }
        if let Some(owner) = &old.declaration.owner {
            edit(&mut self.owned, owner, |all| include(all, name, false));
        }
    }
}

/// Compares two sorted tables, ignoring the width of integers.
fn are_equivalent(one: &Table, other: &Table) -> bool {
    one.iter().count() == other.iter().count()
        && one.iter().zip(other.iter()).all(|((name, value), (other_name, other_value))| {
            name == other_name && value.is_equivalent(&other_value)
        })
}

fn decoded<T: DeserializeOwned>(value: Option<&Bytes>) -> Option<T> {
    postcard::from_bytes(value?).ok()
}

/// Decodes a value, and the users that may follow it.
fn decoded_with_users<T: DeserializeOwned, U: DeserializeOwned>(
    value: Option<&Bytes>,
) -> Option<(T, Option<U>)> {
    let (value, rest) = postcard::take_from_bytes(value?).ok()?;
    Some((value, postcard::from_bytes(rest).ok()))
}

/// Changes the collection at `key`, which exists only while `change` returns true.
fn edit<K: Ord + Clone, V: Default + Clone>(
    map: &mut OrdMap<K, V>,
    key: &K,
    change: impl FnOnce(&mut V) -> bool,
) {
    let mut value = map.remove(key).unwrap_or_default();
    if change(&mut value) {
        map.insert(key.clone(), value);
    }
}

/// Adds or removes an item. Returns whether any is left.
fn include<T: Ord + Clone>(set: &mut OrdSet<T>, item: &T, is_member: bool) -> bool {
    _ = if is_member { set.insert(item.clone()) } else { set.remove(item) };
    !set.is_empty()
}

/// Sets or removes a value. Returns whether any is left.
fn assign<K: Ord + Clone, V: Clone>(map: &mut OrdMap<K, V>, key: &K, value: Option<V>) -> bool {
    _ = match value {
        Some(value) => map.insert(key.clone(), value),
        None => map.remove(key),
    };
    !map.is_empty()
}
