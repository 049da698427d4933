//! The names and numbers in the broker's reports that the CLI must know too.

/// Maximum number of failures that a health check lists by name.
pub const MAX_LISTED: usize = 5;
/// The name of a health check.
pub const CONTROLLER_CHECK: &str = "active controller";

/// The protocols by which clients are listed.
pub const PROTOCOLS: [&str; 6] = ["kafka", "http", "grpc", "sqs", "amqp", "mqtt"];
/// What traffic is counted by.
pub const KINDS: [&str; 4] = ["user", "client", "topic", "partition"];

/// The source of a config value, with Kafka's `ConfigSource` IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    Topic = 1,
    /// Dynamic per-broker config.
    Broker = 2,
    /// Dynamic cluster-wide default.
    AllBrokers = 3,
    StaticBroker = 4,
    Default = 5,
    BrokerLogger = 6,
    Group = 8,
}

impl Source {
    pub fn from_id(id: i8) -> Self {
        let explicit = [Self::Topic, Self::Broker, Self::AllBrokers, Self::StaticBroker, Self::Group];
        explicit.into_iter().find(|source| *source as i8 == id).unwrap_or(Self::Default)
    }
}
