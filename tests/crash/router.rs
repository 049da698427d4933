//! A client that routes requests to leaders and coordinators. Its short timeouts bound how long it takes to detect a
//! failover.

use std::{
    collections::HashMap,
    io,
    time::{Duration, Instant},
};

use kafka_protocol::{
    messages::{FindCoordinatorRequest, MetadataRequest, MetadataResponse},
    protocol::{Request, StrBytes},
};

use crate::support::peer::Connection;

const REQUEST_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long metadata lookups skip a broker after it timed out.
const BACKOFF: Duration = Duration::from_secs(10);

/// The destination of a request.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum To {
    Leader(&'static str, i32),
    GroupCoordinator(String),
    TransactionCoordinator(String),
}

pub(super) fn text(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}

/// Sends one request on a new connection.
pub(super) fn call<R: Request>(broker: &str, request: &R, version: i16) -> io::Result<R::Response> {
    Connection::open_with_timeout(broker, REQUEST_TIMEOUT)?.call(request, version)
}

/// Fetches the metadata of all topics from one broker.
pub(super) fn metadata(broker: &str) -> io::Result<MetadataResponse> {
    call(broker, &MetadataRequest::default().with_topics(None), 9)
}

/// The addresses of a partition's replicas.
pub(super) fn replicas(broker: &str, topic: &str, partition: i32) -> io::Result<Vec<String>> {
    let metadata = metadata(broker)?;
    let topics =
        metadata.topics.iter().filter(|it| it.name.as_ref().is_some_and(|name| name.as_str() == topic));
    let partitions = topics.flat_map(|it| &it.partitions).filter(|it| it.partition_index == partition);
    let nodes: Vec<_> = partitions.flat_map(|it| &it.replica_nodes).collect();
    let brokers = metadata.brokers.iter().filter(|it| nodes.contains(&&it.node_id));
    Ok(brokers.map(|it| format!("{}:{}", it.host, it.port)).collect())
}

pub(super) struct Router {
    brokers: Vec<String>,
    connections: HashMap<To, Connection>,
    timed_out: Option<(String, Instant)>,
}

impl Router {
    pub(super) fn new(brokers: &[String]) -> Self {
        Self { brokers: brokers.to_vec(), connections: HashMap::new(), timed_out: None }
    }

    /// Sends a request once. After an error, the destination is looked up again. `NotConnected` means that the request
    /// was not sent.
    pub(super) fn call<R: Request>(&mut self, to: &To, request: &R, version: i16) -> io::Result<R::Response> {
        let mut connection = match self.connections.remove(to) {
            Some(connection) => connection,
            None => {
                let opened =
                    self.look_up(to).and_then(|it| Connection::open_with_timeout(&it, REQUEST_TIMEOUT));
                opened
                    .inspect_err(|_| self.forget(to))
                    .map_err(|error| io::Error::new(io::ErrorKind::NotConnected, error))?
            }
        };
        let response = connection.call(request, version).inspect_err(|_| {
            // Other cached connections may lead to the same broker, and each would time out in turn. Drop all
            // connections to avoid that.
            self.connections.clear();
            self.forget(to);
        })?;
        self.connections.insert(to.clone(), connection);
        Ok(response)
    }

    /// Drops the cached connection to `to` and backs off briefly. Call this after an error code that suggests the
    /// leader or coordinator has moved.
    pub(super) fn forget(&mut self, to: &To) {
        self.connections.remove(to);
        std::thread::sleep(Duration::from_millis(30));
    }

    /// Looks up the destination's address, querying the brokers round-robin.
    fn look_up(&mut self, to: &To) -> io::Result<String> {
        self.brokers.rotate_left(1);
        if self
            .timed_out
            .as_ref()
            .is_some_and(|(broker, at)| *broker == self.brokers[0] && at.elapsed() < BACKOFF)
        {
            self.brokers.rotate_left(1);
        }
        let found = self.find(to);
        if found.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            self.timed_out = Some((self.brokers[0].clone(), Instant::now()));
        }
        found
    }

    fn find(&self, to: &To) -> io::Result<String> {
        let (key, key_type) = match to {
            To::Leader(topic, partition) => {
                let mut connection = Connection::open_with_timeout(&self.brokers[0], REQUEST_TIMEOUT)?;
                return connection.leader(topic, *partition);
            }
            To::GroupCoordinator(group) => (group, 0),
            To::TransactionCoordinator(id) => (id, 1),
        };
        let request = FindCoordinatorRequest::default().with_key(text(key)).with_key_type(key_type);
        match call(&self.brokers[0], &request, 3)? {
            found if found.error_code == 0 => Ok(format!("{}:{}", found.host, found.port)),
            found => Err(io::Error::other(format!("error {}", found.error_code))),
        }
    }
}
