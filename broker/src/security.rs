//! Who a client is, what it may do, and how much of it.
//!
//! ```text
//! socket --> tls.rs        a certificate names the principal (tls/principal.rs)
//!        --> sasl.rs       a password or a token does; connection/sign_in.rs has the frames
//! request -> quotas.rs     how long the client has to wait
//!        --> api/permissions.rs   which operation on which resource the request needs
//!            authorizer.rs        whether the ACLs allow that          audit.rs   the log of it
//! ```
//! Users, ACLs and quotas are part of the cluster's metadata (`replication::access`), and each request is judged by the newest image. The
//! broker that the client is connected to judges; requests that brokers pass on to each other are trusted.

pub(crate) mod audit;
pub mod authorizer;
pub(crate) mod quotas;
pub mod sasl;
pub mod tls;

use std::{fmt, sync::Arc};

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
