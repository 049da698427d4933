//! The audit trail: who made a change that can delete or skip records, reduce redundancy or lock somebody out.
//!
//! ```text
//! record ──> the `audit` log target
//!       └──> `Store` ──> `/events` of this node
//!                   └──> pulled by every node ──> `/v1/events` and the console
//! ```
//! Call [`record`] once, after the change has succeeded, on a node that knows the client. Never pass it a secret.

mod entry;
pub mod pull;
mod store;

use std::sync::Mutex;

use alluvium_clock::entropy;
use alluvium_security::Principal;
use replication::metadata::access::acl::{
    Operation::{Describe, DescribeConfigs},
    ResourceType,
};

pub use self::entry::{Entry, SettingChange};
pub use self::pull::pull;
use self::store::Store;
use super::{AccessCheck, CLUSTER, Resource};
use crate::{
    broker::{Broker, BrokerInternals},
    context::Context,
    lock,
};

/// Longer names, values and messages are truncated.
const MAX_TEXT_BYTES: usize = 512;
const MAX_LISTED: usize = 5;
/// The longest encoding of a character.
const MAX_CHAR_BYTES: usize = 4;

pub(super) fn register(broker: &mut Broker) {
    broker.set_state(Trail(Mutex::new(Store::new(entropy()))));
    pull::register(broker);
}

struct Trail(Mutex<Store>);

#[derive(Clone, Copy)]
pub enum Actor<'a> {
    /// A request that a broker sends on its own behalf leaves no trace. Its sender knows the reason, and records it.
    Client(&'a Context),
    /// The user of a call from another node, which does not pass on the client's address.
    User(&'a Principal),
    /// The broker itself, with its reason, such as "the queue has expired".
    Broker(&'a str),
}

pub struct Change<'a> {
    action: &'static str,
    resource: Resource<'a>,
    what: String,
    topic: Option<&'a str>,
    records: Option<u64>,
    settings: Vec<SettingChange>,
}

impl<'a> Change<'a> {
    /// `action` is a stable name, such as `topic_deleted`, and is listed in `deploy/manual/reference/audit.md`. Whoever may describe
    /// `resource` sees the change. `what` follows the actor in a sentence: "deleted topic 'orders'".
    pub fn new(action: &'static str, resource: Resource<'a>, what: impl Into<String>) -> Self {
        Self { action, resource, what: what.into(), topic: None, records: None, settings: Vec::new() }
    }

    /// A queue that has its topic's name is authorized as that topic, and any other as a group.
    pub fn of_queue(action: &'static str, group: &'a str, topic: &'a str, what: String) -> Self {
        if group == topic {
            return Self::new(action, (ResourceType::Topic, topic), what);
        }
        Self::new(action, (ResourceType::Group, group), what).in_topic(topic)
    }

    /// For a change that names a topic besides its resource. A reader must be allowed to describe both.
    pub fn in_topic(self, topic: &'a str) -> Self {
        Self { topic: Some(topic), ..self }
    }

    /// The number of records that were deleted or skipped, if it is known.
    pub fn records(self, records: impl Into<Option<u64>>) -> Self {
        Self { records: records.into(), ..self }
    }

    pub fn settings(self, settings: Vec<SettingChange>) -> Self {
        Self { settings, ..self }
    }
}

/// Records a change that has happened. Each call writes a log line, so sum up what can happen many times per second.
pub fn record(broker: &Broker, actor: Actor<'_>, change: Change<'_>) {
    let (mut user, mut peer, mut reason) = (None, None, None);
    match actor {
        Actor::Client(context) if context.is_broker_request => return,
        Actor::Client(context) => (user, peer) = (Some(&context.principal), Some(context.peer)),
        Actor::User(principal) => user = Some(principal),
        Actor::Broker(why) => reason = Some(why),
    }

    let (resource_type, resource) = change.resource;
    let settings = change.settings.iter().map(|setting| SettingChange {
        name: short(&setting.name),
        old: setting.old.as_deref().map(short),
        new: setting.new.as_deref().map(short),
    });
    let entry = Entry {
        at_ms: broker.clock.now_ms(),
        node: broker.node_id,
        action: change.action.to_owned(),
        user: user.map(|user| short(user.name())),
        reason: reason.map(short),
        resource_code: resource_type as i8,
        resource: short(resource),
        topic: change.topic.map(short),
        what: short(&change.what),
        records: change.records,
        settings: settings.collect(),
    };

    tracing::info!(
        target: "audit",
        principal = user.map(|user| short(user.as_str())),
        peer = peer.map(tracing::field::display),
        action = change.action,
        resource = format!("{}:{}", resource_type.name(), entry.resource),
        records = entry.records,
        change = entry.message(),
        "changed"
    );
    lock(&broker.state::<Trail>().0).add_own(entry);
}

/// The first few items, and the number of the others.
pub fn listed(items: &[String]) -> String {
    let (first, others) = items.split_at(items.len().min(MAX_LISTED));
    match others.len() {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}

/// The changes that this node has recorded.
pub fn local(broker: &Broker) -> Vec<Entry> {
    let store = lock(&broker.state::<Trail>().0);
    store.entries().filter(|entry| entry.node == broker.node_id).cloned().collect()
}

/// The changes on all nodes that the client may see. The values of settings require DESCRIBE_CONFIGS.
pub fn visible(access: &AccessCheck<'_>) -> Vec<Entry> {
    let entries: Vec<Entry> = lock(&access.broker.state::<Trail>().0).entries().cloned().collect();

    let mut visible = Vec::new();
    for mut entry in entries {
        let resource = guarding_resource(&entry);
        let sees_topic = entry.topic.as_deref().is_none_or(|topic| access.may_describe_topic(topic));
        if !sees_topic || !access.is_allowed(Describe, resource) {
            continue;
        }

        if !access.is_allowed(DescribeConfigs, resource) {
            entry.settings.clear();
        }
        visible.push(entry);
    }
    visible
}

/// The cluster stands in for a name that may be truncated, which the ACLs of another resource could match.
fn guarding_resource(entry: &Entry) -> Resource<'_> {
    let is_whole = entry.resource.len() + MAX_CHAR_BYTES <= MAX_TEXT_BYTES;
    match ResourceType::from_number(entry.resource_code) {
        Some(resource_type) if is_whole => (resource_type, &entry.resource),
        _ => CLUSTER,
    }
}

fn short(text: &str) -> String {
    text[..text.floor_char_boundary(MAX_TEXT_BYTES)].to_owned()
}
