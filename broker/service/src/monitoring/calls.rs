//! Inter-node RPCs for monitoring, which are accepted only on the peer port. The node that serves the client applies
//! the ACLs.
//!
//! A request is the API key -2 followed by a `Call`, and both it and the response are encoded with `postcard`. A node
//! sends an empty response to a call that it does not know. To change a response, add a variant at the end.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{
    Monitor,
    history::{History, STEP_MS, Sample, SampleId},
    report,
};
use crate::{broker::Broker, lock, tasks::blocking::run_cancellable};

const KEY: [u8; 2] = (-2_i16).to_be_bytes();
const TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Call {
    /// Returns `Samples`.
    Samples { after: SampleId },
    /// Returns the `History`.
    History,
    /// Returns a `Report`.
    Report,
}

#[derive(Serialize, Deserialize)]
struct Samples {
    samples: Vec<Sample>,
    http_url: Option<String>,
    /// When the node's history begins.
    since_ms: Option<i64>,
}

impl Call {
    pub(crate) fn in_frame(frame: &[u8]) -> Option<Self> {
        postcard::from_bytes(frame.strip_prefix(&KEY)?).ok()
    }

    /// Returns `None` if the peer does not respond in time, or runs an older version.
    pub(super) async fn send<T: DeserializeOwned>(self, broker: &Broker, peer: i32) -> Option<T> {
        postcard::from_bytes(&broker.node.forward_to_node(peer, encode(&(KEY, self)), TIMEOUT).await.ok()?)
            .ok()
    }

    pub(crate) async fn respond(self, broker: Arc<Broker>) -> Bytes {
        let monitor = broker.state::<Monitor>();
        match self {
            Self::Samples { after } => {
                let samples =
                    lock(&monitor.outbox).iter().filter(|it| it.id.follows(after)).cloned().collect();
                let since_ms = lock(&monitor.history).since_ms;
                encode(&Samples { samples, http_url: monitor.http_url.get().cloned(), since_ms })
            }
            Self::History => {
                let history = move || encode(&*lock(&broker.state::<Monitor>().history));
                run_cancellable(history).await.unwrap_or_default()
            }
            Self::Report => report::local(&broker).await.as_ref().map(encode).unwrap_or_default(),
        }
    }
}

fn encode(value: &impl Serialize) -> Bytes {
    postcard::to_stdvec(value).expect("these types can be encoded").into()
}

pub(crate) fn live_peers(broker: &Broker) -> Vec<i32> {
    let is_live_peer = |node: &i32| *node != broker.config.node_id && broker.node.is_alive(*node);
    broker.node.metadata().brokers.keys().copied().filter(is_live_peer).collect()
}

/// Adds the peers' new samples to the history. If `is_starting`, which means that the outbox still holds all of this
/// node's samples, a longer history of a peer replaces this node's.
pub(crate) async fn pull(broker: &Broker, is_starting: bool) {
    let history = &broker.state::<Monitor>().history;
    let pulls = live_peers(broker).into_iter().map(|peer| async move {
        let after = lock(history).sources.get(&peer).map(|it| it.last).unwrap_or_default();
        let Samples { samples, http_url, since_ms } = Call::Samples { after }.send(broker, peer).await?;
        let mut history = lock(history);
        samples.iter().for_each(|sample| history.add(peer, sample));
        history.sources.entry(peer).or_default().http_url = http_url;
        Some((since_ms?, peer))
    });
    let longest = join_all(pulls).await.into_iter().flatten().min().filter(|_| is_starting);
    let own_since_ms = lock(history).since_ms.unwrap_or_else(|| broker.clock.now_ms());
    if let Some((_, peer)) = longest.filter(|(since_ms, _)| *since_ms < own_since_ms - STEP_MS)
        && let Some(mut copy) = Call::History.send::<History>(broker, peer).await
    {
        let mut history = lock(history);
        lock(&broker.state::<Monitor>().outbox)
            .iter()
            .for_each(|sample| copy.add(broker.config.node_id, sample));
        copy.sources.entry(peer).or_default().http_url =
            history.sources.remove(&peer).and_then(|it| it.http_url);
        *history = copy;
    }
    let (image, mut history) = (broker.node.metadata(), lock(history));
    history.sources.retain(|node, _| image.brokers.contains_key(node));
    history.events.down_since.retain(|node, _| image.brokers.contains_key(node));
}
