//! Lists and closes the client connections of all nodes.
//!
//! ```text
//! front ends ──> `Context::connection` <── `access::registry`, on each node <── `calls` <── `api`
//! ```
//! Nothing is stored or replicated: each listing asks every node.
//!
//! A connection appears after its handshake, or with its first HTTP request, and shows the user of its latest request.
//! Its rates cover the last 5 to 10 s, without TLS overhead. A listing omits the nodes that do not respond in time.

pub mod api;
mod calls;

use std::sync::{Arc, Weak};

use self::{
    api::{Client, Filter},
    calls::{CloseClient, ListClients},
};
use crate::{
    access::registry::Registry,
    broker::{Broker, BrokerInternals},
    context::sources::TICK,
    rpc,
};

pub fn register(broker: &mut Broker) {
    rpc::register::<ListClients>(broker);
    rpc::register::<CloseClient>(broker);
    broker.add_task("client rates", tick);
}

/// The connections that consume a queue, on the nodes that respond within a second. Checks no ACL.
pub async fn consumers_of(broker: &Arc<Broker>, queue: &str) -> Vec<Client> {
    let filter = Filter { protocol: None, user: None, consumes: Some(queue.to_owned()) };
    ListClients { filter, only_queues: true }.send_to_all(broker).await.clients
}

async fn tick(broker: Weak<Broker>) {
    loop {
        tokio::time::sleep(TICK).await;
        let Some(broker) = broker.upgrade() else { return };
        let ticked = broker.state::<Registry>().visit_while(|state| {
            state.tick();
            true
        });
        ticked.await;
    }
}
