//! Relates the names that AMQP clients use to those of the queues' topics and groups.

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    access::AccessCheck,
    broker::BrokerInternals,
    caller::{Caller, CallerInternals},
    configs::queue_policy::QueuePolicy,
    error::ServiceError,
    groups::api::routed,
};
use consumer_groups::assigned::Kind;

use super::{Destination, Name, access::may_describe};
use crate::known_topology;

pub struct NamedQueue {
    pub name: Name,
    /// The name of its topic and its group.
    pub topic: String,
}

#[derive(Default)]
pub struct FoundQueues {
    pub queues: Vec<NamedQueue>,
    /// Whether one of `queues` is stored under another name, while some queue is stored under the requested one.
    pub is_ambiguous: bool,
}

/// The AMQP name of a queue whose group the caller may describe.
pub fn name_of(caller: &Caller, group: &str) -> Option<Name> {
    known_topology(&caller.broker).by_topic.get(group).map(|queue| queue.name.clone())
}

/// The queues of all virtual hosts that have `name` in AMQP or as their topic, or all queues. Leaves out those that the
/// caller may describe under neither name.
pub async fn find_queues(caller: &Caller, name: Option<&str>) -> Result<FoundQueues, ServiceError> {
    let Caller { broker, context } = caller;
    let access = AccessCheck::new(broker, context);

    let mut found = FoundQueues::default();
    for (topic, queue) in &known_topology(broker).by_topic {
        if name.is_some_and(|name| name != queue.name.name && name != topic) {
            continue;
        }
        if may_describe(&access, &Destination::Queue(queue.name.clone())) || access.may_describe_topic(topic)
        {
            found.queues.push(NamedQueue { name: queue.name.clone(), topic: topic.clone() });
        }
    }

    if let Some(name) = name
        && found.queues.iter().any(|queue| queue.topic != name)
    {
        found.is_ambiguous = Box::pin(is_stored_name(caller, name)).await?;
    }
    Ok(found)
}

/// Whether a queue of any protocol has a topic or a share group of this name.
async fn is_stored_name(Caller { broker, .. }: &Caller, name: &str) -> Result<bool, ServiceError> {
    if QueuePolicy::of(broker, &broker.node().metadata(), name).is_queue() {
        return Ok(true);
    }

    match routed::describe(&Caller::of(broker), name).await {
        Ok(group) => Ok(group.kind == Some(Kind::Share)),
        Err(error) if error.error == ErrorCode::GroupIdNotFound => Ok(false),
        Err(error) => Err(error),
    }
}
