//! ListConfigResources (74), versions 0 and 1: lists the resources that have configs.
//!
//! Version 0 supports only client metrics (KIP-1000); version 1 supports all resource types (KIP-1142). An empty type
//! list selects every supported type. The response lists topics, brokers, and groups that have config overrides.
//! Alluvium has no logger or client metrics configs.

use std::sync::Arc;

use alluvium_protocol::{
    ErrorCode, Str,
    messages::list_config_resources::{
        ConfigResource, ListConfigResourcesRequest, ListConfigResourcesResponse,
    },
};
use alluvium_service::broker::{Broker, Context};

const TOPIC: i8 = 2;
const BROKER: i8 = 4;
const BROKER_LOGGER: i8 = 8;
const CLIENT_METRICS: i8 = 16;
const GROUP: i8 = 32;

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: ListConfigResourcesRequest,
) -> ListConfigResourcesResponse {
    let known: &[i8] = match context.version {
        0 => &[CLIENT_METRICS],
        _ => &[TOPIC, BROKER, BROKER_LOGGER, CLIENT_METRICS, GROUP],
    };
    if request.resource_types.iter().any(|wanted| !known.contains(wanted)) {
        let error_code = ErrorCode::UnsupportedVersion.number();
        return ListConfigResourcesResponse { error_code, ..ListConfigResourcesResponse::default() };
    }
    let wanted = |kind: i8| {
        known.contains(&kind) && (request.resource_types.is_empty() || request.resource_types.contains(&kind))
    };
    let image = broker.node.metadata();
    let mut config_resources = Vec::new();
    if wanted(BROKER) {
        config_resources.extend(image.brokers.keys().map(|id| resource(BROKER, id.to_string().into())));
    }
    if wanted(GROUP) {
        config_resources.extend(image.group_configs.keys().map(|name| resource(GROUP, name.as_str().into())));
    }
    if wanted(TOPIC) {
        config_resources.extend(image.topics.keys().map(|name| resource(TOPIC, Str::from(&**name))));
    }
    ListConfigResourcesResponse { config_resources, ..ListConfigResourcesResponse::default() }
}

fn resource(resource_type: i8, resource_name: Str) -> ConfigResource {
    ConfigResource { resource_name, resource_type }
}
