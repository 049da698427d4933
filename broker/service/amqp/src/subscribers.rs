//! Tells the bindings that a user has made only for itself, as a *subscriber*, from those that others depend on.
//!
//! A binding is suspended once its authors, the users who declared it, are no longer authorized. Publishers must then
//! keep their messages, which its queue would otherwise miss unnoticed. But a binding that serves only its authors must
//! not hold anybody up. In doubt, others depend on it.
//!
//! There are two decisions:
//! 1. When a user binds, `is_subscriber` decides whether it does so for itself. It does for an exclusive queue, and for a
//!    server-named one that it has declared. For any other destination, it needs a READ ACL on the name or a prefix, and
//!    must lack CREATE on the cluster and on the source exchange.
//! 2. Later, `serves_only` decides whether the binding holds nobody up. All its authors must be subscribers, and no other
//!    user may read its queue. If it leads to an exchange, that must have no alternate exchange, and lead only to such
//!    queues, by bindings of the same authors.

use std::sync::Arc;

use alluvium_security::groups::GROUP;
use alluvium_service_core::{
    access::{AccessCheck, CLUSTER, author::Author},
    broker::{Broker, BrokerInternals},
    caller::Caller,
};
use replication::metadata::access::acl::{
    Acl, Acls, EVERY,
    Operation::{All, Create, Read},
    Permission,
    ResourceType::{self, Group, Topic},
};

use super::{
    api::access::{exchange_resource, is_creator, resource_of},
    authors::Hop,
    topology::{Binding, Destination, Queue, Topology},
};

/// Whether the caller binds for itself. The answer is stored, because the ACLs that it follows from may be revoked.
pub(super) fn is_subscriber(caller: &Caller, topology: &Topology, binding: &Binding) -> bool {
    if let Some(queue) = private_queue(topology, &binding.destination) {
        return queue.declaration.owner.is_some() || is_creator(caller, queue);
    }

    let access = AccessCheck::new(&caller.broker, &caller.context);
    !access.is_allowed(Create, CLUSTER)
        && !access.is_allowed(Create, (Topic, &exchange_resource(&binding.source)))
        && is_named_reader(caller, &binding.destination)
}

/// Whether the messages of a route are meant for nobody but its authors.
pub(super) fn serves_only(broker: &Broker, topology: &Topology, hop: &Hop, authors: &[Author]) -> bool {
    let Hop::Binding(binding) = hop else { return false };
    if !authors.iter().all(|author| author.is_subscriber) {
        return false;
    }

    let is_other = |name: &str| authors.iter().all(|author| author.name != name);
    let is_unshared =
        |to: &Destination| private_queue(topology, to).is_some() || !has_reader(broker, to, is_other);
    let Destination::Exchange(name) = &binding.destination else { return is_unshared(&binding.destination) };

    // Some frameworks put an exchange in front of each queue.
    if topology.exchanges.get(name).is_some_and(|exchange| exchange.alternate().is_some()) {
        return false;
    }
    topology.bindings_from(name).all(|next| {
        let Some(binders) = topology.authors.get(&Hop::Binding(Arc::clone(next))) else { return false };
        let has_other_binder = binders.all.iter().any(|binder| is_other(&binder.name));
        !has_other_binder
            && matches!(next.destination, Destination::Queue(_))
            && is_unshared(&next.destination)
    })
}

/// An exclusive or server-named queue.
fn private_queue<'a>(topology: &'a Topology, destination: &Destination) -> Option<&'a Queue> {
    let Destination::Queue(name) = destination else { return None };
    let queue: &Queue = topology.queues.get(name)?;
    (queue.declaration.owner.is_some() || queue.declaration.creator.is_some()).then_some(queue)
}

/// Whether an ACL for the destination's name, or for a prefix of it, lets the caller read it.
fn is_named_reader(caller: &Caller, destination: &Destination) -> bool {
    let image = caller.broker.node().metadata();
    let acls = read_acls(&image.access.acls, Topic, &resource_of(destination));
    let context = &caller.context;
    let is_own =
        |acl: &Acl| &*acl.principal == context.principal.as_str() || context.groups.contains(&acl.principal);
    acls.iter().any(|acl| &*acl.name != EVERY && is_own(acl))
}

/// Whether the ACLs suggest that a user for whom `is_wanted` holds consumes the queue.
///
/// The user needs one of these:
/// - READ or ALL on the queue's topic, by its name or a prefix.
/// - READ on every topic, and an ACL that covers the queue's group. A mirror's user lacks the second.
/// - ALL on every topic, which marks an administrator, and an ACL on the queue's group, by its name or a prefix.
fn has_reader(broker: &Broker, queue: &Destination, is_wanted: impl Fn(&str) -> bool) -> bool {
    let image = broker.node().metadata();
    let name = resource_of(queue);
    let on_topic = read_acls(&image.access.acls, Topic, &name);
    let on_group = read_acls(&image.access.acls, Group, &name);

    // A directory group may have any user.
    let is_for_wanted = |acl: &Acl| {
        acl.principal.starts_with(GROUP) || acl.principal.strip_prefix("User:").is_some_and(&is_wanted)
    };
    let is_for_all = |acl: &Acl| acl.principal.strip_prefix("User:") == Some(EVERY);
    let is_by_name = |acl: &Acl| &*acl.name != EVERY;
    let is_worker = |topic_acl: &Acl, group_acl: &Acl| {
        let is_same_user =
            topic_acl.principal == group_acl.principal || is_for_all(topic_acl) || is_for_all(group_acl);
        is_for_wanted(group_acl) && is_same_user && (topic_acl.operation == Read || is_by_name(group_acl))
    };

    on_topic.iter().any(|topic_acl| {
        is_for_wanted(topic_acl)
            && (is_by_name(topic_acl) || on_group.iter().any(|group_acl| is_worker(topic_acl, group_acl)))
    })
}

/// The ACLs that allow somebody to read a resource.
fn read_acls<'a>(acls: &'a Acls, kind: ResourceType, name: &str) -> Vec<&'a Acl> {
    let covering = acls.covering(kind, name).flat_map(|acls| acls.values().flatten());
    covering
        .filter(|acl| acl.permission == Permission::Allow && matches!(acl.operation, All | Read))
        .collect()
}
