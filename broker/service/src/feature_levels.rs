//! Raises the level of a feature when a client first uses it.

use std::time::Duration;

use alluvium_protocol::{
    ErrorCode, Str,
    messages::update_features::{FeatureUpdate, UpdateFeaturesRequest},
};
use futures_util::FutureExt;
use replication::metadata::{MetadataError, features::FeatureChange};

use crate::{broker::Broker, error::ServiceError, rpc::kafka::send_to_controller};

const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(10);

/// Ensures that a cluster feature's level is at least `level`. Fails with UNSUPPORTED_VERSION if a node must be
/// upgraded first. Any other failure is reported as the retriable COORDINATOR_NOT_AVAILABLE.
pub(crate) async fn raise(broker: &Broker, (name, level): (&'static str, i16)) -> Result<(), ServiceError> {
    let image = broker.node.metadata();
    if image.features.levels.get(name).is_some_and(|known| *known >= level) {
        return Ok(());
    }
    request_level(broker, name, level).boxed().await.map_err(|ServiceError { error, reason, .. }| {
        // A controller running an older release also returns INVALID_UPDATE_VERSION when it merely could not reach a
        // node. That case is retriable, and can only be recognized by the message text.
        let is_final = error == ErrorCode::InvalidUpdateVersion
            && !reason.ends_with(replication::metadata::features::SILENT);
        ServiceError::new(
            if is_final { ErrorCode::UnsupportedVersion } else { ErrorCode::CoordinatorNotAvailable },
            reason,
        )
    })
}

async fn request_level(broker: &Broker, name: &'static str, level: i16) -> Result<(), ServiceError> {
    if broker.node.handles_metadata_changes() {
        let change = FeatureChange { name: name.to_owned(), level, lowers: false };
        return broker.node.change_features(vec![change], false).await.map_err(error_for_broker);
    }
    let update = FeatureUpdate {
        feature: Str::from_static(name),
        max_version_level: level,
        ..FeatureUpdate::default()
    };
    let request = UpdateFeaturesRequest { feature_updates: vec![update], ..UpdateFeaturesRequest::default() };
    let response = send_to_controller(broker, &request, 2, CONTROLLER_TIMEOUT).await?;
    ServiceError::check(response.error_code, response.error_message.as_deref())
}

/// Converts the error of a feature update that a broker requested. A broker needs to know when to retry, so it gets
/// BROKER_NOT_AVAILABLE if some node has not yet confirmed support for the feature. Clients instead get
/// INVALID_UPDATE_VERSION for every rejected update, as in Kafka.
pub(crate) fn error_for_broker(error: MetadataError) -> ServiceError {
    match error {
        MetadataError::FeatureUnconfirmed(reason) => ServiceError::new(ErrorCode::BrokerNotAvailable, reason),
        other => other.into(),
    }
}
