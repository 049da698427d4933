//! A consumer inside the broker, for front ends whose clients receive records rather than batches.

use std::{collections::VecDeque, ops::ControlFlow, sync::Arc, time::Duration};

use alluvium_formats::records::{
    self,
    bounded::{self, MAX_RECORD_BYTES, memory_as_json, memory_of},
    json::ConsumedRecord,
};
use alluvium_protocol::ErrorCode;
use alluvium_schemas::{Decoder, JsonStyle, Notes};
use futures_util::{
    FutureExt,
    future::{join_all, select_all},
};
use log_store::batch::record::Record;
use replication::metadata::access::Quota;
use tokio::time::Instant;

use super::{
    PartitionFetch,
    positions::{Positions, locate, locate_for},
    routed::{LoadedPartition, NodeFetch, fetch},
};
use crate::{
    access::{
        AccessCheck,
        byte_rate::{charge, throttle},
    },
    caller::Caller,
    clock::entropy,
    context::sources::SourceKind,
    error::ServiceError,
    memory::{Budget, Share},
    partitions::{Topic, local_log::corrupt},
    rpc::routing::{RetryBackoff, by_leader},
    schemas::decoding,
};

/// Maximum wait of a single fetch, and maximum time that a read spends scanning for records that match its filter.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);
const PARTITION_FETCH_BYTES: usize = 256 << 10;
const NODE_FETCH_BYTES: usize = 2 << 20;
const DEFAULT_MAX_BYTES: usize = 8 << 20;
/// A read ends once its decoded records take this much memory.
const MAX_MEMORY: usize = 16 << 20;
/// A batch that takes longer to decode is continued by the next fetch.
const DECODING_TIME: Duration = Duration::from_millis(200);

/// Reads a topic, tracking the next offset of each partition.
#[derive(Clone)]
pub struct Cursor {
    pub topic: Arc<Topic>,
    pub positions: Positions,
    /// Whether to also read the partitions that are missing from `positions`, including partitions that are created
    /// later. Such partitions are read from their start.
    pub reads_all: bool,
    pub reads_committed: bool,
    /// Whether a position beyond the end of the log resets to the start rather than to the end.
    pub restarts: bool,
    /// If not empty, only records whose key, value or headers contain this text are returned.
    pub filter: String,
    /// If set, keys and values that name a schema are returned, and filtered, as JSON text.
    pub decodes: Option<JsonStyle>,
    /// Whether the records are sent as they are. Otherwise they reserve memory for their JSON escapes too.
    pub is_binary: bool,
    /// Whether a fetch waits for memory as long as for a leader, so that a stream outlasts a burst.
    pub waits_for_memory: bool,
    /// With `decodes`, one entry for each of the most recently returned records.
    pub notes: Vec<Notes>,
    /// Soft size limit for a response: the record that reaches it is the last one included.
    pub max_bytes: usize,
    /// Memory reserved for the most recently returned records. It is held until `next` is called again.
    pub memory: Option<Arc<Share>>,
}

impl Cursor {
    pub fn new(topic: Arc<Topic>, positions: Positions) -> Self {
        Self {
            topic,
            positions,
            reads_all: false,
            reads_committed: false,
            restarts: false,
            filter: String::new(),
            decodes: None,
            is_binary: false,
            waits_for_memory: false,
            notes: Vec::new(),
            max_bytes: DEFAULT_MAX_BYTES,
            memory: None,
        }
    }

    /// Starts reading one partition, or all if `partition` is `None`. `start` is parsed as in `locate`. Requires READ
    /// on the topic, as every later fetch does.
    pub async fn open(
        caller: &Caller,
        topic: Arc<Topic>,
        partition: Option<i32>,
        start: &str,
        reads_committed: bool,
    ) -> Result<Self, ServiceError> {
        AccessCheck::new(&caller.broker, &caller.context).shares(topic.info.id)?;
        let positions = locate_for(caller, &topic, partition, start, reads_committed).await?;
        if positions.is_empty() {
            return Err(ServiceError::invalid("the offset cursor does not include the requested partition"));
        }
        Ok(Self { reads_all: partition.is_none(), reads_committed, ..Self::new(topic, positions) })
    }

    /// Returns the next records, waiting up to `wait` for the first. After an error or cancellation, the positions are
    /// no longer valid.
    pub async fn next(
        &mut self,
        caller: &Caller,
        limit: usize,
        wait: Duration,
    ) -> Result<Vec<ConsumedRecord>, ServiceError> {
        let (started, mut retries) = (Instant::now(), RetryBackoff::new());
        let budget = caller.budget();
        let mut found = Found {
            records: Vec::new(),
            decoder: self.decodes.map(Decoder::new),
            notes: Vec::new(),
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
                (fetch(Duration::ZERO), fetch(wait.saturating_sub(started.elapsed()).min(POLL_TIMEOUT)));
            let fetched = |indexes: &Vec<i32>| {
                (indexes.len() * PARTITION_FETCH_BYTES).min(NODE_FETCH_BYTES)
                    + self.topic.config.max_message_bytes as usize
            };
            let taken = match found.budget.reserve(nodes.values().map(fetched).sum()).await {
                Ok(_reserved) => self.take_all(caller, join_all(now).await, &mut found).await,
                Err(error) if found.records.is_empty() && !self.waits_for_memory => return Err(error),
                Err(error) => Err(error),
            };
            throttle(caller, Quota::Fetch).await;
            let has_moved = self.positions != before;
            match taken {
                Err(error) if found.records.is_empty() && !has_moved => {
                    if found.lacks_memory {
                        // Do not retry a read that failed for lack of memory, because each attempt would decompress the
                        // record again.
                        return Err(error);
                    }
                    retries.back_off(error).await?;
                    continue;
                }
                _ => retries = RetryBackoff::new(),
            }
            caller.context.connection.polls(SourceKind::Topic, self.topic.name());
            let is_over = !found.records.is_empty()
                || started.elapsed() >= wait
                || nodes.is_empty()
                || caller.broker.stopping.is_set();
            if found.is_full()
                || is_over && (!has_moved || !wait.is_zero() || started.elapsed() >= POLL_TIMEOUT)
            {
                (self.memory, self.notes) = (Some(Arc::new(found.memory)), found.notes);
                return Ok(found.records);
            }
            if !has_moved {
                let _ = select_all(later).await;
            }
        }
    }

    /// Builds the fetch for one node. A fetch with a nonzero `wait` only detects that records have arrived, and is
    /// cancelled if another node responds first. It therefore requests just one byte.
    fn request(&self, indexes: &[i32], wait: Duration) -> NodeFetch {
        let wanted = |index: &i32| PartitionFetch {
            partition: *index,
            offset: self.positions[index],
            max_bytes: PARTITION_FETCH_BYTES,
            current_leader_epoch: -1,
            last_fetched_epoch: -1,
        };
        NodeFetch {
            topic_id: self.topic.info.id,
            partitions: rotate_randomly(indexes.iter().map(wanted).collect()),
            max_bytes: if wait.is_zero() { NODE_FETCH_BYTES } else { 1 },
            max_wait: wait,
            reads_committed: self.reads_committed,
        }
    }

    /// Collects the records of all successful partitions into `found`. If any failed, returns one of the errors.
    async fn take_all(
        &mut self,
        caller: &Caller,
        responses: Vec<Result<Vec<LoadedPartition>, ServiceError>>,
        found: &mut Found,
    ) -> Result<(), ServiceError> {
        let mut result = Ok(());
        for response in rotate_randomly(responses) {
            for partition in response.map_err(|error| result = Err(error)).unwrap_or_default() {
                let index = partition.partition;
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
        response: LoadedPartition,
        found: &mut Found,
    ) -> Result<(), ServiceError> {
        let index = response.partition;
        let Some(position) = self.positions.get_mut(&index).filter(|_| !found.is_full()) else {
            return Ok(());
        };
        if response.error.as_ref().is_some_and(|it| it.error == ErrorCode::OffsetOutOfRange) {
            let start = locate(caller, &self.topic, Some(index), "start").await?[&index];
            let end = locate(caller, &self.topic, Some(index), "end").await?[&index];
            *position = if self.restarts && *position > end { start } else { end.min(*position).max(start) };
            return Ok(());
        }
        if let Some(error) = response.error {
            return Err(error);
        }
        let (mut bytes, mut too_large, is_binary) = (0, None, self.is_binary);
        for (batch, is_visible) in
            records::batches(response.batches, response.aborted_transactions).map_err(corrupt)?
        {
            bytes += batch.size();
            let (mut decoded, mut stopped_at) = (None, None);
            if let Some(decoder) = found.decoder.as_mut().filter(|_| is_visible) {
                let (topic, filter) = (Arc::clone(&self.topic.info.name), self.filter.clone());
                let room =
                    (found.limit - found.records.len(), MAX_MEMORY.saturating_sub(found.memory.bytes()));
                let step = move |(kept, memory): &mut (VecDeque<_>, usize),
                                 _: Record<'_>,
                                 record: Record<'_>,
                                 notes| {
                    if has_text(&record, &filter) {
                        let sizes = sizes_of(&record, is_binary);
                        *memory += sizes.0;
                        kept.push_back((ConsumedRecord::new(&topic, index, record), notes, sizes));
                    }
                    // `found` is full after the same record.
                    if kept.len() >= room.0 || *memory >= room.1 {
                        ControlFlow::Break(())
                    } else {
                        ControlFlow::Continue(())
                    }
                };
                let folded = decoding::fold(
                    caller,
                    decoder,
                    (&batch, *position..i64::MAX, DECODING_TIME),
                    Default::default(),
                    step,
                );
                let ((kept, _), offset) = folded.await?;
                (decoded, stopped_at) = (Some(kept), offset);
            }
            let mut is_whole = true;
            bounded::for_each(&batch, |record| {
                match record {
                    _ if !is_visible => return ControlFlow::Break(()),
                    Err(oversized) if oversized.offset >= *position => too_large = Some(oversized.offset),
                    Ok(record) if record.offset >= *position => {
                        match &mut decoded {
                            None if has_text(&record, &self.filter)
                                && found.admit(sizes_of(&record, is_binary)) =>
                            {
                                found.records.push(ConsumedRecord::new(&self.topic.info.name, index, record));
                            }
                            Some(kept) => {
                                let next = kept.pop_front_if(|it| it.0.offset == record.offset);
                                if let Some((record, notes, _)) = next.filter(|it| found.admit(it.2)) {
                                    found.records.push(record);
                                    found.notes.push(notes);
                                }
                            }
                            _ => {}
                        }
                        if found.lacks_memory || stopped_at == Some(record.offset) {
                            is_whole = false;
                            return ControlFlow::Break(());
                        }
                        *position = record.offset + 1;
                    }
                    _ => {}
                }
                is_whole = too_large.is_none() && !found.is_full();
                if is_whole { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            })
            .map_err(corrupt)?;
            if !is_whole {
                break;
            }
            *position = batch.next_offset().max(*position);
        }
        charge(caller, Quota::Fetch, bytes);
        if found.lacks_memory {
            return Err(crate::memory::exhausted());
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

fn parts_of<'a>(record: &Record<'a>) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    record.headers.flat_map(|(name, value)| [Some(name), value]).chain([record.key, record.value]).flatten()
}

fn has_text(record: &Record<'_>, filter: &str) -> bool {
    filter.is_empty() || parts_of(record).any(|it| records::has_text(it, filter))
}

/// What a record takes of the memory budget, and of `Cursor::max_bytes`.
fn sizes_of(record: &Record<'_>, is_binary: bool) -> (usize, usize) {
    let size = |part: Option<&[u8]>| part.map_or(0, |it| it.len() + 1);
    let headers: usize = record.headers.map(|(name, value)| size(Some(name)) + size(value)).sum();
    (
        if is_binary { memory_of(record) } else { memory_as_json(record) },
        size(record.key) + size(record.value) + headers,
    )
}

struct Found {
    records: Vec<ConsumedRecord>,
    decoder: Option<Decoder>,
    notes: Vec<Notes>,
    limit: usize,
    bytes_left: usize,
    budget: Budget,
    memory: Share,
    /// Whether a record did not fit in the memory budget.
    lacks_memory: bool,
}

impl Found {
    /// Charges a record, unless it does not fit in the memory budget.
    fn admit(&mut self, (memory, bytes): (usize, usize)) -> bool {
        self.lacks_memory |= !self.budget.has_capacity_for_record(memory);
        if !self.lacks_memory {
            self.bytes_left = self.bytes_left.saturating_sub(bytes);
            self.memory.charge(memory);
        }
        !self.lacks_memory
    }

    fn is_full(&self) -> bool {
        let is_short_of_memory = || {
            self.memory.bytes() >= MAX_MEMORY || !self.records.is_empty() && self.budget.is_under_pressure()
        };
        self.records.len() >= self.limit || self.bytes_left == 0 || is_short_of_memory()
    }
}

/// Rotates a list by a random amount, so that no item is always last.
pub fn rotate_randomly<T>(mut items: Vec<T>) -> Vec<T> {
    let first = entropy() as usize % items.len().max(1);
    items.rotate_left(first);
    items
}
