//! Carries an author to another cluster, where the same user has another ID.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
};

use alluvium_security::{Principal, StoredUser, groups::DirectoryGroups};
use serde::{Deserialize, Serialize};

use super::{Author, Login, storable};
use crate::{
    broker::Broker,
    context::{Context, account::Account},
};

/// IDs are random, so an author with this one counts as deleted, and its routes are suspended.
const NO_USER_ID: u64 = 0;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PortableAuthor {
    name: String,
    host: IpAddr,
    account: Kind,
    #[serde(default)]
    groups: DirectoryGroups,
    is_exempt: bool,
    is_subscriber: bool,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Kind {
    /// The cluster does not store the user, who has a certificate, a token or no credentials.
    External,
    Stored,
    Deleted,
}

impl PortableAuthor {
    pub fn of(broker: &Broker, author: &Author) -> Self {
        let account = match author.login.account {
            Account::External | Account::Member(_) => Kind::External,
            Account::Stored(_) if author.is_deleted(broker) => Kind::Deleted,
            Account::Stored(_) => Kind::Stored,
        };
        Self {
            name: author.name.clone(),
            host: author.login.host,
            account,
            groups: author.login.account.groups().clone(),
            is_exempt: author.is_exempt,
            is_subscriber: author.is_subscriber,
        }
    }

    pub fn of_client(broker: &Broker, client: &Context) -> Self {
        Self::of(broker, &Author::new(client.principal.name(), Login::of(client)))
    }
}

/// Finds the users of this cluster that have the names of another cluster's authors. This cluster's ACLs apply to them.
pub struct LocalUsers<'a> {
    broker: &'a Broker,
    /// Those that the other cluster stores, and this one does not.
    pub missing: BTreeSet<String>,
}

impl<'a> LocalUsers<'a> {
    pub fn new(broker: &'a Broker) -> Self {
        Self { broker, missing: BTreeSet::new() }
    }

    pub fn author(&mut self, other: &PortableAuthor) -> Author {
        let account = self.id_of(other).map_or_else(|| Account::with_groups(&other.groups), Account::Stored);
        let login = Login { account: storable(account), host: other.host };
        Author {
            name: other.name.clone(),
            login,
            is_exempt: other.is_exempt,
            is_subscriber: other.is_subscriber,
        }
    }

    pub fn authors(&mut self, others: &[PortableAuthor]) -> Vec<Author> {
        others.iter().map(|other| self.author(other)).collect()
    }

    pub fn client(&mut self, other: &PortableAuthor) -> Context {
        Context {
            principal: Principal::user(&other.name),
            groups: other.groups.clone(),
            stored_user: self.id_of(other).map(|id| StoredUser { name: other.name.as_str().into(), id }),
            ..Context::new(SocketAddr::new(other.host, 0), 0)
        }
    }

    fn id_of(&mut self, other: &PortableAuthor) -> Option<u64> {
        match other.account {
            Kind::External => None,
            Kind::Deleted => Some(NO_USER_ID),
            Kind::Stored => {
                let local =
                    StoredUser::find(&self.broker.node.metadata().access, &other.name.as_str().into());
                if local.is_none() && self.broker.config().security.authorizer.is_some() {
                    self.missing.insert(other.name.clone());
                    return Some(NO_USER_ID);
                }
                local.map(|user| user.id)
            }
        }
    }
}
