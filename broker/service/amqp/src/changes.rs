//! Plans changes of the topology, without I/O. Each change can be repeated, because it is retried after a failover.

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
        Binding, Consumer, Declaration, Destination, Exchange, Key, Name, Owner, Queue, Storage, Topology,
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
    /// Of the routes that the plan adds.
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

/// Compares two declarations. Each has its flags, and arguments of which those in `names` count.
fn check_equivalent<const N: usize>(
    (kind, name): (&str, &Name),
    [received, current]: [([(&'static str, Value); N], &Table); 2],
    names: &[&'static str],
) -> Result<(), AmqpError> {
    let flags = received
        .0
        .iter()
        .zip(&current.0)
        .map(|((name, new), (_, old))| (*name, Some(new.clone()), Some(old.clone())));
    let arguments = names.iter().map(|name| (*name, received.1.get(name), current.1.get(name)));
    let is_same = |new: Option<&Value>, old: Option<&Value>| {
        new.zip(old).map_or(new == old, |(new, old)| new.is_equivalent(old))
    };
    let shown = |value: Option<Value>| value.map_or("none".to_owned(), |it| format!("'{it}'"));
    match flags.chain(arguments).find(|(_, new, old)| !is_same(new.as_ref(), old.as_ref())) {
        Some((argument, new, old)) => Err(PreconditionFailed.because(format!(
            "inequivalent arg '{argument}' for {kind} {name}: received {} but current is {}",
            shown(new),
            shown(old)
        ))),
        None => Ok(()),
    }
}

impl Queue {
    /// Fails if the queue is exclusive to another connection.
    pub(crate) fn check_owner(&self, connection: Owner) -> Result<(), AmqpError> {
        if self.declaration.owner.is_some_and(|it| it != connection) { Err(self.locked()) } else { Ok(()) }
    }

    fn locked(&self) -> AmqpError {
        ResourceLocked.because(format!("cannot obtain exclusive access to locked queue {}", self.name))
    }

    pub(crate) fn check_declaration(&self, new: &Declaration) -> Result<(), AmqpError> {
        if self.declaration.owner != new.owner {
            return Err(self.locked());
        }
        let parts = [new, &self.declaration].map(|it| {
            let flags = [
                // An exclusive queue ends with its connection, whatever it was declared as.
                ("durable", Value::Bool(it.is_durable && it.owner.is_none())),
                ("auto_delete", Value::Bool(it.is_auto_delete)),
                ("x-queue-type", queue_type(&it.arguments).unwrap_or_default().into()),
            ];
            (flags, &it.arguments)
        });
        check_equivalent(("queue", &self.name), parts, &COMPARED_QUEUE_ARGUMENTS)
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
        let users = Some(&declaration.users).filter(|it| **it != Default::default());
        self.set_with_users(Key::Queue(name.clone()), (declaration, storage), users);
    }

    /// Like `apply`, but refuses to delete a queue together with a protected topic.
    pub(super) fn apply_request(&mut self, change: Change, image: &MetadataImage) -> Result<(), AmqpError> {
        if let Change::DeleteQueue { name, topic_id, .. } = &change
            && self.queue(name, *topic_id).is_some_and(|it| !it.storage.is_adopted)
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

    /// After an error, the plan must be discarded.
    pub(crate) fn apply(&mut self, change: Change) -> Result<(), AmqpError> {
        match change {
            Change::DeclareExchange(name, exchange) => self.declare_exchange(name, exchange)?,
            Change::DeleteExchange { name, if_unused } => {
                check_not_default(&name)?;
                if name.name.starts_with("amq.") {
                    return Err(
                        AccessRefused.because(format!("deletion of system exchange {name} not allowed"))
                    );
                }
                if if_unused && self.topology.outbound.contains_key(&name) {
                    return Err(PreconditionFailed.because(format!("exchange {name} in use")));
                }
                self.delete_exchanges(vec![name]);
            }
            Change::Bind(binding) => self.bind(binding)?,
            Change::Unbind(binding) => {
                self.check_ends(&binding)?;
                let existing = if self.has_binding(&binding) { vec![Arc::new(binding)] } else { Vec::new() };
                let unused = self.unbind(existing);
                self.delete_exchanges(unused);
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
                let others = self.topology.consumers.get(&name).cloned().unwrap_or_default();
                // An exclusive consumer is the only one.
                let is_taken = others.values().next().is_some_and(|it| it.is_exclusive || is_exclusive);
                match (others.contains_key(&consumer), is_taken) {
                    (true, _) => {}
                    (_, true) => return Err(AccessRefused.because(format!("queue {name} in exclusive use"))),
                    _ => {
                        self.set(Key::Consumer(name, consumer), Consumer { is_exclusive, since: self.offset })
                    }
                }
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
        self.topology.queues.get(name).filter(|it| it.storage.topic_id == topic_id).cloned()
    }

    fn declare_exchange(&mut self, name: Name, new: Exchange) -> Result<(), AmqpError> {
        check_not_default(&name)?;
        if !new.has_known_type() {
            return Err(PreconditionFailed.because(format!("unknown exchange type '{}'", new.kind)));
        }
        let Some(current) = self.topology.exchange(&name) else {
            check_not_reserved("exchange", &name)?;
            new.check_arguments().map_err(|it| invalid_argument("exchange", &name, it))?;
            self.set_with_users(Key::Exchange(name), new, self.author.clone().map(|it| vec![it]));
            return Ok(());
        };
        let parts = [&new, &*current].map(|it| {
            let flags = [
                ("type", Value::from(&*it.kind)),
                ("durable", Value::Bool(it.is_durable)),
                ("auto_delete", Value::Bool(it.is_auto_delete)),
                ("internal", Value::Bool(it.is_internal)),
            ];
            (flags, &it.arguments)
        });
        check_equivalent(("exchange", &name), parts, &COMPARED_EXCHANGE_ARGUMENTS)
    }

    fn has_binding(&self, binding: &Binding) -> bool {
        self.topology.inbound.get(&binding.destination).is_some_and(|all| all.contains(binding))
    }

    fn check_ends(&self, binding: &Binding) -> Result<(), AmqpError> {
        check_not_default(&binding.source)?;
        if let Destination::Exchange(name) = &binding.destination { check_not_default(name) } else { Ok(()) }
    }

    fn bind(&mut self, binding: Binding) -> Result<(), AmqpError> {
        self.check_ends(&binding)?;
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
                .map_err(|it| invalid_argument("a binding of exchange", &binding.source, it))?;
        }
        if !self.has_binding(&binding) {
            self.set_with_users(Key::Binding(binding), (), self.author.clone().map(|it| vec![it]));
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
            exchanges.get(name).is_some_and(|it| it.is_auto_delete) && !outbound.contains_key(name)
        };
        bindings.iter().map(|it| it.source.clone()).filter(is_unused).collect()
    }

    fn unbind_destination(&mut self, destination: &Destination) -> Vec<Name> {
        self.unbind(self.topology.inbound.get(destination).into_iter().flatten().cloned().collect())
    }

    /// Also deletes the auto-delete exchanges that are then unused.
    fn delete_exchanges(&mut self, mut names: Vec<Name>) {
        while let Some(name) = names.pop() {
            if self.topology.exchanges.contains_key(&name) {
                let outbound =
                    self.topology.outbound.get(&name).into_iter().flat_map(|it| it.values().flatten());
                self.unbind(outbound.cloned().collect());
                names.extend(self.unbind_destination(&Destination::Exchange(name.clone())));
                self.remove(Key::Exchange(name));
            }
        }
    }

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

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};
    use replication::metadata::definitions::Definitions;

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
        let owner = |node| Owner { node, id: u64::from(one) * 8 + u64::from(other) };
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
                let (owner, arguments) = ((other == 0).then(|| owner(0)), Table::default());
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
            let (mut topology, mut definitions) = (Topology::default(), Definitions::default());
            let (mut follower, mut followed) = (Topology::default(), Definitions::default());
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
                prop_assert!(outbound.keys().all(|it| exchanges.contains_key(it)));
                prop_assert!(consumers.keys().chain(owned.values().flatten()).all(|it| queues.contains_key(it)));
                let exists = |it: &Destination| match it {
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
