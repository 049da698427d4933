//! The coordinator runs on the leader of the sessions topic. It ends the connections of dead nodes, publishes delayed
//! wills, and deletes expired sessions and the share groups that no session uses.
//!
//! It finds dead connections by a *roll*: it sends each node the connections that should be there, and learns which are
//! not. Its `View` of the sessions may be stale, and only tells it where to look. Each change is conditional on the
//! session's last record.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{Arc, Weak, atomic::Ordering::Relaxed},
    time::Duration,
};

use alluvium_formats::mqtt::shared_filter;
use alluvium_service_core::{
    access::{
        CLUSTER,
        trail::{self, Actor, Change},
    },
    broker::{Broker, BrokerInternals},
    caller::{Caller, CallerInternals},
    error::ServiceError,
    groups::api::routed,
    lock,
    memory::pools::Pool,
    partitions::Topic,
    rpc::{Call, routing::RouteTarget},
    tasks,
};
use bytes::Bytes;
use futures_util::{StreamExt, future::join_all, stream};
use log_store::LeaderEpoch;
use replication::NodeId;
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use uuid::Uuid;

use super::{
    Mqtt,
    connections::Roll,
    logs::{Log, Query},
    retention::Needs,
    sessions::{Owner, PAGE_MARK, Record, Stored},
    usage::{self, Sizes},
};

const INTERVAL: Duration = Duration::from_millis(500);
pub(super) const ROLL_INTERVAL: Duration = Duration::from_secs(1);
/// A node that misses this many rolls, and sends no heartbeats, has lost its connections.
const MISSED_ROLLS: u32 = 5;
const MAX_SESSIONS: usize = 1_000_000;
const CHANGES_PER_ROUND: usize = 4096;
const CONCURRENT_CHANGES: usize = 256;
/// A shared subscription outlasts its last session by this long, so that a client that reconnects misses nothing.
const GROUP_GRACE: Duration = Duration::from_secs(10);
/// Near the limit, sessions that have had no connection for this long give way to new ones.
const ABANDONED_MS: i64 = 24 * 3_600_000;
const EVICTION_INTERVAL: Duration = Duration::from_secs(2);
const LISTING_INTERVAL: Duration = Duration::from_secs(30);

/// What the coordinator keeps of a session.
struct Summary {
    owner: Option<Owner>,
    /// When its will is due or it expires.
    deadline: Option<i64>,
    ended_ms: i64,
    groups: Vec<String>,
    /// The topic of its messages, and the first offset that it needs there.
    needs: Option<(Uuid, i64)>,
}

/// The estimated memory of a session in the `View`.
pub(super) fn size_of_session(key: &[u8], groups: &[String]) -> usize {
    360 + key.len() + groups.iter().map(|group| 128 + 2 * group.len()).sum::<usize>()
}

/// How many sessions use a share group.
struct GroupUse {
    sessions: usize,
    /// When `GROUP_GRACE` began: when the number last fell, or a deletion failed.
    since: Instant,
}

impl GroupUse {
    fn unused() -> Self {
        Self { sessions: 0, since: Instant::now() }
    }
}

/// A session whose deadline has passed, or whose connection is gone.
struct DueSession {
    key: Bytes,
    dead_owner: Option<Owner>,
}

/// The sessions as of the records that the coordinator has read.
#[derive(Default)]
struct View {
    /// The offset of the next record to read.
    next: i64,
    bytes: usize,
    sessions: HashMap<Bytes, Summary>,
    deadlines: BTreeSet<(i64, Bytes)>,
    /// The sessions that have a connection, by node.
    connected: HashMap<NodeId, HashMap<u64, Bytes>>,
    groups: HashMap<String, GroupUse>,
    missed_rolls: HashMap<NodeId, u32>,
    /// The bytes that each user's sessions store.
    sizes: Sizes,
}

pub(crate) async fn run(broker: Weak<Broker>) {
    loop {
        sleep(ROLL_INTERVAL).await;
        let Some(broker) = broker.upgrade() else { return };
        let Some(topic) = broker.partitions().topic(Log::Sessions.name(&broker)) else { continue };
        if let Some(epoch) = epoch_of(&broker, &topic) {
            // After an error, the next attempt reads the sessions again.
            let _ = tasks::spawn_on(broker.worker(), coordinate(Arc::clone(&broker), topic, epoch)).await;
            broker.state::<Mqtt>().session_bytes.store(0, Relaxed);
        }
    }
}

/// The leader epoch, if this node is the coordinator.
fn epoch_of(broker: &Broker, topic: &Topic) -> Option<LeaderEpoch> {
    let offsets = broker.partitions().replica(topic, 0).ok()?.offsets().ok()?;
    (topic.config.has_key_index && !broker.stopping.is_set()).then_some(offsets.epoch)
}

async fn coordinate(broker: Arc<Broker>, topic: Arc<Topic>, epoch: LeaderEpoch) -> Result<(), ServiceError> {
    let mut view = View::default();
    let mut dead = Vec::new();
    let mut last_roll: Option<Instant> = None;
    let mut last_eviction = Instant::now();
    let (sender, mut listings) = mpsc::channel(1);
    let _listing = JoinSet::from_iter([list_groups(Caller::of(&broker), sender)]);

    while epoch_of(&broker, &topic) == Some(epoch) {
        for group in listings.try_recv().unwrap_or_default() {
            view.groups.entry(group).or_insert_with(GroupUse::unused);
        }

        // Other nodes ask how much a user stores, and which messages retention must keep. Take their questions before
        // catching up, so that the answers cover every session that was stored before them.
        let questions = usage::take_questions(&broker);
        let retention_questions = std::mem::take(&mut *lock(&broker.state::<Mqtt>().retention_questions));
        view.catch_up(&broker, &topic).await?;
        view.sizes.answer(questions);
        for (messages, sender) in retention_questions {
            let _ = sender.send(view.needs(messages));
        }
        broker.state::<Mqtt>().session_bytes.store(view.bytes, Relaxed);

        view.delete_unused_group(&broker).await;
        if dead.is_empty() && last_roll.is_none_or(|begun| begun.elapsed() >= ROLL_INTERVAL) {
            last_roll = Some(Instant::now());
            dead = view.call_roll(&broker, &topic).await;
        }

        // A clock that is not trusted could end every session.
        let now_ms = broker.clock.expiry_ms();
        if view.is_nearly_full(&broker) && last_eviction.elapsed() >= EVICTION_INTERVAL {
            evict(&broker, &topic, view.oldest_abandoned(now_ms), now_ms).await;
            last_eviction = Instant::now();
        }

        let due = view.deadlines.iter().take_while(|(at_ms, _)| *at_ms <= now_ms).take(CHANGES_PER_ROUND);
        let mut work = dead.split_off(dead.len().saturating_sub(CHANGES_PER_ROUND));
        work.extend(due.map(|(_, key)| DueSession { key: key.clone(), dead_owner: None }));
        // A full round has probably left work over, so the next one follows sooner.
        let pause = if work.len() < CHANGES_PER_ROUND { INTERVAL } else { INTERVAL / 10 };

        // What fails is found again in a later round.
        let change = |session: DueSession| {
            let broker = Arc::clone(&broker);
            let topic = Arc::clone(&topic);
            async move { _ = settle(&broker, topic, session).await }
        };
        stream::iter(work).for_each_concurrent(CONCURRENT_CHANGES, change).await;
        sleep(pause).await;
    }
    Ok(())
}

/// Finds the groups that no session mentions: those of an earlier coordinator's time, and those that a connection has created
/// again after losing its session. A listing waits for every node, so it is a task of its own.
async fn list_groups(caller: Caller, listings: mpsc::Sender<Vec<String>>) {
    while let Ok(room) = listings.reserve().await {
        let listed = routed::list(&caller).await.unwrap_or_default().into_keys();
        room.send(listed.filter(|group| shared_filter(group).is_some()).collect());
        sleep(LISTING_INTERVAL).await;
    }
}

/// Ends the session's dead connection, publishes its will if that is due, and deletes it if it has expired.
async fn settle(broker: &Arc<Broker>, topic: Arc<Topic>, session: DueSession) -> Result<(), ServiceError> {
    let mut record = Record::read(broker, topic, session.key).await?;
    if let Some(owner) = session.dead_owner {
        record.disconnect(broker, owner).await?;
    }
    record.settle(broker).await
}

/// Ends those of the sessions that are still abandoned.
async fn evict(broker: &Arc<Broker>, topic: &Arc<Topic>, keys: Vec<Bytes>, now_ms: i64) {
    let end = |key| async move {
        let mut record = Record::read(broker, Arc::clone(topic), key).await.ok()?;
        let stored =
            record.stored.clone().filter(|stored| is_abandoned(stored.owner, stored.ended_ms, now_ms))?;
        let ended = Stored { expiry: 0, ..stored }.disconnected(now_ms);
        record.replace(broker, ended).await.ok()?.then_some(())
    };
    let results: Vec<_> = stream::iter(keys).map(end).buffer_unordered(CONCURRENT_CHANGES).collect().await;

    let count = results.iter().flatten().count();
    if count > 0 {
        broker.metrics.evicted.with_label_values(&["mqtt_sessions"]).inc_by(count as u64);
        let what = format!("ended {count} MQTT sessions that had no connection for over a day");
        let change = Change::new("mqtt_sessions_ended", CLUSTER, what);
        trail::record(broker, Actor::Broker("new sessions need their memory"), change);
    }
}

fn is_abandoned(owner: Option<Owner>, ended_ms: i64, now_ms: i64) -> bool {
    owner.is_none() && now_ms.saturating_sub(ended_ms) > ABANDONED_MS
}

impl View {
    /// Whether four fifths of a limit are used, which holds before a single user reaches its cap.
    fn is_nearly_full(&self, broker: &Broker) -> bool {
        self.sessions.len() >= MAX_SESSIONS / 10 * 8
            || self.bytes >= broker.pools.limit(Pool::MqttSessions) / 10 * 8
    }

    /// The keys of the oldest abandoned sessions, at most a fiftieth of all sessions.
    fn oldest_abandoned(&self, now_ms: i64) -> Vec<Bytes> {
        let abandoned =
            self.sessions.iter().filter(|(_, session)| is_abandoned(session.owner, session.ended_ms, now_ms));
        let mut by_age: Vec<_> = abandoned.map(|(key, session)| (session.ended_ms, key)).collect();
        by_age.sort_unstable();

        let count = self.sessions.len().div_ceil(50).min(CHANGES_PER_ROUND);
        by_age.into_iter().take(count).map(|(_, key)| key.clone()).collect()
    }

    async fn catch_up(&mut self, broker: &Arc<Broker>, topic: &Topic) -> Result<(), ServiceError> {
        loop {
            let chunk = Query { topic: topic.id(), from: self.next, max_bytes: 1 << 20, ..Query::default() }
                .run(broker)
                .await?;
            for record in chunk.records {
                let key = record.key.unwrap_or_default();
                // The other records are pages, which hold the subscriptions of large sessions.
                let is_session = !key.starts_with(&[PAGE_MARK]);
                let stored = if is_session { record.value.as_deref().and_then(Stored::decode) } else { None };
                let bytes = record.value.map_or(0, |value| value.len());
                self.sizes.apply(broker, &key, bytes, stored.as_ref());
                if is_session {
                    self.remove(&key);
                    if let Some(stored) = stored {
                        self.insert(key, stored);
                    }
                }
            }

            self.next = chunk.next;
            if chunk.next >= chunk.end {
                return Ok(());
            }
        }
    }

    fn remove(&mut self, key: &Bytes) {
        let Some(Summary { owner, deadline, groups, .. }) = self.sessions.remove(key) else { return };
        self.bytes -= size_of_session(key, &groups);

        if let Some(owner) = owner {
            self.connected.entry(owner.node).or_default().remove(&owner.connection);
        }
        if let Some(at_ms) = deadline {
            self.deadlines.remove(&(at_ms, key.clone()));
        }
        for group in &groups {
            if let Some(usage) = self.groups.get_mut(group) {
                usage.sessions -= 1;
                usage.since = Instant::now();
            }
        }
    }

    fn insert(&mut self, key: Bytes, stored: Stored) {
        let owner = stored.owner;
        let deadline = stored.deadline();
        let needs = stored.first_needed().map(|offset| (stored.position.topic, offset));
        let groups: Vec<_> =
            stored.position.subscriptions.into_keys().filter(|name| shared_filter(name).is_some()).collect();

        if let Some(owner) = owner {
            self.connected.entry(owner.node).or_default().insert(owner.connection, key.clone());
        }
        if let Some(at_ms) = deadline {
            self.deadlines.insert((at_ms, key.clone()));
        }
        for group in &groups {
            self.groups.entry(group.clone()).or_insert_with(GroupUse::unused).sessions += 1;
        }

        self.bytes += size_of_session(&key, &groups);
        self.sessions.insert(key, Summary { owner, deadline, ended_ms: stored.ended_ms, groups, needs });
    }

    fn needs(&self, messages: Uuid) -> Needs {
        let needs = self.sessions.values().filter_map(|session| session.needs);
        let offsets = needs.filter_map(|(topic, offset)| (topic == messages).then_some(offset));
        let groups = self.groups.iter().filter(|(_, usage)| usage.sessions > 0);
        Needs {
            first_offset: offsets.min().unwrap_or(i64::MAX),
            groups: groups.map(|(group, _)| group.clone()).collect(),
        }
    }

    /// Deletes one group in a round, directly after `catch_up`, so that a new subscriber can hardly come in between.
    async fn delete_unused_group(&mut self, broker: &Arc<Broker>) {
        let unused = self
            .groups
            .iter_mut()
            .find(|(_, usage)| usage.sessions == 0 && usage.since.elapsed() >= GROUP_GRACE);
        let Some((group, usage)) = unused else { return };

        match timeout(ROLL_INTERVAL, routed::delete(&Caller::of(broker), group)).await {
            Ok(deleted) if deleted.as_ref().err().is_none_or(|failure| !failure.error.is_retriable()) => {
                let group = group.clone();
                self.groups.remove(&group);
            }
            _ => usage.since = Instant::now(),
        }
    }

    /// Compares the owners of the sessions with each node's connections. Returns those that are gone.
    ///
    /// A connection is gone if its node responds that it is missing. All of a node's connections are gone if the node has
    /// missed this roll and is known to have ended, or if it has missed `MISSED_ROLLS` in a row and sends no heartbeats.
    async fn call_roll(&mut self, broker: &Arc<Broker>, topic: &Topic) -> Vec<DueSession> {
        let nodes: BTreeSet<_> =
            broker.node().metadata().brokers.keys().chain(self.connected.keys()).copied().collect();
        let calls = nodes.iter().map(|node| {
            let connections = self.connected.get(node).into_iter().flat_map(HashMap::keys).copied().collect();
            let roll = Roll {
                topic: topic.id(),
                end: self.next,
                connections,
                is_full: self.sessions.len() >= MAX_SESSIONS
                    || self.bytes >= broker.pools.limit(Pool::MqttSessions),
            };
            roll.send(broker, RouteTarget::Node(*node))
        });
        let responses = join_all(calls.collect::<Vec<_>>()).await;

        let mut dead = Vec::new();
        for (node, response) in nodes.into_iter().zip(responses) {
            let missing = response.ok();
            let missed = self.missed_rolls.entry(node).or_default();
            *missed = if missing.is_some() { 0 } else { missed.saturating_add(1) };
            let has_failed = (*missed > 0 && broker.node().ended_ago(node).is_some())
                || (*missed >= MISSED_ROLLS && !broker.node().is_alive(node));

            let Some(connections) = self.connected.get(&node) else { continue };
            for (&connection, key) in connections {
                if has_failed || missing.as_ref().is_some_and(|missing| missing.contains(&connection)) {
                    dead.push(DueSession { key: key.clone(), dead_owner: Some(Owner { node, connection }) });
                }
            }
        }

        self.connected.retain(|_, connections| !connections.is_empty());
        dead
    }
}
