//! Finds the changes to ACLs, users and quotas that would lock an administrator out.
//!
//! An administrator is whoever has ALTER on the cluster, because that is enough to repair any other permission. The CLI and
//! the console show the result before they make a change.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use metadata::access::{
    Entity, Part, Quota,
    acl::{Acl, Acls, Operation, Pattern, ResourceType},
};

use crate::{
    authorizer::{Authorizer, CLUSTER, Decision, Requester},
    groups::{DirectoryGroups, GROUP},
};

/// Who makes a change. A client does not know all that the broker sees of it, and each possibility is then tried.
pub struct Administrator {
    /// The user's name. Unknown to a client if the broker takes it from a token or a certificate.
    pub user: Option<String>,
    pub groups: DirectoryGroups,
    pub host: Option<IpAddr>,
    pub client_id: String,
}

/// A cluster's security before the change.
#[derive(Clone, Default)]
pub struct Rules {
    /// `None` if ACLs are not enabled.
    pub authorizer: Option<Authorizer>,
    pub acls: Acls,
    /// The users that have a stored password.
    pub users: BTreeSet<String>,
    pub quotas: BTreeMap<(Entity, Quota), f64>,
}

pub enum Change {
    AddAcl(Acl),
    RemoveAcl(Acl),
    DeleteUser(String),
    ReplacePassword(String),
    /// Sets a quota, or removes it if there is no `rate`.
    Quota {
        entity: Entity,
        quota: Quota,
        rate: Option<f64>,
    },
}

pub struct Lockout {
    pub message: String,
    /// The administrator's principal, if it certainly could not undo the change from any address.
    pub locked_out: Option<String>,
}

impl Lockout {
    fn possible(message: String) -> Self {
        Self { message, locked_out: None }
    }
}

impl Rules {
    /// What `changes` would take away from `administrator`, or from everybody.
    pub fn lockouts(&self, administrator: &Administrator, changes: &[Change]) -> Vec<Lockout> {
        let after = self.after(changes);

        let mut lockouts = self.lost_permissions(&after, administrator);
        lockouts.extend(self.closed_resources(changes).into_iter().map(Lockout::possible));
        lockouts
            .extend(self.lost_passwords(&after, administrator, changes).into_iter().map(Lockout::possible));
        lockouts.extend(self.tiny_quotas(&after, administrator).into_iter().map(Lockout::possible));
        lockouts
    }

    /// A user whose password changes is left out of the result, because its old password no longer works.
    fn after(&self, changes: &[Change]) -> Self {
        let mut after = self.clone();
        for change in changes {
            match change {
                Change::AddAcl(acl) => after.acls.add(acl.clone()),
                Change::RemoveAcl(acl) => after.acls.remove(acl),
                Change::DeleteUser(user) | Change::ReplacePassword(user) => _ = after.users.remove(user),
                Change::Quota { entity, quota, rate: Some(rate) } => {
                    after.quotas.insert((entity.clone(), *quota), *rate);
                }
                Change::Quota { entity, quota, rate: None } => {
                    _ = after.quotas.remove(&(entity.clone(), *quota))
                }
            }
        }
        after
    }

    fn cluster_acls(&self) -> impl Iterator<Item = &Acl> {
        self.acls.covering(ResourceType::Cluster, CLUSTER).flat_map(|acls| acls.values().flatten())
    }

    /// Each address that an ACL on the cluster names, and `None` for all others.
    fn hosts(&self) -> BTreeSet<Option<IpAddr>> {
        self.cluster_acls().map(|acl| acl.host.parse().ok()).chain([None]).collect()
    }

    fn allows(&self, requester: Requester<'_>, operation: Operation) -> bool {
        self.authorizer.as_ref().is_none_or(|authorizer| {
            authorizer.decide(&self.acls, requester, operation, (ResourceType::Cluster, CLUSTER)).allows()
        })
    }

    fn lost_permissions(&self, after: &Self, administrator: &Administrator) -> Vec<Lockout> {
        let principals: BTreeSet<String> = match &administrator.user {
            Some(user) => [format!("User:{user}")].into(),
            None => {
                let named =
                    self.cluster_acls().chain(after.cluster_acls()).map(|acl| acl.principal.to_string());
                named.chain(["User:*".to_owned()]).collect()
            }
        };
        let hosts = match administrator.host {
            Some(host) => [Some(host)].into(),
            None => &self.hosts() | &after.hosts(),
        };

        let mut lockouts = Vec::new();
        for principal in &principals {
            let requesters =
                hosts.iter().map(|host| Requester { principal, groups: &administrator.groups, host: *host });
            let administrators: Vec<_> =
                requesters.filter(|requester| self.allows(*requester, Operation::Alter)).collect();
            let keeps_an_address =
                administrators.iter().any(|requester| after.allows(*requester, Operation::Alter));
            let is_certain = administrator.user.is_some() && !keeps_an_address;

            for requester in administrators {
                let from = requester.host.map(|host| format!(" from {host}")).unwrap_or_default();
                if !after.allows(requester, Operation::Alter) {
                    lockouts.push(Lockout {
                        message: format!("with these ACLs, {principal} could no longer change ACLs{from}"),
                        locked_out: is_certain.then(|| principal.clone()),
                    });
                } else if self.allows(requester, Operation::Describe)
                    && !after.allows(requester, Operation::Describe)
                {
                    lockouts.push(Lockout::possible(format!(
                        "with these ACLs, {principal} could no longer list ACLs and users{from}, which deleting one needs"
                    )));
                }
            }
        }
        lockouts
    }

    /// The resources that only `allow.everyone.if.no.acl.found` opens, and that get their first ACL.
    fn closed_resources(&self, changes: &[Change]) -> BTreeSet<String> {
        let mut closed = BTreeSet::new();
        let Some(authorizer) = &self.authorizer else { return closed };

        let anybody = Requester::without_groups("", None);
        for change in changes {
            let Change::AddAcl(acl) = change else { continue };
            if authorizer.decide(&self.acls, anybody, acl.operation, (acl.resource_type, &acl.name))
                != Decision::Open
            {
                continue;
            }

            let resource = match (acl.resource_type, acl.pattern) {
                (ResourceType::Cluster, _) => "the cluster".to_owned(),
                (kind, Pattern::Prefixed) => format!("{}:{}*", kind.name(), acl.name),
                (kind, _) => format!("{}:{}", kind.name(), acl.name),
            };
            closed.insert(format!(
                "this is the first ACL on {resource}, so allow.everyone.if.no.acl.found no longer applies to it: \
                 everyone but the super users loses the access that no ACL allows"
            ));
        }
        closed
    }

    /// The names to try if any user may exist: the super users, those that an ACL on the cluster names, and `*` for all
    /// others.
    pub fn possible_administrators(&self) -> BTreeSet<String> {
        let super_users = self.authorizer.iter().flat_map(Authorizer::super_user_names);
        let named = self.cluster_acls().filter_map(|acl| acl.principal.strip_prefix(crate::USER));
        super_users.chain(named).chain(["*"]).map(str::to_owned).collect()
    }

    /// Whether the members of some directory group may change ACLs from some address.
    pub fn has_administering_group(&self) -> bool {
        let super_groups = self.authorizer.iter().flat_map(Authorizer::super_groups);
        let named =
            self.cluster_acls().map(|acl| &*acl.principal).filter(|principal| principal.starts_with(GROUP));
        let hosts = self.hosts();
        super_groups.chain(named).any(|group| {
            hosts.iter().any(|host| self.allows(Requester::without_groups(group, *host), Operation::Alter))
        })
    }

    /// Those of `users` who may change ACLs from some address.
    pub fn administrators(&self) -> Vec<&str> {
        let hosts = self.hosts();
        let is_administrator = |user: &&str| {
            let principal = format!("User:{user}");
            hosts
                .iter()
                .any(|host| self.allows(Requester::without_groups(&principal, *host), Operation::Alter))
        };
        self.users.iter().map(String::as_str).filter(is_administrator).collect()
    }

    fn lost_passwords(&self, after: &Self, administrator: &Administrator, changes: &[Change]) -> Vec<String> {
        // Without ACLs, whoever makes the change stays an administrator.
        let loses_the_last =
            self.authorizer.is_some() && after.users != self.users && after.administrators().is_empty();
        let last_administrators = if loses_the_last { self.administrators() } else { Vec::new() };

        let mut messages = Vec::new();
        for change in changes {
            let (user, effect) = match change {
                Change::DeleteUser(user) => (user, "could no longer log in"),
                Change::ReplacePassword(user) => (user, "could log in only with the new password"),
                _ => continue,
            };

            if administrator.user.as_ref() == Some(user) && self.users.contains(user) {
                messages.push(format!("you are logged in as '{user}', and {effect}"));
            }
            if last_administrators.contains(&user.as_str()) {
                messages.push(format!(
                    "'{user}' {effect}, and no other user with a stored password may change ACLs"
                ));
            }
        }
        messages
    }

    /// The rate of the most specific quota that applies to `client`, in the order in which a broker looks for it.
    fn rate_of(&self, client: &Entity, quota: Quota) -> Option<f64> {
        let choices = |own: &Part| [own.clone(), Part::Default, Part::Absent];
        for user in choices(&client.user) {
            for client_id in choices(&client.client) {
                for ip in choices(&client.ip) {
                    let entity = Entity { user: user.clone(), client: client_id.clone(), ip };
                    if let Some(rate) = self.quotas.get(&(entity, quota)) {
                        return Some(*rate);
                    }
                }
            }
        }
        None
    }

    fn tiny_quotas(&self, after: &Self, administrator: &Administrator) -> BTreeSet<String> {
        let own_user = administrator.user.as_deref().map(|user| Part::Named(user.into()));
        let own_ip = administrator.host.map(|host| Part::Named(host.to_canonical().to_string().into()));

        let mut messages = BTreeSet::new();
        for ((entity, quota), rate) in &after.quotas {
            let Limit { lowest_usable, effect } = Limit::of(*quota);
            if *rate >= lowest_usable {
                continue;
            }

            // What is unknown of the administrator is assumed to match this quota.
            let assumed = |part: &Part| if *part == Part::Absent { Part::Default } else { part.clone() };
            let client = Entity {
                user: own_user.clone().unwrap_or_else(|| assumed(&entity.user)),
                client: Part::Named(administrator.client_id.as_str().into()),
                ip: own_ip.clone().unwrap_or_else(|| assumed(&entity.ip)),
            };
            let is_lowered = self.rate_of(&client, *quota).is_none_or(|before| *rate < before);
            if !is_lowered || after.rate_of(&client, *quota) != Some(*rate) {
                continue;
            }

            let condition = match (&entity.user, &entity.ip) {
                (Part::Named(user), _) if own_user.is_none() => format!(" if you are '{user}'"),
                (_, Part::Named(ip)) if own_ip.is_none() => format!(" if you connect from {ip}"),
                _ => String::new(),
            };
            messages
                .insert(format!("the quota {}={rate} would apply to you{condition}: {effect}", quota.name()));
        }
        messages
    }
}

/// The rate below which a quota hinders administration, and how it does.
struct Limit {
    lowest_usable: f64,
    effect: &'static str,
}

impl Limit {
    fn of(quota: Quota) -> Self {
        match quota {
            Quota::Produce | Quota::Fetch => Self {
                lowest_usable: 1024.0,
                effect: "a few records could block your connection for minutes",
            },
            Quota::Request => {
                Self { lowest_usable: 1.0, effect: "each of your requests could wait for a second" }
            }
            Quota::Mutation => {
                Self { lowest_usable: 0.1, effect: "creating or deleting a topic could time out" }
            }
            Quota::Connection => {
                Self { lowest_usable: 5.0, effect: "the brokers could reject your connections" }
            }
        }
    }
}
