//! Asks other nodes, the *probers*, to connect to this node's advertised addresses, until each has worked once.
//!
//! An address also counts as working once a client has arrived through it. A file remembers those across restarts.

use std::{collections::BTreeMap, fs, sync::Arc, time::Duration};

use alluvium_clock::entropy;
use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals, Endpoint},
    context::Context,
    lock,
    rpc::{Call, routing::RouteTarget},
    tasks::blocking::run_cancellable,
};
use futures_util::future::join_all;
use log_store::{
    data_directory::REACHED_ADDRESSES,
    disk::{RealDisk, write_file_atomically},
};
use replication::{NodeFault, NodeId};
use tokio::time::Instant;

use super::{
    Fitness, Round,
    probe::{Failure, OwnListener, ProbeListeners, is_private},
};

const PROBERS: usize = 2;
/// A single failure may be a lost packet.
const FAILURES_TO_REPORT: u32 = 2;
const FIRST_RETRY: Duration = Duration::from_millis(250);
const MAX_RETRY: Duration = Duration::from_secs(30);

/// Call this for a request that clients send only to a broker's advertised address. It outweighs what other nodes find.
pub fn note_arrival(broker: &Broker, context: &Context) {
    // A client on this machine says nothing about an address that only this machine reaches.
    let host = broker.endpoints.get(context.listener).map_or("", |endpoint| &endpoint.host);
    let is_local =
        context.peer.ip().is_loopback() && is_private(&broker.node().metadata(), broker.node_id, host);
    if !context.is_forwarded() && !is_local {
        lock(&broker.state::<Fitness>().arrivals).insert(context.listener);
    }
}

#[derive(Default)]
pub(super) struct Addresses {
    /// The listeners that have not worked yet, by position. `None` before the first result.
    failing: Option<BTreeMap<usize, Failing>>,
    attempts: u32,
    due: Option<Instant>,
    is_alone: bool,
}

struct Failing {
    failure: Failure,
    text: String,
    /// Its line in the file of reached addresses. The line has the kind of failure, so a client's arrival excuses only
    /// that kind.
    line: String,
}

impl Addresses {
    pub(super) async fn check(&mut self, broker: &Arc<Broker>) {
        self.is_alone = broker.node().metadata().brokers.len() < 2;
        let has_passed = self.failing.as_ref().is_some_and(BTreeMap::is_empty);
        if self.is_alone || has_passed {
            return;
        }

        if self.due.is_none_or(|due| Instant::now() >= due)
            && let Some(mut failing) = probe(broker).await
        {
            // A listener that has worked once stays excused.
            failing.retain(|position, _| {
                self.failing.as_ref().is_none_or(|before| before.contains_key(position))
            });
            self.failing = Some(failing);
            self.due = Some(Instant::now() + MAX_RETRY.min(FIRST_RETRY * (1 << self.attempts.min(10))));
            self.attempts += 1;
        }

        self.excuse_reached(broker).await;
    }

    /// Drops the failures at addresses that a client has reached, now or before a restart.
    async fn excuse_reached(&mut self, broker: &Broker) {
        let Some(failing) = self.failing.as_mut().filter(|failing| !failing.is_empty()) else { return };

        let arrivals = lock(&broker.state::<Fitness>().arrivals).clone();
        let reached = arrivals.iter().filter_map(|position| failing.get(position));
        let added: String = reached.map(|failing| format!("{}\n", failing.line)).collect();

        let path = broker.config().data_dir.join(REACHED_ADDRESSES);
        let updated = run_cancellable(move || {
            let lines = fs::read_to_string(&path).unwrap_or_default() + &added;
            if !added.is_empty()
                && let Err(error) = write_file_atomically(&RealDisk, &path, lines.as_bytes())
            {
                tracing::warn!(%error, "failed to write {}", path.display());
            }
            lines
        });

        let lines = updated.await.unwrap_or_default();
        failing.retain(|_, failing| !lines.lines().any(|line| line == failing.line));
    }

    pub(super) fn add_to(&self, round: &mut Round) {
        let Some(failing) = &self.failing else {
            round.is_pending |= !self.is_alone;
            return;
        };

        for Failing { failure, text, .. } in failing.values() {
            if self.attempts < FAILURES_TO_REPORT {
                round.is_pending = true;
            } else if failure.is_certain {
                round.faults.push((NodeFault::Address, text.clone()));
            } else {
                round.doubts.push(text.clone());
            }
        }
    }
}

/// The listeners that no prober has reached. `None` if no prober has responded.
async fn probe(broker: &Arc<Broker>) -> Option<BTreeMap<usize, Failing>> {
    let config = Arc::clone(&broker.config());
    let listeners = broker.endpoints.iter().zip(&config.listeners).map(|(endpoint, listener)| OwnListener {
        name: endpoint.listener.clone(),
        host: endpoint.host.clone(),
        port: endpoint.port,
        uses_tls: listener.security.tls.is_some(),
    });
    let call = ProbeListeners {
        node: broker.node_id,
        is_new: broker.node().is_unproven(),
        listeners: listeners.collect(),
    };

    // Random nodes, but those that have passed their own checks first.
    let mut probers = broker.live_peers();
    let first = entropy() as usize % probers.len().max(1);
    probers.rotate_left(first);
    probers.sort_by_key(|node| !broker.node().is_fit(*node));
    let calls = probers.iter().take(PROBERS).map(|node| call.clone().send(broker, RouteTarget::Node(*node)));

    let mut reports = Vec::new();
    let mut has_older_prober = false;
    for response in join_all(calls).await {
        match response {
            Ok(report) => reports.push(report),
            Err(error) => has_older_prober |= error.error == ErrorCode::UnsupportedVersion,
        }
    }
    if reports.is_empty() {
        // A node of 0.3.0 cannot probe, and would not heed the result.
        return if has_older_prober { Some(BTreeMap::new()) } else { None };
    }

    let mut failing = BTreeMap::new();
    for (position, endpoint) in broker.endpoints.iter().enumerate() {
        // `None` if any prober has reached the listener.
        let failures: Option<Vec<&Failure>> =
            reports.iter().map(|report| report.get(position)?.as_ref()).collect();
        if let Some(mildest) = failures.into_iter().flatten().min_by_key(|failure| failure.is_certain) {
            failing.insert(position, describe(broker.node_id, endpoint, mildest));
        }
    }
    Some(failing)
}

fn describe(node: NodeId, Endpoint { listener, host, port }: &Endpoint, failure: &Failure) -> Failing {
    let text = format!(
        "other brokers cannot use its listener {listener} at {host}:{port}: {} (if clients can, confirm that on such a \
         client with 'alluvium cluster config get --node {node}')",
        failure.reason
    );
    Failing { failure: failure.clone(), text, line: format!("{listener} {host}:{port} {:?}", failure.reach) }
}
