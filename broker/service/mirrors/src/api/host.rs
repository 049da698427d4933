//! This cluster, as the `mirror` crate may use it.

use std::{collections::HashMap, sync::Arc};

use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    lock,
    memory::Budget,
};
use consumer_groups::assigned::PartitionId;
use futures_util::future::BoxFuture;
use log_store::config::LogConfig;
use replication::Node;
use tokio::time::Instant;
use uuid::Uuid;

use super::{
    GroupNotes, GroupOffsets, HeldOffset, Mirror, MirroredTopic, PartitionProgress, SourceReport,
    SourceTopic, View, replica::Replica, source::Source, stopped::StoppedCopies,
};
use crate::{
    Mirrors, changes, group_notes, groups, progress,
    readiness::{Obstacle, schedule_obstacles},
    topics, view,
};

/// The time at which a topic last caught up is stored this often, or four times in a compacted topic's `delete.retention.ms`.
const CAUGHT_UP_INTERVAL_MS: std::ops::RangeInclusive<i64> = 5000..=3_600_000;

/// The identity of the mirrors, which may write mirrored topics and the offsets of any group.
#[derive(Clone)]
pub struct Host(pub(super) Arc<Broker>);

impl Host {
    /// Only startup code holds the broker's `node`, so a front end cannot create this identity.
    ///
    /// # Panics
    /// If `node` is not the broker's node.
    pub fn new(broker: &Arc<Broker>) -> Self {
        Self(Arc::clone(broker))
    }

    /// `source` must not hold this identity, or the broker would never be dropped.
    pub fn set_source(&self, source: Box<dyn Source>) {
        self.0.state::<Mirrors>().source.get_or_init(|| source);
    }

    pub fn broker(&self) -> &Broker {
        &self.0
    }

    pub fn view(&self) -> Arc<View> {
        view::current(&self.0)
    }

    pub fn mirror(&self, name: &str) -> Option<Arc<Mirror>> {
        self.view().mirrors.get(name).cloned()
    }

    pub fn is_controller(&self) -> bool {
        self.0.node().handles_metadata_changes()
    }

    /// The share of the clients' memory that all mirrors have together.
    pub fn budget(&self) -> Budget {
        self.0.budget.of_user("mirrors".to_owned())
    }

    pub fn count_copied(&self, mirror: &str, bytes: usize) {
        *lock(&self.0.state::<Mirrors>().copied_bytes).entry(mirror.to_owned()).or_default() += bytes as u64;
    }

    /// Drops what is known about deleted mirrors, and about partitions that this node no longer leads.
    pub fn forget_unused(&self) {
        progress::forget_unused(&self.0);
    }

    /// The partitions to copy that this node leads, except those for which `is_open` holds.
    pub async fn open_replicas(
        &self,
        mirror: &str,
        is_open: &(dyn Fn(PartitionId) -> bool + Sync),
    ) -> Result<Vec<Replica>, ServiceError> {
        let broker = &self.0;
        let mut led = Vec::new();
        for topic in self.view().mirror(mirror)?.copied() {
            let Some(local) = broker.partitions().topic_by_id(topic.id()) else { continue };
            let new = topic.indexes().filter(|index| {
                !is_open(PartitionId::new(topic.id(), *index)) && topic.divergence(*index).is_none()
            });
            let replicas = new.filter_map(|index| broker.partitions().replica(&local, index).ok());
            led.extend(replicas.filter_map(|it| Some((it.offsets().ok()?.epoch, it))));
        }
        if led.is_empty() {
            return Ok(Vec::new());
        }
        broker.node().confirmed_metadata().await?;
        let confirmed = Arc::clone(self.view().mirror(mirror)?);
        led.retain(|(_, it)| {
            let topic = confirmed.topics.get(it.topic()).filter(|topic| topic.id() == it.topic_id());
            topic.is_some_and(|topic| topic.state.is_copying() && topic.divergence(it.index()).is_none())
        });
        Ok(led.into_iter().map(|(epoch, partition)| Replica::new(broker, partition, epoch)).collect())
    }

    /// Changes what the status says about a mirror's source.
    pub fn report(&self, mirror: &str, change: impl FnOnce(&mut SourceReport)) {
        let mut reports = lock(&self.0.state::<Mirrors>().reports);
        let report = reports.entry(mirror.to_owned()).or_default();
        report.since.get_or_insert_with(Instant::now);
        change(report);
    }

    /// What the leaders know about each partition.
    pub fn progress<'a>(&'a self, mirror: &'a str) -> BoxFuture<'a, HashMap<PartitionId, PartitionProgress>> {
        Box::pin(progress::gather(&self.0, mirror, &[]))
    }

    /// Lets retention delete the records below these offsets. A replica that misses this reports its start again.
    pub fn follow_starts<'a>(
        &'a self,
        mirror: &'a str,
        starts: &'a [(PartitionId, i64)],
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move { _ = progress::gather(&self.0, mirror, starts).await })
    }

    /// Creates, grows and alters topics to match the source's, and reports what could not be done.
    pub fn sync_topics<'a>(&'a self, mirror: &'a str, sources: &'a [SourceTopic]) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            self.report(mirror, |report| report.wanted = sources.iter().map(|it| it.name.clone()).collect());
            let topics::Synced { skipped, notes } = topics::sync(&self.0, mirror, sources).await;
            self.report(mirror, |report| {
                for (topic, reason) in
                    skipped.iter().filter(|(topic, it)| report.skipped.get(*topic) != Some(it))
                {
                    tracing::warn!(mirror, topic, "the topic cannot be mirrored: {reason}");
                }
                report.skipped = skipped;
                report.notes = notes;
            });
        })
    }

    /// Why a topic of the source has no copy, if an attempt to create one has failed.
    pub fn skip_reason(&self, mirror: &str, topic: &str) -> Option<String> {
        lock(&self.0.state::<Mirrors>().reports).get(mirror)?.skipped.get(topic).cloned()
    }

    /// Whether the source's topic is known to belong to a temporary queue.
    pub fn is_temporary(&self, mirror: &str, topic: &str) -> bool {
        lock(&self.0.state::<Mirrors>().reports)
            .get(mirror)
            .is_some_and(|report| report.temporary.contains(topic))
    }

    /// Makes one attempt, and returns the offsets that the coordinator has not taken.
    pub fn commit<'a>(
        &'a self,
        copy: &'a GroupOffsets,
    ) -> BoxFuture<'a, Result<Vec<HeldOffset>, ServiceError>> {
        Box::pin(groups::send(&self.0, copy))
    }

    pub fn group_notes(&self, mirror: &str) -> GroupNotes {
        group_notes::read(&self.0.node().metadata(), mirror)
    }

    /// Replaces all notes of the mirror, if they have changed.
    pub fn store_group_notes<'a>(
        &'a self,
        mirror: &'a str,
        notes: GroupNotes,
    ) -> BoxFuture<'a, Result<(), ServiceError>> {
        Box::pin(group_notes::store(&self.0, mirror, notes))
    }

    pub fn schedule_obstacles(&self, mirror: &Mirror) -> Vec<Obstacle> {
        schedule_obstacles(&self.0, mirror)
    }

    /// Whether an operator waits for [`SourceReport::findings`].
    pub fn is_reading_requested(&self, mirror: &str) -> bool {
        lock(&self.0.state::<Mirrors>().reports).get(mirror).is_some_and(|report| report.is_reading_requested)
    }

    /// Like [`Host::is_reading_requested`], for the caller that begins the reading.
    pub fn take_reading_request(&self, mirror: &str) -> bool {
        let mut reports = lock(&self.0.state::<Mirrors>().reports);
        reports.get_mut(mirror).is_some_and(|report| std::mem::take(&mut report.is_reading_requested))
    }

    pub fn stopped_copies(&self, mirror: &Mirror) -> StoppedCopies {
        StoppedCopies::of(&self.0, mirror)
    }

    /// Stores when topics last had all of the source's records, where the stored time is old enough to matter.
    pub fn store_caught_up(
        &self,
        mirror: &str,
        times: Vec<(&MirroredTopic, i64)>,
    ) -> BoxFuture<'_, Result<(), ServiceError>> {
        let interval_ms = |config: &LogConfig| {
            if config.cleanup_policy.compact {
                (config.delete_retention_ms / 4)
                    .clamp(*CAUGHT_UP_INTERVAL_MS.start(), *CAUGHT_UP_INTERVAL_MS.end())
            } else {
                *CAUGHT_UP_INTERVAL_MS.end()
            }
        };
        let due = times.into_iter().filter_map(|(topic, time_ms)| {
            let interval_ms = interval_ms(&self.0.partitions().topic_by_id(topic.id())?.config);
            topic
                .caught_up_ms()
                .is_none_or(|stored| time_ms - stored >= interval_ms)
                .then_some((topic.id(), time_ms))
        });
        let due: HashMap<Uuid, i64> = due.collect();
        if due.is_empty() {
            return Box::pin(std::future::ready(Ok(())));
        }
        let mirror = mirror.to_owned();
        Box::pin(changes::commit(
            &self.0,
            Box::new(move |_, view, edits| {
                for topic in view.mirror(&mirror)?.topics.values() {
                    if let Some(time_ms) = due.get(&topic.id()) {
                        changes::store_topic(topic, edits, |it| it.caught_up_ms = Some(*time_ms));
                    }
                }
                Ok(())
            }),
        ))
    }

    /// Stops the topics of a promotion, which the caller has found complete. `checked` has their IDs and partition counts.
    pub fn finish_promotion<'a>(
        &'a self,
        mirror: &str,
        promotion: i64,
        checked: HashMap<Uuid, usize>,
    ) -> BoxFuture<'a, Result<(), ServiceError>> {
        let mirror = mirror.to_owned();
        Box::pin(async move {
            let state = self.0.state::<Mirrors>();
            let _changing = state.changing.lock().await;
            changes::commit(
                &self.0,
                Box::new(move |_, view, edits| {
                    changes::finish_promotion(view.mirror(&mirror)?, promotion, &checked, edits);
                    Ok(())
                }),
            )
            .await?;
            state.stop_requested.notify_one();
            Ok(())
        })
    }
}
