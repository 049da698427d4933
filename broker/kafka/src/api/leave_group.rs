//! LeaveGroup (13), versions 0 to 5: members leave, or an administrator removes them.
//!
//! Version 3 accepts several members and can identify static members by instance ID alone (KIP-345). Version 4 is
//! flexible, and version 5 adds a reason (KIP-800). Before version 3, the single member's result is the top-level error
//! code.

use std::sync::Arc;

use alluvium_protocol::messages::leave_group::{
    LeaveGroupRequest, LeaveGroupResponse, MemberIdentity, MemberResponse,
};
use alluvium_service::{
    broker::{Broker, Context},
    error::HasErrorCode,
};
use consumer_groups::{
    GroupError, Request, Response,
    request::{LeaveGroup, LeavingMember},
};

pub async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: LeaveGroupRequest,
) -> LeaveGroupResponse {
    let members = match context.version {
        ..=2 => vec![MemberIdentity { member_id: request.member_id.clone(), ..MemberIdentity::default() }],
        _ => request.members,
    };
    let results = match leave(broker, &request.group_id, &members).await {
        Ok(results) => results,
        Err(error) => {
            return LeaveGroupResponse { error_code: error.code().number(), ..LeaveGroupResponse::default() };
        }
    };
    let code =
        |result: &Result<(), GroupError>| result.as_ref().err().map_or(0, |error| error.code().number());
    if context.version <= 2 {
        let error_code = results.first().map_or(0, code);
        return LeaveGroupResponse { error_code, ..LeaveGroupResponse::default() };
    }
    let members = members
        .into_iter()
        .zip(&results)
        .map(|(member, result)| MemberResponse {
            member_id: member.member_id,
            group_instance_id: member.group_instance_id,
            error_code: code(result),
        })
        .collect();
    LeaveGroupResponse { members, ..LeaveGroupResponse::default() }
}

async fn leave(
    broker: &Broker,
    group_id: &str,
    members: &[MemberIdentity],
) -> Result<Vec<Result<(), GroupError>>, GroupError> {
    let leave = LeaveGroup {
        group_id: Arc::from(group_id),
        members: members
            .iter()
            .map(|member| LeavingMember {
                member_id: Arc::from(&*member.member_id),
                instance_id: member.group_instance_id.as_deref().map(Arc::from),
                reason: member.reason.as_deref().map(alluvium_service::groups::truncate_reason),
            })
            .collect(),
    };
    match broker.groups.ask(broker, group_id, Request::LeaveGroup(leave)).await? {
        Response::LeaveGroup(result) => result,
        other => unreachable!("unexpected response to LeaveGroup: {other:?}"),
    }
}
