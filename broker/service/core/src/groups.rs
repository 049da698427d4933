//! The group coordinator: runs a state machine for each partition of `__consumer_offsets`, and provides queries across
//! all groups.
//!
//! The state machine in `consumer-groups` knows nothing of the broker's topics or settings. This module adds the logic
//! that needs them: removing the offsets of deleted topics, and rejecting commits that race with a topic deletion.

pub mod api;
pub mod audit;
pub mod eviction;
mod history;
mod lost_records;
mod new_partitions;
pub mod positions;
pub mod restore;

use std::{
    collections::BTreeSet,
    hash::{BuildHasher, RandomState},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use alluvium_config::{Config, topic_names::CONSUMER_OFFSETS};
use alluvium_protocol::ErrorCode;
use consumer_groups::{
    Coordinator, GroupConfig, GroupError, Outcome, Producer, ProducerId, Record, Request, Response, Token,
    assigned::PartitionId,
    request::{OffsetCommit, Rebalance},
};
use futures_util::future::BoxFuture;
use log_store::config::LogConfig;
use replication::{
    Node, NodeFault, NodeId,
    metadata::{MetadataError, TopicInfo},
};
use tokio::time::Instant;
use uuid::Uuid;

use self::positions::Position;
use crate::{
    broker::{Broker, BrokerInternals},
    configs::group_settings::NodeCatalog,
    context::Context,
    coordinators::{Coordinators, Host, Rejection, StateMachine, kinds::CoordinatorKind},
    error::{HasErrorCode, ServiceError},
    rpc::routing::RouteTarget,
};

/// Requests wait for a loading coordinator until this long after loading began. After that, they fail with
/// COORDINATOR_LOAD_IN_PROGRESS. This time is shorter than any client's request timeout.
const LOAD_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum overhead of a single-record batch, beyond the record's key and value.
const RECORD_OVERHEAD: usize = 80;
/// Maximum overhead of storing one batch in a write-ahead log file.
const WAL_BATCH_OVERHEAD: u64 = 8 << 10;
/// How often to ask the controller about topics that have offsets but are missing from the local metadata.
const UNKNOWN_TOPICS_INTERVAL: Duration = Duration::from_secs(1);

pub fn register(broker: &mut Broker) {
    broker.set_state(Groups::new(broker));
    broker.extend::<dyn CoordinatorKind>(&GroupCoordinators);
    broker.add_task("expired offsets", audit::record_expired);
    lost_records::register(broker);
    api::pauses::register(broker);
    history::register(broker);
    if broker.config().peers.is_some() {
        broker.add_task("offsets of deleted topics", forget_deleted_topics);
    }
}

pub fn has_other_consumers(broker: &Broker, group: &str) -> bool {
    broker.extensions::<dyn GroupUser>().iter().any(|user| user.has_consumers(broker, group))
}

/// A module that keeps state of its own for groups.
pub trait GroupUser: Sync {
    /// Whether the group has consumers that its coordinator does not know.
    fn has_consumers(&self, _: &Broker, _group: &str) -> bool {
        false
    }

    /// Whether clients may not delete the group.
    fn needs(&self, _: &Broker, _group: &str) -> bool {
        false
    }

    /// Runs on the coordinator, before it responds to the deletion.
    fn deleted<'a>(&self, _: &'a Arc<Broker>, _group: &'a str) -> BoxFuture<'a, ()> {
        Box::pin(async {})
    }
}

/// The consumer groups that this node coordinates.
#[derive(Debug)]
pub struct Groups {
    load_timeout: Duration,
    started: Instant,
    /// Whether the failure to create the offsets topic has already been logged.
    creation_failed: AtomicBool,
    coordinators: Coordinators<PartitionGroups>,
}

/// Whether the request is a group's first commit in a topic, and the cluster has a bucket. A restore must know that the group
/// reads the topic, or `auto.offset.reset=latest` would skip the records that are uploaded before the next checkpoint.
fn needs_upload(broker: &Broker, host: &Host<PartitionGroups>, request: &Request) -> bool {
    let (Request::OffsetCommit(commit) | Request::TransactionalCommit(commit, _)) = request else {
        return false;
    };
    let mut is_first = false;
    if broker.node.tier().url().is_some() {
        host.read(|groups| is_first = groups.coordinator.is_first_commit(commit));
    }
    is_first
}

impl Groups {
    pub fn new(broker: &Broker) -> Self {
        let config = broker.config();
        let max_batch_bytes = config.wal_file_bytes.saturating_sub(WAL_BATCH_OVERHEAD);
        let node_id = broker.node_id;
        let log_defaults = config.log_defaults.clone();
        let node = Arc::downgrade(&broker.node);
        let catalog =
            Arc::new(NodeCatalog { node: Weak::clone(&node), config: Arc::clone(&broker.live_config) });

        let new_state = move || PartitionGroups {
            coordinator: Coordinator::with_catalog(
                group_config(&catalog.config.last_known()),
                catalog.clone(),
            ),
            node: Weak::clone(&node),
            node_id,
            log_defaults: log_defaults.clone(),
            max_batch_bytes: usize::try_from(max_batch_bytes).unwrap_or(usize::MAX),
            unknown_topics: BTreeSet::new(),
        };

        Self {
            load_timeout: LOAD_TIMEOUT,
            started: Instant::now(),
            creation_failed: AtomicBool::new(false),
            coordinators: Coordinators::new(CONSUMER_OFFSETS, new_state),
        }
    }

    /// Submits a request to the group's coordinator on this node.
    ///
    /// # Errors
    /// This node does not coordinate the group, or is still loading it.
    pub async fn submit(
        &self,
        broker: &Broker,
        group_id: &str,
        request: Request,
    ) -> Result<Response, GroupError> {
        if let Some(rejection) = request.rejection(&group_config(&broker.config())) {
            return Ok(rejection);
        }

        let host = self.coordinators.of(broker, group_id)?;
        host.wait_until_loaded(self.load_timeout).await;
        if matches!(request, Request::OffsetFetch(_)) {
            // Confirm leadership first. A deposed coordinator could return a stale offset, which would make the
            // consumer read records twice.
            host.confirm().await?;
        }

        let is_urgent = needs_upload(broker, &host, &request);
        let response = host.submit(request)?;
        // The channel closes without a response if the coordinator discards its in-memory state, for example after
        // losing leadership.
        let response = response.await.map_err(|_| GroupError::NotCoordinator)?;
        if is_urgent {
            broker.node.tier().upload_soon(&host.partition);
        }
        Ok(response)
    }

    /// Like `Groups::submit`, but first checks the coordinator memory limit. Use it for requests that may add members or
    /// offsets.
    pub(crate) async fn admit_and_submit(
        &self,
        broker: &Broker,
        context: &Context,
        group_id: &str,
        request: Request,
    ) -> Result<Response, GroupError> {
        self.coordinators.admit(broker, context, group_id, |groups| groups.coordinator.growth(&request))?;
        self.submit(broker, group_id, request).await
    }

    /// Checks that the coordinator's memory limit leaves room for the share group start offsets that a client is about
    /// to set. `partitions` is the number of partitions affected.
    pub fn admit_queue(
        &self,
        broker: &Broker,
        context: &Context,
        group_id: &str,
        partitions: usize,
    ) -> Result<(), GroupError> {
        let entry_bytes = consumer_groups::ENTRY_BYTES + group_id.len();
        let bytes = consumer_groups::MEMORY_PER_BYTE * entry_bytes * partitions.max(1);
        Ok(self.coordinators.admit(broker, context, group_id, |_| bytes)?)
    }

    /// Checks that the coordinator's memory limit leaves room for the offsets that a mirror is about to copy.
    pub fn admit_commit(
        &self,
        broker: &Broker,
        context: &Context,
        commit: OffsetCommit,
    ) -> Result<(), GroupError> {
        let group_id = Arc::clone(&commit.group_id);
        let request = Request::OffsetCommit(commit);
        Ok(self
            .coordinators
            .admit(broker, context, &group_id, |groups| groups.coordinator.growth(&request))?)
    }

    /// Calls `act` with the group's coordinator and the current time. Returns the result once the changes are
    /// committed.
    pub async fn execute<T>(
        &self,
        broker: &Broker,
        group_id: &str,
        act: impl FnOnce(&mut Coordinator, i64, &mut Outcome) -> Result<T, GroupError>,
    ) -> Result<T, GroupError> {
        let host = self.coordinators.of(broker, group_id)?;
        host.wait_until_loaded(self.load_timeout).await;
        host.execute(|groups, now_ms, outcome| act(&mut groups.coordinator, now_ms, outcome)).await?
    }

    /// Commits offsets as part of a producer's transaction. The group's `__consumer_offsets` partition must be in that
    /// transaction. `join` takes the partition's index, and asks the transaction coordinator to verify or add the
    /// partition. `join` is called only if needed.
    ///
    /// # Errors
    /// This node does not coordinate the group or is still loading it, or `join` fails.
    pub(crate) async fn commit_in_transaction(
        &self,
        broker: &Broker,
        context: &Context,
        commit: OffsetCommit,
        producer: Producer,
        join: impl AsyncFnOnce(i32) -> Result<(), ErrorCode>,
    ) -> Result<Vec<Result<(), GroupError>>, ErrorCode> {
        let code = |rejection: Rejection| GroupError::from(rejection).code();
        let group_id = Arc::clone(&commit.group_id);
        let request = Request::TransactionalCommit(commit, producer);
        if let Some(Response::OffsetCommit(Err(error))) = request.rejection(&group_config(&broker.config())) {
            return Err(error.code());
        }

        let host = self.coordinators.of(broker, &group_id).map_err(code)?;
        host.wait_until_loaded(self.load_timeout).await;

        self.coordinators
            .admit(broker, context, &group_id, |groups| groups.coordinator.growth(&request))
            .map_err(code)?;
        if !crate::admission::producer_memory::admits(broker, context, &host.partition, producer.id.get()) {
            return Err(ErrorCode::CoordinatorNotAvailable);
        }

        let verification = host.start_verification(producer);
        if verification.is_some() {
            join(host.index()).await?;
        }

        let is_urgent = needs_upload(broker, &host, &request);
        let response = host.submit_in_transaction(request, verification).map_err(code)?;
        let response = response.await.map_err(|_| ErrorCode::NotCoordinator)?;
        if is_urgent {
            broker.node.tier().upload_soon(&host.partition);
        }
        match response {
            Response::OffsetCommit(results) => results.map_err(|error| error.code()),
            other => unreachable!("unexpected response to TransactionalCommit: {other:?}"),
        }
    }

    /// The coordinator of a partition of `__consumer_offsets`, after giving it time to load.
    ///
    /// # Errors
    /// This node does not lead the partition.
    pub(crate) async fn loaded_host(
        &self,
        broker: &Broker,
        index: i32,
    ) -> Result<Arc<Host<PartitionGroups>>, ErrorCode> {
        let host = self.coordinators.at(broker, index).map_err(|_| ErrorCode::NotLeaderOrFollower)?;
        host.wait_until_loaded(self.load_timeout).await;
        Ok(host)
    }

    /// Submits a request to every group coordinator on this node. A coordinator whose partition is unreadable is
    /// skipped. A coordinator that is still loading yields an error.
    pub async fn submit_to_all(
        &self,
        broker: &Broker,
        request: Request,
    ) -> Vec<Result<Response, GroupError>> {
        let mut pending = Vec::new();
        for host in self.coordinators.all(broker) {
            host.wait_until_loaded(self.load_timeout).await;
            let response = host.submit(request.clone());
            if !matches!(response, Err(Rejection::Unavailable)) {
                pending.push(response);
            }
        }

        let mut responses = Vec::new();
        for response in pending {
            responses.push(match response {
                Ok(response) => response.await.map_err(|_| GroupError::NotCoordinator),
                Err(error) => Err(error.into()),
            });
        }
        responses
    }

    /// Logs that consumer groups are unavailable because the offsets topic cannot be created. Logs only once, because
    /// clients retry several times per second.
    pub(crate) fn log_creation_failure_once(&self, error: &MetadataError) {
        if !self.creation_failed.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                "consumer groups are unavailable because {CONSUMER_OFFSETS} cannot be created: {error}"
            );
        }
    }

    /// Starts loading every partition of the offsets topic, so that a group's first request does not have to wait for
    /// its partition to load.
    pub fn load(&self, broker: &Broker) {
        self.creation_failed.store(false, Ordering::Relaxed);
        drop(self.coordinators.all(broker));
    }

    /// Removes the offsets committed for a deleted topic. A coordinator that is still loading removes them when it
    /// finishes loading. If the deleted topic is `__consumer_offsets` itself, the coordinators stop.
    pub fn topic_deleted(&self, broker: &Broker, name: &str, id: Uuid) {
        self.coordinators.end_of(id);
        for host in self.coordinators.all(broker) {
            host.change(|groups, _| groups.coordinator.remove_topic(name, id));
        }
    }

    /// Gives this node's coordinators time to load, and returns whether all have. `commits` omits the others' groups.
    pub async fn are_loaded(&self, broker: &Broker) -> bool {
        let hosts = self.coordinators.all(broker);
        let mut loaded = 0;
        for host in &hosts {
            host.wait_until_loaded(self.load_timeout).await;
            host.read(|_| loaded += 1);
        }
        loaded == hosts.len()
    }

    /// The committed offsets of all groups and queues.
    pub fn commits(&self, broker: &Broker) -> Vec<Position> {
        let image = broker.node.metadata();
        let mut commits = Vec::new();
        for host in self.coordinators.all(broker) {
            host.read(|groups| {
                commits.extend(groups.coordinator.offsets().map(|stored| Position {
                    group: Arc::clone(stored.group_id),
                    topic: Arc::clone(stored.topic),
                    partition: stored.partition,
                    is_queue: false,
                    committed: stored.committed.offset,
                    seek_ms: stored.committed.carried.seek.map(|seek| seek.time_ms),
                }));

                let ledger = groups.coordinator.ledger();
                for group in ledger.groups() {
                    for (PartitionId { topic_id, index: partition }, progress) in
                        ledger.progress_by_partition(group)
                    {
                        let Some(topic) = image.topics_by_id.get(&topic_id) else { continue };
                        commits.push(Position {
                            group: Arc::clone(group),
                            topic: Arc::clone(&topic.name),
                            partition,
                            is_queue: true,
                            committed: progress.start + progress.finished,
                            seek_ms: None,
                        });
                    }
                }
            });
        }
        commits
    }

    /// Calls `read` with the coordinator of a partition of `__consumer_offsets`. Returns once what it saw is committed.
    pub async fn read_partition<T>(
        &self,
        broker: &Broker,
        index: i32,
        read: impl FnOnce(&Coordinator) -> T,
    ) -> Result<T, ServiceError> {
        let host = self.loaded_host(broker, index).await?;
        Ok(host.execute(|groups, _, _| read(&groups.coordinator)).await.map_err(GroupError::from)?)
    }

    /// The groups that have share-partition state.
    pub fn with_queues(&self, broker: &Broker) -> Vec<Arc<str>> {
        let mut names = Vec::new();
        for host in self.coordinators.all(broker) {
            host.read(|groups| names.extend(groups.coordinator.ledger().groups().cloned()));
        }
        names
    }

    /// The recent rebalances of every group that started within `times_ms`.
    pub fn rebalances(&self, broker: &Broker, times_ms: std::ops::Range<i64>) -> Vec<(Arc<str>, Rebalance)> {
        let mut rebalances = Vec::new();
        for host in self.coordinators.all(broker) {
            host.read(|groups| {
                let by_group = groups
                    .coordinator
                    .rebalances()
                    .filter(|(_, rebalance)| times_ms.contains(&rebalance.started_ms));
                rebalances.extend(by_group.map(|(group, rebalance)| (Arc::clone(group), rebalance.clone())));
            });
        }
        rebalances
    }

    /// The number of members of every group.
    pub fn members(&self, broker: &Broker) -> Vec<(Arc<str>, usize)> {
        let mut members = Vec::new();
        for host in self.coordinators.all(broker) {
            host.read(|groups| {
                let by_group = groups.coordinator.members();
                members.extend(by_group.map(|(group, count)| (Arc::clone(group), count)));
            });
        }
        members
    }
}

struct GroupCoordinators;

impl CoordinatorKind for GroupCoordinators {
    fn memory(&self, broker: &Broker) -> usize {
        broker.state::<Groups>().coordinators.sum(|groups| groups.coordinator.memory())
    }

    fn content(&self) -> (&'static str, NodeFault) {
        ("groups", NodeFault::TooManyGroups)
    }

    fn evict(&self, broker: &Broker, bytes: usize) -> usize {
        eviction::evict(broker, bytes)
    }

    fn load(&self, broker: &Broker) {
        broker.state::<Groups>().load(broker);
    }

    fn configure(&self, broker: &Broker) {
        let config = group_config(&broker.config());
        broker.state::<Groups>().coordinators.configure(
            |groups| !groups.coordinator.has_config(&config),
            |groups, now_ms| groups.coordinator.configure(config.clone(), now_ms),
        );
    }

    fn topic_deleted(&self, broker: &Broker, topic: &TopicInfo) {
        broker.state::<Groups>().topic_deleted(broker, &topic.name, topic.id);
    }

    /// Leaves the topic's offsets to [`forget_deleted_topics`].
    fn topic_missing(&self, broker: &Broker, topic: &TopicInfo) {
        for host in broker.state::<Groups>().coordinators.all(broker) {
            host.change(|groups, _| {
                groups.unknown_topics.insert(topic.id);
                Outcome::default()
            });
        }
    }
}

/// Removes the committed offsets of deleted topics. A coordinator may load offsets for topics that are missing from the
/// local metadata. Those offsets are removed only after the controller confirms that the topics were deleted.
pub(crate) async fn forget_deleted_topics(broker: Weak<Broker>) {
    loop {
        tokio::time::sleep(UNKNOWN_TOPICS_INTERVAL).await;
        let Some(broker) = broker.upgrade() else { return };

        let mut pending = Vec::new();
        for host in broker.state::<Groups>().coordinators.all(&broker) {
            let mut unknown = BTreeSet::new();
            host.read(|groups| unknown.clone_from(&groups.unknown_topics));
            if !unknown.is_empty() {
                pending.push((host, unknown));
            }
        }
        if pending.is_empty() {
            continue;
        }

        let Ok(image) = broker.node.confirmed_metadata().await else { continue };
        for (host, unknown) in pending {
            host.change(|groups, _| {
                groups.unknown_topics.retain(|id| !unknown.contains(id));
                let is_deleted = |id: Uuid| unknown.contains(&id) && !image.topics_by_id.contains_key(&id);
                groups.coordinator.remove_topics(is_deleted)
            });
        }
    }
}

fn group_config(config: &Config) -> GroupConfig {
    let ms = |duration: Duration| i64::try_from(duration.as_millis()).unwrap_or(i64::MAX);
    let short_ms = |duration: Duration| i32::try_from(duration.as_millis()).unwrap_or(i32::MAX);
    GroupConfig {
        min_session_timeout_ms: short_ms(config.group_min_session_timeout),
        max_session_timeout_ms: short_ms(config.group_max_session_timeout),
        initial_rebalance_delay_ms: short_ms(config.group_initial_rebalance_delay),
        max_size: config.group_max_size,
        offset_metadata_max_bytes: config.offset_metadata_max_bytes,
        offsets_retention_ms: ms(config.offsets_retention),
        keeps_offsets: config.keeps_offsets,
        offsets_retention_check_interval_ms: ms(config.offsets_retention_check_interval),
        ..GroupConfig::default()
    }
}

impl From<Rejection> for GroupError {
    fn from(error: Rejection) -> Self {
        match error {
            Rejection::Remote => Self::NotCoordinator,
            Rejection::Loading => Self::Loading,
            Rejection::Unavailable => Self::NotAvailable,
        }
    }
}

/// The state machine of one partition of `__consumer_offsets`, with access to the broker's topics.
pub(crate) struct PartitionGroups {
    coordinator: Coordinator,
    /// Weak, so that a coordinator does not keep a stopped node alive.
    node: Weak<Node>,
    node_id: NodeId,
    /// The default topic configuration from this broker's static settings.
    log_defaults: LogConfig,
    /// The largest batch that fits in a write-ahead log file.
    max_batch_bytes: usize,
    /// Topics that have committed offsets but are missing from the local metadata.
    unknown_topics: BTreeSet<Uuid>,
}

impl PartitionGroups {
    /// Removes the offsets of topics that were deleted before this state was loaded. In a cluster, a topic that is
    /// missing from the local metadata may be new rather than deleted. Its offsets are therefore kept until
    /// `forget_deleted_topics` has verified the deletion.
    fn forget_deleted(&mut self) -> Outcome<Response> {
        let Some(node) = self.node.upgrade() else { return Outcome::default() };
        if let Some(image) = node.complete_metadata() {
            return self.coordinator.remove_topics(|id| !image.topics_by_id.contains_key(&id));
        }

        let image = node.metadata();
        self.unknown_topics = self.coordinator.topic_ids();
        self.unknown_topics.retain(|id| !image.topics_by_id.contains_key(id));
        Outcome::default()
    }

    /// The maximum size of a record (key plus value), such that a batch with only that record fits the offsets topic's
    /// `max.message.bytes`. The topic setting and its broker default can change at any time, so the size is computed on
    /// each call.
    fn max_record_bytes(&self) -> usize {
        let image = self.node.upgrade().map(|node| node.metadata()).unwrap_or_default();
        let defaults = image.log_defaults(self.node_id, &self.log_defaults);
        let topic = image.topics.get(CONSUMER_OFFSETS);
        let topic_config = topic.and_then(|topic| LogConfig::from_settings(&topic.configs, &defaults).ok());

        let max_message_bytes = topic_config.unwrap_or(defaults).max_message_bytes as usize;
        max_message_bytes.min(self.max_batch_bytes).saturating_sub(RECORD_OVERHEAD)
    }

    /// Whether the request commits offsets for a topic that was deleted while the request was in flight.
    fn commits_deleted_topic(&self, request: &Request) -> bool {
        let (Request::OffsetCommit(commit) | Request::TransactionalCommit(commit, _)) = request else {
            return false;
        };
        let Some(node) = self.node.upgrade() else { return false };

        let image = node.metadata();
        commit.offsets.iter().any(|offset| !image.topics_by_id.contains_key(&offset.topic_id))
    }
}

impl StateMachine for PartitionGroups {
    type Request = Request;
    type Response = Response;

    fn replay(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), String> {
        self.coordinator.replay(key, value).map_err(|error| error.to_string())
    }

    fn replay_in_transaction(
        &mut self,
        producer: Producer,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Result<(), String> {
        self.coordinator.replay_in_transaction(producer, key, value).map_err(|error| error.to_string())
    }

    fn end_transaction(&mut self, producer_id: ProducerId, commits: bool, now_ms: i64) {
        self.coordinator.end_transaction(producer_id, commits, now_ms);
    }

    /// Finishes loading, and removes the committed offsets of topics that no longer exist. [`Groups::topic_deleted`] is
    /// not enough: it reaches only loaded coordinators, and the broker may crash before they have appended the removal.
    fn loaded(&mut self, now_ms: i64) -> Outcome<Response> {
        let mut outcome = self.coordinator.loaded(now_ms);
        outcome.records.extend(self.forget_deleted().records);
        outcome
    }

    fn handle(&mut self, request: Request, token: Token, now_ms: i64) -> Outcome<Response> {
        if self.commits_deleted_topic(&request) {
            // The offset commit names a deleted topic. Respond with COORDINATOR_LOAD_IN_PROGRESS so that the client
            // retries. The retry then fails with an unknown-topic error.
            let rejection = Response::OffsetCommit(Err(GroupError::Loading));
            return Outcome { replies: vec![(token, rejection)], ..Outcome::default() };
        }

        if matches!(request, Request::JoinGroup(_) | Request::SyncGroup(_)) {
            self.coordinator.limit_records(self.max_record_bytes());
        }
        if matches!(request, Request::ListGroups(_)) {
            self.coordinator.expire_consumers(now_ms);
        }

        // Each `RandomState` has new secret keys, and costs no system call.
        let random = RandomState::new();
        let entropy = u128::from(random.hash_one(0)) << 64 | u128::from(random.hash_one(1));
        self.coordinator.handle(request, token, entropy, now_ms)
    }

    fn next_deadline(&self) -> Option<i64> {
        self.coordinator.next_deadline()
    }

    fn delay_expiry(&mut self, ms: i64) {
        self.coordinator.delay_expiry(ms);
    }

    fn tick(&mut self, now_ms: i64) -> Outcome<Response> {
        self.coordinator.tick(now_ms)
    }

    fn on_clock_jump(&mut self, by_ms: i64) {
        self.coordinator.on_clock_jump(by_ms);
    }

    fn live_bytes(&self) -> usize {
        self.coordinator.live_bytes()
    }

    fn snapshot_records(&self) -> Vec<Record> {
        self.coordinator.snapshot_records().collect()
    }
}

pub async fn create_offsets_topic(broker: &Broker) -> Result<(), (ErrorCode, String)> {
    if broker.partitions.topic(CONSUMER_OFFSETS).is_some() {
        return Ok(());
    }

    match crate::topics::create_with_defaults(broker, CONSUMER_OFFSETS).await {
        Ok(_) => {
            broker.state::<Groups>().load(broker);
            Ok(())
        }
        Err(error) => {
            broker.state::<Groups>().log_creation_failure_once(&error);
            Err((ErrorCode::CoordinatorNotAvailable, error.to_string()))
        }
    }
}

pub fn coordinator_of(group: &str) -> RouteTarget<'_> {
    RouteTarget::Coordinator {
        topic: CONSUMER_OFFSETS,
        key: group,
        create_topic: |broker| {
            Box::pin(async {
                create_offsets_topic(broker).await.map_err(|(error, reason)| ServiceError::new(error, reason))
            })
        },
    }
}

#[cfg(test)]
mod tests;
