//! The reading side: records of partitions from given offsets, by incremental fetch sessions, one per leader.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{Arc, Mutex},
    time::Duration,
};

use alluvium_formats::{records, records::json::ConsumedRecord};
use alluvium_protocol::{
    Str,
    messages::fetch::{FetchPartition, FetchRequest, FetchTopic, PartitionRecords},
};
use tokio::{sync::mpsc, task::JoinHandle, time::Instant};

use super::{
    connection::{Connection, answered, is_retriable},
    failure::{Exit, Failure},
};
use crate::{BACKOFF, Client, TopicPartition, lock, millis};

/// How records are fetched.
#[derive(Clone, Copy, Debug)]
pub struct FetchOptions {
    /// How long a broker may wait for records.
    pub max_wait: Duration,
    /// Bytes of one partition in one answer.
    pub partition_bytes: i32,
    /// Whether transactions that were not committed stay hidden.
    pub read_committed: bool,
    /// Whether records are decoded, or only counted from the batches' headers.
    pub decode: bool,
    /// Whether to read on in other partitions while one cannot be read, which [`Fetched::offline`] reports, and whether to tell the
    /// user at the terminal what is waited for.
    pub others_go_on: bool,
}

impl Default for FetchOptions {
    fn default() -> Self {
        Self {
            max_wait: Duration::from_millis(500),
            partition_bytes: 1 << 20,
            read_committed: false,
            decode: true,
            others_go_on: false,
        }
    }
}

/// Records of one partition, or how far it was read without any.
#[derive(Debug)]
pub struct Fetched {
    /// The partition that they are from.
    pub partition: TopicPartition,
    /// The records, in order; none with [`FetchOptions::decode`] off.
    pub records: Vec<ConsumedRecord>,
    /// Records, decoded or not.
    pub count: u64,
    /// Bytes of their batches.
    pub bytes: usize,
    /// Where the next fetch begins.
    pub next_offset: i64,
    /// Why the partition cannot be read; comes without records. Reading it is tried again now and then.
    pub offline: Option<Failure>,
}

/// How long fetches are tried again while no broker answers.
pub const PATIENCE: Duration = Duration::from_secs(30);
/// How long brokers may be silent, or a partition without a leader, before the user is told.
const QUIET: Duration = Duration::from_secs(3);
/// How often a partition without a leader is tried again.
const RETRY: Duration = Duration::from_secs(1);
/// How often a partition is tried again that was reported as offline.
const RARE_RETRY: Duration = Duration::from_secs(10);

/// Why fetching has ended, and because of which partition, if it was only one.
struct Stopped {
    partition: Option<TopicPartition>,
    failure: Failure,
}

impl From<Failure> for Stopped {
    fn from(failure: Failure) -> Self {
        Self { partition: None, failure }
    }
}

/// A partition that cannot be read for now.
struct Offline {
    since: Instant,
    next_try: Instant,
    /// Whether the user was told.
    told: bool,
    /// Whether the reader was told, so that it does not wait for the partition.
    given_up: bool,
}

impl Fetched {
    /// Reports that a partition cannot be read.
    fn offline(partition: TopicPartition, failure: Failure) -> Self {
        Self { partition, records: Vec::new(), count: 0, bytes: 0, next_offset: -1, offline: Some(failure) }
    }
}

/// What the fetches from all leaders share.
struct Shared {
    /// Where the next fetch of each partition begins.
    positions: Mutex<BTreeMap<TopicPartition, i64>>,
    /// When a fetch was answered last.
    answered: Mutex<Instant>,
}

/// Fetches until it is dropped.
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
    /// Begins to fetch from the given offsets.
    pub fn start(
        client: Arc<Client>,
        positions: BTreeMap<TopicPartition, i64>,
        options: FetchOptions,
    ) -> Self {
        let (sender, results) = mpsc::channel(4);
        let shared = Shared { positions: Mutex::new(positions), answered: Mutex::new(Instant::now()) };
        let task = tokio::spawn(async move {
            let mut offline: BTreeMap<TopicPartition, Offline> = BTreeMap::new();
            let mut silence_told = false;
            loop {
                let now = Instant::now();
                let waiting = offline.iter().filter(|(_, offline)| offline.next_try > now);
                let next_try = waiting.clone().map(|(_, offline)| offline.next_try).min();
                let left_out = waiting.map(|(partition, _)| partition.clone()).collect();
                let stopped = tokio::select! {
                    ended = fetch_from_leaders(&client, &shared, options, &sender, &left_out) => match ended {
                        Ok(()) => return,
                        Err(stopped) => stopped,
                    },
                    () = sleep_until(next_try) => continue,
                };
                let Stopped { partition, failure } = match mend(&client, &shared, options, stopped).await {
                    None => continue,
                    Some(stopped) => stopped,
                };
                if let Some(partition) = partition.filter(|_| options.others_go_on && is_offline(&failure)) {
                    if let Some(failure) = put_aside(&client, &mut offline, &partition, failure)
                        && sender.send(Ok(Fetched::offline(partition, failure))).await.is_err()
                    {
                        return;
                    }
                    continue;
                }
                let again = match failure.code {
                    Some(code) => {
                        is_retriable(code) && code != 3
                            || code == 3 && exists(&client, &shared.positions).await
                    }
                    None => failure.exit() == Exit::Unreachable,
                };
                let silent = lock(&shared.answered).elapsed();
                if !again || silent >= PATIENCE {
                    // the receiver may have been dropped
                    let _ = sender.send(Err(failure)).await;
                    return;
                }
                silence_told &= silent >= QUIET;
                if options.others_go_on && silent >= QUIET && !std::mem::replace(&mut silence_told, true) {
                    let left = (PATIENCE - silent).as_secs();
                    (client.options.warn)(format!(
                        "nothing can be read ({}); trying on for {left} s",
                        failure.message
                    ));
                }
                tokio::time::sleep(BACKOFF).await;
            }
        });
        Self { results, task }
    }

    /// The next records. Cancel-safe.
    ///
    /// # Errors
    /// An error that does not end by trying again; nothing comes after it.
    pub async fn next(&mut self) -> Option<Result<Fetched, Failure>> {
        self.results.recv().await
    }
}

/// Whether all the topics exist: a broker also answers with error 3 when it does not know a new topic yet.
async fn exists(client: &Client, positions: &Mutex<BTreeMap<TopicPartition, i64>>) -> bool {
    let mut names: Vec<Arc<str>> =
        lock(positions).keys().map(|partition| Arc::clone(&partition.topic)).collect();
    names.dedup();
    match client.metadata(Some(&names)).await {
        Ok(response) => response.topics.iter().all(|topic| topic.error_code != 3),
        Err(_) => true,
    }
}

async fn sleep_until(time: Option<Instant>) {
    match time {
        Some(time) => tokio::time::sleep_until(time).await,
        None => std::future::pending().await,
    }
}

/// Whether a partition may fail in this way while others are served.
fn is_offline(failure: &Failure) -> bool {
    failure.code.is_some_and(|code| code != 3 && is_retriable(code))
}

/// Leaves a partition out for a while. Returns the failure once the reader should no longer wait for the partition.
fn put_aside(
    client: &Client,
    offline: &mut BTreeMap<TopicPartition, Offline>,
    partition: &TopicPartition,
    failure: Failure,
) -> Option<Failure> {
    let now = Instant::now();
    let fresh = || Offline { since: now, next_try: now, told: false, given_up: false };
    let entry = offline.entry(partition.clone()).or_insert_with(fresh);
    // the partition was served for some time since then: count anew
    if now - entry.next_try > RARE_RETRY {
        *entry = fresh();
    }
    // a failed disk (56) does not come back by itself, as a leader does
    let gives_up = !entry.given_up && (failure.code == Some(56) || now - entry.since >= PATIENCE);
    entry.given_up |= gives_up;
    if !entry.given_up && now - entry.since >= QUIET && !std::mem::replace(&mut entry.told, true) {
        (client.options.warn)(format!(
            "{partition} cannot be read ({}): waiting for it, the others go on",
            failure.message
        ));
    }
    entry.next_try = now + if entry.given_up { RARE_RETRY } else { RETRY };
    gives_up.then_some(failure)
}

/// Goes on from the log's start if retention deleted records before they were read; returns any other reason to stop.
async fn mend(client: &Client, shared: &Shared, options: FetchOptions, stopped: Stopped) -> Option<Stopped> {
    let Some(partition) =
        stopped.partition.clone().filter(|_| options.others_go_on && stopped.failure.code == Some(1))
    else {
        return Some(stopped);
    };
    let position = lock(&shared.positions).get(&partition).copied().unwrap_or_default();
    match client.watermarks(std::slice::from_ref(&partition)).await {
        Ok(watermarks) => match watermarks.get(&partition) {
            Some((start, _)) if position < *start => {
                (client.options.warn)(format!(
                    "{partition}: the records from offset {position} to {} were removed before they were read",
                    start - 1
                ));
                lock(&shared.positions).insert(partition, *start);
                None
            }
            _ => Some(stopped),
        },
        Err(failure) => Some(failure.into()),
    }
}

/// The leader of each partition as the cluster has it now.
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
            return Err(answered(topic.error_code, &name, &format!("topic '{name}'"), None).into());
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
                let code = other.map_or(3, |(code, _)| *code);
                let item = partition.to_string();
                let failure = answered(code, &item, &format!("leader of partition {item}"), None);
                return Err(Stopped { partition: Some(partition.clone()), failure });
            }
        };
        by_leader.entry(leader).or_default().push(partition.clone());
    }
    Ok(by_leader)
}

/// Ends with the first error of any leader, or when the receiver is dropped.
async fn fetch_from_leaders(
    client: &Client,
    shared: &Shared,
    options: FetchOptions,
    sender: &mpsc::Sender<Result<Fetched, Failure>>,
    left_out: &BTreeSet<TopicPartition>,
) -> Result<(), Stopped> {
    let partitions: Vec<TopicPartition> =
        lock(&shared.positions).keys().filter(|partition| !left_out.contains(*partition)).cloned().collect();
    let mut tasks = Vec::new();
    for (leader, partitions) in leaders(client, &partitions).await? {
        client.node(leader).await?;
        let address = client.address_of(leader).unwrap_or_default();
        // a fetch may wait at the broker: nothing else should wait behind it
        let connection = client.open_another(&address).await?;
        let session = Session { id: 0, epoch: 0, sent: HashMap::new() };
        tasks.push(Box::pin(fetch_from_leader(connection, partitions, shared, options, sender, session)));
    }
    if tasks.is_empty() {
        sender.closed().await;
        return Ok(());
    }
    let (result, ..) = futures_util::future::select_all(tasks).await;
    result
}

/// An incremental fetch session as this side knows it.
struct Session {
    id: i32,
    epoch: i32,
    /// The offset of each partition that the broker was sent last.
    sent: HashMap<TopicPartition, i64>,
}

async fn fetch_from_leader(
    connection: Arc<Connection>,
    partitions: Vec<TopicPartition>,
    shared: &Shared,
    options: FetchOptions,
    sender: &mpsc::Sender<Result<Fetched, Failure>>,
    mut session: Session,
) -> Result<(), Stopped> {
    loop {
        let full = session.epoch == 0;
        let mut topics: BTreeMap<&Arc<str>, Vec<FetchPartition>> = BTreeMap::new();
        for partition in &partitions {
            let position = lock(&shared.positions).get(partition).copied().unwrap_or_default();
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
            .ask_held(&request, options.max_wait)
            .await
            .map_err(super::connection::ConnectionError::into_failure)?;
        match response.error_code {
            0 => {}
            // the broker has no such session (it was evicted, or this is another broker): begin a new one
            70 | 71 => {
                session = Session { id: 0, epoch: 0, sent: HashMap::new() };
                continue;
            }
            code => return Err(answered(code, connection.address(), "fetch", None).into()),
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
                let position = lock(&shared.positions).get(&key).copied().unwrap_or_default();
                let fetched = take(key.clone(), position, partition, options)
                    .map_err(|failure| Stopped { partition: Some(key.clone()), failure })?;
                let next_offset = fetched.next_offset;
                if next_offset > position {
                    if sender.send(Ok(fetched)).await.is_err() {
                        return Ok(());
                    }
                    // only after the records were delivered: another leader's failure may end this task while it waits for the reader
                    lock(&shared.positions).insert(key, next_offset);
                }
            }
        }
        super::connection::obey_quota(response.throttle_time_ms).await;
        // only now, because the reader may have been slow
        *lock(&shared.answered) = Instant::now();
    }
}

/// Takes the records at and above `position` out of an answer.
fn take(
    partition: TopicPartition,
    position: i64,
    answer: PartitionRecords,
    options: FetchOptions,
) -> Result<Fetched, Failure> {
    let item = partition.to_string();
    if answer.error_code != 0 {
        let failure =
            answered(answer.error_code, &item, &format!("fetch of {item} at offset {position}"), None);
        return Err(match answer.error_code {
            1 => failure.hint(format!("alluvium topic offsets {}", partition.topic)),
            _ => failure,
        });
    }
    let damaged = |why: String| {
        Failure::local(
            Exit::Failed,
            "DAMAGED_RECORDS",
            &item,
            format!("records of {item} behind offset {position}: {why}"),
        )
    };
    let bytes = answer.records.into_bytes();
    let aborted =
        answer.aborted_transactions.iter().flatten().map(|it| (it.producer_id, it.first_offset)).collect();
    let mut fetched = Fetched {
        partition,
        records: Vec::new(),
        count: 0,
        bytes: bytes.len(),
        next_offset: position,
        offline: None,
    };
    for (batch, is_seen) in records::batches(bytes, aborted).map_err(damaged)? {
        let Fetched { partition: place, records, count, next_offset, .. } = &mut fetched;
        if is_seen && options.decode {
            records::for_each(&batch, |record| {
                if record.offset >= *next_offset {
                    records.push(ConsumedRecord::new(&place.topic, place.partition, record));
                    *count += 1;
                }
            })
            .map_err(damaged)?;
        } else if is_seen && batch.next_offset() > *next_offset {
            *count += u64::try_from(batch.record_count()).unwrap_or(0);
        }
        *next_offset = batch.next_offset().max(*next_offset);
    }
    Ok(fetched)
}
