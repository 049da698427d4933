//! What identifies a client besides its user's name, in forwarded requests and in what the broker does for it later.

use std::fmt;

use alluvium_security::{StoredUser, groups::DirectoryGroups};
use serde::{Deserialize, Serialize};

use super::Context;

const GROUPS_PREFIX: &str = "groups=";

/// It is stored with `postcard`, where the first two variants are the `Option<u64>` of earlier versions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Account {
    /// The client has a certificate, a token without groups, or no credentials.
    External,
    /// The ID of a stored user, which tells it from a later one of the same name.
    Stored(u64),
    /// The groups of its token.
    Member(DirectoryGroups),
}

impl Account {
    pub(crate) fn of(context: &Context) -> Self {
        match &context.stored_user {
            Some(user) => Self::Stored(user.id),
            None => Self::with_groups(&context.groups),
        }
    }

    pub(crate) fn with_groups(groups: &DirectoryGroups) -> Self {
        if groups.is_empty() { Self::External } else { Self::Member(groups.clone()) }
    }

    /// Reverses `to_string`. Earlier versions read all but a number as `External`.
    pub(crate) fn parse(text: &str) -> Self {
        match text.strip_prefix(GROUPS_PREFIX) {
            Some(groups) => Self::with_groups(&DirectoryGroups::parse(groups)),
            None => text.parse().map_or(Self::External, Self::Stored),
        }
    }

    pub(crate) fn stored_user(&self, name: &str) -> Option<StoredUser> {
        let Self::Stored(id) = self else { return None };
        Some(StoredUser { name: name.into(), id: *id })
    }

    pub(crate) fn groups(&self) -> &DirectoryGroups {
        match self {
            Self::Member(groups) => groups,
            Self::External | Self::Stored(_) => DirectoryGroups::NONE,
        }
    }
}

/// It has no space.
impl fmt::Display for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::External => Ok(()),
            Self::Stored(id) => write!(f, "{id}"),
            Self::Member(groups) => write!(f, "{GROUPS_PREFIX}{groups}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_account_without_groups_is_stored_as_by_earlier_versions() {
        for (account, earlier) in [(Account::External, None), (Account::Stored(u64::MAX), Some(u64::MAX))] {
            assert_eq!(postcard::to_vec(&account).unwrap(), postcard::to_vec(&earlier).unwrap());
        }
    }
}
