//! Changes the stored state of mirrors.

use std::sync::Arc;

use super::Controller;
use crate::metadata::{
    MetadataError, MetadataImage, MetadataRecord, TopicInfo,
    mirrors::{MirrorEdits, MirrorPlan},
};

impl Controller {
    /// Commits the edits that `plan` derives from the current image. Large edits take several commits, in the order of the
    /// fields of `MirrorEdits`.
    ///
    /// # Errors
    /// This node is not the controller, or `plan` fails.
    pub(crate) async fn change_mirrors(self: &Arc<Self>, plan: MirrorPlan) -> Result<(), MetadataError> {
        let controller = Arc::clone(self);
        self.run_to_completion(async move {
            let change_lock = controller.change_lock().await?;
            let image = controller.context.metadata();
            let edits = plan(&image)?;

            let records = records_for(edits, &image);
            for chunk in MetadataRecord::chunks(&records) {
                controller.commit_and_reconcile(&change_lock, chunk).await?;
            }
            Ok(())
        })
        .await
    }
}

/// Leaves out the values and configs that `image` already has, and the configs of deleted topics.
fn records_for(edits: MirrorEdits, image: &MetadataImage) -> Vec<MetadataRecord> {
    let mut records = Vec::new();
    for (key, value) in edits.stored {
        if image.mirrors.get(&key) != Some(&value) {
            records.push(MetadataRecord::MirrorEntry { key, value: Some(value) });
        }
    }
    for (id, configs) in edits.topics {
        if let Some(topic) = image.topics_by_id.get(&id)
            && topic.configs != configs
        {
            records.push(MetadataRecord::Topic(TopicInfo { configs, ..(**topic).clone() }));
        }
    }
    records.extend(edits.records);
    for key in edits.removed {
        records.push(MetadataRecord::MirrorEntry { key, value: None });
    }
    records
}
