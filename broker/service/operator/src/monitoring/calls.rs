//! Collects samples, reports and versions from the other nodes.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use alluvium_config::version;
use alluvium_security::Principal;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    lock,
    rpc::{self, Call, CallId, routing::RouteTarget},
    tasks::blocking::run_cancellable,
};
use futures_util::future::join_all;
use replication::{NodeId, ReplicationError};
use serde::{Deserialize, Serialize};

use super::{
    Monitor,
    history::{History, STEP_MS, Sample, SampleId},
    report::{self, Bounds, Report},
};

const TIMEOUT: Duration = Duration::from_secs(1);

pub(super) fn register(broker: &mut Broker) {
    rpc::register::<PullSamples>(broker);
    rpc::register::<PullHistory>(broker);
    rpc::register::<PullReport>(broker);
    rpc::register::<PullBounds>(broker);
    rpc::register::<PullVersion>(broker);
    rpc::register::<super::rates::MeasureRates>(broker);
}

pub(super) struct Responses<T> {
    pub(super) by_node: BTreeMap<NodeId, T>,
    /// The nodes that are down, have failed the call, or run an older version.
    pub(super) silent_nodes: Vec<NodeId>,
}

/// Sends a call to every node, including this one.
pub(super) async fn ask_all<C: Call>(broker: &Arc<Broker>, call: C) -> Responses<C::Response> {
    let mut nodes = broker.live_peers();
    nodes.push(broker.node_id);
    let responses =
        join_all(nodes.iter().map(|node| call.clone().send(broker, RouteTarget::Node(*node)))).await;

    let by_node: BTreeMap<_, _> = nodes
        .into_iter()
        .zip(responses)
        .filter_map(|(node, response)| Some((node, response.ok()?)))
        .collect();
    let silent_nodes =
        broker.node().metadata().brokers.keys().copied().filter(|node| !by_node.contains_key(node)).collect();
    Responses { by_node, silent_nodes }
}

#[derive(Serialize, Deserialize)]
struct Samples {
    samples: Vec<Sample>,
    http_url: Option<String>,
    /// When the node's history begins.
    since_ms: Option<i64>,
}

#[derive(Clone, Serialize, Deserialize)]
struct PullSamples {
    after: SampleId,
}

impl Call for PullSamples {
    type Response = Samples;
    const ID: CallId = CallId::Bare(0);
    const TIMEOUT: Option<Duration> = Some(TIMEOUT);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Samples, ServiceError> {
        let monitor = broker.state::<Monitor>();
        let samples =
            lock(&monitor.outbox).iter().filter(|sample| sample.id.follows(self.after)).cloned().collect();
        let since_ms = lock(&monitor.history).since_ms;
        Ok(Samples { samples, http_url: monitor.http_url.get().cloned(), since_ms })
    }
}

#[derive(Clone, Serialize, Deserialize)]
struct PullHistory;

impl Call for PullHistory {
    type Response = History;
    const ID: CallId = CallId::Bare(1);
    const TIMEOUT: Option<Duration> = Some(TIMEOUT);
    const HAS_LARGE_RESPONSE: bool = true;

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<History, ServiceError> {
        let broker = Arc::clone(broker);
        let copy = run_cancellable(move || lock(&broker.state::<Monitor>().history).clone());
        Ok(copy.await.ok_or(ReplicationError::Stopping)?)
    }
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct PullReport;

impl Call for PullReport {
    type Response = Report;
    const ID: CallId = CallId::Bare(2);
    const TIMEOUT: Option<Duration> = Some(TIMEOUT);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Report, ServiceError> {
        Ok(report::local(broker).await.ok_or(ReplicationError::Stopping)?)
    }
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct PullBounds;

impl Call for PullBounds {
    type Response = Option<Bounds>;
    const ID: CallId = CallId::Plain(106);
    const TIMEOUT: Option<Duration> = Some(TIMEOUT);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Self::Response, ServiceError> {
        Ok(report::bounds(broker))
    }
}

#[derive(Clone, Serialize, Deserialize)]
struct PullVersion;

impl Call for PullVersion {
    type Response = String;
    const ID: CallId = CallId::Plain(60);
    const TIMEOUT: Option<Duration> = Some(TIMEOUT);

    async fn handle(self, _: &Arc<Broker>, _: &Principal) -> Result<String, ServiceError> {
        Ok(version::with_commit())
    }
}

/// The version of each node that responds, by node ID.
pub async fn versions(broker: &Arc<Broker>) -> BTreeMap<NodeId, String> {
    let pulls = broker.live_peers().into_iter().map(|peer| async move {
        let version = PullVersion.send(broker, RouteTarget::Node(peer)).await.ok()?;
        Some((peer, version))
    });
    let mut versions = BTreeMap::new();
    versions.extend(join_all(pulls).await.into_iter().flatten());
    versions.insert(broker.node_id, version::with_commit());
    versions
}

/// Adds the peers' new samples to the history. If `is_starting`, which means that the outbox still holds all of this
/// node's samples, a longer history of a peer replaces this node's.
pub(crate) async fn pull(broker: &Arc<Broker>, is_starting: bool) {
    let history = &broker.state::<Monitor>().history;
    let pulls = broker.live_peers().into_iter().map(|peer| async move {
        let after = lock(history).sources.get(&peer).map(|source| source.last).unwrap_or_default();
        let Samples { samples, http_url, since_ms } =
            PullSamples { after }.send(broker, RouteTarget::Node(peer)).await.ok()?;

        let mut history = lock(history);
        for sample in &samples {
            history.add(peer, sample);
        }
        history.sources.entry(peer).or_default().http_url = http_url;
        Some((since_ms?, peer))
    });
    let longest = join_all(pulls).await.into_iter().flatten().min();

    let own_since_ms = lock(history).since_ms.unwrap_or_else(|| broker.clock.now_ms());
    if is_starting
        && let Some((since_ms, peer)) = longest
        && since_ms < own_since_ms - STEP_MS
        && let Ok(mut copy) = PullHistory.send(broker, RouteTarget::Node(peer)).await
    {
        let mut history = lock(history);
        for sample in lock(&broker.state::<Monitor>().outbox).iter() {
            copy.add(broker.node_id, sample);
        }
        copy.sources.entry(peer).or_default().http_url =
            history.sources.remove(&peer).and_then(|source| source.http_url);
        *history = copy;
    }

    let image = broker.node().metadata();
    let mut history = lock(history);
    history.sources.retain(|node, _| image.brokers.contains_key(node));
    history.events.down_since.retain(|node, _| image.brokers.contains_key(node));
}
