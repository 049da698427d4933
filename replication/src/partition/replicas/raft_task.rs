//! The core of a group: openraft's task that elects, orders and commits.

use std::{collections::BTreeMap, pin::pin, sync::Arc, time::Duration};

use futures_util::{
    FutureExt,
    future::{Either, join_all, select},
};
use log_store::ReplicaId;
use openraft::{
    Config, EmptyNode, Raft, SnapshotPolicy,
    errors::{InitializeError, RaftError},
};

use crate::{
    Partition, ReplicationError,
    partition::ended,
    raft::{log::RaftLog, state_machine::StateMachine, transport::Peers},
};

/// If a group still has no leader after this time, the next of its first voters begins it.
const NEXT_BEGINS: Duration = Duration::from_secs(2);

/// How groups with several voters elect.
#[derive(Clone, Debug)]
pub(super) struct Timers {
    config: Arc<Config>,
    /// Whether openraft's timers run. If not, `elections` has its replicas stand.
    run: bool,
}

/// What a core is started with.
#[derive(Clone, Debug)]
pub(crate) struct CoreSetup {
    pub(super) timers: Timers,
    pub(super) peers: Peers,
}

impl CoreSetup {
    /// Starts the core of a group. A voter without peers elects itself at once, because it need not wait for anybody.
    pub(crate) async fn open(self, partition: &Arc<Partition>) -> Result<(), ReplicationError> {
        let Self { timers: Timers { config, run }, peers } = self;
        let replica = partition.replica().0;
        let failed = |what: &str, error: String| ReplicationError::Storage(format!("{what}: {error}"));
        let (log, machine) = (RaftLog::new(Arc::clone(partition)), StateMachine::new(Arc::clone(partition)));
        let core = Raft::new(replica, config, peers, log, machine)
            .await
            .map_err(|error| failed("opening the group", error.to_string()))?;
        partition.attach(core.clone());
        if partition.is_alone() {
            core.trigger().elect(false).await.map_err(|error| failed("electing", error.to_string()))?;
        } else if run {
            core.runtime_config().tick(true);
        }
        Ok(())
    }
}

/// Begins a group with an empty log: writes the first entry, which names its `voters`. The entry is the same whichever of
/// them writes it, so it does no harm if two do. The first voter does it at once. Each other one waits for entries of a
/// leader, and begins the group if none come.
pub(super) async fn begin(
    partition: &Arc<Partition>,
    voters: Vec<ReplicaId>,
    timers: &Timers,
) -> Result<(), ReplicationError> {
    if timers.run
        && let Some(core) = partition.core()
    {
        // a single voter hears from nobody, and thousands of timers cost much
        core.runtime_config().tick(voters.len() > 1);
    }
    let place = voters.iter().position(|voter| *voter == partition.replica());
    match u32::try_from(place.unwrap_or(0)).unwrap_or(0) {
        0 => initialize(partition, &voters).await,
        place => {
            let partition = Arc::clone(partition);
            tokio::spawn(async move {
                tokio::time::sleep(NEXT_BEGINS * place).await;
                if partition.is_blank()
                    && let Err(error) = initialize(&partition, &voters).await
                {
                    tracing::warn!(%error, ?partition, "the partition's group could not be begun");
                }
            });
            Ok(())
        }
    }
}

async fn initialize(partition: &Partition, voters: &[ReplicaId]) -> Result<(), ReplicationError> {
    let Some(core) = partition.core() else { return Ok(()) };
    let members = voters.iter().map(|ReplicaId(voter)| (*voter, EmptyNode {})).collect::<BTreeMap<_, _>>();
    partition.starts_with(voters);
    match core.initialize(members).await {
        // another voter began the group, and this replica has voted or has its entries
        Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
        Err(error) => Err(ReplicationError::Storage(format!("beginning the group: {error}"))),
    }
}

/// Waits until a partition serves. If its group has other voters, too, does not wait: they may be down.
pub(super) async fn settled(partition: &Partition) -> Result<(), ReplicationError> {
    let Some(core) = partition.core() else { return partition.serving().await };
    if !partition.is_alone() {
        return Ok(());
    }
    match select(pin!(partition.serving()), pin!(ended(&core))).await {
        Either::Left((serving, _)) => serving,
        // the partition may have reported the reason itself
        Either::Right((_, serving)) => serving.now_or_never().unwrap_or_else(|| {
            Err(ReplicationError::Storage("the group's core ended while it was opened".to_owned()))
        }),
    }
}

/// Ends the cores of partitions that no longer serve.
pub(crate) async fn end_cores(partitions: &[Arc<Partition>]) {
    join_all(partitions.iter().map(|partition| partition.end_core())).await;
}

/// Longer than any group exists. While such a lease runs, a leader takes writes without asking its peers first, however long it
/// was idle. No vote waits for it: the candidates say that the leader's node is gone.
const FOR_EVER_MS: u64 = 100 * 365 * 24 * 3_600_000;

/// The timers of groups that `elections` watches.
pub(super) fn watched() -> Result<Timers, ReplicationError> {
    Ok(Timers { config: raft_config(1000, FOR_EVER_MS, FOR_EVER_MS + 1)?, run: false })
}

/// The timers of the metadata group, which has to elect a leader before anybody can watch it. A busy disk delays heartbeats.
pub(super) fn of_metadata() -> Result<Timers, ReplicationError> {
    Ok(Timers { config: raft_config(300, 1000, 1500)?, run: true })
}

/// The timers of groups that nobody watches.
pub(super) fn unwatched() -> Result<Timers, ReplicationError> {
    Ok(Timers { config: raft_config(300, 400, 500)?, run: true })
}

/// Settings of a group. Ticks are off: a single voter has no other replicas to hear from, and other groups switch them on.
fn raft_config(heartbeat: u64, timeout_min: u64, timeout_max: u64) -> Result<Arc<Config>, ReplicationError> {
    let config = Config {
        cluster_name: "alluvium".to_owned(),
        heartbeat_interval: heartbeat,
        election_timeout_min: timeout_min,
        election_timeout_max: timeout_max,
        install_snapshot_timeout: 10_000,
        enable_tick: false,
        enable_pre_vote: Some(true),
        // a leader that lost an unsynced tail would overwrite entries in the same term
        enable_leader_restore: Some(false),
        quorum_loss_probe_interval: None,
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: 0,
        purge_batch_size: 1,
        log_stage_capacity: Some(8),
        ..Config::default()
    };
    config
        .validate()
        .map(Arc::new)
        .map_err(|error| ReplicationError::Storage(format!("settings of the Raft groups: {error}")))
}
