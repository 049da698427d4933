//! A node that lost what it had promised comes back as a learner. `peers::lost_writes` says how the others notice the loss.
//!
//! ```text
//!  the node            opens no group, greets as a suspect, and may ask one thing only: to rejoin
//!  metadata's leader   writes down new replicas in place of the node's: of the metadata, and of each partition with three or more
//!  the node            sets the old replicas aside, those of partitions first, and joins; the new ones vote once they have caught up (`reconfiguration`)
//! ```
//! The new replicas have new numbers, so no vote or confirmation of the old ones is taken for theirs. The node keeps its number and its
//! directory. It also keeps two kinds of replicas:
//! - A partition's only one. What it forgot is lost.
//! - One of two. Each election and each commit needed the other replica, too, so that one knows all that was promised. Its leader
//!   sends the forgotten entries again (`transport`).
//!
//! Nothing is replaced while a partition cannot do without the node's replica (`cluster::repair`). The node waits then, and says for which.

use std::collections::BTreeSet;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use log_store::{ReplicaId, recovery::RecoveredGroup};

use super::Registration;
use crate::{
    ReplicationError,
    cluster::{
        bootstrap::{Bootstrap, say},
        placement::Plan,
    },
    metadata::{BrokerInfo, Gone, METADATA_REPLICAS, MetadataRecord, PeerInfo},
    partition::replicas::{Fate, Replicas},
    peers::{Failure, PATIENCE, Question, RETRY, lost_writes::former_life, unreachable},
};

/// A node's replica of the metadata and some of its other replicas. In the question these are the ones that take themselves for their
/// group's only voter. In the answer they are the ones to keep.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Holding {
    node: i32,
    metadata: ReplicaId,
    others: BTreeSet<ReplicaId>,
    /// In the answer: whether the replicas were replaced. If not, the question named another replica of the metadata than the cluster
    /// has. So a question that arrives late changes nothing.
    is_new: bool,
}

impl Holding {
    fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_i32(self.node);
        out.put_u8(self.is_new.into());
        [&self.metadata].into_iter().chain(&self.others).for_each(|replica| out.put_u64(replica.0));
        out.freeze()
    }

    fn decode(mut bytes: Bytes) -> Result<Self, Failure> {
        let node = bytes.try_get_i32().map_err(unreachable)?;
        let is_new = bytes.try_get_u8().map_err(unreachable)? != 0;
        let metadata = ReplicaId(bytes.try_get_u64().map_err(unreachable)?);
        let others = std::iter::from_fn(|| bytes.try_get_u64().ok()).map(ReplicaId).collect();
        Ok(Self { node, metadata, others, is_new })
    }
}

impl Bootstrap<'_> {
    /// Has this node's replicas replaced, removes the old ones from `groups`, and sets their files aside. Returns the new replica of the
    /// metadata.
    pub(crate) async fn rejoin(
        &self,
        replicas: &Replicas,
        groups: &mut Vec<RecoveredGroup>,
    ) -> Result<ReplicaId, ReplicationError> {
        self.wire.greet_anew(|own| own.is_suspect = Some(true));
        let held: Vec<_> = groups.iter().map(|group| replicas.unopened(group)).collect();
        let own = self.wire.book.own();
        let alone = held.iter().filter(|it| it.is_alone()).map(|it| it.replica()).collect();
        let question = Holding { node: own.node, metadata: own.replica, others: alone, is_new: false };
        let Holding { metadata, others: kept, .. } = self.ask_to_rejoin(question).await?;
        groups.retain(|group| kept.contains(&group.state.replica));
        // While the old replica of the metadata is there, the node is a suspect at its next start, too.
        let replaced = held.into_iter().filter(|it| !kept.contains(&it.replica()));
        let (last, first): (Vec<_>, Vec<_>) =
            replaced.partition(|it| METADATA_REPLICAS.contains(&it.replica().0));
        for partitions in [first, last] {
            let ends: Vec<_> =
                partitions.into_iter().map(|it| replicas.give_up(it, Fate::Replaced)).collect();
            futures_util::future::try_join_all(ends).await?;
        }
        self.wire.greet_anew(|own| (own.replica, own.is_suspect) = (metadata, Some(false)));
        Ok(metadata)
    }

    async fn ask_to_rejoin(&self, mut question: Holding) -> Result<Holding, ReplicationError> {
        let mut said = None;
        loop {
            let (mut reasons, others, mut rejections) = (BTreeSet::new(), self.wire.book.others(), 0);
            for address in &others {
                let answer = self.wire.ask(address, Question::Rejoin, question.encode(), PATIENCE).await;
                match answer.and_then(Holding::decode) {
                    Ok(answer) if answer.is_new => return Ok(answer),
                    Ok(answer) => question.metadata = answer.metadata,
                    Err(Failure::Refused(reason)) if 2 * (rejections + 1) > others.len() => {
                        return Err(ReplicationError::Refused(reason));
                    }
                    Err(failure) => {
                        rejections += usize::from(matches!(failure, Failure::Refused(_)));
                        reasons.insert(format!("{address}: {failure}"));
                    }
                }
            }
            let reasons = Vec::from_iter(reasons).join("; ");
            say(&mut said, || {
                tracing::warn!("waiting until this node's replicas can be replaced: {reasons}")
            });
            tokio::time::sleep(4 * RETRY).await;
        }
    }
}

impl Registration {
    /// Writes down new replicas for a node that lost what it had promised.
    pub(crate) async fn let_rejoin(&self, question: Bytes) -> Result<Bytes, Failure> {
        let Holding { node, metadata, others: alone, .. } = Holding::decode(question)?;
        // the node that asks is starting, so a heartbeat comes from another process
        self.check_holder_is_down(node, |heartbeat| !heartbeat.is_empty()).await?;
        let turn = self.controller.turn().await.map_err(unreachable)?;
        let image = self.context.metadata();
        let known = image.brokers.get(&node).and_then(|broker| Some((broker, broker.peer.as_ref()?)));
        let (broker, peer) = known.ok_or_else(|| unreachable(format!("the cluster has no node {node}")))?;
        if peer.replica != metadata {
            return Ok(
                Holding { node, metadata: peer.replica, others: BTreeSet::new(), is_new: false }.encode()
            );
        }
        if image.moves_are_paused() {
            return Err(unreachable("moves are paused: 'alluvium cluster balance on' lets them go on"));
        }
        let (mut plan, mut kept) = (Plan::of_all(&image), BTreeSet::new());
        let mut placed = Vec::new();
        for topic in image.topics.values() {
            placed.extend(topic.placed_on(node).map(|(partition, _)| (&**topic, partition)));
        }
        let survey = self.membership.survey_partitions(&placed).await;
        let (mut replaced, mut only) = (Vec::new(), Vec::new());
        for topic in image.topics.values() {
            for (partition, replica) in topic.placed_on(node) {
                let name = format!("{}-{partition}", topic.name);
                let count = topic.replicas_of(partition).len();
                if count == 1 || count == 2 && !topic.is_moving(partition) && !alone.contains(&replica) {
                    kept.insert(replica);
                    only.extend((count == 1).then_some(name));
                } else if self.repair.can_do_without(&survey, topic, partition, replica) {
                    plan.renew(topic, partition, replica);
                    replaced.push(name);
                } else {
                    return Err(unreachable(format!(
                        "{name} has no leader with an in-sync majority without the replica on node {node}; if none can come back, see \
                         'alluvium cluster recover'"
                    )));
                }
            }
        }
        let replica = self.context.next_metadata_replica(&image, "");
        let mut records = vec![
            MetadataRecord::BrokerGone {
                directory: former_life(peer.directory, peer.replica),
                gone: Gone { node, replica: peer.replica },
            },
            MetadataRecord::Broker(BrokerInfo {
                peer: Some(PeerInfo { replica, ..peer.clone() }),
                ..broker.clone()
            }),
        ];
        records.extend(plan.into_records());
        self.controller.make_so(&turn, &records).await.map_err(unreachable)?;
        self.context.note(
            &format!("replicas move: node {node} lost what it had confirmed, and gets new ones"),
            replaced,
        );
        if !only.is_empty() {
            self.context.note(&format!("records may be lost: node {node} has the only replica"), only);
        }
        Ok(Holding { node, metadata: replica, others: kept, is_new: true }.encode())
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn holdings_survive_the_wire(
            (node, metadata, is_new) in any::<(i32, u64, bool)>(),
            others in collection::vec(any::<u64>(), 0..5),
            noise in collection::vec(any::<u8>(), 0..40),
        ) {
            let others = others.into_iter().map(ReplicaId).collect();
            let holding = Holding { node, metadata: ReplicaId(metadata), others, is_new };
            prop_assert_eq!(Holding::decode(holding.encode()), Ok(holding));
            let _ = Holding::decode(noise.into());
        }
    }
}
