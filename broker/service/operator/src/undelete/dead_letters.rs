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

/// One request deletes a queue and its dead-letter topic. Deletions that are further apart do not belong together.
const MAX_GAP_MS: u64 = 60_000;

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
    Ok(nearest(deleted, |topic| topic.deleted_ms.abs_diff(queue.deleted_ms)))
}

/// A queue of the same name may have been deleted before or after this one, each with a dead-letter topic of its own.
fn nearest<T>(deletions: Vec<T>, gap_ms: impl Fn(&T) -> u64) -> Option<T> {
    deletions.into_iter().min_by_key(&gap_ms).filter(|deletion| gap_ms(deletion) <= MAX_GAP_MS)
}

fn named_in(settings: &Configs) -> Option<String> {
    settings.get(DEAD_LETTERS).filter(|name| !name.is_empty()).cloned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_distant_deletion_belongs_to_another_queue() {
        assert_eq!(nearest(vec![9000_u64, 20, MAX_GAP_MS + 1], |gap_ms| *gap_ms), Some(20));
        assert_eq!(nearest(vec![MAX_GAP_MS + 1], |gap_ms| *gap_ms), None);
    }
}
