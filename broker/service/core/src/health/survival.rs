//! Says whether the cluster would go on taking writes without each broker, without each rack, and through a restart.

use std::collections::BTreeMap;

use replication::{Layout, NodeId, PartitionName, StopCheck, metadata::MetadataImage};

use super::list_partitions;
use crate::broker::Broker;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Trouble {
    Broker,
    Rack,
    /// Of one broker after another.
    Restart,
}

impl Trouble {
    pub fn name(self) -> &'static str {
        match self {
            Self::Broker => "broker",
            Self::Rack => "rack",
            Self::Restart => "restart",
        }
    }
}

pub struct Survival {
    pub trouble: Trouble,
    /// The broker's ID or the rack's name. Empty for a restart.
    pub name: String,
    /// What would fail. Empty if the cluster survives.
    pub risks: Vec<String>,
}

/// The nodes of each rack. Empty unless there are two racks: the loss of the only one needs no check.
pub fn racks(image: &MetadataImage) -> BTreeMap<&str, Vec<NodeId>> {
    let mut racks: BTreeMap<&str, Vec<NodeId>> = BTreeMap::new();
    for node in image.brokers.keys() {
        if let Some(rack) = image.rack(*node) {
            racks.entry(rack).or_default().push(*node);
        }
    }
    if racks.len() < 2 { BTreeMap::new() } else { racks }
}

/// Empty for a single broker. `layout` is that of `image`. Only the partitions of `visible` topics are named.
pub fn survival(
    broker: &Broker,
    image: &MetadataImage,
    layout: &Layout,
    visible: impl Fn(&str) -> bool,
) -> Vec<Survival> {
    if image.brokers.len() < 2 {
        return Vec::new();
    }

    let mut rows = Vec::new();
    let mut of_restart = Vec::new();
    for &node in image.brokers.keys() {
        let risks = consequences(&layout.without(&[node]), &visible);
        if !risks.is_empty() {
            of_restart.push(format!("the cluster needs broker {node}"));
        }
        of_restart.extend(restart_risks(broker, node));
        rows.push(Survival { trouble: Trouble::Broker, name: node.to_string(), risks });
    }

    for (rack, nodes) in racks(image) {
        let risks = consequences(&layout.without(&nodes), &visible);
        rows.push(Survival { trouble: Trouble::Rack, name: rack.to_owned(), risks });
    }
    rows.push(Survival { trouble: Trouble::Restart, name: String::new(), risks: of_restart });
    rows
}

pub fn restart_risks(broker: &Broker, node: NodeId) -> Vec<String> {
    let faults = broker.node.restart_faults(node).into_iter();
    faults.map(|fault| format!("broker {node} might not return: {fault}")).collect()
}

pub fn consequences(check: &StopCheck, visible: impl Fn(&str) -> bool) -> Vec<String> {
    let mut risks = Vec::new();
    if check.quorum.is_some() {
        risks.push("the metadata quorum would lose its majority".to_owned());
    }

    let partitions: Vec<PartitionName> = check.partitions.values().flatten().cloned().collect();
    if !partitions.is_empty() {
        risks.push(format!("writes would fail for {}", list_partitions(&partitions, visible)));
    }
    risks
}
