//! The client's fetcher: reads partitions from given offsets, using one incremental fetch session per leader.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{Arc, Mutex},
    time::Duration,
};

use alluvium_formats::{records, records::json::ConsumedRecord};
use alluvium_protocol::{
    ErrorCode, Str,
    messages::fetch::{FetchPartition, FetchRequest, FetchTopic, PartitionRecords},
};
use log_store::{RecordBatch, producer_state::AbortedTransaction};
use tokio::{sync::mpsc, task::JoinHandle, time::Instant};

use super::{
    connection::{Connection, is_retriable, kafka_failure},
    failure::{Exit, Failure},
    position::{Position, find_truncations},
};
use crate::{BACKOFF, Client, TopicPartition, lock, millis};

#[derive(Clone, Copy, Debug)]
pub struct FetchOptions {
    /// How long a broker may wait for records.
    pub max_wait: Duration,
    /// Maximum bytes per partition in one fetch response.
    pub partition_bytes: i32,
    /// Use the `read_committed` isolation level.
    pub read_committed: bool,
    /// Whether records are decoded, or returned as batches and counted from their headers.
    pub decode: bool,
    /// Keep reading the other partitions when one is offline (reported in `Fetched::offline`), and print warnings about
    /// outages.
    pub skip_unavailable: bool,
    /// If the log has lost records that were read, warn and go back to the first new one (see `Fetched::is_truncated`).
    pub follow_truncation: bool,
}

impl Default for FetchOptions {
    fn default() -> Self {
        Self {
            max_wait: Duration::from_millis(500),
            partition_bytes: 1 << 20,
            read_committed: false,
            decode: true,
            skip_unavailable: false,
            follow_truncation: false,
        }
    }
}

/// The result of fetching one partition. It may advance `next_offset` without containing any records.
#[derive(Debug)]
pub struct Fetched {
    pub partition: TopicPartition,
    /// Empty if `FetchOptions::decode` is false.
    pub records: Vec<ConsumedRecord>,
    /// The batches, if `FetchOptions::decode` is false. The first may begin before the requested offset.
    pub batches: Vec<RecordBatch>,
    /// Number of records, even if they were not decoded.
    pub count: u64,
    /// Total size of the fetched batches.
    pub bytes: usize,
    pub next_offset: i64,
    /// The offset of the first returned record that is in a transaction.
    pub first_transactional: Option<i64>,
    /// Whether the log has lost its records from `next_offset` on, so that the position moves back.
    pub is_truncated: bool,
    /// The position after each batch.
    batch_ends: Vec<Position>,
    /// Set if the partition is offline, in which case there are no records. The fetcher retries it periodically.
    pub offline: Option<Failure>,
}

/// How long to retry fetches while no broker responds.
pub const TIMEOUT: Duration = Duration::from_secs(30);
/// How long brokers may be unreachable, or a partition leaderless, before a warning is printed.
const WARN_AFTER: Duration = Duration::from_secs(3);
/// Retry interval for a leaderless partition.
const RETRY: Duration = Duration::from_secs(1);
/// Retry interval for a partition that has been reported as offline.
const OFFLINE_RETRY: Duration = Duration::from_secs(10);

/// The error that stopped fetching, with its partition if it is a partition-level error.
struct Stopped {
    partition: Option<TopicPartition>,
    failure: Failure,
}

impl From<Failure> for Stopped {
    fn from(failure: Failure) -> Self {
        Self { partition: None, failure }
    }
}

/// Retry state of a partition that is currently unreadable.
struct Offline {
    since: Instant,
    next_try: Instant,
    /// Whether a warning has been printed.
    warned: bool,
    /// Whether the partition was reported in `Fetched::offline`, so that the caller no longer waits for it.
    given_up: bool,
    /// The offset that cannot be read.
    position: Option<i64>,
    /// Looked up at the first KAFKA_STORAGE_ERROR.
    may_be_tiered: Option<bool>,
}

impl Fetched {
    /// Reports a position, without records.
    fn empty(partition: TopicPartition, next_offset: i64) -> Self {
        Self {
            partition,
            records: Vec::new(),
            batches: Vec::new(),
            count: 0,
            bytes: 0,
            next_offset,
            first_transactional: None,
            is_truncated: false,
            batch_ends: Vec::new(),
            offline: None,
        }
    }

    /// The position of a reader that has processed the records below `offset`.
    pub fn position_at(&self, offset: i64) -> Position {
        let batch = self.batch_ends.partition_point(|end| end.offset < offset);
        Position { offset, leader_epoch: self.batch_ends.get(batch).and_then(|end| end.leader_epoch) }
    }

    /// Reports that a partition cannot be read.
    fn offline(partition: TopicPartition, failure: Failure) -> Self {
        Self { offline: Some(failure), ..Self::empty(partition, -1) }
    }
}

/// State shared by the per-leader fetch loops.
struct Shared {
    /// Where the next fetch of each partition begins.
    positions: Mutex<BTreeMap<TopicPartition, Position>>,
    /// Time of the last fetch response.
    last_response: Mutex<Instant>,
    /// The partitions whose leader has confirmed since their last failure that there is nothing to read.
    confirmed_idle: Mutex<BTreeSet<TopicPartition>>,
}

impl Shared {
    fn position(&self, partition: &TopicPartition) -> Position {
        lock(&self.positions).get(partition).copied().unwrap_or_default()
    }
}

/// A background task that fetches records. Dropping the `Fetcher` aborts it.
pub struct Fetcher {
    results: mpsc::Receiver<Result<Fetched, Failure>>,
    task: JoinHandle<()>,
}

impl Drop for Fetcher {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Fetcher {
    pub fn start(
        client: Arc<Client>,
        positions: BTreeMap<TopicPartition, i64>,
        options: FetchOptions,
    ) -> Self {
        Self::resume(client, Position::all_at(&positions), options)
    }

    /// Like `start`, from positions that may have leader epochs.
    pub fn resume(
        client: Arc<Client>,
        positions: BTreeMap<TopicPartition, Position>,
        options: FetchOptions,
    ) -> Self {
        let (sender, results) = mpsc::channel(4);
        let shared = Shared {
            positions: Mutex::new(positions),
            last_response: Mutex::new(Instant::now()),
            confirmed_idle: Mutex::default(),
        };
        let task = tokio::spawn(async move {
            let mut offline: BTreeMap<TopicPartition, Offline> = BTreeMap::new();
            let mut outage_warned = false;
            loop {
                let now = Instant::now();
                let waiting = offline.iter().filter(|(_, offline)| offline.next_try > now);
                let next_try = waiting.clone().map(|(_, offline)| offline.next_try).min();
                let skipped = waiting.map(|(partition, _)| partition.clone()).collect();
                let stopped = tokio::select! {
                    ended = fetch_from_leaders(&client, &shared, options, &sender, &skipped) => match ended {
                        Ok(()) => return,
                        Err(stopped) => stopped,
                    },
                    () = sleep_until(next_try) => continue,
                };
                let Stopped { partition, failure } =
                    match reset_if_out_of_range(&client, &shared, options, stopped).await {
                        Ok(skipped) => {
                            // No record may follow, so a reader that stops at an offset must hear of the new position.
                            if sender.send(Ok(skipped)).await.is_err() {
                                return;
                            }
                            continue;
                        }
                        Err(stopped) => stopped,
                    };
                if let Some(partition) = partition
                    && options.skip_unavailable
                    && is_offline(&failure)
                {
                    // Its position does not show that an idle partition has recovered in between.
                    if lock(&shared.confirmed_idle).remove(&partition) {
                        offline.remove(&partition);
                    }
                    let position = Some(shared.position(&partition).offset);
                    if let Some(failure) =
                        mark_offline(&client, &mut offline, &partition, position, failure).await
                        && sender.send(Ok(Fetched::offline(partition, failure))).await.is_err()
                    {
                        return;
                    }
                    continue;
                }
                let should_retry = match failure.code {
                    Some(code) => {
                        is_retriable(code) && code != ErrorCode::UnknownTopicOrPartition.number()
                            || code == ErrorCode::UnknownTopicOrPartition.number()
                                && exists(&client, &shared.positions).await
                    }
                    None => failure.exit() == Exit::Unreachable,
                };
                let outage = lock(&shared.last_response).elapsed();
                if !should_retry || outage >= TIMEOUT {
                    // the receiver may have been dropped
                    let _ = sender.send(Err(failure)).await;
                    return;
                }
                outage_warned &= outage >= WARN_AFTER;
                if options.skip_unavailable
                    && outage >= WARN_AFTER
                    && !std::mem::replace(&mut outage_warned, true)
                {
                    let left = (TIMEOUT - outage).as_secs();
                    (client.options.warn)(format!(
                        "nothing can be read ({}); retrying for {left} s",
                        failure.message
                    ));
                }
                tokio::time::sleep(BACKOFF).await;
            }
        });
        Self { results, task }
    }

    /// Returns the next fetch result. Cancel-safe.
    ///
    /// An error is fatal: no results follow it.
    pub async fn next(&mut self) -> Option<Result<Fetched, Failure>> {
        self.results.recv().await
    }
}

/// Fetches fresh metadata and checks that all consumed topics still exist. A broker also returns
/// UNKNOWN_TOPIC_OR_PARTITION (3) for a new topic that it has not learned of yet, so a fetch error alone does not prove
/// that a topic was deleted.
async fn exists(client: &Client, positions: &Mutex<BTreeMap<TopicPartition, Position>>) -> bool {
    let mut names: Vec<Arc<str>> =
        lock(positions).keys().map(|partition| Arc::clone(&partition.topic)).collect();
    names.dedup();
    match client.metadata(Some(&names)).await {
        Ok(response) => response
            .topics
            .iter()
            .all(|topic| topic.error_code != ErrorCode::UnknownTopicOrPartition.number()),
        Err(_) => true,
    }
}

async fn sleep_until(time: Option<Instant>) {
    match time {
        Some(time) => tokio::time::sleep_until(time).await,
        None => std::future::pending().await,
    }
}

/// Whether this error may mean that just one partition is offline, while the others are still readable.
fn is_offline(failure: &Failure) -> bool {
    failure.code.is_some_and(|code| code != ErrorCode::UnknownTopicOrPartition.number() && is_retriable(code))
}

/// Suspends fetching a partition until its next retry. Returns `Some(failure)` when the caller should stop waiting for
/// the partition. That happens at most once per outage.
async fn mark_offline(
    client: &Client,
    offline: &mut BTreeMap<TopicPartition, Offline>,
    partition: &TopicPartition,
    position: Option<i64>,
    mut failure: Failure,
) -> Option<Failure> {
    let now = Instant::now();
    let fresh = || Offline {
        since: now,
        next_try: now,
        warned: false,
        given_up: false,
        position,
        may_be_tiered: None,
    };
    let entry = offline.entry(partition.clone()).or_insert_with(fresh);
    // The partition has been read, or healthy for a while, since its last failure, so treat this as a new outage.
    if now - entry.next_try > OFFLINE_RETRY || entry.position != position {
        *entry = fresh();
    }
    // Unlike a missing leader or a bucket, a failed disk does not recover by itself.
    let mut is_final = failure.error_code() == Some(ErrorCode::KafkaStorageError);
    if is_final && entry.may_be_tiered.is_none() {
        entry.may_be_tiered = Some(may_be_tiered(client, &partition.topic).await);
    }
    if is_final && entry.may_be_tiered == Some(true) {
        is_final = false;
        let message =
            format!("{}; if the records are in a bucket, see 'alluvium tier status'", failure.message);
        failure = failure.with_message(message);
    }
    let gives_up = !entry.given_up && (is_final || now - entry.since >= TIMEOUT);
    entry.given_up |= gives_up;
    if !entry.given_up && now - entry.since >= WARN_AFTER && !std::mem::replace(&mut entry.warned, true) {
        (client.options.warn)(format!(
            "{partition} cannot be read ({}): retrying while the other partitions are read",
            failure.message
        ));
    }
    entry.next_try = now + if entry.given_up { OFFLINE_RETRY } else { RETRY };
    gives_up.then_some(failure)
}

async fn may_be_tiered(client: &Client, topic: &Arc<str>) -> bool {
    let results = client.settings_of(std::slice::from_ref(topic)).await.unwrap_or_default();
    if let Some(result) = results.iter().find(|it| it.error_code == 0) {
        let setting = result.configs.iter().find(|it| &*it.name == log_store::config::REMOTE_STORAGE);
        return setting.is_some_and(|it| it.value.as_deref() == Some("true"));
    }
    // A consumer may lack DESCRIBE_CONFIGS.
    client.has_bucket().await.unwrap_or(true)
}

/// If retention caused an OFFSET_OUT_OF_RANGE error and `options.skip_unavailable` is set, resets the position to the
/// log start offset, and returns that position. Returns any error that it does not handle.
async fn reset_if_out_of_range(
    client: &Client,
    shared: &Shared,
    options: FetchOptions,
    stopped: Stopped,
) -> Result<Fetched, Stopped> {
    let may_skip =
        options.skip_unavailable && stopped.failure.error_code() == Some(ErrorCode::OffsetOutOfRange);
    let partition = match &stopped.partition {
        Some(partition) if may_skip => partition.clone(),
        _ => return Err(stopped),
    };
    let position = shared.position(&partition).offset;
    match client.watermarks(std::slice::from_ref(&partition)).await {
        Ok(watermarks) => match watermarks.get(&partition) {
            Some((start, _)) if position < *start => {
                (client.options.warn)(format!(
                    "{partition}: the records from offset {position} to {} were removed before they were read",
                    start - 1
                ));
                lock(&shared.positions).insert(partition.clone(), Position::at(*start));
                Ok(Fetched::empty(partition, *start))
            }
            _ => Err(stopped),
        },
        Err(failure) => Err(failure.into()),
    }
}

/// Groups partitions by their current leader, using fresh metadata.
async fn leaders(
    client: &Client,
    partitions: &[TopicPartition],
) -> Result<BTreeMap<i32, Vec<TopicPartition>>, Stopped> {
    let names: BTreeSet<Arc<str>> = partitions.iter().map(|partition| Arc::clone(&partition.topic)).collect();
    let names: Vec<Arc<str>> = names.into_iter().collect();
    let mut known = HashMap::new();
    for topic in client.metadata(Some(&names)).await?.topics {
        let name: Arc<str> = topic.name.as_deref().unwrap_or_default().into();
        if topic.error_code != 0 {
            return Err(kafka_failure(topic.error_code, &name, &format!("topic '{name}'"), None).into());
        }
        for one in topic.partitions {
            let partition = TopicPartition { topic: Arc::clone(&name), partition: one.partition_index };
            known.insert(partition, (one.error_code, one.leader_id));
        }
    }
    let mut by_leader: BTreeMap<i32, Vec<TopicPartition>> = BTreeMap::new();
    for partition in partitions {
        let leader = match known.get(partition) {
            Some((0, leader)) => *leader,
            other => {
                let code = other.map_or(ErrorCode::UnknownTopicOrPartition.number(), |(code, _)| *code);
                let item = partition.to_string();
                let failure = kafka_failure(code, &item, &format!("leader of partition {item}"), None);
                return Err(Stopped { partition: Some(partition.clone()), failure });
            }
        };
        by_leader.entry(leader).or_default().push(partition.clone());
    }
    Ok(by_leader)
}

/// Fetches from all leaders concurrently, until the first error or until the receiver is dropped.
async fn fetch_from_leaders(
    client: &Client,
    shared: &Shared,
    options: FetchOptions,
    sender: &mpsc::Sender<Result<Fetched, Failure>>,
    skipped: &BTreeSet<TopicPartition>,
) -> Result<(), Stopped> {
    let partitions: Vec<TopicPartition> =
        lock(&shared.positions).keys().filter(|partition| !skipped.contains(*partition)).cloned().collect();
    let mut tasks = Vec::new();
    for (leader, partitions) in leaders(client, &partitions).await? {
        client.node(leader).await?;
        let address = client.address_of(leader).unwrap_or_default();
        // Use a dedicated connection, so that long-polling fetches do not block other requests.
        let connection = client.open_dedicated(&address).await?;
        tasks.push(Box::pin(fetch_from_leader(client, connection, partitions, shared, options, sender)));
    }
    if tasks.is_empty() {
        sender.closed().await;
        return Ok(());
    }
    let (result, ..) = futures_util::future::select_all(tasks).await;
    result
}

/// Client-side state of an incremental fetch session.
struct Session {
    id: i32,
    epoch: i32,
    /// The fetch offset last sent to the broker for each partition.
    sent: HashMap<TopicPartition, i64>,
}

/// Tells the user why a `read_committed` consumer gets nothing although a partition has more records.
#[derive(Default)]
struct OpenTransactions {
    /// The offset at which each partition waits, and since when.
    waiting: BTreeMap<TopicPartition, (i64, Instant)>,
    has_warned: bool,
}

impl OpenTransactions {
    const PATIENCE: Duration = Duration::from_secs(3);

    fn note(&mut self, partition: &TopicPartition, response: &PartitionRecords) {
        let stable_end = response.last_stable_offset;
        if !(0..response.high_watermark).contains(&stable_end) {
            self.waiting.remove(partition);
        } else if self.waiting.get(partition).is_none_or(|(offset, _)| *offset != stable_end) {
            self.waiting.insert(partition.clone(), (stable_end, Instant::now()));
        }
    }

    fn warn_once(&mut self, client: &Client) {
        let overdue = self.waiting.iter().find(|(_, (_, since))| since.elapsed() >= Self::PATIENCE);
        if let Some((partition, (offset, _))) = overdue.filter(|_| !self.has_warned) {
            (client.options.warn)(format!(
                "{partition}: waiting for the transaction that is open at offset {offset}; see 'alluvium transaction list'"
            ));
            self.has_warned = true;
        }
    }
}

/// Moves the positions that are beyond a truncation back, and tells the receiver. Returns whether there was one.
async fn rewind_truncated(
    client: &Client,
    leader: &Connection,
    partitions: &[TopicPartition],
    shared: &Shared,
    sender: &mpsc::Sender<Result<Fetched, Failure>>,
) -> Result<bool, Stopped> {
    let positions: BTreeMap<TopicPartition, Position> =
        partitions.iter().map(|partition| (partition.clone(), shared.position(partition))).collect();
    let truncations = find_truncations(leader, &positions).await?;
    let has_truncation = !truncations.is_empty();

    for (partition, end) in truncations {
        let end = end.map_err(|failure| Stopped { partition: Some(partition.clone()), failure })?;
        let rewound = Fetched {
            is_truncated: true,
            batch_ends: vec![end],
            ..Fetched::empty(partition.clone(), end.offset)
        };
        if sender.send(Ok(rewound)).await.is_err() {
            break;
        }

        (client.options.warn)(format!(
            "{partition}: the log has lost the records from offset {first} to {last}; continuing at offset {first}",
            first = end.offset,
            last = positions[&partition].offset - 1
        ));
        lock(&shared.positions).insert(partition, end);
    }
    Ok(has_truncation)
}

/// Whether the result of a fetch from `position` may come from a log that has been truncated below it.
fn may_be_truncated(position: Position, result: &Result<Fetched, Failure>) -> bool {
    match result {
        Ok(fetched) => {
            fetched.batch_ends.first().is_some_and(|end| end.leader_epoch != position.leader_epoch)
        }
        Err(failure) => failure.error_code() == Some(ErrorCode::OffsetOutOfRange),
    }
}

async fn fetch_from_leader(
    client: &Client,
    connection: Arc<Connection>,
    partitions: Vec<TopicPartition>,
    shared: &Shared,
    options: FetchOptions,
    sender: &mpsc::Sender<Result<Fetched, Failure>>,
) -> Result<(), Stopped> {
    if options.follow_truncation {
        rewind_truncated(client, &connection, &partitions, shared, sender).await?;
    }

    let mut open_transactions = OpenTransactions::default();
    let mut session = Session { id: 0, epoch: 0, sent: HashMap::new() };
    loop {
        let full = session.epoch == 0;
        let mut topics: BTreeMap<&Arc<str>, Vec<FetchPartition>> = BTreeMap::new();
        for partition in &partitions {
            let position = shared.position(partition).offset;
            if full || session.sent.get(partition) != Some(&position) {
                topics.entry(&partition.topic).or_default().push(FetchPartition {
                    partition: partition.partition,
                    fetch_offset: position,
                    partition_max_bytes: options.partition_bytes,
                    ..Default::default()
                });
                session.sent.insert(partition.clone(), position);
            }
        }
        let request = FetchRequest {
            max_wait_ms: millis(options.max_wait),
            min_bytes: 1,
            max_bytes: 50 << 20,
            isolation_level: i8::from(options.read_committed),
            session_id: session.id,
            session_epoch: session.epoch,
            topics: topics
                .into_iter()
                .map(|(name, partitions)| FetchTopic {
                    name: Str::from(&**name),
                    partitions,
                    ..Default::default()
                })
                .collect(),
            ..Default::default()
        };
        let response = connection
            .request_with_wait(&request, options.max_wait)
            .await
            .map_err(super::connection::ConnectionError::into_failure)?;
        match ErrorCode::from_number(response.error_code) {
            Some(ErrorCode::None) => {}
            // The session was evicted or the broker changed, so start a new one.
            Some(ErrorCode::FetchSessionIdNotFound | ErrorCode::InvalidFetchSessionEpoch) => {
                session = Session { id: 0, epoch: 0, sent: HashMap::new() };
                continue;
            }
            _ => return Err(kafka_failure(response.error_code, connection.address(), "fetch", None).into()),
        }
        session.id = response.session_id;
        session.epoch = match (response.session_id, session.epoch) {
            (0, _) => 0,
            (_, i32::MAX) => 1,
            (_, epoch) => epoch + 1,
        };
        for topic in response.responses {
            let name: Arc<str> = (&*topic.name).into();
            for partition in topic.partitions {
                let key = TopicPartition { topic: Arc::clone(&name), partition: partition.partition_index };
                let position = shared.position(&key);
                if partition.error_code == 0 && partition.high_watermark == position.offset {
                    lock(&shared.confirmed_idle).insert(key.clone());
                }
                if options.read_committed {
                    open_transactions.note(&key, &partition);
                }
                let result = take(key.clone(), position.offset, partition, options);
                // The epoch can also change while the connection stays open.
                if options.follow_truncation
                    && may_be_truncated(position, &result)
                    && rewind_truncated(client, &connection, std::slice::from_ref(&key), shared, sender)
                        .await?
                {
                    continue;
                }

                let fetched = result.map_err(|failure| Stopped { partition: Some(key.clone()), failure })?;
                let next = fetched.position_at(fetched.next_offset);
                if next.offset > position.offset {
                    if sender.send(Ok(fetched)).await.is_err() {
                        return Ok(());
                    }
                    // Advance the fetch position only after the records are in the channel. A failed fetch from another
                    // leader can cancel this future while `send` is blocked, and the records must then be fetched
                    // again.
                    lock(&shared.positions).insert(key, next);
                }
            }
        }
        open_transactions.warn_once(client);
        super::connection::wait_for_throttle(response.throttle_time_ms).await;
        // Update `last_response` after delivering the records, so that time spent waiting for a slow receiver does not
        // count as a broker outage.
        *lock(&shared.last_response) = Instant::now();
    }
}

/// Extracts the records at or after `position` from one partition's fetch response.
fn take(
    partition: TopicPartition,
    position: i64,
    response: PartitionRecords,
    options: FetchOptions,
) -> Result<Fetched, Failure> {
    let item = partition.to_string();
    if response.error_code != 0 {
        let failure =
            kafka_failure(response.error_code, &item, &format!("fetch of {item} at offset {position}"), None);
        return Err(match ErrorCode::from_number(response.error_code) {
            Some(ErrorCode::OffsetOutOfRange) => {
                failure.hint(format!("alluvium topic offsets {}", partition.topic))
            }
            _ => failure,
        });
    }
    let corrupt = |reason: String| {
        Failure::local(
            Exit::Failed,
            "DAMAGED_RECORDS",
            &item,
            format!("records of {item} after offset {position}: {reason}"),
        )
    };
    let bytes = response.records.into_bytes();
    let aborted = response
        .aborted_transactions
        .iter()
        .flatten()
        .map(|aborted| AbortedTransaction {
            producer_id: aborted.producer_id,
            first_offset: aborted.first_offset,
        })
        .collect();
    let mut fetched = Fetched { bytes: bytes.len(), ..Fetched::empty(partition, position) };
    for (batch, is_visible) in records::batches(bytes, aborted).map_err(corrupt)? {
        if is_visible && batch.header().is_transactional() && batch.next_offset() > fetched.next_offset {
            fetched.first_transactional.get_or_insert(batch.base_offset().max(fetched.next_offset));
        }

        let Fetched { partition: place, records, batches, count, next_offset, .. } = &mut fetched;
        if is_visible && options.decode {
            records::for_each(&batch, |record| {
                if record.offset >= *next_offset {
                    records.push(ConsumedRecord::new(&place.topic, place.partition, record));
                    *count += 1;
                }
            })
            .map_err(corrupt)?;
        } else if is_visible && batch.next_offset() > *next_offset {
            *count += u64::try_from(batch.record_count()).unwrap_or(0);
            batches.push(batch.clone());
        }
        *next_offset = batch.next_offset().max(*next_offset);
        fetched.batch_ends.push(Position::in_epoch(batch.next_offset(), batch.leader_epoch().get()));
    }
    Ok(fetched)
}
