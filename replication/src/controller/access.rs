//! Changes users, ACLs and quotas.

use std::sync::Arc;

use super::Controller;
use crate::metadata::{
    MetadataError, MetadataRecord,
    access::{Access, AccessChange, MAX_BYTES, MAX_CHANGES},
};

impl Controller {
    /// Calls `plan` on the latest state, commits its changes atomically, and returns its result.
    ///
    /// # Errors
    /// This node is not the controller, or there are too many changes.
    pub(crate) async fn change_access<T: Send + 'static>(
        self: &Arc<Self>,
        plan: impl FnOnce(&Access) -> (Vec<AccessChange>, T) + Send + 'static,
    ) -> Result<T, MetadataError> {
        let controller = Arc::clone(self);
        self.run_to_completion(async move {
            let change_lock = controller.change_lock().await?;
            let image = controller.context.metadata();
            let (changes, result) = plan(&image.access);
            if changes.is_empty() {
                return Ok(result);
            }

            let records: Vec<_> = changes.into_iter().map(MetadataRecord::Access).collect();
            if records.len() > MAX_CHANGES || encoded_bytes(&records) > MAX_BYTES {
                return Err(MetadataError::Limit(format!(
                    "a request may make at most {MAX_CHANGES} changes of {MAX_BYTES} bytes in total: split it"
                )));
            }

            controller.commit_and_reconcile(&change_lock, &records).await?;
            Ok(result)
        })
        .await
    }
}

fn encoded_bytes(records: &[MetadataRecord]) -> usize {
    records.iter().map(|record| record.encode().len()).sum()
}
