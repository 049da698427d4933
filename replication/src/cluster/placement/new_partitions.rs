//! Places new partitions so that each topic is spread evenly from the start, and the balancer need not move it.

use std::collections::BTreeMap;

use crate::{NodeId, metadata::MetadataError};

/// A broker that can receive new replicas.
#[derive(Clone, Debug)]
pub struct Candidate {
    pub node: NodeId,
    pub rack: Option<String>,
}

/// Interleaves brokers by rack: the first of each rack, then the second, and so on. A broker without a rack counts as
/// its own rack.
pub fn by_racks<'a>(brokers: impl Iterator<Item = &'a Candidate>) -> Vec<&'a Candidate> {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    let mut ranked = Vec::new();
    for broker in brokers {
        let mut rank = 0;
        if let Some(rack) = &broker.rack {
            let count = counts.entry(rack).or_default();
            rank = *count;
            *count += 1;
        }
        ranked.push((rank, broker));
    }

    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, broker)| broker).collect()
}

/// Assigns the partitions that bring a topic from `existing` to `total`.
///
/// Leaders go round-robin, and that of partition 0 is at index `first` of `brokers`. Followers go to the racks with the
/// fewest replicas of the partition, and there to the brokers with the fewest of the topic.
///
/// # Errors
/// [`MetadataError::ReplicationFactor`].
pub fn place_partitions(
    brokers: &[Candidate],
    first: usize,
    existing: &[Vec<NodeId>],
    total: usize,
    factor: usize,
) -> Result<Vec<Vec<NodeId>>, MetadataError> {
    if factor > brokers.len() || brokers.is_empty() {
        return Err(MetadataError::ReplicationFactor { factor, brokers: brokers.len() });
    }
    let leaders: Vec<usize> = (existing.len()..total).map(|index| (first + index) % brokers.len()).collect();

    // The topic's replicas on each broker.
    let mut held = vec![0_usize; brokers.len()];
    for node in existing.iter().flatten() {
        if let Some(at) = brokers.iter().position(|broker| broker.node == *node) {
            held[at] += 1;
        }
    }
    for leader in &leaders {
        held[*leader] += 1;
    }

    let mut placed = Vec::new();
    for leader in leaders {
        let from_leader = (leader..brokers.len()).chain(0..leader);
        let mut chosen = vec![leader];
        while chosen.len() < factor {
            let free = from_leader.clone().filter(|at| !chosen.contains(at));
            let Some(best) = free.min_by_key(|at| (rack_mates(brokers, *at, &chosen), held[*at])) else {
                break;
            };
            held[best] += 1;
            chosen.push(best);
        }

        let in_order = from_leader.filter(|at| chosen.contains(at)).map(|at| &brokers[at]);
        placed.push(by_racks(in_order).into_iter().map(|broker| broker.node).collect());
    }
    Ok(placed)
}

fn rack_mates(brokers: &[Candidate], at: usize, others: &[usize]) -> usize {
    let rack = &brokers[at].rack;
    others.iter().filter(|other| rack.is_some() && brokers[**other].rack == *rack).count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::node_ids;

    /// One broker for each character, which names its rack. A space means no rack.
    fn brokers(racks: &str) -> Vec<Candidate> {
        let mut all = Vec::new();
        for (node, rack) in (1..).map(NodeId).zip(racks.chars()) {
            all.push(Candidate { node, rack: (rack != ' ').then(|| rack.to_string()) });
        }
        by_racks(all.iter()).into_iter().cloned().collect()
    }

    #[test]
    fn leaders_go_round_robin() {
        assert_eq!(place_partitions(&brokers("  "), 0, &[], 3, 1).unwrap(), [[1], [2], [1]].map(node_ids));
        assert_eq!(
            place_partitions(&brokers("   "), 1, &[], 3, 3).unwrap(),
            [[2, 3, 1], [3, 1, 2], [1, 2, 3]].map(node_ids)
        );
        assert!(matches!(
            place_partitions(&brokers(" "), 0, &[], 1, 2),
            Err(MetadataError::ReplicationFactor { factor: 2, brokers: 1 })
        ));
    }

    #[test]
    fn replicas_are_spread_over_racks() {
        let placed = |racks| place_partitions(&brokers(racks), 0, &[], 4, 3).unwrap();
        assert_eq!(placed("aabbcc"), [[1, 4, 6], [3, 5, 2], [5, 4, 1], [2, 6, 3]].map(node_ids));
        assert_eq!(placed("aaab"), [[1, 4, 2], [4, 3, 1], [2, 4, 3], [3, 4, 1]].map(node_ids));
    }

    #[test]
    fn a_small_topic_has_at_most_one_replica_on_each_of_many_brokers() {
        let brokers = brokers(&"abc".repeat(17));
        let mut placed = place_partitions(&brokers, 7, &[], 10, 3).unwrap();
        let mut nodes = placed.concat();
        nodes.sort_unstable();
        nodes.dedup();
        assert_eq!(nodes.len(), 30, "{placed:?}");

        placed.extend(place_partitions(&brokers, 7, &placed, 34, 3).unwrap());
        let held = |node| placed.iter().filter(|nodes| nodes.contains(&NodeId(node))).count();
        assert!((1..=51).all(|node| held(node) == 2), "{placed:?}");
    }
}
