//! Reaches the connections of each node.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use alluvium_security::Principal;
use futures_util::future::join_all;
use replication::NodeId;
use serde::{Deserialize, Serialize};

use super::api::{Client, Filter, Listing, Source};
use crate::{
    access::registry::Registry,
    broker::{Broker, BrokerInternals},
    context::{
        connection::{Details, State},
        sources::{SourceKind, short},
    },
    error::ServiceError,
    lock,
    rpc::{Call, CallId, routing::RouteTarget},
};

/// Limits one node's response, and also the whole listing.
const MAX_BYTES: usize = 2 << 20;
/// What a client and each of its sources count toward `MAX_BYTES`, besides their names.
const CLIENT_BYTES: usize = 256;
const SOURCE_BYTES: usize = 64;

pub(super) fn format_id(node: NodeId, number: u64) -> String {
    format!("{node}-{number:010x}")
}

pub(super) fn parse_id(id: &str) -> Option<(NodeId, u64)> {
    let (node, number) = id.split_once('-')?;
    Some((node.parse().ok()?, u64::from_str_radix(number, 16).ok()?))
}

pub(super) fn nodes(broker: &Broker) -> BTreeSet<NodeId> {
    broker.node.metadata().brokers.keys().copied().chain([broker.node_id]).collect()
}

/// Adds the client's size to `bytes`, and keeps the client if the sum is within `MAX_BYTES`. Returns whether it is.
fn push_if_fits(clients: &mut Vec<Client>, bytes: &mut usize, client: Client) -> bool {
    *bytes += CLIENT_BYTES + client.user.len() + client.client_id.len() + client.software.len();
    *bytes += client.consumes.iter().map(|source| SOURCE_BYTES + source.name.len()).sum::<usize>();

    let fits = *bytes <= MAX_BYTES;
    if fits {
        clients.push(client);
    }
    fits
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct ListClients {
    pub(super) filter: Filter,
    /// Whether `filter.consumes` must name a queue, and not a group, topic or MQTT filter. It has no effect without
    /// `filter.consumes`.
    pub(super) only_queues: bool,
}

impl Call for ListClients {
    /// The clients, and whether those are all.
    type Response = (Vec<Client>, bool);
    const ID: CallId = CallId::Plain(40);
    const TIMEOUT: Option<Duration> = Some(Duration::from_secs(1));
    const HAS_LARGE_RESPONSE: bool = true;

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Self::Response, ServiceError> {
        let mut clients = Vec::new();
        let mut bytes = 0;
        let visit = |state: &State| match self.client_if_matching(broker.node_id, state) {
            Some(client) => push_if_fits(&mut clients, &mut bytes, client),
            None => true,
        };
        let is_complete = broker.state::<Registry>().visit_while(visit).await;
        Ok((clients, is_complete))
    }
}

impl ListClients {
    pub(super) async fn send_to_all(self, broker: &Arc<Broker>) -> Listing {
        let (asked, silent_nodes): (Vec<NodeId>, Vec<NodeId>) = nodes(broker)
            .into_iter()
            .partition(|node| *node == broker.node_id || broker.node.is_alive(*node));
        let calls: Vec<_> =
            asked.iter().map(|node| self.clone().send(broker, RouteTarget::Node(*node))).collect();
        let responses = join_all(calls).await;

        let mut listing = Listing { clients: Vec::new(), silent_nodes, is_truncated: false };
        let mut bytes = 0;
        for (node, response) in asked.into_iter().zip(responses) {
            match response {
                Ok((clients, is_complete)) => {
                    let fits = clients
                        .into_iter()
                        .all(|client| push_if_fits(&mut listing.clients, &mut bytes, client));
                    listing.is_truncated |= !fits || !is_complete;
                }
                Err(_) => listing.silent_nodes.push(node),
            }
        }
        listing.silent_nodes.sort_unstable();
        listing
    }

    fn matches(&self, details: &Details) -> bool {
        let Filter { protocol, user, consumes } = &self.filter;
        let is_wanted_kind = |kind: SourceKind| !self.only_queues || matches!(kind, SourceKind::Queue);
        let consumes_source = |wanted: &str| {
            details.sources.iter().any(|(kind, name)| is_wanted_kind(kind) && name == short(wanted))
        };

        protocol.as_deref().is_none_or(|protocol| protocol == details.protocol)
            && user.as_deref().is_none_or(|user| short(user) == details.user)
            && consumes.as_deref().is_none_or(consumes_source)
    }

    fn client_if_matching(&self, node: NodeId, state: &State) -> Option<Client> {
        let details = lock(&state.details);
        if !details.is_described() || state.is_closed() || !self.matches(&details) {
            return None;
        }

        let rates = state.rates();
        let sources = details.sources.iter();
        let consumes =
            sources.map(|(kind, name)| Source { kind: kind.name().into(), name: name.into() }).collect();
        Some(Client {
            id: format_id(node, state.number),
            node,
            protocol: details.protocol.to_owned(),
            user: details.user.clone(),
            address: state.peer.to_string(),
            client_id: details.client_id.clone(),
            software: details.software.clone(),
            connected_ms: state.connected_ms,
            bytes_in_rate: rates.received,
            bytes_out_rate: rates.sent,
            consumes,
        })
    }
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct CloseClient {
    pub(super) number: u64,
}

impl Call for CloseClient {
    /// Whether the connection was open.
    type Response = bool;
    const ID: CallId = CallId::Plain(41);
    const TIMEOUT: Option<Duration> = Some(Duration::from_secs(3));

    async fn handle(self, broker: &Arc<Broker>, user: &Principal) -> Result<bool, ServiceError> {
        let Some(state) = broker.state::<Registry>().find(self.number) else { return Ok(false) };
        let was_listed = state.close();
        if !was_listed {
            return Ok(false);
        }

        let principal = user.as_str();
        let subject = format_id(broker.node_id, self.number);
        let client_user = lock(&state.details).user.clone();
        tracing::info!(target: "audit", principal, subject, client_user, client_address = %state.peer, "closed a connection");
        Ok(true)
    }
}
