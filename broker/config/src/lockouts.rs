//! Finds the configurations that admit nobody, leave no administrator, or protect less than they seem to.

use std::collections::BTreeSet;

use alluvium_security::{
    Principal,
    lockout::Rules,
    sasl::{Mechanism, SaslSettings, oauth::OauthSettings},
    tls::ClientCertificates,
};
use log_store::data_directory::META;
use metadata::access::{Access, Scram};

use super::{ADMIN, Config, Listener, security::ListenerSecurity};

/// Who can connect to at least one listener.
#[derive(Default)]
struct Admitted {
    users: BTreeSet<String>,
    /// Whether certificates or tokens name the users, so that any user may exist.
    has_external_users: bool,
}

/// The users that have a stored password for a mechanism.
type StoredUsers<'a> = &'a dyn Fn(Scram) -> Vec<String>;

impl Admitted {
    fn add_listener(&mut self, listener: &Listener, stored_users: StoredUsers<'_>) {
        if let Some(sasl) = &listener.security.sasl {
            self.add_sasl(sasl, stored_users);
            return;
        }

        let certificates = listener.security.tls.as_ref().map_or(ClientCertificates::None, |tls| tls.clients);
        if certificates != ClientCertificates::None {
            self.has_external_users = true;
        }
        if certificates != ClientCertificates::Required {
            self.users.insert(Principal::anonymous().name().to_owned());
        }
    }

    fn add_sasl(&mut self, sasl: &SaslSettings, stored_users: StoredUsers<'_>) {
        for mechanism in &sasl.mechanisms {
            match mechanism {
                Mechanism::Scram(scram) => self.users.extend(stored_users(*scram)),
                Mechanism::Plain => {
                    self.users.extend(sasl.fixed_users.names().map(str::to_owned));
                    self.users.extend(Scram::VALUES.iter().flat_map(|scram| stored_users(*scram)));
                }
                Mechanism::OauthBearer => self.has_external_users = true,
            }
        }
    }
}

enum Lockout {
    NobodyIsAdmitted,
    NoAdministrator,
}

impl Lockout {
    fn describe(&self) -> &'static str {
        match self {
            Self::NobodyIsAdmitted => {
                "nobody can connect, because every listener needs a password and there is no user"
            }
            Self::NoAdministrator => {
                "nobody can administer this cluster, because no user who can connect may change ACLs"
            }
        }
    }

    fn remedy(&self) -> &'static str {
        match self {
            Self::NobodyIsAdmitted => {
                "Start with --secure, which creates the super user admin, who can then run `alluvium user create`"
            }
            Self::NoAdministrator => {
                "Name a user who can connect in super.users (User:ANONYMOUS on a listener without authentication), or \
                 start with --secure and --admin-password-file FILE, which creates the super user admin"
            }
        }
    }
}

impl Config {
    /// Says who is locked out of a cluster with these users and ACLs, and what to do about it.
    pub fn lockout(&self, access: &Access) -> Option<String> {
        let stored_users = |wanted: Scram| {
            let with_mechanism = access.users.keys().filter(|(_, scram)| *scram == wanted);
            with_mechanism.map(|(user, _)| user.to_string()).collect()
        };
        let lockout = self.find_lockout(access, &stored_users)?;
        Some(format!("{}. {}", lockout.describe(), lockout.remedy()))
    }

    /// Like `lockout`, for a broker that is not running, whose stored users and ACLs are unknown.
    pub fn expected_lockout(&self) -> Option<String> {
        let joins_a_cluster = self.peers.as_ref().is_some_and(|peers| !peers.seeds.is_empty());
        let has_data = self.data_dir.join(META).exists();

        // Whoever runs a cluster with super users has most likely created them.
        let mut users = Vec::new();
        if let Some(authorizer) = self.security.authorizer.as_ref()
            && has_data
        {
            users.extend(authorizer.super_user_names().map(str::to_owned));
        }
        if self.is_secure() {
            users.push(ADMIN.to_owned());
        }

        let lockout = self.find_lockout(&Access::default(), &|_| users.clone())?;
        let condition = match lockout {
            _ if !has_data && !joins_a_cluster => "",
            Lockout::NobodyIsAdmitted => "unless the cluster already has users, ",
            Lockout::NoAdministrator => "unless the cluster already has a user with alter on the cluster, ",
        };
        Some(format!("{condition}{}. {}", lockout.describe(), lockout.remedy()))
    }

    fn find_lockout(&self, access: &Access, stored_users: StoredUsers<'_>) -> Option<Lockout> {
        let mut admitted = Admitted::default();
        for listener in &self.listeners {
            admitted.add_listener(listener, stored_users);
        }
        if admitted.users.is_empty() && !admitted.has_external_users {
            return Some(Lockout::NobodyIsAdmitted);
        }

        let mut rules = Rules {
            authorizer: Some(self.security.authorizer.clone()?),
            acls: access.acls.clone(),
            users: admitted.users,
            ..Rules::default()
        };
        if admitted.has_external_users {
            let possible = rules.possible_administrators();
            rules.users.extend(possible);
        }
        let has_group = self.reads_token_groups() && rules.has_administering_group();
        (rules.administrators().is_empty() && !has_group).then_some(Lockout::NoAdministrator)
    }

    fn token_settings(&self) -> impl Iterator<Item = &OauthSettings> {
        self.listeners.iter().filter_map(|listener| listener.security.sasl.as_ref()?.oauth.as_ref())
    }

    /// Whether a listener takes directory groups from tokens.
    pub fn reads_token_groups(&self) -> bool {
        self.token_settings().any(|oauth| oauth.groups_claim.is_some())
    }

    /// Whether the peer port is a way around the restrictions on clients, without the operator having said so.
    pub(super) fn has_unintended_open_peer_port(&self) -> bool {
        let Some(peers) = &self.peers else { return false };
        // A listener without TLS shows that the operator trusts the network with the records.
        let is_closed = |security: &ListenerSecurity| security.authenticates() && security.tls.is_some();
        let restricts_clients = self.security.authorizer.is_some()
            || self.listeners.iter().all(|listener| is_closed(&listener.security));
        let is_open = self.security.peer_tls.is_none() && self.security.is_peer_tls_required;
        restricts_clients && is_open && !peers.is_loopback()
    }

    /// What a secured broker leaves unprotected, with the remedy.
    pub fn security_gaps(&self) -> Vec<String> {
        let mut gaps = Vec::new();
        gaps.extend(self.exposed_password_file());

        let is_peer_port_closed = self.security.peer_tls.is_some() && self.security.is_peer_tls_required;
        if self.is_guarded() && self.peers.is_some() && !is_peer_port_closed {
            gaps.push(
                "the peer port accepts unauthenticated connections: require TLS on it with --certs DIR or peer.ssl.*"
                    .to_owned(),
            );
        }

        for listener in &self.listeners {
            if self.is_secure() && listener.security.tls.is_none() && !listener.is_loopback() {
                gaps.push(format!(
                    "the listener {} has no TLS, so records and the console's passwords cross the network unencrypted: \
                     run `alluvium generate certs DIR --host NAME`, and add --certs DIR",
                    listener.name
                ));
            }
        }

        let has_super_groups =
            self.security.authorizer.iter().any(|authorizer| authorizer.super_groups().next().is_some());
        if has_super_groups && !self.reads_token_groups() {
            gaps.push("super.users names a group, but no listener takes groups from tokens: set sasl.oauthbearer.groups.claim.name".to_owned());
        }
        if self.security.wants_tokens && self.token_settings().next().is_none() {
            gaps.push("single sign-on and groups have no effect, because no listener accepts tokens: add OAUTHBEARER to sasl.enabled.mechanisms".to_owned());
        }

        gaps.extend(self.certificate_directory_problems());
        gaps
    }
}

#[cfg(test)]
mod tests {
    use metadata::access::{
        AccessChange,
        acl::{Acl, Operation, Pattern, Permission, ResourceType},
    };

    use super::*;

    const SASL: (&str, &str) = ("listeners", "SASL_PLAINTEXT://127.0.0.1:9092");
    const ACLS: (&str, &str) = ("authorizer.class.name", "StandardAuthorizer");
    const SUPER_ANN: (&str, &str) = ("super.users", "User:ann");
    const PLAIN: (&str, &str) = ("sasl.enabled.mechanisms", "PLAIN");
    const FIXED_ANN: (&str, &str) = ("sasl.jaas.config", "user_ann='secret'");
    const CERTIFICATES: [(&str, &str); 3] =
        [("listeners", "SSL://:9092"), ("certs.dir", "certs"), ("ssl.client.auth", "required")];

    /// The first words of the report.
    fn verdict(settings: &[(&str, &str)], access: &Access) -> String {
        let report = Config::with(settings).unwrap().lockout(access).unwrap_or_default();
        report.split(' ').take(3).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_new_cluster_needs_somebody_who_can_connect_and_administer() {
        for (settings, expected) in [
            (vec![], ""),
            (vec![SASL], "nobody can connect,"),
            (vec![SASL, FIXED_ANN], "nobody can connect,"),
            (vec![SASL, FIXED_ANN, PLAIN], ""),
            (vec![SASL, FIXED_ANN, PLAIN, ACLS], "nobody can administer"),
            (vec![SASL, FIXED_ANN, PLAIN, ACLS, SUPER_ANN], ""),
            (vec![ACLS], "nobody can administer"),
            (vec![ACLS, SUPER_ANN], "nobody can administer"),
            (vec![ACLS, ("super.users", "User:ANONYMOUS")], ""),
            (vec![ACLS, ("allow.everyone.if.no.acl.found", "true")], ""),
            ([&CERTIFICATES[..], &[ACLS]].concat(), "nobody can administer"),
            ([&CERTIFICATES[..], &[ACLS, SUPER_ANN]].concat(), ""),
        ] {
            assert_eq!(verdict(&settings, &Access::default()), expected, "{settings:?}");
        }
    }

    #[test]
    fn stored_users_and_acls_count() {
        let mut access = Access::default();
        let credential = alluvium_security::sasl::scram::credential(Scram::Sha256, b"salted", b"salt", 4096);
        access.apply(AccessChange::Credential("ann".into(), Scram::Sha256, Some(credential)));

        assert_eq!(verdict(&[SASL], &access), "");
        assert_eq!(
            verdict(&[SASL, ("sasl.enabled.mechanisms", "SCRAM-SHA-512")], &access),
            "nobody can connect,"
        );
        assert_eq!(verdict(&[SASL, ACLS], &access), "nobody can administer");

        access.apply(AccessChange::AclAdded(Acl {
            resource_type: ResourceType::Cluster,
            name: alluvium_security::authorizer::CLUSTER.into(),
            pattern: Pattern::Literal,
            principal: "User:ann".into(),
            host: "10.0.0.1".into(),
            operation: Operation::Alter,
            permission: Permission::Allow,
        }));
        assert_eq!(verdict(&[SASL, ACLS], &access), "");
        assert_eq!(verdict(&[&CERTIFICATES[..], &[ACLS]].concat(), &access), "");
    }
}
