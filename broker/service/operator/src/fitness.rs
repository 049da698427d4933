//! Checks that this node can serve, and could return after a restart.
//!
//! A failed check gives a *fault*, which fails the health check. If the problem may not be this node's, it gives only a
//! *doubt*, which is a warning. A new node is *unproven*, and gets no replicas, until it has passed its checks.
//!
//! | check | when | if it fails |
//! | --- | --- | --- |
//! | `addresses`: other nodes reach its listeners | after each start, until they do | it gets no replicas or leaders, or only a doubt |
//! | `bucket`: it can read and write the bucket | as a new node, and after failed uploads | it gets no replicas or leaders, unless all nodes fail |
//! | it runs with the cluster's settings and authentication | always | it gets no replicas or leaders |
//! | its certificate files are in use | always | health fails, and so does the check before a stop |
//! | `connections`: new connections to other nodes work | every ten seconds | health fails, and so does the check before a stop |
//!
//! Heartbeats carry the faults. The texts that explain them are pulled on request.

mod addresses;
mod bucket;
mod connections;
mod probe;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, OnceLock, Weak},
    time::Duration,
};

use alluvium_security::{Principal, tls::Tls};
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    cluster_settings,
    error::ServiceError,
    lock,
    rpc::{self, Call, CallId, routing::RouteTarget},
    tasks,
};
use futures_util::future::join_all;
use replication::{NodeFault, NodeId, supervise};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

pub use self::addresses::note_arrival;
use self::{addresses::Addresses, bucket::BucketAccess, connections::NewConnections};

const INTERVAL: Duration = Duration::from_secs(1);
/// The interval until all checks have a result.
const FIRST_INTERVAL: Duration = Duration::from_millis(100);
/// How long a new node delays its `ready` line for the checks.
const START_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a failed handshake on the peer port is reported.
const FAILED_PEER_TIME: Duration = Duration::from_secs(30);

pub fn register(broker: &mut Broker) {
    broker.set_state(Fitness::default());
    rpc::register::<PullFindings>(broker);
    rpc::register::<probe::ProbeListeners>(broker);
    rpc::register::<bucket::CheckBucket>(broker);
}

#[derive(Default)]
struct Fitness {
    certificates: OnceLock<Vec<Arc<Tls>>>,
    findings: Mutex<Findings>,
    listener_error: Mutex<Option<String>>,
    /// The listeners, by position, at whose advertised address a client has arrived.
    arrivals: Mutex<BTreeSet<usize>>,
}

/// What a node's checks have found, in words.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Findings {
    pub faults: Vec<String>,
    /// These fail no health check.
    pub(crate) doubts: Vec<String>,
    /// Whether each check has a result.
    pub is_complete: bool,
}

/// The result of one round of checks.
#[derive(Default)]
struct Round {
    faults: Vec<(NodeFault, String)>,
    doubts: Vec<String>,
    is_pending: bool,
}

/// Starts the checks. Call it once the listeners accept clients.
pub async fn start_checks(broker: &Arc<Broker>, certificates: Vec<Arc<Tls>>) {
    broker.state::<Fitness>().certificates.get_or_init(|| certificates);
    let weak = Arc::downgrade(broker);
    tasks::spawn(supervise("fitness", move || run(Weak::clone(&weak))));

    let checked = async {
        while broker.node().is_unproven() && !own_findings(broker).is_complete {
            sleep(FIRST_INTERVAL / 5).await;
        }
    };
    let _ = timeout(START_TIMEOUT, checked).await;
}

async fn run(broker: Weak<Broker>) {
    let mut addresses = Addresses::default();
    let mut bucket = BucketAccess::default();
    let mut connections = NewConnections::default();
    while let Some(broker) = broker.upgrade().filter(|broker| !broker.stopping.is_set()) {
        tokio::join!(addresses.check(&broker), bucket.check(&broker), connections.check(&broker));

        let mut round = Round::default();
        addresses.add_to(&mut round);
        bucket.add_to(&mut round);
        connections.add_to(&mut round);
        add_local_checks(&broker, &mut round);

        let pause = if round.is_pending { FIRST_INTERVAL } else { INTERVAL };
        publish(&broker, round);
        drop(broker);
        sleep(pause).await;
    }
}

/// Takes the result of the last attempt to give the listeners the cluster's TLS and SASL settings.
pub fn report_listener_error(broker: &Broker, error: Option<String>) {
    *lock(&broker.state::<Fitness>().listener_error) = error;
}

fn add_local_checks(broker: &Broker, round: &mut Round) {
    let listener_error = lock(&broker.state::<Fitness>().listener_error).clone();
    if let Some(error) = broker.live_config().error().or(listener_error) {
        round.faults.push((NodeFault::Settings, format!("it cannot apply the cluster's settings: {error}")));
    }

    // `stated` has the settings in the nodes' own files. A listener is open if it bypasses the others' authentication.
    let stated = &broker.node().metadata().stated;
    if let Some(reason) = broker.live_config().without_dynamic(broker.node()).open_listener(stated) {
        round.faults.push((NodeFault::OpenListener, reason));
    }

    for name in cluster_settings::awaiting_restart(broker) {
        round.doubts.push(format!("the new value of {name} needs a restart"));
    }

    for tls in broker.state::<Fitness>().certificates.get().into_iter().flatten() {
        if let Some(reason) = tls.rejection() {
            let fault =
                (NodeFault::Certificate, format!("it keeps its old certificate until a restart: {reason}"));
            if !round.faults.contains(&fault) {
                round.faults.push(fault);
            }
        }
        if let Some(reason) = tls.failed_peer(FAILED_PEER_TIME) {
            round.doubts.push(format!("a node has failed the TLS handshake on its peer port: {reason}"));
        }
    }
}

fn publish(broker: &Broker, round: Round) {
    let mut faults = Vec::new();
    let mut findings = Findings { faults: Vec::new(), doubts: round.doubts, is_complete: !round.is_pending };
    for (fault, text) in round.faults {
        let effect =
            if fault.makes_unfit() { "; it gets no replicas or leaders until that works" } else { "" };
        findings.faults.push(format!("{text}{effect}"));
        if !faults.contains(&fault) {
            faults.push(fault);
        }
    }

    let has_passed = findings.is_complete && !faults.iter().any(|fault| fault.makes_unfit());
    broker.node().report_checks(faults, has_passed);

    let before = std::mem::replace(&mut *lock(&broker.state::<Fitness>().findings), findings.clone());
    for text in findings.faults.iter().chain(&findings.doubts) {
        if !before.faults.contains(text) && !before.doubts.contains(text) {
            tracing::warn!("broker {}: {text}", broker.node_id);
        }
    }
}

pub fn own_findings(broker: &Broker) -> Findings {
    lock(&broker.state::<Fitness>().findings).clone()
}

/// The findings of the nodes that respond, by node ID.
pub(crate) async fn findings(broker: &Arc<Broker>) -> BTreeMap<NodeId, Findings> {
    let pulls = broker.live_peers().into_iter().map(|node| async move {
        Some((node, PullFindings.send(broker, RouteTarget::Node(node)).await.ok()?))
    });
    let own = (broker.node_id, own_findings(broker));
    join_all(pulls).await.into_iter().flatten().chain([own]).collect()
}

#[derive(Clone, Serialize, Deserialize)]
struct PullFindings;

impl Call for PullFindings {
    type Response = Findings;
    const ID: CallId = CallId::Plain(205);
    const TIMEOUT: Option<Duration> = Some(Duration::from_secs(1));

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Findings, ServiceError> {
        Ok(own_findings(broker))
    }
}
