//! The user on whose behalf the broker acts later, and the permissions that this takes.

pub(crate) mod portable;

use std::net::IpAddr;

use alluvium_protocol::ErrorCode;
use alluvium_security::{
    Principal, StoredUser,
    authorizer::{Decision, Requester},
};
use replication::metadata::{
    access::acl::{Operation, ResourceType},
    features::ROUTES,
};
use serde::{Deserialize, Serialize};

use super::AccessCheck;
use crate::{broker::Broker, context::Context, error::ServiceError, feature_levels};

/// What identifies a client besides its user's name. It is stored with `postcard`, and so cannot change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Login {
    /// Set for a stored user, and tells it from a later one of the same name.
    user_id: Option<u64>,
    host: IpAddr,
}

/// Stored like a `Login`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Author {
    pub(crate) name: String,
    pub(crate) login: Login,
    /// Whether the user did without the permissions that are `Need::waivable`. Only a deny ACL takes those away then.
    pub(crate) is_exempt: bool,
    /// Whether the user has bound a destination of its own, in order to receive the messages itself.
    pub(crate) is_subscriber: bool,
}

/// A permission that an author must keep.
#[derive(Clone)]
pub(crate) struct Need {
    operation: Operation,
    kind: ResourceType,
    name: String,
    is_waivable: bool,
}

impl Need {
    pub(crate) fn topic(operation: Operation, name: impl Into<String>) -> Self {
        Self { operation, kind: ResourceType::Topic, name: name.into(), is_waivable: false }
    }

    pub(crate) fn group(name: impl Into<String>) -> Self {
        Self { kind: ResourceType::Group, ..Self::topic(Operation::Read, name) }
    }

    /// For a permission on a queue, which its creator may never have had.
    pub(crate) fn waivable(self) -> Self {
        Self { is_waivable: true, ..self }
    }
}

impl Author {
    pub(crate) fn new(name: &str, login: Login) -> Self {
        Self { name: name.to_owned(), login, is_exempt: false, is_subscriber: false }
    }

    /// `None` if ACLs do not apply to the client.
    pub(crate) fn of(broker: &Broker, context: &Context) -> Option<Self> {
        let login =
            Login { user_id: context.stored_user.as_ref().map(|user| user.id), host: context.peer.ip() };
        AccessCheck::new(broker, context).is_checked().then(|| Self::new(context.principal.name(), login))
    }

    /// Call this before an AMQP or SQS definition is stored. It gets no author while a node runs an older version.
    pub(crate) async fn storable(
        broker: &Broker,
        author: Option<Self>,
    ) -> Result<Option<Self>, ServiceError> {
        let Some(author) = author else { return Ok(None) };
        match feature_levels::raise(broker, (ROUTES, 1)).await {
            Err(error) if error.error == ErrorCode::UnsupportedVersion => Ok(None),
            raised => raised.map(|()| Some(author)),
        }
    }

    /// The form in a group's settings: `HOST USER-ID IS-EXEMPT NAME`.
    pub(crate) fn to_text(&self) -> String {
        let id = self.login.user_id.map(|id| id.to_string()).unwrap_or_default();
        format!("{} {id} {} {}", self.login.host, self.is_exempt, self.name)
    }

    pub(crate) fn from_text(text: &str) -> Option<Self> {
        let (host, rest) = text.split_once(' ')?;
        let (id, rest) = rest.split_once(' ')?;
        let (is_exempt, name) = rest.split_once(' ')?;
        let login = Login { user_id: id.parse().ok(), host: host.parse().ok()? };
        Some(Self { is_exempt: is_exempt.parse().ok()?, ..Self::new(name, login) })
    }

    pub(crate) fn is_deleted(&self, broker: &Broker) -> bool {
        let user = self.login.user_id.map(|id| StoredUser { name: self.name.as_str().into(), id });
        user.is_some_and(|user| user.is_deleted(&broker.node.metadata().access))
    }

    pub(crate) fn may_read_any_topic(&self, broker: &Broker) -> bool {
        let image = broker.node.metadata();
        let principal = Principal::user(&self.name);
        let requester = Requester { principal: principal.as_str(), host: Some(self.login.host) };
        let authorizer = broker.config.security.authorizer.as_ref();
        authorizer.is_none_or(|authorizer| {
            authorizer.allows_on_any_topic(&image.access.acls, requester, Operation::Read)
        })
    }

    /// Why the broker may not act for this user now.
    pub(crate) fn denial(&self, broker: &Broker, needs: &[Need]) -> Option<String> {
        let authorizer = broker.config.security.authorizer.as_ref()?;
        if self.is_deleted(broker) {
            return Some(format!("the user '{:.200}' was deleted", self.name));
        }

        let image = broker.node.metadata();
        let principal = Principal::user(&self.name);
        let requester = Requester { principal: principal.as_str(), host: Some(self.login.host) };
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
pub(crate) fn suspension(broker: &Broker, authors: &[Author], needs: &[Need]) -> Option<String> {
    let denials: Option<Vec<_>> = authors.iter().map(|author| author.denial(broker, needs)).collect();
    let denials = denials?;
    if denials.is_empty() { None } else { Some(denials.join("; ")) }
}

impl AccessCheck<'_> {
    pub(crate) fn require_all(&self, needs: &[Need]) -> Result<(), ErrorCode> {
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
            let author = Author { is_exempt, ..Author::new(&name, Login { user_id, host }) };
            prop_assert_eq!(Author::from_text(&author.to_text()), Some(author));
        }
    }
}
