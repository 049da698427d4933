//! Asks the controller which replica moves wait for disk space.

use std::{sync::Arc, time::Duration};

use alluvium_security::Principal;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    rpc::{Call, CallId, routing::RouteTarget},
};
use replication::NodeId;
use serde::{Deserialize, Serialize};

/// `replication::cluster::placement::DiskWaits`, as it travels between nodes.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct DiskWaits {
    pub(super) moves: Vec<WaitingReplica>,
    /// The nodes that the next automatic moves would go to if they had room.
    pub(super) nodes: Vec<NodeId>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct WaitingReplica {
    pub(super) topic: String,
    pub(super) partition: i32,
    pub(super) bytes: u64,
    /// The node that lacks the room. `None` if no node has enough.
    pub(super) node: Option<NodeId>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct PullDiskWaits;

impl Call for PullDiskWaits {
    type Response = DiskWaits;
    const ID: CallId = CallId::Plain(75);
    const TIMEOUT: Option<Duration> = Some(Duration::from_secs(2));

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<DiskWaits, ServiceError> {
        let waits = broker.node().disk_waits().await;
        let moves = waits.moves.into_iter().map(|waiting| WaitingReplica {
            topic: waiting.topic.to_string(),
            partition: waiting.partition,
            bytes: waiting.bytes,
            node: waiting.node,
        });
        Ok(DiskWaits { moves: moves.collect(), nodes: waits.nodes.into_iter().collect() })
    }
}

/// Empty if there is no controller, or if it does not respond.
pub(super) async fn current(broker: &Arc<Broker>) -> DiskWaits {
    let Some(controller) = broker.node().active_controller() else { return DiskWaits::default() };
    PullDiskWaits.send(broker, RouteTarget::Node(controller)).await.unwrap_or_default()
}
