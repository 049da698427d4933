//! Finds out whether a problem with the bucket is this node's own.

use std::{sync::Arc, time::Duration};

use alluvium_security::Principal;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    rpc::{Call, CallId, routing::RouteTarget},
};
use futures_util::future::join_all;
use replication::NodeFault;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};

use super::Round;

const TIMEOUT: Duration = Duration::from_secs(8);
const INTERVAL: Duration = Duration::from_secs(5);
const ASKED_NODES: usize = 3;

#[derive(Default)]
pub(super) struct BucketAccess {
    /// Why this node cannot use the bucket, if another has been seen to use it meanwhile.
    failure: Option<String>,
    /// Whether the bucket has failed for all nodes that were asked.
    is_outage: bool,
    due: Option<Instant>,
}

impl BucketAccess {
    pub(super) async fn check(&mut self, broker: &Arc<Broker>) {
        let tier = broker.node().tier();
        let is_suspect =
            broker.node().is_unproven() || tier.has_fault() || self.failure.is_some() || self.is_outage;
        if !tier.is_in_use() || !is_suspect || broker.node().metadata().brokers.len() < 2 {
            *self = Self::default();
            return;
        }
        if self.due.is_some_and(|due| Instant::now() < due) {
            return;
        }

        let mut failure = try_bucket(broker).await.err();
        self.is_outage = failure.is_some() && !works_elsewhere(broker).await;
        // An outage may have ended between this node's attempt and those of the others, so try once more.
        if failure.is_some() && !self.is_outage && self.failure.is_none() {
            failure = try_bucket(broker).await.err();
        }

        self.failure = if self.is_outage { None } else { failure };
        self.due = Some(Instant::now() + INTERVAL);
    }

    /// In an outage, a new node gets replicas like any other, because the disks may be filling up.
    pub(super) fn add_to(&self, round: &mut Round) {
        if let Some(reason) = &self.failure {
            round.faults.push((
                NodeFault::BucketAccess,
                format!("other brokers can use the bucket, but it cannot: {reason}"),
            ));
        }
    }
}

async fn try_bucket(broker: &Broker) -> Result<(), String> {
    let checked = timeout(TIMEOUT, broker.node().tier().check_access()).await;
    checked.map_err(|_| "it does not respond".to_owned())?.map_err(|error| error.to_string())
}

async fn works_elsewhere(broker: &Arc<Broker>) -> bool {
    let mut others = broker.live_peers();
    others.retain(|node| broker.node().is_fit(*node));
    let calls =
        others.iter().take(ASKED_NODES).map(|node| CheckBucket.send(broker, RouteTarget::Node(*node)));
    join_all(calls).await.into_iter().any(|response| response.unwrap_or(false))
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct CheckBucket;

impl Call for CheckBucket {
    /// Whether the node can use the bucket now.
    type Response = bool;
    const ID: CallId = CallId::Plain(207);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<bool, ServiceError> {
        Ok(try_bucket(broker).await.is_ok())
    }
}
