//! Copies the changes that the other nodes have recorded.

use std::{sync::Arc, time::Duration};

use alluvium_security::Principal;
use futures_util::future::join_all;
use replication::NodeId;
use serde::{Deserialize, Serialize};

use super::{
    Trail,
    store::{EntryId, Update},
};
use crate::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    lock,
    rpc::{self, Call, CallId, routing::RouteTarget},
};

pub(super) fn register(broker: &mut Broker) {
    rpc::register::<PullTrail>(broker);
}

/// Skips a peer that does not respond, or whose version has no audit trail.
pub async fn pull(broker: &Arc<Broker>, peers: Vec<NodeId>) {
    let store = &broker.state::<Trail>().0;
    let pulls = peers.into_iter().map(|peer| async move {
        let known = lock(store).pulled_from(peer);
        let call = PullTrail { known };
        if let Ok(update) = call.send(broker, RouteTarget::Node(peer)).await {
            lock(store).apply(peer, update);
        }
    });
    join_all(pulls).await;
}

#[derive(Clone, Serialize, Deserialize)]
struct PullTrail {
    known: Option<EntryId>,
}

impl Call for PullTrail {
    type Response = Update;
    const ID: CallId = CallId::Plain(65);
    const TIMEOUT: Option<Duration> = Some(Duration::from_secs(1));

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Update, ServiceError> {
        Ok(lock(&broker.state::<Trail>().0).update_after(self.known))
    }
}
