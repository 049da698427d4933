//! Heartbeat (12), versions 0 to 4: keeps a member alive and tells it when to rejoin. Version 3 adds static members
//! (KIP-345), and version 4 is flexible.

use std::sync::Arc;

use alluvium_protocol::messages::heartbeat::{HeartbeatRequest, HeartbeatResponse};
use alluvium_service::{
    broker::{Broker, Context},
    error::HasErrorCode,
};
use consumer_groups::{GroupError, Request, Response, request::Heartbeat};

pub async fn handle(broker: &Arc<Broker>, _: &Context, request: HeartbeatRequest) -> HeartbeatResponse {
    let error_code = match beat(broker, &request).await {
        Ok(()) => 0,
        Err(error) => error.code().number(),
    };
    HeartbeatResponse { error_code, ..HeartbeatResponse::default() }
}

async fn beat(broker: &Broker, request: &HeartbeatRequest) -> Result<(), GroupError> {
    let heartbeat = Heartbeat {
        group_id: Arc::from(&*request.group_id),
        member_id: Arc::from(&*request.member_id),
        instance_id: request.group_instance_id.as_deref().map(Arc::from),
        generation: request.generation_id,
    };
    match broker.groups.ask(broker, &request.group_id, Request::Heartbeat(heartbeat)).await {
        Ok(Response::Heartbeat(result)) => result,
        Ok(other) => unreachable!("unexpected response to Heartbeat: {other:?}"),
        // As in Kafka, heartbeats succeed while the group is being loaded.
        Err(GroupError::Loading) => Ok(()),
        Err(error) => Err(error),
    }
}
