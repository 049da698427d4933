//! LeaveGroup (13), versions 0 to 5: members leave, or an administrator removes them.
//!
//! LeaveGroup v3 accepts several members and can identify static members by instance ID alone (KIP-345). Version 4 uses
//! the flexible encoding, and version 5 adds a reason for leaving (KIP-800). Before version 3, the single member's
//! result is the top-level error code.

use std::sync::Arc;

use alluvium_protocol::messages::leave_group::{
    LeaveGroupRequest, LeaveGroupResponse, MemberIdentity, MemberResponse,
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::groups,
};
use consumer_groups::request::{LeaveGroup, LeavingMember};

pub async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: LeaveGroupRequest,
) -> LeaveGroupResponse {
    let members = match context.version {
        ..=2 => vec![MemberIdentity { member_id: request.member_id.clone(), ..MemberIdentity::default() }],
        _ => request.members,
    };
    let leaving = members.iter().map(|member| LeavingMember {
        member_id: Arc::from(&*member.member_id),
        instance_id: member.group_instance_id.as_deref().map(Arc::from),
        reason: member.reason.as_deref().map(Arc::from),
    });
    let leave = LeaveGroup { group_id: Arc::from(&*request.group_id), members: leaving.collect() };

    let results = match groups::leave(broker, context, leave).await {
        Ok(results) => results,
        Err(error) => {
            return LeaveGroupResponse { error_code: error.number(), ..LeaveGroupResponse::default() };
        }
    };

    if context.version <= 2 {
        let error_code = results.first().map_or(0, |code| code.number());
        return LeaveGroupResponse { error_code, ..LeaveGroupResponse::default() };
    }

    let members = members
        .into_iter()
        .zip(&results)
        .map(|(member, code)| MemberResponse {
            member_id: member.member_id,
            group_instance_id: member.group_instance_id,
            error_code: code.number(),
        })
        .collect();
    LeaveGroupResponse { members, ..LeaveGroupResponse::default() }
}
