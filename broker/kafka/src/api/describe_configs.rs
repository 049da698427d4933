//! DescribeConfigs (32), versions 0 to 4: returns the configs of topics (resource type 2), brokers (4), broker loggers
//! (8) and groups (32). Each config has its source, optional synonyms (KIP-226), and its type and documentation
//! (KIP-569).
//!
//! - Values use Kafka's normalized form, because tools compare them with the desired values and alter any that differ.
//!   Synonyms are returned as written.
//! - Every Kafka topic setting is listed, even if it has no effect here, because tools check for them.
//! - A null or empty key list selects all settings. Unknown keys are omitted.
//! - Broker settings take precedence in this order: dynamic per-broker, dynamic cluster-wide, static (file, environment
//!   and flags). The empty broker name lists only the dynamic cluster-wide settings.
//! - A resource listed twice is described once, using the keys of its first entry.

use std::sync::Arc;

use alluvium_protocol::{
    Str,
    messages::describe_configs::{
        DescribeConfigsRequest, DescribeConfigsResourceResult, DescribeConfigsResponse,
        DescribeConfigsResult, DescribeConfigsSynonym,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::{
        cluster,
        configs::{self, BROKER, ConfigEntry, ConfigResource, DescribeOptions, Source},
    },
};

use super::error_response::error_fields;

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: DescribeConfigsRequest,
) -> DescribeConfigsResponse {
    let DescribeConfigsRequest { resources, include_synonyms, include_documentation } = request;
    let resources = resources.into_iter().map(|resource| {
        let keys = resource.configuration_keys.unwrap_or_default();
        (ConfigResource::new(resource.resource_type, resource.resource_name), keys)
    });
    let options = DescribeOptions { include_synonyms, include_documentation };
    let results = configs::describe_configs(broker, context, resources.collect(), options);

    let results = results.into_iter().map(|(resource, result)| {
        // Clients send this to the broker that it names.
        if result.is_ok() && resource.kind == BROKER && resource.name.parse() == Ok(broker.node_id) {
            cluster::note_arrival(broker, context);
        }

        let (error_code, error_message) = error_fields(&result);
        DescribeConfigsResult {
            error_code,
            // On success, Kafka returns an empty message rather than null.
            error_message: if result.is_ok() { Some(Str::default()) } else { error_message },
            resource_type: resource.kind.0,
            resource_name: resource.name,
            configs: result.unwrap_or_default().into_iter().map(to_wire).collect(),
        }
    });
    DescribeConfigsResponse { throttle_time_ms: 0, results: results.collect() }
}

fn to_wire(entry: ConfigEntry) -> DescribeConfigsResourceResult {
    let synonym = |(name, value, source): (Str, Str, Source)| DescribeConfigsSynonym {
        name,
        value: Some(value),
        source: source as i8,
    };
    DescribeConfigsResourceResult {
        is_sensitive: entry.is_sensitive(),
        name: entry.name,
        value: entry.value,
        read_only: entry.read_only,
        is_default: entry.source == Source::Default,
        config_source: entry.source as i8,
        synonyms: entry.synonyms.into_iter().map(synonym).collect(),
        config_type: entry.kind,
        documentation: entry.documentation,
    }
}
