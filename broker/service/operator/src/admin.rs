//! The administration of the cluster.

pub mod api;
mod disk_waits;
pub mod first_user;

use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    rpc,
};

pub fn register(broker: &mut Broker) {
    rpc::register::<disk_waits::PullDiskWaits>(broker);
    rpc::register::<first_user::SetAdminPassword>(broker);

    if broker.config().peers.is_some() && broker.config().security.authorizer.is_none() {
        broker.add_task("secure", first_user::watch_for_omitted_secure);
    }
}
