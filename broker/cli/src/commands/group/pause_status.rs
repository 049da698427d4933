//! Shows a group's pauses in `group list`, `group describe` and `group lag`.

use alluvium_client::TopicPartition;
use alluvium_formats::time::Rfc3339;
use serde_json::{Value, json};

use crate::{
    connection::http::{items, text},
    terminal::output::{Column, Terminal},
};

pub(super) const PAUSED: Column = Column::left("PAUSED", "pause").optional();
/// A cell or a note names this many pauses or members, and counts the others.
const MAX_LISTED: usize = 3;

struct Pause {
    /// `None` for all topics.
    topic: Option<String>,
    /// `None` for all partitions.
    partition: Option<i64>,
    /// `None` until the group is resumed.
    until_ms: Option<i64>,
}

impl Pause {
    fn covers(&self, partition: &TopicPartition) -> bool {
        self.topic.as_deref().is_none_or(|topic| *topic == *partition.topic)
            && self.partition.is_none_or(|index| index == i64::from(partition.partition))
    }

    fn scope(&self) -> String {
        match (&self.topic, self.partition) {
            (None, _) => "all".to_owned(),
            (Some(topic), None) => topic.clone(),
            (Some(topic), Some(partition)) => format!("{topic}:{partition}"),
        }
    }

    fn expiry(&self) -> String {
        match self.until_ms {
            Some(until_ms) => format!("until {}", Rfc3339(until_ms)),
            None => "until resumed".to_owned(),
        }
    }

    fn to_json(&self) -> Value {
        json!({"topic": self.topic, "partition": self.partition, "until_ms": self.until_ms})
    }
}

pub(super) struct PauseStatus {
    /// Not empty.
    pauses: Vec<Pause>,
    is_released: bool,
    /// The members that have not yet given up their paused partitions.
    waiting_for: Vec<String>,
    /// Why the group's members continue to read.
    without_effect: Option<String>,
}

impl PauseStatus {
    /// `None` if the group is not paused.
    pub(super) fn parse(status: &Value) -> Option<Self> {
        let pause = |pause: &Value| Pause {
            topic: pause["topic"].as_str().map(str::to_owned),
            partition: pause["partition"].as_i64(),
            until_ms: pause["until_ms"].as_i64(),
        };
        let pauses: Vec<Pause> = items(&status["pauses"]).iter().map(pause).collect();
        if pauses.is_empty() {
            return None;
        }

        let member = |member: &Value| {
            format!("{} on {}", text(&member["client"]), text(&member["host"]).trim_start_matches('/'))
        };
        Some(Self {
            pauses,
            is_released: status["released"] == true,
            waiting_for: items(&status["waiting_for"]).iter().map(member).collect(),
            without_effect: status["without_effect"].as_str().map(str::to_owned),
        })
    }

    /// Whether a pause keeps the members from reading this partition.
    pub(super) fn stops(&self, partition: &TopicPartition) -> bool {
        self.without_effect.is_none() && self.pauses.iter().any(|pause| pause.covers(partition))
    }

    /// The field `pause` of a row about the whole group.
    pub(super) fn of_group(&self, terminal: &Terminal) -> Value {
        if !terminal.is_table() {
            return self.to_json(self.pauses.iter().map(Pause::to_json).collect());
        }
        format!("{} ({})", self.summary(), self.state()).into()
    }

    /// The field `pause` of a row about one partition, with the pause that lasts longest. Null if there is none.
    pub(super) fn of_partition(&self, partition: &TopicPartition, terminal: &Terminal) -> Value {
        let covering = self.pauses.iter().filter(|pause| pause.covers(partition));
        let Some(longest) = covering.max_by_key(|pause| pause.until_ms.unwrap_or(i64::MAX)) else {
            return Value::Null;
        };

        if !terminal.is_table() {
            return self.to_json(vec![longest.to_json()]);
        }
        format!("{} ({})", longest.expiry(), self.state()).into()
    }

    /// A sentence that also has what the rows leave out.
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
        let pauses = self.pauses.iter().map(|pause| format!("{} {}", pause.scope(), pause.expiry()));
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

    fn to_json(&self, pauses: Vec<Value>) -> Value {
        json!({"pauses": pauses, "released": self.is_released, "without_effect": self.without_effect})
    }
}

fn abridged(all: &[String]) -> String {
    if all.len() <= MAX_LISTED {
        return all.join(", ");
    }
    format!("{} and {} more", all[..MAX_LISTED].join(", "), all.len() - MAX_LISTED)
}
