//! Connections to the source cluster, and the requests that several tasks share. Errors are messages for the operator.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{Arc, Mutex},
    time::Duration,
};

use alluvium_client::{
    Options, bracketed,
    connection::{Connection, ConnectionError},
    lock,
    sasl::Credentials,
};
use alluvium_protocol::{
    ErrorCode, Request, Str,
    messages::{
        list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic},
        metadata::{MetadataRequest, MetadataRequestTopic, MetadataResponse},
    },
};
use futures_util::{StreamExt, future::join_all, stream::FuturesUnordered};
use replication::Isolation;
use uuid::Uuid;

use crate::settings::Settings;

/// Above Kafka's default limit for a request, and so for a batch, plus a full fetch.
const MAX_RESPONSE_BYTES: usize = 128 << 20;
/// An address that has not responded after this time gets competition from the next one.
const CONNECT_STAGGER: Duration = Duration::from_millis(500);

/// The special ListOffsets timestamps.
pub(crate) const LATEST: i64 = -1;
pub(crate) const EARLIEST: i64 = -2;

/// A partition at the source: its topic's name, and its index.
pub(crate) type Key = (Arc<str>, i32);

pub(crate) struct Source {
    options: Options,
    /// `None` for a source that is not known yet.
    cluster_id: Option<String>,
    connections: Mutex<HashMap<String, Arc<Connection>>>,
    /// The brokers of the last metadata, in case the bootstrap servers are gone.
    known: Mutex<Vec<String>>,
}

/// A Metadata response.
pub(crate) struct Cluster {
    pub(crate) id: String,
    /// Addresses by node ID.
    pub(crate) brokers: BTreeMap<i32, String>,
    pub(crate) topics: HashMap<Arc<str>, Topic>,
}

pub(crate) struct Topic {
    pub(crate) id: Uuid,
    pub(crate) error: i16,
    pub(crate) is_internal: bool,
    /// The node ID and the leader epoch of each partition's leader.
    pub(crate) leaders: BTreeMap<i32, (i32, i32)>,
    /// Kafka's bit field of authorized operations, if it was requested.
    pub(crate) operations: i32,
}

#[derive(Clone, Copy)]
pub(crate) struct Leader<'a> {
    pub(crate) address: &'a str,
    pub(crate) epoch: i32,
}

/// Why a partition has no leader to fetch from.
pub(crate) enum Unavailable {
    /// The topic has another ID.
    Recreated,
    Error(i16),
}

impl Cluster {
    fn of(response: MetadataResponse) -> Self {
        let brokers = response
            .brokers
            .iter()
            .map(|broker| (broker.node_id, format!("{}:{}", bracketed(&broker.host), broker.port)));
        let topics = response.topics.iter().filter_map(|described| {
            let leaders = described
                .partitions
                .iter()
                .map(|partition| (partition.partition_index, (partition.leader_id, partition.leader_epoch)));
            let topic = Topic {
                id: described.topic_id,
                error: described.error_code,
                is_internal: described.is_internal,
                leaders: leaders.collect(),
                operations: described.topic_authorized_operations,
            };
            Some((Arc::from(described.name.as_deref()?), topic))
        });
        Self {
            id: response.cluster_id.as_deref().unwrap_or_default().to_owned(),
            brokers: brokers.collect(),
            topics: topics.collect(),
        }
    }

    /// `id` is the topic's ID when its copy began, or nil if the source had no IDs then.
    pub(crate) fn leader(&self, name: &str, id: Uuid, index: i32) -> Result<Leader<'_>, Unavailable> {
        let topic =
            self.topics.get(name).ok_or(Unavailable::Error(ErrorCode::UnknownTopicOrPartition.number()))?;
        if topic.error != 0 {
            return Err(Unavailable::Error(topic.error));
        }
        if !id.is_nil() && !topic.id.is_nil() && id != topic.id {
            return Err(Unavailable::Recreated);
        }
        let leader = topic
            .leaders
            .get(&index)
            .and_then(|(node, epoch)| Some(Leader { address: self.brokers.get(node)?, epoch: *epoch }));
        leader.ok_or(Unavailable::Error(ErrorCode::LeaderNotAvailable.number()))
    }
}

impl Source {
    pub(crate) fn new(settings: &Settings, cluster_id: Option<String>) -> Self {
        let options = Options {
            brokers: settings.bootstrap_servers.clone(),
            timeout_ms: settings.request_timeout.as_millis() as u64,
            client_id: settings.client_id.clone(),
            tls: settings.tls.clone(),
            credentials: settings.sasl.clone().map(|(mechanism, user, secret)| Credentials {
                mechanism,
                user,
                secret,
                tokens: settings.tokens.clone(),
            }),
            max_response_bytes: MAX_RESPONSE_BYTES,
            warn: drop,
        };
        Self { options, cluster_id, connections: Mutex::default(), known: Mutex::default() }
    }

    pub(crate) fn timeout(&self) -> Duration {
        Duration::from_millis(self.options.timeout_ms)
    }

    /// Opens a connection of the caller's own, and checks that the address still belongs to the source.
    pub(crate) async fn connect(&self, address: &str) -> Result<Connection, String> {
        let connection = Connection::open(address, &self.options, self.timeout()).await.map_err(describe)?;
        let request = MetadataRequest {
            topics: Some(Vec::new()),
            allow_auto_topic_creation: false,
            ..Default::default()
        };
        let found = connection.request(&request).await.map_err(describe)?.cluster_id.unwrap_or_default();
        match self.cluster_id.as_ref().filter(|expected| ***expected != *found) {
            Some(expected) => Err(format!(
                "{address} belongs to another cluster: its ID is {found}, and the source's is {expected}"
            )),
            None => Ok(connection),
        }
    }

    /// The shared connection to an address.
    pub(crate) async fn connection(&self, address: &str) -> Result<Arc<Connection>, String> {
        if let Some(open) = lock(&self.connections).get(address).filter(|connection| connection.is_open()) {
            return Ok(Arc::clone(open));
        }
        let connection = Arc::new(Box::pin(self.connect(address)).await?);
        lock(&self.connections).insert(address.to_owned(), Arc::clone(&connection));
        Ok(connection)
    }

    /// Discards a connection after an error, because the broker may hang.
    pub(crate) fn failed(&self, connection: &Connection, error: ConnectionError) -> String {
        lock(&self.connections).remove(connection.address());
        describe(error)
    }

    pub(crate) async fn request<R: Request>(
        &self,
        connection: &Connection,
        request: &R,
    ) -> Result<R::Response, String> {
        connection.request(request).await.map_err(|error| self.failed(connection, error))
    }

    /// A connection to whichever broker responds first.
    pub(crate) async fn any_broker(&self) -> Result<Arc<Connection>, String> {
        if let Some(open) = lock(&self.connections).values().find(|connection| connection.is_open()) {
            return Ok(Arc::clone(open));
        }
        let mut addresses = self.options.brokers.clone();
        addresses.extend(
            lock(&self.known).iter().filter(|address| !self.options.brokers.contains(address)).cloned(),
        );
        let mut untried = addresses.iter();
        let mut attempts = FuturesUnordered::new();
        let mut first_error = None;
        loop {
            attempts.extend(untried.next().map(|address| self.connection(address)));
            match tokio::time::timeout(CONNECT_STAGGER, attempts.next()).await {
                Ok(Some(Ok(connection))) => return Ok(connection),
                Ok(Some(Err(error))) => _ = first_error.get_or_insert(error),
                Ok(None) => return Err(first_error.unwrap_or_default()),
                Err(_) => {}
            }
        }
    }

    /// The named topics, or all that the user may describe. It never creates one.
    pub(crate) async fn metadata(
        &self,
        names: Option<Vec<&str>>,
        with_operations: bool,
    ) -> Result<Cluster, String> {
        let topic = |name| MetadataRequestTopic { name: Some(Str::from(name)), ..Default::default() };
        let request = MetadataRequest {
            topics: names.map(|names| names.into_iter().map(topic).collect()),
            allow_auto_topic_creation: false,
            include_topic_authorized_operations: with_operations,
            ..Default::default()
        };
        let connection = self.any_broker().await?;
        let cluster = Cluster::of(self.request(&connection, &request).await?);
        lock(&self.connections).retain(|address, _| {
            address == connection.address() || cluster.brokers.values().any(|known| known == address)
        });
        if !cluster.brokers.is_empty() {
            *lock(&self.known) = cluster.brokers.values().cloned().collect();
        }
        Ok(cluster)
    }

    /// What each broker that responds knows about a topic.
    pub(crate) async fn metadata_of_each_broker(&self, name: &str) -> Vec<Cluster> {
        let topic = MetadataRequestTopic { name: Some(Str::from(name)), ..Default::default() };
        let request = MetadataRequest {
            topics: Some(vec![topic]),
            allow_auto_topic_creation: false,
            ..Default::default()
        };
        let mut addresses: BTreeSet<String> = lock(&self.known).iter().cloned().collect();
        addresses.extend(self.options.brokers.iter().cloned());

        let mut views = Vec::new();
        for address in &addresses {
            let request = &request;
            views.push(async move {
                let connection = self.connection(address).await.ok()?;
                self.request(&connection, request).await.ok().map(Cluster::of)
            });
        }
        join_all(views).await.into_iter().flatten().collect()
    }

    /// The high watermarks of the partitions whose leaders respond.
    pub(crate) async fn ends(&self, partitions: Vec<(Key, Leader<'_>)>) -> HashMap<Key, i64> {
        let mut by_leader: BTreeMap<&str, Vec<(Key, i32)>> = BTreeMap::new();
        for (key, leader) in partitions {
            by_leader.entry(leader.address).or_default().push((key, leader.epoch));
        }
        let requests = by_leader.into_iter().map(|(address, partitions)| async move {
            let connection = self.connection(address).await.ok()?;
            list_offsets(&connection, &partitions, LATEST)
                .await
                .map_err(|error| self.failed(&connection, error))
                .ok()
        });
        let requests: Vec<_> = requests.collect();
        let all = join_all(requests).await.into_iter().flatten().flatten();
        all.filter_map(|(key, offset)| Some((key, offset.ok()?))).collect()
    }
}

/// Looks up one timestamp in partitions, each given with its leader epoch. An error is Kafka's code.
pub(crate) async fn list_offsets(
    connection: &Connection,
    partitions: &[(Key, i32)],
    timestamp: i64,
) -> Result<HashMap<Key, Result<i64, i16>>, ConnectionError> {
    list_visible_offsets(connection, partitions, timestamp, Isolation::ReadUncommitted).await
}

/// Like [`list_offsets`], at an isolation level. A time after the last record has the offset -1.
pub(crate) async fn list_visible_offsets(
    connection: &Connection,
    partitions: &[(Key, i32)],
    timestamp: i64,
    isolation: Isolation,
) -> Result<HashMap<Key, Result<i64, i16>>, ConnectionError> {
    let mut topics: BTreeMap<&str, Vec<ListOffsetsPartition>> = BTreeMap::new();
    for ((topic, index), epoch) in partitions {
        topics.entry(topic).or_default().push(ListOffsetsPartition {
            partition_index: *index,
            current_leader_epoch: *epoch,
            timestamp,
        });
    }
    let topics =
        topics.into_iter().map(|(name, partitions)| ListOffsetsTopic { name: name.into(), partitions });
    let isolation_level = i8::from(isolation == Isolation::ReadCommitted);
    let request = ListOffsetsRequest { isolation_level, topics: topics.collect(), ..Default::default() };
    let response = connection.request(&request).await?;
    let mut offsets = HashMap::new();
    for topic in response.topics {
        let name: Arc<str> = Arc::from(&*topic.name);
        for partition in topic.partitions {
            let result = match partition.error_code {
                0 if partition.offset >= 0 || timestamp >= 0 => Ok(partition.offset),
                0 => Err(ErrorCode::OffsetNotAvailable.number()),
                code => Err(code),
            };
            offsets.insert((Arc::clone(&name), partition.partition_index), result);
        }
    }
    Ok(offsets)
}

pub(crate) fn describe(error: ConnectionError) -> String {
    match error {
        ConnectionError::Closed { address } => {
            format!("{address} closed the connection; if that persists, check security.protocol")
        }
        ConnectionError::TimedOut { address, api, limit } => format!(
            "no bytes of the response to {api} have arrived from {address} for {} ms: check the link and that broker",
            limit.as_millis()
        ),
        ConnectionError::Unsupported { address, api } => {
            format!("{address} does not support {api}: a mirror needs Kafka 2.8 or later")
        }
        other => other.to_string(),
    }
}

/// Explains the source's error code for a topic or a partition.
pub(crate) fn explain(code: i16) -> String {
    match ErrorCode::from_number(code) {
        Some(ErrorCode::UnknownTopicOrPartition | ErrorCode::UnknownTopicId) => {
            "the source has no such topic or partition".to_owned()
        }
        Some(ErrorCode::TopicAuthorizationFailed) => {
            "the source's user is not authorized: it needs READ and DESCRIBE_CONFIGS on the topic".to_owned()
        }
        Some(ErrorCode::LeaderNotAvailable) => "the partition has no leader at the source".to_owned(),
        Some(known) => format!("the source responds with {}", known.name()),
        None => format!("the source responds with error {code}"),
    }
}
