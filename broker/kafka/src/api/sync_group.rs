//! SyncGroup (14), versions 0 to 5: the group leader submits the assignment, and each member receives its own part.
//!
//! Version 3 adds static members (KIP-345) and version 4 is flexible. Version 5 adds the protocol type and name, which
//! must match the group's.

use std::sync::Arc;

use alluvium_protocol::{
    Str,
    messages::sync_group::{SyncGroupRequest, SyncGroupResponse},
};
use alluvium_service::{
    broker::{Broker, Context},
    error::HasErrorCode,
};
use bytes::Bytes;
use consumer_groups::{
    GroupError, Request, Response,
    request::{SyncGroup, SyncedGroup},
};

/// Responds once the group leader has submitted the assignment.
pub async fn handle(broker: &Arc<Broker>, context: &Context, request: SyncGroupRequest) -> SyncGroupResponse {
    match sync(broker, context, request).await {
        Ok(synced) => SyncGroupResponse {
            protocol_type: synced.protocol_type.as_deref().map(Str::from),
            protocol_name: synced.protocol.as_deref().map(Str::from),
            assignment: synced.assignment,
            ..SyncGroupResponse::default()
        },
        Err(error) => SyncGroupResponse { error_code: error.code().number(), ..SyncGroupResponse::default() },
    }
}

async fn sync(
    broker: &Broker,
    context: &Context,
    request: SyncGroupRequest,
) -> Result<SyncedGroup, GroupError> {
    let sync = SyncGroup {
        group_id: Arc::from(&*request.group_id),
        member_id: Arc::from(&*request.member_id),
        instance_id: request.group_instance_id.as_deref().map(Arc::from),
        generation: request.generation_id,
        protocol_type: request.protocol_type.as_deref().map(Arc::from),
        protocol: request.protocol_name.as_deref().map(Arc::from),
        assignments: request
            .assignments
            .iter()
            .map(|given| (Arc::from(&*given.member_id), Bytes::copy_from_slice(&given.assignment)))
            .collect(),
    };
    // Release the request buffer before waiting for the group leader.
    drop(request);
    let group_id = Arc::clone(&sync.group_id);
    match broker.groups.ask_for(broker, context, &group_id, Request::SyncGroup(sync)).await? {
        Response::SyncGroup(result) => result,
        other => unreachable!("unexpected response to SyncGroup: {other:?}"),
    }
}
