//! Handles incoming Raft requests for local replicas.

use std::{
    fmt::Display,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use log_store::{LogId, ReplicaId, coverage};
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
    Partition,
    partition::{CompactedAppend, hibernation::Awake},
    raft::{
        entry::{TypeConfig, from_raft, to_raft, vote_from_raft, vote_to_raft},
        merged::{expand, has_merged, last_entry},
        snapshot::SnapshotContents,
    },
};

/// How many times, and at what interval, a request looks for a replica that may be about to be created.
const CREATION_CHECKS: u32 = 180;
const CREATION_CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// A response to a peer. Any error is reported as the replica being temporarily unreachable.
type Reply<T> = Result<T, Unreachable<TypeConfig>>;

impl Replicas {
    /// Appends a leader's entries. If the disk is full, `is_needed` decides whether this follower may use its reserved
    /// disk space. It returns `true` if the partition cannot commit otherwise.
    pub(crate) async fn append(
        &self,
        replica: ReplicaId,
        request: AppendEntriesRequest<TypeConfig>,
        is_needed: impl FnOnce(&Partition) -> bool,
    ) -> Reply<AppendEntriesResponse<TypeConfig>> {
        let partition = self.target_replica(replica, &request.vote)?;

        let log_ids = request.prev_log_id.iter().chain(request.entries.iter().map(|entry| &entry.log_id));
        self.check_leader(&partition, &request.vote, log_ids.map(from_raft))?;
        partition.election().observe(&request);

        if self.progress.has_withdrawn() && !request.entries.is_empty() {
            return Err(rejected("the disk or a thread is stalled"));
        }
        if !partition.is_internal()
            && let Err(full) = self.space.admit()
            && let bytes @ 1.. = new_bytes(&partition, &request)
        {
            // If there is no majority without this follower, rejecting the append would block all commits, including
            // the `Trim` entry that would free space. In that case, use the reserved disk space.
            let admitted =
                if is_needed(&partition) { self.space.admit_from_reserve(bytes) } else { Err(full) };
            admitted.map_err(rejected)?;
        }

        if has_merged(&request) {
            return Box::pin(self.append_merged(&partition, request)).await;
        }
        append_entries(&partition, request).await
    }

    /// Handles a request in which a batch stands for several entries.
    async fn append_merged(
        &self,
        partition: &Arc<Partition>,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> Reply<AppendEntriesResponse<TypeConfig>> {
        let outcome = partition.append_compacted(request, self.raft_setup(partition)).await;
        let mut request = match outcome.map_err(rejected)? {
            CompactedAppend::Appended => return Ok(AppendEntriesResponse::Success),
            CompactedAppend::NeedsRaftTask(request) => request,
        };

        coverage::mark("a follower expands compacted entries");
        expand(&mut request);

        // `expand` may have dropped the end of the request, and `Success` would acknowledge that too. So the response
        // names the last entry that was appended, and the leader sends the rest again.
        let last = last_entry(&request).map(to_raft);
        Ok(match append_entries(partition, request).await? {
            AppendEntriesResponse::Success => AppendEntriesResponse::PartialSuccess(last),
            other => other,
        })
    }

    /// Handles a vote request, or a pre-vote request if `is_pre_vote` is set.
    pub(crate) async fn vote(
        &self,
        replica: ReplicaId,
        request: VoteRequest<TypeConfig>,
        is_pre_vote: bool,
    ) -> Reply<VoteResponse<TypeConfig>> {
        let partition = self.target_replica(replica, &request.vote)?;
        let raft_handle = raft_handle(&partition).await?;

        if self.elects_by_node_heartbeats(replica)
            && let Some(response) = self.answer_without_raft(&partition, &request, is_pre_vote)
        {
            return Ok(response);
        }

        let response =
            if is_pre_vote { raft_handle.pre_vote(request).await } else { raft_handle.vote(request).await };
        response.inspect_err(|_| partition.restart_if_crashed(&raft_handle)).map_err(rejected)
    }

    /// For a group whose elections are driven by node heartbeats: answers the vote requests that openraft must not see.
    fn answer_without_raft(
        &self,
        partition: &Partition,
        request: &VoteRequest<TypeConfig>,
        is_pre_vote: bool,
    ) -> Option<VoteResponse<TypeConfig>> {
        let own_last = partition.log().last_log_id().map(to_raft);
        let candidate_last = request.last_log_id.as_ref().map(from_raft);

        if is_pre_vote {
            // Handle the pre-vote without openraft's lease check: the candidate has already found that there is no
            // leader.
            let own_vote = partition.vote().map_or(request.vote, vote_to_raft);
            // A stalled disk could not store the vote.
            let is_granted = partition.grants_pre_vote(candidate_last) && !self.progress().is_disk_stalled();
            return Some(VoteResponse::new(own_vote, own_last, is_granted));
        }

        let is_up_to_date = request.last_log_id >= own_last && partition.covers_lost_tail(candidate_last);
        if !is_up_to_date && let Some(own_vote) = partition.vote() {
            // Reject a candidate with an outdated log without passing its request to openraft. Otherwise openraft would
            // adopt the candidate's term, which deposes the current leader. That would happen even if the candidate had
            // been removed from the Raft group.
            return Some(VoteResponse::new(vote_to_raft(own_vote), own_last, false));
        }
        None
    }

    /// Installs a leader's snapshot.
    pub(crate) async fn install(
        &self,
        replica: ReplicaId,
        vote: VoteOf<TypeConfig>,
        snapshot: SnapshotOf<TypeConfig, SnapshotContents>,
    ) -> Reply<SnapshotResponse<TypeConfig>> {
        let partition = self.target_replica(replica, &vote)?;
        self.check_leader(&partition, &vote, snapshot.meta.last_log_id.iter().map(from_raft))?;
        raft_handle(&partition).await?.install_full_snapshot(vote, snapshot).await.map_err(rejected)
    }

    /// Takes a replica offline if entries that it has committed conflict with the log IDs in the leader's request.
    fn check_leader(
        &self,
        partition: &Partition,
        vote: &VoteOf<TypeConfig>,
        log_ids: impl Iterator<Item = LogId> + Clone,
    ) -> Reply<()> {
        let leader = vote_from_raft(vote);
        let mut checked = partition.check_given_up(leader, log_ids.clone());
        if let Some(committed) = self.last_commit(partition) {
            checked = partition.check_leader(leader, committed, log_ids).and(checked);
        }
        checked.inspect_err(|violation| partition.diverge(violation)).map_err(rejected)
    }

    /// Handles a leadership transfer request, whose target may be this replica or another.
    pub(crate) async fn transfer_leadership(
        &self,
        replica: ReplicaId,
        request: TransferLeaderRequest<TypeConfig>,
    ) -> Reply<()> {
        let partition = self.target_replica(replica, request.from_leader())?;
        let raft_handle = raft_handle(&partition).await?;

        let outcome = raft_handle.handle_transfer_leader(request).await.map_err(rejected)?;
        outcome.map_err(rejected)
    }

    /// Waits briefly for a replica to be created on this node. For a new topic, the first leader's requests may arrive
    /// before the local replica exists.
    pub(crate) async fn wait_until_created(&self, replica: ReplicaId) {
        let is_reconciled = || replica.0 < self.reconciled_replica_ids.load(Ordering::Acquire);
        for _ in 0..CREATION_CHECKS {
            if is_reconciled()
                || self.by_replica(replica).is_some_and(|partition| partition.raft_handle().is_some())
            {
                return;
            }
            tokio::time::sleep(CREATION_CHECK_INTERVAL).await;
        }
    }

    /// Looks up a request's target replica. An offline replica must neither vote nor acknowledge entries, so the lookup
    /// fails for such a replica. A term that is too large for an `i32` leader epoch would crash the Raft task, so such
    /// a term is also rejected.
    fn target_replica(&self, replica: ReplicaId, vote: &VoteOf<TypeConfig>) -> Reply<Arc<Partition>> {
        let term = vote.leader_id.term;
        if i32::try_from(term).is_err() {
            return Err(rejected(format!("term {term} is not a valid leader epoch")));
        }

        self.by_replica(replica).filter(|partition| partition.is_online()).ok_or_else(|| not_open(replica))
    }
}

/// The number of batch bytes that a request would add to the log. A new leader's probes for the match index count as
/// zero, because their batches either are already in the log or would leave a gap.
fn new_bytes(partition: &Partition, request: &AppendEntriesRequest<TypeConfig>) -> u64 {
    let last_index = partition.log().last_log_id().map(|last| last.index);
    let leaves_gap = request.prev_log_id.map(|previous| previous.index) > last_index;
    if leaves_gap {
        return 0;
    }

    request
        .entries
        .iter()
        .filter(|entry| entry.payload.is_batch() && Some(entry.log_id.index) > last_index)
        .map(|entry| entry.payload.size() as u64)
        .sum()
}

async fn append_entries(
    partition: &Arc<Partition>,
    request: AppendEntriesRequest<TypeConfig>,
) -> Reply<AppendEntriesResponse<TypeConfig>> {
    let raft_handle = raft_handle(partition).await?;
    raft_handle
        .append_entries(request)
        .await
        .inspect_err(|_| partition.restart_if_crashed(&raft_handle))
        .map_err(rejected)
}

async fn raft_handle(partition: &Arc<Partition>) -> Reply<Awake<'_>> {
    partition.awake().await.ok_or_else(|| not_open(partition.replica()))
}

fn not_open(replica: ReplicaId) -> Unreachable<TypeConfig> {
    rejected(format!("replica {replica} is not open here"))
}

fn rejected(reason: impl Display) -> Unreachable<TypeConfig> {
    Unreachable::new(&AnyError::error(reason.to_string()))
}
