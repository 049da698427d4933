//! Enables manifests in pages when the first partition needs them.

use replication::metadata::features::TIER;

use crate::{broker::Broker, feature_levels};

/// Call this now and then. Until the level can be raised, each upload rewrites the whole manifest.
pub async fn allow_long_histories(broker: &Broker) {
    if broker.node.tier().needs_pages()
        && let Err(error) = feature_levels::raise(broker, (TIER, 2)).await
    {
        tracing::debug!(reason = error.reason, "manifests stay without pages");
    }
}
