//! UpdateFeatures (57), versions 0 to 2: updates feature levels atomically (KIP-584, KIP-1022).
//!
//! See `FEATURES` for the meaning of the levels. In UpdateFeatures v0 and v1, the response repeats the result for each
//! feature.

use std::sync::Arc;

use alluvium_protocol::messages::update_features::{
    UpdateFeaturesRequest, UpdateFeaturesResponse, UpdatedFeature,
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::cluster::{self, FeatureUpdate},
};

use super::error_response::{ErrorResponse, error_fields};

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: UpdateFeaturesRequest,
) -> UpdateFeaturesResponse {
    let updates = request.feature_updates.iter().map(|update| FeatureUpdate {
        name: update.feature.clone(),
        level: update.max_version_level,
        upgrade_type: match context.version {
            0 if update.allow_downgrade => FeatureUpdate::SAFE_DOWNGRADE,
            0 => FeatureUpdate::UPGRADE,
            _ => update.upgrade_type,
        },
    });
    let updates: Vec<_> = updates.collect();

    let result = match cluster::update_features(broker, context, &updates, request.validate_only).await {
        Ok(result) => result,
        Err(code) => return request.error_response(code.number()),
    };

    let (error_code, error_message) = error_fields(&result);
    let results = updates.into_iter().map(|update| UpdatedFeature {
        feature: update.name,
        error_code,
        error_message: error_message.clone(),
    });
    UpdateFeaturesResponse { error_code, results: results.collect(), error_message, ..Default::default() }
}
