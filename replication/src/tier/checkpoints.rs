//! Takes *checkpoints*: the committed offsets of groups and queues, as of a time up to which all records are in the
//! bucket. A restore starts from them. A checkpoint has a *snapshot* of each partition of the group topic
//! (`__consumer_offsets`), which is a copy of its log in the bucket.
//!
//! The controller takes one in each upload interval, and when an operator asks for a *flush*. Each attempt is a
//! *round*:
//!
//! ```text
//!  snapshot the group topic ─> read all high watermarks ─> upload up to them ─> upload the metadata, with the checkpoint
//! ```
//! A client writes its results before it commits an offset, so they are below the high watermarks that are read after the
//! snapshot. A restored offset therefore never skips work whose results are lost. This depends on the order of the steps,
//! and not on clocks.
//!
//! A partition that cannot be uploaded blocks the round, and the previous checkpoint stays. `messages` has the
//! controller's requests, and `handlers` what a node does with them.

mod handlers;
pub(crate) mod messages;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use futures_util::{StreamExt, future::join_all, stream};
use log_store::{LeaderEpoch, coverage};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use self::messages::{Answer, Request, Step};
use super::{
    CheckpointStatus, Pending, TICK, Tier, archive_supervisor::ArchiveSupervisor, resources::SharedResources,
};
#[cfg(test)]
use crate::tests::planted::{self, Bug};
use crate::{
    NodeId, ReplicationError,
    archive::{
        checkpoint::{Checkpoint, Position, Snapshot, snapshot_key},
        document::Writer,
        object::Name,
    },
    lock,
    membership::Membership,
    metadata::{MetadataImage, TopicInfo},
    peers::{NodeRequest, RETRY, TIMEOUT},
    replicas::log_config,
};

/// After this time, a partition that holds a round back is reported, and fails a flush.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(5);
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);
const CONCURRENT_SNAPSHOTS: usize = 8;
/// Keeps requests small, because they share a connection with the heartbeats.
const PARTITIONS_PER_REQUEST: usize = 1000;

pub(super) struct Checkpointer {
    tier: Weak<Tier>,
    resources: Arc<SharedResources>,
    membership: Arc<Membership>,
    supervisor: Arc<ArchiveSupervisor>,
    /// Locked by each round.
    round_lock: Arc<tokio::sync::Mutex<()>>,
    /// Signals a flush, which cancels the periodic round: that round may wait for long, and its snapshots are too old for
    /// the flush.
    flushes: watch::Sender<()>,
    round_status: Mutex<RoundStatus>,
}

struct RoundStatus {
    /// When the last successful round began. Before the first one, when this node started.
    last_round: Instant,
    last_failure: Option<Instant>,
    /// Why the checkpoint is not renewed.
    holdup: Option<String>,
}

/// One attempt to take a checkpoint.
#[derive(Clone, Copy)]
struct Round {
    /// The controller's identity in the bucket: its epoch, and the archive's generation, which each restore raises.
    writer: Writer,
    /// Whether an operator waits for it.
    is_flush: bool,
}

impl Checkpointer {
    pub(super) fn new(
        tier: &Weak<Tier>,
        resources: &Arc<SharedResources>,
        membership: &Arc<Membership>,
        supervisor: &Arc<ArchiveSupervisor>,
    ) -> Arc<Self> {
        Arc::new(Self {
            tier: Weak::clone(tier),
            resources: Arc::clone(resources),
            membership: Arc::clone(membership),
            supervisor: Arc::clone(supervisor),
            round_lock: Arc::default(),
            flushes: watch::Sender::new(()),
            round_status: Mutex::new(RoundStatus {
                last_round: Instant::now(),
                last_failure: None,
                holdup: None,
            }),
        })
    }

    /// `None` unless this node is the controller, and has uploaded the metadata.
    pub(super) fn status(&self) -> Option<CheckpointStatus> {
        let uploaded = self.supervisor.checkpoint_of_epoch(self.controller_epoch().ok()?)?;
        Some(CheckpointStatus {
            taken_ms: uploaded.checkpoint.map(|checkpoint| checkpoint.taken_ms),
            holdup: lock(&self.round_status).holdup.clone(),
        })
    }

    pub(super) fn due_work(self: &Arc<Self>) -> Option<Pending<()>> {
        let taken_ms = self.status()?.taken_ms;
        if !self.supervisor.is_usable() || !self.is_due(taken_ms) {
            return None;
        }

        let mut flushes = self.flushes.subscribe();
        let round_lock = Arc::clone(&self.round_lock).try_lock_owned().ok()?;
        let this = Arc::clone(self);
        Some(Box::pin(async move {
            let _round_guard = round_lock;
            let is_flush = false;
            tokio::select! {
                biased;
                _ = flushes.changed() => Ok(()),
                result = this.run_round(is_flush) => result,
            }
        }))
    }

    fn is_due(&self, taken_ms: Option<i64>) -> bool {
        // A round comes shortly before the partitions would upload by themselves, and restarts their intervals. So it
        // adds no uploads.
        let period = self.resources.upload_interval().mul_f64(0.9);
        let round_status = lock(&self.round_status);
        if round_status.last_failure.is_some_and(|at| at.elapsed() < period.min(BLOCKED_TIMEOUT)) {
            return false;
        }

        // The checkpoint's own age counts too, because the nodes may restart more often than the interval.
        let now_ms = (self.resources.context.options.now)();
        let age_ms = taken_ms.map_or(0, |taken_ms| now_ms.saturating_sub(taken_ms).max(0));
        round_status.last_round.elapsed().max(Duration::from_millis(age_ms.cast_unsigned())) >= period
    }

    /// Takes a checkpoint that has all offsets which were committed before this call.
    pub(super) async fn flush(&self) -> Result<(), ReplicationError> {
        self.supervisor.require_writable().await?;
        self.flushes.send_replace(());
        let _round_guard = self.round_lock.lock().await;

        if self.status().is_none() {
            self.supervisor.flush().await?;
        }
        let is_flush = true;
        self.run_round(is_flush).await
    }

    /// Runs a round, and records its result.
    async fn run_round(&self, is_flush: bool) -> Result<(), ReplicationError> {
        let begun = Instant::now();
        let round = Round { writer: self.resources.writer(self.controller_epoch()?)?, is_flush };
        let result = Box::pin(self.renew_checkpoint(round)).await;

        let mut round_status = lock(&self.round_status);
        match &result {
            Ok(obstacle) => {
                *round_status =
                    RoundStatus { last_round: begun, last_failure: None, holdup: obstacle.clone() }
            }
            Err(error) => {
                round_status.last_failure = Some(Instant::now());
                round_status.holdup = Some(error.to_string());
            }
        }
        result.map(drop)
    }

    /// Replaces the checkpoint. If the cluster can take none, removes the last one, and returns why.
    async fn renew_checkpoint(&self, round: Round) -> Result<Option<String>, ReplicationError> {
        let context = &self.resources.context;
        let archive = context.archive()?;
        let epoch = round.writer.epoch;

        // Snapshots are reused only after this controller has uploaded the metadata. Until then, an earlier controller
        // could still delete them.
        let previous =
            self.supervisor.checkpoint_of_epoch(epoch).ok_or(ReplicationError::NotLeader)?.checkpoint;
        let mut listed = archive.snapshots().await?;
        let mut reusable = previous.as_ref().map(|previous| previous.snapshots.clone()).unwrap_or_default();
        reusable.retain(|snapshot| listed.contains(&snapshot.name));

        let obstacle = self.why_impossible(&context.metadata());
        let checkpoint = match obstacle {
            Some(_) => None,
            None => Some(Arc::new(self.take_checkpoint(round, &reusable).await?)),
        };

        // Delete the snapshots that are not kept, except those of a later controller, which may be about to use them.
        let kept = checkpoint.as_ref().map_or(&[][..], |checkpoint| &checkpoint.snapshots);
        listed.retain(|name| (name.generation, name.epoch) <= (round.writer.generation, epoch));
        listed.retain(|name| kept.iter().all(|snapshot| snapshot.name != *name));
        let unused: Vec<_> = listed.into_iter().map(snapshot_key).collect();

        // If only the checkpoint's time has changed, it can wait for the next periodic upload of the metadata.
        let has_changed = kept != reusable || checkpoint.is_some() != previous.is_some();
        self.supervisor.set_checkpoint(epoch, checkpoint);
        if round.is_flush || has_changed || !unused.is_empty() {
            self.supervisor.flush().await?;
            if self.controller_epoch()? != epoch {
                return Err(ReplicationError::NotLeader);
            }
            // The next round lists them again.
            if let Err(error) = archive.delete(&unused).await {
                tracing::warn!(%error, "failed to delete earlier snapshots of the offsets; will retry");
            }
        }
        Ok(obstacle)
    }

    /// Why the cluster cannot take checkpoints.
    fn why_impossible(&self, image: &MetadataImage) -> Option<String> {
        let topic = self.group_topic(image)?;
        if self.is_uploaded(image, topic) { None } else { Some(format!("{} is not uploaded", topic.name)) }
    }

    /// Snapshots the group partitions that have changed, and then waits until every partition is uploaded up to its high
    /// watermark.
    async fn take_checkpoint(
        &self,
        round: Round,
        reusable: &[Snapshot],
    ) -> Result<Checkpoint, ReplicationError> {
        let taken_ms = (self.resources.context.options.now)();
        let image = self.resources.controller_client.confirmed_metadata().await?;
        let group_partitions = self.group_topic(&image).map(start_positions).unwrap_or_default();

        let mut snapshots = Vec::new();
        let mut changed = Vec::new();
        for position in self.high_watermarks(round, &image, group_partitions).await? {
            match reusable.iter().find(|snapshot| snapshot.position == position) {
                Some(snapshot) => snapshots.push(*snapshot),
                None => changed.push(position),
            }
        }
        coverage::mark_if("a checkpoint reuses a snapshot", || !snapshots.is_empty());
        for (position, answer) in self.ask_leaders_until_done(round, Step::Snapshot, changed).await? {
            if let Answer::SnapshotStored(name) = answer {
                snapshots.push(Snapshot { position, name });
            }
        }
        snapshots.sort_unstable_by_key(|snapshot| snapshot.position.partition);

        // Read the metadata again: a client may have written its results to a topic that was created a moment ago.
        let image = self.resources.controller_client.confirmed_metadata().await?;
        let uploaded = image.topics.values().filter(|topic| self.is_uploaded(&image, topic));
        let partitions = uploaded.flat_map(|topic| start_positions(topic)).collect();
        let wanted = self.high_watermarks(round, &image, partitions).await?;
        test_hook! {
            if planted::has(Bug::CheckpointBeforeUploads) {
                return Ok(Checkpoint { taken_ms, ends: Vec::new(), snapshots });
            }
        }

        let reached = self.ask_leaders_until_done(round, Step::Upload, wanted).await?;
        let mut ends = Vec::new();
        for (position, answer) in reached {
            if let Answer::Leader { epoch, offset } = answer {
                ends.push(Position { epoch, offset, ..position });
            }
        }
        Ok(Checkpoint { taken_ms, ends, snapshots })
    }

    /// The high watermarks of these partitions, as of some time after this call. Omits the empty ones.
    ///
    /// A deposed leader would report too little. To confirm its leadership, a partition has to wake from hibernation. That
    /// is not needed if each of its replicas reports that it knows of no later epoch.
    async fn high_watermarks(
        &self,
        round: Round,
        image: &MetadataImage,
        partitions: Vec<Position>,
    ) -> Result<Vec<Position>, ReplicationError> {
        let mut by_node: BTreeMap<NodeId, Vec<Position>> = BTreeMap::new();
        for position in &partitions {
            for node in &image.topics_by_id[&position.topic].partitions[position.partition as usize] {
                by_node.entry(*node).or_default().push(*position);
            }
        }
        let mut surveyed: BTreeMap<_, Vec<Answer>> = BTreeMap::new();
        for (position, answer) in self.ask_nodes(round, Step::ReportRole, by_node).await {
            surveyed.entry((position.topic, position.partition)).or_default().push(answer);
        }

        let mut answers = Vec::new();
        let mut unconfirmed = Vec::new();
        for position in partitions {
            let replicas = surveyed.remove(&(position.topic, position.partition)).unwrap_or_default();
            match undisputed_leader(&replicas) {
                Some(answer) => answers.push((position, answer)),
                None => unconfirmed.push(position),
            }
        }
        answers.extend(self.ask_leaders_until_done(round, Step::ConfirmLeadership, unconfirmed).await?);

        let mut ends = Vec::new();
        for (position, answer) in answers {
            if let Answer::Leader { epoch, offset: offset @ 1.. } = answer {
                ends.push(Position { epoch, offset, ..position });
            }
        }
        Ok(ends)
    }

    /// Repeats a step until each leader has done it. Omits the partitions that are deleted meanwhile, or no longer uploaded.
    ///
    /// A periodic round waits for as long as this node is the controller. If it started over with newer offsets, lagging
    /// uploads would never reach them.
    async fn ask_leaders_until_done(
        &self,
        round: Round,
        step: Step,
        mut remaining: Vec<Position>,
    ) -> Result<Vec<(Position, Answer)>, ReplicationError> {
        let mut done = Vec::new();
        let mut pause = RETRY;
        let mut blocked_since = None;
        while !remaining.is_empty() {
            let image = self.resources.context.metadata();
            if self.controller_epoch()? != round.writer.epoch || self.status().is_none() {
                return Err(ReplicationError::NotLeader);
            }
            if let Some(obstacle) = self.why_impossible(&image) {
                return Err(ReplicationError::Bucket(obstacle));
            }

            let mut holdup = None;
            for (position, answer) in
                self.ask_leaders_once(round, step, &image, std::mem::take(&mut remaining)).await
            {
                match answer {
                    Answer::Leader { .. } | Answer::SnapshotStored(_) => done.push((position, answer)),
                    Answer::UploadsDisabled => {}
                    Answer::Uploading | Answer::Follower { .. } => remaining.push(position),
                    Answer::Blocked(reason) => {
                        let topic = &image.topics_by_id[&position.topic].name;
                        holdup.get_or_insert_with(|| format!("{topic}-{}: {reason}", position.partition));
                        remaining.push(position);
                    }
                }
            }

            match holdup {
                None => blocked_since = None,
                Some(_) if blocked_since.get_or_insert_with(Instant::now).elapsed() < BLOCKED_TIMEOUT => {}
                Some(holdup) if round.is_flush => {
                    return Err(ReplicationError::Bucket(format!("the offsets wait for {holdup}")));
                }
                Some(holdup) => {
                    coverage::mark("a partition holds a checkpoint back");
                    lock(&self.round_status).holdup = Some(format!("the offsets wait for {holdup}"));
                }
            }
            if !remaining.is_empty() {
                sleep(pause).await;
                pause = TICK.min(2 * pause);
            }
        }
        Ok(done)
    }

    async fn ask_leaders_once(
        &self,
        round: Round,
        step: Step,
        image: &MetadataImage,
        partitions: Vec<Position>,
    ) -> Vec<(Position, Answer)> {
        let mut answers = Vec::new();
        let mut by_leader: BTreeMap<NodeId, Vec<Position>> = BTreeMap::new();
        let mut is_uploaded = BTreeMap::new();
        for position in partitions {
            let Some(topic) = image.topics_by_id.get(&position.topic) else { continue };
            if !*is_uploaded.entry(topic.id).or_insert_with(|| self.is_uploaded(image, topic)) {
                continue;
            }
            match self.membership.leader(topic, position.partition) {
                Some(leader) => by_leader.entry(leader.node).or_default().push(position),
                None => answers.push((position, Answer::Blocked("it has no leader".to_owned()))),
            }
        }

        answers.extend(self.ask_nodes(round, step, by_leader).await);
        answers
    }

    /// Returns one answer for each partition and node.
    async fn ask_nodes(
        &self,
        round: Round,
        step: Step,
        by_node: BTreeMap<NodeId, Vec<Position>>,
    ) -> Vec<(Position, Answer)> {
        let asked =
            by_node.into_iter().map(|(node, partitions)| self.ask_node(round, step, node, partitions));
        join_all(asked).await.into_iter().flatten().collect()
    }

    async fn ask_node(
        &self,
        round: Round,
        step: Step,
        node: NodeId,
        partitions: Vec<Position>,
    ) -> Vec<(Position, Answer)> {
        let per_request = if step == Step::Snapshot { 1 } else { PARTITIONS_PER_REQUEST };
        let concurrency = if step == Step::Snapshot { CONCURRENT_SNAPSHOTS } else { 1 };

        let mut requests = Vec::new();
        for chunk in partitions.chunks(per_request) {
            // Each attempt has a name of its own. A delayed write must not put a later state into a checkpoint.
            let random = self.resources.context.replicas.store.as_ref().map_or(0, |store| store.random());
            let name = Name { generation: round.writer.generation, epoch: round.writer.epoch, random };
            requests.push(Request { step, name, partitions: chunk.to_vec() });
        }

        let sent = stream::iter(requests).map(|request| async move {
            let count = request.partitions.len();
            match self.send(node, request).await {
                Ok(answers) if answers.len() == count => answers,
                Ok(_) => vec![Answer::Blocked(format!("the response of node {node} is incomplete")); count],
                Err(reason) => vec![Answer::Blocked(format!("node {node}: {reason}")); count],
            }
        });
        let answers: Vec<_> = sent.buffered(concurrency).collect().await;
        partitions.into_iter().zip(answers.into_iter().flatten()).collect()
    }

    async fn send(&self, node: NodeId, request: Request) -> Result<Vec<Answer>, String> {
        let context = &self.resources.context;
        if node == context.node_id() {
            let answers = self.tier.upgrade().ok_or("it is stopping")?.answer(request);
            return answers.await.map_err(|error| error.to_string());
        }

        let peer_transport = context.peer_transport.as_ref().ok_or("it is unknown")?;
        let address = peer_transport.registry.address_of_node(node).ok_or("it has no address")?;
        let timeout = if request.step == Step::Snapshot { SNAPSHOT_TIMEOUT } else { TIMEOUT };
        let is_down = async {
            while self.membership.is_alive(node) {
                sleep(TICK).await;
            }
        };
        let response = tokio::select! {
            biased;
            () = is_down => return Err("it is down".to_owned()),
            response = peer_transport.send_request(&address, NodeRequest::Checkpoint, request.encode(), timeout) => {
                response.map_err(|failure| failure.to_string())?
            }
        };
        Answer::decode_all(response).map_err(|corrupt| corrupt.0.to_owned())
    }

    fn controller_epoch(&self) -> Result<LeaderEpoch, ReplicationError> {
        Ok(self.resources.context.metadata.offsets()?.epoch)
    }

    fn group_topic<'a>(&self, image: &'a MetadataImage) -> Option<&'a TopicInfo> {
        let name = self.resources.context.options.tier.as_ref()?.group_topic;
        image.topics.get(name).map(|topic| &**topic)
    }

    fn is_uploaded(&self, image: &MetadataImage, topic: &TopicInfo) -> bool {
        let context = &self.resources.context;
        let is_group_topic = self.group_topic(image).is_some_and(|group_topic| group_topic.id == topic.id);
        let is_eligible = is_group_topic || !context.options.internal_topics.contains(&&*topic.name);
        is_eligible && log_config(topic, &context.replicas.log_defaults(image)).remote.uploads()
    }
}

/// A `Position` for each partition of the topic. Its epoch and offset are placeholders, until a leader reports them.
fn start_positions(topic: &TopicInfo) -> Vec<Position> {
    let at_start = |partition| Position { topic: topic.id, partition, epoch: LeaderEpoch::ZERO, offset: 0 };
    topic.indexes().map(at_start).collect()
}

/// The leader's answer to `Step::ReportRole`, if all other replicas have answered that they know of no later epoch.
fn undisputed_leader(replicas: &[Answer]) -> Option<Answer> {
    let mut leader = None;
    let mut latest_term = 0;
    for answer in replicas {
        match answer {
            Answer::Leader { epoch, .. } if leader.is_none() => leader = Some((epoch.term(), answer)),
            Answer::Follower { term } => latest_term = latest_term.max(*term),
            _ => return None,
        }
    }

    let (term, answer) = leader?;
    (latest_term <= term).then(|| answer.clone())
}
