//! ACL types, numbered as in Kafka, and an index to look up ACLs by resource.

use std::{fmt, sync::Arc};

use imbl::OrdMap;

use super::numbered;

/// Matches any resource name or host.
pub const EVERY: &str = "*";

numbered! {
    ResourceType {
        Topic = 2 "topic",
        Group = 3 "group",
        Cluster = 4 "cluster",
        TransactionalId = 5 "transactional-id",
        DelegationToken = 6 "delegation-token",
        User = 7 "user",
    }
}

numbered! {
    /// Kafka's resource pattern type.
    Pattern {
        Literal = 3 "literal",
        Prefixed = 4 "prefixed",
    }
}

numbered! {
    Operation {
        All = 2 "all",
        Read = 3 "read",
        Write = 4 "write",
        Create = 5 "create",
        Delete = 6 "delete",
        Alter = 7 "alter",
        Describe = 8 "describe",
        ClusterAction = 9 "cluster-action",
        DescribeConfigs = 10 "describe-configs",
        AlterConfigs = 11 "alter-configs",
        IdempotentWrite = 12 "idempotent-write",
        CreateTokens = 13 "create-tokens",
        DescribeTokens = 14 "describe-tokens",
        TwoPhaseCommit = 15 "two-phase-commit",
    }
}

numbered! {
    Permission {
        Deny = 2 "deny",
        Allow = 3 "allow",
    }
}

/// An ACL binding.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Acl {
    pub resource_type: ResourceType,
    /// Whether `name` is a literal name or a prefix.
    pub pattern: Pattern,
    /// The name of the resource.
    pub name: Arc<str>,
    /// `User:NAME`, or `User:*`.
    pub principal: Arc<str>,
    /// The client's address, or [`EVERY`].
    pub host: Arc<str>,
    pub operation: Operation,
    pub permission: Permission,
}

impl Acl {
    /// Whether this ACL's pattern matches the resource name.
    pub fn covers(&self, name: &str) -> bool {
        match self.pattern {
            Pattern::Literal => &*self.name == name || &*self.name == EVERY,
            Pattern::Prefixed => name.starts_with(&*self.name),
        }
    }

    /// Whether this ACL allows something to this user by name, so that it goes when the user is deleted.
    pub fn allows_user(&self, user: &str) -> bool {
        self.permission == Permission::Allow
            && user != EVERY
            && self.principal.strip_prefix("User:") == Some(user)
    }
}

/// Uses the syntax of `alluvium acl`: `allow User:ann read topic:orders-* from 10.0.0.1`.
impl fmt::Display for Acl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { resource_type, pattern, name, principal, host, operation, permission } = self;
        let wildcard = if *pattern == Pattern::Prefixed { "*" } else { "" };
        write!(
            f,
            "{} {principal} {} {}:{name}{wildcard}",
            permission.name(),
            operation.name(),
            resource_type.name()
        )?;

        if &**host != EVERY {
            write!(f, " from {host}")?;
        }
        Ok(())
    }
}

/// The ACLs of one pattern, by principal.
pub type ByPrincipal = OrdMap<Arc<str>, Vec<Acl>>;

/// All ACLs. No inner map or list is empty, and the lists are sorted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Acls {
    /// By resource type and pattern type, and then by resource name.
    patterns: OrdMap<(ResourceType, Pattern), OrdMap<Arc<str>, ByPrincipal>>,
    count: usize,
}

impl Acls {
    /// Adds an ACL unless it already exists.
    pub fn add(&mut self, acl: Acl) {
        let names = self.patterns.entry((acl.resource_type, acl.pattern)).or_default();
        let principals = names.entry(Arc::clone(&acl.name)).or_default();
        let list = principals.entry(Arc::clone(&acl.principal)).or_default();

        if let Err(at) = list.binary_search(&acl) {
            list.insert(at, acl);
            self.count += 1;
        }
    }

    /// Removes an ACL if it exists.
    pub fn remove(&mut self, acl: &Acl) {
        let kind = (acl.resource_type, acl.pattern);
        let Some(names) = self.patterns.get_mut(&kind) else { return };
        let Some(principals) = names.get_mut(&acl.name) else { return };
        let Some(list) = principals.get_mut(&acl.principal) else { return };
        let Ok(at) = list.binary_search(acl) else { return };

        list.remove(at);
        self.count -= 1;

        if list.is_empty() {
            principals.remove(&acl.principal);
        }
        if principals.is_empty() {
            names.remove(&acl.name);
        }
        if names.is_empty() {
            self.patterns.remove(&kind);
        }
    }

    pub(super) fn count(&self) -> usize {
        self.count
    }

    /// The ACLs of each pattern.
    pub fn patterns(&self) -> impl Iterator<Item = &ByPrincipal> {
        self.patterns.values().flat_map(OrdMap::values)
    }

    /// All ACLs, sorted.
    pub fn iter(&self) -> impl Iterator<Item = &Acl> {
        self.patterns().flat_map(OrdMap::values).flatten()
    }

    /// The ACLs of each pattern that matches a resource: its literal name, the wildcard, then its prefixes, longest
    /// first.
    pub fn covering<'a>(
        &'a self,
        resource_type: ResourceType,
        name: &str,
    ) -> impl Iterator<Item = &'a ByPrincipal> {
        let literal = self.patterns.get(&(resource_type, Pattern::Literal));
        let prefixed = self.patterns.get(&(resource_type, Pattern::Prefixed));

        let literal_matches = [name, EVERY].into_iter().filter_map(move |name| literal?.get(name));
        let mut rest = name;
        let prefix_matches = std::iter::from_fn(move || next_prefix_match(prefixed?, &mut rest));
        literal_matches.chain(prefix_matches)
    }
}

/// The ACLs of the longest key that is a prefix of `name`. Shortens `name`, so that the next call finds the next longest.
fn next_prefix_match<'a>(
    by_prefix: &'a OrdMap<Arc<str>, ByPrincipal>,
    name: &mut &str,
) -> Option<&'a ByPrincipal> {
    while !name.is_empty() {
        // The greatest key that is not above the name.
        let (key, acls) = by_prefix.get_prev(*name)?;
        let common = key.bytes().zip(name.bytes()).take_while(|(left, right)| left == right).count();

        if common == key.len() {
            *name = &name[..name.floor_char_boundary(common.saturating_sub(1))];
            return Some(acls);
        }
        // No matching key can be longer than what this key and the name have in common.
        *name = &name[..name.floor_char_boundary(common)];
    }
    None
}
