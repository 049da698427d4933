//! Membership in classic groups, whose leader computes the assignment. Every operation requires READ on the group.

use std::sync::Arc;

use alluvium_protocol::ErrorCode;
use consumer_groups::{
    GroupError, Request, Response,
    request::{Heartbeat, JoinGroup, JoinedGroup, LeaveGroup, SyncGroup, SyncedGroup},
};

use super::{
    OperationError::{self, Denied, Failed},
    client_host, code_of,
};
use crate::{
    access::AccessCheck,
    broker::{Broker, BrokerInternals},
    context::Context,
    error::HasErrorCode,
    groups::Groups,
};

/// Returns when the join phase of the rebalance completes. The client ID and host are taken from `context`.
pub async fn join(
    broker: &Broker,
    context: &Context,
    mut join: JoinGroup,
) -> Result<JoinedGroup, OperationError> {
    let group_id = Arc::clone(&join.group_id);
    AccessCheck::new(broker, context).require_group_read(&group_id).map_err(Denied)?;

    join.client_id = Arc::from(&*context.client_id);
    join.client_host = client_host(context).into();
    join.reason = join.reason.as_deref().map(truncate_reason);

    let request = Request::JoinGroup(join);
    match broker.state::<Groups>().admit_and_submit(broker, context, &group_id, request).await {
        Ok(Response::JoinGroup(Ok(joined))) => Ok(joined),
        Ok(Response::JoinGroup(Err(error))) | Err(error) => Err(Failed(error)),
        Ok(other) => unreachable!("unexpected response to JoinGroup: {other:?}"),
    }
}

/// Returns once the group leader has submitted the assignment.
pub async fn sync(broker: &Broker, context: &Context, sync: SyncGroup) -> Result<SyncedGroup, ErrorCode> {
    let group_id = Arc::clone(&sync.group_id);
    AccessCheck::new(broker, context).require_group_read(&group_id)?;

    let request = Request::SyncGroup(sync);
    match broker.state::<Groups>().admit_and_submit(broker, context, &group_id, request).await {
        Ok(Response::SyncGroup(Ok(synced))) => Ok(synced),
        Ok(Response::SyncGroup(Err(error))) | Err(error) => Err(error.code()),
        Ok(other) => unreachable!("unexpected response to SyncGroup: {other:?}"),
    }
}

/// As in Kafka, heartbeats succeed while the group is being loaded.
pub async fn heartbeat(broker: &Broker, context: &Context, heartbeat: Heartbeat) -> Result<(), ErrorCode> {
    let group_id = Arc::clone(&heartbeat.group_id);
    AccessCheck::new(broker, context).require_group_read(&group_id)?;

    match broker.state::<Groups>().submit(broker, &group_id, Request::Heartbeat(heartbeat)).await {
        Ok(Response::Heartbeat(Ok(()))) | Err(GroupError::Loading) => Ok(()),
        Ok(Response::Heartbeat(Err(error))) | Err(error) => Err(error.code()),
        Ok(other) => unreachable!("unexpected response to Heartbeat: {other:?}"),
    }
}

/// Returns one error code per member, in request order.
pub async fn leave(
    broker: &Broker,
    context: &Context,
    mut leave: LeaveGroup,
) -> Result<Vec<ErrorCode>, ErrorCode> {
    let group_id = Arc::clone(&leave.group_id);
    AccessCheck::new(broker, context).require_group_read(&group_id)?;

    for member in &mut leave.members {
        member.reason = member.reason.as_deref().map(truncate_reason);
    }

    match broker.state::<Groups>().submit(broker, &group_id, Request::LeaveGroup(leave)).await {
        Ok(Response::LeaveGroup(Ok(results))) => Ok(results.iter().map(code_of).collect()),
        Ok(Response::LeaveGroup(Err(error))) | Err(error) => Err(error.code()),
        Ok(other) => unreachable!("unexpected response to LeaveGroup: {other:?}"),
    }
}

/// Truncates a client's rebalance reason before it is stored. The limit is 255 characters, as in Kafka's clients
/// (KIP-800).
fn truncate_reason(reason: &str) -> Arc<str> {
    format!("{reason:.255}").into()
}
