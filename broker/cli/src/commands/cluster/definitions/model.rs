//! Definitions in one normal form, whether they come from a file or from a cluster.

use std::collections::{BTreeMap, BTreeSet};

use replication::metadata::Configs;
use serde_json::{Value, json};

use super::settings::Family;
use crate::commands::acl::parse_enum_name;

/// A section of the file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Cluster,
    Topic,
    Group,
    Queue,
    AmqpQueue,
    SqsQueue,
    Exchange,
    Binding,
    User,
    Quota,
    Acl,
}

/// The type of a field, with its default.
#[derive(Clone, Copy)]
pub(super) enum Type {
    Required,
    Optional,
    Text(&'static str),
    Flag(bool),
    /// From 1 to this number, or absent.
    Count(i32),
    Words,
    Settings(Family),
    /// AMQP's, which keep their types.
    Arguments,
}

impl Type {
    pub(super) fn default(self) -> Value {
        match self {
            Self::Text(text) => text.into(),
            Self::Flag(flag) => flag.into(),
            Self::Settings(_) | Self::Arguments => json!({}),
            Self::Required | Self::Optional | Self::Count(_) | Self::Words => Value::Null,
        }
    }
}

type Field = (&'static str, Type);

const NAME: Field = ("name", Type::Required);
const VHOST: Field = ("vhost", Type::Text("/"));
const DURABLE: Field = ("durable", Type::Flag(true));
const AUTO_DELETE: Field = ("auto_delete", Type::Flag(false));
const ARGUMENTS: Field = ("arguments", Type::Arguments);
const PARTITIONS: Field = ("partitions", Type::Count(i32::MAX));
const POLICY: Field = ("settings", Type::Settings(Family::Group));
const STORAGE: Field = ("topic_settings", Type::Settings(Family::Topic));

impl Kind {
    pub(super) const ALL: [Self; 11] = {
        use Kind::*;
        [Cluster, Topic, Group, Queue, AmqpQueue, SqsQueue, Exchange, Binding, User, Quota, Acl]
    };

    /// The section's name, how many of its first fields identify an entry, and its fields.
    fn schema(self) -> (&'static str, usize, &'static [Field]) {
        use Type::*;
        match self {
            Self::Cluster => ("cluster", 0, &[("settings", Settings(Family::Cluster))]),
            Self::Topic => (
                "topic",
                1,
                &[
                    NAME,
                    PARTITIONS,
                    ("replication_factor", Count(i16::MAX as i32)),
                    ("settings", Settings(Family::Topic)),
                ],
            ),
            Self::Group => ("group", 1, &[NAME, POLICY]),
            Self::Queue => (
                "queue",
                1,
                &[NAME, ("jobs", Flag(false)), ("dead_letters", Flag(true)), PARTITIONS, POLICY, STORAGE],
            ),
            Self::AmqpQueue => (
                "amqp_queue",
                2,
                &[VHOST, NAME, DURABLE, AUTO_DELETE, ARGUMENTS, PARTITIONS, POLICY, STORAGE],
            ),
            Self::SqsQueue => (
                "sqs_queue",
                1,
                &[
                    NAME,
                    PARTITIONS,
                    ("attributes", Settings(Family::Sqs)),
                    ("tags", Settings(Family::Tags)),
                    POLICY,
                    STORAGE,
                ],
            ),
            Self::Exchange => (
                "exchange",
                2,
                &[
                    VHOST,
                    NAME,
                    ("type", Required),
                    DURABLE,
                    AUTO_DELETE,
                    ("internal", Flag(false)),
                    ARGUMENTS,
                ],
            ),
            Self::Binding => (
                "binding",
                6,
                &[
                    VHOST,
                    ("source", Required),
                    ("destination", Required),
                    ("destination_type", Text("queue")),
                    ("routing_key", Text("")),
                    ARGUMENTS,
                ],
            ),
            Self::User => ("user", 1, &[NAME]),
            Self::Quota => (
                "quota",
                3,
                &[
                    ("user", Optional),
                    ("client_id", Optional),
                    ("ip", Optional),
                    ("limits", Settings(Family::Quota)),
                ],
            ),
            Self::Acl => (
                "acl",
                6,
                &[
                    ("principal", Required),
                    ("permission", Text("allow")),
                    ("resource_type", Required),
                    NAME,
                    ("pattern", Text("literal")),
                    ("host", Text("*")),
                    ("operations", Words),
                ],
            ),
        }
    }

    pub(super) fn name(self) -> &'static str {
        self.schema().0
    }

    pub(super) fn fields(self) -> &'static [Field] {
        self.schema().2
    }

    pub(super) fn parse(text: &str) -> Result<Self, String> {
        parse_enum_name(text, &Self::ALL, Self::name)
    }

    pub(super) fn is_queue(self) -> bool {
        matches!(self, Self::Queue | Self::AmqpQueue | Self::SqsQueue)
    }
}

pub(super) type Key = (Kind, Vec<Option<String>>);

#[derive(PartialEq)]
pub(super) struct Entry {
    pub(super) kind: Kind,
    /// An object with exactly the fields of its kind.
    pub(super) fields: Value,
}

pub(super) fn text_of(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

pub(super) fn configs_of(object: &Value) -> Configs {
    object.as_object().into_iter().flatten().map(|(name, value)| (name.clone(), text_of(value))).collect()
}

pub(super) fn items_of(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

impl Entry {
    pub(super) fn new(kind: Kind, given: &Value) -> Self {
        let mut fields = json!({});
        for &(name, of_type) in kind.fields() {
            fields[name] = if given[name].is_null() { of_type.default() } else { given[name].clone() };
        }
        Self { kind, fields }
    }

    pub(super) fn text(&self, field: &str) -> &str {
        self.fields[field].as_str().unwrap_or_default()
    }

    pub(super) fn count(&self, field: &str) -> Option<i32> {
        self.fields[field].as_i64()?.try_into().ok()
    }

    pub(super) fn configs(&self, field: &str) -> Configs {
        configs_of(&self.fields[field])
    }

    /// An object with only these fields.
    pub(super) fn select(&self, names: &[&str]) -> Value {
        names.iter().map(|it| (*it, self.fields[it].clone())).collect()
    }

    fn identity(&self) -> &'static [Field] {
        &self.kind.fields()[..self.kind.schema().1]
    }

    pub(super) fn key(&self) -> Key {
        let values = self.identity().iter().map(|(name, _)| &self.fields[name]);
        (self.kind, values.map(|it| (!it.is_null()).then(|| text_of(it))).collect())
    }

    pub(super) fn label(&self) -> String {
        let given = self.identity().iter().filter(|(name, of_type)| self.fields[name] != of_type.default());
        let parts: Vec<_> = given
            .map(|&(name, _)| match name {
                "name" | "source" => self.text(name).to_owned(),
                "destination" => format!("-> {}", self.text(name)),
                _ => format!("{name}={}", text_of(&self.fields[name])),
            })
            .collect();
        if parts.is_empty() { "settings".to_owned() } else { parts.join(" ") }
    }

    pub(super) fn title(&self) -> String {
        format!("{} '{}'", self.kind.name(), self.label())
    }
}

#[derive(Default, PartialEq)]
pub(super) struct Definitions {
    pub(super) entries: BTreeMap<Key, Entry>,
    /// The sections that have all that exists. Only these allow deletions.
    pub(super) complete: BTreeSet<Kind>,
}

impl Definitions {
    /// Returns false if the entry exists. ACLs that differ only in their operations are merged.
    pub(super) fn add(&mut self, mut entry: Entry) -> bool {
        let key = entry.key();
        if entry.kind == Kind::Acl {
            let earlier = self.entries.remove(&key);
            let all = earlier.iter().chain([&entry]).flat_map(|it| items_of(&it.fields["operations"]));
            let operations: BTreeSet<_> = all.map(text_of).collect();
            entry.fields["operations"] = operations.into_iter().collect();
        }
        self.entries.insert(key, entry).is_none()
    }

    pub(super) fn of(&self, kind: Kind) -> impl Iterator<Item = &Entry> {
        self.entries.values().filter(move |it| it.kind == kind)
    }

    pub(super) fn skip(&mut self, kinds: &[Kind]) {
        self.entries.retain(|(kind, _), _| !kinds.contains(kind));
        self.complete.retain(|kind| !kinds.contains(kind));
    }
}
