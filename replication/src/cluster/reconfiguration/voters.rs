//! Chooses the metadata voters: five with five or more nodes, otherwise three, spread over as many racks as possible.

use std::collections::BTreeSet;

use log_store::ReplicaId;

use super::{Members, Reconfiguration};
use crate::{NodeId, cluster::placement::NodeState, metadata::MetadataImage};

impl Reconfiguration {
    /// The nodes that would vote with this metadata, if all were up and in sync.
    pub(crate) fn planned_voters(&self, image: &MetadataImage) -> Vec<NodeId> {
        let voters = self.context.metadata.voters();
        let all: BTreeSet<u64> =
            image.brokers.keys().filter_map(|node| Some(image.peer(*node)?.replica.0)).collect();
        let members = Members {
            learners: &all - &voters,
            voters,
            is_joint: false,
            own: self.context.metadata.replica().0,
            up_to_date: all,
            offline: BTreeSet::new(),
            unfit: BTreeSet::new(),
        };

        let chosen = choose(image, &members, &BTreeSet::new()).into_iter();
        chosen.filter_map(|voter| Some(image.broker_of_metadata_replica(ReplicaId(voter))?.id)).collect()
    }
}

/// The target set of metadata voters. Nodes in `lost` are demoted if enough others are available.
pub(super) fn choose(image: &MetadataImage, members: &Members, lost: &BTreeSet<NodeId>) -> BTreeSet<u64> {
    let broker = |replica: u64| {
        image
            .brokers
            .values()
            .find(|broker| broker.peer.as_ref().is_some_and(|peer| peer.replica.0 == replica))
    };
    // An initial voter that has not registered yet is absent from the metadata image, and remains a voter.
    let stays = |replica: &u64| {
        broker(*replica).is_none_or(|broker| image.node_state(broker.id) != NodeState::Leaves)
            && image.gone.values().all(|gone| gone.replica.0 != *replica)
    };
    let ready =
        members.learners.iter().filter(|learner| members.is_ready(learner) && broker(**learner).is_some());
    let mut candidates: Vec<u64> = members.voters.iter().chain(ready).copied().filter(stays).collect();

    let is_present = |replica: &u64| broker(*replica).is_none_or(|broker| !lost.contains(&broker.id));
    if candidates.iter().copied().filter(is_present).count() >= 3 {
        candidates.retain(is_present);
    }

    // An even number of voters tolerates no more failures than the odd number below it.
    let count = match candidates.len() {
        5.. => 5,
        3.. => 3,
        _ => return members.voters.iter().copied().filter(stays).collect(),
    };

    let rack = |replica: u64| broker(replica)?.rack.as_deref();
    let mut chosen = BTreeSet::new();
    while chosen.len() < count {
        // Prefer the least used rack, then a current voter, then one that is online, then the leader.
        let drawbacks = |replica: &&u64| {
            let own_rack = rack(**replica);
            let rack_mates =
                chosen.iter().filter(|voter| own_rack.is_some() && rack(**voter) == own_rack).count();
            let is_new = !members.voters.contains(replica);
            (rack_mates, is_new, members.offline.contains(replica), **replica != members.own)
        };
        let remaining = candidates.iter().filter(|replica| !chosen.contains(*replica));
        let Some(best) = remaining.min_by_key(drawbacks) else { break };
        chosen.insert(*best);
    }
    chosen
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::metadata::{BrokerInfo, MetadataRecord, PeerInfo};

    /// Returns the voters chosen for a test cluster. Each character of `racks` creates one node and names that node's
    /// rack. A space means no rack. Replica IDs equal node IDs.
    fn chosen(racks: &str, voters: &[u64], down: &[u64], lost: &[i32]) -> Vec<u64> {
        let mut image = MetadataImage::default();
        for (id, rack) in (1..).zip(racks.chars()) {
            let peer =
                PeerInfo { address: String::new(), replica: ReplicaId(id as u64), directory: Uuid::nil() };
            let rack = (rack != ' ').then(|| rack.to_string());
            image.apply(MetadataRecord::Broker(BrokerInfo {
                id: NodeId(id),
                endpoints: Vec::new(),
                rack,
                peer: Some(peer),
            }));
        }
        let all: BTreeSet<u64> = (1..=racks.len() as u64).collect();
        let members = Members {
            voters: voters.iter().copied().collect(),
            learners: all.iter().copied().filter(|it| !voters.contains(it)).collect(),
            is_joint: false,
            own: 1,
            up_to_date: all,
            offline: down.iter().copied().collect(),
            unfit: BTreeSet::new(),
        };
        choose(&image, &members, &lost.iter().copied().map(NodeId).collect()).into_iter().collect()
    }

    #[test]
    fn voters_follow_the_size_of_the_cluster() {
        assert_eq!(chosen("  ", &[1], &[], &[]), [1]);
        assert_eq!(chosen("  ", &[1, 2, 3], &[], &[]), [1, 2, 3], "the third has not joined yet");
        assert_eq!(chosen("    ", &[1], &[], &[]), [1, 2, 3]);
        assert_eq!(chosen("     ", &[1, 2, 3], &[], &[]), [1, 2, 3, 4, 5]);
        assert_eq!(chosen("       ", &[1, 3, 5, 6, 7], &[], &[]), [1, 3, 5, 6, 7]);
    }

    #[test]
    fn voters_spread_over_racks() {
        assert_eq!(chosen("aaab", &[1, 2, 3], &[], &[]), [1, 2, 4]);
        assert_eq!(chosen("aaabbcc", &[1, 2, 3], &[], &[]), [1, 2, 4, 5, 6]);
        assert_eq!(chosen("aaabbcc", &[1, 3, 4, 6, 7], &[], &[]), [1, 3, 4, 6, 7], "no needless change");
    }

    #[test]
    fn only_a_lost_voter_is_replaced() {
        assert_eq!(chosen("    ", &[1, 2, 3], &[3], &[]), [1, 2, 3]);
        assert_eq!(chosen("    ", &[1, 2, 3], &[3], &[3]), [1, 2, 4]);
        assert_eq!(chosen("   ", &[1, 2, 3], &[3], &[3]), [1, 2, 3], "no other node can vote");
        assert_eq!(chosen("      ", &[1, 2, 3, 4, 5], &[3], &[3]), [1, 2, 4, 5, 6]);
        assert_eq!(chosen("     ", &[1, 2, 3, 4, 5], &[2, 3], &[3]), [1, 4, 5]);
    }
}
