//! A queue's one policy. It has the names of the group settings, and takes each value from the first of these that has one:
//!
//! 1. the group's own settings, which an operator or `queue create` has stored;
//! 2. a protocol's declaration: AMQP's arguments, or SQS's attributes;
//! 3. that protocol's defaults;
//! 4. the broker's defaults.
//!
//! In a group without the mark `OVERRIDES_DECLARATION`, the declaration comes first. Older versions stored settings beside
//! a declaration and ignored them, and an upgrade must not put those into effect.
//!
//! [`QueuePolicy`] holds these layers as text, which is how they are stored and shown. Code that acts on a value reads it
//! from [`ResolvedPolicy`].

mod resolved;
#[cfg(test)]
mod tests;

use std::iter::once_with;

use alluvium_protocol::ErrorCode;
use log_store::config::TopicSetting;
use replication::metadata::{
    Configs, MetadataImage,
    access::acl::{Operation, ResourceType},
    features::OVERRIDES_DECLARATION,
};

pub use self::resolved::{DeadLetterStrategy, Order, Overflow, ResolvedPolicy};
use super::{
    dead_letter_route::DeadLetterRoute,
    group_settings::{
        self, AMQP_SETTINGS, DEAD_LETTER_EXCHANGE, DEAD_LETTERS, DELAY, DELIVERY_LIMIT, GROUP_SETTINGS,
        GroupSettings, ISOLATION, LOCK, ORDER, QueueKind, RESET,
    },
};
use crate::{
    access::{AccessCheck, Resource},
    broker::{Broker, BrokerInternals},
    error::ServiceError,
};

/// The delivery limit that stands for none.
pub const UNLIMITED: i16 = i16::MAX;
/// The prefix of the marks among a group's settings. Clients neither see nor change them.
const INTERNAL: &str = "internal.";
/// The defaults of every declared queue. Its clients cannot choose these.
const DECLARED_DEFAULTS: [(&str, &str); 3] =
    [(RESET, "earliest"), (ISOLATION, "read_committed"), ("share.partition.max.record.locks", "120000")];

pub type Values = Vec<(&'static str, String)>;

/// A protocol whose clients declare queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    Amqp,
    Sqs,
}

impl Protocol {
    pub fn name(self) -> &'static str {
        match self {
            Self::Amqp => "amqp",
            Self::Sqs => "sqs",
        }
    }
}

/// What has created a queue.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Share,
    Named,
    Jobs,
    Declared(Protocol),
}

impl Kind {
    pub fn name(self) -> &'static str {
        match self {
            Self::Share => "share",
            Self::Named => "named",
            Self::Jobs => "jobs",
            Self::Declared(protocol) => protocol.name(),
        }
    }
}

/// What a protocol says about a queue, as settings.
pub struct Declared {
    pub protocol: Protocol,
    pub values: Values,
    pub defaults: Values,
    /// Whether the topic existed before the declaration.
    pub is_adopted: bool,
}

/// Supplies the declarations of a [`Protocol`].
pub trait PolicySource: Sync {
    fn declared(&self, broker: &Broker, image: &MetadataImage, queue: &str) -> Option<Declared>;

    /// With the authors of the declaration. `None` unless the protocol forwards the queue's dead letters.
    fn dead_letter_route(
        &self,
        broker: &Broker,
        image: &MetadataImage,
        queue: &str,
        policy: &QueuePolicy<'_>,
    ) -> Option<DeadLetterRoute>;

    /// The name that the protocol's ACLs use for the queue, if it is not that of its topic.
    fn acl_name(&self, _: &Broker, _queue: &str) -> Option<String> {
        None
    }

    /// Checks the permissions that the protocol needs for the group's `next` settings, besides ALTER_CONFIGS.
    fn authorize(&self, _: &AccessCheck<'_>, _queue: &str, _next: &Configs) -> Result<(), ErrorCode> {
        Ok(())
    }
}

/// The layer that a value comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    Queue,
    Declaration(Protocol),
    Default,
}

pub struct QueuePolicy<'a> {
    pub group: GroupSettings<'a>,
    /// Only older versions let them contradict each other. The last one then applies.
    pub declarations: Vec<Declared>,
}

fn find<'a>(values: &'a Values, name: &str) -> Option<&'a str> {
    values.iter().find(|(setting, _)| *setting == name).map(|(_, value)| value.as_str())
}

fn invalid(reason: String) -> ServiceError {
    ServiceError::new(ErrorCode::InvalidConfig, reason)
}

impl<'a> QueuePolicy<'a> {
    /// For any group. Without a declaration, the policy is the group's settings.
    pub fn of(broker: &'a Broker, image: &'a MetadataImage, queue: &str) -> Self {
        Self::on_topic(broker, image, queue, queue)
    }

    /// A declaration does not apply to other topics that the group consumes.
    pub fn on_topic(broker: &'a Broker, image: &'a MetadataImage, group: &str, topic: &str) -> Self {
        let declarations = if group == topic {
            let sources = broker.extensions::<dyn PolicySource>();
            sources.iter().filter_map(|source| source.declared(broker, image, group)).collect()
        } else {
            Vec::new()
        };
        Self { group: GroupSettings::of(&broker.config(), image, group), declarations }
    }

    /// False for a plain share group.
    pub fn is_queue(&self) -> bool {
        self.group.kind != QueueKind::Plain || !self.declarations.is_empty()
    }

    /// The declaration that has created the queue's topic.
    pub fn creator(&self) -> Option<&Declared> {
        self.declarations.iter().find(|declared| !declared.is_adopted)
    }

    pub fn kind(&self) -> Kind {
        match (self.creator(), self.group.kind) {
            (Some(creator), _) => Kind::Declared(creator.protocol),
            (None, QueueKind::Jobs) => Kind::Jobs,
            (None, QueueKind::Named) => Kind::Named,
            (None, QueueKind::Plain) => {
                self.declarations.first().map_or(Kind::Share, |first| Kind::Declared(first.protocol))
            }
        }
    }

    pub fn is_declared_by(&self, protocol: Protocol) -> bool {
        self.declarations.iter().any(|declared| declared.protocol == protocol)
    }

    pub fn settings(&self) -> impl Iterator<Item = &'static TopicSetting> + use<> {
        GROUP_SETTINGS.iter().chain(if self.is_declared_by(Protocol::Amqp) { AMQP_SETTINGS } else { &[] })
    }

    /// The declared value and its protocol, even if it is overridden.
    pub fn declared(&self, name: &str) -> Option<(&str, Protocol)> {
        let mut latest_first = self.declarations.iter().rev();
        latest_first.find_map(|declared| Some((find(&declared.values, name)?, declared.protocol)))
    }

    /// The values that the layers have for a setting, in the order of their precedence.
    fn layers(&self, name: &str) -> impl Iterator<Item = (&str, Origin)> {
        let own = self.group.own_text(name).map(|value| (value, Origin::Queue));
        let declared = self.declared(name).map(|(value, protocol)| (value, Origin::Declaration(protocol)));
        let chosen = match (own, declared) {
            (Some((own_value, _)), Some((declared_value, _)))
                if self.overrides(name, own_value, declared_value) =>
            {
                [own, declared]
            }
            _ => [declared, own],
        };

        let protocol_default = once_with(move || self.protocol_default(name)).flatten();
        let broker_default = once_with(move || self.group.default_text(name));
        let defaults = protocol_default.chain(broker_default).map(|value| (value, Origin::Default));
        chosen.into_iter().flatten().chain(defaults)
    }

    /// Whether the group's own value of a setting comes before the declared one.
    fn overrides(&self, name: &str, own: &str, declared: &str) -> bool {
        if self.group.is_set(OVERRIDES_DECLARATION) {
            return true;
        }

        // Older versions applied both locks and both delays, each to some clients. The longer one is safe for all.
        match (name, own.trim().parse::<i64>(), declared.parse::<i64>()) {
            (LOCK | DELAY, Ok(own_ms), Ok(declared_ms)) => own_ms > declared_ms,
            _ => false,
        }
    }

    fn protocol_default(&self, name: &str) -> Option<&str> {
        if self.declarations.is_empty() {
            return None;
        }
        if let Some(value) = self.creator().and_then(|creator| find(&creator.defaults, name)) {
            return Some(value);
        }

        // A queue with a dead-letter topic keeps its limit when a protocol declares it.
        if name == DELIVERY_LIMIT && !self.group.text(DEAD_LETTERS).is_empty() {
            return None;
        }

        let common =
            || DECLARED_DEFAULTS.iter().find(|(setting, _)| *setting == name).map(|(_, value)| *value);
        self.declarations.iter().find_map(|declared| find(&declared.defaults, name)).or_else(common)
    }

    /// The value of the first layer that has one, as operators see it. It may be unparsable.
    pub fn get(&self, name: &str) -> (&str, Origin) {
        self.layers(name).next().unwrap_or(("", Origin::Default))
    }

    pub fn text(&self, name: &str) -> &str {
        self.get(name).0
    }

    pub fn origin(&self, name: &str) -> Origin {
        self.get(name).1
    }

    /// Fails if a further declaration would void a value that is in effect.
    pub fn check_declaration(&self, values: &Values) -> Result<(), ServiceError> {
        if !self.is_queue() {
            return Ok(());
        }

        for (name, value) in values {
            let (current, origin) = self.get(name);
            let by = if let Origin::Declaration(protocol) = origin {
                format!(" by its {} declaration", protocol.name().to_uppercase())
            } else {
                String::new()
            };
            if origin != Origin::Default && current != value {
                return Err(invalid(format!(
                    "the queue has {name}='{current}'{by}, which the declaration contradicts: change that with 'alluvium queue config'"
                )));
            }
        }
        Ok(())
    }

    /// The group's own settings that are in effect.
    pub fn own(&self) -> Configs {
        let mut own = self.group.own.cloned().unwrap_or_default();
        own.retain(|name, _| {
            self.settings().any(|setting| setting.name == name) && self.origin(name) == Origin::Queue
        });
        own
    }

    /// Validates a change of `own`, and returns what to store.
    pub fn checked(
        self,
        broker: &Broker,
        image: &MetadataImage,
        next: Configs,
    ) -> Result<Configs, ServiceError> {
        let is_amqp = |name: &&String| name.starts_with("amqp.");
        if let Some(name) = next.keys().find(is_amqp)
            && !self.is_declared_by(Protocol::Amqp)
        {
            return Err(invalid(format!(
                "'{name:.100}' is a setting of AMQP queues, and this group is none"
            )));
        }

        let kind = if self.is_queue() { QueueKind::Named } else { QueueKind::Plain };
        let before = self.own();
        let mut next = group_settings::checked(&broker.config(), image, kind, &before, next)?;
        group_settings::tidy_pauses(&mut next, broker.clock.now_ms())?;
        if self.declared(ORDER).zip(next.get(ORDER)).is_some_and(|((declared, _), next)| declared != next) {
            return Err(invalid(format!("'{ORDER}' cannot be changed: a FIFO queue orders by key")));
        }
        let max_records = next
            .get("share.max.records")
            .filter(|limit| *limit != "-1" && before.get("share.max.records") != Some(limit));
        if max_records.is_some() && self.group.kind == QueueKind::Plain {
            return Err(invalid("'share.max.records' needs a topic that keeps the queue's records: run 'alluvium queue create'".to_owned()));
        }

        let overrides = next.keys().any(|name| is_amqp(&name) || self.declared(name).is_some());
        // Keep the marks, which `next` lacks because clients do not see them.
        let marks = self.group.own.into_iter().flatten().filter(|(name, _)| {
            let is_of_queue = name.starts_with(INTERNAL) && *name != OVERRIDES_DECLARATION;
            self.is_queue() && is_of_queue || *name == group_settings::WORKED_TOPICS
        });
        next.extend(marks.map(|(name, value)| (name.clone(), value.clone())));
        if overrides {
            next.insert(OVERRIDES_DECLARATION.to_owned(), true.to_string());
        }

        let after = QueuePolicy { group: self.group.with_own(Some(&next)), declarations: self.declarations };
        let targets = [DEAD_LETTERS, DEAD_LETTER_EXCHANGE];
        let [topic, exchange] = targets.map(|name| after.text(name));
        if !topic.is_empty() && !exchange.is_empty() && targets.iter().any(|name| next.contains_key(*name)) {
            return Err(invalid(format!(
                "dead letters cannot go to both the topic '{topic}' and the exchange '{exchange}': set '{DEAD_LETTERS}' or '{DEAD_LETTER_EXCHANGE}' to an empty value"
            )));
        }
        Ok(next)
    }
}

/// Changing a queue's policy requires ALTER_CONFIGS on its topic or on its group, by every protocol. A deny ACL on either wins.
/// `reported` is the resource type that a denial names if neither is allowed.
pub fn authorize(access: &AccessCheck<'_>, queue: &str, reported: ResourceType) -> Result<(), ErrorCode> {
    let both = [ResourceType::Group, ResourceType::Topic];
    for kind in both {
        access.require_not_denied(Operation::AlterConfigs, (kind, queue))?;
    }

    let allowed = both.into_iter().find(|kind| access.is_allowed(Operation::AlterConfigs, (*kind, queue)));
    access.require(Operation::AlterConfigs, (allowed.unwrap_or(reported), queue))
}

/// Whether ALTER_CONFIGS is allowed under the name that a protocol has for the queue, and denied under neither name. That
/// suffices to pause and resume it.
pub(crate) fn may_pause_by_other_name(access: &AccessCheck<'_>, queue: &str) -> bool {
    let sources = access.broker.extensions::<dyn PolicySource>();
    let Some(name) = sources.iter().find_map(|source| source.acl_name(access.broker, queue)) else {
        return false;
    };

    let mut is_allowed = false;
    for kind in [ResourceType::Group, ResourceType::Topic] {
        for either in [name.as_str(), queue] {
            if access.require_not_denied(Operation::AlterConfigs, (kind, either)).is_err() {
                return false;
            }
        }
        is_allowed |= access.is_allowed(Operation::AlterConfigs, (kind, name.as_str()));
    }
    is_allowed
}

/// A queue is a topic and a group. An operation that needs a permission on only one of them calls this for the other.
/// It allows everything on a name that is not a queue's.
pub fn require_not_denied(
    access: &AccessCheck<'_>,
    operation: Operation,
    resource: Resource<'_>,
) -> Result<(), ErrorCode> {
    let broker = access.broker;
    let (_, name) = resource;
    if access.is_checked() && QueuePolicy::of(broker, &broker.node.metadata(), name).is_queue() {
        access.require_not_denied(operation, resource)?;
    }
    Ok(())
}
