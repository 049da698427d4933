//! The cluster's values of the settings that nodes state in their files, flags and variables.
//!
//! - A value changes when all nodes state the same new one.
//! - It returns to the default when the last node that had stated it drops the line.
//! - A node's first statement changes nothing, and neither does its removal.

use std::collections::{BTreeMap, BTreeSet};

use super::{Configs, MetadataImage, NodeId};

/// Each key of the encoded form begins with one of these.
const SETTLED: &str = "settled";
const VALUE: &str = "value";
const NODE: &str = "node";
const HOLDER: &str = "holder";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StatedSettings {
    /// `None` until all nodes have made a statement, which those of 0.3.0 do not. Until then, each uses its own values.
    pub values: Option<Configs>,
    pub by_node: BTreeMap<NodeId, Configs>,
    /// For each node, the settings whose value it has stated, and for which it has had a line ever since.
    held: BTreeMap<NodeId, BTreeSet<String>>,
}

impl StatedSettings {
    /// Gives the cluster its first values.
    pub fn settle(&mut self, values: Configs) {
        self.values = Some(values);
        self.note_holders();
    }

    /// Takes what a node has started with. `nodes` are all those of the cluster.
    pub fn state(&mut self, node: NodeId, statement: &Configs, nodes: &[NodeId]) {
        self.by_node.retain(|other, _| nodes.contains(other));
        self.held.retain(|other, _| nodes.contains(other));
        let is_known = self.by_node.insert(node, statement.clone()).is_some();

        if is_known && let Some(values) = &mut self.values {
            for (name, value) in statement {
                let agrees =
                    |other: &NodeId| self.by_node.get(other).and_then(|own| own.get(name)) == Some(value);
                if nodes.iter().all(agrees) {
                    values.insert(name.clone(), value.clone());
                }
            }

            let held = self.held.remove(&node).unwrap_or_default();
            let (kept, dropped): (BTreeSet<_>, _) =
                held.into_iter().partition(|name| statement.contains_key(name));
            for name in dropped {
                if self.held.values().all(|names| !names.contains(&name)) {
                    values.remove(&name);
                }
            }
            if !kept.is_empty() {
                self.held.insert(node, kept);
            }
        }
        self.note_holders();
    }

    /// Takes back what [`Self::state`] has done to the values. A later statement can do it again.
    pub fn keep_values_of(&mut self, earlier: &Self) {
        self.values.clone_from(&earlier.values);
        self.held.clone_from(&earlier.held);
    }

    /// The values for a cluster that is restored from the bucket, with other nodes and perhaps another bucket.
    #[must_use]
    pub fn for_backup(mut self) -> Self {
        if let Some(values) = &mut self.values {
            values.retain(|name, _| !name.starts_with("remote.log.storage."));
        }
        Self { values: self.values, ..Self::default() }
    }

    fn note_holders(&mut self) {
        let Some(values) = &self.values else { return };
        for (node, statement) in &self.by_node {
            for (name, value) in statement {
                if values.get(name) == Some(value) {
                    self.held.entry(*node).or_default().insert(name.clone());
                }
            }
        }
    }

    pub(super) fn remove_node(&mut self, node: NodeId) {
        self.by_node.remove(&node);
        self.held.remove(&node);
    }

    /// The keys are `settled`, `value/NAME`, `node/ID`, `node/ID/NAME` and `holder/ID/NAME`.
    pub(super) fn encode(&self) -> Configs {
        let mut flat = Configs::new();
        if let Some(values) = &self.values {
            flat.insert(SETTLED.to_owned(), String::new());
            flat.extend(values.iter().map(|(name, value)| (format!("{VALUE}/{name}"), value.clone())));
        }
        for (node, statement) in &self.by_node {
            flat.insert(format!("{NODE}/{node}"), String::new());
            flat.extend(
                statement.iter().map(|(name, value)| (format!("{NODE}/{node}/{name}"), value.clone())),
            );
        }
        for (node, names) in &self.held {
            flat.extend(names.iter().map(|name| (format!("{HOLDER}/{node}/{name}"), String::new())));
        }
        flat
    }

    /// `None` if a key is malformed.
    pub(super) fn decode(flat: Configs) -> Option<Self> {
        let mut stated = Self::default();
        for (key, value) in flat {
            match key.splitn(3, '/').collect::<Vec<_>>()[..] {
                [SETTLED] => _ = stated.values.get_or_insert_default(),
                [VALUE, name] => _ = stated.values.get_or_insert_default().insert(name.to_owned(), value),
                [NODE, node] => _ = stated.by_node.entry(node.parse().ok()?).or_default(),
                [NODE, node, name] => {
                    stated.by_node.entry(node.parse().ok()?).or_default().insert(name.to_owned(), value);
                }
                [HOLDER, node, name] => {
                    stated.held.entry(node.parse().ok()?).or_default().insert(name.to_owned());
                }
                _ => return None,
            }
        }
        Some(stated)
    }
}

impl MetadataImage {
    /// The stated settings after a start of `node`.
    pub fn stated_after(&self, node: NodeId, statement: &Configs) -> StatedSettings {
        let nodes: Vec<NodeId> = self.brokers.keys().copied().collect();
        let mut stated = (*self.stated).clone();
        stated.state(node, statement, &nodes);
        stated
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::node_ids;

    /// Nodes 1 to 3 state `old`. Each step is `NODE=VALUE`, with an empty value for no line, or `-NODE` for a removal.
    fn value_after(steps: &str) -> Option<String> {
        let statement = |value: &str| -> Configs {
            (!value.is_empty()).then(|| ("name".to_owned(), value.to_owned())).into_iter().collect()
        };
        let mut nodes = node_ids(1..=3);
        let mut stated = StatedSettings::default();
        for node in 1..=3 {
            stated.state(NodeId(node), &statement("old"), &nodes);
        }
        stated.settle(statement("old"));

        for step in steps.split(' ') {
            if let Some((node, value)) = step.split_once('=') {
                let node = node.parse().unwrap();
                if !nodes.contains(&node) {
                    nodes.push(node);
                }
                stated.state(node, &statement(value), &nodes);
            } else {
                let node = NodeId(-step.parse::<i32>().unwrap());
                nodes.retain(|other| *other != node);
                stated.remove_node(node);
            }
            assert_eq!(StatedSettings::decode(stated.encode()).as_ref(), Some(&stated));
        }
        stated.values.unwrap().remove("name")
    }

    #[test]
    fn a_value_changes_only_by_agreement() {
        for (steps, expected) in [
            ("1=new 2=new", Some("old")),
            ("1=new 2=new 3=new", Some("new")),
            ("1= 2=", Some("old")),
            ("1= 2= 3=", None),
            ("1=new 2=new 3=", Some("old")),
            ("1=new 2= 3= 1=", None),
            ("4=new 4=new", Some("old")),
            ("4= 1=new 2=new 3=new", Some("old")),
            ("4= 1= 2= 3=", None),
            ("1=new 2=new -3", Some("old")),
            ("1=new 2=new -3 1=new", Some("new")),
            ("1= 2= -3 1=", Some("old")),
            ("4= -1 -2 -3 5=new 5=", Some("old")),
        ] {
            assert_eq!(value_after(steps).as_deref(), expected, "{steps}");
        }
    }
}
