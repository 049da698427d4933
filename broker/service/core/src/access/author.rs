//! The user on whose behalf the broker acts later, and the permissions that this takes.

pub mod portable;

use std::{collections::BTreeSet, net::IpAddr};

use alluvium_protocol::ErrorCode;
use alluvium_security::{
    Principal,
    authorizer::{Decision, Requester},
    groups::GROUP,
};
use replication::metadata::access::acl::{Operation, ResourceType};
use serde::{Deserialize, Serialize};

use super::AccessCheck;
use crate::{
    broker::Broker,
    context::{Context, account::Account},
};

/// A client's account and address. It is stored with `postcard`, and so cannot change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Login {
    account: Account,
    host: IpAddr,
}

impl Login {
    fn of(context: &Context) -> Self {
        Self { account: storable(Account::of(context)), host: context.peer.ip() }
    }

    /// For a client on whose behalf nothing is done later, so that only its user counts.
    pub fn without_groups(self) -> Self {
        match self.account {
            Account::Member(_) => Self { account: Account::External, ..self },
            Account::External | Account::Stored(_) => self,
        }
    }
}

/// A schedule has only 6 KiB in the metadata.
fn storable(account: Account) -> Account {
    let Account::Member(groups) = &account else { return account };
    Account::with_groups(&groups.shortened())
}

/// Stored like a `Login`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Author {
    pub name: String,
    pub login: Login,
    /// Whether the user did without the permissions that are `Need::waivable`. Only a deny ACL takes those away then.
    pub is_exempt: bool,
    /// Whether the user has bound a destination of its own, in order to receive the messages itself.
    pub is_subscriber: bool,
}

/// A permission that an author must keep.
#[derive(Clone)]
pub struct Need {
    operation: Operation,
    kind: ResourceType,
    name: String,
    is_waivable: bool,
}

impl Need {
    pub fn topic(operation: Operation, name: impl Into<String>) -> Self {
        Self { operation, kind: ResourceType::Topic, name: name.into(), is_waivable: false }
    }

    pub fn group(name: impl Into<String>) -> Self {
        Self { kind: ResourceType::Group, ..Self::topic(Operation::Read, name) }
    }

    /// For a permission on a queue, which its creator may never have had.
    pub fn waivable(self) -> Self {
        Self { is_waivable: true, ..self }
    }
}

impl Author {
    pub fn new(name: &str, login: Login) -> Self {
        Self { name: name.to_owned(), login, is_exempt: false, is_subscriber: false }
    }

    /// `None` if ACLs do not apply to the client.
    pub fn of(broker: &Broker, context: &Context) -> Option<Self> {
        let is_checked = AccessCheck::new(broker, context).is_checked();
        is_checked.then(|| Self::new(context.principal.name(), Login::of(context)))
    }

    /// The form in a group's settings: `HOST ACCOUNT IS-EXEMPT NAME`.
    pub(crate) fn to_text(&self) -> String {
        format!("{} {} {} {}", self.login.host, self.login.account, self.is_exempt, self.name)
    }

    pub fn from_text(text: &str) -> Option<Self> {
        let (host, rest) = text.split_once(' ')?;
        let (account, rest) = rest.split_once(' ')?;
        let (is_exempt, name) = rest.split_once(' ')?;
        let login = Login { account: Account::parse(account), host: host.parse().ok()? };
        Some(Self { is_exempt: is_exempt.parse().ok()?, ..Self::new(name, login) })
    }

    pub fn is_deleted(&self, broker: &Broker) -> bool {
        let user = self.login.account.stored_user(&self.name);
        user.is_some_and(|user| user.is_deleted(&broker.node.metadata().access))
    }

    fn requester<'a>(&'a self, principal: &'a Principal) -> Requester<'a> {
        Requester {
            principal: principal.as_str(),
            groups: self.login.account.groups(),
            host: Some(self.login.host),
        }
    }

    /// Those of the author's groups whose ACLs, or whose place in `super.users`, decide about these needs.
    fn deciding_groups(&self, broker: &Broker, needs: &[Need]) -> Vec<String> {
        let Some(authorizer) = &broker.config().security.authorizer else { return Vec::new() };
        let image = broker.node.metadata();
        let principal = Principal::user(&self.name);
        let requester = self.requester(&principal);

        let mut deciding: Vec<&str> =
            authorizer.super_groups().filter(|group| requester.groups.contains(group)).collect();
        for Need { operation, kind, name, .. } in needs {
            if let Decision::By(acl) =
                authorizer.decide(&image.access.acls, requester, *operation, (*kind, name))
            {
                deciding.push(&acl.principal);
            }
        }
        deciding
            .into_iter()
            .filter_map(|principal| principal.strip_prefix(GROUP))
            .map(str::to_owned)
            .collect()
    }

    pub fn may_read_any_topic(&self, broker: &Broker) -> bool {
        let image = broker.node.metadata();
        let principal = Principal::user(&self.name);
        let requester = self.requester(&principal);
        let config = broker.config();
        let authorizer = config.security.authorizer.as_ref();
        authorizer.is_none_or(|authorizer| {
            authorizer.allows_on_any_topic(&image.access.acls, requester, Operation::Read)
        })
    }

    /// Why the broker may not act for this user now.
    pub fn denial(&self, broker: &Broker, needs: &[Need]) -> Option<String> {
        let config = broker.config();
        let authorizer = config.security.authorizer.as_ref()?;
        if self.is_deleted(broker) {
            return Some(format!("the user '{:.200}' was deleted", self.name));
        }

        let image = broker.node.metadata();
        let principal = Principal::user(&self.name);
        let requester = self.requester(&principal);
        for Need { operation, kind, name, is_waivable } in needs {
            let decision = authorizer.decide(&image.access.acls, requester, *operation, (*kind, name));
            let is_waived = *is_waivable && self.is_exempt && decision == Decision::NotAllowed;
            if !decision.allows() && !is_waived {
                return Some(format!(
                    "the user '{:.200}' may not {} {}:{name:.300} ({decision})",
                    self.name,
                    operation.name(),
                    kind.name()
                ));
            }
        }
        None
    }
}

/// Why a route is suspended. It works while one of its authors has all that it needs, or if it has no author.
pub fn suspension(broker: &Broker, authors: &[Author], needs: &[Need]) -> Option<String> {
    let denials: Option<Vec<_>> = authors.iter().map(|author| author.denial(broker, needs)).collect();
    let denials = denials?;
    if denials.is_empty() { None } else { Some(denials.join("; ")) }
}

/// The directory groups on which a route depends, sorted.
pub fn deciding_groups(broker: &Broker, authors: &[Author], needs: &[Need]) -> Vec<String> {
    let groups: BTreeSet<_> =
        authors.iter().flat_map(|author| author.deciding_groups(broker, needs)).collect();
    groups.into_iter().collect()
}

impl AccessCheck<'_> {
    pub fn require_all(&self, needs: &[Need]) -> Result<(), ErrorCode> {
        for need in needs {
            self.require(need.operation, (need.kind, &need.name))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn an_author_survives_its_text_form(name in "[ a-z0-9=,é]{0,12}", user_id: Option<u64>, host: IpAddr, is_exempt: bool) {
            let groups = alluvium_security::groups::DirectoryGroups::new([&*name]);
            let account = user_id.map_or(Account::with_groups(&groups), Account::Stored);
            let author = Author { is_exempt, ..Author::new(&name, Login { account, host }) };
            prop_assert_eq!(Author::from_text(&author.to_text()), Some(author));
        }
    }
}
