//! TLS, SASL and ACL evaluation. Quotas, the audit log and the permissions that each operation requires are in the
//! `service` crate.
//!
//! A client's principal comes from its TLS certificate, or from a SASL password or token, which may also name its groups. Users and ACLs are part of
//! the cluster metadata, and each request is checked against the latest local metadata image.
//!
//! Requests that change metadata are authorized twice. The receiving broker checks them first, but its copy of the ACLs
//! may be stale, so the controller checks them again. Requests that brokers send on their own behalf are trusted.

pub mod acl_binding;
pub mod authorizer;
pub mod groups;
pub mod lockout;
pub mod log_limit;
pub mod sasl;
pub mod socket;
pub mod tls;

use std::{fmt, sync::Arc};

use metadata::access::Access;

const USER: &str = "User:";

pub fn sha256(bytes: &[u8]) -> Vec<u8> {
    aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, bytes).as_ref().to_vec()
}

/// A client's identity, in the form `User:NAME`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Principal(Arc<str>);

impl Principal {
    pub fn user(name: &str) -> Self {
        Self(format!("{USER}{name}").into())
    }

    /// The principal of an unauthenticated client.
    pub fn anonymous() -> Self {
        Self::user("ANONYMOUS")
    }

    /// Whether the client has not authenticated.
    pub fn is_anonymous(&self) -> bool {
        self.name() == "ANONYMOUS"
    }

    /// The full `User:NAME` form, as used in ACLs.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The name without the `User:` prefix, as used in quotas.
    pub fn name(&self) -> &str {
        &self.0[USER.len()..]
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A user stored in the cluster metadata. It may be deleted while it has authenticated connections.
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
