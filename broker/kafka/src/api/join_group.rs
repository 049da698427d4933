//! JoinGroup (11), versions 0 to 9: joins or rejoins a classic group.
//!
//! | version | adds |
//! | --- | --- |
//! | 1 | rebalance timeout (version 0 uses the session timeout) |
//! | 4 | MEMBER_ID_REQUIRED: a new member rejoins with its assigned ID (KIP-394) |
//! | 5 | static members (KIP-345) |
//! | 6 | flexible encoding |
//! | 7 | protocol type in the response |
//! | 8 | the reason for joining (KIP-800) |
//! | 9 | `skip_assignment` for the leader (KIP-814) |

use std::sync::Arc;

use alluvium_protocol::{
    Str,
    messages::join_group::{JoinGroupRequest, JoinGroupResponse, JoinGroupResponseMember},
};
use alluvium_service::{
    broker::{Broker, Context},
    error::HasErrorCode,
    operations::groups::{self, OperationError},
};
use consumer_groups::{
    GroupError,
    request::{JoinGroup, JoinedGroup},
};

/// Responds when the join phase of the rebalance completes.
pub async fn handle(broker: &Arc<Broker>, context: &Context, request: JoinGroupRequest) -> JoinGroupResponse {
    // Copy the member ID, because a slice would keep the whole request buffer alive during the rebalance.
    let member_id = Str::from(&*request.member_id);
    match groups::join(broker, context, decode(context, request)).await {
        Ok(joined) => encode(joined),
        Err(OperationError::Denied(code)) => {
            JoinGroupResponse { error_code: code.number(), ..Default::default() }
        }
        Err(OperationError::Failed(error)) => JoinGroupResponse {
            error_code: error.code().number(),
            generation_id: -1,
            protocol_name: (context.version < 7).then(Str::default),
            member_id: match &error {
                GroupError::MemberIdRequired { member_id } => Str::from(&**member_id),
                _ => member_id,
            },
            ..JoinGroupResponse::default()
        },
    }
}

/// Copies the request's fields and drops the request, so that its buffer is released before the handler waits for the
/// rebalance.
fn decode(context: &Context, request: JoinGroupRequest) -> JoinGroup {
    JoinGroup {
        group_id: Arc::from(&*request.group_id),
        member_id: Arc::from(&*request.member_id),
        instance_id: request.group_instance_id.as_deref().map(Arc::from),
        client_id: Arc::default(),
        client_host: Arc::default(),
        session_timeout_ms: request.session_timeout_ms,
        rebalance_timeout_ms: match context.version {
            0 => request.session_timeout_ms,
            _ => request.rebalance_timeout_ms,
        },
        protocol_type: Arc::from(&*request.protocol_type),
        protocols: request
            .protocols
            .iter()
            .map(|protocol| (Arc::from(&*protocol.name), bytes::Bytes::copy_from_slice(&protocol.metadata)))
            .collect(),
        requires_known_member_id: context.version >= 4,
        supports_skip_assignment: context.version >= 9,
        reason: request.reason.as_deref().map(Arc::from),
    }
}

fn encode(joined: JoinedGroup) -> JoinGroupResponse {
    JoinGroupResponse {
        generation_id: joined.generation,
        protocol_type: joined.protocol_type.as_deref().map(Str::from),
        protocol_name: joined.protocol.as_deref().map(Str::from),
        leader: Str::from(&*joined.leader),
        skip_assignment: joined.skip_assignment,
        member_id: Str::from(&*joined.member_id),
        members: joined
            .members
            .into_iter()
            .map(|member| JoinGroupResponseMember {
                member_id: Str::from(&*member.member_id),
                group_instance_id: member.instance_id.as_deref().map(Str::from),
                metadata: member.metadata,
            })
            .collect(),
        ..JoinGroupResponse::default()
    }
}
