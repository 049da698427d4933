//! Restarts one broker with its installed binary.
//!
//! A *run* is a random ID that a broker gets at each start. A client first calls [`restart`] without one, to check the
//! broker and learn its run. It then calls with that run until the state is `Restarted`. Only that run is ever stopped, so
//! repeating a call never restarts the broker twice.

use std::{sync::Arc, time::Duration};

use alluvium_clock::entropy;
use alluvium_config::version;
use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use alluvium_service_core::{
    access::{
        AccessCheck, CLUSTER,
        trail::{self, Actor, Change},
    },
    broker::{Broker, BrokerInternals},
    caller::Caller,
    cluster_settings::awaiting_restart,
    error::ServiceError,
    launch::Program,
    rpc::{self, Call, CallId, routing::RouteTarget},
    stopping::Stopping,
    tasks::blocking::run_cancellable,
};
use replication::{NodeId, metadata::access::acl::Operation::Alter};
use serde::{Deserialize, Serialize};

use super::{operator::Operator, shutdown};
use crate::{admin::api::cluster::check_stop, fitness};

pub(crate) fn register(broker: &mut Broker) {
    broker.set_state(Restart { run: format!("{:016x}", entropy()), requested: Stopping::default() });
    rpc::register::<PullStatus>(broker);
    rpc::register::<CheckProgram>(broker);
    rpc::register::<Begin>(broker);
}

struct Restart {
    run: String,
    /// Set once this broker is to stop for a restart.
    requested: Stopping,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum RestartState {
    /// It could restart now.
    Ready,
    /// The cluster cannot do without it yet.
    Waiting,
    Restarting,
    /// It runs again, has caught up and has passed its checks.
    Restarted,
}

pub struct RestartProgress {
    pub state: RestartState,
    /// What it waits for.
    pub reason: Option<String>,
    /// `None` while it does not respond.
    pub run: Option<String>,
    pub version: Option<String>,
    /// The version that a restart would run, for a call without a run.
    pub installed: Option<String>,
    /// The settings whose cluster value it takes only at its next start.
    pub outdated: Vec<String>,
}

/// Waits until this broker is to stop for a restart.
pub async fn requested(broker: &Broker) {
    broker.state::<Restart>().requested.wait().await;
}

/// Requires ALTER on the cluster. If `is_forced`, the broker restarts even if that interrupts writes.
///
/// # Errors
/// POLICY_VIOLATION for a problem that waiting does not solve.
pub async fn restart(
    caller: &Caller,
    node: NodeId,
    run: Option<&str>,
    is_forced: bool,
) -> Result<RestartProgress, ServiceError> {
    let Caller { broker, context } = caller;
    AccessCheck::new(broker, context).require(Alter, CLUSTER)?;
    if !broker.node().metadata().brokers.contains_key(&node) {
        return Err(ServiceError::new(ErrorCode::ResourceNotFound, format!("there is no broker {node}")));
    }

    let status = match PullStatus.send(broker, RouteTarget::Node(node)).await {
        Ok(status) => status,
        Err(error) if error.error == ErrorCode::UnsupportedVersion => {
            return Err(problem(node, "runs a version that cannot restart itself"));
        }
        Err(_) if run.is_some() => {
            let reason = Some("it does not respond".to_owned());
            return Ok(RestartProgress {
                state: RestartState::Restarting,
                reason,
                run: None,
                version: None,
                installed: None,
                outdated: Vec::new(),
            });
        }
        Err(_) => return Err(problem(node, "does not respond")),
    };

    let mut installed = None;
    let (state, reason) = if status.is_stopping {
        (RestartState::Restarting, Some("it is stopping".to_owned()))
    } else if run.is_some_and(|run| run != status.run) {
        after_restart(node, &status)?
    } else if run.is_some() {
        begin(caller, node, &status, is_forced).await?
    } else {
        installed = Some(CheckProgram.send(broker, RouteTarget::Node(node)).await?);
        let risk = if is_forced { None } else { risk_of_stop(caller, node).await? };
        (if risk.is_some() { RestartState::Waiting } else { RestartState::Ready }, risk)
    };
    Ok(RestartProgress {
        state,
        reason,
        run: Some(status.run),
        version: Some(status.version),
        installed,
        outdated: status.outdated,
    })
}

fn problem(node: NodeId, what: &str) -> ServiceError {
    ServiceError::new(ErrorCode::PolicyViolation, format!("broker {node} {what}"))
}

/// A state, and what it waits for.
type Step = (RestartState, Option<String>);

fn after_restart(node: NodeId, status: &Status) -> Result<Step, ServiceError> {
    if !status.faults.is_empty() {
        return Err(problem(node, &format!("has restarted, but {}", status.faults.join("; "))));
    }
    let state = if status.lag.is_some() { RestartState::Restarting } else { RestartState::Restarted };
    Ok((state, status.lag.clone()))
}

/// Why the broker cannot stop yet, if there is a reason. Fails if waiting would not remove it.
async fn risk_of_stop(caller: &Caller, node: NodeId) -> Result<Option<String>, ServiceError> {
    let check = check_stop(&caller.broker, &caller.context, node).await?;
    let risks = check.risks.join("; ");
    if check.is_permanent || !caller.broker.node().restart_faults(node).is_empty() {
        return Err(problem(node, &format!("is not safe to restart: {risks}")));
    }
    Ok(Some(risks).filter(|risks| !risks.is_empty()))
}

async fn begin(
    caller: &Caller,
    node: NodeId,
    status: &Status,
    is_forced: bool,
) -> Result<Step, ServiceError> {
    let Caller { broker, context } = caller;
    let mut obstacle = if is_forced { None } else { risk_of_stop(caller, node).await? };
    if obstacle.is_none() {
        obstacle = Begin { run: status.run.clone(), is_forced }.send(broker, RouteTarget::Node(node)).await?;
    }
    if obstacle.is_some() {
        return Ok((RestartState::Waiting, obstacle));
    }

    trail::record(
        broker,
        Actor::Client(context),
        Change::new("broker_restarted", CLUSTER, format!("restarted broker {node}")),
    );
    Ok((RestartState::Restarting, None))
}

#[derive(Serialize, Deserialize)]
struct Status {
    run: String,
    version: String,
    is_stopping: bool,
    /// Why it has not finished starting.
    lag: Option<String>,
    faults: Vec<String>,
    outdated: Vec<String>,
}

#[derive(Clone, Serialize, Deserialize)]
struct PullStatus;

impl Call for PullStatus {
    type Response = Status;
    const ID: CallId = CallId::Plain(210);
    const TIMEOUT: Option<Duration> = Some(Duration::from_secs(4));

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Status, ServiceError> {
        let restart = broker.state::<Restart>();
        let findings = fitness::own_findings(broker);
        let behind = Operator::new(broker, broker.node()).confirm_caught_up().await.err();
        Ok(Status {
            run: restart.run.clone(),
            version: version::with_commit(),
            is_stopping: restart.requested.is_set() || broker.stopping.is_set(),
            lag: behind
                .or_else(|| (!findings.is_complete).then(|| "it is checking its addresses".to_owned())),
            faults: findings.faults,
            outdated: awaiting_restart(broker).into_iter().map(str::to_owned).collect(),
        })
    }
}

#[derive(Clone, Serialize, Deserialize)]
struct CheckProgram;

impl Call for CheckProgram {
    /// The installed version.
    type Response = String;
    const ID: CallId = CallId::Plain(211);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<String, ServiceError> {
        let node = broker.node_id;
        let program = Program::restartable();
        let program = program
            .ok_or_else(|| problem(node, "is ephemeral, embedded or part of a demo, and would not return"))?;
        let checked = run_cancellable(|| program.check()).await.ok_or(ErrorCode::BrokerNotAvailable)?;
        checked.map_err(|reason| problem(node, &format!("would not start again: {reason}")))
    }
}

#[derive(Clone, Serialize, Deserialize)]
struct Begin {
    run: String,
    is_forced: bool,
}

impl Call for Begin {
    /// Why it has to wait.
    type Response = Option<String>;
    const ID: CallId = CallId::Plain(212);

    async fn handle(self, broker: &Arc<Broker>, user: &Principal) -> Result<Option<String>, ServiceError> {
        let restart = broker.state::<Restart>();
        if self.run != restart.run || restart.requested.is_set() {
            return Ok(Some("it is restarting already".to_owned()));
        }

        CheckProgram.handle(broker, user).await?;
        let objection = if self.is_forced { None } else { shutdown::take_turn(broker).await };
        if objection.is_none() {
            restart.requested.set();
        }
        Ok(objection)
    }
}
