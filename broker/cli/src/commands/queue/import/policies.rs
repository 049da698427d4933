//! Resolves RabbitMQ's policies into the settings of one queue.
//!
//! One policy and one operator policy apply: those with the highest priority that match. Of their limits and the queue's
//! arguments, the lowest wins. For other keys the argument wins, except for a quorum queue's `overflow`.
//!
//! Source: RabbitMQ's `rabbit_policy`, `rabbit_policies`, `rabbit_amqqueue_process` and `rabbit_quorum_queue`.

use std::{cell::Cell, collections::BTreeMap};

use fancy_regex::Regex;
use serde_json::Value;

use super::export::{Entry, Fields};

pub(super) const ATTEMPTS: &str = "share.delivery.count.limit";
/// The value of `ATTEMPTS` that stands for no limit.
pub(super) const UNLIMITED_ATTEMPTS: u64 = 32_767;
/// The keys of numeric limits, with their settings. The key's queue argument has the prefix `x-`.
const LIMITS: [(&str, &str); 6] = [
    ("consumer-timeout", "amqp.consumer.timeout.ms"),
    ("delivery-limit", ATTEMPTS),
    ("expires", "amqp.expires.ms"),
    ("max-length", "amqp.max.length"),
    ("max-length-bytes", "amqp.max.length.bytes"),
    ("message-ttl", "share.record.ttl.ms"),
];
/// The same for the keys whose values are strings.
const TEXTS: [(&str, &str); 4] = [
    ("dead-letter-exchange", "amqp.dead.letter.exchange"),
    ("dead-letter-routing-key", "amqp.dead.letter.routing.key"),
    ("dead-letter-strategy", "amqp.dead.letter.strategy"),
    ("overflow", "amqp.overflow"),
];
/// The values of `apply-to` that this module knows.
const TARGETS: [&str; 6] = ["all", "exchanges", "queues", "classic_queues", "quorum_queues", "streams"];

pub(super) type Settings = BTreeMap<&'static str, String>;

pub(super) struct Policy {
    pub(super) name: String,
    pub(super) vhost: String,
    pub(super) is_operator: bool,
    pub(super) definition: Entry,
    /// Whether it applies to an imported queue.
    pub(super) is_used: Cell<bool>,
    pattern: Regex,
    apply_to: String,
    priority: i64,
}

impl Policy {
    pub(super) fn parse(name: &str, vhost: String, entry: &Entry, is_operator: bool) -> Result<Self, String> {
        let pattern = Regex::new(entry.text("pattern")?)
            .map_err(|error| entry.expected("pattern", &format!("a regular expression ({error})")))?;
        let apply_to = entry.text_or("apply-to", "all")?.to_owned();
        let priority = match entry.get("priority") {
            Value::Null => 0,
            value => value.as_i64().ok_or_else(|| entry.expected("priority", "an integer"))?,
        };
        let definition = entry.object("definition")?;
        check_definition(&definition)?;

        Ok(Self {
            name: name.to_owned(),
            vhost,
            is_operator,
            definition,
            is_used: Cell::new(false),
            pattern,
            apply_to,
            priority,
        })
    }

    /// Describes what does not carry over.
    pub(super) fn notes(&self) -> Vec<String> {
        let note = if self.is_used.get() {
            "applies to the imported queues, but not to those that are declared later".to_owned()
        } else if TARGETS.contains(&self.apply_to.as_str()) {
            "applies to no imported queue".to_owned()
        } else {
            format!("apply-to={} has no counterpart", self.apply_to)
        };

        let mut notes = vec![note];
        for (key, value) in &self.definition.fields {
            if !LIMITS.iter().chain(&TEXTS).any(|(known, _)| *known == key.as_str()) {
                notes.push(format!("the key {key} has no counterpart"));
            } else if key == "overflow" && value == "reject-publish-dlx" {
                notes
                    .push("reject-publish-dlx becomes reject-publish, which does not dead-letter".to_owned());
            }
        }
        notes
    }

    /// Whether the policy can apply to `target`, which is `exchanges`, `classic_queues` or `quorum_queues`.
    fn covers(&self, target: &str) -> bool {
        let apply_to = self.apply_to.as_str();
        if target == "exchanges" {
            return ["all", target].contains(&apply_to);
        }
        ["all", "queues", target].contains(&apply_to)
            && self.definition.fields.keys().all(|key| supports(target, key))
    }
}

fn check_definition(definition: &Entry) -> Result<(), String> {
    for (key, _) in LIMITS {
        let value = definition.get(key);
        let is_valid = value.as_i64().is_some_and(|limit| limit >= 0 || key == "delivery-limit");
        if !value.is_null() && !is_valid {
            return Err(definition.expected(key, "an integer of at least 0"));
        }
    }

    for (key, _) in TEXTS {
        definition.text_or(key, "")?;
    }
    Ok(())
}

/// Whether a type of queue supports a key. RabbitMQ ignores a whole policy if it has a key for another type.
fn supports(target: &str, key: &str) -> bool {
    match key {
        "max-age" | "stream-max-segment-size-bytes" | "initial-cluster-size" => false,
        "delivery-limit"
        | "dead-letter-strategy"
        | "max-in-memory-length"
        | "max-in-memory-bytes"
        | "target-group-size" => target == "quorum_queues",
        "max-priority"
        | "queue-mode"
        | "queue-master-locator"
        | "ha-mode"
        | "ha-params"
        | "ha-sync-mode"
        | "ha-promote-on-shutdown"
        | "ha-promote-on-failure" => target == "classic_queues",
        _ => true,
    }
}

/// The operator policy and the policy that apply to `name`, in this order. `target` is `exchanges`, `classic_queues` or
/// `quorum_queues`.
pub(super) fn select<'a>(
    policies: &'a [Policy],
    vhost: &str,
    name: &str,
    target: &str,
    notes: &mut Vec<String>,
) -> Result<Vec<&'a Policy>, String> {
    let mut matching: Vec<&Policy> = Vec::new();
    for policy in policies {
        if policy.vhost != vhost || !policy.covers(target) {
            continue;
        }

        let is_match = policy
            .pattern
            .is_match(name)
            .map_err(|error| format!("the pattern of policy '{}' fails on '{name}': {error}", policy.name))?;
        if is_match {
            matching.push(policy);
        }
    }

    let mut selected = Vec::new();
    for is_operator in [true, false] {
        let candidates = matching.iter().copied().filter(|policy| policy.is_operator == is_operator);
        let highest = candidates.clone().map(|policy| policy.priority).max();
        let mut best = candidates.filter(|policy| Some(policy.priority) == highest);

        let Some(first) = best.next() else { continue };
        if let Some(second) = best.next() {
            notes.push(format!("gets policy '{}', but '{}' has the same priority", first.name, second.name));
        }
        selected.push(first);
    }
    Ok(selected)
}

/// The settings in which the `selected` policies take precedence over a queue's arguments.
pub(super) fn settings(selected: &[&Policy], arguments: &Fields, is_quorum: bool) -> Settings {
    let mut settings = Settings::new();
    for (key, setting) in LIMITS {
        // A negative limit means no limit. As an unsigned number, it is above all others.
        let limits = selected.iter().filter_map(|policy| policy.definition.get(key).as_i64());
        let Some(limit) = limits.map(i64::cast_unsigned).min() else { continue };

        let declared = arguments.get(&format!("x-{key}")).and_then(Value::as_i64);
        if declared.is_none_or(|declared| limit < declared.cast_unsigned()) {
            let value = match key {
                // RabbitMQ counts redeliveries, and the setting counts all deliveries.
                "delivery-limit" => limit.saturating_add(1).min(UNLIMITED_ATTEMPTS),
                // In RabbitMQ, 0 means "at once". The nearest value of the setting is 1 ms.
                "message-ttl" | "consumer-timeout" => limit.max(1),
                _ => limit,
            };
            settings.insert(setting, value.to_string());
        }
    }

    for (key, setting) in TEXTS {
        let Some(text) = selected.iter().find_map(|policy| policy.definition.get(key).as_str()) else {
            continue;
        };
        if !arguments.contains_key(&format!("x-{key}")) || (is_quorum && key == "overflow") {
            let value = match (key, text) {
                ("dead-letter-exchange", "") => "amq.default",
                ("overflow", "reject-publish-dlx") => "reject-publish",
                _ => text,
            };
            settings.insert(setting, value.to_owned());
        }
    }
    settings
}
