//! Changes the entries of the catalog.

use std::sync::Arc;

use bytes::Bytes;
use uuid::Uuid;

use super::Controller;
use crate::metadata::{MetadataError, MetadataRecord, features};

impl Controller {
    /// Stores a catalog entry, or deletes it if `value` is `None`. Does nothing, and returns false, unless `is_expected` holds
    /// for the entry's current value.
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
            image.topics_by_id.get(&topic).ok_or(MetadataError::UnknownTopic)?;
            if image.catalog.get(topic, &name) == value.as_ref() {
                return Ok(true);
            }
            if !is_expected(image.catalog.get(topic, &name)) {
                return Ok(false);
            }
            value.iter().try_for_each(|value| image.catalog.check_limits(topic, &name, value))?;
            let mut records = Vec::from_iter(controller.first_use(features::JOBS)?);
            records.push(MetadataRecord::CatalogEntry { topic, name, value });
            controller.commit_and_reconcile(&change_lock, &records).await?;
            Ok(true)
        })
        .await
    }
}
