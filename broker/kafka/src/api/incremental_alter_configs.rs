//! IncrementalAlterConfigs (44), versions 0 and 1: changes individual settings and leaves the others unchanged
//! (KIP-339).
//!
//! SET sets a value, DELETE restores the default, and APPEND and SUBTRACT edit a list, starting from its default if it
//! is unset. Validation is the same as for AlterConfigs. Only this API changes the levels of a broker's loggers (KIP-412).

use std::sync::Arc;

use alluvium_protocol::messages::incremental_alter_configs::{
    AlterConfigsResourceResponse, IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse,
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::configs::{self, ChangeKind, ConfigChange, ConfigResource},
};

use super::error_response::error_fields;

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: IncrementalAlterConfigsRequest,
) -> IncrementalAlterConfigsResponse {
    let resources = request.resources.into_iter().map(|resource| {
        let configs = resource.configs.into_iter().map(|config| ConfigChange {
            name: config.name,
            kind: ChangeKind(config.config_operation),
            value: config.value,
        });
        (ConfigResource::new(resource.resource_type, resource.resource_name), configs.collect())
    });
    let results = configs::alter_configs(broker, context, resources.collect(), request.validate_only).await;

    let responses = results.into_iter().map(|(resource, result)| {
        let (error_code, error_message) = error_fields(&result);
        AlterConfigsResourceResponse {
            error_code,
            error_message,
            resource_type: resource.kind.0,
            resource_name: resource.name,
        }
    });
    IncrementalAlterConfigsResponse { throttle_time_ms: 0, responses: responses.collect() }
}
