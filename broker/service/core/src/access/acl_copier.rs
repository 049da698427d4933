//! How a feature that copies ACLs takes part in the changes that users make.

use futures_util::future::BoxFuture;
use replication::metadata::access::acl::Acl;

use crate::{broker::Broker, error::ServiceError};

/// Adds ACLs of its own accord, and removes them later.
pub trait AclCopier: Sync {
    /// On the controller, when a client has created these. From then on, only a client removes them.
    fn disown<'a>(&self, broker: &'a Broker, acls: &'a [Acl]) -> BoxFuture<'a, Result<(), ServiceError>>;
}
