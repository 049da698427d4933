//! Caps on what a user can make the broker keep without an ACL that names it. `deploy/manual/reference/limits.md` lists them.
//!
//! A cap follows from the user's `Standing`. Small amounts are admitted without looking at the ACLs.

pub mod bytes;
pub mod slots;

use std::sync::{Arc, Mutex, Weak};

use replication::metadata::access::{Access, acl::Operation};

use super::{AccessCheck, CLUSTER};
use crate::{caller::Caller, lock};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// May neither read nor write any topic.
    Unauthorized,
    Authorized,
    /// Has CREATE on the cluster, as everybody does without an authorizer.
    Uncapped,
}

/// A connection's standing, and the ACLs that it follows from. Finding it may take a look at every ACL.
#[derive(Default)]
pub struct CachedStanding(Mutex<Option<(Weak<Access>, Standing)>>);

impl CachedStanding {
    pub fn of(&self, caller: &Caller) -> Standing {
        let check = AccessCheck::new(&caller.broker, &caller.context);
        let Some((authorizer, access)) = &check.rules else { return Standing::Uncapped };

        let mut cached = lock(&self.0);
        if let Some((known, standing)) = &*cached
            && known.as_ptr() == Arc::as_ptr(access)
        {
            return *standing;
        }

        let may = |operation| authorizer.allows_on_any_topic(&access.acls, check.requester(), operation);
        let standing = if check.is_allowed(Operation::Create, CLUSTER) {
            Standing::Uncapped
        } else if may(Operation::Read) || may(Operation::Write) {
            Standing::Authorized
        } else {
            Standing::Unauthorized
        };
        *cached = Some((Arc::downgrade(access), standing));
        standing
    }
}

pub fn are_enforced(caller: &Caller) -> bool {
    caller.broker.config().security.authorizer.is_some()
}
