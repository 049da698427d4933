//! Changes feature levels.

use std::{collections::BTreeMap, sync::Arc};

use super::Controller;
use crate::metadata::{
    MetadataError, MetadataImage, MetadataRecord,
    features::{Cause, FeatureChange, FeatureLevels, Levels, NEVER_HELD, known},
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

    /// The record that enables a feature at level 1, or `None` if it is already enabled.
    pub(crate) fn first_use(&self, name: &str) -> Result<Option<MetadataRecord>, MetadataError> {
        self.first_use_of(&self.context.metadata(), [name])
    }

    /// The record that raises a feature to `level`, or `None` if it has that.
    pub(crate) fn first_use_at(
        &self,
        name: &str,
        level: i16,
    ) -> Result<Option<MetadataRecord>, MetadataError> {
        let image = self.context.metadata();
        if image.features.level(name) >= level {
            return Ok(None);
        }
        let raise = FeatureChange { name: name.to_owned(), level, lowers: false };
        Ok(self.plan_features(&image, &[raise], Cause::FirstUse)?.map(MetadataRecord::Features))
    }

    /// Like [`Self::first_use`], for several features and a planned image.
    pub(crate) fn first_use_of<'a>(
        &self,
        image: &MetadataImage,
        names: impl IntoIterator<Item = &'a str>,
    ) -> Result<Option<MetadataRecord>, MetadataError> {
        let missing = names.into_iter().filter(|name| !image.features.levels.contains_key(*name));
        let raises: Vec<_> =
            missing.map(|name| FeatureChange { name: name.to_owned(), level: 1, lowers: false }).collect();
        if raises.is_empty() {
            return Ok(None);
        }

        let levels = self.plan_features(image, &raises, Cause::FirstUse)?;
        Ok(levels.map(MetadataRecord::Features))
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
            let FeatureChange { name, level, .. } = change;
            let is_held = image.holds_feature_levels() && !NEVER_HELD.contains(&name.as_str());
            if cause == Cause::FirstUse && is_held && *level > after.level(name) {
                return Err(MetadataError::Feature(format!(
                    "this needs level {level} of feature '{name}', and the levels are held (feature.levels.hold): an \
                     operator can raise it with 'alluvium cluster features {name}={level}'"
                )));
            }
            after.levels = after.changed(change, &nodes)?;
        }

        // Use the metadata offset as the feature epoch, because that offset only increases.
        Ok((after != *image.features).then_some(FeatureLevels { epoch: image.next_offset, ..after }))
    }

    /// Whether a node's last handshake showed that it lacks a feature level that this version supports.
    pub(crate) fn runs_older_version(&self, node: i32) -> bool {
        let Some(reported) = self.reported_levels(node) else { return false };
        let own = FeatureLevels { epoch: 0, levels: known() };
        own.unknown_to(&reported).is_some()
    }

    /// Each node's supported levels from its last handshake, even if it is down now; `None` if there has been no
    /// handshake.
    fn known_levels(&self, image: &MetadataImage) -> BTreeMap<i32, Option<Levels>> {
        let levels_of =
            |node| if node == self.context.node_id() { Some(known()) } else { self.reported_levels(node) };
        image.brokers.keys().map(|&node| (node, levels_of(node))).collect()
    }

    fn reported_levels(&self, node: i32) -> Option<Levels> {
        self.context.peer_transport.as_ref()?.registry.levels_of(node)
    }
}
