//! How close each broker is to its limits, now and after a loss.
//!
//! The brokers that remain are assumed to share the load of the lost ones evenly.

use std::collections::BTreeMap;

use alluvium_service_core::{
    access::{AccessCheck, CLUSTER},
    broker::BrokerInternals,
    caller::Caller,
    error::ServiceError,
    health::survival::racks,
};
use replication::{NodeId, metadata::access::acl::Operation::Describe};

use crate::monitoring::{
    calls::ask_all,
    load::{Gauge, Load, MeasureLoad, Resource},
};

pub struct Capacity {
    pub rows: Vec<Usage>,
    /// Sentences: the limit that growth meets first, and when a disk is full.
    pub outlook: Vec<String>,
    /// The brokers whose load is unknown. The figures after a loss are then unknown too.
    pub silent_nodes: Vec<NodeId>,
}

/// One resource of one broker. Shares go from 0 to 1, and beyond for an overload.
pub struct Usage {
    pub node: NodeId,
    /// `cpu`, `memory`, `disk` or `replicas`.
    pub resource: &'static str,
    /// Which part of the resource is the fullest, if it has several.
    pub part: String,
    pub used: f64,
    pub limit: f64,
    pub share: f64,
    /// The share after the worst loss of one other broker. `None` if that is unknown, or there is no other.
    pub share_without_node: Option<f64>,
    pub share_without_rack: Option<f64>,
    /// For a disk. `None` if it is not known yet.
    pub growth_per_day: Option<f64>,
    /// For a disk that grows.
    pub days_left: Option<f64>,
}

impl Usage {
    /// The highest share, and in which case.
    fn worst(&self) -> (f64, &'static str) {
        let losses =
            [(self.share_without_node, "with a broker lost"), (self.share_without_rack, "with a rack lost")];
        let known = losses.into_iter().filter_map(|(share, case)| Some((share?, case)));
        known.fold((self.share, "now"), |worst, next| if next.0 > worst.0 { next } else { worst })
    }
}

/// Requires DESCRIBE on the cluster.
pub async fn capacity(caller: &Caller) -> Result<Capacity, ServiceError> {
    let Caller { broker, context } = caller;
    AccessCheck::new(broker, context).require(Describe, CLUSTER)?;
    let responses = ask_all(broker, MeasureLoad).await;

    let mut cluster = Cluster { loads: responses.by_node, nodes: Vec::new(), racks: Vec::new() };
    if responses.silent_nodes.is_empty() {
        cluster.nodes = cluster.loads.keys().map(|node| vec![*node]).collect();
        cluster.racks = racks(&broker.node().metadata()).into_values().collect();
    }
    let rows = cluster.rows();
    Ok(Capacity { outlook: outlook(&rows), rows, silent_nodes: responses.silent_nodes })
}

struct Cluster {
    loads: BTreeMap<NodeId, Load>,
    /// The sets of nodes whose loss is considered.
    nodes: Vec<Vec<NodeId>>,
    racks: Vec<Vec<NodeId>>,
}

impl Cluster {
    /// For each node and resource, the part that is the fullest in the worst case.
    fn rows(&self) -> Vec<Usage> {
        let mut rows: BTreeMap<(NodeId, Resource), Usage> = BTreeMap::new();
        for (&node, load) in &self.loads {
            for gauge in load.gauges.iter().filter(|gauge| gauge.limit > 0.0) {
                let usage = self.usage(node, gauge, load);
                if rows.get(&(node, gauge.resource)).is_none_or(|other| usage.worst().0 > other.worst().0) {
                    rows.insert((node, gauge.resource), usage);
                }
            }
        }
        rows.into_values().collect()
    }

    fn usage(&self, node: NodeId, gauge: &Gauge, load: &Load) -> Usage {
        let after_worst = |losses: &[Vec<NodeId>]| {
            let of_others = losses.iter().filter(|lost| !lost.contains(&node));
            of_others.map(|lost| (gauge.used + self.taken_over(gauge, lost)) / gauge.limit).reduce(f64::max)
        };
        let growth_per_day = load.disk_bytes_per_day.filter(|_| gauge.resource == Resource::Disk);

        Usage {
            node,
            resource: match gauge.resource {
                Resource::Cpu => "cpu",
                Resource::Memory => "memory",
                Resource::Disk => "disk",
                Resource::Replicas => "replicas",
            },
            part: gauge.part.clone(),
            used: gauge.used,
            limit: gauge.limit,
            share: gauge.used / gauge.limit,
            share_without_node: after_worst(&self.nodes),
            share_without_rack: after_worst(&self.racks),
            growth_per_day,
            days_left: growth_per_day
                .filter(|growth| *growth > 0.0)
                .map(|growth| (gauge.limit - gauge.used) / growth),
        }
    }

    /// What each remaining node adds to its `gauge`.
    fn taken_over(&self, gauge: &Gauge, lost: &[NodeId]) -> f64 {
        let remaining = self.loads.len().saturating_sub(lost.len()).max(1);
        let gauges = lost.iter().filter_map(|node| self.loads.get(node)).flat_map(|load| &load.gauges);
        let alike = gauges.filter(|other| other.resource == gauge.resource && other.part == gauge.part);
        // `passed_on` is keyed by the number of remaining nodes that it takes to absorb that load.
        let passed_on: f64 =
            alike.flat_map(|other| other.passed_on.range(..=remaining)).map(|(_, amount)| amount).sum();
        passed_on / remaining as f64
    }
}

fn outlook(rows: &[Usage]) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(first) = rows.iter().max_by(|a, b| a.worst().0.total_cmp(&b.worst().0)) {
        let (share, case) = first.worst();
        let part = if first.part.is_empty() { String::new() } else { format!(" ({})", first.part) };
        let advice = if share >= 0.8 { ": add a broker" } else { "" };
        lines.push(format!(
            "the first limit is the {}{part} of broker {}, at {:.0} % {case}{advice}",
            first.resource,
            first.node,
            100.0 * share
        ));
    }

    let disks = || rows.iter().filter(|row| row.resource == "disk");
    let growing = disks().filter_map(|disk| Some((disk.days_left?, disk.node)));
    if let Some((days, node)) = growing.min_by(|a, b| a.0.total_cmp(&b.0)) {
        lines.push(format!("at its recent growth, the disk of broker {node} is full in {days:.1} days"));
    }
    if disks().any(|disk| disk.growth_per_day.is_none()) {
        lines.push("the growth of a disk is unknown until its broker has run for ten minutes".to_owned());
    } else if disks().all(|disk| disk.days_left.is_none()) {
        lines.push("no disk is growing".to_owned());
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each node uses 1 of 4 cores, and 40 of 100 bytes for partitions with three replicas. Node 1 adds 10 bytes a day.
    fn rows(racks: &[&[i32]]) -> Vec<Usage> {
        let load = |node: NodeId| {
            let disk =
                Gauge { passed_on: [(3, 40.0)].into(), ..Gauge::of_clients(Resource::Disk, "", 40.0, 100.0) };
            let gauges = vec![Gauge::of_clients(Resource::Cpu, "cores", 1.0, 4.0), disk];
            (node, Load { gauges, disk_bytes_per_day: Some(if node == NodeId(1) { 10.0 } else { 0.0 }) })
        };
        let racks: Vec<Vec<NodeId>> =
            racks.iter().map(|rack| rack.iter().copied().map(NodeId).collect()).collect();
        let nodes = racks.concat();
        let cluster = Cluster {
            loads: nodes.iter().copied().map(load).collect(),
            nodes: nodes.iter().map(|node| vec![*node]).collect(),
            racks,
        };
        cluster.rows()
    }

    fn percents(row: &Usage) -> [Option<f64>; 3] {
        [Some(row.share), row.share_without_node, row.share_without_rack]
            .map(|share| Some((100.0 * share?).round()))
    }

    #[test]
    fn three_nodes_take_over_the_clients_but_have_nowhere_to_rebuild() {
        let rows = rows(&[&[1], &[2], &[3]]);
        assert_eq!(percents(&rows[0]), [25.0, 38.0, 38.0].map(Some));
        assert_eq!(percents(&rows[1]), [40.0, 40.0, 40.0].map(Some));
    }

    #[test]
    fn six_nodes_rebuild_a_lost_rack() {
        let rows = rows(&[&[1, 2], &[3, 4], &[5, 6]]);
        assert_eq!(percents(&rows[1]), [40.0, 48.0, 60.0].map(Some));
        assert_eq!(
            outlook(&rows),
            [
                "the first limit is the disk of broker 6, at 60 % with a rack lost",
                "at its recent growth, the disk of broker 1 is full in 6.0 days"
            ]
        );
    }

    #[test]
    fn a_single_node_has_no_figure_for_a_loss() {
        assert_eq!(percents(&rows(&[&[1]])[0]), [Some(25.0), None, None]);
    }
}
