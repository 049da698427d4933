//! Answers the Raft requests of other nodes for the replicas on this node.

use std::{fmt::Display, sync::Arc, time::Duration};

use log_store::{LogId, ReplicaId};
use openraft::{
    AnyError,
    errors::Unreachable,
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest, VoteRequest,
        VoteResponse,
    },
    type_config::alias::{SnapshotOf, VoteOf},
};

use super::Replicas;
use crate::{
    Partition, lock,
    partition::hibernation::Awake,
    raft::{
        entry::{TypeConfig, from_raft, to_raft, vote_from_raft, vote_to_raft},
        snapshot::SnapshotContents,
    },
};

/// The answer to a peer. An error tells it that this replica cannot be reached at the moment.
type Reply<T> = Result<T, Unreachable<TypeConfig>>;

impl Replicas {
    /// Appends a leader's entries. `is_needed` tells whether a partition lacks a majority with free space.
    pub(crate) async fn append(
        &self,
        replica: ReplicaId,
        request: AppendEntriesRequest<TypeConfig>,
        is_needed: impl FnOnce(&Partition) -> bool,
    ) -> Reply<AppendEntriesResponse<TypeConfig>> {
        self.wait_for(replica).await;
        let partition = self.asked(replica, &request.vote)?;
        let named = request.prev_log_id.iter().chain(request.entries.iter().map(|entry| &entry.log_id));
        self.check_leader(&partition, &request.vote, named.map(from_raft))?;
        partition.takeover().observe(&request);
        if self.progress.has_withdrawn() && !request.entries.is_empty() {
            return Err(refused("the disk is stalled".to_owned()));
        }
        if !partition.is_internal()
            && let Err(full) = self.space.admit()
            && let bytes @ 1.. = new_bytes(&partition, &request)
        {
            // Without these entries nothing after them commits, not even the trim that would free space.
            let admitted =
                if is_needed(&partition) { self.space.admit_from_reserve(bytes) } else { Err(full) };
            admitted.map_err(ended)?;
        }
        let core = core(&partition).await?;
        core.append_entries(request).await.inspect_err(|_| partition.check(&core)).map_err(ended)
    }

    /// Votes for a candidate. With `before`, only says whether it would.
    pub(crate) async fn vote(
        &self,
        replica: ReplicaId,
        request: VoteRequest<TypeConfig>,
        before: bool,
    ) -> Reply<VoteResponse<TypeConfig>> {
        self.wait_for(replica).await;
        let partition = self.asked(replica, &request.vote)?;
        let core = core(&partition).await?;
        if self.is_watched(replica) {
            let last = partition.log().last_log_id().map(to_raft);
            let may_lead = request.last_log_id >= last;
            if before {
                // `elections` asks, and knows that nobody leads
                let own = partition.vote().map_or(request.vote, vote_to_raft);
                // a stalled disk could not store the vote
                let grants = partition.grants_pre_vote(request.last_log_id.as_ref().map(from_raft))
                    && !self.progress().is_disk_stalled();
                return Ok(VoteResponse::new(own, last, grants));
            }
            if !may_lead && let Some(vote) = partition.vote() {
                // openraft would take over the candidate's term and end the leader that is there, also for a replica that has left
                return Ok(VoteResponse::new(vote_to_raft(vote), last, false));
            }
        }
        let vote = if before { core.pre_vote(request).await } else { core.vote(request).await };
        vote.inspect_err(|_| partition.check(&core)).map_err(ended)
    }

    /// Installs a leader's snapshot.
    pub(crate) async fn install(
        &self,
        replica: ReplicaId,
        vote: VoteOf<TypeConfig>,
        snapshot: SnapshotOf<TypeConfig, SnapshotContents>,
    ) -> Reply<SnapshotResponse<TypeConfig>> {
        let partition = self.asked(replica, &vote)?;
        self.check_leader(&partition, &vote, snapshot.meta.last_log_id.iter().map(from_raft))?;
        core(&partition).await?.install_full_snapshot(vote, snapshot).await.map_err(ended)
    }

    /// Takes a replica offline if a leader names entries that contradict its committed ones.
    fn check_leader(
        &self,
        partition: &Partition,
        vote: &VoteOf<TypeConfig>,
        named: impl Iterator<Item = LogId>,
    ) -> Reply<()> {
        let Some(committed) = self.last_commit(partition) else { return Ok(()) };
        let checked = partition.check_leader(vote_from_raft(vote), committed, named);
        checked.inspect_err(|violation| partition.diverge(violation)).map_err(ended)
    }

    /// Hands this replica the leadership, or notes that another one gets it.
    pub(crate) async fn hand_over(
        &self,
        replica: ReplicaId,
        request: TransferLeaderRequest<TypeConfig>,
    ) -> Reply<()> {
        let partition = self.asked(replica, request.from_leader())?;
        match core(&partition).await?.handle_transfer_leader(request).await.map_err(ended)? {
            Ok(()) => Ok(()),
            Err(error) => Err(refused(error.to_string())),
        }
    }

    /// Waits for a replica whose topic was just created: its first leader may ask for it before this node has made it.
    async fn wait_for(&self, replica: ReplicaId) {
        for _ in 0..100 {
            if self.flusher.partition(replica).is_some() || lock(&self.image).has_given_out(replica) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// The replica that a peer asks. A replica that is offline does not answer: it must neither
    /// vote nor confirm entries. A term that is no leader epoch would end the core, so the request is refused before it.
    fn asked(&self, replica: ReplicaId, vote: &VoteOf<TypeConfig>) -> Reply<Arc<Partition>> {
        let term = vote.leader_id.term;
        if i32::try_from(term).is_err() {
            return Err(refused(format!("term {term} is no leader epoch")));
        }
        self.by_replica(replica).filter(|partition| partition.is_online()).ok_or_else(|| not_open(replica))
    }
}

/// The bytes of batches that a request adds to a log. A new leader probes with batches that the log has, or that lie beyond its end.
fn new_bytes(partition: &Partition, request: &AppendEntriesRequest<TypeConfig>) -> u64 {
    let end = partition.log().last_log_id().map(|last| last.index);
    if request.prev_log_id.map(|previous| previous.index) > end {
        return 0;
    }
    let new = request.entries.iter().filter(|it| it.payload.is_batch() && Some(it.log_id.index) > end);
    new.map(|entry| entry.payload.size() as u64).sum()
}

async fn core(partition: &Arc<Partition>) -> Reply<Awake<'_>> {
    partition.awake().await.ok_or_else(|| not_open(partition.replica()))
}

fn not_open(replica: ReplicaId) -> Unreachable<TypeConfig> {
    refused(format!("replica {replica} is not open here"))
}

fn refused(reason: String) -> Unreachable<TypeConfig> {
    Unreachable::new(&AnyError::error(reason))
}

fn ended(error: impl Display) -> Unreachable<TypeConfig> {
    refused(error.to_string())
}
