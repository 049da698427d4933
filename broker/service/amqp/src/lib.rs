//! AMQP's exchanges and queues, on topics and share groups. A queue is a topic with a share group of the same name. An
//! exchange stores no messages.
//!
//! - To declare, bind or consume, a node asks the controller, which plans the `changes` and stores them as
//!   *definitions* in the metadata. Each node decodes those into its `topology`.
//! - To publish, the publisher's node finds the queues (`routing`), and appends one copy to each queue's topic
//!   (`copies`).
//! - To deliver, a `reader` takes messages from the share group, and holds their locks until they are acknowledged.
//!   Those that fail go to `dead_letters`.
//!
//! Invariants:
//! 1. A publish succeeds only after each of its copies is committed. The copies that one node sends to a queue are
//!    stored once and in order, also across failovers.
//! 2. A change is answered only when every node has applied it, or can no longer use its older topology (see
//!    `sessions`).
//! 3. A lock is stored before its message is delivered, so a message that may have been delivered is marked as
//!    redelivered.

pub mod api;
pub(crate) mod arguments;
mod authors;
pub(crate) mod calls;
mod caps;
pub(crate) mod changes;
pub(crate) mod cleanup;
pub(crate) mod commits;
pub(crate) mod controller;
pub(crate) mod copies;
pub(crate) mod dead_letters;
pub(crate) mod depth;
mod describe;
mod ended;
pub(crate) mod error;
mod handover;
mod owner;
pub(crate) mod policy;
pub mod portable;
mod rates;
pub(crate) mod reader;
mod redrive;
pub(crate) mod replies;
pub(crate) mod routing;
pub(crate) mod sessions;
mod subscribers;
pub mod topology;
mod waiters;

use std::sync::{Arc, Mutex};

use alluvium_service_core::{
    append::batcher::LengthCheck,
    broker::{Broker, BrokerInternals},
    configs::queue_policy::PolicySource,
    groups::GroupUser,
    lock,
};
use alluvium_service_queues::queues::owner::QueueOwner;
use prometheus::IntCounter;
use replication::metadata::{MetadataImage, definitions::Definitions};

use self::{
    rates::Rates,
    topology::{Binding, Name, Topology},
};

pub fn register(broker: &mut Broker) {
    broker.set_state(Amqp {
        decoded: Default::default(),
        sessions: Default::default(),
        replies: Default::default(),
        exchange_rates: Default::default(),
        binding_rates: Default::default(),
        controller: Default::default(),
        caps: Default::default(),
        waiters: Default::default(),
        routed: broker
            .metrics
            .counter("alluvium_amqp_routed_total", "AMQP messages that were routed to at least one queue"),
        unroutable: broker
            .metrics
            .counter("alluvium_amqp_unroutable_total", "AMQP messages that matched no queue"),
        suspended: broker.metrics.counter(
            "alluvium_amqp_suspended_total",
            "Published AMQP messages that a suspended route would have forwarded",
        ),
    });

    broker.extend::<dyn GroupUser>(&owner::AmqpQueues);
    broker.extend::<dyn LengthCheck>(&owner::AmqpQueues);
    broker.extend::<dyn PolicySource>(&owner::AmqpQueues);
    broker.extend::<dyn QueueOwner>(&owner::AmqpQueues);
    broker.add_task("AMQP sessions", sessions::watch);
    broker.add_task("AMQP cleanup", cleanup::run);
    calls::register(broker);
    commits::register(broker);
}

pub struct Amqp {
    /// The definitions that were decoded last, and the result.
    decoded: Mutex<(Definitions, Arc<Topology>)>,
    pub sessions: sessions::Sessions,
    pub(crate) replies: replies::Replies,
    pub(crate) exchange_rates: Rates<Name>,
    pub(crate) binding_rates: Rates<Arc<Binding>>,
    controller: controller::State,
    caps: caps::State,
    waiters: waiters::Waiters,
    routed: IntCounter,
    unroutable: IntCounter,
    suspended: IntCounter,
}

impl Amqp {
    /// The topology of `image`. Only the definitions that differ from the last call's are decoded.
    pub fn topology_of(&self, image: &MetadataImage) -> Arc<Topology> {
        let (definitions, topology) = &mut *lock(&self.decoded);
        if !definitions.ptr_eq(&image.definitions) {
            if Arc::make_mut(topology).follow(definitions, &image.definitions) {
                self.sessions.changes.send_replace(());
            }
            *definitions = image.definitions.clone();
        }

        if !topology.settings.ptr_eq(&image.group_configs) {
            Arc::make_mut(topology).follow_settings(&image.group_configs);
            self.sessions.changes.send_replace(());
        }

        Arc::clone(topology)
    }
}

/// This node's view, which may be stale. `sessions::current_topology` returns one that is not.
pub fn known_topology(broker: &Broker) -> Arc<Topology> {
    broker.state::<Amqp>().topology_of(&broker.node().metadata())
}
