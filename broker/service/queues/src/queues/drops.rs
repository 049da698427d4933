//! Counts and logs the records that queues drop. Each node keeps the counts of the drops that happened on it.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use alluvium_security::Principal;
use alluvium_service_core::{
    access::trail::{self, Actor, Change},
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    lock,
    rpc::{Call, CallId, routing::RouteTarget},
};
use consumer_groups::share::Cause;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use uuid::Uuid;

use super::{Queues, hosted::HostedQueue};

/// A queue logs at most one line per reason in this time, with the number of records since the last.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DropReason {
    Rejected,
    DeliveryLimit,
    Expired,
    MaxLength,
    Unroutable,
    Refused,
    Cycle,
    Retention,
    RouteSuspended,
    /// Never the reason for a drop: dead letters wait while a route from their exchange is suspended.
    Suspended,
}

impl From<Cause> for DropReason {
    fn from(cause: Cause) -> Self {
        match cause {
            Cause::Rejected => Self::Rejected,
            Cause::Released | Cause::Expired | Cause::Abandoned => Self::DeliveryLimit,
            Cause::TimeToLive => Self::Expired,
            Cause::Overflow => Self::MaxLength,
        }
    }
}

impl DropReason {
    pub fn label(self) -> &'static str {
        self.texts().0
    }

    pub(super) fn meaning(self) -> &'static str {
        self.texts().1
    }

    fn texts(self) -> (&'static str, &'static str) {
        match self {
            Self::Rejected => ("rejected", "they were rejected, and the queue has no dead letters"),
            Self::DeliveryLimit => {
                ("delivery_limit", "they reached the delivery limit, and the queue has no dead letters")
            }
            Self::Expired => ("expired", "their time to live ended"),
            Self::MaxLength => ("max_length", "the queue reached its length limit"),
            Self::Unroutable => ("unroutable", "the dead-letter exchange has no route for them"),
            Self::Refused => ("dead_letter_refused", "the dead-letter queue is full or rejects them"),
            Self::Suspended => ("suspended", "a route from the dead-letter exchange is suspended"),
            Self::RouteSuspended => {
                ("route_suspended", "their route is suspended, and their publisher uses no confirms")
            }
            Self::Cycle => ("cycle", "they would be dead-lettered in a cycle"),
            Self::Retention => {
                ("retention", "they were deleted before their queue had finished processing them")
            }
        }
    }
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DropKey {
    pub group: String,
    pub topic: Arc<str>,
    topic_id: Uuid,
    pub reason: DropReason,
}

#[derive(Default)]
struct Count {
    total: u64,
    logged: u64,
    logged_at: Option<Instant>,
}

impl Count {
    fn log(&mut self, broker: &Broker, DropKey { group, topic, reason, .. }: &DropKey, interval: Duration) {
        if self.logged < self.total && self.logged_at.is_none_or(|at| at.elapsed() >= interval) {
            let records = self.total - self.logged;
            tracing::warn!(group, topic = &**topic, records, "records were dropped: {}", reason.meaning());

            let what = format!("dropped messages of queue '{group}'");
            let change = Change::of_queue("messages_dropped", group, topic, what).records(records);
            trail::record(broker, Actor::Broker(reason.meaning()), change);

            self.logged = self.total;
            self.logged_at = Some(Instant::now());
        }
    }
}

#[derive(Default)]
pub(super) struct Drops(Mutex<BTreeMap<DropKey, Count>>);

/// Counts records that a queue has dropped.
pub(super) fn report(broker: &Broker, queue: &HostedQueue, reason: DropReason, records: u64) {
    if records == 0 {
        return;
    }
    let key = DropKey {
        group: queue.group.clone(),
        topic: Arc::clone(queue.partition.topic()),
        topic_id: queue.id().topic_id,
        reason,
    };
    add(broker, &key, records);
}

/// Counts a message that has not reached the queue of this topic.
pub fn report_missed(broker: &Broker, topic_id: Uuid, reason: DropReason) {
    let Some(topic) = broker.partitions().topic_by_id(topic_id) else { return };
    let key = DropKey { group: topic.name().to_string(), topic: Arc::clone(topic.name()), topic_id, reason };
    add(broker, &key, 1);
}

fn add(broker: &Broker, key: &DropKey, records: u64) {
    let metrics = &broker.metrics;
    let total =
        if key.reason == DropReason::Retention { &metrics.queue_expired } else { &metrics.queue_dropped };
    total.inc_by(records);

    let mut all = lock(&broker.state::<Queues>().drops.0);
    let count = all.entry(key.clone()).or_default();
    count.total += records;
    count.log(broker, key, LOG_INTERVAL);
}

/// Logs the sums that are due, and forgets the counts of deleted topics.
pub(super) fn flush(broker: &Broker) {
    let image = broker.node().metadata();
    lock(&broker.state::<Queues>().drops.0).retain(|key, count| {
        let stays = image.topics_by_id.contains_key(&key.topic_id);
        count.log(broker, key, if stays { LOG_INTERVAL } else { Duration::ZERO });
        stays
    });
}

/// This node's counts, of one group or of all.
pub fn local(broker: &Broker, group: Option<&str>) -> Vec<(DropKey, u64)> {
    flush(broker);
    let all = lock(&broker.state::<Queues>().drops.0);
    all.iter()
        .filter(|(key, _)| group.is_none_or(|group| group == key.group))
        .map(|(key, count)| (key.clone(), count.total))
        .collect()
}

/// Adds up a group's counts on the nodes that respond, by reason.
pub(super) async fn of(broker: &Arc<Broker>, group: &str) -> BTreeMap<String, u64> {
    let image = broker.node().metadata();
    let nodes = image.brokers.keys().filter(|node| broker.node().is_alive(**node));
    let calls: Vec<_> =
        nodes.map(|node| CountDrops(group.to_owned()).send(broker, RouteTarget::Node(*node))).collect();

    let mut sums = BTreeMap::new();
    for (reason, count) in join_all(calls).await.into_iter().flatten().flatten() {
        *sums.entry(reason).or_default() += count;
    }
    sums
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct CountDrops(String);

impl Call for CountDrops {
    type Response = Vec<(String, u64)>;
    const ID: CallId = CallId::Plain(32);
    const TIMEOUT: Option<Duration> = Some(Duration::from_secs(1));

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Self::Response, ServiceError> {
        Ok(local(broker, Some(&self.0))
            .into_iter()
            .map(|(key, count)| (key.reason.label().to_owned(), count))
            .collect())
    }
}
