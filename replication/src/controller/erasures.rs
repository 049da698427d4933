//! Begins erasures, and records their progress.

use std::sync::Arc;

use log_store::erasure::ErasedOffsets;
use uuid::Uuid;

use super::Controller;
use crate::metadata::{MetadataError, MetadataRecord, erasures::Report};

impl Controller {
    /// Adds offsets to the erasures of a topic's partitions. Each part has at most `MAX_PART_RANGES` ranges, and the
    /// cluster must have the feature level. After a failure, the first parts may have been added.
    ///
    /// # Errors
    /// [`MetadataError::UnknownTopic`], [`MetadataError::Protected`], [`MetadataError::Limit`].
    pub(crate) async fn erase(
        self: &Arc<Self>,
        topic: Uuid,
        parts: Vec<(i32, ErasedOffsets)>,
    ) -> Result<(), MetadataError> {
        let controller = Arc::clone(self);
        self.run_to_completion(async move {
            let change_lock = controller.change_lock().await?;
            let topic = controller.topic(topic)?;
            for records in controller.context.metadata().plan_erasure(&topic, parts)? {
                controller.commit_and_reconcile(&change_lock, &records).await?;
            }
            Ok(())
        })
        .await
    }

    /// Takes at most one report for each partition.
    pub(crate) async fn note_erasure_reports(
        self: &Arc<Self>,
        reports: Vec<Report>,
    ) -> Result<(), MetadataError> {
        let controller = Arc::clone(self);
        self.run_to_completion(async move {
            let change_lock = controller.change_lock().await?;
            let image = controller.context.metadata();
            let records: Vec<_> =
                reports.into_iter().filter_map(|report| image.plan_report(report)).collect();
            for chunk in MetadataRecord::chunks(&records) {
                controller.commit_and_reconcile(&change_lock, chunk).await?;
            }
            Ok(())
        })
        .await
    }
}
