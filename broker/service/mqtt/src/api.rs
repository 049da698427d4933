//! The operations of an MQTT connection. `deploy/manual/reference/mqtt.md` lists the permissions that each one requires.

mod declined;
mod feed;
mod publisher;
mod session;
mod shared;

use std::time::Duration;

use alluvium_service_core::{access::AccessCheck, caller::Caller, error::ServiceError};
use replication::metadata::access::acl::{Operation, ResourceType};

pub use crate::{
    connections::Eviction,
    sessions::{Exchanges, Incoming, Options, Outgoing, Source},
};
pub use feed::{Delivery, Feed, RetainHandling};
pub use publisher::{Publication, Publisher};
pub use session::{Connect, Opened, Session, open};
pub use shared::Claim;

/// How often a load that waits for memory tries again.
const MEMORY_INTERVAL: Duration = Duration::from_millis(50);

/// Calls `check` with the ACL resource of a subject (an MQTT topic name), if ACLs apply.
fn check_subject(
    caller: &Caller,
    subject: &str,
    check: impl FnOnce(&AccessCheck<'_>, (ResourceType, &str)) -> Result<(), alluvium_protocol::ErrorCode>,
) -> Result<(), ServiceError> {
    let access = AccessCheck::new(&caller.broker, &caller.context);
    if access.is_checked() {
        Ok(check(&access, (ResourceType::Topic, &format!("mqtt/{subject}")))?)
    } else {
        Ok(())
    }
}

/// Unlike `check_subject`, it does not log a denial.
fn may_read(caller: &Caller, subject: &str) -> bool {
    let access = AccessCheck::new(&caller.broker, &caller.context);
    !access.is_checked()
        || access.is_allowed(Operation::Read, (ResourceType::Topic, &format!("mqtt/{subject}")))
}
