//! Heartbeat (12), versions 0 to 4: keeps a member alive and tells it when to rejoin. Version 3 adds static members
//! (KIP-345), and version 4 uses the flexible encoding.

use std::sync::Arc;

use alluvium_protocol::messages::heartbeat::{HeartbeatRequest, HeartbeatResponse};
use alluvium_service::{
    broker::{Broker, Context},
    operations::{clients::SourceKind, groups},
};
use consumer_groups::request::Heartbeat;

pub async fn handle(broker: &Arc<Broker>, context: &Context, request: HeartbeatRequest) -> HeartbeatResponse {
    let heartbeat = Heartbeat {
        group_id: Arc::from(&*request.group_id),
        member_id: Arc::from(&*request.member_id),
        instance_id: request.group_instance_id.as_deref().map(Arc::from),
        generation: request.generation_id,
    };

    let result = groups::heartbeat(broker, context, heartbeat).await;
    let error_code = result.err().map_or(0, |code| code.number());
    if error_code == 0 {
        context.connection.polls(SourceKind::Group, &request.group_id);
    }
    HeartbeatResponse { error_code, ..HeartbeatResponse::default() }
}
