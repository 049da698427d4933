//! The topic that only the schema registry may change.

use alluvium_protocol::ErrorCode;
use uuid::Uuid;

use crate::{broker::Broker, error::ServiceError, partitions::Topic};

pub(crate) const OWNED: &str = "the topic belongs to the schema registry (schema.registry.owner)";

pub fn registry_topic(broker: &Broker) -> &str {
    &broker.config_at_start().values["kafkastore.topic"].0
}

/// Under another name, the topic is a mirror's copy with the settings of the original.
pub(crate) fn is_owned(broker: &Broker, topic: &Topic) -> bool {
    topic.config.schemas.is_owned
        && topic.config.mirror.is_none()
        && **topic.name() == *registry_topic(broker)
}

pub(crate) fn require_unowned(broker: &Broker, topic: Uuid) -> Result<(), ServiceError> {
    if broker.partitions.topic_by_id(topic).is_some_and(|topic| is_owned(broker, &topic)) {
        return Err(ServiceError::new(ErrorCode::PolicyViolation, OWNED));
    }
    Ok(())
}
