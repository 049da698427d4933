//! Feature levels: what a cluster does only once all its nodes know it (KIP-584).
//!
//! ```text
//!  a node's greeting    says up to which levels it knows features
//!  somebody asks        the metadata's leader raises a level, if every node knows it
//!  from then on         a program that does not know the level is refused, and cannot read the metadata
//! ```
//! Until a level is raised, nodes can go back to an earlier program.

use std::{collections::BTreeMap, sync::Arc};

use super::{MetadataError, MetadataImage, MetadataRecord, controller::Controller};

/// Levels by the features' names. What is missing has level 0: the cluster does not have it.
pub type Levels = BTreeMap<String, i16>;

/// A feature that this program knows.
#[derive(Clone, Copy, Debug)]
pub struct Feature {
    /// Its name.
    pub name: &'static str,
    /// The highest level that this program knows.
    pub newest: i16,
    /// What the levels bring.
    pub meaning: &'static str,
}

/// The feature of consumer groups of KIP-848, and of the settings of groups.
pub const GROUPS: &str = "group.version";
/// The feature of share groups.
pub const QUEUES: &str = "share.version";

/// Ends the one reason for a refusal that passes by itself.
pub const SILENT: &str = "which does not answer";

/// All of them.
pub const FEATURES: &[Feature] = &[
    Feature {
        name: "alluvium.version",
        newest: 1,
        meaning: "1: the cluster keeps feature levels, and takes no program that does not know them",
    },
    Feature {
        name: "transaction.version",
        newest: 2,
        meaning: "2: transactions, each under a new epoch of its producer; set when the first program asks for one",
    },
    Feature {
        name: crate::metadata::access::FEATURE,
        newest: 1,
        meaning: "1: users, ACLs and quotas; set when the first of them is stored",
    },
    Feature {
        name: GROUPS,
        newest: 1,
        meaning: "1: groups with group.protocol=consumer, and settings of groups; set at their first use",
    },
    Feature { name: QUEUES, newest: 1, meaning: "1: share groups; set at their first use" },
];

/// The levels that a cluster has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FeatureLevels {
    /// Rises with each change.
    pub epoch: i64,
    /// The levels above 0.
    pub levels: Levels,
}

/// A level that somebody asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FeatureChange {
    /// The feature's name.
    pub name: String,
    /// The wanted level.
    pub level: i16,
    /// Whether the level may be lower than now, instead of higher.
    pub lowers: bool,
}

/// What this program knows.
pub(crate) fn known() -> Levels {
    FEATURES.iter().map(|feature| (feature.name.to_owned(), feature.newest)).collect()
}

impl FeatureLevels {
    /// The first of these levels that a node does not know.
    pub(crate) fn unknown_to(&self, known: &Levels) -> Option<(&str, i16)> {
        let knows = |name: &str, level: i16| known.get(name).is_some_and(|newest| *newest >= level);
        let mut levels = self.levels.iter().map(|(name, level)| (name.as_str(), *level));
        levels.find(|(name, level)| !knows(name, *level))
    }

    /// The levels after a change. `nodes` names each node of the cluster with the levels that it knows, or nothing if it was not met.
    fn changed(
        &self,
        change: &FeatureChange,
        nodes: &BTreeMap<i32, Option<Levels>>,
    ) -> Result<Levels, String> {
        let FeatureChange { name, level, lowers } = change;
        let now = self.levels.get(name).copied().unwrap_or(0);
        let feature = FEATURES.iter().find(|feature| feature.name == name);
        let newest = feature.map(|feature| feature.newest).ok_or("there is no such feature")?;
        if !(0..=newest).contains(level) {
            return Err(format!("its levels are 0 to {newest}"));
        }
        if *level < now {
            return Err(format!(
                "it has level {now}, and the metadata is written for that: it cannot go back"
            ));
        }
        if *level > now && *lowers {
            return Err(format!("it has level {now}, which is lower"));
        }
        // a level that stays needs nobody's support
        for (node, known) in nodes.iter().filter(|_| *level > now) {
            match known.as_ref().map(|known| known.get(name).copied().unwrap_or(0)) {
                None => return Err(format!("it is not known what node {node} knows, {SILENT}")),
                Some(newest) if newest < *level => {
                    return Err(format!(
                        "the program of node {node} knows levels up to {newest}: upgrade it first"
                    ));
                }
                Some(_) => {}
            }
        }
        let mut levels = self.levels.clone();
        if *level > 0 {
            levels.insert(name.clone(), *level);
        }
        Ok(levels)
    }
}

impl Controller {
    /// Changes all of these levels, or none; with `validate_only` none.
    ///
    /// # Errors
    /// [`MetadataError::Feature`] says why not.
    pub(crate) async fn change_features(
        self: &Arc<Self>,
        changes: Vec<FeatureChange>,
        validate_only: bool,
    ) -> Result<(), MetadataError> {
        let controller = Arc::clone(self);
        self.see_through(async move {
            let turn = controller.turn().await?;
            let planned = controller.plan_features(&controller.context.metadata(), &changes)?;
            let Some(after) = planned.filter(|_| !validate_only) else { return Ok(()) };
            tracing::info!(levels = ?after.levels, "feature levels changed");
            controller.make_so(&turn, &[MetadataRecord::Features(after)]).await?;
            Ok(())
        })
        .await
    }

    /// The record that gives a feature its first level, unless it has one.
    pub(crate) fn first_use(&self, name: &str) -> Result<Option<MetadataRecord>, MetadataError> {
        let image = self.context.metadata();
        if image.features.levels.contains_key(name) {
            return Ok(None);
        }
        let raise = FeatureChange { name: name.to_owned(), level: 1, lowers: false };
        Ok(self.plan_features(&image, &[raise])?.map(MetadataRecord::Features))
    }

    /// The levels after these changes; `None` if they stay as they are.
    fn plan_features(
        &self,
        image: &MetadataImage,
        changes: &[FeatureChange],
    ) -> Result<Option<FeatureLevels>, MetadataError> {
        let nodes = self.known_levels(image);
        let mut after = (*image.features).clone();
        for change in changes {
            after.levels = after.changed(change, &nodes).map_err(|reason| {
                let FeatureChange { name, level, .. } = change;
                MetadataError::Feature(format!("feature '{name}' cannot have level {level}: {reason}"))
            })?;
        }
        // offsets of the metadata only rise
        Ok((after != *image.features).then_some(FeatureLevels { epoch: image.next_offset, ..after }))
    }

    /// The levels that each node of the cluster knew at its last greeting, even if it is down now; nothing for those that were not met.
    fn known_levels(&self, image: &MetadataImage) -> BTreeMap<i32, Option<Levels>> {
        let known_to = |node: i32| {
            if node == self.context.node_id() {
                return Some(known());
            }
            self.context.wire.as_ref()?.book.levels_of(node)
        };
        image.brokers.keys().map(|node| (*node, known_to(*node))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proves: A18, V12.
    #[test]
    fn a_level_rises_once_every_node_knows_it() {
        let none = FeatureLevels::default();
        let name = FEATURES[0].name;
        let change = |level, lowers| FeatureChange { name: name.to_owned(), level, lowers };
        let nodes = |other| BTreeMap::from([(1, Some(known())), (2, other)]);
        let all = nodes(Some(known()));
        let one = Levels::from([(name.to_owned(), 1)]);
        assert_eq!(none.changed(&change(1, false), &all), Ok(one.clone()));
        assert_eq!(none.changed(&change(0, false), &all), Ok(Levels::new()));
        for (wanted, nodes, reason) in [
            (change(2, false), &all, "levels are 0 to 1"),
            (change(-1, true), &all, "levels are 0 to 1"),
            (change(1, true), &all, "lower"),
            (FeatureChange { name: "x".to_owned(), ..change(1, false) }, &all, "no such feature"),
            (change(1, false), &nodes(Some(Levels::new())), "upgrade it first"),
            (change(1, false), &nodes(None), "does not answer"),
        ] {
            let refused = none.changed(&wanted, nodes).unwrap_err();
            assert!(refused.contains(reason), "{wanted:?}: {refused}");
        }
        let raised = FeatureLevels { epoch: 5, levels: one.clone() };
        assert_eq!(raised.changed(&change(1, false), &nodes(None)), Ok(one), "although a node is down");
        assert!(raised.changed(&change(0, true), &all).unwrap_err().contains("cannot go back"));
        assert_eq!(raised.unknown_to(&known()), None);
        assert_eq!(raised.unknown_to(&Levels::new()), Some((name, 1)));
        assert_eq!(none.unknown_to(&Levels::new()), None);
    }
}
