//! On the controller, removes what nobody else will: the consumers and exclusive queues of dead nodes, queues that have
//! expired or lost their topic, and *loose* topics, which a deleted queue or a failed declaration has left behind.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{Arc, Weak},
    time::Duration,
};

use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    configs::group_settings::GroupSettings,
    lock,
    read::api::rotate_randomly,
};
use alluvium_service_queues::queues::{counts::Depth, settings::Settings};
use futures_util::future::join_all;
use replication::NodeId;
use tokio::time::{Instant, sleep, timeout};

use super::{
    Amqp, changes::Change, commits::commit, controller::try_delete_loose_topics, depth::depth,
    known_topology, sessions::NODE_TIMEOUT, topology::Queue,
};

const INTERVAL: Duration = Duration::from_millis(250);
/// The interval while the cluster has no AMQP definitions.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);
/// Each round visits all queues, so changes do not start one more often than this.
const MIN_INTERVAL: Duration = Duration::from_millis(25);
/// A round asks the leaders of this many expired queues for their messages, and waits this long for them.
const MAX_CHECKS: usize = 256;
const CHECK_TIMEOUT: Duration = Duration::from_millis(1500);
/// Messages that are published this long after their queue was due to expire are still dead-lettered.
const EXPIRY_GRACE: Duration = Duration::from_secs(60);

pub(crate) async fn run(broker: Weak<Broker>) {
    let mut silent_since = HashMap::new();
    loop {
        sleep(MIN_INTERVAL).await;
        let Some(broker) = broker.upgrade() else { return };
        let is_used = !broker.node().metadata().definitions.is_empty();
        if is_used && broker.node().handles_metadata_changes() && !broker.stopping.is_set() {
            clean(&broker, &mut silent_since).await;
        } else {
            silent_since.clear();
            lock(&broker.state::<Amqp>().controller.used).clear();
            broker.state::<Amqp>().controller.ended.clear();
        }

        let pause = if is_used { INTERVAL } else { IDLE_INTERVAL };
        tokio::select! {
            _ = timeout(pause, broker.state::<Amqp>().controller.changed.notified()) => {}
            () = broker.stopping.wait() => return,
        }
    }
}

/// Runs one round. What fails is tried again in the next round.
async fn clean(broker: &Arc<Broker>, silent_since: &mut HashMap<NodeId, Instant>) {
    let mut changes = deletions(broker).await;
    changes.extend(release_of_dead_nodes(broker, silent_since));
    if !changes.is_empty() {
        let _ = commit(broker, |plan, _| {
            // Only a queue that has got a consumer meanwhile fails, and it does so before any edit.
            for change in changes {
                let _ = plan.apply_cleanup(change);
            }
            Ok(())
        })
        .await;
    }
    let _ = try_delete_loose_topics(broker).await;
}

/// The change that removes the consumers and exclusive queues of nodes that have ended or timed out.
fn release_of_dead_nodes(broker: &Broker, silent_since: &mut HashMap<NodeId, Instant>) -> Option<Change> {
    let topology = known_topology(broker);
    let mut silent: BTreeSet<_> = topology.owned.keys().map(|owner| owner.node).collect();
    silent.retain(|node| !broker.node().is_alive(*node));
    silent_since.retain(|node, _| silent.contains(node));

    let mut dead = silent;
    dead.retain(|node| {
        let since = silent_since.entry(*node).or_insert_with(Instant::now);
        broker.node().ended_ago(*node).is_some() || since.elapsed() > NODE_TIMEOUT
    });
    if dead.is_empty() {
        return None;
    }

    let owners = topology.owned.keys().filter(|owner| dead.contains(&owner.node)).copied();
    Some(Change::Release(owners.collect()))
}

/// Restarts the time after which a queue expires. A consumer that ends before the next round counts as lasting until then.
pub(super) fn touch(broker: &Broker, topic_id: uuid::Uuid) {
    lock(&broker.state::<Amqp>().controller.used).insert(topic_id, Instant::now() + INTERVAL);
}

/// The changes that delete ended queues, except those whose dead letters have yet to leave.
async fn deletions(broker: &Arc<Broker>) -> Vec<Change> {
    let checks = rotate_randomly(ended_queues(broker))
        .into_iter()
        .take(MAX_CHECKS)
        .map(|queue| async move { Some((queue.storage.topic_id, messages_to_drop(broker, &queue).await?)) });
    let records_by_topic: HashMap<_, _> =
        join_all(checks.collect::<Vec<_>>()).await.into_iter().flatten().collect();
    if records_by_topic.is_empty() {
        return Vec::new();
    }

    // A queue may have been used meanwhile.
    let mut deletions = Vec::new();
    for queue in ended_queues(broker) {
        let topic_id = queue.storage.topic_id;
        let Some(&records) = records_by_topic.get(&topic_id) else { continue };
        if records > 0 && !queue.storage.is_adopted {
            broker.metrics.queue_dropped.inc_by(records);
            tracing::warn!(
                group = queue.storage.topic,
                records,
                "records were dropped: their queue has expired"
            );
        }

        // A new consumer saves an expired queue, but not one that has lost its topic.
        let if_unused = broker.partitions().topic_by_id(topic_id).is_some();
        deletions.push(Change::DeleteQueue { name: queue.name.clone(), topic_id, if_unused });
    }
    deletions
}

/// The number of messages that deleting the queue would drop.
///
/// `None` postpones the deletion: if the messages cannot be counted, or if the queue has dead letters and
/// - some messages are delayed, or have yet to be dead-lettered, or
/// - it has ready messages, its time to live is at most `x-expires`, and it was last used less than `max_wait` ago.
///
/// A message that is published just as the queue expires lives for at most another `x-expires`, hence the factor 2 in
/// `max_wait`. With an `x-expires` of 10 s, ready messages keep the queue for up to 80 s after its last use.
async fn messages_to_drop(broker: &Arc<Broker>, queue: &Queue) -> Option<u64> {
    // The others are delayed, or have yet to be dead-lettered.
    let Depth { ready, others } = timeout(CHECK_TIMEOUT, depth(broker, queue)).await.ok()?.ok()?;
    let policy = Settings::of(broker, &queue.storage.topic, &queue.storage.topic).policy;
    let messages_expire_first = policy.ttl_ms > 0 && Some(policy.ttl_ms) <= queue.options.expires_ms;

    // The wait has a limit, or publishers could keep an unused queue for ever.
    let last_used = lock(&broker.state::<Amqp>().controller.used).get(&queue.storage.topic_id).copied();
    let max_wait =
        Duration::from_millis(2 * queue.options.expires_ms.unwrap_or(0).unsigned_abs()) + EXPIRY_GRACE;
    let may_wait = last_used.is_some_and(|at| at.elapsed() < max_wait);

    let has_pending = others > 0 || (ready.records > 0 && messages_expire_first && may_wait);
    if policy.has_dead_letters && has_pending {
        return None;
    }
    Some(ready.records + others)
}

/// The queues that have expired or lost their topic.
fn ended_queues(broker: &Broker) -> Vec<Arc<Queue>> {
    let image = broker.node().metadata();
    let now = Instant::now();
    let now_ms = broker.clock.now_ms();
    let topology = broker.state::<Amqp>().topology_of(&image);
    let mut used = lock(&broker.state::<Amqp>().controller.used);

    // A queue that gets an expiry later starts counting then.
    let queue_of = |id: &_| topology.by_topic.get(&*image.topics_by_id.get::<uuid::Uuid>(id)?.name);
    used.retain(|id, _| queue_of(id).is_some_and(|queue| queue.options.expires_ms.is_some()));

    let ended = topology.queues.values().filter(|queue| {
        let topic_id = queue.storage.topic_id;
        let has_expired = queue.options.expires_ms.is_some_and(|expires_ms| {
            let last_used = used.entry(topic_id).or_insert(now);
            // A paused queue does not expire. Its workers may leave because they get nothing, and its messages must
            // stay.
            let pauses = GroupSettings::of(&broker.config(), &image, &queue.storage.topic).pauses();
            // The consumers of a mirrored queue are at the source.
            let is_mirrored =
                broker.partitions().topic_by_id(topic_id).is_some_and(|topic| topic.config.mirror.is_some());
            if is_mirrored || topology.consumer_count(&queue.name) > 0 || !pauses.active(now_ms).is_empty() {
                *last_used = now + INTERVAL;
            }
            now - *last_used >= Duration::from_millis(expires_ms.unsigned_abs())
        });

        // A protected topic keeps its expired queue, unless the topic is adopted, and so outlives the queue anyway.
        let Some(topic) = image.topics_by_id.get(&topic_id) else { return true };
        has_expired && (queue.storage.is_adopted || topic.require_unprotected().is_ok())
    });
    ended.cloned().collect()
}
