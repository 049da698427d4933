//! Users, ACLs and quotas as stored in the cluster metadata. The broker enforces them.
//!
//! Each `AccessChange` is one metadata record.

pub mod acl;

use std::{fmt, sync::Arc};

use imbl::OrdMap;

use self::acl::{Acl, Acls};
use super::image::set_or_remove;

/// Maximum number of changes in one atomic operation, as in Kafka.
pub const MAX_CHANGES: usize = 10_000;
/// Maximum total size of one operation's records, which are written as one batch.
pub const MAX_BYTES: usize = 1_000_000;

/// Defines an enum whose variants have a name and a numeric code, used on the wire and on disk.
macro_rules! numbered {
    ($(#[$meta:meta])* $name:ident { $($value:ident = $number:literal $text:literal,)* }) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum $name {
            $(#[doc = concat!("`", $text, "`.")] $value = $number,)*
        }

        impl $name {
            pub const VALUES: &[Self] = &[$(Self::$value),*];

            pub fn from_number(number: i8) -> Option<Self> {
                Self::VALUES.iter().copied().find(|value| *value as i8 == number)
            }

            pub fn from_name(name: &str) -> Option<Self> {
                Self::VALUES.iter().copied().find(|value| value.name() == name)
            }

            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$value => $text,)*
                }
            }
        }
    };
}
use numbered;

numbered! {
    /// A SCRAM mechanism, numbered as in Kafka.
    Scram {
        Sha256 = 1 "SCRAM-SHA-256",
        Sha512 = 2 "SCRAM-SHA-512",
    }
}

numbered! {
    /// A client quota type.
    Quota {
        Produce = 1 "producer_byte_rate",
        Fetch = 2 "consumer_byte_rate",
        Request = 3 "request_percentage",
        Mutation = 4 "controller_mutation_rate",
        Connection = 5 "connection_creation_rate",
    }
}

/// Bytes that `Debug` does not print.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Secret(pub Vec<u8>);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[hidden]")
    }
}

/// A stored SCRAM credential (RFC 5802). The broker can verify a password with it, but the credential alone is not
/// enough to log in as the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credential {
    /// Distinguishes the user from a deleted user of the same name. Survives password changes.
    pub user_id: u64,
    pub salt: Secret,
    /// The iteration count of the password hash.
    pub iterations: u32,
    /// The SCRAM StoredKey, which verifies the client's proof.
    pub stored_key: Secret,
    /// Used to compute the server signature.
    pub server_key: Secret,
}

/// A secret with which a user signs SQS requests. Unlike a `Credential`, it is enough to act as the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccessKey {
    pub user: Arc<str>,
    /// See [`Credential::user_id`].
    pub user_id: u64,
    pub created_ms: i64,
    pub secret: Secret,
}

/// One component of a quota `Entity`.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Part {
    /// The quota entity does not include this component.
    #[default]
    Absent,
    /// Matches every name that has no quota of its own.
    Default,
    Named(Arc<str>),
}

/// A quota entity: a user, a client ID, a (user, client ID) pair, or an IP address.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Entity {
    pub user: Part,
    pub client: Part,
    pub ip: Part,
}

/// The value of a quota: a finite number above 0.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Rate(f64);

impl Eq for Rate {}

impl Rate {
    /// Returns `None` unless the value is finite and positive.
    pub fn new(value: f64) -> Option<Self> {
        (value.is_finite() && value > 0.0).then_some(Self(value))
    }

    pub fn value(self) -> f64 {
        self.0
    }
}

/// The cluster's users, ACLs and quotas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Access {
    /// Credentials by user and mechanism.
    pub users: OrdMap<(Arc<str>, Scram), Credential>,
    /// The key from which all brokers derive the same fake salt for a user who does not exist. Empty until there is a
    /// user.
    pub decoy_key: Secret,
    pub acls: Acls,
    pub quotas: OrdMap<(Entity, Quota), Rate>,
    /// By access key ID.
    pub keys: OrdMap<Arc<str>, AccessKey>,
}

/// One change of [`Access`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AccessChange {
    /// Sets or removes a user's credential.
    Credential(Arc<str>, Scram, Option<Credential>),
    /// Sets [`Access::decoy_key`].
    DecoyKey(Secret),
    AclAdded(Acl),
    AclRemoved(Acl),
    /// Sets or removes a quota.
    Quota(Entity, Quota, Option<Rate>),
    /// Sets or removes an access key.
    Key(Arc<str>, Option<AccessKey>),
}

impl Access {
    pub fn apply(&mut self, change: AccessChange) {
        match change {
            AccessChange::Credential(user, scram, credential) => {
                set_or_remove(&mut self.users, (user, scram), credential)
            }
            AccessChange::DecoyKey(key) => self.decoy_key = key,
            AccessChange::AclAdded(acl) => self.acls.add(acl),
            AccessChange::AclRemoved(acl) => self.acls.remove(&acl),
            AccessChange::Quota(entity, quota, rate) => {
                set_or_remove(&mut self.quotas, (entity, quota), rate)
            }
            AccessChange::Key(id, key) => set_or_remove(&mut self.keys, id, key),
        }
    }

    /// The credentials of a user.
    pub fn credentials(&self, user: &Arc<str>) -> impl Iterator<Item = (Scram, &Credential)> {
        Scram::VALUES.iter().filter_map(|&scram| {
            let credential = self.users.get(&(Arc::clone(user), scram))?;
            Some((scram, credential))
        })
    }

    /// The approximate number of changes that `Access::to_changes` returns.
    pub(crate) fn count(&self) -> usize {
        self.users.len() + self.acls.count() + self.quotas.len() + self.keys.len()
    }

    /// Returns the changes that rebuild this state. A node may have applied only the first few of them. Deny ACLs come
    /// first, so that such a node never allows more than the complete state does.
    pub(crate) fn to_changes(&self) -> Vec<AccessChange> {
        let mut acls: Vec<Acl> = self.acls.iter().cloned().collect();
        acls.sort_by_key(|acl| acl.permission);
        let mut changes: Vec<_> = acls.into_iter().map(AccessChange::AclAdded).collect();

        if !self.decoy_key.0.is_empty() {
            changes.push(AccessChange::DecoyKey(self.decoy_key.clone()));
        }
        for ((user, scram), credential) in &self.users {
            changes.push(AccessChange::Credential(Arc::clone(user), *scram, Some(credential.clone())));
        }
        for ((entity, quota), rate) in &self.quotas {
            changes.push(AccessChange::Quota(entity.clone(), *quota, Some(*rate)));
        }
        for (id, key) in &self.keys {
            changes.push(AccessChange::Key(Arc::clone(id), Some(key.clone())));
        }
        changes
    }
}
