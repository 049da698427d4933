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

use alluvium_protocol::{
    ErrorCode, Str,
    messages::alter_configs::{AlterConfigsRequest, AlterConfigsResourceResponse, AlterConfigsResponse},
};
use alluvium_service::{
    broker::{Broker, Context},
    error::ServiceError,
    operations::configs::{self, ConfigResource},
};

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: AlterConfigsRequest,
) -> AlterConfigsResponse {
    let resources = request.resources.into_iter().map(|resource| {
        let configs = resource.configs.into_iter().map(|it| (it.name, it.value));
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

/// Converts a result to the error code and message fields of a response.
pub(crate) fn outcome(result: Result<(), ServiceError>) -> (i16, Option<Str>) {
    match result {
        Ok(()) => (ErrorCode::None.number(), None),
        Err(error) => error.fields(),
    }
}

/// Converts a result to the error code and message fields of a response. An empty message, as in an authorization
/// failure, becomes null.
pub(super) fn error_fields<T>(result: &Result<T, ServiceError>) -> (i16, Option<Str>) {
    match result {
        Ok(_) => (ErrorCode::None.number(), None),
        Err(it) => (it.error.number(), (!it.reason.is_empty()).then(|| it.reason.as_str().into())),
    }
}
