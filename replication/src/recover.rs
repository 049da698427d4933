//! `alluvium recover`: brings a stopped node back into service after a majority of its cluster is permanently lost.
//!
//! ```text
//!  first survivor    becomes the metadata's only voter -> fences the lost nodes and drops their replicas -> becomes the only voter of each
//!                    partition that no other survivor has
//!  other survivors   keep their partitions. Their next start sets their metadata aside, once the first has accepted them
//! ```
//! A marker file keeps the server from starting between these steps. Each step is idempotent. The file lists the partitions
//! that start empty, because the metadata no longer shows that when the command is repeated.

mod survivor;
mod uploaded;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
};

use futures_util::{
    FutureExt,
    future::{BoxFuture, join_all},
};
use log_store::{
    LogId, LogStoreError, ReplicaId,
    data_directory::{PEER_PROGRESS_FILE, RECOVERING, REJOINING, SUPERSEDED, kafka_uuid},
    disk::{Access, Disk, write_file_atomically},
};
use uuid::Uuid;

use self::uploaded::{Uploaded, replace_if_behind};
use crate::{
    NodeOptions, PeerEncryption, ReplicationError,
    cluster::elections::{unclean::lead_alone, uploaded::CONCURRENT_FILLS},
    context::NodeContext,
    metadata::{
        BrokerInfo, Gone, METADATA_REPLICAS, MetadataImage, MetadataRecord, PeerInfo, TopicInfo,
        record::UNKNOWN_DIRECTORIES,
    },
    node::{
        Unopened,
        markers::{is_interrupted, is_superseded, remove},
    },
    partition::replicas::Confirmation::Confirmed,
    peers::{
        known_loss,
        lost_writes::former_incarnation,
        probe::{probe, responds_to_tls},
    },
};

/// How many replica IDs and producer IDs to skip, because the lost nodes may have allocated some that the survivor does
/// not know about.
pub(crate) const SKIPPED_IDS: u32 = 1 << 24;
/// How many metadata replica IDs to skip. Each node that joined the cluster used one such ID, possibly without the
/// survivor's knowledge.
pub(crate) const SKIPPED_METADATA_REPLICAS: u64 = 1 << 10;

/// The options of `alluvium recover`.
#[derive(Clone, Debug, Default)]
pub struct Recovery {
    /// The IDs of the surviving nodes. Recovery keeps the metadata of the first node in the list. An empty list means
    /// that only this node survived.
    pub survivors: Vec<i32>,
    /// If set, the survivors form a new cluster with this ID.
    pub new_cluster: Option<String>,
    /// Whether to go on without asking the bucket of tiered storage for later records.
    pub ignores_bucket: bool,
    /// Whether the disk discards all writes, so that nothing need be downloaded.
    pub is_preview: bool,
}

/// An ID for a new cluster.
pub fn new_cluster_id(entropy: impl Fn() -> u64) -> String {
    kafka_uuid(Uuid::from_u128(u128::from(entropy()) << 64 | u128::from(entropy())))
}

/// A partition's state after recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// This node serves the partition. The latest records may be missing, if only the lost replicas had them.
    Served,
    /// This node serves the partition. Every possible majority of the replicas included this node, so it has all
    /// committed records.
    Complete,
    /// The surviving replicas still form a majority.
    KeepsMajority,
    /// Other surviving nodes have replicas of the partition. An unclean election has to choose the leader.
    NeedsElection,
    /// No survivor has a replica, so the partition starts empty.
    Empty,
    /// The bucket has records that no survivor has, so the partition continues from there.
    FromBucket,
    /// The only surviving replica cannot be opened.
    Corrupt,
}

/// One partition in a [`Report`].
#[derive(Clone, Debug)]
pub struct PartitionReport {
    pub topic: Arc<str>,
    pub partition: i32,
    /// The offset after the last record on this node, if it has a replica.
    pub end_offset: Option<i64>,
    pub outcome: Outcome,
}

/// What a recovery has done.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The metadata before the recovery.
    before: Arc<MetadataImage>,
    /// The metadata voters' node IDs before the recovery; `None` for an unregistered voter.
    voters: Vec<Option<i32>>,
    node: i32,
    /// The last entry in the local metadata log before the recovery.
    pub metadata_end: Option<LogId>,
    /// A peer's report that this node lost acknowledged records or votes. `None` if there is no such report, or if this
    /// node has rejoined the cluster since.
    pub known_loss: Option<String>,
    /// The cluster ID after the recovery.
    pub cluster_id: String,
    /// Whether the cluster ID was changed.
    pub is_new_cluster: bool,
    /// The nodes that were fenced and cannot rejoin.
    pub lost: Vec<i32>,
    /// The result for each partition. Only the first surviving node to be recovered reports these results; on other
    /// nodes the list is empty.
    pub partitions: Vec<PartitionReport>,
    /// `false` if there was nothing to do.
    pub has_changed: bool,
}

impl Report {
    /// Checks that no other node of the old cluster is running. Returns a warning for each address at which the check
    /// is inconclusive.
    ///
    /// # Errors
    /// Another node of the cluster is running, or may be and cannot be asked without its certificates.
    pub async fn check_others_are_down(
        &self,
        encryption: Option<Arc<dyn PeerEncryption>>,
    ) -> Result<Vec<String>, ReplicationError> {
        let image = &self.before;
        let others =
            image.brokers.keys().filter(|node| **node != self.node).filter_map(|node| image.peer(*node));
        let probes =
            others.map(|peer| probe(&peer.address, encryption.clone()).map(move |hello| (peer, hello)));
        // Maps each running node to whether it can vote; a node that is waiting to rejoin cannot.
        let (mut running, mut warnings) = (BTreeMap::new(), Vec::new());
        for (peer, hello) in join_all(probes).await {
            match hello {
                Ok(hello) => {
                    let member = hello.filter(|it| it.cluster == image.cluster_id);
                    running.extend(member.map(|it| (it.node, it.is_suspect != Some(true))));
                }
                Err(error) if responds_to_tls(&peer.address).await => {
                    return Err(ReplicationError::Rejected(format!(
                        "a server that uses TLS responds at {}, and may be a running node ({error}): pass this node's \
                         certificates with --certs DIR or -c FILE, or stop that server",
                        peer.address
                    )));
                }
                Err(error) => warnings.push(format!(
                    "{} accepts connections but did not identify itself ({error})",
                    peer.address
                )),
            }
        }
        if running.is_empty() {
            return Ok(warnings);
        }
        let votes = |node: &&i32| {
            running.get(*node).copied().unwrap_or(**node == self.node && self.known_loss.is_none())
        };
        let votes = self.voters.iter().flatten().filter(votes).count();
        let advice = match 2 * votes > self.voters.len() {
            true => {
                "with this node they are a majority, so start it as usual. To serve a backup separately, add --new-cluster"
            }
            false => "stop them, and name every node that stays with --survivors",
        };
        Err(ReplicationError::Rejected(format!(
            "other nodes of cluster {} respond ({}): {advice}",
            image.cluster_id,
            running.keys().map(i32::to_string).collect::<Vec<_>>().join(", ")
        )))
    }
}

/// Recovers a stopped node's data directory. With a `Disk` that does not persist writes, this is a dry run.
///
/// # Errors
/// Fails if the data directory is in use or cannot be opened. Also fails if the options in `recovery` do not match the
/// cluster that the directory belongs to.
pub fn recover(options: NodeOptions, recovery: &Recovery) -> BoxFuture<'_, Result<Report, ReplicationError>> {
    Box::pin(recover_directory(options, recovery))
}

async fn recover_directory(options: NodeOptions, recovery: &Recovery) -> Result<Report, ReplicationError> {
    let (own, was_interrupted) = (options.broker.id, is_interrupted(&options));
    let unopened = Unopened::offline(options.clone())?;
    let held = unopened.groups.iter().find(|it| METADATA_REPLICAS.contains(&it.state.replica.0));
    let image = Arc::clone(&unopened.known);
    let node_of = |replica: ReplicaId| match held.is_some_and(|it| it.state.replica == replica) {
        true => Some(own),
        false => image
            .brokers
            .keys()
            .copied()
            .find(|it| image.peer(*it).is_some_and(|peer| peer.replica == replica)),
    };
    let voters = held.map(|it| crate::doctor::voters_of(&it.state)).unwrap_or_default();
    let survivors = if recovery.survivors.is_empty() { vec![own] } else { recovery.survivors.clone() };
    let known_loss = held.and_then(|it| known_loss::read(&options, it.state.replica).transpose());
    let old_id = &unopened.directory.meta().cluster_id;
    let mut report = Report {
        voters: voters.into_iter().map(node_of).collect(),
        node: own,
        metadata_end: held.and_then(|it| it.state.end.last),
        known_loss: known_loss.transpose()?,
        cluster_id: recovery.new_cluster.as_ref().unwrap_or(old_id).clone(),
        is_new_cluster: recovery.new_cluster.as_ref().is_some_and(|id| {
            id != old_id || was_interrupted || is_superseded(&options) && *id != image.cluster_id
        }),
        lost: image.brokers.keys().copied().filter(|it| !survivors.contains(it)).collect(),
        before: Arc::clone(&image),
        ..Report::default()
    };
    let (is_first, has_metadata) = (survivors[0] == own, held.is_some());
    let is_done = match is_first {
        true => report.lost.is_empty() && report.voters == [Some(own)] && !is_superseded(&options),
        false => !has_metadata || is_superseded(&options),
    };
    let unknown = survivors.iter().find(|it| !image.brokers.contains_key(it)).filter(|_| has_metadata);
    let rejection = if !survivors.contains(&own) {
        Some(format!("this is node {own}, which is not among the survivors"))
    } else if is_first && !image.brokers.contains_key(&own) {
        Some(format!("node {own} has no complete metadata: name another survivor first"))
    } else if !is_first && report.voters == [Some(own)] && !is_superseded(&options) {
        // An earlier `alluvium recover` seems to have named this node first among the survivors. The node's replicas
        // therefore have terms high enough to override any other replica.
        Some(format!(
            "node {own} is the metadata's only voter, as after a recovery with it first, which cannot be undone: name it first, or keep it off \
             and recover the others without it"
        ))
    } else {
        unknown.map(|node| {
            format!("this node's metadata has no node {node}. If an earlier recovery removed it, keep it off, or recover it \
             separately with --new-cluster")
        })
    };
    let asks_bucket = is_first && rejection.is_none() && !recovery.ignores_bucket && !report.is_new_cluster;
    let uploaded = if asks_bucket {
        Uploaded::load(&unopened, survivors.clone(), recovery.is_preview).await
    } else {
        Ok(Uploaded::default())
    };
    let rejection = rejection.or_else(|| uploaded.as_ref().err().map(ToString::to_string));
    let uploaded = uploaded.unwrap_or_default();
    let is_done = is_done && !uploaded.is_ahead;
    if rejection.is_some() || is_done && !was_interrupted && !report.is_new_cluster {
        unopened.close().await;
        return rejection.map_or(Ok(report), |reason| Err(ReplicationError::Rejected(reason)));
    }
    let mark = |name: &str| {
        let path = options.data_dir.join(name);
        write_file_atomically(&*options.disk, &path, b"").map_err(LogStoreError::io("write", &path))
    };
    if !was_interrupted {
        mark(RECOVERING)?;
    }
    if report.is_new_cluster {
        unopened.directory.set_cluster(&report.cluster_id)?;
    }
    if is_first {
        remove(&options, SUPERSEDED)?;
        let (node, _) = unopened.open().await?;
        let recovered =
            take_over_cluster(&node.context, &survivors, &report.cluster_id, &uploaded, recovery.is_preview)
                .await;
        node.shutdown().await;
        report.partitions = recovered?;
    } else {
        let marked = mark(SUPERSEDED);
        unopened.close().await;
        marked?;
    }
    // A surviving node may have been restored from a backup, and so may lack writes that its peers saw it acknowledge.
    // Reset the detection of lost writes to allow this.
    remove(&options, PEER_PROGRESS_FILE)?;
    remove(&options, REJOINING)?;
    remove(&options, RECOVERING)?;
    Ok(Report { has_changed: true, ..report })
}

/// Drops the replicas that a topic had on lost nodes. If a partition has no replica left, it gets a new replica on node
/// `own`. Returns each partition's outcome.
fn drop_lost(topic: &mut TopicInfo, survivors: &[i32], own: i32, next_replica: &mut u64) -> Vec<Outcome> {
    let before = topic.clone();
    let factor = before.indexes().map(|index| before.wanted(index).count()).max();
    let outcomes = before.indexes().zip(topic.partitions.iter_mut().zip(&mut topic.replicas)).map(
        |(index, (nodes, replicas))| {
            let count = nodes.len();
            (*nodes, *replicas) =
                nodes.iter().zip(&*replicas).filter(|(node, _)| survivors.contains(node)).unzip();
            // An earlier recovery may already have dropped voters, so count at least the former replication factor.
            let voters = before.counted_nodes(index).count().max(before.former_factor(index));
            let left = before.counted_nodes(index).filter(|node| survivors.contains(node)).count();
            if nodes.len() < count {
                topic.moves.pinned.remove(&index);
                topic.moves.former_factor = topic.moves.former_factor.max(factor);
            }
            match nodes[..] {
                [] => {
                    (*nodes, *replicas) = (vec![own], vec![ReplicaId(*next_replica)]);
                    *next_replica += 1;
                    Outcome::Empty
                }
                [only] if only == own && left == 1 && voters <= 2 => Outcome::Complete,
                [only] if only == own => Outcome::Served,
                _ if 2 * left > voters => Outcome::KeepsMajority,
                _ => Outcome::NeedsElection,
            }
        },
    );
    let outcomes = outcomes.collect();
    let kept: BTreeSet<ReplicaId> = topic.replicas.iter().flatten().copied().collect();
    // List every replica in `added`, so that none of them initializes a Raft group. Each group either exists already or
    // will be started by an unclean election.
    topic.moves.added = kept;
    topic.moves.joining.clear();
    topic.moves.replacements.clear();
    topic.moves.leaving.clear();
    outcomes
}

/// Writes the list of partitions that start empty to the recovery marker file. An earlier, interrupted recovery may
/// have listed partitions there already. Those partitions also get `Outcome::Empty`.
fn remember_empty(
    disk: &dyn Disk,
    data_dir: &Path,
    partitions: &mut [(&Arc<TopicInfo>, i32, Outcome)],
) -> Result<(), LogStoreError> {
    let path = data_dir.join(RECOVERING);
    let listed = disk.open(&path, Access::Read).and_then(|file| file.read_all());
    let listed = listed.map_err(LogStoreError::io("read", &path))?;
    let listed: BTreeSet<&[u8]> = listed.split_inclusive(|byte| *byte == b'\n').collect();
    let mut list = String::new();
    for (topic, index, outcome) in partitions {
        let line = format!("{}-{index}\n", topic.name);
        if *outcome == Outcome::Empty || *outcome != Outcome::FromBucket && listed.contains(line.as_bytes()) {
            *outcome = Outcome::Empty;
            list.push_str(&line);
        }
    }
    write_file_atomically(disk, &path, list.as_bytes()).map_err(LogStoreError::io("write", &path))
}

/// Performs the recovery steps that run only on the first node in `survivors`. That node's metadata becomes the
/// metadata of the recovered cluster.
async fn take_over_cluster(
    context: &NodeContext,
    survivors: &[i32],
    cluster_id: &str,
    uploaded: &Uploaded,
    is_preview: bool,
) -> Result<Vec<PartitionReport>, ReplicationError> {
    let applied = context.metadata.applied_offsets()?;
    if applied.and_then(|applied| context.metadata.rewrite_end(applied.start)).is_none() {
        let reason = "this node was catching up, and its metadata is incomplete: name another survivor first";
        return Err(ReplicationError::Rejected(reason.to_owned()));
    }
    lead_alone(&context.metadata).await?;
    let own = context.node_id();
    let mut image = context.store.advance()?;
    uploaded.records.iter().for_each(|record| Arc::make_mut(&mut image).apply(record.clone()));
    let new_id = Some(cluster_id.to_owned()).filter(|id| !id.is_empty() && *id != image.cluster_id);
    let mut records = Vec::from_iter(new_id.clone().map(|id| MetadataRecord::Cluster { id }));
    records.extend(uploaded.records.iter().filter(|it| !matches!(it, MetadataRecord::Topic(_))).cloned());
    records.extend(fence_others(context, &image, survivors, new_id.is_some()));
    let (mut next_replica, mut partitions) = (image.next_replica() + u64::from(SKIPPED_IDS), Vec::new());
    for topic in image.topics.values() {
        let mut kept = (**topic).clone();
        let mut outcomes = drop_lost(&mut kept, survivors, own, &mut next_replica);
        for (index, outcome) in (0..).zip(&mut outcomes) {
            if replace_if_behind(context, &mut kept, index, uploaded, &mut next_replica) {
                *outcome = Outcome::FromBucket;
            }
            // With write caching, a power cut may have taken acknowledged records from this node too.
            let held = topic.replica(index, own).and_then(|replica| context.replicas.by_replica(replica));
            if held.is_some_and(|replica| replica.has_lost_tail()) {
                *outcome = match *outcome {
                    Outcome::Complete => Outcome::Served,
                    Outcome::KeepsMajority => Outcome::NeedsElection,
                    other => other,
                };
            }
        }
        partitions.extend((0..).zip(outcomes).map(|(index, outcome)| (topic, index, outcome)));
        records.push(MetadataRecord::Topic(kept));
    }
    remember_empty(&*context.options.disk, &context.options.data_dir, &mut partitions)?;
    records.push(MetadataRecord::Replicas { next: next_replica });
    records.push(MetadataRecord::ProducerIds { next: image.next_producer_id + i64::from(SKIPPED_IDS) });
    let change_lock = context.store.change_lock().await;
    for records in MetadataRecord::chunks(&records) {
        context.store.commit(&change_lock, records).await?;
    }
    context.replicas.reconcile(&context.metadata(), Confirmed).await.serve().await?;
    drop(change_lock);
    let fills = tokio::sync::Semaphore::new(CONCURRENT_FILLS);
    let recovered = partitions.into_iter().map(async |(topic, partition, mut outcome)| {
        let here = context.partition(topic.id, partition);
        let mut end_offset = here.as_ref().and_then(|it| it.open_log()).map(|log| log.next_offset());
        if let Some(here) = here.as_ref().filter(|_| outcome == Outcome::FromBucket) {
            end_offset = Some(uploaded.manifests[&here.key()].manifest.end);
            if !is_preview {
                let _turn = fills.acquire().await;
                here.fill_from_own_archive().await.map_err(|error| {
                    ReplicationError::Rejected(format!(
                        "{here:?}: {error}. Run the command again; its former replica is in unclaimed/"
                    ))
                })?;
            }
        }
        if !matches!(outcome, Outcome::KeepsMajority | Outcome::NeedsElection) {
            match here.filter(|it| it.is_online()) {
                Some(here) => lead_alone(&here).await?,
                None => outcome = Outcome::Corrupt,
            }
        }
        Ok(PartitionReport { topic: Arc::clone(&topic.name), partition, end_offset, outcome })
    });
    join_all(recovered).await.into_iter().collect()
}

/// Builds the metadata records that remove the lost nodes from the cluster. The records also assign a new metadata
/// replica to each of the other surviving nodes.
fn fence_others(
    context: &NodeContext,
    image: &MetadataImage,
    survivors: &[i32],
    forgets_addresses: bool,
) -> Vec<MetadataRecord> {
    let fence = ReplicaId(context.next_metadata_replica(image, "").0 + SKIPPED_METADATA_REPLICAS);
    let gone = Gone { node: -1, replica: fence };
    let mut records = vec![MetadataRecord::BrokerGone { directory: UNKNOWN_DIRECTORIES, gone }];
    let mut next = ReplicaId(fence.0 + 1);
    // This data directory may be a copy, and the original node may still be running at the old address. So clear this
    // node's old address. If there are several survivors, startup blocks all old addresses instead.
    if let Some(own) =
        image.brokers.get(&context.node_id()).filter(|_| forgets_addresses && survivors.len() < 2)
    {
        let peer = own.peer.clone().map(|it| PeerInfo { address: String::new(), ..it });
        records.push(MetadataRecord::Broker(BrokerInfo { peer, ..own.clone() }));
    }
    for broker in image.brokers.values().filter(|it| it.id != context.node_id()) {
        let Some(PeerInfo { address, replica, directory }) = broker.peer.clone() else { continue };
        let gone = Gone { node: broker.id, replica };
        if !survivors.contains(&broker.id) {
            records.push(MetadataRecord::BrokerGone { directory, gone });
            continue;
        }
        let peer = Some(PeerInfo {
            address: if forgets_addresses { String::new() } else { address },
            replica: next,
            directory,
        });
        records.push(MetadataRecord::BrokerGone { directory: former_incarnation(directory, replica), gone });
        records.push(MetadataRecord::Broker(BrokerInfo { peer, ..broker.clone() }));
        next.0 += 1;
    }
    // Clear any maintenance or decommissioning state on the survivors.
    for node in survivors {
        let mut configs = image.broker_configs(Some(*node)).clone();
        if configs.remove("node.state").is_some() {
            records.push(MetadataRecord::BrokerConfigs { broker: Some(*node), configs });
        }
    }
    records
}

#[cfg(test)]
mod tests {
    use log_store::disk::RealDisk;

    use super::*;

    #[test]
    fn a_repeated_recovery_still_knows_which_partitions_started_empty() {
        let data = tempfile::tempdir().unwrap();
        std::fs::write(data.path().join(RECOVERING), "").unwrap();
        let topic = Arc::new(TopicInfo {
            name: "orders".into(),
            id: Uuid::nil(),
            partitions: Vec::new(),
            replicas: Vec::new(),
            configs: Default::default(),
            moves: Default::default(),
        });
        let run = |outcomes: [Outcome; 2]| {
            let mut partitions = [(&topic, 1, outcomes[0]), (&topic, 11, outcomes[1])];
            remember_empty(&RealDisk, data.path(), &mut partitions).unwrap();
            partitions.map(|it| it.2)
        };
        assert_eq!(run([Outcome::Served, Outcome::Empty]), [Outcome::Served, Outcome::Empty]);
        for _ in 0..2 {
            assert_eq!(run([Outcome::Served; 2]), [Outcome::Served, Outcome::Empty]);
        }
    }
}
