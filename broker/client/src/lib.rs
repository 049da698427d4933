//! A Kafka client that opens connections on demand and tracks brokers and partition leaders. The request methods are in
//! the `brokers`, `offsets`, `groups` and `topics` modules.

mod brokers;
pub mod connection;
pub mod consumer;
pub mod failure;
pub mod group_member;
mod groups;
mod offsets;
pub mod partitioner;
pub mod position;
pub mod producer;
pub mod sasl;
mod topics;
pub mod transaction;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

pub use alluvium_formats::topic_partition::TopicPartition;
use alluvium_protocol::{
    ErrorCode, Request, Str,
    messages::metadata::{MetadataRequest, MetadataRequestTopic, MetadataResponse, MetadataTopic},
};
use alluvium_security::tls::ClientTls;
use tokio::time::Instant;

pub use self::topics::Access;
use crate::{
    connection::{Connection, ConnectionError, is_retriable, kafka_failure},
    failure::{Exit, Failure},
    sasl::Credentials,
};

/// Delay before retrying after a retriable error.
pub const BACKOFF: Duration = Duration::from_millis(100);

/// Timeout for admin requests that change cluster metadata.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(30);

pub type PerPartition<T> = BTreeMap<TopicPartition, Result<T, Failure>>;

#[derive(Debug)]
pub struct Client {
    options: Options,
    connections: Mutex<HashMap<String, Arc<Connection>>>,
    brokers: Mutex<HashMap<i32, String>>,
    leaders: Mutex<HashMap<TopicPartition, i32>>,
    /// How long a request is retried, if not for the request timeout.
    patience: Mutex<Option<Duration>>,
}

/// How to reach a cluster.
#[derive(Clone, Debug)]
pub struct Options {
    /// The bootstrap servers.
    pub brokers: Vec<String>,
    /// The request timeout.
    pub timeout_ms: u64,
    pub client_id: String,
    /// `None` for plaintext.
    pub tls: Option<ClientTls>,
    /// `None` without SASL.
    pub credentials: Option<Credentials>,
    /// A larger response closes the connection.
    pub max_response_bytes: usize,
    /// Reports a problem that the client retries or skips.
    pub warn: fn(String),
}

impl Client {
    /// Connects to the cluster. Fails if no bootstrap broker is reachable.
    pub async fn connect(options: impl Into<Options>) -> Result<Arc<Self>, Failure> {
        let client = Self {
            options: options.into(),
            connections: Mutex::default(),
            brokers: Mutex::default(),
            leaders: Mutex::default(),
            patience: Mutex::default(),
        };
        client.any_broker().await?;
        Ok(Arc::new(client))
    }

    /// Sets how long each later request is retried.
    pub fn retry_for(&self, patience: Duration) {
        *lock(&self.patience) = Some(patience);
    }

    /// When the retries of a request that begins now end.
    fn retry_deadline(&self) -> Instant {
        Instant::now() + lock(&self.patience).unwrap_or(self.timeout())
    }

    pub fn timeout(&self) -> Duration {
        Duration::from_millis(self.options.timeout_ms)
    }

    /// Returns a connection to any broker. Tries the bootstrap brokers first, then those discovered from metadata.
    pub async fn any_broker(&self) -> Result<Arc<Connection>, Failure> {
        if let Some(open) = lock(&self.connections).values().find(|connection| connection.is_open()) {
            return Ok(Arc::clone(open));
        }
        let discovered: Vec<String> = lock(&self.brokers).values().cloned().collect();
        let mut candidates = self.options.brokers.clone();
        candidates.extend(discovered.into_iter().filter(|address| !self.options.brokers.contains(address)));
        // Split the timeout evenly among the candidates.
        let share = self.timeout() / u32::try_from(candidates.len()).unwrap_or(1).max(1);
        let mut last = None;
        for address in &candidates {
            match self.open(address, share).await {
                Ok(connection) => return Ok(connection),
                Err(ConnectionError::Rejected(failure)) => return Err(*failure),
                Err(error) => last = Some(error),
            }
        }
        let failure = match last {
            Some(error) => error.into_failure(),
            None => Failure::usage("--brokers", "no broker was specified"),
        };
        if candidates.len() > 1 {
            let message =
                format!("none of {} is reachable; last error: {}", candidates.join(", "), failure.message);
            return Err(failure.with_message(message));
        }
        Err(failure)
    }

    async fn open(&self, address: &str, limit: Duration) -> Result<Arc<Connection>, ConnectionError> {
        if let Some(open) = lock(&self.connections).get(address).filter(|connection| connection.is_open()) {
            return Ok(Arc::clone(open));
        }
        let mut connection = Connection::open(address, &self.options, limit.min(self.timeout())).await?;
        connection.set_timeout(self.timeout());
        let connection = Arc::new(connection);
        lock(&self.connections).insert(address.to_owned(), Arc::clone(&connection));
        Ok(connection)
    }

    /// Opens a dedicated connection, for slow requests that would block others on the shared one.
    pub async fn open_dedicated(&self, address: &str) -> Result<Arc<Connection>, Failure> {
        let connection = Connection::open(address, &self.options, self.timeout()).await;
        connection.map(Arc::new).map_err(|error| self.unreachable(address, error))
    }

    /// Builds the error for an unreachable broker. If other brokers are reachable, the error points to the advertised
    /// address as the likely cause.
    fn unreachable(&self, address: &str, error: ConnectionError) -> Failure {
        let others_reachable = lock(&self.connections)
            .iter()
            .any(|(other, connection)| other != address && connection.is_open());
        match error {
            ConnectionError::Unreachable { reason, .. }
                if others_reachable && !self.options.brokers.iter().any(|broker| broker == address) =>
            {
                Failure::local(
                    Exit::Unreachable,
                    "ADVERTISED_LISTENER_UNREACHABLE",
                    address,
                    format!(
                        "the cluster advertises {address}, which is unreachable from here ({reason}), although {} responds",
                        self.options.brokers.join(", ")
                    ),
                )
                .hint("start the broker with --advertise PLAINTEXT://HOST:PORT, a name that this machine can resolve")
            }
            other => other.into_failure(),
        }
    }

    pub fn address_of(&self, node: i32) -> Option<String> {
        lock(&self.brokers).get(&node).cloned()
    }

    /// Returns a connection to the broker with this node ID.
    ///
    /// Fails if the broker is unknown or unreachable.
    pub async fn node(&self, node: i32) -> Result<Arc<Connection>, Failure> {
        let address = self.address_of(node).ok_or_else(|| {
            Failure::local(
                Exit::Unreachable,
                "BROKER_UNKNOWN",
                node.to_string(),
                format!("broker {node} is down, or is not in the cluster"),
            )
        })?;
        self.open(&address, self.timeout()).await.map_err(|error| self.unreachable(&address, error))
    }

    /// Sends a request to any broker.
    pub async fn request<R: Request>(&self, request: &R) -> Result<R::Response, Failure> {
        let deadline = self.retry_deadline();
        for _ in 1..self.known_brokers() {
            let response = self.any_broker().await?.request(request).await;
            match &response {
                // The broker was killed or stopped; try another.
                Err(ConnectionError::Closed { .. }) => continue,
                // Its host may have lost power, which closes no connection.
                Err(ConnectionError::TimedOut { address, .. }) => {
                    lock(&self.connections).remove(address);
                    if Instant::now() < deadline {
                        continue;
                    }
                }
                _ => {}
            }
            return response.map_err(ConnectionError::into_failure);
        }
        self.any_broker().await?.request(request).await.map_err(ConnectionError::into_failure)
    }

    /// Number of distinct broker addresses, configured or discovered from metadata.
    fn known_brokers(&self) -> usize {
        let brokers = lock(&self.brokers);
        self.options.brokers.iter().chain(brokers.values()).collect::<BTreeSet<_>>().len()
    }

    /// Whether a failover could resolve `failure`. The failure must be an unreachable broker, and the client must know
    /// another broker that could take over as leader or coordinator.
    fn may_fail_over(&self, failure: &Failure) -> bool {
        failure.exit() == Exit::Unreachable && self.known_brokers() > 1
    }

    /// Sends an admin request to any broker and waits up to `ADMIN_TIMEOUT` for the response. If the cluster has no
    /// controller, the request fails as soon as `--timeout` has passed.
    pub async fn request_admin<R: Request>(&self, request: &R) -> Result<R::Response, Failure> {
        self.request_admin_with_wait(request, ADMIN_TIMEOUT).await
    }

    pub async fn request_admin_with_wait<R: Request>(
        &self,
        request: &R,
        wait: Duration,
    ) -> Result<R::Response, Failure> {
        let connection = self.any_broker().await?;
        tokio::select! {
            biased;
            response = connection.request_with_wait(request, wait) => response.map_err(ConnectionError::into_failure),
            failure = self.missing_controller(connection.address()) => Err(failure),
        }
    }

    /// Polls the broker at `address` at intervals of the request timeout. Returns only when that broker reports that
    /// the cluster has no controller.
    async fn missing_controller(&self, address: &str) -> Failure {
        let request = MetadataRequest { topics: Some(Vec::new()), ..Default::default() };
        loop {
            tokio::time::sleep(self.timeout()).await;
            // Use a new connection: the shared one is blocked on the admin request.
            if let Ok(connection) = self.open_dedicated(address).await
                && connection.request(&request).await.is_ok_and(|it| it.controller_id < 0)
            {
                let message = "the cluster has no active controller; a change may still take effect if one is elected soon";
                return Failure::local(Exit::Unreachable, "NO_CONTROLLER", address, message).hint(
                    "alluvium cluster health; if a majority of nodes is permanently lost, alluvium recover --help",
                );
            }
        }
    }

    /// Fetches current metadata for `topics`, or for all topics if `None`. Never auto-creates topics.
    pub async fn metadata(&self, topics: Option<&[Arc<str>]>) -> Result<MetadataResponse, Failure> {
        let request = MetadataRequest {
            topics: topics.map(|names| {
                names
                    .iter()
                    .map(|name| MetadataRequestTopic { name: Some(Str::from(&**name)), ..Default::default() })
                    .collect()
            }),
            allow_auto_topic_creation: false,
            ..Default::default()
        };
        let response = self.request(&request).await?;
        let brokers = response
            .brokers
            .iter()
            .map(|broker| (broker.node_id, format!("{}:{}", bracketed(&broker.host), broker.port)))
            .collect();
        *lock(&self.brokers) = brokers;
        Ok(response)
    }

    /// Fetches metadata for the named topics, all of which must exist.
    ///
    /// Fails if a topic does not exist or its metadata is still unavailable at the timeout.
    async fn topics(&self, names: &[Arc<str>]) -> Result<Vec<MetadataTopic>, Failure> {
        let deadline = self.retry_deadline();
        loop {
            let topics = self.metadata(Some(names)).await?.topics;
            let Some(unknown) = topics.iter().find(|topic| topic.error_code != 0) else {
                return Ok(topics);
            };
            let name = unknown.name.as_deref().unwrap_or_default();
            let failure = kafka_failure(unknown.error_code, name, &format!("topic '{name}'"), None);
            if !is_transient_failure(&failure) || Instant::now() >= deadline {
                return Err(failure);
            }
            tokio::time::sleep(BACKOFF).await;
        }
    }

    /// Looks up the leader of each partition, waiting for elections in progress.
    ///
    /// Fails if a partition does not exist or still has no leader at the timeout.
    pub async fn leaders(
        &self,
        partitions: &[TopicPartition],
    ) -> Result<HashMap<TopicPartition, i32>, Failure> {
        let deadline = self.retry_deadline();
        loop {
            let leaders = Leaders::new(&self.metadata(Some(&names_of(partitions))).await?.topics);
            let found: Result<HashMap<_, _>, Failure> =
                partitions.iter().map(|partition| Ok((partition.clone(), leaders.of(partition)?))).collect();
            match found {
                Ok(found) => {
                    lock(&self.leaders).extend(found.clone());
                    return Ok(found);
                }
                Err(failure) if !is_transient_failure(&failure) || Instant::now() >= deadline => {
                    return Err(failure);
                }
                Err(_) => tokio::time::sleep(BACKOFF).await,
            }
        }
    }

    /// The cached leader of a partition.
    pub fn known_leader(&self, partition: &TopicPartition) -> Option<i32> {
        lock(&self.leaders).get(partition).copied()
    }

    /// Invalidates a partition's cached leader after a request to it failed.
    pub fn forget_leader(&self, partition: &TopicPartition) {
        lock(&self.leaders).remove(partition);
    }

    pub async fn partitions(&self, names: &[Arc<str>]) -> Result<Vec<TopicPartition>, Failure> {
        let mut partitions = Vec::new();
        for topic in self.topics(names).await? {
            let name: Arc<str> = topic.name.as_deref().unwrap_or_default().into();
            partitions.extend(topic.partitions.iter().map(|partition| TopicPartition {
                topic: Arc::clone(&name),
                partition: partition.partition_index,
            }));
        }
        partitions.sort();
        Ok(partitions)
    }
}

/// Whether a Metadata or ListOffsets error is retriable. UNKNOWN_TOPIC_OR_PARTITION (3) is treated as permanent.
fn is_transient_failure(failure: &Failure) -> bool {
    failure.code.is_some_and(|code| code != ErrorCode::UnknownTopicOrPartition.number() && is_retriable(code))
}

fn names_of<'a>(partitions: impl IntoIterator<Item = &'a TopicPartition>) -> Vec<Arc<str>> {
    let names: BTreeSet<Arc<str>> =
        partitions.into_iter().map(|partition| Arc::clone(&partition.topic)).collect();
    names.into_iter().collect()
}

/// Maps a partition index to (error code, leader ID).
type TopicLeaders = HashMap<i32, (i16, i32)>;

/// A Metadata response indexed by topic name: (topic error code, partition leaders).
struct Leaders(HashMap<Arc<str>, (i16, TopicLeaders)>);

impl Leaders {
    fn new(topics: &[MetadataTopic]) -> Self {
        let of = |topic: &MetadataTopic| {
            let partitions = topic.partitions.iter();
            partitions.map(|one| (one.partition_index, (one.error_code, one.leader_id))).collect()
        };
        let name = |topic: &MetadataTopic| topic.name.as_deref().unwrap_or_default().into();
        Self(topics.iter().map(|topic| (name(topic), (topic.error_code, of(topic)))).collect())
    }

    /// Returns the partition's leader, or the error that the metadata reports for it.
    fn of(&self, partition: &TopicPartition) -> Result<i32, Failure> {
        let unknown = (ErrorCode::UnknownTopicOrPartition.number(), -1);
        let (code, leader) = match self.0.get(&partition.topic) {
            Some((0, partitions)) => partitions.get(&partition.partition).copied().unwrap_or(unknown),
            Some((code, _)) => (*code, -1),
            None => unknown,
        };
        match code {
            0 => Ok(leader),
            code => Err(kafka_failure(
                code,
                &partition.to_string(),
                &format!("leader of partition {partition}"),
                None,
            )),
        }
    }
}

/// Converts to the protocol's `i32` milliseconds, saturating.
pub fn millis(duration: Duration) -> i32 {
    i32::try_from(duration.as_millis()).unwrap_or(i32::MAX)
}

/// Wraps an IPv6 address in brackets, for use in `HOST:PORT`.
pub fn bracketed(host: &str) -> String {
    if host.contains(':') && !host.starts_with('[') { format!("[{host}]") } else { host.to_owned() }
}

pub fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
