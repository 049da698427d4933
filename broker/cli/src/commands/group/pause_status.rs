//! Shows a group's pauses in `group list`, `group describe` and `group lag`.
//!
//! A pause takes partitions away from the members. It is *released* once they have given those partitions up.

use alluvium_api::pauses::{PauseEntry, PauseState};
use alluvium_cli_terminal::output::{Column, Terminal};
use alluvium_client::TopicPartition;
use alluvium_formats::time::Rfc3339;
use serde::Deserialize;
use serde_json::{Value, json};

pub(super) const PAUSED: Column = Column::left("PAUSED", "pause").optional();
/// A cell or a note names this many pauses or members, and counts the others.
const MAX_LISTED: usize = 3;

pub(super) struct PauseStatus {
    /// Not empty.
    pauses: Vec<PauseEntry>,
    is_released: bool,
    /// The members that have not yet given up their paused partitions.
    waiting_for: Vec<String>,
    /// Why the group's members cannot be paused, if so.
    without_effect: Option<String>,
}

impl PauseStatus {
    /// `None` if the group is not paused.
    pub(super) fn parse(status: &Value) -> Option<Self> {
        let state = PauseState::deserialize(status).ok()?;
        if state.pauses.is_empty() {
            return None;
        }

        let members = state.waiting_for.iter().map(|member| format!("{} on {}", member.client, member.host));
        Some(Self {
            pauses: state.pauses,
            is_released: state.released,
            waiting_for: members.collect(),
            without_effect: state.without_effect,
        })
    }

    /// Whether a pause keeps the members from reading this partition.
    pub(super) fn stops(&self, partition: &TopicPartition) -> bool {
        self.without_effect.is_none() && self.pauses.iter().any(|pause| covers(pause, partition))
    }

    /// The field `pause` of a row about the whole group.
    pub(super) fn of_group(&self, terminal: &Terminal) -> Value {
        if !terminal.is_table() {
            return self.to_json(&self.pauses);
        }
        format!("{} ({})", self.summary(), self.state()).into()
    }

    /// The field `pause` of a row about one partition, with the pause that lasts longest. Null if there is none.
    pub(super) fn of_partition(&self, partition: &TopicPartition, terminal: &Terminal) -> Value {
        let covering = self.pauses.iter().filter(|pause| covers(pause, partition));
        let Some(longest) = covering.max_by_key(|pause| pause.until_ms.unwrap_or(i64::MAX)) else {
            return Value::Null;
        };

        if !terminal.is_table() {
            return self.to_json(std::slice::from_ref(longest));
        }
        format!("{} ({})", expiry(longest), self.state()).into()
    }

    /// The note below the table: what is paused, and why that has no effect or which members hold it up.
    pub(super) fn explain(&self, group: &str) -> String {
        let paused = format!("group '{group}' is paused: {}", self.summary());
        if let Some(reason) = &self.without_effect {
            return format!("{paused}. The pause has no effect: {reason}");
        }
        if self.is_released || self.waiting_for.is_empty() {
            return paused;
        }
        format!("{paused}. Not yet released by {}", abridged(&self.waiting_for))
    }

    fn summary(&self) -> String {
        let pauses = self.pauses.iter().map(|pause| format!("{} {}", scope(pause), expiry(pause)));
        abridged(&pauses.collect::<Vec<_>>())
    }

    fn state(&self) -> &'static str {
        if self.without_effect.is_some() {
            "no effect"
        } else if self.is_released {
            "released"
        } else {
            "releasing"
        }
    }

    fn to_json(&self, pauses: &[PauseEntry]) -> Value {
        json!({"pauses": pauses, "released": self.is_released, "without_effect": self.without_effect})
    }
}

fn covers(pause: &PauseEntry, partition: &TopicPartition) -> bool {
    pause.topic.as_deref().is_none_or(|topic| *topic == *partition.topic)
        && pause.partition.is_none_or(|index| index == partition.partition)
}

fn scope(pause: &PauseEntry) -> String {
    match (&pause.topic, pause.partition) {
        (None, _) => "all".to_owned(),
        (Some(topic), None) => topic.clone(),
        (Some(topic), Some(partition)) => format!("{topic}:{partition}"),
    }
}

fn expiry(pause: &PauseEntry) -> String {
    match pause.until_ms {
        Some(until_ms) => format!("until {}", Rfc3339(until_ms)),
        None => "until resumed".to_owned(),
    }
}

fn abridged(all: &[String]) -> String {
    if all.len() <= MAX_LISTED {
        return all.join(", ");
    }
    format!("{} and {} more", all[..MAX_LISTED].join(", "), all.len() - MAX_LISTED)
}
