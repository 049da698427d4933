//! Describes the settings of any broker. Only that broker knows its static settings.

use std::collections::BTreeMap;

use alluvium_protocol::{
    ErrorCode,
    messages::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource},
};
use replication::{NodeId, metadata::access::acl::Operation::DescribeConfigs};

use super::{BROKER, ConfigEntry, Source, describe};
use crate::{
    access::{AccessCheck, CLUSTER},
    caller::{Caller, CallerInternals, only},
    error::ServiceError,
};

/// By setting, the brokers that have a value of their own, even if they are down. Requires DESCRIBE_CONFIGS on the cluster.
pub fn broker_overrides(caller: &Caller) -> Result<BTreeMap<String, Vec<NodeId>>, ServiceError> {
    AccessCheck::new(&caller.broker, &caller.context).require(DescribeConfigs, CLUSTER)?;

    let image = caller.broker.node.metadata();
    let mut overrides: BTreeMap<String, Vec<NodeId>> = BTreeMap::new();
    for node in image.brokers.keys() {
        for name in image.broker_configs(Some(*node)).keys() {
            overrides.entry(name.clone()).or_default().push(*node);
        }
    }
    Ok(overrides)
}

/// Describes all settings of a broker, with their documentation. Requires DESCRIBE_CONFIGS on the cluster.
pub async fn describe_broker(caller: &Caller, node: NodeId) -> Result<Vec<ConfigEntry>, ServiceError> {
    if caller.is_local(node) {
        return describe(caller, BROKER, &node.to_string()).await;
    }

    AccessCheck::new(&caller.broker, &caller.context).require(DescribeConfigs, CLUSTER)?;
    if !caller.broker.node.metadata().brokers.contains_key(&node) {
        return Err(ServiceError::new(ErrorCode::ResourceNotFound, format!("there is no broker {node}")));
    }
    if !caller.broker.node.is_alive(node) {
        return Err(ServiceError::new(ErrorCode::LeaderNotAvailable, format!("broker {node} is down")));
    }

    let resource = DescribeConfigsResource {
        resource_type: BROKER.0,
        resource_name: node.to_string().into(),
        configuration_keys: None,
    };
    let request = DescribeConfigsRequest {
        resources: vec![resource],
        include_synonyms: false,
        include_documentation: true,
    };
    let response = caller
        .send(node, &request, 4)
        .await
        .map_err(|error| ServiceError::new(error.error, format!("broker {node} does not respond")))?;
    let result = only(response.results)?;
    ServiceError::check(result.error_code, result.error_message.as_deref())?;

    let entries = result.configs.into_iter().map(|config| ConfigEntry {
        name: config.name,
        value: config.value,
        source: Source::from_id(config.config_source),
        read_only: config.read_only,
        synonyms: Vec::new(),
        kind: config.config_type,
        documentation: config.documentation,
    });
    Ok(entries.collect())
}
