//! Requests every peer's heartbeat, and the changes to the list of partitions that the peer leads.

use std::{
    collections::HashMap,
    sync::{Arc, Weak, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use futures_util::FutureExt;
use tokio::time::Instant;

use super::{DISK_IS_FULL, HEARTBEAT_INTERVAL, Heartbeat, LIVENESS_TIMEOUT, PeerStatus};
use crate::{
    membership::{ClusterView, Membership, leaders::Report, routing::Router},
    peers::{Failure, NodeRequest, TIMEOUT, unreachable},
    replicas::CHANGES_PER_START_MS,
    storage::background::Job,
    supervise, tasks,
};

/// How often the set of polled addresses is updated, and the state of the lost-write detector is saved.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// The `leads_version` of a peer whose list of leaders has not been fetched.
const NO_VERSION: u64 = u64::MAX;

/// Runs one heartbeat polling task per peer until this node is dropped.
pub(crate) async fn poll_heartbeats(weak: Weak<Membership>) {
    let mut pollers: HashMap<Arc<str>, tasks::AbortOnDrop> = HashMap::new();
    while let Some(membership) = weak.upgrade() {
        let Some(cluster) = &membership.cluster else { return };
        membership.save_lost_write_detector(cluster);
        let addresses = cluster.peer_transport.registry.others();
        let runtime = membership.context.options.heartbeat_runtime.clone();
        drop(membership);

        pollers.retain(|address, _| addresses.contains(address));
        for address in addresses {
            pollers.entry(Arc::clone(&address)).or_insert_with(|| {
                let weak = Weak::clone(&weak);
                let poll = move || poll_heartbeats_of(Weak::clone(&weak), Arc::clone(&address));
                tasks::AbortOnDrop(runtime.spawn(tasks::boxed(supervise("heartbeats of a node", poll))))
            });
        }
        tokio::time::sleep(REFRESH_INTERVAL).await;
    }
}

async fn poll_heartbeats_of(membership: Weak<Membership>, address: Arc<str>) {
    let mut router = Router::new(Arc::clone(&address));
    while let Some(membership) = membership.upgrade() {
        if let Some(cluster) = &membership.cluster {
            let result = membership.poll_heartbeat(cluster, &address).boxed().await;
            let has_responded = matches!(result, Ok(()) | Err(Failure::Rejected(_)));
            router.update(cluster, has_responded);
        }

        drop(membership);
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
    }
}

impl Membership {
    /// Saves on the background worker, so that a stalled disk does not block this thread.
    fn save_lost_write_detector(&self, cluster: &ClusterView) {
        let registry = Arc::clone(&cluster.peer_transport.registry);
        let data_dir = self.context.options.data_dir.clone();
        let replicas = &self.context.replicas;
        let commits = if replicas.take_has_committed() { Some(replicas.last_commits()) } else { None };

        let save = Job::Run(Box::new(move |disk| registry.lost_writes.save(disk, &data_dir, commits)));
        self.context.flusher.files().add(save);
    }

    /// Requests a node's heartbeat. Also fetches the changes to the list of partitions that the node leads, if any.
    async fn poll_heartbeat(&self, cluster: &ClusterView, address: &Arc<str>) -> Result<(), Failure> {
        let transport = &cluster.peer_transport;
        let requested_at = Instant::now();
        let request = transport.durable_position(&self.context.replicas);
        let response =
            transport.send_request(address, NodeRequest::NodeHeartbeat, request, LIVENESS_TIMEOUT).await;
        if response == Err(Failure::Down) {
            cluster.record_process_end(address);
        }
        let response = response?;

        if requested_at.elapsed() > LIVENESS_TIMEOUT {
            // The request would normally have timed out by now, so this process must have been paused. The response is
            // stale; discard it.
            return Ok(());
        }
        // A node that is starting or has withdrawn sends an empty heartbeat.
        let Some(heartbeat) = self.decode_heartbeat(response) else { return Ok(()) };

        // A returning node may have taken over partitions that this node led. So it is marked alive only once the list
        // of partitions that it leads is up to date.
        let may_mark_alive = cluster
            .peer_status()
            .get(&heartbeat.node)
            .is_some_and(|peer| peer.is_alive() || peer.leads_version == heartbeat.leads_version);
        if may_mark_alive {
            let known_version = cluster.record_heartbeat(address, &heartbeat, None);
            if known_version == heartbeat.leads_version {
                return Ok(());
            }
        }

        let known_version = cluster.peer_status().get(&heartbeat.node).map(|peer| peer.leads_version);
        let request = match known_version {
            Some(version) => Bytes::copy_from_slice(&version.to_be_bytes()),
            None => Bytes::new(),
        };
        let response = transport.send_request(address, NodeRequest::Leaders, request, TIMEOUT).await?;
        let report = Report::decode(response).map_err(unreachable)?;

        crate::lock(&cluster.reported_epochs).record(report.epochs(), &self.context.metadata());
        cluster.record_heartbeat(address, &heartbeat, Some(report));
        Ok(())
    }
}

impl ClusterView {
    /// Records that `address` refuses connections, which means that the node's process is not running.
    fn record_process_end(&self, address: &Arc<str>) {
        for peer in self.peer_status().values_mut() {
            if peer.address == *address
                && let Some(heard_at) = peer.heard_at.take()
            {
                peer.ended_at = Some(heard_at);
            }
        }
    }

    /// Marks a peer as alive, and stores what it has reported. Returns the version of its list of leaders that this node
    /// now has.
    fn record_heartbeat(&self, address: &Arc<str>, heartbeat: &Heartbeat, leaders: Option<Report>) -> u64 {
        let mut peers = self.peer_status();
        let peer = peers.entry(heartbeat.node).or_insert_with(|| PeerStatus {
            heard_at: None,
            ended_at: None,
            address: Arc::clone(address),
            nodes_and_flags: Vec::new(),
            is_clock_confirmed: false,
            ahead_ms: 0,
            leads_version: NO_VERSION,
            leads: HashMap::new(),
        });
        let was_full = peer.has_flag(DISK_IS_FULL);

        peer.heard_at = Some(heartbeat.received_at);
        peer.ahead_ms = heartbeat.ahead_ms;
        peer.is_clock_confirmed = heartbeat.is_clock_confirmed;
        // The node may have restarted at another address.
        peer.address = Arc::clone(address);
        peer.nodes_and_flags.clone_from(&heartbeat.nodes_and_flags);

        if let Some(report) = leaders {
            // A node derives its first version from its start time, so a large jump means that it has restarted.
            if report.version.abs_diff(peer.leads_version) >= CHANGES_PER_START_MS {
                self.starts.fetch_add(1, Ordering::Relaxed);
            }
            peer.leads_version = report.version;
            report.apply(&mut peer.leads, &self.reported);
        }
        let leads_version = peer.leads_version;

        if was_full != peer.has_flag(DISK_IS_FULL) {
            let is_any_full = peers.values().any(|peer| peer.has_flag(DISK_IS_FULL));
            self.has_full_peers.store(is_any_full, Ordering::Relaxed);
        }
        leads_version
    }
}
