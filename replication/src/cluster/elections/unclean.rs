//! Unclean elections: a partition that has lost its majority continues from its best surviving replica.
//!
//! ```text
//!  controller   asks the replicas where their logs end -> commits an assignment of the winner and new replicas
//!  winner       sees that assignment, and so rejects the old members -> makes itself the only voter -> leads
//!  afterwards   the leader adds the new replicas, as in any reassignment
//! ```
//! An election that was interrupted leaves the partition offline, and is repeated from the start.
//!
//! The bucket of tiered storage is a candidate too. If it has records that the best replica lacks, that node gets a new
//! replica, which is filled from the bucket. In `LeadAlone`, its ID has the highest bit set. In `LogEnds`, that bit asks
//! for the local start offset instead of the end offset, and the next bit for the log start offset.
//!
//! ```text
//!  LogEnds     { u64 replica }  ->  { u64 replica | u64 term | u64 index + 1 | i64 end offset | u8 flags | u32 sets { u32 voters { u64 } } }
//!  LeadAlone   i64 metadata offset | { u64 replica }
//! ```

pub(crate) mod lost_tails;
pub(crate) mod undeleted;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    ops::Range,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::{Buf, BufMut, Bytes, BytesMut, TryGetError};
use futures_util::{FutureExt, future::join_all};
use log_store::{LogId, ReplicaId, Vote, coverage};
use openraft::{
    EmptyNode,
    raft::{AppendEntriesRequest, AppendEntriesResponse},
};
use tokio::sync::Semaphore;

use super::uploaded::{Behind, CONCURRENT_FILLS, check_all, is_bucket_ahead, manifests};
use crate::{
    NodeId, Partition, ReplicationError,
    archive::store::Stored,
    cluster::placement::Plan,
    context::NodeContext,
    controller::Controller,
    lock,
    membership::Membership,
    metadata::{MetadataError, NO_REPLICA, TopicInfo},
    partition::{Health, PartitionKey, election::UNCLEAN_EPOCH_STEP},
    peers::{Failure, NodeRequest, TIMEOUT, unreachable},
    raft::entry::{Payload, RaftEntry, to_raft, vote_to_raft},
    tasks,
};

/// Timeout for the winner to become leader.
const LEAD_TIMEOUT: Duration = Duration::from_secs(60);

/// A bit of a replica ID in `LeadAlone`: the replica must first be filled from the bucket.
const FROM_BUCKET: u64 = 1 << 63;
/// Bits of a replica ID in `LogEnds`, which ask for another offset than the end offset.
const LOCAL_START: u64 = 1 << 63;
const LOG_START: u64 = 1 << 62;

/// The flags of a log end.
const CORRUPT: u8 = 1;
const LOST_TAIL: u8 = 2;
const LEADER: u8 = 4;

/// Each partition's manifest, or why the bucket cannot be a candidate.
type Uploaded = HashMap<PartitionKey, Result<Stored, ReplicationError>>;

/// The outcome of `UncleanElections::elect`.
struct Elected {
    /// One result for each requested partition.
    results: Vec<Result<UncleanElection, NotElected>>,
    /// The replicas that the bucket replaces.
    behind: Vec<Behind>,
}

/// The offsets of each partition whose objects were checked.
type Checked = HashMap<PartitionKey, Range<i64>>;

/// How far `UncleanElections::elect` goes.
#[derive(Clone, Copy)]
enum Stage<'a> {
    /// It only chooses the winners.
    Preview,
    /// It also commits the choice. The bucket replaces a replica only if that still has the offsets that were checked.
    Commit(&'a Checked),
}

#[derive(Clone, Copy)]
pub(crate) struct Mode {
    /// Only report what would happen.
    pub(crate) is_preview: bool,
    pub(crate) ignores_bucket: bool,
}

/// Whether an unclean election loses records acknowledged with `acks=all`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// No loss: every possible majority included a survivor.
    None,
    /// Records may be lost, because the lost replicas could have formed a majority that included no survivor.
    Possible,
    /// The partition starts empty.
    All,
}

/// The result of an unclean election, or its preview.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UncleanElection {
    /// The new leader's node.
    pub node: NodeId,
    /// The new leader's log end offset.
    pub end_offset: i64,
    pub loss: Loss,
    /// Whether the partition continues from the bucket, which is ahead of all online replicas.
    pub is_from_bucket: bool,
}

/// Why no unclean election is held.
#[derive(Clone, Debug, thiserror::Error)]
pub enum NotElected {
    /// The partition has a leader, or will elect one.
    #[error("a majority of its replicas is online")]
    NotNeeded,
    /// No replica can lead now.
    #[error("{0}")]
    Unavailable(String),
    /// The partition is unknown, or the controller could not commit.
    #[error(transparent)]
    Metadata(#[from] MetadataError),
}

/// A replica's response to `LogEnds`.
#[derive(Clone, Debug, PartialEq, Eq)]
struct LogEnd {
    last: Option<LogId>,
    offset: i64,
    is_corrupt: bool,
    /// The machine restarted with write caching on, so the log may lack entries that the replica has acknowledged. See
    /// `partition::lost_tail`.
    has_lost_tail: bool,
    /// Known only for a topic with write caching.
    is_leader: bool,
    /// The voter sets: two during joint consensus, otherwise one.
    voter_sets: Vec<BTreeSet<u64>>,
}

fn put_log_end(out: &mut BytesMut, replica: ReplicaId, end: &LogEnd) {
    let (term, next) = end.last.map_or((0, 0), |last| (last.term, last.index + 1));
    out.put_u64(replica.0);
    out.put_u64(term);
    out.put_u64(next);
    out.put_i64(end.offset);

    let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
    out.put_u8(
        flag(end.is_corrupt, CORRUPT) | flag(end.has_lost_tail, LOST_TAIL) | flag(end.is_leader, LEADER),
    );

    out.put_u32(end.voter_sets.len() as u32);
    for voters in &end.voter_sets {
        out.put_u32(voters.len() as u32);
        for voter in voters {
            out.put_u64(*voter);
        }
    }
}

fn get_log_ends(mut bytes: Bytes) -> Result<HashMap<ReplicaId, LogEnd>, TryGetError> {
    let mut ends = HashMap::new();
    while !bytes.is_empty() {
        let replica = bytes.try_get_u64()?;
        let term = bytes.try_get_u64()?;
        let next_index = bytes.try_get_u64()?;
        let offset = bytes.try_get_i64()?;
        let flags = bytes.try_get_u8()?;

        let mut voter_sets = Vec::new();
        for _ in 0..bytes.try_get_u32()? {
            let voter_count = bytes.try_get_u32()?;
            voter_sets.push((0..voter_count).map(|_| bytes.try_get_u64()).collect::<Result<_, _>>()?);
        }

        let end = LogEnd {
            last: next_index.checked_sub(1).map(|index| LogId { term, index }),
            offset,
            is_corrupt: flags & CORRUPT != 0,
            has_lost_tail: flags & LOST_TAIL != 0,
            is_leader: flags & LEADER != 0,
            voter_sets,
        };
        ends.insert(ReplicaId(replica), end);
    }
    Ok(ends)
}

/// Picks the winner of an unclean election among a partition's `replicas`. `ends` holds the log end of each online
/// replica. `all_respond` is true if every replica's node is up.
fn choose<'a>(
    replicas: &[ReplicaId],
    ends: &'a HashMap<ReplicaId, LogEnd>,
    all_respond: bool,
) -> Result<(ReplicaId, &'a LogEnd, Loss), NotElected> {
    let online = || replicas.iter().filter_map(|replica| Some((*replica, ends.get(replica)?)));
    // Reverse, so that the preferred leader wins a tie: `max_by_key` returns the last maximum.
    let best = online().rev().max_by_key(|(_, end)| (end.last, !end.is_corrupt));
    let Some((winner, end)) = best.filter(|(_, end)| end.last.is_some() || all_respond) else {
        let reason = "no replica with records is online. Start a node that has one; if none is left, start empty nodes under their IDs";
        return Err(NotElected::Unavailable(reason.to_owned()));
    };

    // A replica with a lost tail does not help to elect a leader while another replica is absent.
    let is_tail_found = online().count() == replicas.len() || online().any(|(_, end)| end.is_leader);
    let counts = |end: &LogEnd| is_tail_found || !end.has_lost_tail;
    let online_voters = |voters: &BTreeSet<u64>| {
        online().filter(|(replica, end)| voters.contains(&replica.0) && counts(end)).count()
    };
    let knows_voters = !end.voter_sets.is_empty();
    if knows_voters && end.voter_sets.iter().all(|voters| 2 * online_voters(voters) > voters.len()) {
        return Err(NotElected::NotNeeded);
    }

    // Half of the voters overlap with every majority, so one of them has each committed entry.
    let is_half_online =
        knows_voters && end.voter_sets.iter().all(|voters| 2 * online_voters(voters) >= voters.len());
    let loss = match end.last {
        None => Loss::All,
        Some(_) if !end.is_corrupt && is_half_online => Loss::None,
        Some(_) => Loss::Possible,
    };
    Ok((winner, end, loss))
}

/// Forces this replica to be its Raft group's only voter, keeping its whole log, and waits until it is leader.
pub(crate) async fn lead_alone(partition: &Arc<Partition>) -> Result<(), ReplicationError> {
    let failed =
        |error: String| ReplicationError::Storage(format!("unclean election of {partition:?}: {error}"));
    let Some(raft_handle) = partition.awake().await else { return Err(partition.reject()) };
    if !partition.is_online() {
        drop(raft_handle);
        return Err(partition.reject());
    }

    // Raft cannot change the voters without a majority. So pass the membership entry to the local Raft task in a
    // made-up AppendEntries request, as if a leader of a later term had sent it.
    let last = partition.log().last_log_id();
    let voted_term = partition.vote().map_or(0, |vote| vote.term);
    let term = voted_term.max(last.map_or(0, |last| last.term)) + UNCLEAN_EPOCH_STEP;
    if i32::try_from(term + UNCLEAN_EPOCH_STEP).is_err() {
        return Err(failed("its leader epochs are used up".to_owned()));
    }

    let log_id = to_raft(LogId { term, index: last.map_or(0, |last| last.index + 1) });
    let own = partition.replica().0;
    let voters =
        openraft::Membership::new(vec![BTreeSet::from([own])], BTreeMap::from([(own, EmptyNode {})]));
    let payload = Payload::Membership(voters.map_err(|error| failed(error.to_string()))?);
    let request = AppendEntriesRequest {
        vote: vote_to_raft(Vote { term, node: NO_REPLICA.0, committed: true }),
        prev_log_id: last.map(to_raft),
        entries: vec![RaftEntry { log_id, payload }],
        leader_commit: Some(log_id),
    };
    match raft_handle.append_entries(request).await.map_err(|error| failed(error.to_string()))? {
        AppendEntriesResponse::Success => {}
        other => return Err(failed(other.to_string())),
    }

    let is_applied = || {
        let last_applied = partition.applied().last;
        last_applied.is_some_and(|applied| applied.term >= term)
    };
    while partition.is_online() && !is_applied() {
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    raft_handle.trigger().elect(false).await.map_err(|error| failed(error.to_string()))?;
    partition.serving().await
}

/// Runs both sides of an unclean election: the controller's side, and the side of a node that hosts a candidate
/// replica.
pub(crate) struct UncleanElections {
    context: Arc<NodeContext>,
    membership: Arc<Membership>,
    controller: Arc<Controller>,
    /// How many unclean elections this node has held as the controller.
    held: AtomicU64,
    /// The local replicas that are being filled from the bucket.
    filling: Arc<Mutex<BTreeSet<ReplicaId>>>,
    fills: Arc<Semaphore>,
}

impl UncleanElections {
    pub(crate) fn new(
        context: &Arc<NodeContext>,
        membership: &Arc<Membership>,
        controller: &Arc<Controller>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            membership: Arc::clone(membership),
            controller: Arc::clone(controller),
            held: Default::default(),
            filling: Arc::default(),
            fills: Arc::new(Semaphore::new(CONCURRENT_FILLS)),
        })
    }

    pub(crate) fn held_count(&self) -> u64 {
        self.held.load(Ordering::Relaxed)
    }

    /// Responds to [`NodeRequest::LogEnds`]. Replicas that are offline are left out.
    pub(crate) fn log_ends(&self, mut replicas: Bytes) -> Bytes {
        let mut out = BytesMut::new();
        while let Ok(replica) = replicas.try_get_u64().map(ReplicaId) {
            let asked = replica.0 & (LOCAL_START | LOG_START);
            let named = self.context.replicas.by_replica(ReplicaId(replica.0 & !asked));
            let Some(partition) = named.filter(|partition| partition.is_online()) else { continue };

            let log = partition.log();
            let is_corrupt = partition.health() == Health::Corrupt;
            let mut voter_sets = partition.voter_sets();
            voter_sets.retain(|voters| !voters.is_empty());
            if lock(&self.filling).contains(&replica) {
                // It will lead. Another election would start its download again.
                voter_sets = vec![BTreeSet::from([replica.0])];
            }

            let offset = match asked {
                LOCAL_START => log.log_start(),
                LOG_START => partition.checkpoint_marks().log_start,
                _ => log.next_offset(),
            };
            // A leader's log is complete only from its election on, so it is read afterwards.
            let is_leader = partition.uses_caching() && partition.is_elected();
            let has_lost_tail = partition.has_lost_tail();
            let end =
                LogEnd { last: log.last_log_id(), offset, is_corrupt, has_lost_tail, is_leader, voter_sets };
            put_log_end(&mut out, replica, &end);
        }
        out.freeze()
    }

    /// Responds to [`NodeRequest::LeadAlone`].
    pub(crate) async fn lead_alone(&self, mut request: Bytes) -> Result<(), ReplicationError> {
        let offset = request.try_get_i64().map_err(|error| ReplicationError::Storage(error.to_string()))?;
        self.context.wait_for_metadata(offset).await.ok_or(ReplicationError::NotLeader)?;
        // Wait for the metadata change lock: its holder may still be applying the metadata up to `offset`.
        drop(self.context.store.change_lock().await);
        let image = self.context.metadata();

        let replicas: Vec<_> = std::iter::from_fn(|| request.try_get_u64().ok()).collect();
        let led = replicas.into_iter().map(async |replica| {
            let is_from_bucket = replica & FROM_BUCKET != 0;
            let replica = replica & !FROM_BUCKET;
            let partition =
                self.context.replicas.by_replica(ReplicaId(replica)).ok_or(ReplicationError::TopicDeleted)?;
            let topic =
                image.topics_by_id.get(&partition.topic_id()).ok_or(ReplicationError::TopicDeleted)?;

            // A delayed request must not remove voters that were added in the meantime.
            let others = partition.voters().into_iter().filter(|voter| *voter != replica);
            if others.map(ReplicaId).any(|voter| topic.replicas_of(partition.index()).contains(&voter)) {
                return Ok(());
            }

            if is_from_bucket { self.lead_from_bucket(partition).await } else { lead_alone(&partition).await }
        });
        join_all(led).await.into_iter().collect()
    }

    /// Fills a replica from the bucket, and makes it the leader. The work is spawned, so that it goes on if the request
    /// times out.
    async fn lead_from_bucket(&self, partition: Arc<Partition>) -> Result<(), ReplicationError> {
        // After a restart, a replica knows neither its settings nor its directory in the bucket until it is reconciled.
        let reconciled = self.context.replicas.partition(partition.topic_id(), partition.index());
        if !reconciled.is_some_and(|reconciled| Arc::ptr_eq(&reconciled, &partition)) {
            return Err(ReplicationError::NotLeader);
        }

        let is_first_request = lock(&self.filling).insert(partition.replica());
        if !is_first_request {
            return Err(ReplicationError::NotLeader);
        }

        let filling = Arc::clone(&self.filling);
        let fills = Arc::clone(&self.fills);
        let led = tasks::spawn(async move {
            let _turn = fills.acquire().await;
            let led = async {
                partition.fill_from_own_archive().await?;
                lead_alone(&partition).await
            };
            let led = led.await;
            lock(&filling).remove(&partition.replica());
            led.inspect_err(
                |error| {
                    if partition.is_being_undeleted() {
                        tracing::warn!(?partition, %error, "an undeleted partition was not filled from the bucket; will retry");
                    } else {
                        tracing::error!(?partition, %error, "the unclean election must be repeated; any former replica is in unclaimed/");
                    }
                },
            )
        });
        led.await.unwrap_or(Err(ReplicationError::Stopping))
    }

    /// Sends each node, possibly including this one, a request consisting of `head` followed by that node's replica
    /// IDs.
    async fn request_for_replicas(
        &self,
        node_request: NodeRequest,
        head: &[u8],
        replicas: impl Iterator<Item = (NodeId, ReplicaId)>,
    ) -> BTreeMap<NodeId, Result<Bytes, Failure>> {
        let mut bodies: BTreeMap<NodeId, BytesMut> = BTreeMap::new();
        for (node, replica) in replicas {
            bodies.entry(node).or_insert_with(|| head.into()).put_u64(replica.0);
        }

        let timeout = if node_request == NodeRequest::LeadAlone { LEAD_TIMEOUT } else { TIMEOUT };
        let send_request = async |node: NodeId, body: Bytes| {
            if node != self.context.node_id()
                && let Some(peer_transport) = &self.context.peer_transport
            {
                let address = peer_transport.registry.address_of_node(node).ok_or(Failure::Down)?;
                return peer_transport.send_request(&address, node_request, body, timeout).await;
            }
            match node_request {
                NodeRequest::LeadAlone => {
                    self.lead_alone(body).await.map(|()| Bytes::new()).map_err(unreachable)
                }
                _ => Ok(self.log_ends(body)),
            }
        };

        let requests = bodies
            .into_iter()
            .map(|(node, body)| send_request(node, body.freeze()).map(move |response| (node, response)));
        join_all(requests).await.into_iter().collect()
    }

    /// Runs an unclean election for each given partition that has lost its majority.
    pub(crate) async fn elect_unclean(
        self: &Arc<Self>,
        partitions: Vec<PartitionKey>,
        mode: Mode,
    ) -> Vec<Result<UncleanElection, NotElected>> {
        let unclean = Arc::clone(self);
        let count = partitions.len();
        let held = self
            .controller
            .run_to_completion(async move { unclean.hold_unclean_elections(partitions, mode).await })
            .await;
        held.unwrap_or_else(|error| vec![Err(error.into()); count])
    }

    async fn hold_unclean_elections(
        &self,
        partitions: Vec<PartitionKey>,
        mode: Mode,
    ) -> Result<Vec<Result<UncleanElection, NotElected>>, MetadataError> {
        // The bucket is read without the metadata's lock, so that one that hangs holds up no other change.
        let image = self.context.metadata();
        let asked = if mode.ignores_bucket { &[] } else { &partitions[..] };
        let mut uploaded: Uploaded = match manifests(&image, self.context.archive(), asked).await {
            Ok(all) => all.into_iter().map(|(key, stored)| (key, Ok(stored))).collect(),
            Err(error) => asked.iter().map(|key| (*key, Err(error.clone()))).collect(),
        };

        // A preview shows which replicas the bucket would replace. Check that their records can be downloaded.
        let mut checked = Checked::new();
        if uploaded.values().any(Result::is_ok) {
            let Elected { behind, .. } = self.elect(&partitions, &uploaded, Stage::Preview).await?;
            let defaults = self.context.replicas.log_defaults(&image);
            let results = check_all(&behind, &self.context.archive()?, &defaults, mode.is_preview).await;
            for (replica, result) in behind.into_iter().zip(results) {
                let key = (replica.topic.id, replica.partition);
                checked.insert(key, replica.local_offsets);
                if let Err(error) = result {
                    uploaded.insert(key, Err(error));
                }
            }
        }

        let stage = if mode.is_preview { Stage::Preview } else { Stage::Commit(&checked) };
        Ok(self.elect(&partitions, &uploaded, stage).await?.results)
    }

    /// Chooses each partition's winner, commits the new assignments, and tells the winners to lead. A preview only
    /// chooses.
    async fn elect(
        &self,
        partitions: &[PartitionKey],
        uploaded: &Uploaded,
        stage: Stage<'_>,
    ) -> Result<Elected, MetadataError> {
        let change_lock = self.controller.change_lock().await?;
        let image = self.context.metadata();
        let down = BTreeSet::clone(&self.membership.down_nodes());
        let look_up = |(topic, index): PartitionKey| {
            let topic = image.topics_by_id.get(&topic).filter(|topic| topic.indexes().contains(&index));
            Ok::<_, NotElected>((topic.ok_or(MetadataError::UnknownTopic)?, index))
        };
        let partitions: Vec<_> = partitions.iter().copied().map(look_up).collect();

        let replicas = partitions.iter().flatten().flat_map(|(topic, index)| placed_replicas(topic, *index));
        let live_replicas: Vec<_> = replicas.filter(|(node, _)| self.membership.is_alive(*node)).collect();
        let reports = self.request_log_ends(live_replicas, !uploaded.is_empty()).await;

        let alive = image.brokers.keys().copied().filter(|node| self.membership.is_alive(*node)).collect();
        let mut decisions = Decisions {
            reports,
            down,
            uploaded,
            stage,
            plan: Plan::among(&image, alive),
            chosen: BTreeSet::new(),
            winners: Vec::new(),
            names: Vec::new(),
            behind: Vec::new(),
        };
        let mut results = Vec::with_capacity(partitions.len());
        for partition in partitions {
            results.push(partition.and_then(|(topic, index)| decisions.decide(topic, index)));
        }
        let Decisions { plan, winners, names, behind, .. } = decisions;
        if matches!(stage, Stage::Preview) || winners.is_empty() {
            return Ok(Elected { results, behind });
        }

        self.controller.commit_and_reconcile(&change_lock, &plan.into_records()).await?;
        drop(change_lock);
        self.held.fetch_add(names.len() as u64, Ordering::Relaxed);
        coverage::mark("an unclean election");
        self.context.note_possible_loss("unclean leader election: acknowledged records may be lost", names);

        let metadata_offset = self.context.metadata().next_offset.to_be_bytes();
        let responses =
            self.request_for_replicas(NodeRequest::LeadAlone, &metadata_offset, winners.into_iter()).await;
        let results = results.into_iter().map(|result| confirmed(result?, &responses)).collect();
        Ok(Elected { results, behind })
    }

    /// The replicas that an online replica of these partitions counts as voters.
    pub(crate) async fn known_voters(&self, partitions: &[(&TopicInfo, i32)]) -> BTreeSet<ReplicaId> {
        let replicas = partitions.iter().flat_map(|(topic, index)| placed_replicas(topic, *index));
        let live_replicas = replicas.filter(|(node, _)| self.membership.is_alive(*node)).collect();

        let reports = self.request_log_ends(live_replicas, false).await;
        reports.ends.into_values().flat_map(|end| end.voter_sets).flatten().map(ReplicaId).collect()
    }

    /// Asks replicas, given as (node, replica), where their logs end and, `with_starts`, also where they start.
    async fn request_log_ends(&self, mut replicas: Vec<(NodeId, ReplicaId)>, with_starts: bool) -> Reports {
        if with_starts {
            for (node, replica) in replicas.clone() {
                replicas.extend([LOCAL_START, LOG_START].map(|bit| (node, ReplicaId(replica.0 | bit))));
            }
        }
        let responses = self.request_for_replicas(NodeRequest::LogEnds, &[], replicas.into_iter()).await;

        let mut reports = Reports::default();
        for (node, response) in responses {
            if let Some(ends) = response.ok().and_then(|bytes| get_log_ends(bytes).ok()) {
                reports.ends.extend(ends);
                reports.responding.insert(node);
            }
        }
        reports
    }
}

/// A partition's replicas as (node, replica).
fn placed_replicas(topic: &TopicInfo, index: i32) -> Vec<(NodeId, ReplicaId)> {
    let replicas = topic.replicas_of(index).iter();
    replicas.filter_map(|replica| Some((topic.node_of(index, *replica)?, *replica))).collect()
}

/// Fails an election if the `LeadAlone` request to its winner's node has failed.
fn confirmed(
    election: UncleanElection,
    responses: &BTreeMap<NodeId, Result<Bytes, Failure>>,
) -> Result<UncleanElection, NotElected> {
    let node = election.node;
    let Some(Err(failure)) = responses.get(&node) else { return Ok(election) };

    let reason = if election.is_from_bucket {
        format!(
            "node {node} does not lead yet ({failure}), and may still be downloading: see its log, and try again if it has failed"
        )
    } else {
        format!("node {node} has not confirmed that it leads ({failure}): try again")
    };
    Err(NotElected::Unavailable(reason))
}

/// The responses to `LogEnds`.
#[derive(Default)]
struct Reports {
    ends: HashMap<ReplicaId, LogEnd>,
    /// The nodes that have responded, even if their replicas are offline.
    responding: BTreeSet<NodeId>,
}

impl Reports {
    /// A replica's `LOCAL_START` or `LOG_START`, or 0 if its node is too old to report it.
    fn start_offset(&self, replica: ReplicaId, bit: u64) -> i64 {
        self.ends.get(&ReplicaId(replica.0 | bit)).map_or(0, |end| end.offset)
    }
}

/// What the controller knows about the partitions of one request, and what it has decided so far.
struct Decisions<'a> {
    reports: Reports,
    /// The nodes that are known to be down.
    down: BTreeSet<NodeId>,
    uploaded: &'a Uploaded,
    stage: Stage<'a>,
    plan: Plan,
    /// The winning replicas. A partition that the request names twice is planned only once.
    chosen: BTreeSet<ReplicaId>,
    /// The (node, replica) pairs to send `LeadAlone` for.
    winners: Vec<(NodeId, ReplicaId)>,
    names: Vec<String>,
    behind: Vec<Behind>,
}

impl Decisions<'_> {
    /// Chooses a partition's winner, and plans its new assignment.
    fn decide(&mut self, topic: &Arc<TopicInfo>, index: i32) -> Result<UncleanElection, NotElected> {
        let reports = &self.reports;
        let nodes = placed_replicas(topic, index).into_iter().map(|(node, _)| node);
        let silent: Vec<NodeId> = nodes.filter(|node| !reports.responding.contains(node)).collect();
        let choice = choose(topic.replicas_of(index), &reports.ends, silent.is_empty());
        if !matches!(choice, Err(NotElected::NotNeeded))
            && let Some(node) = silent.iter().find(|node| !self.down.contains(node))
        {
            let reason = format!(
                "node {node} did not report its replica, and is not yet known to be down: try again in a few seconds"
            );
            return Err(NotElected::Unavailable(reason));
        }
        let (winner, end, loss) = choice?;
        let node = topic.node_of(index, winner).ok_or(MetadataError::UnknownTopic)?;
        let mut election = UncleanElection { node, end_offset: end.offset, loss, is_from_bucket: false };

        let key = (topic.id, index);
        // A replica without voters was being filled from the bucket, and may lack its last markers.
        let own_end = if end.voter_sets.is_empty() { 0 } else { end.offset };
        match self.uploaded.get(&key) {
            Some(Err(error)) => return Err(NotElected::Unavailable(error.to_string())),
            Some(Ok(stored)) if is_bucket_ahead(stored, end.last, own_end) => {
                let log_start = reports.start_offset(winner, LOG_START);
                let local_offsets = reports.start_offset(winner, LOCAL_START)..own_end;
                if let Stage::Commit(checked) = self.stage
                    && checked.get(&key) != Some(&local_offsets)
                {
                    let reason = "its replicas changed while the bucket was checked: try again";
                    return Err(NotElected::Unavailable(reason.to_owned()));
                }

                self.behind.push(Behind {
                    topic: Arc::clone(topic),
                    partition: index,
                    log_start,
                    local_offsets,
                });
                election = UncleanElection {
                    node,
                    end_offset: stored.manifest.end,
                    loss: Loss::Possible,
                    is_from_bucket: true,
                };
            }
            _ => {}
        }

        let is_new = self.chosen.insert(winner);
        if is_new {
            self.plan.keep_only(topic, index, winner, |replica| reports.ends.contains_key(&replica));
            let leader = if election.is_from_bucket {
                let replacement = self.plan.replace_winner(topic, index, winner, own_end > 0);
                ReplicaId(replacement.0 | FROM_BUCKET)
            } else {
                winner
            };
            self.winners.push((node, leader));
            self.names.push(format!("{}-{index}", topic.name));
        }
        Ok(election)
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection, option, prelude::*};

    use super::*;

    /// Replicas 1 to `count` are voters, and replica 9 is a learner. `online` lists (replica, last index).
    fn chosen(count: u64, online: &[(u64, Option<u64>)], all_respond: bool) -> Result<(u64, Loss), String> {
        let end = |index: Option<u64>| LogEnd {
            last: index.map(|index| LogId { term: 1, index }),
            offset: 0,
            has_lost_tail: false,
            is_leader: false,
            is_corrupt: false,
            voter_sets: index.map(|_| (1..=count).collect()).into_iter().collect(),
        };
        let ends = online.iter().map(|(replica, index)| (ReplicaId(*replica), end(*index))).collect();
        let replicas: Vec<_> = (1..=count).chain([9]).map(ReplicaId).collect();
        choose(&replicas, &ends, all_respond).map(|(it, _, loss)| (it.0, loss)).map_err(|it| it.to_string())
    }

    #[test]
    fn the_longest_log_wins_unless_a_majority_is_online() {
        assert_eq!(chosen(2, &[(2, Some(5))], false), Ok((2, Loss::None)));
        assert_eq!(chosen(3, &[(2, Some(5)), (9, None)], false), Ok((2, Loss::Possible)));
        assert_eq!(chosen(5, &[(1, Some(5)), (4, Some(7))], false), Ok((4, Loss::Possible)));
        assert_eq!(chosen(3, &[(9, None)], true), Ok((9, Loss::All)));
        assert!(chosen(3, &[(9, None)], false).unwrap_err().contains("no replica with records"));
        assert!(chosen(3, &[(1, Some(1)), (3, Some(5))], false).unwrap_err().contains("majority"));
    }

    proptest! {
        #[test]
        fn log_ends_round_trip(
            (replica, offset, is_corrupt) in any::<(u64, i64, bool)>(),
            last in option::of((any::<u64>(), 0..u64::MAX)),
            voter_sets in collection::vec(collection::btree_set(any::<u64>(), 0..4), 0..3),
            noise in collection::vec(any::<u8>(), 0..80),
        ) {
            let last = last.map(|(term, index)| LogId { term, index });
            let end = LogEnd { last, offset, is_corrupt, has_lost_tail: offset % 2 == 0, is_leader: offset % 3 == 0, voter_sets };
            let mut bytes = BytesMut::new();
            put_log_end(&mut bytes, ReplicaId(replica), &end);
            prop_assert_eq!(get_log_ends(bytes.freeze()), Ok(HashMap::from([(ReplicaId(replica), end)])));
            let _ = get_log_ends(noise.into());
        }
    }
}
