//! Evaluates ACLs by the rules of Kafka's StandardAuthorizer (KIP-801).
//!
//! 1. A super user may do anything.
//! 2. A deny ACL overrides any allow ACL.
//! 3. Allowing `read`, `write`, `delete` or `alter` implies `describe`, and allowing `alter-configs` implies
//!    `describe-configs`. Deny ACLs imply nothing.
//! 4. Anything else is denied, except that `allow.everyone.if.no.acl.found` opens resources that have no ACLs.
//!
//! Beyond Kafka's rules, a client also has the ACLs of its directory groups, and is a super user if one of those is.

use std::{fmt, net::IpAddr};

use metadata::access::acl::{Acl, Acls, ByPrincipal, EVERY, Operation, Pattern, Permission, ResourceType};

use crate::groups::{DirectoryGroups, GROUP};

/// The name of the single `cluster` resource.
pub const CLUSTER: &str = "kafka-cluster";
/// The wildcard principal.
const WILDCARD_PRINCIPAL: &str = "User:*";

/// The settings of the authorizer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Authorizer {
    super_users: Vec<String>,
    is_open_without_acls: bool,
}

/// The principals and host that ACLs are matched against.
#[derive(Clone, Copy, Debug)]
pub struct Requester<'a> {
    /// `User:NAME`.
    pub principal: &'a str,
    pub groups: &'a DirectoryGroups,
    /// The client's address. If `None`, only ACLs with the wildcard host match.
    pub host: Option<IpAddr>,
}

impl<'a> Requester<'a> {
    pub fn without_groups(principal: &'a str, host: Option<IpAddr>) -> Self {
        Self { principal, groups: DirectoryGroups::NONE, host }
    }
}

/// The result of an authorization check, with its reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision<'a> {
    /// Allowed by `super.users`.
    SuperUser,
    /// Allowed or denied by this ACL.
    By(&'a Acl),
    /// Allowed by `allow.everyone.if.no.acl.found`.
    Open,
    /// Denied, because no ACL allows it.
    NotAllowed,
}

impl Decision<'_> {
    pub fn allows(self) -> bool {
        match self {
            Self::SuperUser | Self::Open => true,
            Self::By(acl) => acl.permission == Permission::Allow,
            Self::NotAllowed => false,
        }
    }
}

impl fmt::Display for Decision<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SuperUser => f.write_str("super.users"),
            Self::By(acl) => write!(f, "{acl}"),
            Self::Open => f.write_str("allow.everyone.if.no.acl.found"),
            Self::NotAllowed => f.write_str("no ACL allows it"),
        }
    }
}

impl Authorizer {
    /// Creates an authorizer from the values of `super.users` and `allow.everyone.if.no.acl.found`.
    ///
    /// # Errors
    /// A super user has no principal type prefix, such as `User:`.
    pub fn new(super_users: &str, is_open_without_acls: bool) -> Result<Self, String> {
        let named = super_users.split(';').map(str::trim).filter(|user| !user.is_empty());
        let super_users: Vec<String> = named.map(str::to_owned).collect();
        match super_users.iter().find(|user| !user.contains(':')) {
            Some(user) => Err(format!("expected principals separated by ';', such as User:{user}")),
            None => Ok(Self { super_users, is_open_without_acls }),
        }
    }

    pub fn super_user_names(&self) -> impl Iterator<Item = &str> {
        self.super_users.iter().filter_map(|principal| principal.strip_prefix(crate::USER))
    }

    /// As `Group:NAME`.
    pub fn super_groups(&self) -> impl Iterator<Item = &str> {
        self.super_users.iter().map(String::as_str).filter(|principal| principal.starts_with(GROUP))
    }

    fn is_super_user(&self, requester: Requester<'_>) -> bool {
        self.super_users.iter().any(|user| user == requester.principal || requester.groups.contains(user))
    }

    /// Whether anything at all is allowed, leaving deny ACLs aside. Visits all ACLs.
    pub fn allows_anything(&self, acls: &Acls, requester: Requester<'_>) -> bool {
        let mut own = acls.patterns().flat_map(|acls| own_acls(acls, requester));
        self.is_super_user(requester)
            || self.is_open_without_acls
            || own.any(|acl| acl.permission == Permission::Allow)
    }

    /// Authorizes one operation on one resource.
    pub fn decide<'a>(
        &self,
        acls: &'a Acls,
        requester: Requester<'_>,
        operation: Operation,
        (resource_type, name): (ResourceType, &str),
    ) -> Decision<'a> {
        if self.is_super_user(requester) {
            return Decision::SuperUser;
        }
        let mut covering = acls.covering(resource_type, name).peekable();
        if self.is_open_without_acls && covering.peek().is_none() {
            return Decision::Open;
        }
        let applicable_acls = covering.flat_map(|acls| applicable_acls(acls, requester, operation));
        // `Deny` sorts before `Allow`, so taking the minimum makes a deny ACL win.
        applicable_acls.min_by_key(|acl| acl.permission).map_or(Decision::NotAllowed, Decision::By)
    }

    /// Whether the ACLs allow the client to write to at least one topic name, existing or not (KIP-679).
    pub fn may_write_any_topic(&self, acls: &Acls, requester: Requester<'_>) -> bool {
        self.allows_on_any_topic(acls, requester, Operation::Write)
    }

    /// Whether the ACLs allow the operation on at least one topic name, existing or not.
    pub fn allows_on_any_topic(&self, acls: &Acls, requester: Requester<'_>, operation: Operation) -> bool {
        // Only wildcard ACLs match the empty name.
        match self.decide(acls, requester, operation, (ResourceType::Topic, "")) {
            Decision::NotAllowed => {}
            decision => return decision.allows(),
        }
        let is_overridden = |allowed: &Acl| {
            let mut others = acls
                .covering(ResourceType::Topic, &allowed.name)
                .flat_map(|acls| applicable_acls(acls, requester, operation));
            others.any(|acl| {
                acl.permission == Permission::Deny
                    && (acl.pattern == Pattern::Prefixed || allowed.pattern == Pattern::Literal)
            })
        };
        let mut own = acls.patterns().flat_map(|acls| applicable_acls(acls, requester, operation));
        own.any(|acl| {
            (acl.resource_type, acl.permission) == (ResourceType::Topic, Permission::Allow)
                && !is_overridden(acl)
        })
    }
}

/// Filters one resource pattern's ACLs to those that match this client and operation.
fn applicable_acls<'a>(
    acls: &'a ByPrincipal,
    requester: Requester<'_>,
    wanted: Operation,
) -> impl Iterator<Item = &'a Acl> {
    use Operation::{All, Alter, AlterConfigs, Delete, Describe, DescribeConfigs, Read, Write};
    own_acls(acls, requester).filter(move |acl| {
        let implies = matches!(
            (acl.operation, wanted),
            (Read | Write | Delete | Alter, Describe) | (AlterConfigs, DescribeConfigs)
        );
        ([All, wanted].contains(&acl.operation) || (implies && acl.permission == Permission::Allow))
            && (&*acl.host == EVERY || requester.host.is_some_and(|host| acl.host.parse() == Ok(host)))
    })
}

/// One resource pattern's ACLs for the client's user, for everybody, and for its groups.
fn own_acls<'a>(acls: &'a ByPrincipal, requester: Requester<'_>) -> impl Iterator<Item = &'a Acl> {
    let of_user = [acls.get(requester.principal), acls.get(WILDCARD_PRINCIPAL)];
    of_user.into_iter().flatten().chain(of_groups(acls, requester.groups)).flatten()
}

/// Looks the shorter list up in the longer one, because a token may have hundreds of groups and a pattern thousands of principals.
fn of_groups<'a>(acls: &'a ByPrincipal, groups: &DirectoryGroups) -> Vec<&'a Vec<Acl>> {
    if let Some(principals) = groups.principals().filter(|principals| principals.len() < acls.len()) {
        return principals.iter().filter_map(|principal| acls.get(&**principal)).collect();
    }
    acls.iter().filter(|(principal, _)| groups.contains(principal)).map(|(_, acls)| acls).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NAMES: [&str; 10] = ["*", "a", "aa", "ab", "aba", "abb", "b", "a\u{e9}", "a\u{e8}", "a\u{e9}b"];
    /// Ann is in the first two groups. A user and a group of one name have nothing in common.
    const PRINCIPALS: [&str; 8] =
        ["User:ann", "User:*", "Group:sales", "Group:eu", "User:bob", "User:sales", "Group:ann", "Group:*"];

    /// Picks an element, consuming part of the random number `rng`.
    fn pick<T: Copy>(rng: &mut u64, among: &[T]) -> T {
        let at = *rng % among.len() as u64;
        *rng /= among.len() as u64;
        among[at as usize]
    }

    fn acl(rng: &mut u64) -> Acl {
        Acl {
            resource_type: pick(rng, &ResourceType::VALUES[..2]),
            pattern: pick(rng, Pattern::VALUES),
            name: pick(rng, &NAMES).into(),
            principal: pick(rng, &PRINCIPALS).into(),
            host: pick(rng, &["*", "*", "127.0.0.1", "127.0.0.2"]).into(),
            operation: pick(rng, &Operation::VALUES[..10]),
            permission: pick(rng, &[Permission::Allow, Permission::Allow, Permission::Deny]),
        }
    }

    /// Reference model: scans every ACL to decide whether user `ann` at 127.0.0.1 may perform the operation on a topic.
    fn model(all: &[Acl], is_open: bool, operation: Operation, name: &str) -> bool {
        let of_topic =
            || all.iter().filter(|acl| acl.resource_type == ResourceType::Topic && acl.covers(name));
        let has = |permission, operation: &str| {
            let mut hers = of_topic()
                .filter(|acl| PRINCIPALS[..4].contains(&&*acl.principal) && &*acl.host != "127.0.0.2");
            hers.any(|acl| acl.permission == permission && ["all", operation].contains(&acl.operation.name()))
        };
        let enough: &[&str] = match operation.name() {
            "describe" => &["describe", "read", "write", "delete", "alter"],
            "describe-configs" => &["describe-configs", "alter-configs"],
            other => &[other],
        };
        (is_open && of_topic().count() == 0)
            || (!has(Permission::Deny, operation.name())
                && enough.iter().any(|it| has(Permission::Allow, it)))
    }

    /// Each step adds or removes an ACL and compares a decision with the reference model.
    fn follows_the_model(steps: Vec<u64>, is_open: bool) -> Result<(), TestCaseError> {
        let authorizer = Authorizer::new("User:root;Group:root", is_open).unwrap();
        let groups = DirectoryGroups::new(["sales", "eu"]);
        let ann = Requester { principal: "User:ann", groups: &groups, host: Some([127, 0, 0, 1].into()) };
        let mut acls = Acls::default();
        let mut all = Vec::new();
        for mut rng in steps {
            let new = acl(&mut rng);
            let at = (rng >> 32) as usize % 40;
            if at < all.len() {
                acls.remove(&all.swap_remove(at));
            } else {
                acls.add(new.clone());
                all.retain(|acl| *acl != new);
                all.push(new);
            }
            let operation = pick(&mut rng, &Operation::VALUES[1..10]);
            let name = pick(&mut rng, &NAMES);
            let decision = authorizer.decide(&acls, ann, operation, (ResourceType::Topic, name));
            prop_assert_eq!(
                decision.allows(),
                model(&all, is_open, operation, name),
                "{:?} {} {:?}",
                operation,
                name,
                all
            );
        }
        let mut names = NAMES.iter().chain(&[""]).flat_map(|name| [(*name).to_owned(), format!("{name}z")]);
        let any_topic = names.any(|name| model(&all, is_open, Operation::Write, &name));
        prop_assert_eq!(authorizer.may_write_any_topic(&acls, ann), any_topic, "{:?}", all);
        all.sort();
        prop_assert!(acls.iter().eq(&all));
        Ok(())
    }

    #[test]
    fn a_member_of_a_group_in_super_users_is_a_super_user() {
        let authorizer = Authorizer::new("Group:sre", false).unwrap();
        let acls = Acls::default();
        for (principal, group, is_allowed) in [("User:ann", "sre", true), ("User:sre", "SRE", false)] {
            let requester = Requester { principal, groups: &DirectoryGroups::new([group]), host: None };
            let decision =
                authorizer.decide(&acls, requester, Operation::Alter, (ResourceType::Cluster, CLUSTER));
            assert_eq!(decision.allows(), is_allowed, "{principal}");
        }
    }

    // A million steps, in two tests that run at once.
    proptest! {
        #![proptest_config(ProptestConfig::with_cases(500))]

        #[test]
        #[ignore = ".ci/run cluster"]
        fn decisions_are_those_of_a_model(steps in prop::collection::vec(any::<u64>(), 1000)) {
            follows_the_model(steps, false)?;
        }

        #[test]
        #[ignore = ".ci/run cluster"]
        fn decisions_are_those_of_a_model_with_open_access(steps in prop::collection::vec(any::<u64>(), 1000)) {
            follows_the_model(steps, true)?;
        }
    }
}
