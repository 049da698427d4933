//! The administration of the cluster.

pub(crate) mod api;
mod disk_waits;
pub(crate) mod first_user;

use crate::{broker::Broker, rpc};

pub(crate) fn register(broker: &mut Broker) {
    rpc::register::<disk_waits::PullDiskWaits>(broker);
    rpc::register::<first_user::SetAdminPassword>(broker);
}
