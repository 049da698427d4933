//! Changes the entries of the catalog.

use std::sync::Arc;

use bytes::Bytes;
use uuid::Uuid;

use super::Controller;
use crate::metadata::{MetadataError, MetadataRecord};

impl Controller {
    /// Stores a catalog entry, or deletes it if `value` is `None`. Does nothing, and returns false, unless `is_expected` holds
    /// for the entry's current value. An entry that already has `value` counts as stored.
    ///
    /// # Errors
    /// [`MetadataError::UnknownTopic`], [`MetadataError::Limit`].
    pub(crate) async fn set_catalog_entry(
        self: &Arc<Self>,
        topic: Uuid,
        name: String,
        value: Option<Bytes>,
        is_expected: impl FnOnce(Option<&Bytes>) -> bool + Send + 'static,
    ) -> Result<bool, MetadataError> {
        let controller = Arc::clone(self);
        self.run_to_completion(async move {
            let change_lock = controller.change_lock().await?;
            let image = controller.context.metadata();
            if !image.topics_by_id.contains_key(&topic) {
                return Err(MetadataError::UnknownTopic);
            }

            let current = image.catalog.get(topic, &name);
            if current == value.as_ref() {
                return Ok(true);
            }
            if !is_expected(current) {
                return Ok(false);
            }
            if let Some(value) = &value {
                image.catalog.check_limits(topic, &name, value)?;
            }

            let record = MetadataRecord::CatalogEntry { topic, name, value };
            controller.commit_and_reconcile(&change_lock, &[record]).await?;
            Ok(true)
        })
        .await
    }
}
