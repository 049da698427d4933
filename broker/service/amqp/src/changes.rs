//! Plans changes of the topology, without I/O. Each change can be repeated, because it is retried after a failover.
//!
//! The topology is the exchanges, queues, bindings and consumers. The metadata stores each as a *definition*: a key and
//! a value.

use std::sync::Arc;

use alluvium_formats::amqp::table::{Table, Value};
use alluvium_service_core::access::author::Author;
use bytes::Bytes;
use replication::metadata::{MetadataImage, definitions::Edits};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{
    arguments::{COMPARED_EXCHANGE_ARGUMENTS, COMPARED_QUEUE_ARGUMENTS, Invalid, match_mode, queue_type},
    ended::EndedQueue,
    error::{AmqpError, ReplyCode::*},
    topology::{
        Binding, Consumer, Declaration, Destination, Exchange, Key, Name, Owner, Queue, QueueUsers, Storage,
        Topology,
    },
};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Change {
    DeclareExchange(Name, Exchange),
    DeleteExchange {
        name: Name,
        if_unused: bool,
    },
    Bind(Binding),
    Unbind(Binding),
    /// Deletes the queue that has this topic, but not a later queue of the same name.
    DeleteQueue {
        name: Name,
        topic_id: Uuid,
        if_unused: bool,
    },
    Consume {
        queue: Name,
        topic_id: Uuid,
        consumer: Owner,
        is_exclusive: bool,
    },
    /// Removes these consumers, and the exclusive queues of these connections.
    Release(Vec<Owner>),
}

/// A topology, and the edits that have led to it. Dependent definitions are removed first, so each prefix is valid.
pub(crate) struct Plan {
    pub(crate) topology: Topology,
    pub(crate) edits: Edits,
    /// The next metadata offset.
    offset: i64,
    /// The user on whose behalf the bindings and alternate exchanges that the plan adds forward messages.
    pub(super) author: Option<Author>,
    /// The part of an edit that names users, and does not count against a definition's size.
    pub(super) user_bytes: usize,
    /// The queues that the plan deletes without a request to do so.
    pub(super) ended: Vec<EndedQueue>,
}

pub(super) fn encode(value: &impl Serialize) -> Bytes {
    postcard::to_vec(value).expect("these types can be encoded").into()
}

pub(crate) fn not_found(kind: &str, name: &Name) -> AmqpError {
    NotFound.because(format!("no {kind} {name}"))
}

pub(crate) fn invalid_argument(kind: &str, name: &Name, (argument, reason): Invalid) -> AmqpError {
    PreconditionFailed.because(format!("invalid arg '{argument}' for {kind} {name}: {reason}"))
}

pub(crate) fn check_not_reserved(kind: &str, Name { name, .. }: &Name) -> Result<(), AmqpError> {
    if name.starts_with("amq.") {
        return Err(AccessRefused.because(format!("{kind} name '{name}' contains reserved prefix 'amq.*'")));
    }
    Ok(())
}

fn check_not_default(exchange: &Name) -> Result<(), AmqpError> {
    if exchange.name.is_empty() {
        return Err(AccessRefused.because("operation not permitted on the default exchange"));
    }
    Ok(())
}

/// The default exchange can be neither end of a binding.
fn check_ends(binding: &Binding) -> Result<(), AmqpError> {
    check_not_default(&binding.source)?;
    if let Destination::Exchange(name) = &binding.destination {
        check_not_default(name)?;
    }
    Ok(())
}

impl Queue {
    /// Fails if the queue is exclusive to another connection.
    pub(crate) fn check_owner(&self, connection: Owner) -> Result<(), AmqpError> {
        if self.declaration.owner.is_some_and(|owner| owner != connection) {
            return Err(self.locked());
        }
        Ok(())
    }

    fn locked(&self) -> AmqpError {
        ResourceLocked.because(format!("cannot obtain exclusive access to locked queue {}", self.name))
    }

    /// Fails unless `new` repeats the declaration of this queue.
    pub(crate) fn check_declaration(&self, new: &Declaration) -> Result<(), AmqpError> {
        if self.declaration.owner != new.owner {
            return Err(self.locked());
        }

        let received = compared_queue(new);
        let current = compared_queue(&self.declaration);
        check_equivalent("queue", &self.name, &received, &current, &COMPARED_QUEUE_ARGUMENTS)
    }
}

impl Plan {
    pub(crate) fn new(topology: &Topology, offset: i64) -> Self {
        Self {
            topology: topology.clone(),
            edits: Vec::new(),
            offset,
            author: None,
            user_bytes: 0,
            ended: Vec::new(),
        }
    }

    fn edit(&mut self, key: Key, value: Option<Bytes>) {
        self.edits.push((encode(&key), value.clone()));
        self.topology.apply(key, value.as_ref());
    }

    pub(crate) fn set(&mut self, key: Key, value: impl Serialize) {
        self.edit(key, Some(encode(&value)));
    }

    /// Like `set`, but appends the encoded `users` to the value.
    pub(super) fn set_with_users(&mut self, key: Key, value: impl Serialize, users: Option<impl Serialize>) {
        let users = users.as_ref().map(encode).unwrap_or_default();
        self.user_bytes = users.len();
        self.edit(key, Some([encode(&value), users].concat().into()));
    }

    pub(crate) fn remove(&mut self, key: Key) {
        self.edit(key, None);
    }

    pub(crate) fn add_queue(&mut self, name: &Name, declaration: &Declaration, storage: Storage) {
        if self.topology.loose_topics.contains_key(&storage.topic) {
            self.remove(Key::LooseTopic(storage.topic.clone()));
        }

        let users = (declaration.users != QueueUsers::default()).then_some(&declaration.users);
        self.set_with_users(Key::Queue(name.clone()), (declaration, storage), users);
    }

    /// Like `apply`, but refuses to delete a queue together with a protected topic.
    pub(super) fn apply_request(&mut self, change: Change, image: &MetadataImage) -> Result<(), AmqpError> {
        if let Change::DeleteQueue { name, topic_id, .. } = &change
            && self.queue(name, *topic_id).is_some_and(|queue| !queue.storage.is_adopted)
            && let Some(topic) = image.topics_by_id.get(topic_id)
        {
            topic.require_unprotected().map_err(|error| PreconditionFailed.because(error.to_string()))?;
        }
        self.apply(change)
    }

    /// Like `apply`, for a change of the controller's own, which deletes a queue only if it has expired or lost its topic.
    pub(super) fn apply_cleanup(&mut self, change: Change) -> Result<(), AmqpError> {
        let expired = match &change {
            Change::DeleteQueue { name, topic_id, if_unused: true } => self.queue(name, *topic_id),
            _ => None,
        };

        self.apply(change)?;
        self.ended.extend(expired.map(|queue| EndedQueue { queue, reason: "it has expired (x-expires)" }));
        Ok(())
    }

    /// Adds the edits of a change. After an error, the plan must be discarded.
    pub(crate) fn apply(&mut self, change: Change) -> Result<(), AmqpError> {
        match change {
            Change::DeclareExchange(name, exchange) => self.declare_exchange(name, exchange)?,
            Change::DeleteExchange { name, if_unused } => self.delete_exchange(name, if_unused)?,
            Change::Bind(binding) => self.bind(binding)?,
            Change::Unbind(binding) => {
                check_ends(&binding)?;
                if self.has_binding(&binding) {
                    let unused = self.unbind(vec![Arc::new(binding)]);
                    self.delete_exchanges(unused);
                }
            }
            Change::DeleteQueue { name, topic_id, if_unused } => {
                let Some(queue) = self.queue(&name, topic_id) else { return Ok(()) };
                if if_unused && self.topology.consumer_count(&name) > 0 {
                    return Err(PreconditionFailed.because(format!("queue {name} in use")));
                }
                self.delete_queue(&queue);
            }
            Change::Consume { queue: name, topic_id, consumer, is_exclusive } => {
                self.queue(&name, topic_id).ok_or_else(|| not_found("queue", &name))?;
                self.add_consumer(name, consumer, is_exclusive)?;
            }
            Change::Release(owners) => {
                for owner in owners {
                    self.release(owner);
                }
            }
        }
        Ok(())
    }

    fn queue(&self, name: &Name, topic_id: Uuid) -> Option<Arc<Queue>> {
        self.topology.queues.get(name).filter(|queue| queue.storage.topic_id == topic_id).cloned()
    }

    fn add_consumer(&mut self, queue: Name, consumer: Owner, is_exclusive: bool) -> Result<(), AmqpError> {
        if let Some(registered) = self.topology.consumers.get(&queue) {
            if registered.contains_key(&consumer) {
                return Ok(());
            }
            // An exclusive consumer is the only one, so it is enough to look at the first.
            if registered.values().next().is_some_and(|first| first.is_exclusive || is_exclusive) {
                return Err(AccessRefused.because(format!("queue {queue} in exclusive use")));
            }
        }

        self.set(Key::Consumer(queue, consumer), Consumer { is_exclusive, since: self.offset });
        Ok(())
    }

    fn declare_exchange(&mut self, name: Name, new: Exchange) -> Result<(), AmqpError> {
        check_not_default(&name)?;
        if !new.has_known_type() {
            return Err(PreconditionFailed.because(format!("unknown exchange type '{}'", new.kind)));
        }

        let Some(current) = self.topology.exchange(&name) else {
            check_not_reserved("exchange", &name)?;
            new.check_arguments().map_err(|invalid| invalid_argument("exchange", &name, invalid))?;
            self.set_with_users(Key::Exchange(name), new, self.author.clone().map(|author| vec![author]));
            return Ok(());
        };

        let received = compared_exchange(&new);
        let current = compared_exchange(&current);
        check_equivalent("exchange", &name, &received, &current, &COMPARED_EXCHANGE_ARGUMENTS)
    }

    fn delete_exchange(&mut self, name: Name, if_unused: bool) -> Result<(), AmqpError> {
        check_not_default(&name)?;
        if name.name.starts_with("amq.") {
            return Err(AccessRefused.because(format!("deletion of system exchange {name} not allowed")));
        }
        if if_unused && self.topology.outbound.contains_key(&name) {
            return Err(PreconditionFailed.because(format!("exchange {name} in use")));
        }

        self.delete_exchanges(vec![name]);
        Ok(())
    }

    fn has_binding(&self, binding: &Binding) -> bool {
        self.topology.inbound.get(&binding.destination).is_some_and(|all| all.contains(binding))
    }

    fn bind(&mut self, binding: Binding) -> Result<(), AmqpError> {
        check_ends(&binding)?;

        let source =
            self.topology.exchange(&binding.source).ok_or_else(|| not_found("exchange", &binding.source))?;
        match &binding.destination {
            Destination::Queue(name) if !self.topology.queues.contains_key(name) => {
                return Err(not_found("queue", name));
            }
            Destination::Exchange(name) if self.topology.exchange(name).is_none() => {
                return Err(not_found("exchange", name));
            }
            _ => {}
        }

        if source.routing_type() == "headers" {
            match_mode(&binding.arguments)
                .map_err(|invalid| invalid_argument("a binding of exchange", &binding.source, invalid))?;
        }

        if !self.has_binding(&binding) {
            self.set_with_users(Key::Binding(binding), (), self.author.clone().map(|author| vec![author]));
        }
        Ok(())
    }

    /// Removes bindings. Returns the auto-delete exchanges that have lost their last one.
    fn unbind(&mut self, bindings: Vec<Arc<Binding>>) -> Vec<Name> {
        for binding in &bindings {
            self.remove(Key::Binding((**binding).clone()));
        }

        let Topology { exchanges, outbound, .. } = &self.topology;
        let is_unused = |name: &Name| {
            exchanges.get(name).is_some_and(|exchange| exchange.is_auto_delete)
                && !outbound.contains_key(name)
        };
        bindings.iter().map(|binding| binding.source.clone()).filter(is_unused).collect()
    }

    fn unbind_destination(&mut self, destination: &Destination) -> Vec<Name> {
        let bindings = self.topology.inbound.get(destination).into_iter().flatten().cloned().collect();
        self.unbind(bindings)
    }

    /// Deletes exchanges with their bindings, and then the auto-delete exchanges that this leaves unused.
    fn delete_exchanges(&mut self, mut names: Vec<Name>) {
        while let Some(name) = names.pop() {
            if !self.topology.exchanges.contains_key(&name) {
                continue;
            }

            let outbound = self.topology.bindings_from(&name).cloned().collect();
            self.unbind(outbound);
            names.extend(self.unbind_destination(&Destination::Exchange(name.clone())));
            self.remove(Key::Exchange(name));
        }
    }

    /// Deletes a queue with its bindings and consumers. Its topic is listed as loose, which makes the controller delete
    /// it. An adopted topic, which existed before the queue, stays.
    pub(crate) fn delete_queue(&mut self, Queue { name, storage, .. }: &Queue) {
        let unused = self.unbind_destination(&Destination::Queue(name.clone()));
        self.delete_exchanges(unused);

        for consumer in self.topology.consumers.get(name).cloned().unwrap_or_default().keys() {
            self.remove(Key::Consumer(name.clone(), *consumer));
        }

        self.remove(Key::Queue(name.clone()));
        if !storage.is_adopted {
            self.set(Key::LooseTopic(storage.topic.clone()), Some(storage.topic_id));
        }
    }

    /// Removes a consumer, or the exclusive queues of a connection.
    fn release(&mut self, owner: Owner) {
        for name in self.topology.owned.get(&owner).cloned().unwrap_or_default() {
            let Some(queue) = self.topology.queues.get(&name).cloned() else { continue };
            let is_last = self.topology.consumer_count(&name) == 1;
            let reason = if queue.declaration.owner == Some(owner) {
                "it is exclusive, and its connection has closed"
            } else if queue.declaration.is_auto_delete && is_last {
                "it is auto-delete, and its last consumer has left"
            } else {
                self.remove(Key::Consumer(name, owner));
                continue;
            };

            self.delete_queue(&queue);
            self.ended.push(EndedQueue { queue, reason });
        }
    }
}

/// The parts of a declaration that a repeated declaration is compared with.
struct Compared<'a, const N: usize> {
    flags: [(&'static str, Value); N],
    arguments: &'a Table,
}

fn compared_queue(declaration: &Declaration) -> Compared<'_, 3> {
    let flags = [
        // An exclusive queue ends with its connection, whatever it was declared as.
        ("durable", Value::Bool(declaration.is_durable && declaration.owner.is_none())),
        ("auto_delete", Value::Bool(declaration.is_auto_delete)),
        ("x-queue-type", queue_type(&declaration.arguments).unwrap_or_default().into()),
    ];
    Compared { flags, arguments: &declaration.arguments }
}

fn compared_exchange(exchange: &Exchange) -> Compared<'_, 4> {
    let flags = [
        ("type", Value::from(&*exchange.kind)),
        ("durable", Value::Bool(exchange.is_durable)),
        ("auto_delete", Value::Bool(exchange.is_auto_delete)),
        ("internal", Value::Bool(exchange.is_internal)),
    ];
    Compared { flags, arguments: &exchange.arguments }
}

/// Fails at the first flag, or the first of `compared_arguments`, in which two declarations differ.
fn check_equivalent<const N: usize>(
    kind: &str,
    name: &Name,
    received: &Compared<'_, N>,
    current: &Compared<'_, N>,
    compared_arguments: &[&'static str],
) -> Result<(), AmqpError> {
    let shown = |value: Option<&Value>| value.map_or("none".to_owned(), |value| format!("'{value}'"));
    let check = |argument: &str, new: Option<&Value>, old: Option<&Value>| -> Result<(), AmqpError> {
        let is_same = match (new, old) {
            (Some(new), Some(old)) => new.is_equivalent(old),
            _ => new == old,
        };
        if is_same {
            return Ok(());
        }
        Err(PreconditionFailed.because(format!(
            "inequivalent arg '{argument}' for {kind} {name}: received {} but current is {}",
            shown(new),
            shown(old)
        )))
    };

    for ((flag, new), (_, old)) in received.flags.iter().zip(&current.flags) {
        check(flag, Some(new), Some(old))?;
    }
    for &argument in compared_arguments {
        check(argument, received.arguments.get(argument).as_ref(), current.arguments.get(argument).as_ref())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};
    use replication::{NodeId, metadata::definitions::Definitions};

    use super::*;

    fn name(number: u8) -> Name {
        Name { vhost: "/".to_owned(), name: format!("n{number}") }
    }

    fn step(plan: &mut Plan, (kind, one, other, flag): (u8, u8, u8, bool)) -> Result<(), AmqpError> {
        let destination =
            if flag { Destination::Queue(name(other)) } else { Destination::Exchange(name(other)) };
        let binding = Binding {
            source: name(one),
            destination,
            routing_key: String::new(),
            arguments: Table::default(),
        };
        let owner = |node| Owner { node: NodeId(node), id: u64::from(one) * 8 + u64::from(other) };
        let topic_id = Uuid::from_u128(one.into());
        plan.apply(match kind {
            0 => Change::DeclareExchange(
                name(one),
                Exchange { kind: "fanout".to_owned(), is_auto_delete: flag, ..Exchange::default() },
            ),
            1 => Change::DeleteExchange { name: name(one), if_unused: flag },
            2..=4 => Change::Bind(binding),
            5 => Change::Unbind(binding),
            6 => Change::DeleteQueue { name: name(one), topic_id, if_unused: flag },
            7 => Change::Consume { queue: name(one), topic_id, consumer: owner(1), is_exclusive: flag },
            8 => Change::Release(vec![owner(flag.into())]),
            _ if plan.topology.queues.contains_key(&name(one)) => return Ok(()),
            _ => {
                let owner = (other == 0).then(|| owner(0));
                let arguments = Table::default();
                let declaration = Declaration {
                    is_durable: true,
                    is_auto_delete: flag,
                    owner,
                    creator: None,
                    arguments,
                    users: Default::default(),
                };
                plan.add_queue(
                    &name(one),
                    &declaration,
                    Storage { topic: name(one).name, topic_id, is_adopted: false },
                );
                return Ok(());
            }
        })
    }

    proptest! {
        #[test]
        fn nothing_dangles_and_a_node_that_skips_versions_reaches_the_same_topology(
            steps in vec(((0..11_u8, 0..4_u8, 0..4_u8, any::<bool>()), any::<bool>()), 0..80),
        ) {
            let mut topology = Topology::default();
            let mut definitions = Definitions::default();
            let mut follower = Topology::default();
            let mut followed = Definitions::default();
            for (change, follows) in steps {
                let mut plan = Plan::new(&topology, 0);
                plan.author = if change.1 % 2 == 0 { Author::from_text("::1 7 false ann") } else { None };
                if step(&mut plan, change).is_err() {
                    continue;
                }
                let mut repeated = Plan::new(&plan.topology, 0);
                prop_assert!(step(&mut repeated, change).is_ok() && repeated.edits.is_empty());
                for (key, value) in plan.edits {
                    _ = match value {
                        Some(value) => definitions.insert(key, value),
                        None => definitions.remove(&key),
                    };
                }
                topology = plan.topology;
                let Topology { exchanges, queues, inbound, outbound, consumers, owned, .. } = &topology;
                prop_assert!(outbound.keys().all(|name| exchanges.contains_key(name)));
                prop_assert!(consumers.keys().chain(owned.values().flatten()).all(|name| queues.contains_key(name)));
                let exists = |destination: &Destination| match destination {
                    Destination::Queue(name) => queues.contains_key(name),
                    Destination::Exchange(name) => exchanges.contains_key(name),
                };
                prop_assert!(inbound.keys().all(exists));
                let is_defined = |hop: &crate::authors::Hop| definitions.contains_key(&encode(&hop.key()));
                prop_assert!(topology.authors.keys().all(is_defined));
                if follows {
                    follower.follow(&std::mem::replace(&mut followed, definitions.clone()), &definitions);
                    prop_assert_eq!(&follower, &topology);
                }
            }
        }
    }
}
