//! The cluster's recent history and current status, for the console.
//!
//! - Every 2 s, the `sampler` puts this node's traffic, lag and events into its outbox. Each node pulls all outboxes into
//!   its `history`, which covers one hour.
//! - On request, each node makes a `report` of its disk, replicas and groups. A `snapshot` joins them.
//! - `lag` measures the groups that this node coordinates, for the sampler, for `scrape` and on request.
//! - `load` measures a node for `cluster capacity`, and `rates` and `zones` do so for `cluster top`.
//! - `scrape` renders `/metrics`.
//!
//! Every node keeps the history of the whole cluster, and a node that starts copies it from a peer. The history of a
//! failed node therefore outlives it. Nothing is stored on disk.

pub mod api;
pub(crate) mod calls;
pub(crate) mod events;
pub(crate) mod history;
pub(crate) mod lag;
mod load;
mod memory;
mod rates;
pub(crate) mod report;
pub(crate) mod sampler;
pub(crate) mod scrape;
pub(crate) mod snapshot;
mod zones;

use std::{
    collections::{HashMap, VecDeque},
    sync::{Arc, Mutex, OnceLock},
};

use alluvium_service_core::broker::{Broker, BrokerInternals};
use uuid::Uuid;

use self::{
    history::{History, Sample, Traffic},
    report::{Bounds, TopicLag},
    snapshot::Snapshot,
};

pub fn register(broker: &mut Broker) {
    broker.set_state(Monitor::default());
    calls::register(broker);
    lag::register(broker);
    memory::register(broker);
    load::register(broker);
    api::shutdown::register(broker);
    api::restart::register(broker);
}

#[derive(Default)]
pub(crate) struct Monitor {
    pub(crate) history: Mutex<History>,
    /// This node's latest samples, oldest first.
    outbox: Mutex<VecDeque<Sample>>,
    latest: Mutex<Latest>,
    snapshot: tokio::sync::Mutex<Option<Arc<Snapshot>>>,
    /// The URL at which browsers reach this node's HTTP port.
    pub(crate) http_url: OnceLock<String>,
}

/// The sampler's last measurements. Unlike a sample, they cover all topics and groups.
#[derive(Clone, Default)]
struct Latest {
    /// Idle topics are omitted.
    traffic: Arc<Vec<(Uuid, Traffic)>>,
    lags: Arc<HashMap<Arc<str>, Vec<TopicLag>>>,
    bounds: Arc<Bounds>,
}
