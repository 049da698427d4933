//! Chooses one value where nodes disagree, at a cluster's first start or at its upgrade from 0.3.0. The choice keeps every
//! record and every protection that one of them had.

use metadata::Configs;

use super::{Setting, bucket, cluster::lists_listener, find, security::parse_listener_override};

/// Which of several values of a setting is chosen.
enum Choice {
    /// The largest number, or else this value, which stands for no limit.
    Largest {
        unlimited: &'static str,
    },
    /// The first of these that a node has.
    First(&'static [&'static str]),
    /// The entries of a list that all nodes have.
    Common {
        separator: char,
        may_be_empty: bool,
    },
    /// Any value is better than none.
    Set,
    MostFrequent,
}

fn choice(name: &str) -> Choice {
    match name {
        "log.retention.ms"
        | "log.retention.bytes"
        | "log.cleaner.delete.retention.ms"
        | "log.cleaner.min.compaction.lag.ms"
        | "log.disk.target.min.age.ms"
        | "remote.log.delete.delay.ms"
        | "min.insync.replicas"
        | "message.max.bytes"
        | "producer.id.expiration.ms"
        | "transactional.id.expiration.ms"
        | "mqtt.max.session.expiry.seconds"
        | "group.share.delivery.count.limit" => Choice::Largest { unlimited: "-1" },
        "offsets.retention.minutes" | "default.replication.factor" => Choice::Largest { unlimited: "" },
        "log.disk.target.percent" => Choice::Largest { unlimited: "0" },
        "allow.everyone.if.no.acl.found"
        | "unclean.leader.election.enable"
        | "auto.create.topics.enable"
        | "delete.topic.enable" => Choice::First(&["false"]),
        "feature.levels.hold" | "group.offsets.new.partitions.from.start" => Choice::First(&["true"]),
        "ssl.client.auth" => Choice::First(&["required", "requested"]),
        "super.users" => Choice::Common { separator: ';', may_be_empty: true },
        "log.cleanup.policy" => Choice::Common { separator: ',', may_be_empty: true },
        "sasl.enabled.mechanisms" | "ssl.enabled.protocols" => {
            Choice::Common { separator: ',', may_be_empty: false }
        }
        "authorizer.class.name"
        | "sasl.oauthbearer.expected.issuer"
        | "sasl.oauthbearer.groups.claim.name"
        | "connections.max.reauth.ms"
        | bucket::URL
        | bucket::ENCRYPTION
        | bucket::KMS_KEY_ID => Choice::Set,
        _ => Choice::MostFrequent,
    }
}

/// The cluster's first values.
pub fn safest_values(statements: &[&Configs]) -> Configs {
    let mut values = Configs::new();
    for name in statements.iter().flat_map(|statement| statement.keys()) {
        if let Some((listener, setting)) = parse_listener_override(name) {
            values.insert(name.clone(), safest_override(statements, name, &listener, setting));
            continue;
        }

        // Super users mean nothing on a node without ACLs.
        let counts = |statement: &&&Configs| {
            name != "super.users"
                || statement.contains_key(name)
                || statement.contains_key("authorizer.class.name")
        };
        let stated: Vec<_> = statements
            .iter()
            .filter(counts)
            .map(|statement| statement.get(name).map(String::as_str))
            .collect();
        if let Some(value) = safest_value(name, &stated) {
            values.insert(name.clone(), value);
        }
    }
    values
}

/// A node that has the listener, but not the line `name`, applies its own value of `setting` there.
fn safest_override(statements: &[&Configs], name: &str, listener: &str, setting: &str) -> String {
    let mut stated = Vec::new();
    for statement in statements {
        if statement.contains_key(name) || lists_listener(statement, listener) {
            stated.push(statement.get(name).or(statement.get(setting)).map(String::as_str));
        }
    }
    safest_value(setting, &stated)
        .unwrap_or_else(|| find(setting).map_or("", Setting::effective_default).to_owned())
}

/// `None` stands for the default, in `stated` and in the result.
pub fn safest_value(name: &str, stated: &[Option<&str>]) -> Option<String> {
    let default = match name {
        // Offsets do not expire unless it is set.
        "offsets.retention.minutes" => "",
        _ => find(name).map_or("", Setting::effective_default),
    };
    let all: Vec<&str> = stated.iter().map(|value| value.unwrap_or(default)).collect();
    let most_frequent = |among: &[&str]| {
        let count = |value: &&&str| among.iter().filter(|other| other == value).count();
        among.iter().rev().max_by_key(count).map(|value| (*value).to_owned())
    };

    let chosen = match choice(name) {
        Choice::Largest { unlimited } if all.contains(&unlimited) => Some(unlimited.to_owned()),
        Choice::Largest { .. } => {
            all.iter().filter_map(|value| value.parse::<i64>().ok()).max().map(|number| number.to_string())
        }
        Choice::First(order) => {
            order.iter().find(|value| all.contains(value)).map(|value| (*value).to_owned())
        }
        Choice::Common { separator, may_be_empty } => {
            let is_common =
                |entry: &&str| all.iter().all(|list| list.split(separator).any(|other| other == *entry));
            let common: Vec<&str> = all.first()?.split(separator).filter(is_common).collect();
            (may_be_empty || !common.is_empty()).then(|| common.join(&separator.to_string()))
        }
        Choice::Set => most_frequent(&stated.iter().flatten().copied().collect::<Vec<_>>()),
        Choice::MostFrequent => None,
    };

    let chosen = chosen.or_else(|| most_frequent(&all))?;
    (chosen != default || stated.contains(&Some(default))).then_some(chosen)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_record_and_no_protection_is_lost() {
        for (name, stated, expected) in [
            ("log.retention.ms", [Some("5"), Some("-1"), Some("5")], Some("-1")),
            ("log.retention.ms", [Some("5"), None, Some("5")], None),
            ("log.retention.ms", [None, None, Some("999999999999")], Some("999999999999")),
            ("offsets.retention.minutes", [Some("99999"), None, Some("5")], None),
            ("log.disk.target.percent", [Some("80"), Some("90"), Some("80")], Some("90")),
            (
                "log.cleanup.policy",
                [Some("compact"), Some("compact,delete"), Some("compact")],
                Some("compact"),
            ),
            ("log.cleanup.policy", [Some("compact"), None, None], Some("")),
            ("allow.everyone.if.no.acl.found", [Some("true"), Some("true"), None], None),
            ("authorizer.class.name", [None, None, Some("StandardAuthorizer")], Some("StandardAuthorizer")),
            ("super.users", [Some("User:a;User:b"), Some("User:b"), Some("User:b;User:c")], Some("User:b")),
            ("ssl.client.auth", [None, Some("required"), Some("requested")], Some("required")),
            ("num.partitions", [Some("3"), Some("6"), Some("6")], Some("6")),
            ("num.partitions", [Some("3"), None, None], None),
        ] {
            assert_eq!(safest_value(name, &stated).as_deref(), expected, "{name}: {stated:?}");
        }
    }
}
