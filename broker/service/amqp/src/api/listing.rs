//! Lists exchanges and their bindings, for operators.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use alluvium_service_core::{
    access::AccessCheck,
    broker::{Broker, BrokerInternals},
    caller::Caller,
    rpc::{Call, routing::RouteTarget},
};
use futures_util::future::join_all;

use super::{Binding, Destination, Exchange, Name, access::may_describe};
use crate::{
    Amqp,
    calls::{BindingRates, ExchangeRates},
    topology::BUILT_IN,
};

pub struct ListedExchange {
    pub name: Name,
    pub exchange: Arc<Exchange>,
    /// Messages per second that clients publish to it, on the nodes that respond.
    pub rate: f64,
    pub bindings: Vec<ListedBinding>,
}

pub struct ListedBinding {
    pub binding: Arc<Binding>,
    /// The topic, if the destination is a queue.
    pub topic: Option<String>,
    /// Published messages per second that match it.
    pub rate: f64,
}

/// The exchanges and bindings whose ends the caller may describe, by virtual host and name. A built-in exchange is listed
/// only while it has bindings or traffic.
pub async fn list_exchanges(Caller { broker, context }: &Caller) -> Vec<ListedExchange> {
    let (rates, binding_rates) = tokio::join!(rates(broker, ExchangeRates), rates(broker, BindingRates));
    let image = broker.node().metadata();
    let topology = broker.state::<Amqp>().topology_of(&image);
    let access = AccessCheck::new(broker, context);

    let is_built_in = |name: &&Name| BUILT_IN.iter().any(|(built_in, _)| *built_in == name.name);
    let used_built_in = topology.outbound.keys().chain(rates.keys()).filter(is_built_in);
    let names: BTreeSet<_> = topology.exchanges.keys().chain(used_built_in).collect();

    let list_binding = |binding: &Arc<Binding>| {
        let queue = match &binding.destination {
            Destination::Queue(name) => topology.queues.get(name),
            Destination::Exchange(_) => None,
        };
        ListedBinding {
            binding: Arc::clone(binding),
            rate: binding_rates.get(&**binding).copied().unwrap_or(0.0),
            topic: queue.map(|queue| queue.storage.topic.clone()),
        }
    };

    let mut listed = Vec::new();
    for name in names {
        if !may_describe(&access, &Destination::Exchange(name.clone())) {
            continue;
        }
        let Some(exchange) = topology.exchange(name) else { continue };

        let bindings =
            topology.bindings_from(name).filter(|binding| may_describe(&access, &binding.destination));
        listed.push(ListedExchange {
            name: name.clone(),
            exchange,
            rate: rates.get(name).copied().unwrap_or(0.0),
            bindings: bindings.map(list_binding).collect(),
        });
    }
    listed
}

/// Adds up the rates of the nodes that respond.
async fn rates<K: Ord + 'static>(
    broker: &Arc<Broker>,
    call: impl Call<Response = Vec<(K, f64)>>,
) -> BTreeMap<K, f64> {
    let image = broker.node().metadata();
    let calls = image
        .brokers
        .keys()
        .filter(|node| broker.node().is_alive(**node))
        .map(|node| call.clone().send(broker, RouteTarget::Node(*node)));
    let mut rates = BTreeMap::new();
    for (key, rate) in join_all(calls.collect::<Vec<_>>()).await.into_iter().flatten().flatten() {
        *rates.entry(key).or_insert(0.0) += rate;
    }
    rates
}
