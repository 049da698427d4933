//! The controller's loop for the changes that need no source: it turns stopping topics into ordinary ones, ends the
//! promotions that have timed out, adds missing safeguards, and removes the entries of deleted topics.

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
use replication::metadata::{MetadataImage, mirrors::MirrorEdits};
use tokio::time::timeout;

use super::{
    Mirrors,
    calls::StopPartitions,
    changes::{self, set_state, store_topic},
    safeguards,
    stored::{self, StoppedTopic},
    view::{self, Mirror, View},
};

const IDLE_INTERVAL: Duration = Duration::from_secs(1);
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
/// A partition without a quorum delays the others of its node by this much.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// The partitions that are ready for clients, each with the end of its copy.
type Stopped = HashMap<PartitionId, i64>;

pub(super) async fn run(broker: Weak<Broker>) {
    let Some(requested) = broker.upgrade().map(|it| Arc::clone(&it.state::<Mirrors>().stop_requested)) else {
        return;
    };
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
        if view
            .mirrors
            .values()
            .flat_map(|it| it.topics.values())
            .any(|it| it.state != MirrorState::Mirroring)
        {
            interval = BUSY_INTERVAL;
        }
        stop_at_leaders(&broker, &view, &mut stopped).await;
        if let Err(error) = advance(&broker, &view, &stopped).await {
            tracing::debug!(error.reason, "failed to change the state of mirrored topics; will retry");
        }
    }
}

async fn stop_at_leaders(broker: &Arc<Broker>, view: &View, stopped: &mut Stopped) {
    let earlier = std::mem::take(stopped);
    let mut by_leader: BTreeMap<i32, Vec<PartitionId>> = BTreeMap::new();
    for topic in view.mirrors.values().flat_map(|it| it.topics.values()).filter(|it| !it.state.is_copying()) {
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
    let led: Vec<_> = partitions
        .into_iter()
        .filter_map(|id| {
            let replica = broker
                .partitions()
                .replica(&*broker.partitions().topic_by_id(id.topic_id)?, id.index)
                .ok()?;
            Some((id, replica.offsets().ok()?.epoch, replica))
        })
        .collect();
    // After reading the epochs. A leader that has missed the end of the mirroring would abort a client's transaction.
    let image = broker.node().confirmed_metadata().await?;
    let is_stopping = |id: &PartitionId| {
        let state = image.topics_by_id.get(&id.topic_id).and_then(|it| it.configs.get(MIRROR_STATE));
        state.is_some_and(|it| it == MirrorState::Stopping.name())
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

async fn advance(broker: &Broker, view: &View, stopped: &Stopped) -> Result<(), ServiceError> {
    let now_ms = broker.clock.now_ms();
    let reports = lock(&broker.state::<Mirrors>().reports)
        .iter()
        .map(|(name, it)| (name.clone(), it.promotions.clone()))
        .collect();
    let step = Step { stopped: stopped.clone(), now_ms, waits: reports };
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
        let stopped = after.mirrors.get(name).into_iter().flat_map(|it| it.stopped.keys());
        for topic in stopped.filter(|it| mirror.topics.contains_key(it.as_str())) {
            tracing::info!(mirror = name, topic, "the topic is no longer mirrored, and accepts writes");
        }
    }
    Ok(())
}

struct Step {
    stopped: Stopped,
    now_ms: i64,
    /// What each promotion of each mirror waits for.
    waits: HashMap<String, BTreeMap<i64, String>>,
}

impl Step {
    /// The promotion of a whole mirror includes the topics that were found after it began.
    fn widen_promotion(&self, mirror: &Mirror, edits: &mut MirrorEdits) {
        let deadline_ms =
            mirror.topics.values().filter(|it| it.closes_mirror()).find_map(|it| it.promotion());
        let Some(deadline_ms) = deadline_ms.filter(|it| *it >= self.now_ms) else { return };
        for topic in mirror.topics.values().filter(|it| it.state == MirrorState::Mirroring) {
            changes::begin_promotion(topic, deadline_ms, true, edits);
        }
    }

    fn plan(&self, image: &MetadataImage, view: &View, edits: &mut MirrorEdits) {
        for mirror in view.mirrors.values() {
            safeguards::restore_missing(image, mirror, edits);
            self.widen_promotion(mirror, edits);
        }
        for (name, topic) in
            view.mirrors.iter().flat_map(|(name, it)| it.topics.values().map(move |topic| (name, topic)))
        {
            if let Some(deadline_ms) = topic.promotion().filter(|it| *it < self.now_ms) {
                let wait = self.waits.get(name).and_then(|it| it.get(&deadline_ms));
                let note = format!(
                    "the promotion timed out: {}",
                    wait.map_or("the source did not respond", String::as_str)
                );
                store_topic(topic, edits, |it| it.note = Some(note));
                set_state(topic, MirrorState::Mirroring, edits);
            }
            let ends =
                topic.indexes().map(|index| self.stopped.get(&PartitionId::new(topic.id(), index)).copied());
            if let Some(ends) = ends.collect::<Option<Vec<_>>>()
                && !topic.state.is_copying()
            {
                let stopped = StoppedTopic {
                    id: topic.id(),
                    source_id: topic.source_id,
                    ends,
                    missed: topic.missed(),
                    has_safeguards: true,
                    stopped_ms: self.now_ms,
                };
                edits.stored.push(stored::entry(stored::stopped_key(name, topic.name()), &stopped));
                let mut configs = topic.info.configs.clone();
                configs.retain(|name, _| MIRROR_SETTINGS.iter().all(|it| it.name != name));
                safeguards::add_at_stop(image, topic, &mut configs);
                edits.topics.push((topic.id(), configs));
            }
        }
        let is_mirrored = |key: &str| {
            let topic =
                key.split('/').next().and_then(|id| image.topics_by_id.get(&id.parse::<uuid::Uuid>().ok()?));
            topic.is_some_and(|it| it.configs.contains_key(MIRROR_STATE))
        };
        for prefix in [stored::TOPICS, stored::PARTITIONS] {
            let unused = stored::under(image, prefix).filter(|(key, _)| !is_mirrored(key));
            edits.removed.extend(unused.map(|(key, _)| format!("{prefix}{key}")));
        }
    }
}
