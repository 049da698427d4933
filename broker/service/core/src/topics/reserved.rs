//! The topics of MQTT and of the schema registry, which need one partition and settings of their own. They get these
//! even if an ordinary client creates them first.

use alluvium_config::topic_names::MQTT_SESSIONS;
use replication::metadata::{MetadataError, features::MQTT};

use super::{create_for_broker, ownership::registry_topic};
use crate::{
    broker::Broker,
    configs::topic_settings::{default_factor, internal_factor},
};

pub type Setting = (&'static str, &'static str);

pub const INDEXED: Setting = ("key.index.enable", "true");
/// A packet of 1 MiB, and the headers that the broker adds.
const LARGE: Setting = ("max.message.bytes", "1114112");
const DEDUPLICATED: Setting = ("dedupe.window.ms", "3600000");
pub const COMPACTED: Setting = ("cleanup.policy", "compact");
/// Compaction, if it is the brokers' default, would keep only the last message of each subject.
pub const UNCOMPACTED: Setting = ("cleanup.policy", "delete");
const SMALL_SEGMENTS: Setting = ("segment.bytes", "16777216");
pub const KEPT_FOR_A_DAY: Setting = ("retention.ms", "86400000");

pub const MQTT_MESSAGES_SETTINGS: &[Setting] =
    &[INDEXED, LARGE, UNCOMPACTED, KEPT_FOR_A_DAY, ("segment.ms", "3600000"), DEDUPLICATED];
pub const MQTT_RETAINED_SETTINGS: &[Setting] = &[INDEXED, LARGE, COMPACTED, SMALL_SEGMENTS, DEDUPLICATED];
pub const MQTT_SESSIONS_SETTINGS: &[Setting] = &[INDEXED, LARGE, COMPACTED, SMALL_SEGMENTS];

/// `None` for any other topic. A cluster without MQTT may use MQTT's names as it likes.
pub fn settings(broker: &Broker, name: &str) -> Option<&'static [Setting]> {
    if name == registry_topic(broker) {
        // Another registry may be about to write there. This one adds its settings with its own first write.
        return Some(&[]);
    }

    let mqtt = &broker.config().mqtt;
    let settings = if name == mqtt.topic {
        MQTT_MESSAGES_SETTINGS
    } else if name == mqtt.retained_topic {
        MQTT_RETAINED_SETTINGS
    } else if name == MQTT_SESSIONS {
        MQTT_SESSIONS_SETTINGS
    } else {
        return None;
    };

    let (address, _) = &broker.config().values["mqtt.listen"];
    let has_mqtt = !address.is_empty() || broker.node.metadata().features.level(MQTT) > 0;
    has_mqtt.then_some(settings)
}

pub fn replication_factor(broker: &Broker) -> i16 {
    default_factor(broker).max(internal_factor(broker))
}

/// Call this before a queue gets a topic, if its client may create one. The queue then consumes the feature's topic, as if
/// the feature had come first.
pub async fn create_before_queue(broker: &Broker, name: &str) -> Result<(), MetadataError> {
    if let Some(settings) = settings(broker, name)
        && broker.partitions.topic(name).is_none()
    {
        create_for_broker(broker, name, 1, replication_factor(broker), settings).await?;
    }
    Ok(())
}
