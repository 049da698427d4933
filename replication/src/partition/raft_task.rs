//! Configures, starts and stops a replica's Raft task (openraft's `RaftCore`).

use std::{collections::BTreeMap, ops::Range, pin::pin, sync::Arc, time::Duration};

use futures_util::{
    FutureExt,
    future::{Either, join_all, select},
};
use log_store::ReplicaId;
use openraft::{
    Config, EmptyNode, Raft, SnapshotPolicy,
    async_runtime::WatchReceiver,
    errors::{InitializeError, RaftError},
};

use super::{
    RaftHandle,
    adapters::{log::RaftLog, network::Peers, state_machine::StateMachine},
    ended,
};
use crate::{Partition, ReplicationError, raft::runtime::STATE_MACHINE_SLOTS, tasks};

/// The initial voters of a new Raft group take turns to initialize it. If the group is still uninitialized after this
/// long, the next voter tries.
const INITIALIZE_STAGGER: Duration = Duration::from_secs(2);
/// How often an only voter that is being opened checks whether it has lost its election.
const ELECTION_RETRY: Duration = Duration::from_secs(1);

/// Election timer settings for Raft groups with several voters.
#[derive(Clone, Debug)]
pub(crate) struct Timers {
    config: Arc<Config>,
    /// The same settings for a leader that wakes from hibernation.
    resuming: Arc<Config>,
    /// Whether openraft's timers are enabled. If not, elections are driven by node heartbeats.
    uses_ticks: bool,
}

/// Everything needed to start a Raft task.
#[derive(Clone, Debug)]
pub(crate) struct RaftSetup {
    pub(crate) timers: Timers,
    pub(crate) peers: Peers,
}

/// What a new Raft task makes of the replica's last term.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum StartMode {
    /// The replica leads only after an election. A sole voter elects itself immediately.
    NeedsElection,
    /// A leader that wakes from hibernation continues its term.
    ResumesTerm,
}

impl RaftSetup {
    /// Starts a replica's Raft task; call this on the partition's runtime.
    pub(crate) async fn open(
        self,
        partition: &Arc<Partition>,
        mode: StartMode,
    ) -> Result<(), ReplicationError> {
        let Self { timers, peers } = self;
        let failed = |what: &str, error: String| ReplicationError::Storage(format!("{what}: {error}"));

        let resumes = mode == StartMode::ResumesTerm;
        let config = if resumes { timers.resuming } else { timers.config };
        let log = RaftLog::new(Arc::clone(partition));
        let state_machine = StateMachine::new(Arc::clone(partition));
        let raft_handle = Raft::new(partition.replica().0, config, peers, log, state_machine)
            .await
            .map_err(|error| failed("opening the Raft group", error.to_string()))?;
        partition.attach(raft_handle.clone());
        if resumes {
            return Ok(());
        }

        if partition.is_alone() {
            if !partition.may_campaign()
                && let Some(last) = partition.log().last_log_id()
            {
                // No other voter can have more.
                Box::pin(partition.accept_loss(last)).await;
            }
            raft_handle
                .trigger()
                .elect(false)
                .await
                .map_err(|error| failed("electing", error.to_string()))?;
        } else if timers.uses_ticks {
            raft_handle.runtime_config().tick(true);
        }
        Ok(())
    }
}

/// Initializes a Raft group by writing its first entry, the membership. Every voter would write the same entry, so
/// concurrent initialization is harmless. The first voter writes the entry immediately. The other voters write it only
/// if they receive no entries from a leader in time.
pub(crate) async fn initialize_in_turn(
    partition: &Arc<Partition>,
    voters: Vec<ReplicaId>,
    setup: RaftSetup,
) -> Result<(), ReplicationError> {
    if setup.timers.uses_ticks
        && let Some(raft_handle) = partition.raft_handle()
    {
        // A single voter needs no timers, and running them for thousands of partitions is expensive.
        raft_handle.runtime_config().tick(voters.len() > 1);
    }

    let position = voters.iter().position(|voter| *voter == partition.replica()).unwrap_or(0);
    let turn = u32::try_from(position).unwrap_or(0);
    if turn == 0 {
        return initialize(partition, &voters, setup).await;
    }

    let partition = Arc::clone(partition);
    tasks::spawn(async move {
        tokio::time::sleep(INITIALIZE_STAGGER * turn).await;
        if !partition.is_blank() {
            return;
        }
        if let Err(error) = initialize(&partition, &voters, setup).await {
            tracing::warn!(%error, ?partition, "failed to initialize the partition's Raft group");
        }
    });
    Ok(())
}

async fn initialize(
    partition: &Arc<Partition>,
    voters: &[ReplicaId],
    setup: RaftSetup,
) -> Result<(), ReplicationError> {
    let Some(raft_handle) = partition.raft_handle() else { return Ok(()) };
    let members = voters.iter().map(|ReplicaId(voter)| (*voter, EmptyNode {})).collect::<BTreeMap<_, _>>();
    partition.note_initial_voters(voters);

    match raft_handle.initialize(members.clone()).await {
        Ok(()) => Ok(()),
        // Another voter has already initialized the group, but it may have failed before it sent the entry.
        Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {
            Box::pin(partition.append_first_entry(members.into(), setup)).await
        }
        Err(error) => Err(ReplicationError::Storage(format!("initializing the Raft group: {error}"))),
    }
}

/// Waits until this replica serves, for as long as it is the partition's only voter. Other voters may be down.
///
/// Even the only voter can lose an election: its learners may have a membership that makes them voters, and that a
/// crash has cut from its own log. No control loop would start another election before the node has started.
pub(crate) async fn wait_until_ready(partition: &Partition, timers: &Timers) -> Result<(), ReplicationError> {
    let Some(raft_handle) = partition.raft_handle() else { return partition.serving().await };
    if !partition.is_alone() {
        return Ok(());
    }

    let result = loop {
        match tokio::time::timeout(ELECTION_RETRY, serving(partition, &raft_handle)).await {
            Ok(result) => break result,
            Err(_) if !partition.is_alone() => break Ok(()),
            Err(_) => {}
        }

        let is_deposed = raft_handle.metrics().borrow_watched().state.is_follower();
        if is_deposed {
            tracing::info!(?partition, "the only voter has lost its election, and starts another");
            // `serving` reports a Raft task that has exited.
            let _ = raft_handle.trigger().elect(false).await;
        }
    };

    // A learner with a later term can still depose this replica, and only the timers would then elect a leader.
    if timers.uses_ticks && partition.members().len() > 1 {
        raft_handle.runtime_config().tick(true);
    }
    result
}

/// Waits until the replica serves. Fails if its Raft task exits first.
async fn serving(partition: &Partition, raft_handle: &RaftHandle) -> Result<(), ReplicationError> {
    match select(pin!(partition.serving()), pin!(ended(raft_handle))).await {
        Either::Left((serving, _)) => serving,
        // Prefer the partition's own error, if it has one.
        Either::Right((_, serving)) => serving.now_or_never().unwrap_or_else(|| {
            Err(ReplicationError::Storage("the Raft task exited during startup".to_owned()))
        }),
    }
}

/// Stops the Raft tasks of stopped partitions.
pub(crate) async fn stop_raft_tasks(partitions: &[Arc<Partition>]) {
    join_all(partitions.iter().map(|partition| partition.stop_raft_task())).await;
}

/// An effectively infinite duration, used as both the election timeout and the leader lease. A leader can therefore
/// accept writes immediately after any idle period. Candidates bypass the lease by setting `leadership_transfer` in
/// their vote requests, so the lease never delays an election.
const FOR_EVER_MS: u64 = 100 * 365 * 24 * 3_600_000;

impl Timers {
    /// For data partitions in a cluster. Their elections are driven by node heartbeats, not by openraft's timers.
    pub(crate) fn for_data() -> Result<Self, ReplicationError> {
        Self::new(Timing {
            heartbeat_ms: 1000,
            election_timeout_ms: FOR_EVER_MS..FOR_EVER_MS + 1,
            uses_ticks: false,
        })
    }

    /// For the metadata Raft group, which must elect a leader before node heartbeats start. The timeouts are long
    /// enough to tolerate Raft heartbeats that a busy disk has delayed. If the leader's node is down,
    /// `cluster::elections` does not wait for them.
    pub(crate) fn for_metadata() -> Result<Self, ReplicationError> {
        Self::new(Timing { heartbeat_ms: 300, election_timeout_ms: 1000..1500, uses_ticks: true })
    }

    /// For a node without cluster options, where openraft drives all elections.
    pub(crate) fn standalone() -> Result<Self, ReplicationError> {
        Self::new(Timing { heartbeat_ms: 300, election_timeout_ms: 400..500, uses_ticks: true })
    }

    fn new(timing: Timing) -> Result<Self, ReplicationError> {
        let config = raft_config(&timing)
            .validate()
            .map_err(|error| ReplicationError::Storage(format!("invalid Raft settings: {error}")))?;

        let resuming = Arc::new(Config { enable_leader_restore: Some(true), ..config.clone() });
        Ok(Self { config: Arc::new(config), resuming, uses_ticks: timing.uses_ticks })
    }
}

/// The settings in which the kinds of Raft groups differ.
struct Timing {
    heartbeat_ms: u64,
    election_timeout_ms: Range<u64>,
    uses_ticks: bool,
}

/// Builds the openraft config. Timer ticks start disabled, since a single voter does not need them. Raft groups that
/// need ticks enable them later.
fn raft_config(timing: &Timing) -> Config {
    Config {
        cluster_name: "alluvium".to_owned(),
        heartbeat_interval: timing.heartbeat_ms,
        election_timeout_min: timing.election_timeout_ms.start,
        election_timeout_max: timing.election_timeout_ms.end,
        install_snapshot_timeout: 10_000,
        enable_tick: false,
        enable_pre_vote: Some(true),
        // Require an election after a restart. A restarted leader may have lost its unsynced log tail. If it resumed
        // its term, it would write different entries under the log IDs of the lost entries.
        enable_leader_restore: Some(false),
        // A follower can lose entries that it has acknowledged: with write caching, and as one of two replicas (see
        // `Bootstrap::rejoin`). The leader then sends them again.
        allow_log_reversion: Some(true),
        quorum_loss_probe_interval: None,
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: 0,
        purge_batch_size: 1,
        log_stage_capacity: Some(8),
        // The log reader limits a request by its bytes. One merged batch can stand for any number of entries.
        max_payload_entries: 1 << 40,
        // The memory budget of the clients limits the proposals, and the queue allocates only what it holds.
        api_channel_size: Some(1 << 28),
        state_machine_channel_size: Some(STATE_MACHINE_SLOTS as u64),
        ..Config::default()
    }
}
