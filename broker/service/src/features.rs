//! Raises the level of a feature when a client first uses it.

use std::time::Duration;

use alluvium_protocol::{
    ErrorCode, Str,
    messages::update_features::{FeatureUpdate, UpdateFeaturesRequest},
};
use replication::features::FeatureChange;

use crate::{broker::Broker, error::Refused, routing::ask_decider};

/// How long the broker that decides may take.
const PATIENCE: Duration = Duration::from_secs(10);

/// Makes sure that the cluster has a level. The error is 35 where a node has to be upgraded first, else one after which clients try again.
pub async fn raise(broker: &Broker, (name, level): (&'static str, i16)) -> Result<(), Refused> {
    let image = broker.node.metadata();
    if image.features.levels.get(name).is_some_and(|known| *known >= level) {
        return Ok(());
    }
    Box::pin(ask_for(broker, name, level)).await.map_err(|Refused { error, reason }| {
        let is_final =
            error == ErrorCode::InvalidUpdateVersion && !reason.ends_with(replication::features::SILENT);
        Refused::new(
            if is_final { ErrorCode::UnsupportedVersion } else { ErrorCode::CoordinatorNotAvailable },
            reason,
        )
    })
}

async fn ask_for(broker: &Broker, name: &'static str, level: i16) -> Result<(), Refused> {
    if broker.node.decides() {
        let change = FeatureChange { name: name.to_owned(), level, lowers: false };
        return Ok(broker.node.change_features(vec![change], false).await?);
    }
    let update = FeatureUpdate {
        feature: Str::from_static(name),
        max_version_level: level,
        ..FeatureUpdate::default()
    };
    let request = UpdateFeaturesRequest { feature_updates: vec![update], ..UpdateFeaturesRequest::default() };
    let answer = ask_decider(broker, &request, 2, PATIENCE).await?;
    Refused::check(answer.error_code, answer.error_message.as_deref())
}
