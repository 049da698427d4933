//! MQTT's state and message routing, on three topics with one partition each (`logs::Log`):
//!
//! - The messages topic has each published message once. A session is a position in that log.
//! - The retained topic has the messages that were published with the RETAIN flag. `retained` indexes it.
//! - The sessions topic has a record for each session, which `sessions` replaces by conditional appends.
//!
//! ```text
//!  PUBLISH ──> retained topic (only with RETAIN) ──> messages topic ──> `hub` or `scans` ──> subscribers
//!  CONNECT ──> sessions topic <── `coordinator`
//! ```
//!
//! On each node, `hub` tails the messages and matches them with subscriptions, and `scans` reads older messages for the
//! clients that are behind. `coordinator` publishes wills and expires sessions.
//!
//! A message's *subject* is what MQTT calls its topic name. It is the key of the message's record.
//!
//! Invariants:
//! 1. A session has one owner. Each change is conditional on the last record, so a former owner can store nothing.
//! 2. A retained message is committed before its copy among the messages. A subscriber first fixes its position, and then reads the
//!    retained messages to their end, so it misses no update.
//! 3. A will is published only after the session's record says that it is due, and with an ID that makes repetitions harmless.

pub mod api;
mod borrowing;
pub(crate) mod calls;
pub(crate) mod connections;
pub(crate) mod coordinator;
mod filter_tree;
pub(crate) mod hub;
pub(crate) mod logs;
mod owner;
mod rejection;
pub(crate) mod retained;
mod retention;
mod scans;
mod selection;
pub(crate) mod sessions;
mod subscriptions;
mod usage;

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    memory::{Budget, pools::Pool},
};
use alluvium_service_queues::queues::{awaited::Subscribers, owner::QueueOwner};
use prometheus::IntCounter;

pub fn register(broker: &mut Broker) {
    broker.set_state(Mqtt {
        connections: Default::default(),
        hub: Default::default(),
        retained: Default::default(),
        scans: Default::default(),
        usage: Default::default(),
        retention_questions: Default::default(),
        session_bytes: AtomicUsize::new(0),
        member_budget: Budget::new(broker.pools.limit(Pool::MqttShared)),
        published: broker
            .metrics
            .counter("alluvium_mqtt_published_total", "MQTT messages that clients published to this broker"),
        delivered: broker
            .metrics
            .counter("alluvium_mqtt_delivered_total", "MQTT messages that this broker sent to subscribers"),
        expired: broker.metrics.counter(
            "alluvium_mqtt_expired_total",
            "Upper bound on the messages that MQTT sessions have lost to retention",
        ),
    });
    broker.add_meter(Pool::MqttShared, |broker| broker.state::<Mqtt>().member_budget.used());
    broker.add_meter(Pool::MqttSubscriptions, |broker| broker.state::<Mqtt>().hub.bytes());
    broker.add_meter(Pool::MqttRetained, |broker| broker.state::<Mqtt>().retained.bytes());
    broker.add_meter(Pool::MqttSessions, |broker| broker.state::<Mqtt>().session_bytes.load(Relaxed));
    broker.extend::<dyn QueueOwner>(&owner::SharedSubscriptions);
    broker.extend::<dyn Subscribers>(&retention::Sessions);
    broker.add_task("MQTT sessions", coordinator::run);
    // MQTT's state may borrow memory that other pools do not use. This task gives it back when they need it.
    broker.add_task("MQTT memory", borrowing::reclaim);
    calls::register(broker);
}

pub(crate) struct Mqtt {
    pub(crate) connections: connections::Connections,
    pub(crate) hub: hub::Hub,
    pub(crate) retained: retained::Retained,
    scans: scans::Scans,
    usage: usage::State,
    /// For the tasks of shared subscriptions. They last as long as their connections, so in the requests' budget they would make
    /// deliveries wait for memory that is never released.
    pub(crate) member_budget: Budget,
    /// The memory of the list of sessions, while this node is their coordinator.
    session_bytes: AtomicUsize,
    /// Requests that wait to learn which messages persistent sessions have yet to receive, so that retention keeps those.
    /// `coordinator` answers them once it has caught up with the sessions topic.
    retention_questions: std::sync::Mutex<Vec<retention::Question>>,
    published: IntCounter,
    delivered: IntCounter,
    expired: IntCounter,
}
