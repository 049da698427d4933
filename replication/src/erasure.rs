//! A node's part in the erasures that the metadata lists. `metadata::erasures` describes their stages.
//!
//! Each stage has a loop of its own, so that a bucket that hangs delays no rewrite of a segment. A loop does the work
//! that the image says is left, and reports it to the controller. Every step can be repeated, so a node that restarts
//! needs no state of its own.

mod replicas;
mod sweep;

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::{StreamExt, stream};

use crate::{
    Partition, ReplicationError,
    context::NodeContext,
    controller::{Controller, client::ControllerClient},
    metadata::{
        MetadataImage, TopicInfo,
        erasures::{ErasureKey, Report, Stage, Step, Unfinished},
    },
    peers::{NodeRequest, TIMEOUT},
    tier::Tier,
};

/// How often a loop looks at the unfinished erasures, besides when they change.
const INTERVAL: Duration = Duration::from_millis(200);
/// The pause after a step has failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The partitions whose objects are replaced at the same time.
const CONCURRENT_PARTITIONS: usize = 4;
/// A longer reason is truncated, because it goes into the metadata.
const MAX_REASON_BYTES: usize = 400;

pub(crate) struct Eraser {
    context: Arc<NodeContext>,
    controller: Arc<Controller>,
    controller_client: Arc<ControllerClient>,
    tier: Arc<Tier>,
}

/// An unfinished erasure, as one image shows it.
struct Task {
    key: ErasureKey,
    unfinished: Arc<Unfinished>,
    /// `None` if the topic is deleted.
    topic: Option<Arc<TopicInfo>>,
    /// This node's replica.
    partition: Option<Arc<Partition>>,
}

/// Waits between the rounds of a loop.
struct Rounds {
    eraser: Weak<Eraser>,
    changed: tokio::sync::watch::Receiver<()>,
    /// `None` while the cluster has no unfinished erasure.
    pause: Option<Duration>,
}

impl Rounds {
    fn new(eraser: Weak<Eraser>) -> Option<Self> {
        let changed = eraser.upgrade()?.context.replicas.erasures_changed.subscribe();
        Some(Self { eraser, changed, pause: Some(Duration::ZERO) })
    }

    /// The erasures in `stage`, once there are some. `None` when the node is dropped.
    async fn next(&mut self, stage: Stage) -> Option<(Arc<Eraser>, Vec<Task>)> {
        loop {
            match self.pause {
                Some(RETRY_INTERVAL) => tokio::time::sleep(RETRY_INTERVAL).await,
                Some(pause) => drop(tokio::time::timeout(pause, self.changed.changed()).await),
                None => self.changed.changed().await.ok()?,
            }

            let eraser = self.eraser.upgrade()?;
            let image = eraser.context.metadata();
            self.pause = (!image.erasures.unfinished.is_empty()).then_some(INTERVAL);
            let tasks = eraser.tasks(&image, stage);
            if !tasks.is_empty() {
                return Some((eraser, tasks));
            }
        }
    }

    /// Sends the reports of a round to the controller. If that fails, the next round has them again.
    async fn report(&mut self, eraser: &Eraser, mut reports: Vec<Report>) {
        if reports.iter().any(|report| matches!(report.step, Step::Problem(_))) {
            self.pause = Some(RETRY_INTERVAL);
        }
        let image = eraser.context.metadata();
        reports.retain(|report| image.plan_report(report.clone()).is_some());
        if reports.is_empty() {
            return;
        }

        for report in &reports {
            if let Step::Problem(reason) = &report.step {
                tracing::warn!(
                    partition = report.key.partition,
                    reason,
                    "an erasure cannot go on; will retry"
                );
            }
        }
        if let Err(error) = eraser.send(reports).await {
            tracing::debug!(%error, "failed to report the progress of an erasure; will retry");
        }
    }
}

impl Eraser {
    pub(crate) fn new(
        context: &Arc<NodeContext>,
        controller: &Arc<Controller>,
        controller_client: &Arc<ControllerClient>,
        tier: &Arc<Tier>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            controller: Arc::clone(controller),
            controller_client: Arc::clone(controller_client),
            tier: Arc::clone(tier),
        })
    }

    fn tasks(&self, image: &MetadataImage, stage: Stage) -> Vec<Task> {
        let mut tasks = Vec::new();
        for (&key, unfinished) in &image.erasures.unfinished {
            if image.erasure_stage(key, &unfinished.progress) != stage {
                continue;
            }
            let topic = image.erased_topic(key, &unfinished.progress).cloned();
            let topic_id = topic.as_ref().map_or(unfinished.progress.topic_id, |topic| topic.id);
            let partition = self.context.partition(topic_id, key.partition);
            tasks.push(Task { key, unfinished: Arc::clone(unfinished), topic, partition });
        }
        tasks
    }

    /// The report of a step that has ended, or of why it has not. A change of the leader is no problem.
    fn report_of(&self, task: &Task, result: Result<Step, ReplicationError>) -> Option<Report> {
        let step = match result {
            Ok(step) => step,
            Err(
                ReplicationError::NotLeader | ReplicationError::Stopping | ReplicationError::TopicDeleted,
            ) => {
                return None;
            }
            Err(error) => {
                let mut reason = error.to_string();
                reason.truncate(reason.floor_char_boundary(MAX_REASON_BYTES));
                Step::Problem(reason)
            }
        };
        let progress = &task.unfinished.progress;
        let version = match step {
            Step::Replica(_) | Step::Problem(_) => progress.begun,
            Step::Bucket | Step::Sweep => progress.restarted,
        };
        Some(Report { key: task.key, node: self.context.node_id(), version, step })
    }

    async fn send(&self, reports: Vec<Report>) -> Result<(), String> {
        if self.controller.handles_metadata_changes() {
            return self.controller.note_erasure_reports(reports).await.map_err(|error| error.to_string());
        }
        let body = Report::encode_all(&reports);
        let sent = self.controller_client.request_controller_with_retry(NodeRequest::Erasure, body, TIMEOUT);
        sent.await.map(drop).map_err(|error| error.to_string())
    }
}

/// Rewrites this node's replicas, until the node is dropped.
pub(crate) async fn erase_replicas(eraser: Weak<Eraser>) {
    let Some(mut rounds) = Rounds::new(eraser) else { return };
    let mut markers = replicas::RollMarkers::default();
    while let Some((eraser, tasks)) = rounds.next(Stage::Replicas).await {
        markers.append(&tasks);
        let reports = eraser.rewrite_replicas(&tasks).await;
        rounds.report(&eraser, reports).await;
    }
}

/// Replaces the objects of the partitions that this node leads, until the node is dropped.
pub(crate) async fn erase_objects(eraser: Weak<Eraser>) {
    let Some(mut rounds) = Rounds::new(eraser) else { return };
    while let Some((eraser, tasks)) = rounds.next(Stage::Bucket).await {
        let mut work = Vec::new();
        for task in &tasks {
            let Some(leader) = task.partition.as_ref().filter(|partition| partition.is_leader()) else {
                continue;
            };
            let eraser = &eraser;
            work.push(async move {
                let erased = eraser.tier.erase(leader, Arc::clone(&task.unfinished.erasure)).await;
                eraser.report_of(task, erased.map(|()| Step::Bucket))
            });
        }
        let reports: Vec<_> = stream::iter(work).buffered(CONCURRENT_PARTITIONS).collect().await;
        rounds.report(&eraser, reports.into_iter().flatten().collect()).await;
    }
}

/// Clears this node's WAL, caches and unclaimed files, until the node is dropped.
pub(crate) async fn sweep_node(eraser: Weak<Eraser>) {
    let Some(mut rounds) = Rounds::new(eraser) else { return };
    let mut sweep = sweep::Sweep::default();
    while let Some((eraser, tasks)) = rounds.next(Stage::Sweep).await {
        let reports = sweep.advance(&eraser, &tasks).await;
        rounds.report(&eraser, reports).await;
    }
}
