//! The *authors* of a route: the users on whose behalf a binding, an alternate exchange or a dead-letter exchange
//! forwards messages. A route is *suspended* while none of its authors has the permissions that it needs.
//!
//! Clients repeat their declarations when they connect. Each user who does so with the route's permissions becomes one of its
//! authors, so that an application can move to a new user without a gap.
//!
//! An author who lacked a *waivable* permission from the start is *exempt* from it, unless a deny ACL matches.

use std::sync::{
    Arc,
    atomic::{AtomicI64, Ordering::Relaxed},
};

use alluvium_security::log_limit::LineLimit;
use alluvium_service_core::{
    access::author::{Author, Need, deciding_groups, suspension},
    broker::{Broker, BrokerInternals},
    configs::dead_letter_route::DeadLetterRoute,
};
use alluvium_service_queues::queues::routes::{Route, RouteKind};
use replication::metadata::access::acl::Operation::{Read, Write};

use super::{
    api::access::{dead_letter_resource, exchange_resource, resource_of},
    arguments::QueueOptions,
    calls::AddAuthor,
    changes::Plan,
    error::AmqpError,
    known_topology, sessions, subscribers,
    topology::{Binding, Destination, Key, Name, Queue, Topology},
};

/// A further author replaces the earliest.
const MAX_AUTHORS: usize = 4;
/// The low bits of `Authors::verdict`, which hold a `HopState`.
const STATE_BITS: u32 = 2;
const STATE_MASK: i64 = (1 << STATE_BITS) - 1;

/// A way out of an exchange.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Hop {
    Binding(Arc<Binding>),
    /// To the alternate exchange of this one.
    Alternate(Name),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum HopState {
    Open,
    /// Suspended, and nobody else depends on it. Messages are routed as if it were deleted.
    Unsubscribed,
    /// Suspended. A message that matches it stays with its publisher, or in the queue in which it has died.
    Blocked,
}

#[derive(Debug)]
pub(crate) struct Authors {
    pub(super) all: Vec<Author>,
    /// Caches the last check, so that most messages need none: its metadata offset, shifted left by `STATE_BITS`, and
    /// its `HopState`.
    verdict: AtomicI64,
}

impl Authors {
    pub(super) fn shared(all: Vec<Author>) -> Arc<Self> {
        Arc::new(Self { all, verdict: AtomicI64::new(0) })
    }
}

impl PartialEq for Authors {
    fn eq(&self, other: &Self) -> bool {
        self.all == other.all
    }
}

impl Eq for Authors {}

impl Hop {
    /// The source and the destination in the ACLs.
    fn ends(&self, topology: &Topology) -> [String; 2] {
        match self {
            Self::Binding(binding) => [exchange_resource(&binding.source), resource_of(&binding.destination)],
            Self::Alternate(name) => {
                let alternate = topology.exchanges.get(name).and_then(|exchange| exchange.alternate());
                [name, &name.sibling(alternate.unwrap_or_default())].map(exchange_resource)
            }
        }
    }

    fn needs(&self, topology: &Topology) -> Vec<Need> {
        let [source, destination] = self.ends(topology);
        match self {
            Self::Binding(_) => vec![Need::topic(Read, source), Need::topic(Write, destination).waivable()],
            Self::Alternate(_) => vec![Need::topic(Write, destination), Need::topic(Read, source).waivable()],
        }
    }

    pub(super) fn key(&self) -> Key {
        match self {
            Self::Binding(binding) => Key::Binding(Binding::clone(binding)),
            Self::Alternate(name) => Key::Exchange(name.clone()),
        }
    }

    /// Whether the hop forwards messages. The answer is cached until the metadata changes.
    pub(super) fn state(&self, broker: &Broker, topology: &Topology, metadata_offset: i64) -> HopState {
        let Some(authors) = topology.authors.get(self) else {
            return HopState::Open;
        };
        let Authors { all, verdict } = &**authors;

        let known = verdict.load(Relaxed);
        if known >> STATE_BITS == metadata_offset {
            return [HopState::Open, HopState::Unsubscribed, HopState::Blocked]
                [(known & STATE_MASK) as usize];
        }

        let state = match suspension(broker, all, &self.needs(topology)) {
            None => HopState::Open,
            Some(_) if subscribers::serves_only(broker, topology, self, all) => HopState::Unsubscribed,
            Some(_) => HopState::Blocked,
        };
        verdict.store((metadata_offset << STATE_BITS) | state as i64, Relaxed);
        state
    }

    /// The hop as operators see it. `None` without an author.
    pub(super) fn describe(self, broker: &Broker, topology: &Topology) -> Option<Route> {
        let authors = &topology.authors.get(&self)?.all;
        let binding = if let Self::Binding(binding) = &self { Some(binding) } else { None };
        let queue = match binding.map(|binding| &binding.destination) {
            Some(Destination::Queue(name)) => topology.queues.get(name),
            _ => None,
        };
        let [source, destination] = self.ends(topology);
        let needs = self.needs(topology);

        Some(Route {
            kind: if binding.is_some() { RouteKind::Binding } else { RouteKind::AlternateExchange },
            queue: queue.map(|queue| queue.storage.topic.clone()),
            source,
            destination,
            routing_key: binding.map(|binding| binding.routing_key.clone()),
            users: authors.iter().map(|author| author.name.clone()).collect(),
            groups: deciding_groups(broker, authors, &needs),
            suspension: suspension(broker, authors, &needs),
            needs,
            key: Some(Box::new(self)),
        })
    }
}

/// The permissions that the authors of a queue's dead-letter route need. `None` without a dead-letter exchange.
pub(super) fn dead_letter_needs(queue: &Name, options: &QueueOptions) -> Option<Vec<Need>> {
    Some(vec![
        Need::topic(Write, dead_letter_resource(queue, options)?),
        Need::topic(Read, queue.qualified()).waivable(),
        Need::group(queue.qualified()).waivable(),
    ])
}

/// The authors of a dead-letter route on which each message names its own queue. Empty for any other route.
pub(super) fn relaying_dead_letters(broker: &Broker, queue: &Queue) -> Vec<Author> {
    if queue.options.dead_letter_exchange.as_deref() != Some("") || queue.options.dead_letter_key.is_some() {
        return Vec::new();
    }

    let topic = queue.storage.topic.as_str();
    let route = DeadLetterRoute::of(broker, &broker.node().metadata(), topic, Some(topic));
    route.map(|route| route.authors).unwrap_or_default()
}

/// Whether a route with these authors may reach `queue` through the default exchange. WRITE on that exchange authorizes
/// it for every queue, unless a deny ACL on the queue matches.
pub(super) fn may_relay(broker: &Broker, authors: &[Author], queue: &Name) -> bool {
    static LINES: LineLimit = LineLimit::new(1);
    if authors.is_empty() {
        return true;
    }

    let needs = [
        Need::topic(Write, exchange_resource(&queue.sibling(""))),
        Need::topic(Write, queue.qualified()).waivable(),
    ];
    let exempt: Vec<_> = authors.iter().map(|author| Author { is_exempt: true, ..author.clone() }).collect();
    let Some(reason) = suspension(broker, &exempt, &needs) else { return true };
    if let Some(suppressed) = LINES.allow(broker.clock.now_ms()) {
        tracing::warn!(reason, suppressed, "a route to the default exchange may not forward a message");
    }
    false
}

/// The authors of a definition's route, and what they need. `None` if it has no authors.
fn route_of<'a>(topology: &'a Topology, key: &Key) -> Option<(&'a [Author], Vec<Need>)> {
    let hop = match key {
        Key::Binding(binding) => Hop::Binding(Arc::new(binding.clone())),
        Key::Exchange(name) => Hop::Alternate(name.clone()),
        Key::Queue(name) => {
            let declared = &topology.queues.get(name)?.declaration;
            let authors = &declared.users.authors[..];
            if authors.is_empty() {
                return None;
            }
            let options = QueueOptions::parse(&declared.arguments).ok()?;
            return Some((authors, dead_letter_needs(name, &options)?));
        }
        Key::Consumer(..) | Key::LooseTopic(_) => return None,
    };
    Some((&topology.authors.get(&hop)?.all, hop.needs(topology)))
}

/// Makes a user who has repeated a declaration an author of its route, if the user has the permissions for it.
pub(super) async fn join(broker: &Arc<Broker>, key: Key, author: Option<Author>) -> Result<(), AmqpError> {
    let topology = known_topology(broker);
    let Some(author) = author else { return Ok(()) };
    let Some((authors, needs)) = route_of(&topology, &key) else { return Ok(()) };

    let is_allowed = |user: &Author| user.denial(broker, &needs).is_none();
    if !is_allowed(&author) || authors.iter().any(|known| known.name == author.name && is_allowed(known)) {
        return Ok(());
    }
    Box::pin(sessions::request(broker, AddAuthor { key, author, is_alone: false })).await
}

/// Plans the addition of an author, and drops those who have lost their permissions. Does nothing if the route is gone.
pub(super) fn add(broker: &Broker, plan: &mut Plan, AddAuthor { key, author, is_alone }: AddAuthor) {
    let topology = plan.topology.clone();
    let Some((earlier, needs)) = route_of(&topology, &key) else { return };

    let stays =
        |known: &&Author| !is_alone && known.name != author.name && known.denial(broker, &needs).is_none();
    let authors: Vec<_> =
        [&author].into_iter().chain(earlier.iter().filter(stays)).take(MAX_AUTHORS).cloned().collect();

    match &key {
        Key::Queue(name) => {
            let queue = &topology.queues[name];
            let mut declaration = queue.declaration.clone();
            declaration.users.authors = authors;
            plan.add_queue(name, &declaration, queue.storage.clone());
        }
        Key::Exchange(name) => plan.set_with_users(key.clone(), &*topology.exchanges[name], Some(authors)),
        _ => plan.set_with_users(key, (), Some(authors)),
    }
}
