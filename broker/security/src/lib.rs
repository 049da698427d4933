//! Who a client is, what it may do, and how much of it.
//!
//! ```text
//! socket --> tls.rs        a certificate names the principal (tls/principal.rs)
//!        --> sasl.rs       a password or a token does; connection/sign_in.rs has the frames
//! request -> quotas.rs     how long the client has to wait
//!        --> api/permissions.rs   which operation on which resource the request needs
//!            authorizer.rs        whether the ACLs allow that          audit.rs   the log of it
//! ```
//! Users, ACLs and quotas are part of the cluster's metadata (`replication::access`), and each request is judged by the newest image. A
//! change of the cluster is judged twice: by the broker that the client asks, whose image may be old, and by the one that decides. What
//! brokers ask of each other on their own behalf is trusted.

pub mod authorizer;
pub mod log_limit;
pub mod sasl;
pub mod socket;
pub mod tls;

use std::{fmt, sync::Arc};

use replication::access::Access;

const USER: &str = "User:";

/// Who a client is: `User:NAME`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Principal(Arc<str>);

impl Principal {
    /// The user of this name.
    pub fn user(name: &str) -> Self {
        Self(format!("{USER}{name}").into())
    }

    /// A client that has not shown who it is.
    pub fn anonymous() -> Self {
        Self::user("ANONYMOUS")
    }

    /// Whether the client has not authenticated.
    pub fn is_anonymous(&self) -> bool {
        self.name() == "ANONYMOUS"
    }

    /// As ACLs name it.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// As quotas name it.
    pub fn name(&self) -> &str {
        &self.0[USER.len()..]
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A user of the cluster's metadata, who can be deleted while signed in.
#[derive(Clone, Debug)]
pub struct StoredUser {
    pub name: Arc<str>,
    pub id: u64,
}

impl StoredUser {
    pub fn find(access: &Access, name: &Arc<str>) -> Option<Self> {
        access.credentials(name).next().map(|(_, it)| Self { name: Arc::clone(name), id: it.user_id })
    }

    pub fn is_deleted(&self, access: &Access) -> bool {
        Self::find(access, &self.name).is_none_or(|now| now.id != self.id)
    }
}
