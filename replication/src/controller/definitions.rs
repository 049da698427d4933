//! Changes definitions.

use std::sync::Arc;

use super::Controller;
use crate::metadata::{MetadataError, MetadataImage, MetadataRecord, definitions::Edits};

impl Controller {
    /// Commits the edits that `plan` derives from the current image, and returns its other result. Edits of more than
    /// 256 KiB take several commits, so each prefix of them must be valid.
    ///
    /// # Errors
    /// This node is not the controller.
    pub(crate) async fn change_definitions<T: Send + 'static>(
        self: &Arc<Self>,
        plan: impl FnOnce(&MetadataImage) -> (Edits, T) + Send + 'static,
    ) -> Result<T, MetadataError> {
        let controller = Arc::clone(self);
        self.run_to_completion(async move {
            let change_lock = controller.change_lock().await?;
            let (edits, result) = plan(&controller.context.metadata());
            if edits.is_empty() {
                return Ok(result);
            }

            let records: Vec<_> =
                edits.into_iter().map(|(key, value)| MetadataRecord::Definition { key, value }).collect();
            for chunk in MetadataRecord::chunks(&records) {
                controller.commit_and_reconcile(&change_lock, chunk).await?;
            }
            Ok(result)
        })
        .await
    }
}
