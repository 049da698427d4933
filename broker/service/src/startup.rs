//! Registers the modules with a new broker, and connects tiered storage to them.

mod bucket_choice;
mod peer_tls;

use std::sync::Arc;

use alluvium_config::{Config, topic_names::CONSUMER_OFFSETS};
use replication::TierOptions;

pub use self::{bucket_choice::bucket_choice, peer_tls::peer_encryption};
pub use crate::{
    admin::first_user::{AdminSetup, check_secure_is_not_omitted, report_lockout},
    cluster_settings::state_settings,
    fitness::{report_listener_error, start_checks},
};
use crate::{
    broker::Broker,
    coordinators,
    limits::Limits,
    memory::pools::{Pool, Pools},
};

/// Lower modules come first.
const MODULES: &[fn(&mut Broker)] = &[
    crate::access::register,
    crate::clients::register,
    crate::admission::register,
    crate::coordinators::register,
    crate::cluster_settings::register,
    crate::fitness::register,
    crate::topics::register,
    crate::keys::register,
    crate::schemas::register,
    crate::read::survivors::register,
    crate::groups::register,
    crate::transactions::register,
    crate::append::register,
    crate::admin::register,
    crate::queues::register,
    crate::mirrors::register,
    crate::tier::register,
    crate::undelete::register,
    crate::jobs::register,
    crate::amqp::register,
    crate::sqs::register,
    crate::mqtt::register,
    crate::monitoring::register,
    crate::preview::register,
];

/// `None` without `remote.log.storage.url`. The bucket is not contacted yet.
///
/// # Errors
/// The bucket's settings are invalid, or its credentials are missing.
pub fn tier_options(config: &Config, limits: &Limits) -> Result<Option<TierOptions>, String> {
    let Some(settings) = config.bucket().map_err(|error| error.to_string())? else { return Ok(None) };
    let pools = Pools::new(config, limits);
    Ok(Some(TierOptions {
        url: settings.url.clone(),
        bucket: alluvium_bucket::open(settings)?,
        cache_bytes: pools.limit(Pool::RemoteCache),
        upload_bytes: pools.limit(Pool::RemoteUploads),
        group_topic: CONSUMER_OFFSETS,
        redact_mirror: crate::mirrors::api::redact_mirror,
    }))
}

/// Completes the broker, loads its coordinators and starts its background tasks, which end when it is dropped.
pub fn start(mut broker: Broker) -> Arc<Broker> {
    for register in MODULES {
        register(&mut broker);
    }
    let broker = Arc::new(broker);
    coordinators::kinds::load(&broker);
    broker.spawn_tasks();
    broker
}
