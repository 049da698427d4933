//! Reads record batches from this node's replicas, without copying them.
//!
//! A fetch completes when `min_bytes` are available, when a partition has an error or a diverging epoch, or after
//! `max_wait`. A delayed fetch uses one timer and one waiter, which is registered for watermark changes on all its
//! partitions. In a fetch session, the waiter outlasts the fetch, and only the partitions that have changed are read.
//! Reads are tried from memory first; a read that needs disk I/O is repeated on a blocking thread.
//!
//! A client that sends a rack ID may be redirected to a follower, which serves records up to its own high watermark
//! (KIP-392). The leader validates the client's position first, because clients reset it only on the leader's word.
//!
//! `released` reads the records that only the bucket has, and `compacted` leaves out empty batches.
//!
//! Fetched bytes count against `consumer_byte_rate`. If they would exceed the quota, the client gets an empty response
//! with a throttle time.

mod compacted;
mod released;

use std::{mem::take, pin::pin, sync::Arc, time::Duration};

use alluvium_protocol::ErrorCode;
use consumer_groups::assigned::PartitionId;
use futures_util::future::join_all;
use log_store::{EpochEnd, LeaderEpoch, LogSlice, log::Waiting, producer_state::AbortedTransaction};
use replication::{
    FetchWaiter, Isolation, NodeId, Offsets, Partition, ReadOutcome, Readiness, ReplicationError,
    metadata::access::{
        Quota,
        acl::{Operation, ResourceType},
    },
};
use tokio::time::{Instant, sleep_until, timeout};

pub use self::compacted::EmptyBatches;
use super::{
    CurrentLeader,
    epochs::{check_epoch, epoch_end},
    rack::RackFollowers,
};
use crate::{
    access::{AccessCheck, CLUSTER, quotas::TokenBucket},
    accounting::Flow,
    broker::Broker,
    context::{Context, sources::SourceKind},
    error::HasErrorCode,
    memory::Budget,
    partitions::{Topic, TopicCounters, TopicKey, downloads::POLL_INTERVAL},
    tasks::blocking::run_cancellable,
};

#[derive(Clone, Copy, Debug)]
pub struct FetchOptions<'a> {
    pub isolation: Isolation,
    pub min_bytes: usize,
    /// The response size limit. The first batch is returned even if it exceeds the limit.
    pub max_bytes: usize,
    pub max_wait: Duration,
    /// The client's rack; empty if unknown.
    pub rack: &'a str,
    /// Whether the client claims to be a replica, which requires CLUSTER_ACTION instead of READ.
    pub is_replica: bool,
    /// Whether NOT_LEADER_OR_FOLLOWER and FENCED_LEADER_EPOCH errors include the current leader's ID and epoch.
    pub leader_hints: bool,
    pub empty_batches: EmptyBatches,
}

#[derive(Clone, Debug)]
pub struct FetchTarget {
    /// Shared by all partitions of the topic, to avoid copying or comparing a long name many times.
    pub topic: Arc<TopicKey>,
    pub wanted: PartitionFetch,
}

/// The partitions of a fetch.
pub trait FetchTargets {
    fn targets(&self) -> &[FetchTarget];

    /// The number of targets, and of the session's other partitions.
    fn partition_count(&self) -> usize {
        self.targets().len()
    }

    /// In a fetch session: its waiter, and the key under which each target reports its next change there.
    fn session(&self) -> Option<(&Arc<FetchWaiter>, &[u64])> {
        None
    }

    /// Adds the session's partitions that may have changed to the targets. Returns whether there were new ones.
    fn add_changed(&mut self) -> bool {
        false
    }
}

impl FetchTargets for Vec<FetchTarget> {
    fn targets(&self) -> &[FetchTarget] {
        self
    }
}

/// What to read from a partition. An epoch of -1 is not checked.
#[derive(Clone, Copy, Debug)]
pub struct PartitionFetch {
    pub partition: i32,
    pub offset: i64,
    pub max_bytes: usize,
    pub current_leader_epoch: LeaderEpoch,
    pub last_fetched_epoch: LeaderEpoch,
}

/// The result for one partition. Its offsets are -1 if it could not be read.
#[derive(Clone, Debug)]
pub struct FetchedPartition {
    pub partition: i32,
    pub error: Option<ErrorCode>,
    pub high_watermark: i64,
    pub last_stable_offset: i64,
    pub log_start_offset: i64,
    /// If the client's log has diverged: the last common epoch and its end offset.
    pub diverging_epoch: Option<EpochEnd>,
    pub preferred_replica: Option<NodeId>,
    /// See `FetchOptions::leader_hints`.
    pub leader: Option<CurrentLeader>,
    pub aborted_transactions: Option<Vec<AbortedTransaction>>,
    /// Whole batches. The first may begin before the requested offset.
    pub records: Vec<LogSlice>,
    /// The approximate number of records, for statistics.
    pub record_count: u64,
    /// If the result says that the leader's log lacks the client's position, or redirects a client that has records to
    /// read: the leader epoch of the read, until a quorum has confirmed it.
    pub unconfirmed_epoch: Option<LeaderEpoch>,
}

impl Default for FetchedPartition {
    fn default() -> Self {
        Self {
            partition: 0,
            error: None,
            high_watermark: -1,
            last_stable_offset: -1,
            log_start_offset: -1,
            diverging_epoch: None,
            preferred_replica: None,
            leader: None,
            aborted_transactions: None,
            records: Vec::new(),
            record_count: 0,
            unconfirmed_epoch: None,
        }
    }
}

impl FetchedPartition {
    fn failed(code: ErrorCode) -> Self {
        Self { error: Some(code), ..Self::default() }
    }

    fn without_records(offsets: &Offsets) -> Self {
        Self {
            high_watermark: offsets.high_watermark,
            last_stable_offset: offsets.last_stable,
            log_start_offset: offsets.log_start,
            ..Self::default()
        }
    }

    /// The size of `records`.
    pub fn bytes(&self) -> usize {
        let len = |slice: &LogSlice| match slice {
            LogSlice::Bytes(bytes) | LogSlice::Mapped(bytes) => bytes.len(),
            LogSlice::File { len, .. } => *len,
        };
        self.records.iter().map(len).sum()
    }

    /// Whether the client must get this result immediately, even without records.
    pub fn is_urgent(&self) -> bool {
        self.error.is_some() || self.diverging_epoch.is_some() || self.preferred_replica.is_some()
    }
}

/// The records would exceed the client's quota. Holds the time that the client must wait before retrying.
#[derive(Debug)]
pub struct Throttled(pub Duration);

/// Returns one result per target, in the same order. Requires READ on each topic.
pub async fn fetch(
    broker: &Broker,
    context: &Context,
    mut options: FetchOptions<'_>,
    targets: &mut (dyn FetchTargets + Send + Sync),
) -> Result<Vec<FetchedPartition>, Throttled> {
    let bucket = TokenBucket::of(broker, context, Quota::Fetch);
    if let Some(bucket) = &bucket {
        options.max_bytes = options.max_bytes.min(bucket.capacity() as usize);
    }

    let (reads, mut pass) = loop {
        let access = AccessCheck::new(broker, context);
        let (reads, pass) = read_and_wait(broker, &access, &options, targets).await;
        if !access.is_outdated() {
            break (reads, pass);
        }
        // The client's permissions may have changed during the wait. Authorize and read again, without waiting.
        options.max_wait = Duration::ZERO;
    };

    if let Some(bucket) = bucket {
        bucket.take_within(pass.bytes as f64, Duration::ZERO).map_err(Throttled)?;
    }

    let unconfirmed =
        reads.list.iter().zip(&mut pass.results).filter(|(_, result)| result.unconfirmed_epoch.is_some());
    join_all(unconfirmed.map(|(read, result)| Box::pin(read.confirm_end(result)))).await;

    let mut tally = broker.accounting.tally(context, Flow::Read, options.rack);
    for (read, result) in reads.list.iter().zip(&mut pass.results) {
        read.finish(broker, options.leader_hints, result);
        tally.add(read.topic.as_ref().map(|topic| topic.id()), result.bytes());
    }
    Ok(pass.results)
}

async fn read_and_wait(
    broker: &Broker,
    access: &AccessCheck<'_>,
    options: &FetchOptions<'_>,
    targets: &mut (dyn FetchTargets + Send + Sync),
) -> (Arc<Reads>, ReadPass) {
    let mut reads = Arc::new(Reads::new(broker, access, options, targets.targets()));
    let mut waiter = targets.session().map(|(waiter, _)| Arc::clone(waiter));
    let is_empty = waiter.is_none() && reads.list.is_empty();
    let begun = Instant::now();
    let mut timer = pin!(sleep_until(begun));
    let mut is_first_pass = true;

    loop {
        if targets.add_changed() {
            reads = Arc::new(Reads::new(broker, access, options, targets.targets()));
        }
        reads.report_to_session(targets);
        let pass = reads.read().await;

        // A disconnect may go unnoticed until the wait ends, so cap the wait at the idle connection timeout.
        let deadline =
            begun + reads.wait_after(&pass, broker, options).min(broker.config().connections_max_idle);
        let now = Instant::now();
        if take(&mut is_first_pass) && pass.has_bucket_fault && pass.bytes == 0 {
            // A consumer may repeat its fetch at once, for as long as the outage lasts.
            let _ = timeout(options.max_wait.min(POLL_INTERVAL), reads.new_waiter().wake.notified()).await;
            return (reads, pass);
        }
        if now >= deadline || is_empty {
            return (reads, pass);
        }

        let Some(waiter) = &waiter else {
            // Read again, because records may have arrived before the waiter was registered.
            waiter = Some(reads.new_waiter());
            continue;
        };

        let next_read = if pass.downloading > 0 { deadline.min(now + POLL_INTERVAL) } else { deadline };
        if pass.downloading > 0 && pass.downloading == targets.partition_count() {
            // Each append and each other reader's download wakes this fetch too.
            let backoff = (now - begun) / 4;
            sleep_until(next_read.min(now + backoff)).await;
        }

        if next_read != timer.deadline() {
            timer.as_mut().reset(next_read);
        }
        tokio::select! {
            biased;
            () = broker.stopping.wait() => return (reads, pass),
            () = waiter.wake.notified() => {}
            () = &mut timer => {}
        }
    }
}

/// The partition reads of one fetch.
struct Reads {
    /// Whether the client sent a rack ID, which allows it to fetch from a follower.
    has_rack: bool,
    isolation: Isolation,
    max_bytes: usize,
    list: Vec<Read>,
    /// Whether the fetch is a cursor's or a search's, on any node. They reserve their own memory, and repeat an empty fetch.
    is_forwarded: bool,
    /// Limits the released and the compacted records in the response, which are copied. `None` if the fetch asks for none,
    /// or is forwarded.
    budget: Option<Budget>,
}

/// One partition of a fetch.
struct Read {
    wanted: PartitionFetch,
    topic: Option<Arc<Topic>>,
    partition: Result<Arc<Partition>, ErrorCode>,
    rack_followers: Option<RackFollowers>,
    empty_batches: EmptyBatches,
}

/// The result of reading one partition once.
struct PartitionRead {
    result: FetchedPartition,
    /// Whether the byte limit cut the read short.
    is_cut_short: bool,
}

impl PartitionRead {
    fn empty(result: FetchedPartition) -> Self {
        Self { result, is_cut_short: false }
    }

    fn of(outcome: ReadOutcome) -> Self {
        let result = FetchedPartition {
            aborted_transactions: outcome.aborted,
            records: outcome.slices,
            record_count: outcome.records,
            ..FetchedPartition::without_records(&outcome.offsets)
        };
        Self { result, is_cut_short: outcome.is_cut_short }
    }
}

/// The result of reading every requested partition once.
#[derive(Default)]
struct ReadPass {
    results: Vec<FetchedPartition>,
    bytes: usize,
    /// Bytes counted towards `min_bytes`. If a partition has more data than its byte limit allows, the full limit is
    /// counted. The actual result can be smaller, because it holds only whole batches.
    available: usize,
    /// Whether the fetch completes regardless of `min_bytes`.
    urgent: bool,
    /// Whether any partition needs a blocking disk read.
    would_wait: bool,
    /// The number of partitions whose released records wait for their download, or for memory.
    downloading: usize,
    /// Those, and the released partitions for whose records the response has no room.
    deferred: usize,
    has_bucket_fault: bool,
}

impl Reads {
    fn new(
        broker: &Broker,
        access: &AccessCheck<'_>,
        options: &FetchOptions<'_>,
        targets: &[FetchTarget],
    ) -> Self {
        let authorize = |name: &str| {
            if options.is_replica {
                access
                    .require(Operation::ClusterAction, CLUSTER)
                    .map_err(|_| ErrorCode::TopicAuthorizationFailed)
            } else {
                access.require(Operation::Read, (ResourceType::Topic, name))
            }
        };

        let mut list = Vec::with_capacity(targets.len());
        for targets in targets.chunk_by(|left, right| left.topic == right.topic) {
            let topic = broker.partitions.authorized_topic(&targets[0].topic, authorize);
            if let Ok(topic) = &topic {
                access.context.connection.polls(SourceKind::Topic, topic.name());
            }
            for target in targets {
                list.push(Read::new(broker, target.wanted, topic.clone(), options));
            }
        }

        let is_forwarded = access.context.is_forwarded;
        let has_released = || broker.node.metadata().archive.is_some() && list.iter().any(Read::is_released);
        let is_limited = !is_forwarded
            && (list.iter().any(|read| read.empty_batches != EmptyBatches::All) || has_released());
        Self {
            is_forwarded,
            budget: is_limited.then(|| broker.budget.of(access.context)),
            has_rack: !options.rack.is_empty(),
            isolation: options.isolation,
            max_bytes: options.max_bytes.min(broker.config().fetch_max_bytes),
            list,
        }
    }

    /// Lets each partition report its next change to the session, if there is one.
    fn report_to_session(&self, targets: &dyn FetchTargets) {
        let Some((waiter, keys)) = targets.session() else { return };
        for (read, key) in self.list.iter().zip(keys) {
            if let Ok(partition) = &read.partition {
                partition.report_next_change(waiter, *key);
            }
        }
    }

    /// A waiter for a fetch without a session.
    fn new_waiter(&self) -> Arc<FetchWaiter> {
        let waiter = Arc::default();
        for partition in self.list.iter().filter_map(|read| read.partition.as_ref().ok()) {
            partition.wait(&waiter);
        }
        waiter
    }

    /// How long the fetch may wait in total, if `pass` is all that it has. Zero if `pass` completes it.
    fn wait_after(&self, pass: &ReadPass, broker: &Broker, options: &FetchOptions<'_>) -> Duration {
        let needs_download = pass.downloading > 0 && pass.bytes == 0 && !pass.urgent;
        if needs_download {
            let download_wait = if self.is_forwarded {
                POLL_INTERVAL
            } else {
                broker.node.metadata().remote_fetch_wait(broker.node_id)
            };
            return options.max_wait.max(download_wait);
        }

        // A response holds at most `max_bytes`, so never wait for more than that.
        let min_bytes = options.min_bytes.min(self.max_bytes);
        let is_complete = pass.urgent || pass.available >= min_bytes;
        if is_complete { Duration::ZERO } else { options.max_wait }
    }

    /// How many bytes of copied records the response may hold.
    fn room(&self) -> usize {
        self.budget.as_ref().map_or(usize::MAX, |budget| budget.for_records())
    }

    /// Reads from memory, and again on a blocking thread if a partition needs the disk.
    async fn read(self: &Arc<Self>) -> ReadPass {
        let pass = self.read_now(Waiting::Never);
        if !pass.would_wait {
            return pass;
        }

        let reads = Arc::clone(self);
        // If the thread panicked or the runtime is shutting down, return the records that were in memory.
        run_cancellable(move || reads.read_now(Waiting::ForDisk)).await.unwrap_or(pass)
    }

    /// Reads the partitions in order. Each partition may use only the part of `max_bytes` that the earlier partitions
    /// left.
    fn read_now(&self, waiting: Waiting) -> ReadPass {
        let mut pass = ReadPass { results: Vec::with_capacity(self.list.len()), ..ReadPass::default() };
        for read in &self.list {
            let byte_limit = read.wanted.max_bytes.min(self.max_bytes.saturating_sub(pass.bytes));
            let PartitionRead { mut result, is_cut_short } =
                read.result(self, byte_limit, waiting, &mut pass);
            result.partition = read.wanted.partition;

            let bytes = result.bytes();
            pass.bytes += bytes;
            pass.available += if is_cut_short { bytes.max(byte_limit) } else { bytes };
            pass.urgent |= result.is_urgent();
            pass.results.push(result);
        }
        pass
    }
}

impl Read {
    fn new(
        broker: &Broker,
        wanted: PartitionFetch,
        topic: Result<Arc<Topic>, ErrorCode>,
        options: &FetchOptions<'_>,
    ) -> Self {
        let partition = match &topic {
            Ok(topic) => broker.partitions.replica(topic, wanted.partition),
            Err(code) => Err(*code),
        };
        let topic = topic.ok();
        let rack_followers =
            topic.as_ref().and_then(|topic| RackFollowers::of(broker, topic, wanted.partition, options.rack));
        // Other logs have few empty batches, so only the clients that fail on them do without zero-copy reads.
        let skips_empty = options.empty_batches == EmptyBatches::None
            || partition.as_ref().is_ok_and(|partition| partition.is_compacted());
        let empty_batches = if skips_empty { options.empty_batches } else { EmptyBatches::All };
        Self { wanted, topic, partition, rack_followers, empty_batches }
    }

    /// Whether the wanted offset lies before the records on this replica's disk.
    fn is_released(&self) -> bool {
        let Ok(partition) = &self.partition else { return false };
        partition.offsets().is_ok_and(|offsets| self.wanted.offset < offsets.local_start)
    }

    /// Reads this partition. An error becomes part of the result.
    fn result(
        &self,
        reads: &Reads,
        byte_limit: usize,
        waiting: Waiting,
        pass: &mut ReadPass,
    ) -> PartitionRead {
        // As in Kafka, `aborted_transactions` is empty if the partition lookup failed, and null if the read failed.
        let partition = match &self.partition {
            Ok(partition) => partition,
            Err(code) => {
                let failed = FetchedPartition::failed(*code);
                return PartitionRead::empty(FetchedPartition {
                    aborted_transactions: Some(Vec::new()),
                    ..failed
                });
            }
        };

        let offset = self.wanted.offset;
        let read = if self.empty_batches != EmptyBatches::All {
            let byte_limit = byte_limit.min(reads.room().saturating_sub(pass.bytes));
            let visible_end = |result: &FetchedPartition| match reads.isolation {
                Isolation::ReadCommitted => result.last_stable_offset,
                Isolation::ReadUncommitted => result.high_watermark,
            };
            let read =
                |offset, pass: &mut ReadPass| self.read(partition, offset, reads, byte_limit, waiting, pass);
            compacted::read_records(offset, self.empty_batches, waiting, pass, visible_end, read)
        } else {
            self.read(partition, offset, reads, byte_limit, waiting, pass)
        };
        read.unwrap_or_else(|code| PartitionRead::empty(FetchedPartition::failed(code)))
    }

    fn read(
        &self,
        partition: &Arc<Partition>,
        offset: i64,
        reads: &Reads,
        byte_limit: usize,
        waiting: Waiting,
        pass: &mut ReadPass,
    ) -> Result<PartitionRead, ErrorCode> {
        let is_follower = reads.has_rack && partition.has_remote_leader();
        let offsets = if is_follower { partition.follower_offsets() } else { partition.offsets() };
        let offsets = offsets.map_err(|error| error.code())?;

        check_epoch(self.wanted.current_leader_epoch, offsets.epoch)?;
        if !is_follower && let Some(diverged) = self.check_divergence(partition, &offsets)? {
            return Ok(PartitionRead::empty(diverged));
        }

        if !is_follower && (offsets.log_start..offsets.local_start).contains(&offset) {
            return match released::read(partition, offset, reads, byte_limit, waiting, pass) {
                Ok(read) => Ok(released::result(read, &offsets, reads, pass)),
                Err(error) => self.failure(&error, &offsets, is_follower, pass),
            };
        }

        let at_least_one = pass.bytes == 0;
        let read = if is_follower {
            partition.read_as_follower(offset, byte_limit, at_least_one, reads.isolation, waiting)
        } else {
            partition.read(offset, byte_limit, at_least_one, reads.isolation, waiting)
        };
        let outcome = match read {
            Ok(Readiness::Ready(outcome)) if offset >= outcome.offsets.local_start => outcome,
            // The records have left the disk since `offsets` was read, so they come from the bucket after all.
            Ok(overtaken) => return Ok(released::result(overtaken, &offsets, reads, pass)),
            Err(error) => return self.failure(&error, &offsets, is_follower, pass),
        };

        if let Some(followers) = &self.rack_followers
            && let Some(follower) = followers.select(partition, outcome.bytes)
        {
            return Ok(PartitionRead::empty(self.redirect(follower, &offsets)));
        }

        pass.would_wait |= outcome.would_wait;
        Ok(PartitionRead::of(outcome))
    }

    /// The result of a read that failed.
    fn failure(
        &self,
        error: &ReplicationError,
        offsets: &Offsets,
        is_follower: bool,
        pass: &mut ReadPass,
    ) -> Result<PartitionRead, ErrorCode> {
        if matches!(error, ReplicationError::OffsetOutOfRange { .. }) {
            return Ok(PartitionRead::empty(self.out_of_range(offsets, is_follower)));
        }
        pass.has_bucket_fault |= matches!(error, ReplicationError::Bucket(_));
        Err(error.code())
    }

    /// On the leader, compares the client's last fetched epoch with the log. Returns the result for a client whose
    /// position is not in this log.
    fn check_divergence(
        &self,
        partition: &Partition,
        offsets: &Offsets,
    ) -> Result<Option<FetchedPartition>, ErrorCode> {
        let PartitionFetch { offset, last_fetched_epoch, .. } = self.wanted;
        if last_fetched_epoch < LeaderEpoch::ZERO {
            return Ok(None);
        }

        let Some(common) = epoch_end(partition, last_fetched_epoch)? else {
            let is_follower = false;
            return Ok(Some(self.out_of_range(offsets, is_follower)));
        };
        let has_diverged = common.epoch < last_fetched_epoch || common.end_offset < offset;
        Ok(has_diverged.then(|| FetchedPartition {
            diverging_epoch: Some(common),
            unconfirmed_epoch: Some(offsets.epoch),
            ..FetchedPartition::without_records(offsets)
        }))
    }

    fn out_of_range(&self, offsets: &Offsets, is_follower: bool) -> FetchedPartition {
        // A client that reads from a follower asks the leader before it resets its position (KIP-392).
        let needs_confirmation = !is_follower && self.wanted.offset >= offsets.log_start;
        FetchedPartition {
            unconfirmed_epoch: needs_confirmation.then_some(offsets.epoch),
            ..FetchedPartition::failed(ErrorCode::OffsetOutOfRange)
        }
    }

    /// The result that sends the client to a follower in its rack.
    fn redirect(&self, follower: NodeId, offsets: &Offsets) -> FetchedPartition {
        // A follower without readers learns the high watermark late, and the client would take its old one for the end
        // of the partition. The heartbeats that confirm the leadership carry the current one.
        let has_records_to_read = self.wanted.offset < offsets.high_watermark;
        FetchedPartition {
            preferred_replica: Some(follower),
            unconfirmed_epoch: has_records_to_read.then_some(offsets.epoch),
            ..FetchedPartition::without_records(offsets)
        }
    }

    /// Lets a result with an `unconfirmed_epoch` stand only if this replica still leads in that epoch. A deposed
    /// leader's log ends too early, and the client would reset its position and skip or repeat records.
    async fn confirm_end(&self, result: &mut FetchedPartition) {
        let Ok(partition) = &self.partition else { return };
        let confirmed = partition.confirm_leadership().await.and_then(|()| partition.offsets());
        let error = match confirmed {
            Ok(offsets) if Some(offsets.epoch) == result.unconfirmed_epoch.take() => return,
            Ok(_) => ErrorCode::NotLeaderOrFollower,
            Err(error) => error.code(),
        };
        *result = FetchedPartition { partition: result.partition, ..FetchedPartition::failed(error) };
    }

    /// Completes a result that will be returned to the client, and counts it in the topic metrics.
    fn finish(&self, broker: &Broker, leader_hints: bool, result: &mut FetchedPartition) {
        let Some(topic) = &self.topic else { return };
        let bytes = result.bytes();
        if result.error.is_none()
            && bytes == 0
            && self.partition.as_ref().is_ok_and(|partition| broker.node.may_be_replaced(partition))
        {
            // Another broker may have become the leader. This error makes the client refresh its metadata.
            result.error = Some(ErrorCode::NotLeaderOrFollower);
        }

        TopicCounters::add(&topic.counters.fetch_requests, 1);
        TopicCounters::add(&topic.counters.bytes_out, bytes as u64);
        TopicCounters::add(&topic.counters.messages_out, result.record_count);
        broker.accounting.count_read(
            PartitionId::new(topic.id(), self.wanted.partition),
            bytes,
            result.record_count,
        );

        let Some(code) = result.error else { return };
        TopicCounters::add(&topic.counters.failed_fetch_requests, 1);
        if leader_hints && matches!(code, ErrorCode::NotLeaderOrFollower | ErrorCode::FencedLeaderEpoch) {
            result.leader = broker.partitions.leader(topic, self.wanted.partition);
        }
    }
}
