//! The controller's loop for the changes that need no source. It turns *stopping* topics, whose promotion or failover
//! is decided, into ordinary ones. It also ends the promotions that have timed out, adds the retention settings that a
//! copy lacks (`safeguards`), and removes the entries of deleted topics.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, Weak},
    time::Duration,
};

use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    lock,
    rpc::{Call, routing::RouteTarget},
};
use consumer_groups::assigned::PartitionId;
use futures_util::future::join_all;
use log_store::config::{MIRROR_SETTINGS, MIRROR_STATE, MirrorState};
use replication::{
    NodeId,
    metadata::{MetadataImage, mirrors::MirrorEdits},
};
use tokio::time::timeout;

use super::{
    Mirrors,
    calls::StopPartitions,
    changes::{self, set_state, store_topic},
    safeguards,
    stored::{self, StoppedTopic},
    view::{self, Mirror, MirroredTopic, View},
};

const IDLE_INTERVAL: Duration = Duration::from_secs(1);
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
/// A partition without a quorum delays the others of its node by this much.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// The partitions that are ready for clients, each with the end of its copy.
type Stopped = HashMap<PartitionId, i64>;

pub(super) async fn run(broker: Weak<Broker>) {
    let stop_requested = |broker: Arc<Broker>| Arc::clone(&broker.state::<Mirrors>().stop_requested);
    let Some(requested) = broker.upgrade().map(stop_requested) else { return };

    let mut stopped = Stopped::new();
    let mut interval = IDLE_INTERVAL;
    loop {
        // Either outcome is a reason to look.
        let _ = timeout(interval, requested.notified()).await;
        let Some(broker) = broker.upgrade() else { return };
        interval = IDLE_INTERVAL;
        if broker.node().metadata().mirrors.is_empty() || !broker.node().handles_metadata_changes() {
            stopped = Stopped::new();
            continue;
        }

        let view = view::current(&broker);
        if has_changing_topic(&view) {
            interval = BUSY_INTERVAL;
        }

        stop_at_leaders(&broker, &view, &mut stopped).await;
        if let Err(error) = advance(&broker, &view, &stopped).await {
            tracing::debug!(error.reason, "failed to change the state of mirrored topics; will retry");
        }
    }
}

/// Whether a topic is being promoted or stopped.
fn has_changing_topic(view: &View) -> bool {
    let mut topics = view.mirrors.values().flat_map(|mirror| mirror.topics.values());
    topics.any(|topic| topic.state != MirrorState::Mirroring)
}

/// Asks the leaders to stop the partitions of stopping topics, except those that are in `stopped` already.
async fn stop_at_leaders(broker: &Arc<Broker>, view: &View, stopped: &mut Stopped) {
    let earlier = std::mem::take(stopped);
    let mut by_leader: BTreeMap<NodeId, Vec<PartitionId>> = BTreeMap::new();
    for topic in view
        .mirrors
        .values()
        .flat_map(|mirror| mirror.topics.values())
        .filter(|topic| !topic.state.is_copying())
    {
        for index in topic.indexes() {
            let id = PartitionId::new(topic.id(), index);
            if let Some(end) = earlier.get(&id) {
                stopped.insert(id, *end);
            } else if let Ok(node) = RouteTarget::Leader(&topic.info, index).node(broker).await {
                by_leader.entry(node).or_default().push(id);
            }
        }
    }

    let calls = by_leader
        .into_iter()
        .map(|(node, partitions)| StopPartitions { partitions }.send(broker, RouteTarget::Node(node)));
    let responses = join_all(calls.collect::<Vec<_>>()).await;
    stopped.extend(responses.into_iter().flatten().flatten());
}

/// Serves `StopPartitions` on the leader. Returns those that are ready for clients.
pub(super) async fn stop(
    broker: &Broker,
    partitions: Vec<PartitionId>,
) -> Result<Vec<(PartitionId, i64)>, ServiceError> {
    let mut led = Vec::new();
    for id in partitions {
        if let Some(topic) = broker.partitions().topic_by_id(id.topic_id)
            && let Ok(replica) = broker.partitions().replica(&topic, id.index)
            && let Ok(offsets) = replica.offsets()
        {
            led.push((id, offsets.epoch, replica));
        }
    }

    // After reading the epochs. A leader that has missed the end of the mirroring would abort a client's transaction.
    let image = broker.node().confirmed_metadata().await?;
    let is_stopping = |id: &PartitionId| {
        let state = image.topics_by_id.get(&id.topic_id).and_then(|topic| topic.configs.get(MIRROR_STATE));
        state.is_some_and(|state| state == MirrorState::Stopping.name())
    };

    let stops: Vec<_> = led
        .iter()
        .filter(|(id, ..)| is_stopping(id))
        .map(|(id, epoch, replica)| async move {
            Some((*id, timeout(STOP_TIMEOUT, replica.mirror_writer(*epoch).stop()).await.ok()?.ok()?))
        })
        .collect();
    Ok(join_all(stops).await.into_iter().flatten().collect())
}

/// Commits the changes of state that are due, if there are any.
async fn advance(broker: &Broker, view: &View, stopped: &Stopped) -> Result<(), ServiceError> {
    let now_ms = broker.clock.now_ms();
    let waits = lock(&broker.state::<Mirrors>().reports)
        .iter()
        .map(|(name, report)| (name.clone(), report.promotions.clone()))
        .collect();
    let step = Step { stopped: stopped.clone(), now_ms, waits };

    let mut edits = MirrorEdits::default();
    step.plan(&broker.node().metadata(), view, &mut edits);
    if edits.topics.is_empty() && edits.removed.is_empty() {
        return Ok(());
    }

    let plan = move |image: &MetadataImage, view: &View, edits: &mut MirrorEdits| {
        step.plan(image, view, edits);
        Ok(())
    };
    changes::commit(broker, Box::new(plan)).await?;

    let after = view::current(broker);
    for (name, mirror) in &view.mirrors {
        let stopped_topics = after.mirrors.get(name).into_iter().flat_map(|mirror| mirror.stopped.keys());
        for topic in stopped_topics.filter(|topic| mirror.topics.contains_key(topic.as_str())) {
            tracing::info!(mirror = name, topic, "the topic is no longer mirrored, and accepts writes");
        }
    }
    Ok(())
}

/// What one round knows. It is planned twice: to see whether anything is due, and again for the commit.
struct Step {
    stopped: Stopped,
    now_ms: i64,
    /// What each promotion waits for, by its mirror and its deadline.
    waits: HashMap<String, BTreeMap<i64, String>>,
}

impl Step {
    fn plan(&self, image: &MetadataImage, view: &View, edits: &mut MirrorEdits) {
        for mirror in view.mirrors.values() {
            safeguards::restore_missing(image, mirror, edits);
            self.widen_promotion(mirror, edits);
        }

        for (name, mirror) in &view.mirrors {
            for topic in mirror.topics.values() {
                self.end_overdue_promotion(name, topic, edits);
                self.finish_stop(image, name, topic, edits);
            }
        }

        remove_unused_entries(image, edits);
    }

    /// The promotion of a whole mirror includes the topics that were found after it began.
    fn widen_promotion(&self, mirror: &Mirror, edits: &mut MirrorEdits) {
        let mut closing = mirror.topics.values().filter(|topic| topic.closes_mirror());
        let Some(deadline_ms) = closing.find_map(|topic| topic.promotion()) else { return };
        if deadline_ms < self.now_ms {
            return;
        }

        for topic in mirror.topics.values().filter(|topic| topic.state == MirrorState::Mirroring) {
            changes::begin_promotion(topic, deadline_ms, true, edits);
        }
    }

    /// Returns a topic to mirroring if its promotion has timed out, with the reason as its note.
    fn end_overdue_promotion(&self, mirror: &str, topic: &MirroredTopic, edits: &mut MirrorEdits) {
        let Some(deadline_ms) = topic.promotion() else { return };
        if deadline_ms >= self.now_ms {
            return;
        }

        let wait = self.waits.get(mirror).and_then(|waits| waits.get(&deadline_ms));
        let reason = wait.map_or("the source did not respond", String::as_str);
        let note = format!("the promotion timed out: {reason}");
        store_topic(topic, edits, |stored| stored.note = Some(note));
        set_state(topic, MirrorState::Mirroring, edits);
    }

    /// Turns a stopping topic into an ordinary one, once all of its partitions are ready for clients.
    fn finish_stop(
        &self,
        image: &MetadataImage,
        mirror: &str,
        topic: &MirroredTopic,
        edits: &mut MirrorEdits,
    ) {
        if topic.state.is_copying() {
            return;
        }
        let end_of = |index| self.stopped.get(&PartitionId::new(topic.id(), index)).copied();
        let Some(ends) = topic.indexes().map(end_of).collect::<Option<Vec<_>>>() else { return };

        let stopped = StoppedTopic {
            id: topic.id(),
            source_id: topic.source_id,
            ends,
            missed: topic.missed(),
            has_safeguards: true,
            stopped_ms: self.now_ms,
        };
        edits.stored.push(stored::entry(stored::stopped_key(mirror, topic.name()), &stopped));

        let mut configs = topic.info.configs.clone();
        configs.retain(|name, _| MIRROR_SETTINGS.iter().all(|setting| setting.name != name));
        safeguards::add_at_stop(image, topic, &mut configs);
        edits.topics.push((topic.id(), configs));
    }
}

/// Removes the entries of the topics that are deleted or stopped, and of their partitions.
fn remove_unused_entries(image: &MetadataImage, edits: &mut MirrorEdits) {
    let is_mirrored = |key: &str| {
        let topic =
            key.split('/').next().and_then(|id| image.topics_by_id.get(&id.parse::<uuid::Uuid>().ok()?));
        topic.is_some_and(|topic| topic.configs.contains_key(MIRROR_STATE))
    };
    for prefix in [stored::TOPICS, stored::PARTITIONS] {
        let unused = stored::under(image, prefix).filter(|(key, _)| !is_mirrored(key));
        edits.removed.extend(unused.map(|(key, _)| format!("{prefix}{key}")));
    }
}
