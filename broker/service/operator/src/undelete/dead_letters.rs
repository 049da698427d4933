//! Finds the dead-letter topic that belongs to a deleted or an undeleted queue.

use std::sync::Arc;

use alluvium_config::group::DEAD_LETTERS;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    rpc::{Call, routing::RouteTarget},
};
use replication::metadata::{Configs, MetadataImage, MetadataRecord, TopicInfo};

use super::calls::{ListDeleted, Summary};

/// The dead-letter topic that the settings of a topic's own queue name.
pub(super) fn of_topic(image: &MetadataImage, topic: &TopicInfo) -> Option<String> {
    if !topic.has_queue() {
        return None;
    }
    image.group_configs.get(&*topic.name).and_then(named_in)
}

/// The deletion of a deleted queue's dead-letter topic, unless a topic of that name exists.
pub(super) async fn deleted_with(
    broker: &Arc<Broker>,
    queue: &Summary,
) -> Result<Option<Summary>, ServiceError> {
    let Some(description) = broker.node().tier().description(queue.directory).await? else { return Ok(None) };
    let name = description.attached.iter().find_map(|record| match record {
        MetadataRecord::GroupConfigs { configs, .. } => named_in(configs),
        _ => None,
    });
    let Some(name) = name.filter(|name| broker.partitions().topic(name).is_none()) else { return Ok(None) };

    let mut deleted =
        ListDeleted { directory: None }.send_with_retries(broker, RouteTarget::Controller).await?;
    deleted.retain(|topic| topic.name == name && !topic.is_copy && !topic.is_erased);
    // A queue of the same name may have been deleted before or after this one.
    Ok(deleted.into_iter().min_by_key(|topic| topic.deleted_ms.abs_diff(queue.deleted_ms)))
}

fn named_in(settings: &Configs) -> Option<String> {
    settings.get(DEAD_LETTERS).filter(|name| !name.is_empty()).cloned()
}
