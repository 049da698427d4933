//! Fetch (1), versions 4 to 17: record batches from offsets on.
//!
//! | version | brings |
//! | --- | --- |
//! | 4 | record batch v2, isolation level (KIP-98); the first that is served |
//! | 5 | log start offset (KIP-107) |
//! | 7 | incremental sessions (KIP-227), see [`session`] |
//! | 9 | the leader epoch that the client knows (KIP-320) |
//! | 10 | zstd (KIP-110); like Kafka 4, batches go out as they are stored at every version |
//! | 12 | flexible; divergence by the epoch fetched last (KIP-595) |
//! | 13 | topic ids (KIP-516) |
//! | 16 | the current leader where this is not it (KIP-951) |
//!
//! A fetch is answered when there are `min_bytes`, when a partition has an answer that must not wait (an error, a
//! divergence), or after `max_wait_ms`. It waits on the watermarks of its partitions, by one waiter registered with all of
//! them, and on one timer. Reads take what is in memory; a read that would wait for the disk is repeated on a thread that may.
//!
//! A client that names its rack is sent to a replica in sync in that rack, if there is one and the leader is elsewhere (KIP-392). That replica
//! serves what it knows to be committed.
//!
//! Records count against `consumer_byte_rate`. A client whose quota has no room for them gets an empty answer with the time to wait.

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
        Asker,
        quotas::{Account, throttle_time_ms},
    },
    broker::{Broker, Context},
    error::HasErrorCode,
    partitions::{Lookup, Topic, TopicCounters},
};
use log_store::log::Waiting;
use replication::{FetchWaiter, Isolation, Partition, ReplicationError, access::Quota};

use super::produce::node_endpoints;

pub mod session;

use session::{Named, Target};

/// From this version on topics are named by id.
const TOPIC_IDS: i16 = 13;
/// A waiting fetch keeps its frame's share of the byte budget. A frame of this many bytes waits no longer than
/// [`LARGE_FRAME_WAIT`]: else a few hundred fetches that ask to wait for ever would use up the budget, and no other request
/// could be read.
const LARGE_FRAME: usize = 64 << 10;
const LARGE_FRAME_WAIT: Duration = Duration::from_secs(1);

/// Answers a fetch.
pub async fn handle(
    broker: &crate::KafkaBroker,
    context: &Context,
    mut request: FetchRequest,
) -> FetchResponse {
    let begun =
        match broker.fetch_sessions.begin(&request, context.version >= TOPIC_IDS, broker.clock.now_ms()) {
            Ok(begun) => begun,
            Err(code) => return FetchResponse { error_code: code.number(), ..FetchResponse::default() },
        };
    let account = Account::of(broker, context, Quota::Fetch);
    if let Some(account) = &account {
        request.max_bytes = request.max_bytes.min(account.capacity() as i32);
    }
    let (reads, pass) = loop {
        let asker = Asker::new(broker, context);
        let reads = Arc::new(Reads::new(broker, context, &asker, &request, &begun.targets));
        let pass = reads.read_and_wait(broker, &request, context.frame_bytes).await;
        if !asker.is_outdated() {
            break (reads, pass);
        }
        // The client may have lost its permission while it waited.
        request.max_wait_ms = 0;
    };
    if let Some(Err(delay)) = account.map(|account| account.take_within(pass.bytes as f64, Duration::ZERO)) {
        return FetchResponse {
            throttle_time_ms: throttle_time_ms(delay),
            session_id: begun.session_id(),
            ..FetchResponse::default()
        };
    }
    let (send, session_id) = broker.fetch_sessions.finish(begun, &pass.answers, broker.clock.now_ms());
    let mut response = FetchResponse { session_id, ..FetchResponse::default() };
    let mut leaders = BTreeSet::new();
    let mut last = None;
    for ((read, mut answer), send) in reads.list.iter().zip(pass.answers).zip(send) {
        let waited_in_vain = answer.error_code == 0 && answer.records.is_empty();
        if waited_in_vain && read.partition.as_ref().is_ok_and(|it| broker.node.may_be_replaced(it)) {
            // what comes next may be written elsewhere: with this error clients look for the leader again
            answer.error_code = ErrorCode::NotLeaderOrFollower.number();
        }
        read.count(&answer);
        if !send && answer.error_code == 0 {
            continue;
        }
        read.name_leader(broker, context.version, &mut answer, &mut leaders);
        if last.replace(&read.target.topic) == Some(&read.target.topic)
            && let Some(topic) = response.responses.last_mut()
        {
            topic.partitions.push(answer);
        } else {
            let Named { name, topic_id } = &*read.target.topic;
            let (name, topic_id) = (name.clone(), *topic_id);
            response.responses.push(TopicRecords { name, topic_id, partitions: vec![answer] });
        }
    }
    response.node_endpoints = node_endpoints(broker, context.listener, &leaders);
    response
}

/// All reads of one request.
struct Reads {
    version: i16,
    /// Whether the client names its rack, and so may read from a follower.
    has_rack: bool,
    isolation: Isolation,
    max_bytes: usize,
    list: Vec<Read>,
}

/// One partition of a request.
struct Read {
    target: Target,
    topic: Option<Arc<Topic>>,
    partition: Result<Arc<Partition>, ErrorCode>,
    /// The broker in the client's rack that it should read from instead.
    nearer: Option<i32>,
}

/// The answers of all partitions at one moment.
#[derive(Default)]
struct Pass {
    answers: Vec<PartitionRecords>,
    bytes: usize,
    /// Bytes that count for `min_bytes`: of a partition that has more than whole batches fill, all that was asked for.
    available: usize,
    /// Whether an answer among them must not wait.
    urgent: bool,
    /// Whether something would have to be read from the disk first.
    would_wait: bool,
}

impl Reads {
    fn new(
        broker: &Broker,
        context: &Context,
        asker: &Asker<'_>,
        request: &FetchRequest,
        targets: &[Target],
    ) -> Self {
        let mut list: Vec<Read> = Vec::with_capacity(targets.len());
        for targets in targets.chunk_by(|left, right| left.topic == right.topic) {
            let Named { name, topic_id } = &*targets[0].topic;
            let topic = if context.version >= TOPIC_IDS {
                let topic = broker.partitions.topic_by_id(*topic_id).ok_or(ErrorCode::UnknownTopicId);
                topic.and_then(|topic| asker.reads(request, &topic.info.name).map(|()| topic))
            } else {
                asker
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
    ) -> Pass {
        // An answer has at most `max_bytes`, so waiting for more would be in vain.
        let min_bytes = usize::try_from(request.min_bytes).unwrap_or(0).min(self.max_bytes);
        let enough = |pass: &Pass| pass.urgent || pass.available >= min_bytes || self.list.is_empty();
        let pass = self.read().await;
        if enough(&pass) || request.max_wait_ms <= 0 {
            return pass;
        }
        let waiter = Arc::new(FetchWaiter::default());
        for partition in self.list.iter().filter_map(|read| read.partition.as_ref().ok()) {
            partition.wait(&waiter);
        }
        // A client that leaves may be noticed only at the end of the wait, so that is no longer than an idle connection may live.
        let asked = Duration::from_millis(u64::from(request.max_wait_ms.unsigned_abs()));
        let mut longest = asked.min(broker.config.connections_max_idle);
        if frame_bytes >= LARGE_FRAME {
            longest = longest.min(LARGE_FRAME_WAIT);
        }
        let time_out = tokio::time::sleep(longest);
        tokio::pin!(time_out);
        loop {
            // Read again: records may have come before the waiter was registered, or with the last wake.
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

    async fn read(self: &Arc<Self>) -> Pass {
        let pass = self.read_now(Waiting::Never);
        if !pass.would_wait {
            return pass;
        }
        let reads = Arc::clone(self);
        match tokio::task::spawn_blocking(move || reads.read_now(Waiting::ForDisk)).await {
            Ok(pass) => pass,
            // The thread panicked, or the runtime is shutting down: answer with what was in memory.
            Err(_) => pass,
        }
    }

    /// Reads every partition in order, within the bytes that are left.
    fn read_now(&self, waiting: Waiting) -> Pass {
        let mut pass = Pass { answers: Vec::with_capacity(self.list.len()), ..Pass::default() };
        for read in &self.list {
            let partition_max = usize::try_from(read.target.wanted.partition_max_bytes).unwrap_or(0);
            let room = partition_max.min(self.max_bytes.saturating_sub(pass.bytes));
            let (mut answer, is_cut_short) =
                read.now(self, room, pass.bytes == 0, waiting, &mut pass.would_wait);
            answer.partition_index = read.target.wanted.partition;
            let bytes = answer.records.len();
            pass.bytes += bytes;
            pass.available += if is_cut_short { bytes.max(room) } else { bytes };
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
        let nearer = topic.as_ref().and_then(|topic| nearer(broker, topic, target.wanted.partition, rack));
        Self { target: target.clone(), topic, partition, nearer }
    }

    /// The answer of this partition, and whether it has more records than fit.
    fn now(
        &self,
        reads: &Reads,
        room: usize,
        at_least_one: bool,
        waiting: Waiting,
        would_wait: &mut bool,
    ) -> (PartitionRecords, bool) {
        let failed =
            |code: ErrorCode| PartitionRecords { error_code: code.number(), ..PartitionRecords::default() };
        let partition = match &self.partition {
            Ok(partition) => partition,
            // As in Kafka: an empty list of transactions if the partition is unknown, null if records were looked for.
            Err(code) => {
                return (PartitionRecords { aborted_transactions: Some(Vec::new()), ..failed(*code) }, false);
            }
        };
        match self.read(partition, reads, room, at_least_one, waiting, would_wait) {
            Ok(answer) => answer,
            // Clients before version 6 do not know error 56.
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
        room: usize,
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
        if let Some(nearer) = self.nearer.filter(|_| !follows) {
            answer.preferred_read_replica = nearer;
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
            true => partition.read_as_follower(offset, room, at_least_one, isolation, waiting),
            false => partition.read(offset, room, at_least_one, isolation, waiting),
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

    fn name_leader(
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

/// Another broker in the client's rack with a replica in sync, if this one leads and is not there itself.
fn nearer(broker: &Broker, topic: &Topic, partition: i32, rack: &str) -> Option<i32> {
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

/// Compares the leader epoch that a client knows (-1: none) with ours.
///
/// # Errors
/// 74 where the client is behind, 75 where it is ahead.
pub fn check_epoch(clients: i32, ours: i32) -> Result<(), ErrorCode> {
    match clients {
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
    fn a_client_behind_is_fenced_and_one_ahead_is_unknown() {
        assert_eq!(check_epoch(-1, 5), Ok(()));
        assert_eq!(check_epoch(5, 5), Ok(()));
        assert_eq!(check_epoch(4, 5), Err(ErrorCode::FencedLeaderEpoch));
        assert_eq!(check_epoch(6, 5), Err(ErrorCode::UnknownLeaderEpoch));
    }
}
