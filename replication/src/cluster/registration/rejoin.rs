//! Lets a node that lost acknowledged writes rejoin as a learner. See `LostWriteDetector` for how peers detect the loss.
//!
//! ```text
//!  the node     opens no Raft group, marks itself suspect in its handshake, and may only request to rejoin
//!  controller   assigns it new replicas of the metadata and of each partition that has three or more replicas
//!  the node     moves the old replicas aside, the metadata last, and joins; the new replicas vote once they have caught up
//! ```
//! The new replicas have new IDs, so old votes and acknowledgements are never attributed to them. The node keeps its node ID and
//! its directory. It also keeps two kinds of replicas:
//! - A partition's only replica. The missing records are lost.
//! - One of two replicas. Every election and commit also needed the other replica, which therefore has every acknowledged
//!   write. The leader resends the missing entries.
//!
//! While any partition still depends on its replica on the rejoining node, none of that node's replicas is replaced.
//! The node waits, and logs which partition it is waiting for.

use std::collections::BTreeSet;

use bytes::{Buf, BufMut, Bytes, BytesMut, TryGetError};
use log_store::{ReplicaId, coverage, recovery::RecoveredGroup};
use uuid::Uuid;

use super::{Registration, returning::HeldReplica};
use crate::{
    NodeId, ReplicationError,
    cluster::{
        bootstrap::{Bootstrap, log_throttled},
        placement::Plan,
    },
    metadata::{BrokerInfo, Gone, METADATA_REPLICAS, MetadataImage, MetadataRecord, PeerInfo},
    peers::{
        Failure, NodeRequest, RETRY, TIMEOUT, cannot_return, lost_writes::former_incarnation, unreachable,
    },
    replicas::{FileDisposition, Replicas},
};

/// A rejoin request or response. In a request, `others` lists the replicas that consider themselves the only voter of
/// their Raft group. In a response, it lists the replicas to keep.
#[derive(Clone, Debug, PartialEq, Eq)]
struct RejoinMessage {
    node: NodeId,
    metadata: ReplicaId,
    others: BTreeSet<ReplicaId>,
    /// In a response: whether the controller replaced the node's replicas. It does so only if the request names the
    /// node's currently registered metadata replica ID. A delayed request names an old ID, so it has no effect.
    is_new: bool,
    /// In a request: the node's data directory. Version 0.3.0 sends none.
    directory: Option<Directory>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Directory {
    id: Uuid,
    replicas: Vec<HeldReplica>,
}

/// Ends the list of `RejoinMessage::others`. Version 0.3.0 reads all that follows as further replica IDs, so small numbers
/// are inverted there.
const END_OF_OTHERS: u64 = u64::MAX;

impl RejoinMessage {
    fn response(node: NodeId, metadata: ReplicaId, kept: BTreeSet<ReplicaId>, is_new: bool) -> Bytes {
        Self { node, metadata, others: kept, is_new, directory: None }.encode()
    }

    fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_i32(self.node.0);
        out.put_u8(self.is_new.into());
        out.put_u64(self.metadata.0);
        for replica in &self.others {
            out.put_u64(replica.0);
        }

        if let Some(directory) = &self.directory {
            out.put_u64(END_OF_OTHERS);
            out.put_u128(directory.id.as_u128());
            for held in &directory.replicas {
                out.put_u128(held.topic_id.as_u128());
                out.put_i64(!i64::from(held.partition));
                out.put_u64(!held.replica.0);
            }
        }
        out.freeze()
    }

    fn decode(mut bytes: Bytes) -> Result<Self, Failure> {
        let node = NodeId(bytes.try_get_i32().map_err(unreachable)?);
        let is_new = bytes.try_get_u8().map_err(unreachable)? != 0;
        let metadata = ReplicaId(bytes.try_get_u64().map_err(unreachable)?);
        let ids = std::iter::from_fn(|| bytes.try_get_u64().ok());
        let others = ids.take_while(|id| *id != END_OF_OTHERS).map(ReplicaId).collect();

        let mut directory = None;
        if !bytes.is_empty() {
            directory = Some(Directory::decode(bytes).map_err(unreachable)?);
        }
        Ok(Self { node, metadata, others, is_new, directory })
    }
}

impl Directory {
    fn decode(mut bytes: Bytes) -> Result<Self, TryGetError> {
        let id = Uuid::from_u128(bytes.try_get_u128()?);
        let mut replicas = Vec::new();
        while !bytes.is_empty() {
            replicas.push(HeldReplica {
                topic_id: Uuid::from_u128(bytes.try_get_u128()?),
                partition: !bytes.try_get_i64()? as i32,
                replica: ReplicaId(!bytes.try_get_u64()?),
            });
        }
        Ok(Self { id, replicas })
    }
}

impl Bootstrap<'_> {
    /// Asks the controller to replace this node's replicas, removes the old ones from `groups`, and moves their files
    /// aside. Returns the new metadata replica ID.
    pub(crate) async fn rejoin(
        &self,
        replicas: &Replicas,
        groups: &mut Vec<RecoveredGroup>,
    ) -> Result<ReplicaId, ReplicationError> {
        self.peer_transport.update_hello_and_reconnect(|own| own.is_suspect = true);
        let held: Vec<_> = groups.iter().map(|group| replicas.unopened(group)).collect();
        let own = self.peer_transport.registry.own();
        let alone = held
            .iter()
            .filter(|partition| partition.is_alone())
            .map(|partition| partition.replica())
            .collect();
        let mut directory = Directory { id: own.directory, replicas: Vec::new() };
        for RecoveredGroup { state, .. } in groups.iter().filter(|group| group.state.end.last.is_some()) {
            let held =
                HeldReplica { topic_id: state.topic_id, partition: state.partition, replica: state.replica };
            directory.replicas.push(held);
        }

        let directory = Some(directory);
        let request =
            RejoinMessage { node: own.node, metadata: own.replica, others: alone, is_new: false, directory };
        let RejoinMessage { metadata, others: kept, .. } = self.request_rejoin(request).await?;
        groups.retain(|group| kept.contains(&group.state.replica));

        // Remove the old metadata replica last: as long as it exists, a restart detects the lost writes again and
        // repeats the rejoin.
        let replaced = held.into_iter().filter(|partition| !kept.contains(&partition.replica()));
        let (of_metadata, of_topics): (Vec<_>, Vec<_>) =
            replaced.partition(|partition| METADATA_REPLICAS.contains(&partition.replica().0));
        for partitions in [of_topics, of_metadata] {
            let removals: Vec<_> = partitions
                .into_iter()
                .map(|partition| replicas.remove_replica(partition, FileDisposition::Replaced))
                .collect();
            futures_util::future::try_join_all(removals).await?;
        }

        self.peer_transport.update_hello_and_reconnect(|own| {
            own.replica = metadata;
            own.is_suspect = false;
        });
        Ok(metadata)
    }

    /// Asks the other nodes in turn until the controller has replaced this node's replicas. Fails if most of them reject
    /// the request.
    async fn request_rejoin(
        &self,
        mut node_request: RejoinMessage,
    ) -> Result<RejoinMessage, ReplicationError> {
        let mut last_logged = None;
        loop {
            let others = self.peer_transport.registry.others();
            let mut reasons = BTreeSet::new();
            let mut rejections = 0;
            for address in &others {
                let response = self
                    .peer_transport
                    .send_request(address, NodeRequest::Rejoin, node_request.encode(), TIMEOUT)
                    .await;
                match response.and_then(RejoinMessage::decode) {
                    Ok(response) if response.is_new => return Ok(response),
                    // The request named an outdated metadata replica. Ask again with the registered one.
                    Ok(response) => node_request.metadata = response.metadata,
                    Err(Failure::Rejected(reason)) if 2 * (rejections + 1) > others.len() => {
                        return Err(ReplicationError::Rejected(reason));
                    }
                    Err(failure) => {
                        if matches!(failure, Failure::Rejected(_)) {
                            rejections += 1;
                        }
                        reasons.insert(format!("{address}: {failure}"));
                    }
                }
            }

            let reasons = reasons.into_iter().collect::<Vec<_>>().join("; ");
            log_throttled(&mut last_logged, || {
                tracing::warn!("waiting until this node's replicas can be replaced: {reasons}")
            });
            tokio::time::sleep(4 * RETRY).await;
        }
    }
}

/// What becomes of the replicas of a rejoining node.
struct RejoinPlan {
    plan: Plan,
    kept: BTreeSet<ReplicaId>,
    /// The names of the partitions that get a new replica.
    replaced: Vec<String>,
    /// The names of the partitions that have no other replica.
    unreplicated: Vec<String>,
}

impl Registration {
    /// On the controller: assigns new replicas to a node that lost acknowledged writes.
    pub(crate) async fn handle_rejoin(&self, node_request: Bytes) -> Result<Bytes, Failure> {
        let RejoinMessage { node, metadata, others: alone, directory, .. } =
            RejoinMessage::decode(node_request)?;
        // The requesting node is still starting, so its heartbeats are empty. A non-empty heartbeat therefore means
        // that another process is running with the same node ID.
        self.check_holder_is_down(node, |heartbeat| !heartbeat.is_empty()).await?;

        let change_lock = self.controller.change_lock().await.map_err(unreachable)?;
        let image = self.context.metadata();
        let known = image.brokers.get(&node).and_then(|broker| Some((broker, broker.peer.as_ref()?)));
        let (broker, peer) = known.ok_or_else(|| unreachable(format!("the cluster has no node {node}")))?;
        let returning = directory.filter(|directory| directory.id != peer.directory);
        if returning.is_none() && peer.replica != metadata {
            return Ok(RejoinMessage::response(node, peer.replica, BTreeSet::new(), false));
        }
        if image.moves_are_paused() {
            return Err(unreachable("reassignments are paused: 'alluvium cluster balance on' resumes them"));
        }

        let replica = self.context.fresh_metadata_replica(&image);
        if let Some(Directory { id, replicas }) = returning {
            if image.gone.contains_key(&id) || !image.gone.contains_key(&former_incarnation(id, metadata)) {
                return Err(Failure::Rejected(cannot_return(node)));
            }
            let returned = Some(PeerInfo { replica, directory: id, ..peer.clone() });
            let broker = BrokerInfo { peer: returned, ..broker.clone() };
            let kept = self.take_directory_back(&change_lock, broker, peer, &replicas).await?;
            return Ok(RejoinMessage::response(node, replica, kept, true));
        }

        let RejoinPlan { plan, kept, replaced, unreplicated } =
            self.plan_rejoin(&image, node, &alone).await?;
        let mut records = vec![
            MetadataRecord::BrokerGone {
                directory: former_incarnation(peer.directory, peer.replica),
                gone: Gone { node, replica: peer.replica },
            },
            MetadataRecord::Broker(BrokerInfo {
                peer: Some(PeerInfo { replica, ..peer.clone() }),
                ..broker.clone()
            }),
        ];
        records.extend(plan.into_records());
        coverage::mark("a node rejoins after it has lost writes");
        self.controller.commit_and_reconcile(&change_lock, &records).await.map_err(unreachable)?;

        self.context.note(
            &format!("node {node} lost acknowledged writes, so it sets its replicas aside and gets new ones"),
            replaced,
        );
        if !unreplicated.is_empty() {
            self.context
                .note(&format!("records may be lost: node {node} has the only replica"), unreplicated);
        }
        Ok(RejoinMessage::response(node, replica, kept, true))
    }

    /// Decides for each replica of `node` whether it is kept or replaced. `alone` has those that consider themselves the
    /// only voter. Fails if a partition still depends on a replica that must be replaced.
    async fn plan_rejoin(
        &self,
        image: &MetadataImage,
        node: NodeId,
        alone: &BTreeSet<ReplicaId>,
    ) -> Result<RejoinPlan, Failure> {
        let mut rejoin = RejoinPlan {
            plan: Plan::of_all(image),
            kept: BTreeSet::new(),
            replaced: Vec::new(),
            unreplicated: Vec::new(),
        };

        let mut partitions = Vec::new();
        for topic in image.topics.values() {
            partitions.extend(topic.placed_on(node).map(|(partition, _)| (&**topic, partition)));
        }
        let survey = self.membership.survey_partitions(&partitions).await;

        for topic in image.topics.values() {
            for (partition, replica) in topic.placed_on(node) {
                let name = format!("{}-{partition}", topic.name);
                let replica_count = topic.replicas_of(partition).len();
                if replica_count == 1 {
                    rejoin.kept.insert(replica);
                    rejoin.unreplicated.push(name);
                } else if replica_count == 2 && !topic.is_moving(partition) && !alone.contains(&replica) {
                    // The other voter has every acknowledged write.
                    rejoin.kept.insert(replica);
                } else if self.repair.can_replace_replica(&survey, topic, partition, replica) {
                    rejoin.plan.renew(topic, partition, replica);
                    rejoin.replaced.push(name);
                } else {
                    return Err(unreachable(format!(
                        "{name} has no leader with an in-sync majority without the replica on node {node}; if none can come back, see \
                         'alluvium cluster recover'"
                    )));
                }
            }
        }
        Ok(rejoin)
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn rejoin_messages_round_trip(
            (node, metadata, is_new) in any::<(i32, u64, bool)>(),
            others in collection::vec(0..END_OF_OTHERS, 0..5),
            held in proptest::option::of(any::<(u128, i32, u64)>()),
            noise in collection::vec(any::<u8>(), 0..40),
        ) {
            let others = others.into_iter().map(ReplicaId).collect();
            let directory = held.map(|(id, partition, replica)| {
                let id = Uuid::from_u128(id);
                Directory { id, replicas: vec![HeldReplica { topic_id: id, partition, replica: ReplicaId(replica) }] }
            });
            let holding = RejoinMessage { node: NodeId(node), metadata: ReplicaId(metadata), others, is_new, directory };
            prop_assert_eq!(RejoinMessage::decode(holding.encode()), Ok(holding));
            let _ = RejoinMessage::decode(noise.into());
        }
    }
}
