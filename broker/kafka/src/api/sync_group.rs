//! SyncGroup (14), versions 0 to 5: the group leader submits the assignment, and each member receives its own part.
//!
//! SyncGroup v3 adds static members (KIP-345) and v4 the flexible encoding. Version 5 adds the protocol type and name,
//! which must match the group's.

use std::sync::Arc;

use alluvium_protocol::{
    Str,
    messages::sync_group::{SyncGroupRequest, SyncGroupResponse},
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::groups,
};
use bytes::Bytes;
use consumer_groups::request::SyncGroup;

/// Responds once the group leader has submitted the assignment.
pub async fn handle(broker: &Arc<Broker>, context: &Context, request: SyncGroupRequest) -> SyncGroupResponse {
    match groups::sync(broker, context, decode(request)).await {
        Ok(synced) => SyncGroupResponse {
            protocol_type: synced.protocol_type.as_deref().map(Str::from),
            protocol_name: synced.protocol.as_deref().map(Str::from),
            assignment: synced.assignment,
            ..SyncGroupResponse::default()
        },
        Err(error) => SyncGroupResponse { error_code: error.number(), ..SyncGroupResponse::default() },
    }
}

/// Copies the request's fields and drops the request, so that its buffer is released before the handler waits for the
/// assignment.
fn decode(request: SyncGroupRequest) -> SyncGroup {
    SyncGroup {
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
    }
}
