//! The broker's background tasks.

use std::sync::{Arc, Weak};

use replication::supervise;

use super::Broker;
use crate::{admission::producer_memory, amqp, groups, jobs, keys, queues, tasks, transactions};

impl Broker {
    /// Loads the coordinators and starts the background tasks, which end when the broker is dropped.
    pub fn start(self: &Arc<Self>) {
        self.groups.load(self);
        self.transactions.load(self);
        spawn_loop(self, "transaction markers", transactions::watch);
        spawn_loop(self, "producer memory", producer_memory::watch);
        spawn_loop(self, "key files", keys::build_files);
        spawn_loop(self, "named queues", queues::named::keep_loaded);
        spawn_loop(self, "schedules", jobs::schedules::run);
        spawn_loop(self, "AMQP sessions", amqp::sessions::watch);
        spawn_loop(self, "AMQP cleanup", amqp::cleanup::run);
        spawn_loop(self, "MQTT sessions", crate::mqtt::coordinator::run);
        if self.config.peers.is_some() {
            spawn_loop(self, "coordinator loading", groups::follow_cluster);
            spawn_loop(self, "offsets of deleted topics", groups::forget_deleted_topics);
        }
    }
}

/// Spawns a background loop that is restarted if it panics.
fn spawn_loop<F>(broker: &Arc<Broker>, name: &'static str, run: fn(Weak<Broker>) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    let broker = Arc::downgrade(broker);
    tasks::spawn(supervise(name, move || run(Weak::clone(&broker))));
}
