//! What the tasks of one mirror share: its settings, its report, and the changes that they make in this cluster.

use std::{collections::HashMap, ops::RangeInclusive, sync::Arc};

use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    lock,
    memory::Budget,
};
use futures_util::future::BoxFuture;
use log_store::config::LogConfig;
use tokio::time::Instant;
use uuid::Uuid;

use crate::{
    Mirrors, changes,
    copying::source::Source,
    progress::SourceReport,
    settings::Settings,
    topics::{self, SourceTopic},
    view::{self, Mirror, MirroredTopic},
};

/// The bounds of the interval at which the time when a topic last caught up is stored.
const CAUGHT_UP_INTERVAL_MS: RangeInclusive<i64> = 5000..=3_600_000;

/// One mirror, with one version of its settings. Its tasks start anew when those change.
pub(crate) struct Context {
    pub(super) broker: Arc<Broker>,
    pub(super) name: String,
    pub(super) settings: Arc<Settings>,
    cluster_id: String,
}

impl Context {
    pub(super) fn new(broker: &Arc<Broker>, mirror: &Mirror, settings: &Arc<Settings>) -> Self {
        Self {
            broker: Arc::clone(broker),
            name: mirror.name.clone(),
            settings: Arc::clone(settings),
            cluster_id: mirror.source_cluster_id().to_owned(),
        }
    }

    /// A client of the source, with its own connections.
    pub(super) fn source(&self) -> Source {
        Source::new(&self.settings, Some(self.cluster_id.clone()))
    }

    pub(super) fn now_ms(&self) -> i64 {
        self.broker.clock.now_ms()
    }

    /// The mirror as of the current metadata, unless it is deleted.
    pub(super) fn mirror(&self) -> Option<Arc<Mirror>> {
        view::current(&self.broker).mirrors.get(&self.name).cloned()
    }

    /// The share of the clients' memory that all mirrors have together.
    pub(super) fn budget(&self) -> Budget {
        self.broker.budget.of_user("mirrors".to_owned())
    }

    pub(super) fn count_copied(&self, bytes: usize) {
        let mut copied_bytes = lock(&self.broker.state::<Mirrors>().copied_bytes);
        *copied_bytes.entry(self.name.clone()).or_default() += bytes as u64;
    }

    /// Changes what the status says about the source.
    pub(super) fn report(&self, change: impl FnOnce(&mut SourceReport)) {
        let mut reports = lock(&self.broker.state::<Mirrors>().reports);
        let report = reports.entry(self.name.clone()).or_default();
        report.since.get_or_insert_with(Instant::now);
        change(report);
    }

    /// Reads from the report, if there is one yet.
    pub(super) fn read_report<T>(&self, read: impl FnOnce(&SourceReport) -> T) -> Option<T> {
        lock(&self.broker.state::<Mirrors>().reports).get(&self.name).map(read)
    }

    /// Why a topic of the source has no copy, if an attempt to create one has failed.
    pub(super) fn skip_reason(&self, topic: &str) -> Option<String> {
        self.read_report(|report| report.skipped.get(topic).cloned())?
    }

    /// Whether the source's topic is known to belong to a temporary queue.
    pub(super) fn is_temporary(&self, topic: &str) -> bool {
        self.read_report(|report| report.temporary.contains(topic)).unwrap_or(false)
    }

    /// Whether an operator waits for a fresh reading of the source's groups and end offsets, to see if a cutover is
    /// safe.
    pub(super) fn is_reading_requested(&self) -> bool {
        self.read_report(|report| report.is_reading_requested).unwrap_or(false)
    }

    /// Like [`Context::is_reading_requested`], but also clears the request.
    pub(super) fn take_reading_request(&self) -> bool {
        let mut reports = lock(&self.broker.state::<Mirrors>().reports);
        reports.get_mut(&self.name).is_some_and(|report| std::mem::take(&mut report.is_reading_requested))
    }

    /// Creates, grows and alters topics to match the source's, and reports what could not be done.
    pub(super) fn sync_topics<'a>(&'a self, sources: &'a [SourceTopic]) -> BoxFuture<'a, ()> {
        let mirror = self.name.as_str();
        Box::pin(async move {
            self.report(|report| report.wanted = sources.iter().map(|source| source.name.clone()).collect());

            let topics::Synced { skipped, notes } = topics::sync(&self.broker, mirror, sources).await;

            self.report(|report| {
                for (topic, reason) in &skipped {
                    if report.skipped.get(topic) != Some(reason) {
                        tracing::warn!(mirror, topic, "the topic cannot be mirrored: {reason}");
                    }
                }
                report.skipped = skipped;
                report.notes = notes;
            });
        })
    }

    /// Stores when each topic last had all of the source's records, if its stored time is older than
    /// `caught_up_interval_ms`.
    pub(super) fn store_caught_up(
        &self,
        times: Vec<(&MirroredTopic, i64)>,
    ) -> BoxFuture<'_, Result<(), ServiceError>> {
        let mut due: HashMap<Uuid, i64> = HashMap::new();
        for (topic, time_ms) in times {
            let Some(local) = self.broker.partitions().topic_by_id(topic.id()) else { continue };
            let interval_ms = caught_up_interval_ms(&local.config);
            if topic.caught_up_ms().is_none_or(|stored_ms| time_ms - stored_ms >= interval_ms) {
                due.insert(topic.id(), time_ms);
            }
        }
        if due.is_empty() {
            return Box::pin(std::future::ready(Ok(())));
        }

        let mirror = self.name.clone();
        Box::pin(changes::commit(
            &self.broker,
            Box::new(move |_, view, edits| {
                for topic in view.mirror(&mirror)?.topics.values() {
                    if let Some(time_ms) = due.get(&topic.id()) {
                        changes::store_topic(topic, edits, |stored| stored.caught_up_ms = Some(*time_ms));
                    }
                }
                Ok(())
            }),
        ))
    }

    /// Ends the copying of a promotion's topics, which the caller has found complete. `promotion` is the deadline that
    /// identifies it, and `checked` has the topics' IDs and partition counts.
    pub(super) fn finish_promotion(
        &self,
        promotion: i64,
        checked: HashMap<Uuid, usize>,
    ) -> BoxFuture<'_, Result<(), ServiceError>> {
        let mirror = self.name.clone();
        Box::pin(async move {
            let state = self.broker.state::<Mirrors>();
            let _changing = state.changing.lock().await;
            changes::commit(
                &self.broker,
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

/// How often a topic's catch-up time is stored. That of a compacted topic shows whether the copy may have missed a
/// tombstone, so it is stored four times per `delete.retention.ms`.
fn caught_up_interval_ms(config: &LogConfig) -> i64 {
    let (shortest, longest) = CAUGHT_UP_INTERVAL_MS.into_inner();
    if config.cleanup_policy.compact {
        (config.delete_retention_ms / 4).clamp(shortest, longest)
    } else {
        longest
    }
}
