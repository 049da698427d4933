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

/// The exchanges and bindings whose ends the caller may describe, by virtual host and name. A built-in exchange is listed
/// only while it has bindings or traffic.
pub async fn list_exchanges(Caller { broker, context }: &Caller) -> Vec<ListedExchange> {
    let (rates, binding_rates) = tokio::join!(rates(broker, ExchangeRates), rates(broker, BindingRates));
    let image = broker.node().metadata();
    let (topology, access) = (broker.state::<Amqp>().topology_of(&image), AccessCheck::new(broker, context));
    let used = topology
        .outbound
        .keys()
        .chain(rates.keys())
        .filter(|name| BUILT_IN.iter().any(|it| it.0 == name.name));
    let names: BTreeSet<_> = topology.exchanges.keys().chain(used).collect();
    let listed = names
        .into_iter()
        .filter(|name| may_describe(&access, &Destination::Exchange((*name).clone())))
        .filter_map(|name| {
            let bindings = topology.outbound.get(name).into_iter().flat_map(|it| it.values().flatten());
            let bindings = bindings.filter(|it| may_describe(&access, &it.destination)).map(|binding| {
                let queue = if let Destination::Queue(name) = &binding.destination {
                    topology.queues.get(name)
                } else {
                    None
                };
                ListedBinding {
                    binding: Arc::clone(binding),
                    rate: binding_rates.get(&**binding).copied().unwrap_or(0.0),
                    topic: queue.map(|it| it.storage.topic.clone()),
                }
            });
            let rate = rates.get(name).copied().unwrap_or(0.0);
            Some(ListedExchange {
                name: name.clone(),
                exchange: topology.exchange(name)?,
                rate,
                bindings: bindings.collect(),
            })
        });
    listed.collect()
}
