//! UpdateFeatures (57), versions 0 to 2: updates feature levels atomically (KIP-584, KIP-1022).
//!
//! See `FEATURES` for the meaning of the levels. Up to version 1, the response repeats the result for each feature.

use std::sync::Arc;

use alluvium_protocol::{
    ErrorCode,
    messages::update_features::{
        FeatureUpdate, UpdateFeaturesRequest, UpdateFeaturesResponse, UpdatedFeature,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    error::ServiceError,
};
use replication::features::FeatureChange;

use super::alter_configs::outcome;

/// Values of the `upgrade_type` field.
const UPGRADE: i8 = 1;
const SAFE_DOWNGRADE: i8 = 2;
const UNSAFE_DOWNGRADE: i8 = 3;

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: UpdateFeaturesRequest,
) -> UpdateFeaturesResponse {
    let changes = request.feature_updates.iter().map(|update| change(update, context.version));
    let changed = match changes.collect::<Result<Vec<_>, _>>() {
        Ok(changes) if changes.is_empty() => {
            Err(ServiceError::new(ErrorCode::InvalidRequest, "the request contains no feature updates"))
        }
        Ok(changes) => {
            broker.node.change_features(changes, request.validate_only).await.map_err(ServiceError::from)
        }
        Err(refused) => Err(refused),
    };
    let (error_code, error_message) = outcome(changed);
    let results = request.feature_updates.into_iter().map(|FeatureUpdate { feature, .. }| UpdatedFeature {
        feature,
        error_code,
        error_message: error_message.clone(),
    });
    UpdateFeaturesResponse { error_code, results: results.collect(), error_message, ..Default::default() }
}

fn change(update: &FeatureUpdate, version: i16) -> Result<FeatureChange, ServiceError> {
    let lowers = match (version, update.upgrade_type) {
        (0, _) => update.allow_downgrade,
        (_, UPGRADE) => false,
        (_, SAFE_DOWNGRADE | UNSAFE_DOWNGRADE) => true,
        (_, other) => {
            let reason = format!("feature '{}': unknown upgrade type {other}", update.feature);
            return Err(ServiceError::new(ErrorCode::InvalidUpdateVersion, reason));
        }
    };
    Ok(FeatureChange { name: update.feature.to_string(), level: update.max_version_level, lowers })
}
