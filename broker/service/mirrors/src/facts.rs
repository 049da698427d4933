//! What another cluster's mirror can ask about a topic here, as read-only settings that DescribeConfigs returns only by name.

use alluvium_service_core::{
    broker::Broker,
    configs::api::{ConfigEntry, Source, TopicFacts},
};
use replication::metadata::{MetadataImage, TopicInfo};

use super::{
    exclusions::{self, TEMPORARY_SETTING},
    reverse::origin::{self, ORIGIN_SETTING},
};

/// Kafka's `ConfigType` of a string.
const STRING: i8 = 2;

pub(super) struct ForMirrors;

impl TopicFacts for ForMirrors {
    fn describe(
        &self,
        broker: &Broker,
        image: &MetadataImage,
        topic: &TopicInfo,
        name: &str,
    ) -> Option<ConfigEntry> {
        let value = match name {
            ORIGIN_SETTING => origin::describe(broker, image, topic)?,
            TEMPORARY_SETTING if exclusions::is_temporary(broker, &topic.name) => true.to_string(),
            _ => return None,
        };
        Some(ConfigEntry {
            name: name.into(),
            value: Some(value.as_str().into()),
            source: Source::Topic,
            read_only: true,
            synonyms: Vec::new(),
            kind: STRING,
            documentation: None,
        })
    }
}
