//! Cursors: a consumer's next offset in each partition of a topic, formatted as `0:12,1:40`.

use std::{collections::BTreeMap, ops::ControlFlow, sync::Arc, time::Duration};

use alluvium_formats::{
    offset_spec::{Bound, OffsetSpec},
    records,
    records::{
        bounded,
        bounded::{MAX_RECORD_BYTES, memory_as_json},
        json::ConsumedRecord,
    },
};
use alluvium_protocol::{
    ErrorCode,
    messages::fetch::{FetchPartition, FetchRequest, FetchTopic, PartitionRecords},
};
use alluvium_service::{
    budget::{Budget, Share},
    caller::{Caller, END, RetryBackoff, START, by_leader, only},
    clock::entropy,
    error::ServiceError,
    partitions::Topic,
    queues::reading::damaged,
};
use futures_util::{
    FutureExt,
    future::{join_all, select_all},
};
use replication::access::Quota;
use tokio::time::Instant;

use super::{
    body::BODY_BYTES,
    guard::{charge, charge_and_throttle},
    topics::partition_of,
};

/// The next offset by partition.
pub(super) type Positions = BTreeMap<i32, i64>;

/// Maximum wait of a single fetch, and maximum time that a read spends scanning for records that match its filter.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum fetch size per partition and per node.
const FETCH_BYTES: (i32, i32) = (256 << 10, 2 << 20);

pub(super) fn format_cursor(positions: &Positions) -> String {
    positions.iter().map(|(index, offset)| format!("{index}:{offset}")).collect::<Vec<_>>().join(",")
}

/// Resolves a cursor or a CLI-style offset expression to offsets, in one partition or in all.
pub(super) async fn locate(
    caller: &Caller,
    topic: &Topic,
    partition: Option<i32>,
    place: &str,
) -> Result<Positions, ServiceError> {
    locate_for(caller, topic, partition, place, false).await
}

/// Like `locate`, but with `reads_committed` the end of a partition is its last stable offset.
pub(super) async fn locate_for(
    caller: &Caller,
    topic: &Topic,
    partition: Option<i32>,
    place: &str,
    reads_committed: bool,
) -> Result<Positions, ServiceError> {
    let pair = |pair: &str| {
        pair.split_once(':').and_then(|(index, offset)| {
            Some((index.parse().ok()?, offset.parse().ok().filter(|it| *it >= 0)?))
        })
    };
    if let Some(mut positions) = place.split(',').map(pair).collect::<Option<Positions>>() {
        positions.keys().try_for_each(|index| partition_of(topic, *index).map(drop))?;
        positions.retain(|index, _| partition.is_none_or(|only| only == *index));
        return Ok(positions);
    }
    let Ok((OffsetSpec { from, to: None }, _)) = OffsetSpec::parse(place, caller.broker.clock.now_ms())
    else {
        return Err(ServiceError::invalid(format!(
            "'{place:.100}' is not a valid position: use start, end, 10, -5, @2026-02-14T08:00Z, @-1h or 0:12,1:40"
        )));
    };
    let all: Vec<_> = match partition {
        Some(index) => vec![partition_of(topic, index)?],
        None => (0..topic.info.partitions.len() as i32).collect(),
    };
    let patience = RetryBackoff::new();
    loop {
        let offsets = |at| caller.offsets(&topic.info, all.clone(), at, reads_committed);
        let (starts, ends) = (offsets(START).await, offsets(END).await);
        let by_time = if let Bound::Time(ms) = from { offsets(ms.max(0)).await } else { Positions::new() };
        let position = |index: &i32| {
            let (start, end) = (*starts.get(index)?, *ends.get(index)?);
            let offset = match from {
                Bound::Start => start,
                Bound::End => end,
                Bound::Offset(offset) => offset,
                Bound::AfterStart(count) => start.saturating_add(count),
                Bound::BeforeEnd(count) => end.saturating_sub(count),
                Bound::Time(_) => Some(*by_time.get(index)?).filter(|found| *found >= 0).unwrap_or(end),
            };
            Some((*index, offset.min(end).max(start)))
        };
        if let Some(positions) = all.iter().map(position).collect() {
            return Ok(positions);
        }
        patience.back_off(ErrorCode::LeaderNotAvailable.into()).await?;
    }
}

/// Reads a topic, tracking the next offset of each partition.
#[derive(Clone)]
pub(super) struct Cursor {
    pub(super) topic: Arc<Topic>,
    pub(super) positions: Positions,
    /// Whether to also read partitions missing from `positions`, including those added later, from their start.
    pub(super) reads_all: bool,
    pub(super) reads_committed: bool,
    /// Whether a position beyond the end of the log resets to the start rather than to the end.
    pub(super) restarts: bool,
    /// If not empty, only records whose key, value or headers contain this text are returned.
    pub(super) filter: String,
    /// Soft size limit for a response: the record that reaches it is the last one included.
    pub(super) max_bytes: usize,
    /// Memory reserved for the most recently returned records. It is held until `next` is called again.
    pub(super) memory: Option<Arc<Share>>,
}

impl Cursor {
    pub(super) fn new(topic: Arc<Topic>, positions: Positions) -> Self {
        Self {
            topic,
            positions,
            reads_all: false,
            reads_committed: false,
            restarts: false,
            filter: String::new(),
            max_bytes: BODY_BYTES / 2,
            memory: None,
        }
    }

    /// Returns the next records, waiting up to `wait` for the first. After an error or cancellation, the positions are
    /// no longer valid.
    pub(super) async fn next(
        &mut self,
        caller: &Caller,
        limit: usize,
        wait: Duration,
    ) -> Result<Vec<ConsumedRecord>, ServiceError> {
        let (begun, mut patience) = (Instant::now(), RetryBackoff::new());
        let budget = caller.budget();
        let mut found = Found {
            records: Vec::new(),
            limit,
            bytes_left: self.max_bytes,
            memory: budget.charge(0),
            budget,
            lacks_memory: false,
        };
        self.memory = None;
        loop {
            self.topic = caller
                .broker
                .partitions
                .topic_by_id(self.topic.info.id)
                .ok_or(ServiceError::new(ErrorCode::UnknownTopicOrPartition, "the topic was deleted"))?;
            for index in (0..self.topic.info.partitions.len() as i32).filter(|_| self.reads_all) {
                self.positions.entry(index).or_default();
            }
            let before = self.positions.clone();
            let nodes =
                by_leader(&caller.broker, &self.topic.info, before.keys().copied().collect::<Vec<_>>()).await;
            let fetch = |wait| {
                nodes
                    .iter()
                    .map(|(node, indexes)| fetch(caller, *node, self.request(indexes, wait)).boxed())
                    .collect::<Vec<_>>()
            };
            let (now, later) =
                (fetch(Duration::ZERO), fetch(wait.saturating_sub(begun.elapsed()).min(POLL_TIMEOUT)));
            let fetched = |indexes: &Vec<i32>| {
                (indexes.len() * FETCH_BYTES.0 as usize).min(FETCH_BYTES.1 as usize)
                    + self.topic.config.max_message_bytes as usize
            };
            let taken = match found.budget.reserve(nodes.values().map(fetched).sum()).await {
                Ok(_reserved) => self.take_all(caller, join_all(now).await, &mut found).await,
                Err(refused) if found.records.is_empty() => return Err(refused),
                Err(refused) => Err(refused),
            };
            charge_and_throttle(caller, Quota::Fetch, 0).await;
            let has_moved = self.positions != before;
            match taken {
                Err(refused) if found.records.is_empty() && !has_moved => {
                    if found.lacks_memory {
                        // Do not retry: each attempt would decompress the record again.
                        return Err(refused);
                    }
                    patience.back_off(refused).await?;
                    continue;
                }
                _ => patience = RetryBackoff::new(),
            }
            let is_over = !found.records.is_empty()
                || begun.elapsed() >= wait
                || nodes.is_empty()
                || caller.broker.stopping.is_set();
            if found.is_full()
                || is_over && (!has_moved || !wait.is_zero() || begun.elapsed() >= POLL_TIMEOUT)
            {
                self.memory = Some(Arc::new(found.memory));
                return Ok(found.records);
            }
            if !has_moved {
                let _ = select_all(later).await;
            }
        }
    }

    /// Builds a Fetch request. A waiting fetch asks for just one byte because it only serves as a wake-up: when one
    /// node responds, the fetches to the others are cancelled.
    fn request(&self, indexes: &[i32], wait: Duration) -> FetchRequest {
        let wanted = |index: &i32| FetchPartition {
            partition: *index,
            fetch_offset: self.positions[index],
            partition_max_bytes: FETCH_BYTES.0,
            ..Default::default()
        };
        FetchRequest {
            max_wait_ms: wait.as_millis() as i32,
            min_bytes: 1,
            max_bytes: if wait.is_zero() { FETCH_BYTES.1 } else { 1 },
            isolation_level: self.reads_committed.into(),
            topics: vec![FetchTopic {
                topic_id: self.topic.info.id,
                partitions: rotate_randomly(indexes.iter().map(wanted).collect()),
                ..Default::default()
            }],
            ..Default::default()
        }
    }

    /// Collects the records of all successful partitions into `found`. If any failed, returns one of the errors.
    async fn take_all(
        &mut self,
        caller: &Caller,
        answers: Vec<Result<Vec<PartitionRecords>, ServiceError>>,
        found: &mut Found,
    ) -> Result<(), ServiceError> {
        let mut result = Ok(());
        for answer in rotate_randomly(answers) {
            for partition in answer.map_err(|refused| result = Err(refused)).unwrap_or_default() {
                let index = partition.partition_index;
                result = result.and(
                    self.take(caller, partition, found)
                        .await
                        .map_err(|it| it.of(format_args!("{}-{index}", self.topic.info.name))),
                );
            }
        }
        result
    }

    async fn take(
        &mut self,
        caller: &Caller,
        answer: PartitionRecords,
        found: &mut Found,
    ) -> Result<(), ServiceError> {
        let index = answer.partition_index;
        let Some(position) = self.positions.get_mut(&index).filter(|_| !found.is_full()) else {
            return Ok(());
        };
        if answer.error_code == ErrorCode::OffsetOutOfRange.number() {
            let start = locate(caller, &self.topic, Some(index), "start").await?[&index];
            let end = locate(caller, &self.topic, Some(index), "end").await?[&index];
            *position = if self.restarts && *position > end { start } else { end.min(*position).max(start) };
            return Ok(());
        }
        ServiceError::check(answer.error_code, None)?;
        let aborted = answer
            .aborted_transactions
            .iter()
            .flatten()
            .map(|it| (it.producer_id, it.first_offset))
            .collect();
        let has = |bytes: &[u8]| records::has_text(bytes, &self.filter);
        let (mut bytes, mut too_large) = (0, None);
        for (batch, is_seen) in records::batches(answer.records.into_bytes(), aborted).map_err(damaged)? {
            bytes += batch.size();
            let mut is_whole = true;
            bounded::for_each(&batch, |record| {
                match record {
                    _ if !is_seen => return ControlFlow::Break(()),
                    Err(place) if place.offset >= *position => too_large = Some(place.offset),
                    Ok(record) if record.offset >= *position => {
                        let headers = record.headers.flat_map(|(name, value)| [Some(name), value]);
                        let parts = headers.chain([record.key, record.value]).flatten();
                        let next = record.offset + 1;
                        if self.filter.is_empty() || parts.clone().any(has) {
                            let memory = memory_as_json(&record);
                            if !found.budget.has_room_for_record(memory) {
                                (is_whole, found.lacks_memory) = (false, true);
                                return ControlFlow::Break(());
                            }
                            found.bytes_left =
                                found.bytes_left.saturating_sub(parts.map(|part| part.len() + 1).sum());
                            found.memory.charge(memory);
                            found.records.push(ConsumedRecord::new(&self.topic.info.name, index, record));
                        }
                        *position = next;
                    }
                    _ => {}
                }
                is_whole = too_large.is_none() && !found.is_full();
                if is_whole { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            })
            .map_err(damaged)?;
            if !is_whole {
                break;
            }
            *position = batch.next_offset().max(*position);
        }
        charge(caller, Quota::Fetch, bytes);
        if found.lacks_memory {
            return Err(alluvium_service::budget::exhausted());
        }
        too_large.map_or(Ok(()), |offset| {
            let reason = format!(
                "the record at offset {offset} has more than {} MiB once decompressed: read it with a Kafka client, \
                 and continue at offset {}",
                MAX_RECORD_BYTES >> 20,
                offset + 1
            );
            Err(ServiceError::new(ErrorCode::MessageTooLarge, reason))
        })
    }
}

struct Found {
    records: Vec<ConsumedRecord>,
    limit: usize,
    bytes_left: usize,
    budget: Budget,
    memory: Share,
    /// Whether a record did not fit in the memory budget.
    lacks_memory: bool,
}

impl Found {
    fn is_full(&self) -> bool {
        let is_short_of_memory = || {
            self.memory.bytes() >= BODY_BYTES || !self.records.is_empty() && self.budget.is_under_pressure()
        };
        self.records.len() >= self.limit || self.bytes_left == 0 || is_short_of_memory()
    }
}

async fn fetch(
    caller: &Caller,
    node: Option<i32>,
    request: FetchRequest,
) -> Result<Vec<PartitionRecords>, ServiceError> {
    let answer = caller.ask(Some(node.ok_or(ErrorCode::LeaderNotAvailable)?), &request, 13).await?;
    ServiceError::check(answer.error_code, None)?;
    Ok(only(answer.responses)?.partitions)
}

/// Rotates a list by a random amount, so that no item is always last.
pub(super) fn rotate_randomly<T>(mut items: Vec<T>) -> Vec<T> {
    let first = entropy() as usize % items.len().max(1);
    items.rotate_left(first);
    items
}
