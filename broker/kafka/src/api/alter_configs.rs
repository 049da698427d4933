//! AlterConfigs (33), versions 0 to 2: replaces all config overrides of a resource (KIP-133). Settings missing from the
//! request revert to their defaults, which is why clients prefer IncrementalAlterConfigs.
//!
//! - A topic accepts the same settings as in CreateTopics.
//! - A broker (by ID) or the whole cluster (empty name) accepts the topic defaults, under their broker-level names.
//!   They apply immediately to topics without an override. `NODE_SETTINGS` (node state and replica moves) are accepted
//!   too. Any other broker setting needs a restart and is rejected.
//! - A group accepts `GROUP_SETTINGS`, whether or not the group exists.
//! - Each resource is updated atomically. If a resource is listed twice, both entries are rejected.

use std::sync::Arc;

use super::error_response::error_fields;
use alluvium_protocol::messages::alter_configs::{
    AlterConfigsRequest, AlterConfigsResourceResponse, AlterConfigsResponse,
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::configs::{self, ConfigResource},
};

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: AlterConfigsRequest,
) -> AlterConfigsResponse {
    let resources = request.resources.into_iter().map(|resource| {
        let configs = resource.configs.into_iter().map(|config| (config.name, config.value));
        (ConfigResource::new(resource.resource_type, resource.resource_name), configs.collect())
    });
    let results = configs::replace_configs(broker, context, resources.collect(), request.validate_only).await;

    let responses = results.into_iter().map(|(resource, result)| {
        let (error_code, error_message) = error_fields(&result);
        AlterConfigsResourceResponse {
            error_code,
            error_message,
            resource_type: resource.kind.0,
            resource_name: resource.name,
        }
    });
    AlterConfigsResponse { throttle_time_ms: 0, responses: responses.collect() }
}
