//! Finds the topics of the source's temporary AMQP queues. Those end with their clients, so a copy would soon lack its source.

use std::collections::HashSet;

use alluvium_protocol::messages::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};

use crate::{
    copying::{
        source::Source,
        topics::{RESOURCES_PER_REQUEST, TOPIC},
    },
    exclusions::TEMPORARY_SETTING,
};

/// Those of `topics` that are temporary. Kafka and earlier releases know of none.
pub(crate) async fn among(source: &Source, topics: &[&str]) -> Result<HashSet<String>, String> {
    let mut temporary = HashSet::new();
    for topics in topics.chunks(RESOURCES_PER_REQUEST) {
        let resources = topics.iter().map(|topic| DescribeConfigsResource {
            resource_type: TOPIC,
            resource_name: (*topic).into(),
            configuration_keys: Some(vec![TEMPORARY_SETTING.into()]),
        });
        let request = DescribeConfigsRequest { resources: resources.collect(), ..Default::default() };
        for result in source.request(&*source.any_broker().await?, &request).await?.results {
            if result.configs.iter().any(|config| *config.name == *TEMPORARY_SETTING) {
                temporary.insert(result.resource_name.to_string());
            }
        }
    }
    Ok(temporary)
}
