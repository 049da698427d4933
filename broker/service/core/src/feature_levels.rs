//! Raises the level of a feature when it is first used.
//!
//! Most features need no such call, because the controller raises the levels of the baseline by itself. It is for newer
//! levels, for `mqtt.version`, and for the levels on which a node of 0.3.0 acts while the controller still runs 0.3.0.

use std::time::Duration;

use alluvium_protocol::{
    ErrorCode, Str,
    messages::update_features::{FeatureUpdate, UpdateFeaturesRequest},
};
use futures_util::FutureExt;
use replication::metadata::{
    MetadataError,
    features::{Cause, FeatureChange},
};

use crate::{broker::Broker, error::ServiceError, rpc::kafka::send_to_controller};

const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(10);
const UPDATE_FEATURES_VERSION: i16 = 2;

/// Ensures that a cluster feature's level is at least `level`. Fails with UNSUPPORTED_VERSION if a node must be
/// upgraded first, or the levels are held. Any other failure is reported as the retriable COORDINATOR_NOT_AVAILABLE.
pub async fn raise(broker: &Broker, (name, level): (&'static str, i16)) -> Result<(), ServiceError> {
    if broker.node.metadata().features.level(name) >= level {
        return Ok(());
    }

    request_level(broker, name, level).boxed().await.map_err(|ServiceError { error, reason, .. }| {
        let is_final = error == ErrorCode::InvalidUpdateVersion;
        let code = if is_final { ErrorCode::UnsupportedVersion } else { ErrorCode::CoordinatorNotAvailable };

        let mut error = ServiceError::new(code, reason);
        name_older_controller(broker, &mut error);
        error
    })
}

/// An older controller says only that a new feature or setting does not exist. This adds the node to upgrade.
pub fn name_older_controller(broker: &Broker, error: &mut ServiceError) {
    use ErrorCode::{InvalidConfig, InvalidRequest, InvalidUpdateVersion, UnsupportedVersion};
    if matches!(error.error, InvalidConfig | InvalidRequest | InvalidUpdateVersion | UnsupportedVersion)
        && let Some(node) = broker.node.controller()
        && broker.node.runs_older_version(node)
    {
        error.reason +=
            &format!(" (the controller runs an older version: for new features, upgrade node {node})");
    }
}

async fn request_level(broker: &Broker, name: &'static str, level: i16) -> Result<(), ServiceError> {
    if broker.node.handles_metadata_changes() {
        let change = FeatureChange { name: name.to_owned(), level, lowers: false };
        return broker
            .node
            .change_features(vec![change], Cause::FirstUse, false)
            .await
            .map_err(error_for_broker);
    }

    let update = FeatureUpdate {
        feature: Str::from_static(name),
        max_version_level: level,
        ..FeatureUpdate::default()
    };
    let request = UpdateFeaturesRequest { feature_updates: vec![update], ..UpdateFeaturesRequest::default() };
    let response = send_to_controller(broker, &request, UPDATE_FEATURES_VERSION, CONTROLLER_TIMEOUT).await?;
    ServiceError::check(response.error_code, response.error_message.as_deref())
}

/// Converts the error of a feature update that a broker requested. A broker needs to know when to retry, so it gets
/// BROKER_NOT_AVAILABLE if some node has not yet confirmed support for the feature. Clients instead get
/// INVALID_UPDATE_VERSION for every rejected update, as in Kafka.
pub fn error_for_broker(error: MetadataError) -> ServiceError {
    match error {
        MetadataError::FeatureUnconfirmed(reason) => ServiceError::new(ErrorCode::BrokerNotAvailable, reason),
        other => other.into(),
    }
}
