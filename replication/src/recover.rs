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
    recovery::RecoveredGroup,
};
use tokio::sync::Semaphore;
use uuid::Uuid;

use self::uploaded::{Uploaded, replace_if_behind};
use crate::{
    NodeId, NodeOptions, PeerEncryption, ReplicationError,
    cluster::elections::{unclean::lead_alone, uploaded::CONCURRENT_FILLS},
    context::NodeContext,
    metadata::{
        BrokerInfo, Gone, METADATA_REPLICAS, MetadataImage, MetadataRecord, PeerInfo, TopicInfo,
        record::UNKNOWN_DIRECTORIES,
    },
    node::{
        Unopened,
        markers::{self, is_interrupted, is_superseded},
    },
    peers::{
        known_loss,
        lost_writes::former_incarnation,
        probe::{probe, responds_to_tls},
    },
    replicas::Confirmation::Confirmed,
};

/// How many replica IDs and producer IDs to skip, because the lost nodes may have allocated some that the survivor does
/// not know about.
pub(crate) const SKIPPED_IDS: u32 = 1 << 24;
/// How many metadata replica IDs to skip. Each node that joined the cluster used one such ID, possibly without the
/// survivor's knowledge.
pub(crate) const SKIPPED_METADATA_REPLICAS: u64 = 1 << 10;
/// A node ID that no node has, for a record that needs one but must match no broker.
pub(crate) const NO_NODE: NodeId = NodeId(-1);

/// The options of `alluvium recover`.
#[derive(Clone, Debug, Default)]
pub struct Recovery {
    /// The IDs of the surviving nodes. Recovery keeps the metadata of the first node in the list. An empty list means
    /// that only this node survived.
    pub survivors: Vec<NodeId>,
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
    voters: Vec<Option<NodeId>>,
    node: NodeId,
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
    pub lost: Vec<NodeId>,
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
        let other_nodes = image.brokers.keys().filter(|node| **node != self.node);
        let probes = other_nodes
            .filter_map(|node| image.peer(*node))
            .map(|peer| probe(&peer.address, encryption.clone()).map(move |hello| (peer, hello)));

        // Maps each running node to whether it can vote; a node that is waiting to rejoin cannot.
        let mut running = BTreeMap::new();
        let mut warnings = Vec::new();
        for (peer, hello) in join_all(probes).await {
            match hello {
                Ok(Some(hello)) if hello.cluster == image.cluster_id => {
                    let awaits_rejoin = hello.is_suspect;
                    running.insert(hello.node, !awaits_rejoin);
                }
                Ok(_) => {}
                Err(error) => {
                    let address = &peer.address;
                    if responds_to_tls(address).await {
                        return Err(ReplicationError::Rejected(format!(
                            "a server that uses TLS responds at {address}, and may be a running node ({error}): pass this node's \
                             certificates with --certs DIR or -c FILE, or stop that server"
                        )));
                    }
                    warnings
                        .push(format!("{address} accepts connections but did not identify itself ({error})"));
                }
            }
        }

        if running.is_empty() { Ok(warnings) } else { Err(self.reject_for_running(&running)) }
    }

    /// The error that names the running nodes, and says what to do. `running` has whether each can vote.
    fn reject_for_running(&self, running: &BTreeMap<NodeId, bool>) -> ReplicationError {
        let can_vote = |node: NodeId| match running.get(&node) {
            Some(can_vote) => *can_vote,
            None => node == self.node && self.known_loss.is_none(),
        };
        let votes = self.voters.iter().flatten().filter(|node| can_vote(**node)).count();
        let advice = if 2 * votes > self.voters.len() {
            "with this node they are a majority, so start it as usual. To serve a backup separately, add --new-cluster"
        } else {
            "stop them, and name every node that stays with --survivors"
        };

        let nodes: Vec<_> = running.keys().map(NodeId::to_string).collect();
        ReplicationError::Rejected(format!(
            "other nodes of cluster {} respond ({}): {advice}",
            self.before.cluster_id,
            nodes.join(", ")
        ))
    }

    fn is_only_voter(&self) -> bool {
        self.voters == [Some(self.node)]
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
    let own = options.broker.id;
    let was_interrupted = is_interrupted(&options);
    let unopened = Unopened::offline(options.clone())?;
    let survivors = if recovery.survivors.is_empty() { vec![own] } else { recovery.survivors.clone() };
    let mut report = initial_report(&options, &unopened, recovery, &survivors, was_interrupted)?;

    let is_first = survivors[0] == own;
    let has_metadata = metadata_replica(&unopened).is_some();
    let is_recovered = if is_first {
        report.lost.is_empty() && report.is_only_voter() && !is_superseded(&options)
    } else {
        !has_metadata || is_superseded(&options)
    };

    let asks_bucket = is_first && !recovery.ignores_bucket && !report.is_new_cluster;
    let checked = match check_survivors(&options, &report, &survivors, has_metadata) {
        Err(reason) => Err(reason),
        Ok(()) if asks_bucket => {
            let loaded = Uploaded::load(&unopened, survivors.clone(), recovery.is_preview).await;
            loaded.map_err(|error| error.to_string())
        }
        Ok(()) => Ok(Uploaded::default()),
    };
    let uploaded = match checked {
        Ok(uploaded) => uploaded,
        Err(reason) => {
            unopened.close().await;
            return Err(ReplicationError::Rejected(reason));
        }
    };
    if is_recovered && !uploaded.is_ahead && !was_interrupted && !report.is_new_cluster {
        unopened.close().await;
        return Ok(report);
    }

    if !was_interrupted {
        markers::write(&options, RECOVERING, "")?;
    }
    if report.is_new_cluster {
        unopened.directory.set_cluster(&report.cluster_id)?;
    }

    if is_first {
        markers::remove(&options, SUPERSEDED)?;
        let (node, _) = unopened.open().await?;
        let recovered =
            take_over_cluster(&node.context, &survivors, &report.cluster_id, &uploaded, recovery.is_preview)
                .await;
        node.shutdown().await;
        report.partitions = recovered?;
    } else {
        let marked = markers::write(&options, SUPERSEDED, "");
        unopened.close().await;
        marked?;
    }

    // A surviving node may have been restored from a backup, and so may lack writes that its peers saw it acknowledge.
    // Reset the detection of lost writes to allow this.
    markers::remove(&options, PEER_PROGRESS_FILE)?;
    markers::remove(&options, REJOINING)?;
    markers::remove(&options, RECOVERING)?;
    Ok(Report { has_changed: true, ..report })
}

fn metadata_replica(unopened: &Unopened) -> Option<&RecoveredGroup> {
    unopened.groups.iter().find(|group| METADATA_REPLICAS.contains(&group.state.replica.0))
}

/// The report of a recovery that has not changed anything yet.
fn initial_report(
    options: &NodeOptions,
    unopened: &Unopened,
    recovery: &Recovery,
    survivors: &[NodeId],
    was_interrupted: bool,
) -> Result<Report, ReplicationError> {
    let own = options.broker.id;
    let image = &unopened.known;
    let mut report = Report {
        before: Arc::clone(image),
        node: own,
        lost: image.brokers.keys().copied().filter(|node| !survivors.contains(node)).collect(),
        ..Report::default()
    };

    if let Some(RecoveredGroup { state, .. }) = metadata_replica(unopened) {
        let node_of = |replica: ReplicaId| {
            if replica == state.replica {
                return Some(own);
            }
            image
                .brokers
                .keys()
                .copied()
                .find(|node| image.peer(*node).is_some_and(|peer| peer.replica == replica))
        };
        report.voters = crate::doctor::voters_of(state).into_iter().map(node_of).collect();
        report.metadata_end = state.end.last;
        report.known_loss = known_loss::read(options, state.replica)?;
    }

    let stored_id = &unopened.directory.meta().cluster_id;
    report.cluster_id = recovery.new_cluster.as_ref().unwrap_or(stored_id).clone();
    if let Some(new_id) = &recovery.new_cluster {
        let directory_has_old_id = new_id != stored_id;
        // A survivor other than the first keeps its old metadata until its next start, even after a complete run.
        let keeps_old_metadata = || is_superseded(options) && *new_id != image.cluster_id;
        // An interrupted run may have stored the new ID in the directory, but not yet in the metadata.
        report.is_new_cluster = directory_has_old_id || was_interrupted || keeps_old_metadata();
    }
    Ok(report)
}

/// Fails with the reason if the list of survivors does not fit this node's metadata.
fn check_survivors(
    options: &NodeOptions,
    report: &Report,
    survivors: &[NodeId],
    has_metadata: bool,
) -> Result<(), String> {
    let own = report.node;
    let brokers = &report.before.brokers;
    let is_first = survivors[0] == own;

    if !survivors.contains(&own) {
        return Err(format!("this is node {own}, which is not among the survivors"));
    }
    if is_first && !brokers.contains_key(&own) {
        return Err(format!("node {own} has no complete metadata: name another survivor first"));
    }

    // An earlier `alluvium recover` seems to have named this node first among the survivors. The node's replicas
    // therefore have terms high enough to override any other replica.
    if !is_first && report.is_only_voter() && !is_superseded(options) {
        return Err(format!(
            "node {own} is the metadata's only voter, as after a recovery with it first, which cannot be undone: name it first, or keep it off \
             and recover the others without it"
        ));
    }

    if has_metadata && let Some(node) = survivors.iter().find(|node| !brokers.contains_key(node)) {
        return Err(format!(
            "this node's metadata has no node {node}. If an earlier recovery removed it, keep it off, or recover it \
             separately with --new-cluster"
        ));
    }
    Ok(())
}

/// Drops the replicas that a topic had on lost nodes. If a partition has no replica left, it gets a new replica on node
/// `own`. Returns each partition's outcome.
fn drop_lost(
    topic: &mut TopicInfo,
    survivors: &[NodeId],
    own: NodeId,
    next_replica: &mut u64,
) -> Vec<Outcome> {
    let before = topic.clone();
    let factor = before.indexes().map(|index| before.wanted(index).count()).max();

    let mut outcomes = Vec::new();
    let assignments = topic.partitions.iter_mut().zip(&mut topic.replicas);
    for (index, (nodes, replicas)) in before.indexes().zip(assignments) {
        let former_count = nodes.len();
        (*nodes, *replicas) =
            nodes.iter().zip(&*replicas).filter(|(node, _)| survivors.contains(node)).unzip();
        if nodes.len() < former_count {
            topic.moves.pinned.remove(&index);
            topic.moves.former_factor = topic.moves.former_factor.max(factor);
        }

        // An earlier recovery may already have dropped voters, so count at least the former replication factor.
        let voters = before.counted_nodes(index).count().max(before.former_factor(index));
        let surviving_voters = before.counted_nodes(index).filter(|node| survivors.contains(node)).count();
        let outcome = match nodes[..] {
            [] => Outcome::Empty,
            [only] if only == own && surviving_voters == 1 && voters <= 2 => Outcome::Complete,
            [only] if only == own => Outcome::Served,
            _ if 2 * surviving_voters > voters => Outcome::KeepsMajority,
            _ => Outcome::NeedsElection,
        };
        outcomes.push(outcome);

        if outcome == Outcome::Empty {
            nodes.push(own);
            replicas.push(ReplicaId(*next_replica));
            *next_replica += 1;
        }
    }

    // List every replica in `added`, so that none of them initializes a Raft group. Each group either exists already or
    // will be started by an unclean election.
    topic.moves.added = topic.replicas.iter().flatten().copied().collect();
    topic.moves.joining.clear();
    topic.moves.replacements.clear();
    topic.moves.leaving.clear();
    outcomes
}

/// A partition, and the outcome that it has unless its replica turns out to be corrupt.
struct Planned<'a> {
    topic: &'a TopicInfo,
    index: i32,
    outcome: Outcome,
}

/// Writes the list of partitions that start empty to the recovery marker file. An earlier, interrupted recovery may
/// have listed partitions there already. Those partitions also get `Outcome::Empty`.
fn remember_empty(
    disk: &dyn Disk,
    data_dir: &Path,
    partitions: &mut [Planned<'_>],
) -> Result<(), LogStoreError> {
    let path = data_dir.join(RECOVERING);
    let listed = disk.open(&path, Access::Read).and_then(|file| file.read_all());
    let listed = listed.map_err(LogStoreError::io("read", &path))?;
    let listed: BTreeSet<&[u8]> = listed.split_inclusive(|byte| *byte == b'\n').collect();

    let mut list = String::new();
    for Planned { topic, index, outcome } in partitions {
        let line = format!("{}-{index}\n", topic.name);
        let started_empty = *outcome != Outcome::FromBucket && listed.contains(line.as_bytes());
        if *outcome == Outcome::Empty || started_empty {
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
    survivors: &[NodeId],
    cluster_id: &str,
    uploaded: &Uploaded,
    is_preview: bool,
) -> Result<Vec<PartitionReport>, ReplicationError> {
    if !has_complete_metadata(context)? {
        let reason = "this node was catching up, and its metadata is incomplete: name another survivor first";
        return Err(ReplicationError::Rejected(reason.to_owned()));
    }
    lead_alone(&context.metadata).await?;

    let mut image = context.store.advance()?;
    for record in &uploaded.records {
        Arc::make_mut(&mut image).apply(record.clone());
    }

    let mut records = Vec::new();
    let has_new_id = !cluster_id.is_empty() && cluster_id != image.cluster_id;
    if has_new_id {
        records.push(MetadataRecord::Cluster { id: cluster_id.to_owned() });
    }
    // The topics follow below, without their lost replicas.
    records.extend(
        uploaded.records.iter().filter(|record| !matches!(record, MetadataRecord::Topic(_))).cloned(),
    );
    records.extend(fence_others(context, &image, survivors, has_new_id));

    let mut next_replica = image.next_replica() + u64::from(SKIPPED_IDS);
    let mut partitions = Vec::new();
    for topic in image.topics.values() {
        let mut kept = TopicInfo::clone(topic);
        let outcomes = drop_lost(&mut kept, survivors, context.node_id(), &mut next_replica);
        for (index, mut outcome) in (0..).zip(outcomes) {
            let is_replaced = replace_if_behind(context, &mut kept, index, uploaded, &mut next_replica);
            if is_replaced {
                outcome = Outcome::FromBucket;
            }
            let outcome = allow_for_lost_tail(context, topic, index, outcome);
            partitions.push(Planned { topic, index, outcome });
        }
        records.push(MetadataRecord::Topic(kept));
    }
    records.push(MetadataRecord::Replicas { next: next_replica });
    records.push(MetadataRecord::ProducerIds { next: image.next_producer_id + i64::from(SKIPPED_IDS) });
    remember_empty(&*context.options.disk, &context.options.data_dir, &mut partitions)?;

    let change_lock = context.store.change_lock().await;
    for chunk in MetadataRecord::chunks(&records) {
        context.store.commit(&change_lock, chunk).await?;
    }
    context.replicas.reconcile(&context.metadata(), Confirmed).await.serve().await?;
    drop(change_lock);

    let fills = Semaphore::new(CONCURRENT_FILLS);
    let mut recoveries = Vec::new();
    for planned in partitions {
        recoveries.push(recover_partition(context, planned, uploaded, &fills, is_preview));
    }
    join_all(recoveries).await.into_iter().collect()
}

/// A trimmed metadata log begins with a copy of the whole state, its rewrite. A node that was installing a snapshot, or
/// has only a part of that copy, lacks topics and ACLs.
fn has_complete_metadata(context: &NodeContext) -> Result<bool, ReplicationError> {
    let Some(applied) = context.metadata.applied_offsets()? else { return Ok(false) };
    Ok(context.metadata.rewrite_end(applied.start).is_some())
}

/// With write caching, a power cut may have taken acknowledged records from this node too.
fn allow_for_lost_tail(context: &NodeContext, topic: &TopicInfo, index: i32, outcome: Outcome) -> Outcome {
    let local =
        topic.replica(index, context.node_id()).and_then(|replica| context.replicas.by_replica(replica));
    let has_lost_tail = local.is_some_and(|replica| replica.has_lost_tail());
    match outcome {
        Outcome::Complete if has_lost_tail => Outcome::Served,
        Outcome::KeepsMajority if has_lost_tail => Outcome::NeedsElection,
        other => other,
    }
}

/// Fills the local replica from the bucket if that is planned, and lets it lead unless other survivors have replicas.
async fn recover_partition(
    context: &NodeContext,
    planned: Planned<'_>,
    uploaded: &Uploaded,
    fills: &Semaphore,
    is_preview: bool,
) -> Result<PartitionReport, ReplicationError> {
    let Planned { topic, index, mut outcome } = planned;
    let local = context.partition(topic.id, index);
    let mut end_offset = local.as_ref().and_then(|replica| replica.open_log()).map(|log| log.next_offset());

    if outcome == Outcome::FromBucket
        && let Some(replica) = &local
    {
        end_offset = Some(uploaded.manifests[&replica.key()].manifest.end);
        if !is_preview {
            let _turn = fills.acquire().await;
            replica.fill_from_own_archive().await.map_err(|error| {
                ReplicationError::Rejected(format!(
                    "{replica:?}: {error}. Run the command again; its former replica is in unclaimed/"
                ))
            })?;
        }
    }

    if !matches!(outcome, Outcome::KeepsMajority | Outcome::NeedsElection) {
        match &local {
            Some(replica) if replica.is_online() => lead_alone(replica).await?,
            _ => outcome = Outcome::Corrupt,
        }
    }
    Ok(PartitionReport { topic: Arc::clone(&topic.name), partition: index, end_offset, outcome })
}

/// Builds the metadata records that remove the lost nodes from the cluster. The records also assign a new metadata
/// replica to each of the other surviving nodes.
fn fence_others(
    context: &NodeContext,
    image: &MetadataImage,
    survivors: &[NodeId],
    forgets_addresses: bool,
) -> Vec<MetadataRecord> {
    let first_unused = context.fresh_metadata_replica(image);

    // Nodes may have joined without this one's knowledge. One record fences them all, by their metadata replica IDs.
    let fence = ReplicaId(first_unused.0 + SKIPPED_METADATA_REPLICAS);
    let gone = Gone { node: NO_NODE, replica: fence };
    let mut records = vec![MetadataRecord::BrokerGone { directory: UNKNOWN_DIRECTORIES, gone }];

    // This data directory may be a copy, and the original node may still be running at the old address. So clear this
    // node's old address. If there are several survivors, startup blocks all old addresses instead.
    if forgets_addresses
        && survivors.len() < 2
        && let Some(own) = image.brokers.get(&context.node_id())
    {
        let peer = own.peer.clone().map(|peer| PeerInfo { address: String::new(), ..peer });
        records.push(MetadataRecord::Broker(BrokerInfo { peer, ..own.clone() }));
    }

    let mut next = ReplicaId(fence.0 + 1);
    for broker in image.brokers.values().filter(|broker| broker.id != context.node_id()) {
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
            undeleted: None,
        });
        let run = |outcomes: [Outcome; 2]| {
            let mut partitions = [
                Planned { topic: &topic, index: 1, outcome: outcomes[0] },
                Planned { topic: &topic, index: 11, outcome: outcomes[1] },
            ];
            remember_empty(&RealDisk, data.path(), &mut partitions).unwrap();
            partitions.map(|planned| planned.outcome)
        };
        assert_eq!(run([Outcome::Served, Outcome::Empty]), [Outcome::Served, Outcome::Empty]);
        for _ in 0..2 {
            assert_eq!(run([Outcome::Served; 2]), [Outcome::Served, Outcome::Empty]);
        }
    }
}
