//! Finds the routes that forward messages on a user's behalf, and reports those that are suspended.
//!
//! A route forwards with the permissions of its authors, the users who set it up, and is suspended while they lack one.
//! Nothing here enforces a permission: each route is checked when it forwards a message.

use std::{
    any::Any,
    collections::{BTreeSet, HashSet},
    sync::{Arc, Weak},
    time::Duration,
};

use alluvium_service_core::{
    access::author::{Need, deciding_groups},
    broker::{Broker, BrokerInternals},
    caller::{Caller, CallerInternals},
    configs::{
        dead_letter_route::{DeadLetterRoute, author_in},
        queue_policy::QueuePolicy,
    },
    tasks::blocking::run_cancellable,
};
use prometheus::IntGauge;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout_at};

use super::{api::routed::share_offsets, owner::owners};

/// How long a search waits for the coordinators to name the topics of their groups.
const TOPICS_TIMEOUT: Duration = Duration::from_secs(3);
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// Without a change of the ACLs, the routes are searched once in this many intervals.
const WATCH_ROUNDS: u64 = 60;
/// One search logs this many routes.
const MAX_LINES: usize = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RouteKind {
    DeadLetters,
    Binding,
    AlternateExchange,
}

impl RouteKind {
    pub(super) fn consequence(self) -> &'static str {
        match self {
            Self::DeadLetters => "The dead-letter route is suspended, so failed records stay in the queue",
            Self::Binding => "A binding is suspended, so it forwards no message",
            Self::AlternateExchange => "An alternate exchange is suspended, so it gets no message",
        }
    }
}

/// A path along which the broker forwards messages, with the permissions of its authors.
pub struct Route {
    pub kind: RouteKind,
    /// The queue whose dead letters it forwards, or that it binds.
    pub queue: Option<String>,
    /// Both ends are named like topics in the ACLs.
    pub source: String,
    pub destination: String,
    pub routing_key: Option<String>,
    pub users: Vec<String>,
    /// The directory groups whose permissions the users rely on.
    pub groups: Vec<String>,
    /// Why it forwards nothing.
    pub suspension: Option<String>,
    /// The permissions that its authors must have.
    pub needs: Vec<Need>,
    /// Lets the feature that has listed the route, such as AMQP, find it again.
    pub key: Option<Box<dyn Any + Send + Sync>>,
}

#[derive(Clone, Default)]
pub struct RouteFilter {
    pub queue: Option<String>,
    pub user: Option<String>,
    pub kind: Option<RouteKind>,
    pub only_suspended: bool,
}

impl RouteFilter {
    fn matches(&self, route: &Route) -> bool {
        self.user.as_ref().is_none_or(|user| route.users.contains(user))
            && self.kind.is_none_or(|kind| kind == route.kind)
            && (!self.only_suspended || route.suspension.is_some())
    }
}

/// The routes that have an author, those of dead letters first.
pub(super) async fn find(broker: &Arc<Broker>, filter: RouteFilter) -> Vec<Route> {
    if broker.config().security.authorizer.is_none() {
        return Vec::new();
    }

    let deadline = Instant::now() + TOPICS_TIMEOUT;
    let groups = match &filter.queue {
        Some(queue) => BTreeSet::from([queue.clone()]),
        None => groups_with_authors(broker),
    };
    let mut routes = Vec::new();
    for group in groups {
        let topics = topics_of(broker, &group, filter.queue.is_some(), deadline).await;
        if topics.is_empty() {
            routes.extend(of_dead_letters(broker, &group, None).filter(|route| filter.matches(route)));
        }
        for topic in &topics {
            routes.extend(
                of_dead_letters(broker, &group, Some(topic.as_str())).filter(|route| filter.matches(route)),
            );
        }
        tokio::task::consume_budget().await;
    }

    let broker = Arc::clone(broker);
    // There can be 100,000 bindings.
    let all = run_cancellable(move || {
        let mut visit = |route: Route| {
            if filter.matches(&route) {
                routes.push(route);
            }
        };
        for owner in owners(&broker) {
            owner.visit_routes(&broker, filter.queue.as_deref(), &mut visit);
        }
        routes
    });
    all.await.unwrap_or_default()
}

fn groups_with_authors(broker: &Broker) -> BTreeSet<String> {
    let image = broker.node().metadata();
    let marked = image.group_configs.iter().filter(|(_, settings)| author_in(settings).is_some());
    marked
        .map(|(group, _)| group.clone())
        .chain(owners(broker).flat_map(|owner| owner.queues_with_authors(broker)))
        .collect()
}

/// The group of a queue rarely consumes other topics, so its coordinator is asked only if `is_thorough`.
async fn topics_of(
    broker: &Arc<Broker>,
    group: &str,
    is_thorough: bool,
    deadline: Instant,
) -> BTreeSet<String> {
    let image = broker.node().metadata();
    let is_queue = QueuePolicy::of(broker, &image, group).is_queue();
    let mut topics = BTreeSet::new();
    if is_queue {
        topics.insert(group.to_owned());
    }
    if (is_thorough || !is_queue) && image.group_configs.get(group).and_then(author_in).is_some() {
        let consumed = timeout_at(deadline, Box::pin(share_offsets(&Caller::of(broker), group))).await;
        topics.extend(consumed.into_iter().flatten().flatten().map(|topic| topic.name.to_string()));
    }
    topics
}

fn of_dead_letters(broker: &Broker, group: &str, topic: Option<&str>) -> Option<Route> {
    let route = DeadLetterRoute::of(broker, &broker.node().metadata(), group, topic)
        .filter(|route| !route.authors.is_empty())?;
    Some(Route {
        kind: RouteKind::DeadLetters,
        queue: Some(group.to_owned()),
        source: topic.unwrap_or_default().to_owned(),
        suspension: route.suspension(broker),
        groups: deciding_groups(broker, &route.authors, &route.needs),
        destination: route.destination,
        routing_key: None,
        users: route.authors.into_iter().map(|author| author.name).collect(),
        needs: route.needs,
        key: None,
    })
}

struct Suspended(IntGauge);

pub(super) fn register(broker: &mut Broker) {
    let help =
        "Routes that forward nothing because their users lack a permission, as the controller counts them";
    let gauge = IntGauge::new("alluvium_suspended_routes", help).expect("the metric's name is valid");
    broker.metrics.registry.register(Box::new(gauge.clone())).expect("the metric's name is unique");
    broker.set_state(Suspended(gauge));

    if broker.config().security.authorizer.is_some() {
        broker.add_task("suspended routes", watch);
    }
}

/// On the controller, counts the suspended routes and logs each new one, even if no message takes it.
async fn watch(broker: Weak<Broker>) {
    let mut known = HashSet::new();
    let mut access = Arc::default();
    let mut offset = -1;

    for round in 0_u64.. {
        sleep(WATCH_INTERVAL).await;
        let Some(broker) = broker.upgrade() else { return };
        let gauge = &broker.state::<Suspended>().0;
        if !broker.node().handles_metadata_changes() {
            gauge.set(0);
            access = Arc::default();
            continue;
        }

        let image = broker.node().metadata();
        let may_have_resumed = !known.is_empty() && offset != image.next_offset;
        if Arc::ptr_eq(&access, &image.access) && !may_have_resumed && !round.is_multiple_of(WATCH_ROUNDS) {
            continue;
        }
        access = Arc::clone(&image.access);
        offset = image.next_offset;

        let routes = find(&broker, RouteFilter { only_suspended: true, ..Default::default() }).await;
        let identity = |route: &Route| {
            (route.kind, route.queue.clone(), route.source.clone(), route.destination.clone())
        };
        for Route { kind, queue, source, destination, suspension, .. } in
            routes.iter().filter(|route| known.insert(identity(route))).take(MAX_LINES)
        {
            tracing::warn!(?kind, queue, source, destination, reason = suspension, "a route is suspended");
        }

        known = routes.iter().map(identity).collect();
        gauge.set(routes.len() as i64);
    }
}
