//! Returns the messages of a consumer whose node has failed, before its successor takes later ones.
//!
//! A channel reads a queue under the member ID `amqp-NODE-ID-GENERATION`: its node, a random ID, and a counter. Each lock
//! thus names the node that knows whether its holder still exists.

use std::{sync::Arc, time::Duration};

use alluvium_security::Principal;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    partitions::Topic,
    rpc::{Call, CallId, routing::RouteTarget},
};
use alluvium_service_queues::queues::{
    ShareConsumer,
    unseen::{EndLocks, LockOwners},
};
use consumer_groups::assigned::PartitionId;
use serde::{Deserialize, Serialize};

use super::{
    known_topology,
    sessions::is_gone,
    topology::{Owner, Queue},
};

pub(super) fn member_id(Owner { node, id }: Owner, generation: u64) -> String {
    format!("amqp-{node}-{id:x}-{generation}")
}

fn reader_of(member: &str) -> Option<Owner> {
    let mut parts = member.strip_prefix("amqp-")?.split('-');
    Some(Owner { node: parts.next()?.parse().ok()?, id: u64::from_str_radix(parts.next()?, 16).ok()? })
}

/// Ends the locks that readers which are gone hold in a partition.
///
/// Returns false if a node that does not respond holds messages. Their locks then expire. Competing consumers have no
/// order, and do not wait.
pub(super) async fn take_over(
    broker: &Arc<Broker>,
    queue: &Queue,
    topic: &Topic,
    index: i32,
) -> Result<bool, ServiceError> {
    let topology = known_topology(broker);
    let consumers = topology.consumers.get(&queue.name).into_iter().flat_map(|consumers| consumers.keys());
    let has_rivals = consumers.filter(|consumer| broker.node().is_alive(consumer.node)).nth(1).is_some();
    if queue.declaration.owner.is_some() || (has_rivals && !queue.options.has_single_active_consumer) {
        return Ok(true);
    }

    let leader = RouteTarget::Leader(&topic.info, index);
    let group = &queue.storage.topic;
    let partition = PartitionId::new(topic.id(), index);
    let owners = LockOwners { group: group.clone(), partition }.send(broker, leader).await?;
    for member in owners {
        let Some(reader) = reader_of(&member) else { continue };
        let has_ended = broker.node().ended_ago(reader.node).is_some();
        if !has_ended {
            match IsGone(reader).send(broker, RouteTarget::Node(reader.node)).await {
                Ok(true) => {}
                Ok(false) => continue,
                Err(_) => return Ok(false),
            }
        }

        let consumer = ShareConsumer { group: group.clone(), member };
        let end_locks = EndLocks { consumer, partition, except: Vec::new(), is_attempt: true };
        end_locks.send(broker, leader).await?;
    }
    Ok(true)
}

/// Asks a reader's own node whether the reader is gone.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct IsGone(Owner);

impl Call for IsGone {
    type Response = bool;
    const ID: CallId = CallId::Plain(35);
    const TIMEOUT: Option<Duration> = Some(Duration::from_secs(1));

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<bool, ServiceError> {
        Ok(is_gone(broker, self.0))
    }
}
