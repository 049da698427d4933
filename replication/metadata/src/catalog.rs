//! The catalog: small named objects that belong to a topic, such as the schedules of a job queue or the attributes of
//! an SQS queue. The broker defines their contents. They are deleted together with their topic.

use bytes::Bytes;
use imbl::OrdMap;
use uuid::Uuid;

use super::{InvalidChange, image::set_or_remove};

pub const MAX_ENTRY_BYTES: usize = 6 << 10;
const MAX_ENTRIES_PER_TOPIC: usize = 1000;
const MAX_ENTRIES: usize = 10_000;

/// The entries by topic ID and name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Catalog(OrdMap<(Uuid, String), Bytes>);

impl Catalog {
    pub fn get(&self, topic: Uuid, name: &str) -> Option<&Bytes> {
        self.0.get(&(topic, name.to_owned()))
    }

    /// All entries, ordered by topic ID and name.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (Uuid, &str, &Bytes)> {
        self.0.iter().map(|((topic, name), value)| (*topic, name.as_str(), value))
    }

    pub fn of_topic(&self, topic: Uuid) -> impl Iterator<Item = (&str, &Bytes)> {
        let entries = self.0.range((topic, String::new())..).take_while(move |((id, _), _)| *id == topic);
        entries.map(|((_, name), value)| (name.as_str(), value))
    }

    pub(super) fn apply(&mut self, topic: Uuid, name: String, value: Option<Bytes>) {
        set_or_remove(&mut self.0, (topic, name), value);
    }

    pub(super) fn remove_topic(&mut self, topic: Uuid) {
        let names: Vec<_> = self.of_topic(topic).map(|(name, _)| name.to_owned()).collect();
        for name in names {
            self.0.remove(&(topic, name));
        }
    }

    /// Checks that the catalog has room for an entry.
    pub fn check_limits(&self, topic: Uuid, name: &str, value: &Bytes) -> Result<(), InvalidChange> {
        let is_new = self.get(topic, name).is_none();
        let reason = if name.len() + value.len() > MAX_ENTRY_BYTES {
            format!("a catalog entry has at most {MAX_ENTRY_BYTES} bytes")
        } else if is_new && self.of_topic(topic).count() >= MAX_ENTRIES_PER_TOPIC {
            format!("a topic has at most {MAX_ENTRIES_PER_TOPIC} schedules")
        } else if is_new && self.0.len() >= MAX_ENTRIES {
            format!("a cluster has at most {MAX_ENTRIES} schedules and SQS queues")
        } else {
            return Ok(());
        };
        Err(InvalidChange::Limit(reason))
    }
}
