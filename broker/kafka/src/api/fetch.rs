//! Fetch (1), versions 4 to 17: reads record batches starting at the given offsets.
//!
//! | version | adds |
//! | --- | --- |
//! | 4 | record batch v2, isolation level (KIP-98); the oldest supported version |
//! | 5 | log start offset (KIP-107) |
//! | 7 | incremental fetch sessions (KIP-227) |
//! | 9 | the client's current leader epoch (KIP-320) |
//! | 10 | zstd (KIP-110); as in Kafka 4, batches are never down-converted |
//! | 12 | flexible encoding; divergence detection by last fetched epoch (KIP-595) |
//! | 13 | topic IDs (KIP-516) |
//! | 16 | the current leader in leadership errors (KIP-951) |
//!
//! A fetch completes when `min_bytes` are available, when a partition has an error or a diverging epoch, or after
//! `max_wait_ms`. A delayed fetch uses one timer and one waiter, which is registered for watermark changes on all its
//! partitions. Reads are tried from memory first; a read that needs disk I/O is repeated on a blocking thread.
//!
//! If the client sends a rack ID and the leader is in another rack, the client is redirected to an in-sync replica in
//! its own rack, if there is one (KIP-392). That follower serves records up to its own high watermark.
//!
//! Fetched bytes count against `consumer_byte_rate`. If they would exceed the quota, the client gets an empty response
//! with a throttle time.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use alluvium_protocol::{
    ErrorCode,
    messages::{
        fetch::{
            AbortedTransaction, EpochEndOffset, FetchRequest, FetchResponse, PartitionRecords, TopicRecords,
        },
        produce::LeaderIdAndEpoch,
    },
    primitive::Records,
};
use alluvium_service::{
    access::{
        AccessCheck,
        quotas::{TokenBucket, throttle_time_ms},
    },
    broker::{Broker, Context},
    error::HasErrorCode,
    partitions::{Lookup, Topic, TopicCounters},
};
use log_store::log::Waiting;
use replication::{FetchWaiter, Isolation, Partition, ReplicationError, access::Quota};

use super::produce::node_endpoints;

pub mod session;

use session::{Target, TopicKey};

/// The first version that identifies topics by ID.
const TOPIC_IDS: i16 = 13;
/// A fetch request of at least this many bytes waits at most `LARGE_FRAME_WAIT`. A delayed fetch holds its share of the
/// request memory budget, so a few hundred large ones with long waits could otherwise exhaust the budget and block all
/// other requests.
const LARGE_FRAME: usize = 64 << 10;
const LARGE_FRAME_WAIT: Duration = Duration::from_secs(1);

pub async fn handle(
    broker: &crate::KafkaBroker,
    context: &Context,
    mut request: FetchRequest,
) -> FetchResponse {
    let fetch_context =
        match broker.fetch_sessions.begin(&request, context.version >= TOPIC_IDS, broker.clock.now_ms()) {
            Ok(fetch_context) => fetch_context,
            Err(code) => return FetchResponse { error_code: code.number(), ..FetchResponse::default() },
        };
    let account = TokenBucket::of(broker, context, Quota::Fetch);
    if let Some(account) = &account {
        request.max_bytes = request.max_bytes.min(account.capacity() as i32);
    }
    let (reads, pass) = loop {
        let access = AccessCheck::new(broker, context);
        let reads = Arc::new(Reads::new(broker, context, &access, &request, &fetch_context.targets));
        let pass = reads.read_and_wait(broker, &request, context.frame_bytes).await;
        if !access.is_outdated() {
            break (reads, pass);
        }
        // The client's permissions may have changed during the wait. Authorize and read again, without waiting.
        request.max_wait_ms = 0;
    };
    if let Some(Err(delay)) = account.map(|account| account.take_within(pass.bytes as f64, Duration::ZERO)) {
        return FetchResponse {
            throttle_time_ms: throttle_time_ms(delay),
            session_id: fetch_context.session_id(),
            ..FetchResponse::default()
        };
    }
    let (send, session_id) =
        broker.fetch_sessions.finish(fetch_context, &pass.answers, broker.clock.now_ms());
    let mut response = FetchResponse { session_id, ..FetchResponse::default() };
    let mut leaders = BTreeSet::new();
    let mut last = None;
    for ((read, mut answer), send) in reads.list.iter().zip(pass.answers).zip(send) {
        let has_no_records = answer.error_code == 0 && answer.records.is_empty();
        if has_no_records && read.partition.as_ref().is_ok_and(|it| broker.node.may_be_replaced(it)) {
            // Another broker may have become the leader. This error makes the client refresh its metadata.
            answer.error_code = ErrorCode::NotLeaderOrFollower.number();
        }
        read.count(&answer);
        if !send && answer.error_code == 0 {
            continue;
        }
        read.set_current_leader(broker, context.version, &mut answer, &mut leaders);
        if last.replace(&read.target.topic) == Some(&read.target.topic)
            && let Some(topic) = response.responses.last_mut()
        {
            topic.partitions.push(answer);
        } else {
            let TopicKey { name, topic_id } = &*read.target.topic;
            let (name, topic_id) = (name.clone(), *topic_id);
            response.responses.push(TopicRecords { name, topic_id, partitions: vec![answer] });
        }
    }
    response.node_endpoints = node_endpoints(broker, context.listener, &leaders);
    response
}

/// The partition reads of one Fetch request.
struct Reads {
    version: i16,
    /// Whether the client sent a rack ID, which allows it to fetch from a follower.
    has_rack: bool,
    isolation: Isolation,
    max_bytes: usize,
    list: Vec<Read>,
}

/// One partition of a Fetch request.
struct Read {
    target: Target,
    topic: Option<Arc<Topic>>,
    partition: Result<Arc<Partition>, ErrorCode>,
    /// The replica in the client's rack that the client should be redirected to.
    preferred_replica: Option<i32>,
}

/// The result of reading every requested partition once.
#[derive(Default)]
struct ReadPass {
    answers: Vec<PartitionRecords>,
    bytes: usize,
    /// Bytes counted towards `min_bytes`. A partition with more data than fits counts with its full byte limit, even if
    /// the whole batches returned add up to less.
    available: usize,
    /// Whether the response must be sent immediately: a partition has an error, a diverging epoch or a preferred read
    /// replica.
    urgent: bool,
    /// Whether any partition needs a blocking disk read.
    would_wait: bool,
}

impl Reads {
    fn new(
        broker: &Broker,
        context: &Context,
        access: &AccessCheck<'_>,
        request: &FetchRequest,
        targets: &[Target],
    ) -> Self {
        let mut list: Vec<Read> = Vec::with_capacity(targets.len());
        for targets in targets.chunk_by(|left, right| left.topic == right.topic) {
            let TopicKey { name, topic_id } = &*targets[0].topic;
            let topic = if context.version >= TOPIC_IDS {
                let topic = broker.partitions.topic_by_id(*topic_id).ok_or(ErrorCode::UnknownTopicId);
                topic.and_then(|topic| access.reads(request, &topic.info.name).map(|()| topic))
            } else {
                access
                    .reads(request, name)
                    .and_then(|()| broker.partitions.topic(name).ok_or(ErrorCode::UnknownTopicOrPartition))
            };
            list.extend(
                targets.iter().map(|target| Read::new(broker, target, topic.clone(), &request.rack_id)),
            );
        }
        let wanted = usize::try_from(request.max_bytes).unwrap_or(0);
        Self {
            version: context.version,
            has_rack: !request.rack_id.is_empty(),
            isolation: match request.isolation_level {
                1 => Isolation::ReadCommitted,
                _ => Isolation::ReadUncommitted,
            },
            max_bytes: wanted.min(broker.config.fetch_max_bytes),
            list,
        }
    }

    async fn read_and_wait(
        self: &Arc<Self>,
        broker: &Broker,
        request: &FetchRequest,
        frame_bytes: usize,
    ) -> ReadPass {
        // A response holds at most `max_bytes`, so never wait for more than that.
        let min_bytes = usize::try_from(request.min_bytes).unwrap_or(0).min(self.max_bytes);
        let enough = |pass: &ReadPass| pass.urgent || pass.available >= min_bytes || self.list.is_empty();
        let pass = self.read().await;
        if enough(&pass) || request.max_wait_ms <= 0 {
            return pass;
        }
        let waiter = Arc::new(FetchWaiter::default());
        for partition in self.list.iter().filter_map(|read| read.partition.as_ref().ok()) {
            partition.wait(&waiter);
        }
        // A disconnect may go unnoticed until the wait ends, so cap the wait at the idle connection timeout.
        let asked = Duration::from_millis(u64::from(request.max_wait_ms.unsigned_abs()));
        let mut longest = asked.min(broker.config.connections_max_idle);
        if frame_bytes >= LARGE_FRAME {
            longest = longest.min(LARGE_FRAME_WAIT);
        }
        let time_out = tokio::time::sleep(longest);
        tokio::pin!(time_out);
        loop {
            // Read again: records may have arrived before the waiter was registered, or since the previous pass.
            let pass = self.read().await;
            if enough(&pass) {
                return pass;
            }
            tokio::select! {
                () = waiter.wake.notified() => {}
                () = &mut time_out => return self.read().await,
                () = broker.stopping.wait() => return pass,
            }
        }
    }

    async fn read(self: &Arc<Self>) -> ReadPass {
        let pass = self.read_now(Waiting::Never);
        if !pass.would_wait {
            return pass;
        }
        let reads = Arc::clone(self);
        match tokio::task::spawn_blocking(move || reads.read_now(Waiting::ForDisk)).await {
            Ok(pass) => pass,
            // The thread panicked or the runtime is shutting down. Return the records that were in memory.
            Err(_) => pass,
        }
    }

    /// Reads the partitions in order, limiting each to the remainder of `max_bytes`.
    fn read_now(&self, waiting: Waiting) -> ReadPass {
        let mut pass = ReadPass { answers: Vec::with_capacity(self.list.len()), ..ReadPass::default() };
        for read in &self.list {
            let partition_max = usize::try_from(read.target.wanted.partition_max_bytes).unwrap_or(0);
            let byte_limit = partition_max.min(self.max_bytes.saturating_sub(pass.bytes));
            let (mut answer, is_cut_short) =
                read.now(self, byte_limit, pass.bytes == 0, waiting, &mut pass.would_wait);
            answer.partition_index = read.target.wanted.partition;
            let bytes = answer.records.len();
            pass.bytes += bytes;
            pass.available += if is_cut_short { bytes.max(byte_limit) } else { bytes };
            pass.urgent |= answer.error_code != 0
                || answer.diverging_epoch.epoch != -1
                || answer.preferred_read_replica != -1;
            pass.answers.push(answer);
        }
        pass
    }
}

impl Read {
    fn new(broker: &Broker, target: &Target, topic: Result<Arc<Topic>, ErrorCode>, rack: &str) -> Self {
        let partition = match &topic {
            Err(code) => Err(*code),
            Ok(topic) => match broker.partitions.partition(topic, target.wanted.partition) {
                Lookup::Here(partition) => Ok(partition),
                Lookup::Elsewhere => Err(ErrorCode::NotLeaderOrFollower),
                Lookup::Unknown => Err(ErrorCode::UnknownTopicOrPartition),
            },
        };
        let topic = topic.ok();
        let preferred_replica =
            topic.as_ref().and_then(|topic| preferred_replica(broker, topic, target.wanted.partition, rack));
        Self { target: target.clone(), topic, partition, preferred_replica }
    }

    /// Reads this partition. Returns its response and whether the byte limit cut the read short.
    fn now(
        &self,
        reads: &Reads,
        byte_limit: usize,
        at_least_one: bool,
        waiting: Waiting,
        would_wait: &mut bool,
    ) -> (PartitionRecords, bool) {
        let failed =
            |code: ErrorCode| PartitionRecords { error_code: code.number(), ..PartitionRecords::default() };
        let partition = match &self.partition {
            Ok(partition) => partition,
            // As in Kafka, `aborted_transactions` is empty if the partition lookup failed, and null if the read failed.
            Err(code) => {
                return (PartitionRecords { aborted_transactions: Some(Vec::new()), ..failed(*code) }, false);
            }
        };
        match self.read(partition, reads, byte_limit, at_least_one, waiting, would_wait) {
            Ok(answer) => answer,
            // Clients do not understand KAFKA_STORAGE_ERROR before version 6.
            Err(ErrorCode::KafkaStorageError) if reads.version <= 5 => {
                (failed(ErrorCode::NotLeaderOrFollower), false)
            }
            Err(code) => (failed(code), false),
        }
    }

    fn read(
        &self,
        partition: &Arc<Partition>,
        reads: &Reads,
        byte_limit: usize,
        at_least_one: bool,
        waiting: Waiting,
        would_wait: &mut bool,
    ) -> Result<(PartitionRecords, bool), ErrorCode> {
        let wanted = &self.target.wanted;
        let code = |error: &ReplicationError| error.code();
        let follows = reads.has_rack && partition.is_led_elsewhere();
        let offsets = if follows { partition.follower_offsets() } else { partition.offsets() };
        let offsets = offsets.map_err(|error| code(&error))?;
        check_epoch(wanted.current_leader_epoch, offsets.epoch)?;
        let mut answer = PartitionRecords {
            high_watermark: offsets.high_watermark,
            last_stable_offset: offsets.last_stable,
            log_start_offset: offsets.log_start,
            ..PartitionRecords::default()
        };
        if let Some(preferred_replica) = self.preferred_replica.filter(|_| !follows) {
            answer.preferred_read_replica = preferred_replica;
            return Ok((answer, false));
        }
        if wanted.last_fetched_epoch >= 0 && !follows {
            let known =
                partition.end_offset_for_epoch(wanted.last_fetched_epoch).map_err(|error| code(&error))?;
            let (epoch, end_offset) = known.ok_or(ErrorCode::OffsetOutOfRange)?;
            if epoch < wanted.last_fetched_epoch || end_offset < wanted.fetch_offset {
                answer.diverging_epoch = EpochEndOffset { epoch, end_offset };
                return Ok((answer, false));
            }
        }
        let (offset, isolation) = (wanted.fetch_offset, reads.isolation);
        let outcome = match follows {
            true => partition.read_as_follower(offset, byte_limit, at_least_one, isolation, waiting),
            false => partition.read(offset, byte_limit, at_least_one, isolation, waiting),
        };
        let outcome = outcome.map_err(|error| code(&error))?;
        *would_wait |= outcome.would_wait;
        answer.high_watermark = outcome.offsets.high_watermark;
        answer.last_stable_offset = outcome.offsets.last_stable;
        answer.log_start_offset = outcome.offsets.log_start;
        answer.aborted_transactions = outcome.aborted.map(|aborted| {
            aborted
                .into_iter()
                .map(|(producer_id, first_offset)| AbortedTransaction { producer_id, first_offset })
                .collect()
        });
        answer.records = Records(outcome.slices);
        Ok((answer, outcome.is_cut_short))
    }

    fn count(&self, answer: &PartitionRecords) {
        let Some(topic) = &self.topic else { return };
        TopicCounters::add(&topic.counters.fetch_requests, 1);
        TopicCounters::add(&topic.counters.bytes_out, answer.records.len() as u64);
        if answer.error_code != 0 {
            TopicCounters::add(&topic.counters.failed_fetch_requests, 1);
        }
    }

    fn set_current_leader(
        &self,
        broker: &Broker,
        version: i16,
        answer: &mut PartitionRecords,
        leaders: &mut BTreeSet<i32>,
    ) {
        let hint = [ErrorCode::NotLeaderOrFollower, ErrorCode::FencedLeaderEpoch].map(ErrorCode::number);
        if version < 16 || !hint.contains(&answer.error_code) {
            return;
        }
        let Some(topic) = &self.topic else { return };
        if let Some((leader_id, leader_epoch)) = broker.partitions.leader(topic, self.target.wanted.partition)
        {
            answer.current_leader = LeaderIdAndEpoch { leader_id, leader_epoch };
            leaders.insert(leader_id);
        }
    }
}

/// Picks an in-sync replica in the client's rack, if this broker is the leader and is in a different rack.
fn preferred_replica(broker: &Broker, topic: &Topic, partition: i32, rack: &str) -> Option<i32> {
    if rack.is_empty() || broker.config.rack.as_deref() == Some(rack) {
        return None;
    }
    let leader = broker.node.leader(&topic.info, partition).filter(|it| it.node == broker.config.node_id)?;
    let image = broker.node.metadata();
    let is_near = |node: &i32| {
        image.brokers.get(node).is_some_and(|info| info.rack.as_deref() == Some(rack))
            && broker.node.is_alive(*node)
    };
    leader.in_sync.into_iter().find(is_near)
}

/// Validates the client's leader epoch (-1 if unknown) against the partition's.
///
/// # Errors
/// FENCED_LEADER_EPOCH if the client's epoch is older, UNKNOWN_LEADER_EPOCH if it is newer.
pub fn check_epoch(client_epoch: i32, ours: i32) -> Result<(), ErrorCode> {
    match client_epoch {
        -1 => Ok(()),
        epoch if epoch < ours => Err(ErrorCode::FencedLeaderEpoch),
        epoch if epoch > ours => Err(ErrorCode::UnknownLeaderEpoch),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proves: F10.
    #[test]
    fn older_leader_epoch_is_fenced_and_newer_is_unknown() {
        assert_eq!(check_epoch(-1, 5), Ok(()));
        assert_eq!(check_epoch(5, 5), Ok(()));
        assert_eq!(check_epoch(4, 5), Err(ErrorCode::FencedLeaderEpoch));
        assert_eq!(check_epoch(6, 5), Err(ErrorCode::UnknownLeaderEpoch));
    }
}
