//! Changes the stored state of mirrors.

use std::sync::Arc;

use super::Controller;
use crate::metadata::{MetadataError, MetadataRecord, TopicInfo, features, mirrors::MirrorPlan};

impl Controller {
    /// Commits the edits that `plan` derives from the current image. Large edits take several commits, in the order of the
    /// fields of `MirrorEdits`.
    ///
    /// # Errors
    /// This node is not the controller, the feature cannot be enabled, or `plan` fails.
    pub(crate) async fn change_mirrors(self: &Arc<Self>, plan: MirrorPlan) -> Result<(), MetadataError> {
        let controller = Arc::clone(self);
        self.run_to_completion(async move {
            let change_lock = controller.change_lock().await?;
            let image = controller.context.metadata();
            let edits = plan(&image)?;
            let stored =
                edits.stored.into_iter().filter(|(key, value)| image.mirrors.get(key) != Some(value));
            let topics = edits.topics.into_iter().filter_map(|(id, configs)| {
                let topic = image.topics_by_id.get(&id).filter(|it| it.configs != configs)?;
                Some(MetadataRecord::Topic(TopicInfo { configs, ..(**topic).clone() }))
            });
            let mut records = Vec::from_iter(controller.first_use(features::MIRRORS)?);
            records
                .extend(stored.map(|(key, value)| MetadataRecord::MirrorEntry { key, value: Some(value) }));
            records.extend(topics);
            records.extend(
                edits.removed.into_iter().map(|key| MetadataRecord::MirrorEntry { key, value: None }),
            );
            for records in MetadataRecord::chunks(&records) {
                controller.commit_and_reconcile(&change_lock, records).await?;
            }
            Ok(())
        })
        .await
    }
}
