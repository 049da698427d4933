//! ListConfigResources (74), versions 0 and 1: lists the resources that have configs.
//!
//! ListConfigResources v0 supports only client metrics (KIP-1000); version 1 supports all resource types (KIP-1142). An
//! empty type list selects every supported type. The response lists topics, brokers, broker loggers, and groups
//! that have config overrides. Alluvium has no client metrics configs.

use std::sync::Arc;

use alluvium_protocol::messages::list_config_resources::{
    ConfigResource, ListConfigResourcesRequest, ListConfigResourcesResponse,
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::configs::{self, CLIENT_METRICS, ResourceKind},
};

use super::error_response::ErrorResponse;

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: ListConfigResourcesRequest,
) -> ListConfigResourcesResponse {
    let kinds = match context.version {
        0 => vec![CLIENT_METRICS],
        _ => request.resource_types.iter().copied().map(ResourceKind).collect(),
    };

    match configs::list_resources(broker, context, &kinds) {
        Ok(resources) => {
            let resources = resources.into_iter().map(|resource| ConfigResource {
                resource_name: resource.name,
                resource_type: resource.kind.0,
            });
            ListConfigResourcesResponse { config_resources: resources.collect(), ..Default::default() }
        }
        Err(code) => request.error_response(code.number()),
    }
}
