//! Mirrors: read-only copies of the topics and group offsets of another cluster, the *source*.
//!
//! A topic *stops* when it ceases to be a copy and accepts writes. A *promotion* stops it once nothing is missing, and
//! a *failover* stops it at once.
//!
//! ```text
//!  `api`        the operations ──> `calls` to the controller and the leaders ──> `changes`, `status`, `readiness`
//!  `copying`    reads the source:  its copier (every node) ──> appends, `progress`
//!                                  its supervisor (the controller) ──> `topics`, `groups`, `definitions`, `acls`
//! ```
//! A topic's mirror and state are among its settings, so that they are created with it and reach each replica.
//! `stored` has the rest of the metadata, and `view` joins both. `stopping` needs no source, so a hung one cannot delay a
//! failover.
//!
//! Invariants:
//! 1. A record has the offset, timestamp, key, value and headers that it had at the source.
//! 2. Clients write to a partition only after the record that ends the mirror's transactions and producers, and the
//!    mirror never writes after a client.
//! 3. No copied group offset is ahead of its application's output, unless that partition cannot be copied or has never
//!    caught up. A topic that was failed over on its own is no output any more. A group that has stopped at the source
//!    does not wait for a partition with an error, but is first noted in `group_notes`, so that a failover names it.
//! 4. The loss of a source topic deletes nothing here.
//! 5. A failed partition or a hung source stops nothing else.

mod acls;
pub mod api;
mod calls;
mod changes;
mod copied;
mod copying;
mod definitions;
mod exclusions;
mod facts;
pub mod group_notes;
mod groups;
mod lag;
mod local_log;
pub mod progress;
mod readiness;
mod report;
mod returns;
pub(crate) mod reverse;
mod safeguards;
mod start;
mod status;
mod stopping;
mod stored;
mod topics;
pub mod view;

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, OnceLock},
};

pub use alluvium_config::mirror as settings;
use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    access::acl_copier::AclCopier,
    broker::{Broker, BrokerInternals},
    configs::api::TopicFacts,
    error::ServiceError,
    topics::creation::NameClaim,
};
use consumer_groups::assigned::PartitionId;
use tokio::sync::Notify;

pub use self::report::Severity;
use self::{
    copying::requests::SourceRequests,
    progress::{Progress, SourceReport},
    view::View,
};

pub fn register(broker: &mut Broker) {
    broker.set_state(Mirrors::default());
    broker.add_task("stopping mirrors", stopping::run);
    broker.extend::<dyn NameClaim>(&topics::WantedNames);
    broker.extend::<dyn AclCopier>(&acls::CopiedAcls);
    broker.extend::<dyn TopicFacts>(&facts::ForMirrors);
    calls::register(broker);
    returns::register(broker);
    reverse::register(broker);
}

#[derive(Default)]
pub struct Mirrors {
    view: Mutex<Arc<View>>,
    /// Sends the operations' requests to a source. It is set when `copying` starts.
    source: OnceLock<SourceRequests>,
    /// Of the partitions that this node leads or has led.
    progress: Mutex<HashMap<PartitionId, Arc<Mutex<Progress>>>>,
    /// On the controller, by the name of the mirror.
    pub reports: Mutex<HashMap<String, SourceReport>>,
    /// What this node has copied, by the name of the mirror.
    pub copied_bytes: Mutex<HashMap<String, u64>>,
    /// Held on the controller while a mirror or the set of its topics changes, so that no topic is created for a mirror
    /// that has just been failed over or deleted.
    changing: tokio::sync::Mutex<()>,
    /// Wakes the `stopping` loop.
    stop_requested: Arc<Notify>,
}

impl Mirrors {
    fn source(broker: &Broker) -> Result<&SourceRequests, ServiceError> {
        let source = broker.state::<Self>().source.get();
        source.ok_or_else(|| ServiceError::new(ErrorCode::LeaderNotAvailable, "this node is starting"))
    }
}
