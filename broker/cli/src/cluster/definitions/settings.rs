//! Which settings are definitions, their normal form, and which of them decide how long records live.

use alluvium_service::operations::queues::{DEAD_LETTER_EXCHANGE, DEAD_LETTERS, declared};
use log_store::config::{REMOTE_STORAGE, SCHEMA_OWNER, TopicSetting};
use replication::{
    cluster::placement::NODE_SETTINGS,
    metadata::access::{Quota, Rate},
};

use crate::{acl::parse_enum_name, units::plain_value};

pub(super) const PROTECTION: &str = "deletion.protection";
pub(super) const AWAITED_GROUPS: &str = "retention.wait.for.groups";
pub(super) const DELIVERY_LIMIT: &str = "share.delivery.count.limit";
pub(super) const TIME_TO_LIVE: &str = "share.record.ttl.ms";
pub(super) const REDRIVE: &str = "RedrivePolicy";
pub(super) const SQS_RETENTION: &str = "MessageRetentionPeriod";

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Family {
    Cluster,
    Topic,
    Group,
    Quota,
    Sqs,
    Tags,
}

/// Whether a setting belongs to an operation in progress, or to the broker itself.
pub(super) fn is_state(name: &str) -> bool {
    name.contains(".replication.throttled.")
        || name.starts_with("internal.")
        || ["node.state", "replica.moves.paused", "feature.levels.hold", SCHEMA_OWNER].contains(&name)
}

/// Which change of a setting can delete records.
enum Hazard {
    /// A lower value. Values below this one mean no limit.
    Lower(i64),
    AddedItem,
    RemovedItem,
    Becomes(&'static str),
    Replaced,
    /// None by itself, but the setting is a safeguard.
    Indirect,
}

impl Family {
    /// Kafka's config resource type.
    pub(super) fn resource_type(self) -> i8 {
        match self {
            Self::Cluster => 4,
            Self::Group => 32,
            _ => 2,
        }
    }

    pub(super) fn find(self, name: &str) -> Result<&'static TopicSetting, String> {
        match self {
            _ if is_state(name) => Err(format!("'{name}' is operational state, not a definition")),
            Self::Cluster => {
                let default =
                    alluvium_config::SETTINGS.iter().find(|it| it.name == name).and_then(|it| it.topic);
                let setting = default.or_else(|| NODE_SETTINGS.iter().find(|it| it.name == name));
                setting.ok_or_else(|| format!("Alluvium has no dynamic broker setting '{name}'"))
            }
            Self::Group => declared::find_setting(name).map_err(|it| it.reason),
            _ => TopicSetting::find(name).map_err(|it| it.to_string()),
        }
    }

    /// The name and the value as a broker reports them. SQS's attributes can only be normalized together.
    pub(super) fn normalize(self, name: &str, value: &str) -> Result<(String, String), String> {
        let value = match self {
            Self::Sqs | Self::Tags => value.to_owned(),
            Self::Quota => {
                let quota = parse_enum_name(name, Quota::VALUES, Quota::name)?;
                let rate = plain_value(quota.name(), value)?.trim().parse().ok();
                let rate = rate.filter(|rate| Rate::new(*rate).is_some());
                let rate = rate.ok_or_else(|| format!("'{name}' must be a number above 0"))?;
                return Ok((quota.name().to_owned(), rate.to_string()));
            }
            _ => self.find(name)?.normalize(&plain_value(name, value)?).map_err(|it| it.to_string())?,
        };
        Ok((name.to_owned(), value))
    }

    fn hazard(self, name: &str) -> Option<Hazard> {
        Some(match self.find(name).map_or(name, |it| it.name) {
            _ if self == Self::Tags => return None,
            "retention.ms" | "retention.bytes" | "delete.retention.ms" | "min.compaction.lag.ms" => {
                Hazard::Lower(0)
            }
            "amqp.max.length" | "amqp.max.length.bytes" | "amqp.expires.ms" => Hazard::Lower(0),
            TIME_TO_LIVE | DELIVERY_LIMIT | SQS_RETENTION | "log.disk.target.percent" => Hazard::Lower(1),
            "cleanup.policy" => Hazard::AddedItem,
            AWAITED_GROUPS => Hazard::RemovedItem,
            "disk.target.enable" => Hazard::Becomes("true"),
            PROTECTION | REMOTE_STORAGE | "errors.deadletterqueue.copy.record.enable" => {
                Hazard::Becomes("false")
            }
            "amqp.overflow" => Hazard::Becomes("drop-head"),
            "amqp.dead.letter.strategy" => Hazard::Becomes("at-most-once"),
            DEAD_LETTERS => Hazard::Becomes(""),
            DEAD_LETTER_EXCHANGE | "amqp.dead.letter.routing.key" => Hazard::Replaced,
            REDRIVE
            | "errors.deadletterqueue.group.enable"
            | "jobs.enable"
            | "key.index.enable"
            | "share.auto.offset.reset" => Hazard::Indirect,
            _ => return None,
        })
    }

    /// Whether the setting changes only if the file gives it a value.
    pub(super) fn guards_records(self, name: &str) -> bool {
        self.hazard(name).is_some()
    }

    /// `before` is the value in effect, if that is known.
    pub(super) fn can_delete_records(self, name: &str, before: Option<&str>, after: &str) -> bool {
        let has_more = |one: &str, other: &str| {
            one.split(',')
                .map(str::trim)
                .any(|it| !it.is_empty() && !other.split(',').any(|known| known.trim() == it))
        };
        let limit = |text: &str, min: i64| text.parse().ok().filter(|it| *it >= min).unwrap_or(i64::MAX);
        let before = before.unwrap_or_default();
        match self.hazard(name).filter(|_| before != after) {
            Some(Hazard::Lower(min)) => limit(after, min) < limit(before, min),
            Some(Hazard::AddedItem) => has_more(after, before),
            Some(Hazard::RemovedItem) => has_more(before, after),
            Some(Hazard::Becomes(value)) => after == value,
            Some(Hazard::Replaced) => true,
            Some(Hazard::Indirect) | None => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Family::*, *};

    #[test]
    fn only_the_direction_that_deletes_records_is_flagged() {
        for (family, name, safe, risky) in [
            (Topic, "retention.ms", "-1", "0"),
            (Topic, "cleanup.policy", "compact", "compact,delete"),
            (Topic, AWAITED_GROUPS, "a, b", "b"),
            (Topic, PROTECTION, "true", "false"),
            (Topic, REMOTE_STORAGE, "true", "false"),
            (Topic, "disk.target.enable", "false", "true"),
            (Cluster, "log.retention.bytes", "100", "99"),
            (Cluster, "log.disk.target.percent", "0", "90"),
            (Group, TIME_TO_LIVE, "0", "5000"),
            (Group, DEAD_LETTERS, "dead", ""),
        ] {
            assert!(family.find(name).is_ok(), "{name}");
            assert!(family.can_delete_records(name, Some(safe), risky), "{name}");
            assert!(!family.can_delete_records(name, Some(risky), safe), "{name}");
        }
    }
}
