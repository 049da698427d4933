//! UpdateFeatures (57), versions 0 to 2: raises levels of features, all or none of them (KIP-584, KIP-1022).
//!
//! `replication::features` says what levels mean. Up to version 1 the answer repeats the result for each feature.

use std::sync::Arc;

use alluvium_protocol::{
    ErrorCode,
    messages::update_features::{
        FeatureUpdate, UpdateFeaturesRequest, UpdateFeaturesResponse, UpdatedFeature,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    error::Refused,
};
use replication::features::FeatureChange;

use super::alter_configs::outcome;

/// How a level may change.
const UPGRADE: i8 = 1;
const SAFE_DOWNGRADE: i8 = 2;
const UNSAFE_DOWNGRADE: i8 = 3;

/// Answers a request.
pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: UpdateFeaturesRequest,
) -> UpdateFeaturesResponse {
    let changes = request.feature_updates.iter().map(|update| change(update, context.version));
    let changed = match changes.collect::<Result<Vec<_>, _>>() {
        Ok(changes) if changes.is_empty() => {
            Err(Refused::new(ErrorCode::InvalidRequest, "the request names no feature"))
        }
        Ok(changes) => {
            broker.node.change_features(changes, request.validate_only).await.map_err(Refused::from)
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

fn change(update: &FeatureUpdate, version: i16) -> Result<FeatureChange, Refused> {
    let lowers = match (version, update.upgrade_type) {
        (0, _) => update.allow_downgrade,
        (_, UPGRADE) => false,
        (_, SAFE_DOWNGRADE | UNSAFE_DOWNGRADE) => true,
        (_, other) => {
            let reason = format!("feature '{}': there is no upgrade type {other}", update.feature);
            return Err(Refused::new(ErrorCode::InvalidUpdateVersion, reason));
        }
    };
    Ok(FeatureChange { name: update.feature.to_string(), level: update.max_version_level, lowers })
}
