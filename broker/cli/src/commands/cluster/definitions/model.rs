//! The *definitions* that `cluster export` and `cluster apply` work on: topics, queues, ACLs and so on. They have one normal
//! form, whether they come from a TOML file or from a cluster, so that the two can be compared.
//!
//! Each `Kind` of definition is a section of the file, and has a fixed list of fields.

use std::collections::{BTreeMap, BTreeSet};

use metadata::Configs;
use serde_json::{Value, json};

use super::sections::{Field, Kind};

/// The definitions of a file or of a cluster.
#[derive(Default, PartialEq)]
pub(super) struct Definitions {
    pub(super) entries: BTreeMap<Key, Entry>,
    /// The sections from which no entry is missing. `apply --delete` deletes only in these.
    pub(super) complete: BTreeSet<Kind>,
}

impl Definitions {
    /// Adds an entry, and returns false if it replaces one. ACLs that differ only in their operations are merged.
    pub(super) fn add(&mut self, mut entry: Entry) -> bool {
        let key = entry.key();
        if entry.kind == Kind::Acl {
            let mut operations: BTreeSet<String> = entry.words("operations").collect();
            if let Some(earlier) = self.entries.remove(&key) {
                operations.extend(earlier.words("operations"));
            }
            entry.fields["operations"] = operations.into_iter().collect();
        }
        self.entries.insert(key, entry).is_none()
    }

    pub(super) fn of(&self, kind: Kind) -> impl Iterator<Item = &Entry> {
        self.entries.values().filter(move |entry| entry.kind == kind)
    }

    /// Removes these sections.
    pub(super) fn skip(&mut self, kinds: &[Kind]) {
        self.entries.retain(|key, _| !kinds.contains(&key.kind));
        self.complete.retain(|kind| !kinds.contains(kind));
    }
}

/// Identifies an entry, so that a file's can be matched with a cluster's.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    pub(super) kind: Kind,
    /// The values of the kind's identifying fields.
    identity: Vec<Option<String>>,
}

impl Key {
    pub(super) fn topic(name: &str) -> Self {
        Self { kind: Kind::Topic, identity: vec![Some(name.to_owned())] }
    }

    /// The key of an exchange or an AMQP queue. A null `vhost` is the default one.
    pub(super) fn amqp(kind: Kind, vhost: &Value, name: &Value) -> Self {
        Entry::new(kind, &json!({"vhost": vhost, "name": name})).key()
    }
}

/// One table of the file, such as a topic or a binding.
#[derive(PartialEq)]
pub(super) struct Entry {
    pub(super) kind: Kind,
    /// An object with exactly the fields of its kind.
    pub(super) fields: Value,
}

impl Entry {
    /// Takes the kind's fields from `given`, and the default for each that is absent or null.
    pub(super) fn new(kind: Kind, given: &Value) -> Self {
        let mut fields = json!({});
        for &Field { name, of_type } in kind.fields() {
            fields[name] = if given[name].is_null() { of_type.default() } else { given[name].clone() };
        }
        Self { kind, fields }
    }

    /// A field's text, which is empty if the entry lacks it.
    pub(super) fn text(&self, field: &str) -> &str {
        self.fields[field].as_str().unwrap_or_default()
    }

    pub(super) fn flag(&self, field: &str) -> Option<bool> {
        self.fields[field].as_bool()
    }

    pub(super) fn count(&self, field: &str) -> Option<i32> {
        self.fields[field].as_i64()?.try_into().ok()
    }

    /// The items of a field that is a list.
    pub(super) fn words(&self, field: &str) -> impl Iterator<Item = String> {
        items_of(&self.fields[field]).iter().map(text_of)
    }

    pub(super) fn configs(&self, field: &str) -> Configs {
        let settings = self.fields[field].as_object().into_iter().flatten();
        settings.map(|(name, value)| (name.clone(), text_of(value))).collect()
    }

    /// The same entry with the default in each field that does not identify it.
    pub(super) fn with_defaults(&self) -> Self {
        let identity = self.kind.identity().iter().map(|field| (field.name, self.fields[field.name].clone()));
        Self::new(self.kind, &identity.collect())
    }

    pub(super) fn key(&self) -> Key {
        let values = self.kind.identity().iter().map(|field| &self.fields[field.name]);
        let identity = values.map(|value| (!value.is_null()).then(|| text_of(value))).collect();
        Key { kind: self.kind, identity }
    }

    /// The keys of a binding's source and destination.
    pub(super) fn binding_ends(&self) -> BindingEnds {
        let vhost = &self.fields["vhost"];
        let is_to_queue = self.text("destination_type") == "queue";
        let destination_kind = if is_to_queue { Kind::AmqpQueue } else { Kind::Exchange };
        BindingEnds {
            source: Key::amqp(Kind::Exchange, vhost, &self.fields["source"]),
            destination: Key::amqp(destination_kind, vhost, &self.fields["destination"]),
        }
    }

    /// Names the entry by those of its identifying fields that differ from their defaults.
    pub(super) fn label(&self) -> String {
        let mut parts = Vec::new();
        for &Field { name, of_type } in self.kind.identity() {
            if self.fields[name] == of_type.default() {
                continue;
            }
            parts.push(match name {
                "name" | "source" => self.text(name).to_owned(),
                "destination" => format!("-> {}", self.text(name)),
                _ => format!("{name}={}", text_of(&self.fields[name])),
            });
        }
        // The cluster's own entry has no identifying field.
        if parts.is_empty() { "settings".to_owned() } else { parts.join(" ") }
    }

    /// The kind and the label, for messages.
    pub(super) fn title(&self) -> String {
        format!("{} '{}'", self.kind.name(), self.label())
    }
}

pub(super) struct BindingEnds {
    pub(super) source: Key,
    pub(super) destination: Key,
}

/// A string without quotes, or any other value as JSON.
pub(super) fn text_of(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

pub(super) fn items_of(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}
