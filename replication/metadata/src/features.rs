//! Feature levels (KIP-584): behaviour that is enabled only once every node supports it.
//!
//! ```text
//!  handshake    each node reports the highest level that it supports for each feature
//!  on request   the controller raises a level if every node supports it
//!  on first use the same, unless `feature.levels.hold` is set
//!  afterwards   a version that does not support the level is rejected, and cannot read the metadata
//! ```
//! Until a level is raised, nodes can be downgraded.

use std::collections::BTreeMap;

use super::InvalidChange;

/// Levels by feature name. A missing feature has level 0 (disabled).
pub type Levels = BTreeMap<String, i16>;

/// The oldest release that can share a cluster with this version.
pub const OLDEST_PEER: &str = "0.3.0";

/// A feature that this version supports.
#[derive(Clone, Copy, Debug)]
pub struct Feature {
    pub name: &'static str,
    /// The level that [`OLDEST_PEER`] supports, and therefore every node of a cluster.
    pub baseline: i16,
    /// The highest supported level.
    pub newest: i16,
    /// Describes what each level enables.
    pub meaning: &'static str,
}

/// Enables KIP-848 consumer groups and group configs.
pub const GROUPS: &str = "group.version";
/// Enables share groups.
pub const QUEUES: &str = "share.version";

/// Enables metadata records that list only the changed partitions of a topic.
pub const ASSIGNMENTS: &str = "assignment.version";

/// Enables the key index, jobs, the catalog, and the queue settings that came with them.
pub const JOBS: &str = "jobs.version";
/// The group settings that need [`JOBS`]. An older version would ignore them.
pub const JOB_GROUP_SETTINGS: [&str; 3] = ["share.order", "share.record.ttl.ms", "share.max.records"];

/// Enables the definitions that hold AMQP's exchanges, queues, bindings and consumers.
pub const AMQP: &str = "amqp.version";

/// Enables the topic settings of the schema registry.
pub const SCHEMAS: &str = "schema.version";

/// Enables the catalog entries of SQS queues, and access keys.
pub const SQS: &str = "sqs.version";

/// Enables the topics and calls of MQTT.
pub const MQTT: &str = "mqtt.version";

/// Enables group settings that override an AMQP or SQS declaration.
pub const POLICIES: &str = "queue.policy.version";
/// A group has this setting if its settings override a declaration. An older version would apply the declaration.
pub const OVERRIDES_DECLARATION: &str = "internal.overrides.declaration";

/// Enables the authors of AMQP's and SQS's definitions, whose permissions a route needs when it forwards a message.
pub const ROUTES: &str = "route.version";

/// Enables the topic settings for deletion protection and the disk target. An older version would ignore them.
pub const RETENTION: &str = "retention.version";

/// Enables mirrors: their metadata, their topic settings, and the Raft entry that resets a partition's producers.
pub const MIRRORS: &str = "mirror.version";

/// Enables tiered storage: the archive in the metadata, and released records in Raft entries and snapshots.
pub const TIER: &str = "tier.version";

/// Enables the topic setting `write.caching`, and the WAL record that marks a replica with unsynced batches.
pub const WRITE_CACHING: &str = "write.caching.version";

/// Makes the directory groups in tokens apply. An older version would ignore a group's deny ACL.
pub const ACL_GROUPS: &str = "acl.groups.version";

/// The features whose first use raises their level even while levels are held. Without it, access would not be checked.
pub const NEVER_HELD: [&str; 2] = [ACL_GROUPS, ROUTES];

/// Enables the group setting [`PAUSED`], and the record of a group's withheld partitions.
pub const PAUSES: &str = "pause.version";
/// The group setting that lists a group's pauses. An older version would ignore it.
pub const PAUSED: &str = "paused";

/// Enables the dynamic values of the broker settings that 0.3.0 reads only at its start.
pub const CONFIG: &str = "config.version";

/// The text with which the message of `InvalidChange::FeatureUnconfirmed` ends. If the controller runs an older
/// version, other nodes can recognize that error only by this text.
pub const SILENT: &str = "which does not answer";

/// All supported features.
pub const FEATURES: &[Feature] = &[
    Feature {
        name: "alluvium.version",
        baseline: 1,
        newest: 1,
        meaning: "1: the cluster tracks feature levels and rejects versions that do not support them",
    },
    Feature {
        name: "transaction.version",
        baseline: 2,
        newest: 2,
        meaning: "2: transactions, with a new producer epoch for each; set on first use",
    },
    Feature {
        name: super::access::FEATURE,
        baseline: 1,
        newest: 1,
        meaning: "1: users, ACLs and quotas; set on first use",
    },
    Feature {
        name: GROUPS,
        baseline: 1,
        newest: 1,
        meaning: "1: groups with group.protocol=consumer, and group settings; set on first use",
    },
    Feature { name: QUEUES, baseline: 1, newest: 1, meaning: "1: share groups; set on first use" },
    Feature {
        name: ASSIGNMENTS,
        baseline: 1,
        newest: 1,
        meaning: "1: only the changed partitions of a topic are written to the metadata log; set by the first \
                  reassignment in a topic with 1,000 partitions or more",
    },
    Feature {
        name: JOBS,
        baseline: 2,
        newest: 2,
        meaning: "1: the key index, jobs, schedules, named queues and long locks; 2: more cron dialects; each set on first use",
    },
    Feature {
        name: AMQP,
        baseline: 2,
        newest: 2,
        meaning: "1: AMQP exchanges, queues and bindings; 2: the queue arguments x-max-length-bytes and \
                  x-consumer-timeout; each set on first use",
    },
    Feature {
        name: SCHEMAS,
        baseline: 1,
        newest: 1,
        meaning: "1: the schema registry and schema validation; set on first use",
    },
    Feature { name: SQS, baseline: 1, newest: 1, meaning: "1: SQS queues and access keys; set on first use" },
    Feature {
        name: MQTT,
        baseline: 2,
        newest: 2,
        meaning: "1: MQTT messages and sessions; 2: persistent sessions with more than 1,000 subscriptions; each set on first use",
    },
    Feature {
        name: POLICIES,
        baseline: 1,
        newest: 1,
        meaning: "1: queue settings that override an AMQP or SQS declaration; set on first use",
    },
    Feature {
        name: ROUTES,
        baseline: 1,
        newest: 1,
        meaning: "1: AMQP and SQS routes that remember their users; set on first use with an authorizer",
    },
    Feature {
        name: RETENTION,
        baseline: 1,
        newest: 1,
        meaning: "1: protected topics, the disk target, and freeing space within a segment; set on first use",
    },
    Feature {
        name: MIRRORS,
        baseline: 2,
        newest: 2,
        meaning: "1: mirrors of other clusters; 2: their copies of queues and ACLs, start positions, OAUTHBEARER, and the ways back; each set on first use",
    },
    Feature {
        name: TIER,
        baseline: 2,
        newest: 2,
        meaning: "1: tiered storage, set once the controller has a bucket; 2: undeleted topics, long histories and moving or removing the bucket, set on first use",
    },
    Feature {
        name: WRITE_CACHING,
        baseline: 1,
        newest: 1,
        meaning: "1: topics with write caching; set on first use",
    },
    Feature {
        name: PAUSES,
        baseline: 1,
        newest: 1,
        meaning: "1: paused groups and queues, and live seeks; set on first use",
    },
    Feature {
        name: ACL_GROUPS,
        baseline: 1,
        newest: 1,
        meaning: "1: ACLs for the groups in tokens; set once a node has the claim's name, or the setting secure",
    },
    Feature {
        name: CONFIG,
        baseline: 0,
        newest: 1,
        meaning: "1: run-time values of the broker settings that 0.3.0 reads only at its start; set on first use",
    },
];

/// A cluster's finalized feature levels.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FeatureLevels {
    /// Increases with each change.
    pub epoch: i64,
    /// The levels above 0.
    pub levels: Levels,
}

/// A requested feature level update.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FeatureChange {
    pub name: String,
    pub level: i16,
    /// Whether the request is a downgrade.
    pub lowers: bool,
}

/// Why a feature level changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// An operator's UpdateFeatures request.
    Request,
    /// A client needs the feature. A hold prevents this.
    FirstUse,
}

/// The levels that [`lower_for_process`] has set.
#[cfg(debug_assertions)]
static LOWERED: std::sync::OnceLock<Levels> = std::sync::OnceLock::new();

/// For tests: makes this process report lower levels to other nodes and to its own controller, as an older version
/// would. Only the first call has an effect.
#[cfg(debug_assertions)]
pub fn lower_for_process(levels: Levels) {
    LOWERED.get_or_init(|| levels);
}

/// The highest levels that this version supports.
pub fn known() -> Levels {
    FEATURES.iter().map(|feature| (feature.name.to_owned(), supported_level(feature))).collect()
}

/// Whether a node with these highest levels runs [`OLDEST_PEER`] or a later version.
pub fn supports_baseline(known: &Levels) -> bool {
    FEATURES.iter().all(|feature| known.get(feature.name).copied().unwrap_or(0) >= feature.baseline)
}

fn supported_level(feature: &Feature) -> i16 {
    #[cfg(debug_assertions)]
    if let Some(lowered) = LOWERED.get().and_then(|levels| levels.get(feature.name)) {
        return feature.newest.min(*lowered);
    }
    feature.newest
}

impl FeatureLevels {
    /// A feature's finalized level.
    pub fn level(&self, name: &str) -> i16 {
        self.levels.get(name).copied().unwrap_or(0)
    }

    /// The name and finalized level of the first feature that a node cannot support. `known` holds the highest level
    /// that the node supports for each feature.
    pub fn unknown_to(&self, known: &Levels) -> Option<(&str, i16)> {
        let is_known = |name: &str, level: i16| known.get(name).is_some_and(|newest| *newest >= level);
        let mut levels = self.levels.iter().map(|(name, level)| (name.as_str(), *level));
        levels.find(|(name, level)| !is_known(name, *level))
    }

    /// Validates a feature change and returns the new feature levels. `nodes` holds the levels that each node supports.
    /// The value is `None` for a node with which there has been no handshake.
    pub fn changed(
        &self,
        change: &FeatureChange,
        nodes: &BTreeMap<i32, Option<Levels>>,
    ) -> Result<Levels, InvalidChange> {
        let Some(feature) = FEATURES.iter().find(|feature| feature.name == change.name) else {
            return Err(change.invalid("there is no such feature"));
        };
        if !(0..=feature.newest).contains(&change.level) {
            return Err(change.invalid(&format!("its levels are 0 to {}", feature.newest)));
        }

        let current = self.level(&change.name);
        if change.level < current {
            let reason =
                format!("it has level {current}, which the metadata depends on: it cannot be downgraded");
            return Err(change.invalid(&reason));
        }
        if change.level > current {
            if change.lowers {
                return Err(change.invalid(&format!("it has level {current}, which is lower")));
            }
            change.require_support(nodes)?;
        }

        let mut levels = self.levels.clone();
        if change.level > 0 {
            levels.insert(change.name.clone(), change.level);
        }
        Ok(levels)
    }
}

impl FeatureChange {
    /// Fails unless every node is known to support the new level.
    fn require_support(&self, nodes: &BTreeMap<i32, Option<Levels>>) -> Result<(), InvalidChange> {
        for (node, supported) in nodes {
            let Some(supported) = supported else {
                let reason = format!("cannot determine the levels supported by node {node}, {SILENT}");
                return Err(InvalidChange::FeatureUnconfirmed(self.error_message(&reason)));
            };

            let newest = supported.get(&self.name).copied().unwrap_or(0);
            if newest < self.level {
                return Err(
                    self.invalid(&format!("node {node} supports levels up to {newest}: upgrade it first"))
                );
            }
        }
        Ok(())
    }

    fn invalid(&self, reason: &str) -> InvalidChange {
        InvalidChange::Feature(self.error_message(reason))
    }

    fn error_message(&self, reason: &str) -> String {
        format!("feature '{}' cannot have level {}: {reason}", self.name, self.level)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn level_is_raised_only_if_all_nodes_support_it() {
        let none = FeatureLevels::default();
        let name = FEATURES[0].name;
        let change = |level, lowers| FeatureChange { name: name.to_owned(), level, lowers };
        let nodes = |other| BTreeMap::from([(1, Some(known())), (2, other)]);
        let all = nodes(Some(known()));
        let one = Levels::from([(name.to_owned(), 1)]);
        assert_eq!(none.changed(&change(1, false), &all).ok(), Some(one.clone()));
        assert_eq!(none.changed(&change(0, false), &all).ok(), Some(Levels::new()));
        for (wanted, nodes, reason) in [
            (change(2, false), &all, "levels are 0 to 1"),
            (change(-1, true), &all, "levels are 0 to 1"),
            (change(1, true), &all, "lower"),
            (FeatureChange { name: "x".to_owned(), ..change(1, false) }, &all, "no such feature"),
            (change(1, false), &nodes(Some(Levels::new())), "upgrade it first"),
            (change(1, false), &nodes(None), "does not answer"),
        ] {
            let rejected = none.changed(&wanted, nodes).unwrap_err().to_string();
            assert!(rejected.contains(reason), "{wanted:?}: {rejected}");
        }
        let raised = FeatureLevels { epoch: 5, levels: one.clone() };
        assert_eq!(
            raised.changed(&change(1, false), &nodes(None)).ok(),
            Some(one),
            "although a node is down"
        );
        assert!(
            raised.changed(&change(0, true), &all).unwrap_err().to_string().contains("cannot be downgraded")
        );
        assert_eq!(raised.unknown_to(&known()), None);
        assert_eq!(raised.unknown_to(&Levels::new()), Some((name, 1)));
        assert_eq!(none.unknown_to(&Levels::new()), None);
    }
}
