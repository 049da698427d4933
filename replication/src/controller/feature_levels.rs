//! Changes feature levels.

use std::{collections::BTreeMap, sync::Arc};

use super::Controller;
use crate::{
    NodeId,
    metadata::{
        MetadataError, MetadataImage, MetadataRecord,
        features::{Cause, FeatureChange, FeatureLevels, Levels, known},
    },
};

impl Controller {
    /// Applies the changes atomically, or only validates them if `validate_only` is set.
    ///
    /// # Errors
    /// `MetadataError::Feature` if a change is rejected.
    pub(crate) async fn change_features(
        self: &Arc<Self>,
        changes: Vec<FeatureChange>,
        cause: Cause,
        validate_only: bool,
    ) -> Result<(), MetadataError> {
        let controller = Arc::clone(self);
        self.run_to_completion(async move {
            let change_lock = controller.change_lock().await?;
            let planned = controller.plan_features(&controller.context.metadata(), &changes, cause)?;

            if !validate_only && let Some(levels) = planned {
                controller.commit_and_reconcile(&change_lock, &[MetadataRecord::Features(levels)]).await?;
            }
            Ok(())
        })
        .await
    }

    /// The record that marks a feature of the baseline as used, or `None` if it has a level.
    pub(crate) fn first_use(&self, name: &str) -> Result<Option<MetadataRecord>, MetadataError> {
        let image = self.context.metadata();
        if image.features.level(name) > 0 {
            return Ok(None);
        }

        let raise = FeatureChange { name: name.to_owned(), level: 1, lowers: false };
        Ok(self.plan_features(&image, &[raise], Cause::FirstUse)?.map(MetadataRecord::Features))
    }

    /// Computes the feature levels that result from `changes`. Returns `None` if no level changes.
    fn plan_features(
        &self,
        image: &MetadataImage,
        changes: &[FeatureChange],
        cause: Cause,
    ) -> Result<Option<FeatureLevels>, MetadataError> {
        let nodes = self.known_levels(image);
        let mut after = (*image.features).clone();
        for change in changes {
            // The sender's image may lack a level that the baseline has raised further than it asks for.
            if cause == Cause::FirstUse && change.level <= after.level(&change.name) {
                continue;
            }

            let FeatureChange { name, level, .. } = change;
            let is_held = image.holds_feature_levels() && !change.is_within_baseline();
            if cause == Cause::FirstUse && is_held {
                return Err(MetadataError::Feature(format!(
                    "this needs level {level} of feature '{name}', and the levels are held (feature.levels.hold): an \
                     operator can raise it with 'alluvium cluster features {name}={level}'"
                )));
            }
            after.levels = after.changed(change, &nodes)?;
        }
        if let Some(levels) = after.raised_to_baseline() {
            after.levels = levels;
        }

        // Use the metadata offset as the feature epoch, because that offset only increases.
        Ok((after != *image.features).then_some(FeatureLevels { epoch: image.next_offset, ..after }))
    }

    /// Whether a node's last handshake showed that it lacks a feature level that this version supports.
    pub(crate) fn runs_older_version(&self, node: NodeId) -> bool {
        let Some(reported) = self.reported_levels(node) else { return false };
        let own = FeatureLevels { epoch: 0, levels: known() };
        own.unknown_to(&reported).is_some()
    }

    /// Each node's supported levels from its last handshake, even if it is down now; `None` if there has been no
    /// handshake.
    fn known_levels(&self, image: &MetadataImage) -> BTreeMap<NodeId, Option<Levels>> {
        let levels_of =
            |node| if node == self.context.node_id() { Some(known()) } else { self.reported_levels(node) };
        image.brokers.keys().map(|&node| (node, levels_of(node))).collect()
    }

    fn reported_levels(&self, node: NodeId) -> Option<Levels> {
        self.context.peer_transport.as_ref()?.registry.levels_of(node)
    }
}
