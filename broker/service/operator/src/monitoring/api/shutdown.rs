//! Delays a graceful shutdown until the cluster can do without this node (`controlled.shutdown.max.wait.ms`).
//!
//! Nodes that wait for the same event must not stop together. So a node first enters `Phase::Leaving`, then asks all
//! others for their phases, and steps back if one is leaving too. Of two nodes that try at once, at least one sees the
//! other. The one that succeeds stays in that phase until it exits, and from then on it is down.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use alluvium_clock::entropy;
use alluvium_security::Principal;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    lock,
    rpc::{self, Call, CallId, routing::RouteTarget},
};
use futures_util::future::join_all;
use replication::{NodeId, PartitionName};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use super::operator::Operator;

/// When a whole cluster is stopped, the first node may be gone before the last gets its signal. It counts as stopping,
/// rather than as down, for this long.
const SIGNAL_SPREAD: Duration = Duration::from_secs(20);
/// A node that has been without a quorum for this long serves no clients, and may stop.
const ISOLATION: Duration = Duration::from_secs(10);

pub(crate) fn register(broker: &mut Broker) {
    broker.set_state(Shutdown::default());
    rpc::register::<AnnounceStop>(broker);
}

#[derive(Default)]
struct Shutdown {
    phase: Mutex<Phase>,
    /// When each other node last announced that it wants to stop.
    announced: Mutex<BTreeMap<NodeId, Instant>>,
}

#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
enum Phase {
    #[default]
    Running,
    /// It wants to stop, but the cluster still needs it.
    Waiting,
    /// It claims to be the next to stop.
    Leaving,
}

#[derive(Clone, Serialize, Deserialize)]
struct AnnounceStop {
    node: NodeId,
    phase: Phase,
}

impl Call for AnnounceStop {
    /// The receiver's phase, and whether its replicas have caught up.
    type Response = (Phase, bool);
    const ID: CallId = CallId::Plain(70);
    const TIMEOUT: Option<Duration> = Some(Duration::from_secs(4));

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<(Phase, bool), ServiceError> {
        let state = broker.state::<Shutdown>();
        lock(&state.announced).insert(self.node, Instant::now());
        let operator = Operator::new(broker, broker.node());
        // The local view is cheap to poll, but can be stale after a restart.
        let is_caught_up = match self.phase {
            Phase::Leaving => operator.confirm_caught_up().await.is_ok(),
            Phase::Running | Phase::Waiting => operator.lagging_replicas() == 0,
        };
        Ok((*lock(&state.phase), is_caught_up))
    }
}

/// Returns once this node may stop. It serves clients as usual in the meantime.
pub async fn wait_until_safe(broker: &Arc<Broker>) {
    let limit = broker.config().shutdown_max_wait();
    if !limit.is_zero() && timeout(limit, wait_for_turn(broker)).await.is_err() {
        tracing::warn!(
            "stopping although the cluster needs this node: controlled.shutdown.max.wait.ms has passed"
        );
    }
    *lock(&broker.state::<Shutdown>().phase) = Phase::Leaving;
}

/// Makes this node the one that stops next, or says why it has to wait.
pub(super) async fn take_turn(broker: &Arc<Broker>) -> Option<String> {
    let objection = announce(broker, Phase::Leaving).await.iter().find_map(Peer::objection);
    if objection.is_some() {
        *lock(&broker.state::<Shutdown>().phase) = Phase::Running;
    }
    objection
}

async fn wait_for_turn(broker: &Arc<Broker>) {
    let state = broker.state::<Shutdown>();
    let mut had_quorum = Instant::now();
    let mut logged = String::new();
    loop {
        let mut peers = announce(broker, Phase::Waiting).await;
        if peers.iter().all(|peer| peer.objection().is_none()) {
            peers = announce(broker, Phase::Leaving).await;
        }
        let Some(reason) = peers.iter().find_map(Peer::objection) else { return };
        if peers.iter().all(|peer| peer.is_stopping(state)) {
            tracing::info!("all nodes of the cluster are stopping");
            return;
        }
        let down = peers.iter().filter(|peer| peer.status.is_none()).count();
        if 2 * down <= peers.len() || broker.node().active_controller().is_some() {
            had_quorum = Instant::now();
        } else if had_quorum.elapsed() >= ISOLATION {
            tracing::info!("stopping, because this node cannot serve clients without a quorum");
            return;
        }
        *lock(&state.phase) = Phase::Waiting;
        if reason != logged {
            tracing::warn!(
                "delaying the shutdown, because {reason}; a second signal stops this node at once"
            );
            logged = reason;
        }
        // The jitter separates two nodes that have both stepped back.
        sleep(Duration::from_millis(250 + entropy() % 500)).await;
    }
}

struct Peer {
    node: NodeId,
    /// Its response to `AnnounceStop`, or `None` if it is down.
    status: Option<(Phase, bool)>,
}

impl Peer {
    /// Why no other node may stop now.
    fn objection(&self) -> Option<String> {
        let condition = match self.status {
            None => "down",
            Some((_, false)) => "catching up",
            Some((Phase::Leaving, true)) => "stopping",
            Some((Phase::Running | Phase::Waiting, true)) => return None,
        };
        Some(format!("node {} is {condition}", self.node))
    }

    fn is_stopping(&self, state: &Shutdown) -> bool {
        match self.status {
            Some((phase, _)) => phase != Phase::Running,
            None => lock(&state.announced).get(&self.node).is_some_and(|at| at.elapsed() < SIGNAL_SPREAD),
        }
    }
}

/// Enters `phase`, and then asks the other nodes for theirs. Those that are down come first, or are left out if this
/// node can stop although they are down.
async fn announce(broker: &Arc<Broker>, phase: Phase) -> Vec<Peer> {
    *lock(&broker.state::<Shutdown>().phase) = phase;
    let nodes: Vec<_> = broker.node().metadata().brokers.keys().copied().collect();
    let others = nodes.into_iter().filter(|node| *node != broker.node_id);
    let mut peers = join_all(others.map(|node| ask(broker, node, phase))).await;
    peers.sort_by_key(|peer| peer.status.is_some());

    let down: Vec<NodeId> = peers.iter().filter(|peer| peer.status.is_none()).map(|peer| peer.node).collect();
    if !down.is_empty() && can_stop_beside(broker, &down).await {
        peers.retain(|peer| peer.status.is_some());
    }
    peers
}

/// Whether the metadata and the partitions of the nodes that are `down` can do without this node as well. That is so once
/// their replicas are rebuilt elsewhere.
async fn can_stop_beside(broker: &Broker, down: &[NodeId]) -> bool {
    let image = broker.node().metadata();
    let check = broker.node().check_stop(&image, broker.node_id).await;
    let lacks_replica = |(name, index): &PartitionName| {
        down.iter().any(|node| image.topics[name].replica(*index, *node).is_some())
    };
    check.quorum.is_none() && !check.partitions.values().flatten().any(lacks_replica)
}

async fn ask(broker: &Arc<Broker>, node: NodeId, phase: Phase) -> Peer {
    let call = AnnounceStop { node: broker.node_id, phase };
    let status = call.send(broker, RouteTarget::Node(node)).await.ok();

    // A node with a stalled disk may still respond.
    let has_responded = status.is_some() && broker.node().is_alive(node);
    Peer { node, status: if has_responded { status } else { None } }
}
