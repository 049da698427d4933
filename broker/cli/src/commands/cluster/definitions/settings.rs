//! Which settings the file of `cluster export` and `cluster apply` may have, their normal form, and which can delete records.

use alluvium_config::group;
use alluvium_formats::setting_units::plain_value;
use log_store::config::{SCHEMA_OWNER, TopicSetting};
use metadata::access::{Quota, Rate};

pub(super) use crate::commands::hazards::{
    AWAITED_GROUPS, DELIVERY_LIMIT, PROTECTION, REDRIVE, SQS_RETENTION, TIME_TO_LIVE,
};
use crate::commands::{acl::parse_enum_name, hazards};

/// What a table of settings belongs to, which decides the names and values that it may have.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::commands::cluster) enum Family {
    Cluster,
    Topic,
    Group,
    Quota,
    /// An SQS queue's attributes.
    Sqs,
    /// An SQS queue's tags.
    Tags,
}

/// Whether a setting is operational state, which a file must not have: it belongs to an operation in progress, or the
/// broker sets it itself.
pub(super) fn is_state(name: &str) -> bool {
    name.contains(".replication.throttled.")
        || name.starts_with("internal.")
        || ["node.state", "replica.moves.paused", "feature.levels.hold", "paused", SCHEMA_OWNER]
            .contains(&name)
}

impl Family {
    /// Kafka's config resource type: `BROKER`, `GROUP` or `TOPIC`.
    pub(super) fn resource_type(self) -> i8 {
        match self {
            Self::Cluster => 4,
            Self::Group => 32,
            _ => 2,
        }
    }

    /// Looks up a setting that a file may have.
    pub(super) fn find(self, name: &str) -> Result<&'static TopicSetting, String> {
        if is_state(name) {
            return Err(format!("'{name}' is operational state, not a definition"));
        }

        match self {
            Self::Cluster => {
                let setting = alluvium_config::find_dynamic(name);
                setting.ok_or_else(|| format!("Alluvium has no dynamic broker setting '{name}'"))
            }
            Self::Group => group::find(name).map_err(|error| error.reason),
            _ => TopicSetting::find(name).map_err(|error| error.to_string()),
        }
    }

    /// The name and the value as a broker reports them. SQS's attributes depend on each other, so they stay as given.
    pub(super) fn normalize(self, name: &str, value: &str) -> Result<(String, String), String> {
        let value = match self {
            Self::Sqs | Self::Tags => value.to_owned(),
            Self::Quota => return normalize_quota(name, value),
            _ => self.find(name)?.normalize(&plain_value(name, value)?).map_err(|error| error.to_string())?,
        };
        Ok((name.to_owned(), value))
    }

    /// Whether the setting decides which records are kept. `--delete` does not remove such a setting.
    pub(super) fn guards_records(self, name: &str) -> bool {
        self.hazard_name(name).is_some_and(hazards::guards_records)
    }

    /// Whether changing the setting to `after` can delete records. `before` is the value in effect, if that is known.
    pub(in crate::commands::cluster) fn can_delete_records(
        self,
        name: &str,
        before: Option<&str>,
        after: &str,
    ) -> bool {
        self.hazard_name(name).is_some_and(|name| hazards::can_delete_records(name, before, after))
    }

    /// The name to look up in `hazards`, the list of settings that can delete records. For a broker's default, it is that
    /// of the topic setting. A tag has none.
    fn hazard_name(self, name: &str) -> Option<&str> {
        (self != Self::Tags).then(|| self.find(name).map_or(name, |setting| setting.name))
    }
}

fn normalize_quota(name: &str, value: &str) -> Result<(String, String), String> {
    let quota = parse_enum_name(name, Quota::VALUES, Quota::name)?;
    match plain_value(quota.name(), value)?.trim().parse::<f64>() {
        Ok(rate) if Rate::new(rate).is_some() => Ok((quota.name().to_owned(), rate.to_string())),
        _ => Err(format!("'{name}' must be a number above 0")),
    }
}

#[cfg(test)]
mod tests {
    use alluvium_config::group::DEAD_LETTERS;
    use log_store::config::REMOTE_STORAGE;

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
