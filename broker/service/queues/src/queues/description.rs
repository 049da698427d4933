//! What is in effect for a queue, as operators see it.

use std::collections::BTreeMap;

use super::routes::Route;

#[derive(Default)]
pub struct QueueDescription {
    pub name: String,
    /// `share`, `named`, `jobs`, `amqp` or `sqs`.
    pub kind: &'static str,
    /// The topics that are deleted with the queue.
    pub owned_topics: Vec<String>,
    pub settings: Vec<QueueSetting>,
    pub dead_letters: DeadLetterTarget,
    /// How AMQP or SQS has declared the queue: each protocol's name, and the attributes in its terms.
    pub declarations: Vec<(&'static str, Vec<Attribute>)>,
    pub bindings: Vec<QueueBinding>,
    /// Empty without DESCRIBE on the cluster.
    pub routes: Vec<Route>,
    /// The number of dropped records by reason, since the nodes started.
    pub dropped: BTreeMap<String, u64>,
    /// What can make the queue lose records although its policy does not say so.
    pub warnings: Vec<String>,
    /// What can make the queue lose or reject records while it is paused, according to the features that use it.
    pub pause_warnings: Vec<String>,
}

pub struct QueueSetting {
    pub name: &'static str,
    pub value: String,
    /// `default`, `topic`, `queue`, or a protocol.
    pub source: &'static str,
    /// The declared value that this one overrides.
    pub declared: Option<String>,
}

#[derive(Default)]
pub struct DeadLetterTarget {
    pub topic: Option<String>,
    pub exchange: Option<String>,
    pub routing_key: Option<String>,
    /// The queues that the exchange may route them to.
    pub queues: Vec<String>,
}

pub struct Attribute {
    pub name: String,
    pub value: String,
    pub has_effect: bool,
}

impl Attribute {
    pub fn new(name: &str, value: &dyn ToString) -> Self {
        Self { name: name.to_owned(), value: value.to_string(), has_effect: true }
    }
}

pub struct QueueBinding {
    pub exchange: String,
    pub routing_key: String,
    pub arguments: String,
}
