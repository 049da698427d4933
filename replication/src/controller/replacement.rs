//! Replaces a topic by an empty one with a new ID, which keeps all that the metadata says about the old one.

use std::sync::Arc;

use bytes::Bytes;
use uuid::Uuid;

use super::Controller;
use crate::metadata::{MetadataError, MetadataImage, MetadataRecord, NewTopic};

impl Controller {
    /// Deletes a topic, even a protected one, and creates its first `partitions` anew on the same nodes. It takes one
    /// commit, so the name is never free, and no queue ends with the topic.
    ///
    /// # Errors
    /// This node is not the controller, or the topic is unknown.
    pub(crate) async fn replace_topic(
        self: &Arc<Self>,
        id: Uuid,
        partitions: usize,
    ) -> Result<(), MetadataError> {
        let controller = Arc::clone(self);
        self.run_to_completion(async move {
            let change_lock = controller.change_lock().await?;
            let image = controller.context.metadata();
            let old = controller.topic(id)?;

            let mut planned = (*image).clone();
            planned.apply(MetadataRecord::TopicDeleted { id });
            let indexes = old.indexes().take(partitions);
            let new = NewTopic {
                name: old.name.to_string(),
                partitions: indexes.map(|index| old.wanted_nodes(index).collect()).collect(),
                configs: old.configs.clone(),
                is_pinned: !old.moves.pinned.is_empty(),
                is_automatic: false,
            };
            let mut new = (*controller.plan_topic(&mut planned, new)?).clone();
            new.moves.fixed = old.moves.fixed;
            new.moves.former_factor = old.moves.former_factor;

            let new_id = new.id;
            let mut records = vec![MetadataRecord::TopicDeleted { id }, MetadataRecord::Topic(new)];
            records.extend(references(&image, id, new_id));
            controller.commit_and_reconcile(&change_lock, &records).await?;

            tracing::info!(topic = %old.name, old_id = %id, id = %new_id, "topic replaced");
            Ok(())
        })
        .await
    }
}

/// The records that make the catalog, the groups' settings and the definitions refer to `new` instead of `old`.
fn references(image: &MetadataImage, old: Uuid, new: Uuid) -> Vec<MetadataRecord> {
    let mut records = Vec::new();
    for (name, value) in image.catalog.of_topic(old) {
        let value = Some(value.clone());
        records.push(MetadataRecord::CatalogEntry { topic: new, name: name.to_owned(), value });
    }

    let old_text = old.to_string();
    for (group, configs) in &image.group_configs {
        if configs.values().any(|value| *value == old_text) {
            let mut configs = configs.clone();
            for value in configs.values_mut().filter(|value| **value == old_text) {
                *value = new.to_string();
            }
            records.push(MetadataRecord::GroupConfigs { group: group.clone(), configs });
        }
    }

    // The broker defines their encoding. An ID is random, so its bytes occur only as that ID.
    let id_bytes = old.as_bytes().len();
    for (key, value) in &image.definitions {
        if let Some(position) = value.windows(id_bytes).position(|bytes| bytes == old.as_bytes()) {
            let mut changed = value.to_vec();
            changed[position..position + id_bytes].copy_from_slice(new.as_bytes());
            records.push(MetadataRecord::Definition { key: key.clone(), value: Some(Bytes::from(changed)) });
        }
    }
    records
}
