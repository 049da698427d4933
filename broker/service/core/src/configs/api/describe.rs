//! Describes settings, with secrets redacted and the result limited to half of the memory budget.

use std::collections::HashSet;

use alluvium_config::topic_names;
use alluvium_protocol::{ErrorCode, Str};
use replication::metadata::{MetadataImage, TopicInfo, access::acl::Operation::DescribeConfigs};

use super::{
    BROKER, BROKER_LOGGER, CLIENT_METRICS, ConfigEntry, ConfigResource, GROUP, ResourceKind, TOPIC,
    entries::{broker_entries, cluster_default_entries, group_entries, topic_entries},
    loggers,
};
use crate::{
    access::AccessCheck,
    broker::{Broker, BrokerInternals},
    caller::Caller,
    context::Context,
    error::ServiceError,
    items::{Results, single, split_denied, truncated, with_api},
};

/// Adds read-only entries to a topic's settings, for a request that names them.
pub trait TopicFacts: Sync {
    fn describe(
        &self,
        broker: &Broker,
        image: &MetadataImage,
        topic: &TopicInfo,
        name: &str,
    ) -> Option<ConfigEntry>;
}

#[derive(Clone, Copy)]
pub struct DescribeOptions {
    pub include_synonyms: bool,
    pub include_documentation: bool,
}

/// Describes all settings of one resource, with their documentation.
pub async fn describe(
    caller: &Caller,
    kind: ResourceKind,
    name: &str,
) -> Result<Vec<ConfigEntry>, ServiceError> {
    let resources = vec![(ConfigResource { kind, name: truncated(name) }, Vec::new())];
    let options = DescribeOptions { include_synonyms: false, include_documentation: true };
    let operation = |Caller { broker, context }| async move {
        single(describe_configs(&broker, &context, resources, options))
    };
    with_api(caller, "DescribeConfigs", 4).run(operation).await
}

/// Describes the given keys of each resource, or all keys if none is given. Requires DESCRIBE_CONFIGS on the resource.
pub fn describe_configs(
    broker: &Broker,
    context: &Context,
    resources: Vec<(ConfigResource, Vec<Str>)>,
    options: DescribeOptions,
) -> Results<ConfigResource, Vec<ConfigEntry>> {
    let access = AccessCheck::new(broker, context);
    let (mut resources, denied) = split_denied(
        resources,
        |(resource, _)| resource.clone(),
        |(resource, _)| access.require(DescribeConfigs, resource.acl_resource()),
    );
    let mut seen = HashSet::new();
    resources.retain(|(resource, _)| seen.insert(resource.clone()));
    // The default budget grows with the node, but one response must not.
    let mut memory_left = broker.budget.total().min(broker.config().queued_max_bytes) / 2;
    let results = resources.into_iter().map(|(resource, keys)| {
        let mut result = match memory_left {
            0 => Err(ServiceError::new(
                ErrorCode::PolicyViolation,
                "the response is too large: describe fewer resources",
            )),
            _ => entries_of(broker, &resource, &keys),
        };
        for entry in result.iter_mut().flatten() {
            redact(entry, options);
            memory_left = memory_left.saturating_sub(memory_of(entry));
        }
        (resource, result)
    });
    results.chain(denied).collect()
}

/// The values in brokers' own configuration that differ from the cluster's. Empty without DESCRIBE_CONFIGS on the
/// cluster.
pub fn differences(broker: &Broker, context: &Context) -> Vec<alluvium_config::Difference> {
    if !AccessCheck::new(broker, context).is_allowed(DescribeConfigs, crate::access::CLUSTER) {
        return Vec::new();
    }
    alluvium_config::differences(&broker.node.metadata())
}

/// Removes secrets, and the parts that were not requested.
fn redact(entry: &mut ConfigEntry, options: DescribeOptions) {
    let is_sensitive = entry.is_sensitive();
    if is_sensitive {
        entry.value = None;
    }
    if is_sensitive || !options.include_synonyms {
        entry.synonyms = Vec::new();
    }
    if !options.include_documentation {
        entry.documentation = None;
    }
}

/// Estimates the memory used by an entry, including its encoded form.
fn memory_of(entry: &ConfigEntry) -> usize {
    let len = |text: &Option<Str>| text.as_deref().map_or(0, str::len);
    (size_of_val(entry) + entry.name.len() + len(&entry.value)) * (1 + entry.synonyms.len())
        + len(&entry.documentation)
}

fn entries_of(
    broker: &Broker,
    resource: &ConfigResource,
    keys: &[Str],
) -> Result<Vec<ConfigEntry>, ServiceError> {
    let keys: Option<HashSet<&str>> = (!keys.is_empty()).then(|| keys.iter().map(Str::as_str).collect());
    let name = &resource.name;
    match resource.kind {
        TOPIC => {
            if let Some(reason) = topic_names::name_error(name) {
                return Err(ServiceError::new(ErrorCode::InvalidTopicException, reason));
            }
            let image = broker.node.metadata();
            let topic = image.topics.get(name.as_str()).ok_or_else(|| {
                ServiceError::new(ErrorCode::UnknownTopicOrPartition, format!("there is no topic '{name}'"))
            })?;
            let mut entries = topic_entries(broker, &topic.configs, keys.as_ref());
            for facts in broker.extensions::<dyn TopicFacts>() {
                entries.extend(
                    keys.iter().flatten().filter_map(|key| facts.describe(broker, &image, topic, key)),
                );
            }
            Ok(entries)
        }
        BROKER if name.is_empty() => Ok(cluster_default_entries(broker, keys.as_ref())),
        // Accept only the canonical form of the node ID. Other spellings (`01`, `+1`) would bypass deduplication and
        // let one request list all settings many times.
        BROKER if name.as_str() == broker.node_id.to_string() => Ok(broker_entries(broker, keys.as_ref())),
        BROKER => {
            let reason = format!("this is broker {}; send the request to broker '{name}'", broker.node_id);
            Err(ServiceError::invalid(reason))
        }
        BROKER_LOGGER => loggers::entries(broker, name, keys.as_ref()),
        GROUP => Ok(group_entries(broker, name, keys.as_ref())),
        CLIENT_METRICS => Ok(Vec::new()),
        ResourceKind(other) => {
            Err(ServiceError::invalid(format!("unsupported config resource type {other}")))
        }
    }
}
