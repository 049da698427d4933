//! ACLs for AMQP. A queue is checked as the topic and the group of its name, and an exchange as the topic `exchange/NAME`.

use alluvium_service_core::{
    access::AccessCheck, broker::BrokerInternals, caller::Caller, configs::queue_policy,
};
pub(crate) use replication::metadata::access::acl::Operation;
use replication::metadata::access::acl::ResourceType::{Group, Topic};

use crate::{
    arguments::QueueOptions,
    error::{AmqpError, ReplyCode},
    topology::{Destination, Name, Queue},
};

fn refused(caller: &Caller, operation: Operation, kind: &str, name: &Name) -> AmqpError {
    let user = caller.context.principal.name();
    let operation = format!("{operation:?}").to_lowercase();
    ReplyCode::AccessRefused.because(format!("{operation} access to {kind} {name} refused for user '{user}'"))
}

/// Whether an operation on a topic is allowed. CREATE and DELETE may also be granted on the cluster.
fn is_authorized(access: &AccessCheck<'_>, operation: Operation, topic: &str) -> bool {
    match operation {
        Operation::Create | Operation::Delete => {
            access.require_or_cluster(operation, (Topic, topic), operation).is_ok()
        }
        _ => access.require(operation, (Topic, topic)).is_ok(),
    }
}

pub fn exchange_resource(name: &Name) -> String {
    let qualified =
        if name.name.is_empty() { name.sibling("amq.default").qualified() } else { name.qualified() };
    format!("exchange/{qualified}")
}

/// The topic in the ACLs that a queue's dead letters are written to.
pub(crate) fn dead_letter_resource(queue: &Name, options: &QueueOptions) -> Option<String> {
    Some(match (options.dead_letter_exchange.as_deref()?, &options.dead_letter_key) {
        ("", Some(target)) => queue.sibling(target).qualified(),
        (exchange, _) => exchange_resource(&queue.sibling(exchange)),
    })
}

pub(crate) fn resource_of(destination: &Destination) -> String {
    match destination {
        Destination::Queue(name) => name.qualified(),
        Destination::Exchange(name) => exchange_resource(name),
    }
}

/// Whether the caller may see a queue or an exchange. Writes no audit log.
pub fn may_describe(access: &AccessCheck<'_>, destination: &Destination) -> bool {
    !access.is_checked() || access.may_describe_topic(&resource_of(destination))
}

/// Fails if the caller's user has been deleted.
pub(crate) fn require_user(Caller { broker, context }: &Caller) -> Result<(), AmqpError> {
    if broker.has_deleted(context) {
        return Err(ReplyCode::ConnectionForced.because("the user was deleted"));
    }
    Ok(())
}

pub(super) fn require_exchange(caller: &Caller, operation: Operation, name: &Name) -> Result<(), AmqpError> {
    let access = AccessCheck::new(&caller.broker, &caller.context);
    if access.is_checked() && !is_authorized(&access, operation, &exchange_resource(name)) {
        return Err(refused(caller, operation, "exchange", name));
    }
    Ok(())
}

/// Whether the caller has declared this server-named queue.
pub(crate) fn is_creator(Caller { broker, context }: &Caller, Queue { declaration, .. }: &Queue) -> bool {
    declaration.creator.as_deref() == Some(context.principal.as_str())
        && !declaration.users.creator.as_ref().is_some_and(|creator| creator.is_deleted(broker))
}

/// Authorizes an operation on a server-named queue or a reply address. Such a name is random, so every principal is
/// authorized unless a deny ACL matches.
pub(super) fn require_not_denied(
    caller: &Caller,
    operation: Operation,
    name: &Name,
) -> Result<(), AmqpError> {
    let access = AccessCheck::new(&caller.broker, &caller.context);
    let may = |kind| access.require_not_denied(operation, (kind, &name.qualified())).is_ok();
    let is_allowed = !access.is_checked() || (may(Topic) && (operation != Operation::Read || may(Group)));
    if !is_allowed {
        return Err(refused(caller, operation, "queue", name));
    }
    Ok(())
}

pub(crate) fn require_queue(
    caller: &Caller,
    operation: Operation,
    name: &Name,
    queue: Option<&Queue>,
) -> Result<(), AmqpError> {
    let access = AccessCheck::new(&caller.broker, &caller.context);
    if !access.is_checked() {
        return Ok(());
    }

    let topic = name.qualified();
    if operation == Operation::Delete && access.require_not_denied(operation, (Group, &topic)).is_err() {
        return Err(refused(caller, operation, "queue", name));
    }
    if queue.is_some_and(|queue| is_creator(caller, queue)) {
        return require_not_denied(caller, operation, name);
    }

    let may_join = || operation != Operation::Read || access.require(operation, (Group, &topic)).is_ok();
    if is_authorized(&access, operation, &topic) && may_join() {
        Ok(())
    } else {
        Err(refused(caller, operation, "queue", name))
    }
}

/// Whether the caller may create a queue's topic, and whether it may *adopt* one: make a queue of a topic that exists.
/// Adopting requires READ, and also ALTER_CONFIGS if the queue `affects_others` who use the topic.
pub(super) fn may_create_and_adopt(caller: &Caller, name: &Name, affects_others: bool) -> (bool, bool) {
    let access = AccessCheck::new(&caller.broker, &caller.context);
    let topic = name.qualified();

    let may = |operation, kind| access.is_allowed(operation, (kind, &topic));
    let may_create = may(Operation::Create, Topic)
        || access.is_allowed(Operation::Create, alluvium_service_core::access::CLUSTER);
    let may_read = may(Operation::Read, Topic) && may(Operation::Read, Group);
    let may_configure = || match caller.broker.partitions().topic(&topic) {
        Some(_) => queue_policy::authorize(&access, &topic, Topic).is_ok(),
        None => may(Operation::AlterConfigs, Topic) || may(Operation::AlterConfigs, Group),
    };
    (may_create, may_read && (!affects_others || may_configure()))
}
