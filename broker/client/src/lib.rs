//! A client of a cluster: opens connections as needed, and knows brokers, metadata and leaders. Its requests are in `brokers`, `offsets`,
//! `groups` and `topics`.

mod brokers;
pub mod connection;
pub mod consumer;
pub mod failure;
pub mod group_member;
mod groups;
mod offsets;
pub mod producer;
pub mod sasl;
mod topics;
pub mod transaction;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fmt,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use alluvium_protocol::{
    Request, Str,
    messages::metadata::{MetadataRequest, MetadataRequestTopic, MetadataResponse, MetadataTopic},
};
use alluvium_security::tls::ClientTls;
use tokio::time::Instant;

use crate::{
    connection::{Connection, ConnectionError, answered, is_retriable},
    failure::{Exit, Failure},
    sasl::Credentials,
};

/// A partition of a topic.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct TopicPartition {
    pub topic: Arc<str>,
    pub partition: i32,
}

impl fmt::Display for TopicPartition {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}-{}", self.topic, self.partition)
    }
}

/// How long the client waits before it asks again for something that should settle by itself.
pub const BACKOFF: Duration = Duration::from_millis(100);

/// How long a broker may take over a change of the cluster.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(30);

/// An answer for each partition.
pub type PerPartition<T> = BTreeMap<TopicPartition, Result<T, Failure>>;

/// A client.
#[derive(Debug)]
pub struct Client {
    options: Options,
    connections: Mutex<HashMap<String, Arc<Connection>>>,
    brokers: Mutex<HashMap<i32, String>>,
    leaders: Mutex<HashMap<TopicPartition, i32>>,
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
    /// Reports a problem that the client retries or skips.
    pub warn: fn(String),
}

impl Client {
    /// A client that has found a broker.
    ///
    /// # Errors
    /// No broker answers.
    pub async fn connect(options: impl Into<Options>) -> Result<Arc<Self>, Failure> {
        let client = Self {
            options: options.into(),
            connections: Mutex::default(),
            brokers: Mutex::default(),
            leaders: Mutex::default(),
        };
        client.any().await?;
        Ok(Arc::new(client))
    }

    pub fn timeout(&self) -> Duration {
        Duration::from_millis(self.options.timeout_ms)
    }

    /// A connection to any broker: those of the settings first, then those that the cluster has named.
    ///
    /// # Errors
    /// None of them answers.
    pub async fn any(&self) -> Result<Arc<Connection>, Failure> {
        if let Some(open) = lock(&self.connections).values().find(|connection| connection.is_open()) {
            return Ok(Arc::clone(open));
        }
        let learnt: Vec<String> = lock(&self.brokers).values().cloned().collect();
        let mut candidates = self.options.brokers.clone();
        candidates.extend(learnt.into_iter().filter(|address| !self.options.brokers.contains(address)));
        // all of them together get the time that one broker may take
        let share = self.timeout() / u32::try_from(candidates.len()).unwrap_or(1).max(1);
        let mut last = None;
        for address in &candidates {
            match self.open(address, share).await {
                Ok(connection) => return Ok(connection),
                Err(ConnectionError::Refused(failure)) => return Err(*failure),
                Err(error) => last = Some(error),
            }
        }
        let failure = match last {
            Some(error) => error.into_failure(),
            None => Failure::usage("--brokers", "no broker is named"),
        };
        if candidates.len() > 1 {
            let message = format!("none of {} answers; the last: {}", candidates.join(", "), failure.message);
            return Err(failure.worded(message));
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

    /// A separate connection to the same broker, for requests that would delay others.
    ///
    /// # Errors
    /// It does not answer.
    pub async fn open_another(&self, address: &str) -> Result<Arc<Connection>, Failure> {
        let connection = Connection::open(address, &self.options, self.timeout()).await;
        connection.map(Arc::new).map_err(|error| self.unreachable(address, error))
    }

    /// The failure for a broker that does not answer. If others answer, it names the address that the cluster advertised.
    fn unreachable(&self, address: &str, error: ConnectionError) -> Failure {
        let others_answer = lock(&self.connections)
            .iter()
            .any(|(other, connection)| other != address && connection.is_open());
        match error {
            ConnectionError::Unreachable { reason, .. }
                if others_answer && !self.options.brokers.iter().any(|broker| broker == address) =>
            {
                Failure::local(
                    Exit::Unreachable,
                    "ADVERTISED_LISTENER_UNREACHABLE",
                    address,
                    format!(
                        "the cluster advertises {address}, which is unreachable from here ({reason}), although {} answers",
                        self.options.brokers.join(", ")
                    ),
                )
                .hint("start the broker with --advertise PLAINTEXT://HOST:PORT, a name that this machine can resolve")
            }
            other => other.into_failure(),
        }
    }

    /// The address of a broker.
    pub fn address_of(&self, node: i32) -> Option<String> {
        lock(&self.brokers).get(&node).cloned()
    }

    /// The connection to a broker by its number.
    ///
    /// # Errors
    /// It is not known or does not answer.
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

    /// Asks any broker.
    ///
    /// # Errors
    /// None answers.
    pub async fn ask<R: Request>(&self, request: &R) -> Result<R::Response, Failure> {
        for _ in 1..self.known() {
            match self.any().await?.ask(request).await {
                // it was killed or stopped: another one answers
                Err(ConnectionError::Closed { .. }) => {}
                answer => return answer.map_err(ConnectionError::into_failure),
            }
        }
        self.any().await?.ask(request).await.map_err(ConnectionError::into_failure)
    }

    /// How many brokers the settings and the cluster have named.
    fn known(&self) -> usize {
        let brokers = lock(&self.brokers);
        self.options.brokers.iter().chain(brokers.values()).collect::<BTreeSet<_>>().len()
    }

    /// Whether a leader or coordinator does not answer whose place another broker may take.
    fn is_replaced_soon(&self, failure: &Failure) -> bool {
        failure.exit() == Exit::Unreachable && self.known() > 1
    }

    /// Asks any broker for a change of the cluster, which may take it [`ADMIN_TIMEOUT`]. Without a controller, `--timeout` counts.
    pub async fn ask_admin<R: Request>(&self, request: &R) -> Result<R::Response, Failure> {
        let connection = self.any().await?;
        tokio::select! {
            biased;
            response = connection.ask_held(request, ADMIN_TIMEOUT) => response.map_err(ConnectionError::into_failure),
            failure = self.missing_controller(connection.address()) => Err(failure),
        }
    }

    /// Waits until a broker, asked after each timeout, knows no controller.
    async fn missing_controller(&self, address: &str) -> Failure {
        let request = MetadataRequest { topics: Some(Vec::new()), ..Default::default() };
        loop {
            tokio::time::sleep(self.timeout()).await;
            // the first connection waits for its response
            if let Ok(connection) = self.open_another(address).await
                && connection.ask(&request).await.is_ok_and(|it| it.controller_id < 0)
            {
                let message = "the cluster has no active controller; a change may still take effect if one is elected soon";
                return Failure::local(Exit::Unreachable, "NO_CONTROLLER", address, message).hint(
                    "alluvium cluster health; if most nodes are lost for good, alluvium recover --help",
                );
            }
        }
    }

    /// Metadata of the named topics (of all without names), as it is answered now. Nothing is created.
    ///
    /// # Errors
    /// No broker answers.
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
        let response = self.ask(&request).await?;
        let brokers = response
            .brokers
            .iter()
            .map(|broker| (broker.node_id, format!("{}:{}", bracketed(&broker.host), broker.port)))
            .collect();
        *lock(&self.brokers) = brokers;
        Ok(response)
    }

    /// Metadata of topics that must exist.
    ///
    /// # Errors
    /// A topic does not exist, or the cluster does not know it in time.
    async fn topics(&self, names: &[Arc<str>]) -> Result<Vec<MetadataTopic>, Failure> {
        let deadline = Instant::now() + self.timeout();
        loop {
            let topics = self.metadata(Some(names)).await?.topics;
            let Some(unknown) = topics.iter().find(|topic| topic.error_code != 0) else {
                return Ok(topics);
            };
            let name = unknown.name.as_deref().unwrap_or_default();
            let failure = answered(unknown.error_code, name, &format!("topic '{name}'"), None);
            if !is_worth_waiting(&failure) || Instant::now() >= deadline {
                return Err(failure);
            }
            tokio::time::sleep(BACKOFF).await;
        }
    }

    /// The leader of each of these partitions; waits for elections.
    ///
    /// # Errors
    /// A partition does not exist, or has no leader in time.
    pub async fn leaders(
        &self,
        partitions: &[TopicPartition],
    ) -> Result<HashMap<TopicPartition, i32>, Failure> {
        let deadline = Instant::now() + self.timeout();
        loop {
            let leaders = Leaders::new(&self.metadata(Some(&names_of(partitions))).await?.topics);
            let found: Result<HashMap<_, _>, Failure> =
                partitions.iter().map(|partition| Ok((partition.clone(), leaders.of(partition)?))).collect();
            match found {
                Ok(found) => {
                    lock(&self.leaders).extend(found.clone());
                    return Ok(found);
                }
                Err(failure) if !is_worth_waiting(&failure) || Instant::now() >= deadline => {
                    return Err(failure);
                }
                Err(_) => tokio::time::sleep(BACKOFF).await,
            }
        }
    }

    /// The leader of a partition as last learnt.
    pub fn known_leader(&self, partition: &TopicPartition) -> Option<i32> {
        lock(&self.leaders).get(partition).copied()
    }

    /// Forgets a leader that did not answer as one.
    pub fn forget_leader(&self, partition: &TopicPartition) {
        lock(&self.leaders).remove(partition);
    }

    /// All partitions of the topics.
    ///
    /// # Errors
    /// As [`Client::topics`].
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

/// Whether an error of metadata or offsets goes away by itself. A topic that is not known is not waited for.
fn is_worth_waiting(failure: &Failure) -> bool {
    failure.code.is_some_and(|code| code != 3 && is_retriable(code))
}

fn names_of<'a>(partitions: impl IntoIterator<Item = &'a TopicPartition>) -> Vec<Arc<str>> {
    let names: BTreeSet<Arc<str>> =
        partitions.into_iter().map(|partition| Arc::clone(&partition.topic)).collect();
    names.into_iter().collect()
}

/// The error and the leader of each partition of a topic.
type TopicLeaders = HashMap<i32, (i16, i32)>;

/// What metadata says of topics: the error of each, and its partitions.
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

    /// The leader of a partition, or why there is none.
    fn of(&self, partition: &TopicPartition) -> Result<i32, Failure> {
        let (code, leader) = match self.0.get(&partition.topic) {
            Some((0, partitions)) => partitions.get(&partition.partition).copied().unwrap_or((3, -1)),
            Some((code, _)) => (*code, -1),
            None => (3, -1),
        };
        match code {
            0 => Ok(leader),
            code => {
                Err(answered(code, &partition.to_string(), &format!("leader of partition {partition}"), None))
            }
        }
    }
}

/// Milliseconds as requests carry them.
pub fn millis(duration: Duration) -> i32 {
    i32::try_from(duration.as_millis()).unwrap_or(i32::MAX)
}

/// A host as it stands before a port.
pub fn bracketed(host: &str) -> String {
    match host.contains(':') && !host.starts_with('[') {
        true => format!("[{host}]"),
        false => host.to_owned(),
    }
}

pub fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
