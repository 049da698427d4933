//! Connects to another node's advertised addresses as a client would.
//!
//! Brokers often cannot reach an external address that clients can, or do not know its CA. So a failure counts only if the
//! same listener of the other nodes does better from here.

use std::{io, net::IpAddr, sync::Arc, time::Duration};

use alluvium_config::Listener;
use alluvium_protocol::{
    Str, decode_response, encode_request,
    messages::api_versions::{ApiVersionsRequest, OWN_SOFTWARE},
};
use alluvium_security::{
    Principal,
    tls::{Flaw, inspect_server},
};
use alluvium_service_core::{
    broker::{Broker, BrokerInternals, Endpoint},
    error::ServiceError,
    rpc::{Call, CallId},
};
use futures_util::future::join_all;
use replication::{
    NodeId,
    metadata::{BrokerInfo, MetadataImage},
};
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How many other nodes a failure is compared with.
const COMPARED_NODES: usize = 3;
/// The first version of ApiVersions that names the expected broker.
const IDENTITY_VERSION: i16 = 5;
const MAX_RESPONSE_BYTES: u32 = 64 << 10;

/// How far a client gets, from the worst to the best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Reach {
    Nowhere,
    InvalidCertificate,
    UnknownIssuer,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Failure {
    pub(super) reach: Reach,
    pub(super) reason: String,
    /// Whether most other nodes do better. Otherwise it is only a doubt.
    pub(super) is_certain: bool,
}

impl Failure {
    fn new(reach: Reach, reason: impl ToString) -> Self {
        Self { reach, reason: reason.to_string(), is_certain: false }
    }
}

/// A listener of the node that asks to be probed.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct OwnListener {
    pub(super) name: String,
    pub(super) host: String,
    pub(super) port: u16,
    pub(super) uses_tls: bool,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct ProbeListeners {
    pub(super) node: NodeId,
    /// Whether that node has just joined, and has yet to pass its checks.
    pub(super) is_new: bool,
    pub(super) listeners: Vec<OwnListener>,
}

impl Call for ProbeListeners {
    /// For each listener, its failure if it has one.
    type Response = Vec<Option<Failure>>;
    const ID: CallId = CallId::Plain(206);
    const TIMEOUT: Option<Duration> = Some(Duration::from_secs(6));

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Self::Response, ServiceError> {
        Ok(join_all(self.listeners.iter().map(|listener| self.judge(broker, listener))).await)
    }
}

impl ProbeListeners {
    async fn judge(&self, broker: &Broker, probed: &OwnListener) -> Option<Failure> {
        let config = Arc::clone(&broker.config());
        let listener = config.listeners.iter().find(|listener| listener.name == probed.name)?;
        if listener.security.tls.is_some() != probed.uses_tls {
            // Only a new node fails for this, because the others may be changing their protocol one by one.
            if !self.is_new {
                return None;
            }
            let failure = Failure::new(Reach::Nowhere, "it differs from the other brokers in the use of TLS");
            return Some(Failure { is_certain: true, ..failure });
        }

        let image = broker.node().metadata();
        let prober = Prober { image: &image, listener };
        let target = Endpoint { listener: probed.name.clone(), host: probed.host.clone(), port: probed.port };
        let failure = prober.connect(self.node, &target).await.err()?;

        let mut others = broker.live_peers();
        others.retain(|node| *node != self.node && broker.node().is_fit(*node));
        others.truncate(COMPARED_NODES);
        if others.is_empty() && !is_loopback(&listener.advertised_host) {
            others.push(broker.node_id);
        }

        let compared = others
            .into_iter()
            .filter_map(|node| Some((node, endpoint_of(image.brokers.get(&node)?, listener)?)));
        let prober = &prober;
        let results =
            join_all(compared.map(|(node, target)| async move { prober.connect(node, &target).await })).await;

        let is_better = |result: &&Result<(), Failure>| {
            result.as_ref().err().is_none_or(|other| other.reach > failure.reach)
        };
        let is_certain = 2 * results.iter().filter(is_better).count() > results.len();

        // Nobody needs to be told that this node lacks the CA of all the others, or cannot reach their loopback addresses.
        let is_expected =
            failure.reach == Reach::UnknownIssuer || is_private(&image, self.node, &target.host);
        if is_expected && !is_certain {
            return None;
        }
        Some(Failure { is_certain, ..failure })
    }
}

fn endpoint_of(broker: &BrokerInfo, listener: &Listener) -> Option<Endpoint> {
    let (name, host, port) = broker.endpoints.iter().find(|(name, ..)| *name == listener.name)?;
    Some(Endpoint { listener: name.clone(), host: host.clone(), port: *port })
}

fn is_loopback(host: &str) -> bool {
    host == "localhost"
        || host.trim_matches(['[', ']']).parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

/// Whether `node` advertises a loopback host, although it is on another machine than the other nodes.
pub(super) fn is_private(image: &MetadataImage, node: NodeId, host: &str) -> bool {
    let peer_address = image.peer(node).and_then(|peer| peer.address.rsplit_once(':'));
    is_loopback(host) && peer_address.is_some_and(|(peer_host, _)| !is_loopback(peer_host))
}

struct Prober<'a> {
    image: &'a MetadataImage,
    /// This node's listener of the same name.
    listener: &'a Listener,
}

impl Prober<'_> {
    async fn connect(&self, node: NodeId, target: &Endpoint) -> Result<(), Failure> {
        if is_private(self.image, node, &target.host) {
            return Err(Failure::new(Reach::Nowhere, "only its own machine reaches a loopback address"));
        }

        let host = target.host.trim_matches(['[', ']']);
        let exchange = async {
            let stream = TcpStream::connect((host, target.port)).await?;
            match &self.listener.security.tls {
                Some(settings) => inspect_server(stream, host, settings).await,
                None => self.ask_for_identity(stream, node).await.map(|()| None),
            }
        };

        match timeout(CONNECT_TIMEOUT, exchange).await {
            Ok(Ok(None)) => Ok(()),
            Ok(Ok(Some(flaw @ Flaw::Issuer))) => Err(Failure::new(Reach::UnknownIssuer, flaw)),
            Ok(Ok(Some(flaw))) => Err(Failure::new(Reach::InvalidCertificate, flaw)),
            Ok(Err(error)) => Err(Failure::new(Reach::Nowhere, error)),
            Err(_) => Err(Failure::new(Reach::Nowhere, "nothing answers there")),
        }
    }

    async fn ask_for_identity(&self, mut stream: TcpStream, node: NodeId) -> io::Result<()> {
        let request = ApiVersionsRequest {
            client_software_name: Str::from_static(OWN_SOFTWARE),
            client_software_version: Str::from_static(env!("CARGO_PKG_VERSION")),
            cluster_id: Some(self.image.cluster_id.as_str().into()),
            node_id: node.0,
        };
        stream.write_all(&encode_request(&request, IDENTITY_VERSION, 0, &Str::from_static("broker"))).await?;

        let other_program = || io::Error::other("another broker or program answers there");
        let length = stream.read_u32().await?;
        if length > MAX_RESPONSE_BYTES {
            return Err(other_program());
        }
        let mut frame = vec![0; length as usize];
        stream.read_exact(&mut frame).await?;

        let decoded = decode_response::<ApiVersionsRequest>(frame.into(), IDENTITY_VERSION);
        if decoded.is_ok_and(|(_, response)| response.error_code == 0) {
            Ok(())
        } else {
            Err(other_program())
        }
    }
}
