//! Updates feature levels (KIP-584, KIP-1022).

use alluvium_protocol::{
    ErrorCode, Str,
    apis::{METADATA_LEVEL, METADATA_VERSION},
};
use alluvium_service_core::{
    access::{AccessCheck, CLUSTER, audit},
    broker::{Broker, BrokerInternals},
    context::Context,
    error::ServiceError,
    feature_levels::{error_for_broker, name_older_controller},
};
use replication::metadata::{
    access::acl::Operation,
    features::{Cause, FEATURES, FeatureChange},
};

use super::remote;

/// Applies all updates or none. Requires ALTER on the cluster.
pub async fn update_features(
    broker: &Broker,
    context: &Context,
    updates: &[FeatureUpdate],
    validate_only: bool,
) -> Result<Result<(), ServiceError>, ErrorCode> {
    AccessCheck::new(broker, context).require(Operation::Alter, CLUSTER)?;

    // One audit line for each known feature, because the request may repeat features or name any number of unknown
    // ones.
    if !validate_only {
        for feature in FEATURES {
            let requested = updates.iter().filter(|update| *update.name == *feature.name);
            if let Some(level) = requested.map(|update| update.level).max() {
                audit::change_requested(
                    context,
                    "change a feature level",
                    format_args!("{}={level}", feature.name),
                );
            }
        }
    }

    let local = async { Ok(commit(broker, context, updates, validate_only).await) };
    let mut result = remote::update_features(broker, context, updates, validate_only, local).await?;
    if let Err(error) = &mut result {
        name_older_controller(broker, error);
    }
    Ok(result)
}

/// An unvalidated `FeatureChange`.
pub struct FeatureUpdate {
    pub name: Str,
    pub level: i16,
    pub upgrade_type: i8,
}

impl FeatureUpdate {
    pub const UPGRADE: i8 = 1;
    pub const SAFE_DOWNGRADE: i8 = 2;
    pub const UNSAFE_DOWNGRADE: i8 = 3;

    fn parse(&self) -> Result<FeatureChange, ServiceError> {
        let lowers = match self.upgrade_type {
            Self::UPGRADE => false,
            Self::SAFE_DOWNGRADE | Self::UNSAFE_DOWNGRADE => true,
            other => {
                let reason = format!("feature '{}': unknown upgrade type {other}", self.name);
                return Err(ServiceError::new(ErrorCode::InvalidUpdateVersion, reason));
            }
        };

        if &*self.name == METADATA_VERSION && self.level != METADATA_LEVEL {
            let reason = format!("feature '{METADATA_VERSION}' always has level {METADATA_LEVEL}");
            return Err(ServiceError::new(ErrorCode::InvalidUpdateVersion, reason));
        }
        Ok(FeatureChange { name: self.name.to_string(), level: self.level, lowers })
    }
}

async fn commit(
    broker: &Broker,
    context: &Context,
    updates: &[FeatureUpdate],
    validate_only: bool,
) -> Result<(), ServiceError> {
    if updates.is_empty() {
        return Err(ServiceError::invalid("the request contains no feature updates"));
    }

    let mut changes = updates.iter().map(FeatureUpdate::parse).collect::<Result<Vec<_>, _>>()?;
    // `metadata.version` has a fixed level, which `parse` has checked.
    changes.retain(|change| change.name != METADATA_VERSION);

    if context.is_broker_request() {
        // A broker raises a level when one of its clients first needs the feature.
        broker.node().change_features(changes, Cause::FirstUse, validate_only).await.map_err(error_for_broker)
    } else {
        broker
            .node()
            .change_features(changes, Cause::Request, validate_only)
            .await
            .map_err(ServiceError::from)
    }
}
