//! Fetches all partitions of one source broker, in one fetch session (KIP-227), and appends what arrives.
//!
//! The next fetch does not wait for the commits of the last one. A partition whose commits fall behind leaves the session
//! until they have caught up, so that it delays no other.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use alluvium_client::{
    connection::{Connection, Pending},
    millis,
};
use alluvium_protocol::{
    ErrorCode,
    messages::fetch::{FetchPartition, FetchRequest, FetchResponse, FetchTopic, ForgottenTopic},
};
use alluvium_service_core::memory::{Budget, Share};
use replication::{Completion, CompletionQueue, CopiedBatch};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until, timeout},
};
use uuid::Uuid;

use crate::copying::{
    TICK,
    append_times::{self, SourceKind},
    copier::Shared,
    fetch_size::{FetchSize, MIN_FETCH_BYTES},
    follower::{End, Fetched, Follower},
    source::{EARLIEST, Key, LATEST, describe, list_offsets},
};

const MAX_PARTITION_BYTES: usize = 8 << 20;
/// A partition with this many uncommitted bytes is not fetched.
const MAX_IN_FLIGHT_BYTES: usize = 12 << 20;
/// The source holds a fetch for this long, or for the shorter time while a partition is about to return to the session.
const MAX_WAIT: Duration = Duration::from_millis(500);
const SHORT_WAIT: Duration = Duration::from_millis(10);
/// Fetches that bring less than `MIN_FETCH_BYTES` are at least this far apart, so that they share the costs.
const LINGER: Duration = Duration::from_millis(5);
/// Without topic IDs, a partition that has not been fetched for this long is verified again.
const MAX_ABSENCE: Duration = Duration::from_secs(2);
/// How often the progress is reported while a response is on its way.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// A response that is still arriving after this time shows that the errors before it have passed.
const LONG_TRANSFER: Duration = Duration::from_secs(5);

/// An append whose result has not arrived.
struct InFlight {
    key: Key,
    /// The number of the follower, which may have been replaced since.
    follower: u64,
    next_offset: i64,
    bytes: usize,
    _memory: Share,
}

/// A partition that this session copies.
struct Member {
    follower: Follower,
    /// Tells this follower from earlier ones of the partition.
    number: u64,
    /// The fetch offset that the source has in its session, if the partition is in it.
    sent: Option<i64>,
    last_fetched: Instant,
}

struct Session {
    shared: Arc<Shared>,
    budget: Budget,
    members: HashMap<Key, Member>,
    /// The members whose entry in the source's session may have to change.
    changed: HashSet<Key>,
    /// The partitions to remove from that session, with their topic IDs.
    forgotten: HashMap<Key, Uuid>,
    /// The names of the topics, by their IDs at the source. The ID is nil if the source has none.
    names: HashMap<Uuid, Arc<str>>,
    /// The source's session ID and the next epoch. An ID of 0 asks for a new session.
    id: i32,
    epoch: i32,
    completions: Arc<CompletionQueue>,
    in_flight: HashMap<u64, InFlight>,
    /// Numbers followers and appends.
    counter: u64,
    published: Instant,
    size: FetchSize,
    source_kind: SourceKind,
}

pub(crate) async fn run(
    shared: Arc<Shared>,
    address: String,
    mut incoming: mpsc::UnboundedReceiver<Follower>,
) {
    let mut session = Session {
        budget: shared.context.budget(),
        shared,
        members: HashMap::new(),
        changed: HashSet::new(),
        forgotten: HashMap::new(),
        names: HashMap::new(),
        id: 0,
        epoch: 0,
        completions: Arc::default(),
        in_flight: HashMap::new(),
        counter: 0,
        published: Instant::now(),
        size: FetchSize::default(),
        source_kind: SourceKind::Alluvium,
    };
    let Err(reason) = session.serve(&address, &mut incoming).await else { return };
    incoming.close();
    let waiting = std::iter::from_fn(|| incoming.try_recv().ok());
    for follower in session.members.into_values().map(|member| member.follower).chain(waiting) {
        follower.end(End::retry(reason.clone()));
    }
}

impl Session {
    /// Returns when no partition is left.
    async fn serve(
        &mut self,
        address: &str,
        incoming: &mut mpsc::UnboundedReceiver<Follower>,
    ) -> Result<(), String> {
        let connection = self.shared.source.connect(address).await?;
        self.source_kind = append_times::source_kind(&connection).await.map_err(describe)?;
        loop {
            while let Ok(follower) = incoming.try_recv() {
                self.add(follower);
            }
            if self.members.is_empty() && self.in_flight.is_empty() {
                return Ok(());
            }
            let began = Instant::now();
            let room = self.budget.for_records();
            let next = if room > 0 && self.members.values().any(Member::is_ready) {
                self.fetch(&connection, room).await?
            } else {
                self.publish(None);
                began + SHORT_WAIT
            };
            if next > Instant::now() {
                self.while_handling_appends(sleep_until(next)).await;
            }
        }
    }

    fn add(&mut self, follower: Follower) {
        let key = follower.key();
        self.remove(&key);
        if self.forgotten.contains_key(&key) {
            // A request that both adds and removes a partition would remove it, so start a new session.
            self.id = 0;
        }
        self.counter += 1;
        self.names.insert(follower.source_id, Arc::clone(&key.0));
        self.changed.insert(key.clone());
        self.members
            .insert(key, Member { follower, number: self.counter, sent: None, last_fetched: Instant::now() });
    }

    fn remove(&mut self, key: &Key) -> Option<Follower> {
        let Member { follower, sent, .. } = self.members.remove(key)?;
        self.forgotten.extend(sent.map(|_| (key.clone(), follower.source_id)));
        Some(follower)
    }

    fn end(&mut self, key: &Key, end: End) {
        if let Some(follower) = self.remove(key) {
            follower.end(end);
        }
    }

    /// Fetches once, and returns when the next fetch is due. `room` is the free memory in the budget.
    ///
    /// The next fetch waits for the latest of: the mirror's own throttle, `LINGER` after a small response, and the source's
    /// `throttle_time_ms`.
    async fn fetch(&mut self, connection: &Connection, room: usize) -> Result<Instant, String> {
        // Version 13 names topics by ID, so that a recreated topic is never taken for the old one.
        let max_version = if self.names.contains_key(&Uuid::nil()) { 12 } else { 13 };
        let version = connection.common_version::<FetchRequest>(11..=max_version).map_err(describe)?;
        // The other sessions of this node need room too.
        let max_bytes =
            (room / 2).clamp(MIN_FETCH_BYTES, self.size.bytes()).min(self.shared.throttle.max_fetch_bytes());
        let request = self.request(max_bytes, version >= 13);
        let sent_at = Instant::now();
        let pending = connection.submit_in(&request, version..=version).map_err(describe)?;
        let response = self.receive(connection, pending).await?;
        let elapsed = sent_at.elapsed();
        let source_throttle = Duration::from_millis(response.throttle_time_ms.max(0).unsigned_abs().into());
        if response.error_code != 0 {
            return match ErrorCode::from_number(response.error_code) {
                Some(
                    ErrorCode::FetchSessionIdNotFound
                    | ErrorCode::InvalidFetchSessionEpoch
                    | ErrorCode::FetchSessionTopicIdError,
                ) if self.id != 0 => {
                    self.id = 0;
                    Ok(sent_at + LINGER)
                }
                _ => Err(crate::copying::source::explain(response.error_code)),
            };
        }
        // A new session continues with epoch 1. An epoch also wraps to 1, because 0 asks for a new session.
        self.epoch = if self.id == 0 { 1 } else { self.epoch.checked_add(1).unwrap_or(1) };
        self.id = response.session_id;
        // A throttled response is empty, whatever the source has.
        let is_complete = source_throttle.is_zero();
        // The source's offsets are as old as the transfer has taken. Up to `MAX_WAIT` of `elapsed` may have been its wait.
        let as_of_ms = self.shared.context.now_ms() - i64::from(millis(elapsed.saturating_sub(MAX_WAIT)));
        let (bytes, out_of_range) = self.append(response);
        self.size.adapt(bytes, elapsed);
        if !out_of_range.is_empty() {
            self.find_ranges(connection, out_of_range).await?;
        }
        self.publish(is_complete.then_some(as_of_ms));
        let linger = if bytes < MIN_FETCH_BYTES { LINGER } else { Duration::ZERO };
        Ok(self.shared.throttle.charge(bytes).max(sent_at + linger).max(Instant::now() + source_throttle))
    }

    /// Waits for as long as bytes arrive. One batch can take minutes on a slow link, so the reports go on meanwhile.
    async fn receive(
        &mut self,
        connection: &Connection,
        pending: Pending<FetchRequest>,
    ) -> Result<FetchResponse, String> {
        let began = Instant::now();
        let mut response = pin!(pending.unless_idle_for(MAX_WAIT + self.shared.source.timeout()));
        loop {
            if let Ok(response) = self.while_handling_appends(timeout(REPORT_INTERVAL, &mut response)).await {
                return response.map_err(describe);
            }

            let is_arriving = began.elapsed() > LONG_TRANSFER && connection.idle_time() < REPORT_INTERVAL;
            for member in self.members.values_mut() {
                if is_arriving {
                    member.follower.replica().progress().end_retries();
                }
                member.follower.publish(None);
            }
        }
    }

    /// Builds the next Fetch request: a full one for a new session, and otherwise one with only the changes.
    ///
    /// A member that is ready is listed if the request is full, or if its fetch offset is not the one that was last sent.
    /// One that has `MAX_IN_FLIGHT_BYTES` uncommitted is *forgotten*, which removes it from the source's session. It stays
    /// in `changed`, so that each request looks at it again, and waits only for `SHORT_WAIT`.
    fn request(&mut self, max_bytes: usize, has_topic_ids: bool) -> FetchRequest {
        let is_full = self.id == 0;
        let mut keys: Vec<_> = if is_full {
            self.members.keys().cloned().collect()
        } else {
            self.changed.iter().cloned().collect()
        };
        self.changed.clear();
        // Without a session, the first partitions would take the whole response each time.
        let turn = self.counter as usize % keys.len().max(1);
        keys.rotate_left(turn);
        let mut topics: Vec<FetchTopic> = Vec::new();
        let mut topic_indexes = HashMap::new();
        for key in keys {
            let Some(member) = self.members.get_mut(&key) else { continue };
            // Its topic may have been recreated meanwhile. The copier starts a new follower, which verifies the log.
            if member.sent.is_none()
                && !has_topic_ids
                && member.last_fetched.elapsed() > MAX_ABSENCE
                && member.is_ready()
            {
                self.remove(&key);
                continue;
            }
            let Follower { source_id, source_epoch, .. } = member.follower;
            let wanted_offset = member.is_ready().then(|| member.follower.fetch_offset());
            let sent_offset = std::mem::replace(&mut member.sent, wanted_offset);
            member.last_fetched = if sent_offset.is_some() { Instant::now() } else { member.last_fetched };
            // The partition leaves the session until its commits have caught up.
            let Some(fetch_offset) = wanted_offset else {
                self.changed.insert(key.clone());
                self.forgotten.extend(sent_offset.map(|_| (key, source_id)));
                continue;
            };
            if is_full || sent_offset != wanted_offset {
                let topic_index = *topic_indexes.entry(Arc::clone(&key.0)).or_insert_with(|| {
                    topics.push(FetchTopic {
                        name: (*key.0).into(),
                        topic_id: source_id,
                        partitions: Vec::new(),
                    });
                    topics.len() - 1
                });
                topics[topic_index].partitions.push(FetchPartition {
                    partition: key.1,
                    current_leader_epoch: source_epoch,
                    fetch_offset,
                    partition_max_bytes: MAX_PARTITION_BYTES as i32,
                    ..Default::default()
                });
            }
        }
        // A full request starts a new session, which has nothing to forget.
        if is_full {
            self.forgotten.clear();
        }
        let mut forgotten: BTreeMap<(Arc<str>, Uuid), Vec<i32>> = BTreeMap::new();
        for ((name, index), id) in self.forgotten.drain() {
            forgotten.entry((name, id)).or_default().push(index);
        }
        let forgotten = forgotten.into_iter().map(|((name, topic_id), partitions)| ForgottenTopic {
            name: (*name).into(),
            topic_id,
            partitions,
        });
        FetchRequest {
            max_wait_ms: millis(if self.changed.is_empty() { MAX_WAIT } else { SHORT_WAIT }),
            min_bytes: 1,
            max_bytes: max_bytes as i32,
            session_id: self.id,
            session_epoch: if is_full { 0 } else { self.epoch },
            topics,
            forgotten_topics: forgotten.collect(),
            include_append_times: self.source_kind == SourceKind::Alluvium,
            ..Default::default()
        }
    }

    /// Appends a response's records. Returns their size, and the partitions whose offset was out of range, each with
    /// the source's leader epoch.
    fn append(&mut self, response: FetchResponse) -> (usize, Vec<(Key, i32)>) {
        let now_ms = self.shared.context.now_ms();
        let mut bytes = 0;
        let mut out_of_range = Vec::new();
        for topic in response.responses {
            let name = if topic.name.is_empty() {
                self.names.get(&topic.topic_id).cloned().unwrap_or_default()
            } else {
                Arc::from(&*topic.name)
            };
            for mut partition in topic.partitions {
                bytes += partition.records.len();
                let key = (Arc::clone(&name), partition.partition_index);
                let member = self.members.get_mut(&key);
                let Some(member) =
                    member.filter(|member| member.sent == Some(member.follower.fetch_offset()))
                else {
                    continue;
                };
                match partition.error_code {
                    0 => {
                        let times = std::mem::take(&mut partition.append_times);
                        let Fetched { batches, end } = member.follower.fetched(
                            partition,
                            now_ms,
                            self.shared.context.settings.checks_tombstones,
                        );
                        let batches =
                            member.follower.append_times.date(batches, self.source_kind, &times, now_ms);
                        self.changed.insert(key.clone());
                        if let Some(end) = self.submit(&key, batches).or(end) {
                            self.end(&key, end);
                        }
                    }
                    code if code == ErrorCode::OffsetOutOfRange.number() => {
                        out_of_range.push((key, member.follower.source_epoch))
                    }
                    code => self.end(&key, End::of(code)),
                }
            }
        }
        (bytes, out_of_range)
    }

    fn submit(&mut self, key: &Key, batches: Vec<CopiedBatch>) -> Option<End> {
        let member = self.members.get_mut(key)?;
        if batches.is_empty() {
            return None;
        }
        let bytes = batches.iter().map(|copied| copied.batch.size()).sum();
        self.counter += 1;
        let completion = Completion::Queue(Arc::clone(&self.completions), self.counter);
        if let Err(error) = member.follower.replica().append(batches, completion) {
            return Some(End::retry(format!("cannot append here: {}", error.reason)));
        }
        member.follower.in_flight += bytes;
        let next_offset = member.follower.next_offset;
        let append = InFlight {
            key: key.clone(),
            follower: member.number,
            next_offset,
            bytes,
            _memory: self.budget.charge(bytes),
        };
        self.in_flight.insert(self.counter, append);
        None
    }

    /// Handles OFFSET_OUT_OF_RANGE, which does not tell on which side of the log an offset is, if on any.
    async fn find_ranges(
        &mut self,
        connection: &Connection,
        partitions: Vec<(Key, i32)>,
    ) -> Result<(), String> {
        let starts = self
            .while_handling_appends(list_offsets(connection, &partitions, EARLIEST))
            .await
            .map_err(describe)?;
        let ends = self
            .while_handling_appends(list_offsets(connection, &partitions, LATEST))
            .await
            .map_err(describe)?;
        for (key, _) in partitions {
            let Some(member) = self.members.get_mut(&key) else { continue };
            let end = match (starts.get(&key), ends.get(&key)) {
                (Some(Ok(start)), Some(Ok(end))) => member.follower.out_of_range(*start..*end),
                (Some(Err(code)), _) | (_, Some(Err(code))) => Some(End::of(*code)),
                _ => Some(End::of(ErrorCode::OffsetNotAvailable.number())),
            };
            match end {
                Some(end) => self.end(&key, end),
                None => _ = self.changed.insert(key),
            }
        }
        Ok(())
    }

    /// Handles the results of appends until `future` is ready, so that their memory is released meanwhile.
    async fn while_handling_appends<T>(&mut self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        loop {
            tokio::select! {
                biased;
                () = self.completions.finished() => self.handle_finished_appends(),
                output = &mut future => return output,
            }
        }
    }

    fn handle_finished_appends(&mut self) {
        let mut results = Vec::new();
        self.completions.drain(&mut results);
        let mut copied = 0;
        for (token, result) in results {
            let Some(InFlight { key, follower, next_offset, bytes, .. }) = self.in_flight.remove(&token)
            else {
                continue;
            };
            copied += if result.is_ok() { bytes } else { 0 };
            let Some(member) = self.members.get_mut(&key).filter(|member| member.number == follower) else {
                continue;
            };
            match result {
                Ok(_) => member.follower.commit(next_offset, bytes),
                Err(error) => self.end(&key, End::retry(format!("cannot append here: {error}"))),
            }
        }
        self.shared.context.count_copied(copied);
    }

    /// Now and then, reports the progress of all partitions, and drops those that this node no longer copies.
    /// `as_of_ms` is when the source has confirmed the end offsets of its session.
    fn publish(&mut self, as_of_ms: Option<i64>) {
        if self.published.elapsed() < TICK {
            return;
        }
        self.published = Instant::now();
        let mut ended = Vec::new();
        for (key, member) in &mut self.members {
            member.follower.publish(if member.sent.is_some() { as_of_ms } else { None });
            ended.extend((!member.follower.replica().is_current()).then(|| key.clone()));
        }
        for key in &ended {
            self.remove(key);
        }
    }
}

impl Member {
    fn is_ready(&self) -> bool {
        self.follower.in_flight < MAX_IN_FLIGHT_BYTES
    }
}
