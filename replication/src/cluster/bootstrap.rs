//! Bootstraps a new cluster, or finds an existing one through the seed nodes.
//!
//! ```text
//!  first start   contact the other initial voters until a majority is up -> create the metadata Raft group on them
//!                if one already belongs to a cluster -> get a metadata replica ID from that cluster's controller
//!  each start    register with the controller -> wait until the registration is applied locally -> the image is current
//!  running       request a heartbeat from every other node ten times a second; it lists the nodes that the sender can reach
//!                fetch the list of partitions that a node leads whenever it changes
//! ```
//! The initial voters are the nodes in `--seeds`. Each initializes the metadata Raft group with the same first entry, so they
//! form the same group in whatever order they start. The first controller assigns the cluster ID.
use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::{Buf, Bytes};
use futures_util::future::join_all;
use log_store::ReplicaId;
use tokio::{sync::mpsc, time::Instant};

use crate::{
    ReplicationError,
    membership::heartbeat::HEARTBEAT_INTERVAL,
    metadata::{BrokerInfo, MetadataRecord},
    peers::{Failure, NodeRequest, PeerTransport, RETRY, TIMEOUT, frame::Hello},
    tasks,
};

/// How long a restarting node waits for the seeds to respond. A running node responds within milliseconds.
const SEED_HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(300);

/// The minimum wait before bootstrapping with `BootstrapQuorum::All`. This node may have belonged to a cluster and then
/// lost its disk. The wait gives that cluster time to contact the node.
const BOOTSTRAP_DELAY: Duration = Duration::from_secs(2);

/// Minimum interval between log messages while waiting for other nodes.
const WAIT_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// For a seed that does not refuse the connection, but does not complete the handshake either.
const SEED_ADVICE: &str = "--seeds takes the nodes' --peer-listen addresses, not their Kafka or HTTP ports";

/// How many seeds must be up to bootstrap a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BootstrapQuorum {
    Majority,
    All,
    /// Never bootstrap, because this node has belonged to a cluster before.
    Never,
}

/// The requests that a starting node sends before it opens any replica.
pub(crate) struct Bootstrap<'a> {
    pub(crate) peer_transport: &'a Arc<PeerTransport>,
}

impl Bootstrap<'_> {
    /// Waits until a seed node reports that it belongs to a cluster, or until enough initial voters are up. This node
    /// counts as one of those voters.
    pub(crate) async fn wait_for_quorum(&self, needed: BootstrapQuorum) -> Result<(), ReplicationError> {
        let Hello { address, initial_voters, .. } = self.peer_transport.registry.own();
        let others: Vec<Arc<str>> = other_seeds(&initial_voters, &address).collect();
        let begun = Instant::now();
        let mut last_logged = None;
        loop {
            let requested = others.iter().map(|other| {
                self.peer_transport.send_request(other, NodeRequest::NodeHeartbeat, Bytes::new(), TIMEOUT)
            });
            let responses = join_all(requested).await;

            let mut reachable = 1;
            let mut missing = Vec::new();
            for (other, response) in others.iter().zip(responses) {
                match response {
                    Ok(_) => reachable += 1,
                    Err(Failure::Rejected(reason)) => return Err(ReplicationError::Rejected(reason)),
                    Err(failure @ Failure::Unreachable(_)) => {
                        missing.push(format!("{other}: {failure} ({SEED_ADVICE})"));
                    }
                    Err(failure) => missing.push(format!("{other}: {failure}")),
                }
            }

            let (is_enough, awaited) = match needed {
                BootstrapQuorum::Majority => {
                    (reachable > initial_voters.len() / 2, "a majority of the seeds")
                }
                BootstrapQuorum::All => (
                    missing.is_empty() && begun.elapsed() >= BOOTSTRAP_DELAY,
                    "every seed, or one that belongs to a cluster",
                ),
                BootstrapQuorum::Never => (
                    false,
                    "a seed that has the cluster's metadata, such as the first of 'recover --survivors'",
                ),
            };
            if is_enough || self.peer_transport.registry.has_found_cluster() {
                return Ok(());
            }

            let missing = missing.join("; ");
            if !missing.is_empty() || needed == BootstrapQuorum::Never {
                log_throttled(&mut last_logged, || {
                    tracing::info!("waiting for {awaited}; missing: {missing}")
                });
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Performs a handshake with each seed. The seeds' addresses may have changed since the last start. Fails if most
    /// seeds reject this node. A single rejection is tolerated, because that seed may be misconfigured rather than this
    /// node. One is enough, though, if a peer has reported that this node lost writes.
    pub(crate) async fn contact_seeds(&self) -> Result<(), ReplicationError> {
        let registry = &self.peer_transport.registry;
        let Hello { address, initial_voters, .. } = registry.own();
        // Include the known peers, in case all seeds have left the cluster.
        let seeds: BTreeSet<Arc<str>> =
            other_seeds(&initial_voters, &address).chain(registry.others()).collect();
        let (sender, mut first_responses) = mpsc::unbounded_channel();
        for seed in seeds {
            tasks::spawn(poll_seed(Arc::clone(self.peer_transport), seed, sender.clone()));
        }
        drop(sender);

        let mut rejections = 0;
        let mut acceptances = 0;
        let deadline = Instant::now() + SEED_HANDSHAKE_TIMEOUT;
        while let Ok(Some(response)) = tokio::time::timeout_at(deadline, first_responses.recv()).await {
            match response {
                Ok(_) => acceptances += 1,
                Err(Failure::Rejected(reason)) => {
                    rejections += 1;
                    let is_rejected_by_most =
                        2 * rejections > initial_voters.len() || rejections > acceptances + 1;
                    if registry.reported_loss().is_some() || is_rejected_by_most {
                        return Err(ReplicationError::Rejected(reason));
                    }
                    tracing::warn!("a seed rejected this node: {reason}");
                }
                Err(_) => {}
            }
        }

        // Two nodes that were force-recovered separately cannot share a cluster. The node that is already running
        // continues, and the node that is starting fails here.
        match registry.split_brain_advice() {
            Some(reason) if acceptances == 0 => Err(ReplicationError::Rejected(reason)),
            _ => Ok(()),
        }
    }

    /// Registers a new node with the cluster and returns its assigned metadata replica ID.
    pub(crate) async fn register_new_node(&self, own: BrokerInfo) -> Result<ReplicaId, ReplicationError> {
        let registration = MetadataRecord::Broker(own).encode().freeze();
        let mut last_logged = None;
        loop {
            let mut reasons = Vec::new();
            for address in self.peer_transport.registry.others() {
                let request = self.peer_transport.send_request(
                    &address,
                    NodeRequest::Register,
                    registration.clone(),
                    TIMEOUT,
                );
                match request.await {
                    Ok(mut response) => {
                        let _next_offset = response.try_get_i64();
                        let replica = response.try_get_u64().map(ReplicaId);
                        return replica.map_err(|error| ReplicationError::Storage(error.to_string()));
                    }
                    Err(Failure::Rejected(reason)) => return Err(ReplicationError::Rejected(reason)),
                    Err(failure) => reasons.push(format!("{address}: {failure}")),
                }
            }

            let reasons = reasons.join("; ");
            log_throttled(&mut last_logged, || {
                tracing::info!("waiting for the cluster to accept this node: {reasons}")
            });
            tokio::time::sleep(RETRY).await;
        }
    }
}

fn other_seeds(seeds: &[String], own_address: &str) -> impl Iterator<Item = Arc<str>> {
    seeds.iter().filter(move |seed| *seed != own_address).map(|seed| Arc::from(seed.as_str()))
}

/// Requests heartbeats from a seed until it responds. Sends the result of the first request to `first_result`.
async fn poll_seed(
    peer_transport: Arc<PeerTransport>,
    seed: Arc<str>,
    first_result: mpsc::UnboundedSender<Result<Bytes, Failure>>,
) {
    let mut first_result = Some(first_result);
    while !peer_transport.is_stopped() {
        let response =
            peer_transport.send_request(&seed, NodeRequest::NodeHeartbeat, Bytes::new(), TIMEOUT).await;
        // If the peer and this node were force-recovered separately, the cluster has a split brain. Keep polling in
        // that case, so that the split is reported for as long as the peer responds.
        let is_done = match &response {
            Ok(_) => true,
            Err(Failure::Rejected(_)) => peer_transport.registry.split_brain_advice().is_none(),
            Err(_) => false,
        };

        if let Some(sender) = first_result.take() {
            // The receiver is gone if the response came late.
            let _ = sender.send(response);
        }
        if is_done {
            return;
        }
        tokio::time::sleep(2 * HEARTBEAT_INTERVAL).await;
    }
}

/// Calls the logging closure at most once per `WAIT_LOG_INTERVAL`.
pub(super) fn log_throttled(last_logged: &mut Option<Instant>, log: impl FnOnce()) {
    if last_logged.is_none_or(|last_logged| last_logged.elapsed() >= WAIT_LOG_INTERVAL) {
        *last_logged = Some(Instant::now());
        log();
    }
}
