//! The last known leader epoch of a partition, which Metadata reports while the partition has no leader.

use std::collections::HashMap;

use log_store::{LeaderEpoch, ReplicaId};

use super::Membership;
use crate::{
    lock,
    metadata::{MetadataImage, TopicInfo},
};

/// The last epoch in which each remote replica was reported as the leader.
#[derive(Default)]
pub(super) struct ReportedEpochs {
    epochs: HashMap<ReplicaId, LeaderEpoch>,
    /// The number of entries after deleted replicas were last removed. They are removed whenever it has doubled.
    pruned_len: usize,
}

impl ReportedEpochs {
    pub(super) fn record(&mut self, reported: Vec<(ReplicaId, LeaderEpoch)>, image: &MetadataImage) {
        if self.epochs.len() > 2 * self.pruned_len {
            self.remove_deleted_replicas(image);
        }
        self.epochs.extend(reported);
    }

    fn remove_deleted_replicas(&mut self, image: &MetadataImage) {
        let existing = || image.topics.values().flat_map(|topic| topic.replicas.iter().flatten());
        let mut kept = HashMap::new();
        for replica in existing() {
            if let Some(epoch) = self.epochs.remove(replica) {
                kept.insert(*replica, epoch);
            }
        }

        // A report can arrive before the metadata that creates its replica.
        let newest = existing().map(|replica| replica.0).max();
        kept.extend(
            self.epochs.drain().filter(|(replica, _)| newest.is_none_or(|newest| replica.0 > newest)),
        );

        *self = Self { pruned_len: kept.len(), epochs: kept };
    }
}

impl Membership {
    /// The latest epoch in which this node knows the partition to have had a leader. A candidate's term does not count:
    /// the next leader's may be lower, and clients ignore metadata whose epoch goes back.
    pub(crate) fn last_leader_epoch(&self, topic: &TopicInfo, partition: i32) -> Option<LeaderEpoch> {
        let reported = self.cluster.as_ref().and_then(|cluster| {
            let reported = lock(&cluster.reported_epochs);
            topic
                .replicas_of(partition)
                .iter()
                .filter_map(|replica| reported.epochs.get(replica).copied())
                .max()
        });

        let local = self.context.replicas.partition(topic.id, partition);
        let followed = local.as_ref().and_then(|local| local.leader()).map(|(_, epoch)| epoch);
        let logged =
            local.and_then(|local| LeaderEpoch::checked_of_term(local.open_log()?.last_log_id()?.term));

        reported.max(followed).max(logged).filter(|epoch| *epoch > LeaderEpoch::ZERO)
    }
}
