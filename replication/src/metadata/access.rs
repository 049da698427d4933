//! Users, ACLs and quotas: the part of the metadata that says who may do what. The broker enforces it.
//!
//! Each [`AccessChange`] is one record of the metadata log. The first of them raises the feature [`FEATURE`], so it is refused until every
//! node runs a program that reads such records.

pub mod acl;

use std::{fmt, sync::Arc};

use imbl::OrdMap;

use self::acl::{Acl, Acls};
use super::{MetadataError, MetadataRecord, controller::Controller};

/// The feature that a cluster has once it stores users, ACLs or quotas.
pub const FEATURE: &str = "security.version";
/// Most changes that are made in one step, as in Kafka.
const MOST_CHANGES: usize = 10_000;
/// Most bytes of their records, which go into one batch.
const MOST_BYTES: usize = 1_000_000;

/// An enum whose values have a number, which the wire and the disk use, and a name.
macro_rules! numbered {
    ($(#[$meta:meta])* $name:ident { $($value:ident = $number:literal $text:literal,)* }) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum $name {
            $(#[doc = concat!("`", $text, "`.")] $value = $number,)*
        }

        impl $name {
            /// Every value.
            pub const VALUES: &[Self] = &[$(Self::$value),*];

            /// The value with this number.
            pub fn from_number(number: i8) -> Option<Self> {
                Self::VALUES.iter().copied().find(|value| *value as i8 == number)
            }

            /// The value with this name.
            pub fn from_name(name: &str) -> Option<Self> {
                Self::VALUES.iter().copied().find(|value| value.name() == name)
            }

            /// Its name.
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
    /// A SCRAM mechanism, with Kafka's number.
    Scram {
        Sha256 = 1 "SCRAM-SHA-256",
        Sha512 = 2 "SCRAM-SHA-512",
    }
}

numbered! {
    /// What a quota limits.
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

/// What a broker keeps to check a password (RFC 5802). Nobody can sign in with it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credential {
    /// Tells the user from an earlier one of the same name. A new password keeps it.
    pub user_id: u64,
    /// The salt.
    pub salt: Secret,
    /// How often the password was hashed.
    pub iterations: u32,
    /// Checks the client's proof.
    pub stored_key: Secret,
    /// Makes the broker's own proof.
    pub server_key: Secret,
}

/// One part of an [`Entity`].
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Part {
    /// The entity does not have this part.
    #[default]
    Absent,
    /// Each name that has no quota of its own.
    Default,
    /// This name.
    Named(Arc<str>),
}

/// Whom a quota limits: a user, a client id, a user's client id, or an address.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Entity {
    /// The user.
    pub user: Part,
    /// The client id.
    pub client: Part,
    /// The address.
    pub ip: Part,
}

/// The value of a quota: a finite number above 0.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Rate(f64);

impl Eq for Rate {}

impl Rate {
    /// `None` if no quota can have this value.
    pub fn new(value: f64) -> Option<Self> {
        (value.is_finite() && value > 0.0).then_some(Self(value))
    }

    /// The number.
    pub fn value(self) -> f64 {
        self.0
    }
}

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Access {
    /// Credentials by user and mechanism.
    pub users: OrdMap<(Arc<str>, Scram), Credential>,
    /// The key from which all brokers derive the same made-up salt for a user who does not exist. Empty until there is a user.
    pub decoy_key: Secret,
    /// The ACLs.
    pub acls: Acls,
    /// The quotas.
    pub quotas: OrdMap<(Entity, Quota), Rate>,
}

/// One change of [`Access`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AccessChange {
    /// Sets or removes a user's credential.
    Credential(Arc<str>, Scram, Option<Credential>),
    /// Sets [`Access::decoy_key`].
    DecoyKey(Secret),
    /// Adds an ACL.
    AclAdded(Acl),
    /// Removes an ACL.
    AclRemoved(Acl),
    /// Sets or removes a quota.
    Quota(Entity, Quota, Option<Rate>),
}

impl Access {
    /// Makes a change.
    pub fn apply(&mut self, change: AccessChange) {
        match change {
            AccessChange::Credential(user, scram, Some(new)) => _ = self.users.insert((user, scram), new),
            AccessChange::Credential(user, scram, None) => _ = self.users.remove(&(user, scram)),
            AccessChange::DecoyKey(key) => self.decoy_key = key,
            AccessChange::AclAdded(acl) => self.acls.add(acl),
            AccessChange::AclRemoved(acl) => self.acls.remove(&acl),
            AccessChange::Quota(entity, quota, Some(rate)) => _ = self.quotas.insert((entity, quota), rate),
            AccessChange::Quota(entity, quota, None) => _ = self.quotas.remove(&(entity, quota)),
        }
    }

    /// The credentials of a user.
    pub fn credentials(&self, user: &Arc<str>) -> impl Iterator<Item = (Scram, &Credential)> {
        Scram::VALUES.iter().filter_map(|scram| Some((*scram, self.users.get(&(Arc::clone(user), *scram))?)))
    }

    /// About how many changes [`Access::to_changes`] gives.
    pub(crate) fn count(&self) -> usize {
        self.users.len() + self.acls.count() + self.quotas.len()
    }

    /// The changes that make all of this. ACLs that deny come first: a node that has read only a part must not allow more than the whole.
    pub(crate) fn to_changes(&self) -> Vec<AccessChange> {
        let mut acls: Vec<Acl> = self.acls.iter().cloned().collect();
        acls.sort_by_key(|acl| acl.permission);
        let key = (!self.decoy_key.0.is_empty()).then(|| AccessChange::DecoyKey(self.decoy_key.clone()));
        let users = self
            .users
            .clone()
            .into_iter()
            .map(|((user, scram), it)| AccessChange::Credential(user, scram, Some(it)));
        let quotas = self
            .quotas
            .clone()
            .into_iter()
            .map(|((entity, quota), it)| AccessChange::Quota(entity, quota, Some(it)));
        acls.into_iter().map(AccessChange::AclAdded).chain(key).chain(users).chain(quotas).collect()
    }
}

impl Controller {
    /// Commits all changes that `plan` makes of the newest state, or none, and returns the plan's result.
    ///
    /// # Errors
    /// This node does not decide, there are too many changes, or a node's program is too old.
    pub(crate) async fn change_access<T: Send + 'static>(
        self: &Arc<Self>,
        plan: impl FnOnce(&Access) -> (Vec<AccessChange>, T) + Send + 'static,
    ) -> Result<T, MetadataError> {
        let controller = Arc::clone(self);
        self.see_through(async move {
            let turn = controller.turn().await?;
            let image = controller.context.metadata();
            let (changes, result) = plan(&image.access);
            if changes.is_empty() {
                return Ok(result);
            }
            let mut records: Vec<_> = changes.into_iter().map(MetadataRecord::Access).collect();
            if records.len() > MOST_CHANGES || records.iter().map(|it| it.encode().len()).sum::<usize>() > MOST_BYTES {
                return Err(MetadataError::Limit(format!(
                    "one request makes at most {MOST_CHANGES} changes of {MOST_BYTES} bytes together: split it"
                )));
            }
            records.splice(..0, controller.first_use(FEATURE)?);
            controller.make_so(&turn, &records).await?;
            Ok(result)
        })
        .await
    }
}
