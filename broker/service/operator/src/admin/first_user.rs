//! The user `admin`, whom the setting `secure` creates.
//!
//! A node asks the controller to store its `admin.password` only if that has changed since the node's last start, or if the
//! cluster has never had a user. An outdated file thus neither undoes a change of the password, nor brings a deleted user
//! back. The controller decides, so that of several generated passwords exactly one is stored and shown.
//!
//! Two marks distinguish what `secure` has stored from what a client has set:
//!
//! - The salt of such a password is `node-ID-RANDOM`. A node never replaces a password that a client has set, or a
//!   restart would bring back one that was changed because it had leaked.
//! - The upper half of such a user's ID is `CREATED_BY_SECURE`. It outlasts changes of the password.

mod last_password;

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use alluvium_clock::entropy;
use alluvium_config::{ADMIN, Config};
use alluvium_security::{
    Principal, StoredUser,
    sasl::scram::{self, ITERATIONS},
};
use alluvium_service_core::{
    access::{
        CLUSTER,
        trail::{self, Actor, Change},
    },
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    rpc::{Call, CallId, routing::RouteTarget},
};
use replication::{
    NodeId,
    metadata::access::{Access, AccessChange, Credential, Scram, Secret},
};
use serde::{Deserialize, Serialize};

use self::last_password::LastPassword;

const SALT_PREFIX: &str = "node-";
const CREATED_BY_SECURE: u64 = 0x5ec0_ad31;
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// The node whose settings this password came from, or that generated it. `None` if a client has set it.
fn set_by_node(credential: &Credential) -> Option<NodeId> {
    let salt = str::from_utf8(&credential.salt.0).ok()?;
    let (node, _) = salt.strip_prefix(SALT_PREFIX)?.split_once('-')?;
    node.parse().ok()
}

fn admin_credentials(access: &Access) -> Vec<(Scram, &Credential)> {
    access.credentials(&Arc::from(ADMIN)).collect()
}

fn stored_salt(access: &Access) -> Option<Vec<u8>> {
    admin_credentials(access).first().map(|(_, credential)| credential.salt.0.clone())
}

fn is_set_by_client(access: &Access) -> bool {
    admin_credentials(access).iter().any(|(_, credential)| set_by_node(credential).is_none())
}

fn has_password(access: &Access, password: &Secret) -> bool {
    let credentials = admin_credentials(access);
    let matches = |(scram, stored): &(Scram, &Credential)| {
        let salted = scram::salted(*scram, &password.0, &stored.salt.0, stored.iterations);
        scram::credential(*scram, &salted, &stored.salt.0, stored.iterations).stored_key == stored.stored_key
    };
    !credentials.is_empty() && credentials.iter().all(matches)
}

/// Asks the controller to store a password for `admin`.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct SetAdminPassword {
    salt: String,
    /// One for each of `Scram::VALUES`.
    salted_passwords: Vec<Vec<u8>>,
    /// Whether the password is only for a cluster without users.
    is_for_new_cluster: bool,
    /// The salt of the stored password, as the sender saw it. If another one is stored by now, nothing changes.
    replaced_salt: Option<Vec<u8>>,
}

impl SetAdminPassword {
    fn changes(&self, access: &Access) -> Vec<AccessChange> {
        let is_outdated = stored_salt(access) != self.replaced_salt;
        if is_outdated || is_set_by_client(access) || (self.is_for_new_cluster && !access.users.is_empty()) {
            return Vec::new();
        }

        let name = Arc::from(ADMIN);
        let new_id = (CREATED_BY_SECURE << 32) | (entropy() >> 32);
        let user_id = StoredUser::find(access, &name).map_or(new_id, |known| known.id);

        let mut changes = Vec::new();
        for (scram, salted) in Scram::VALUES.iter().zip(&self.salted_passwords) {
            let credential = scram::credential(*scram, salted, self.salt.as_bytes(), *ITERATIONS.start());
            let credential = Credential { user_id, ..credential };
            changes.push(AccessChange::Credential(Arc::clone(&name), *scram, Some(credential)));
        }
        // The first user brings the decoy key, from which all brokers derive the same fake salts for unknown users.
        if access.decoy_key.0.is_empty() {
            changes.push(AccessChange::DecoyKey(Secret(scram::random_text().into())));
        }
        changes
    }
}

impl Call for SetAdminPassword {
    /// Whether the password was stored.
    type Response = bool;
    const ID: CallId = CallId::Plain(94);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<bool, ServiceError> {
        let is_replacement = self.replaced_salt.is_some();
        let plan = move |access: &Access| {
            let changes = self.changes(access);
            let is_stored = !changes.is_empty();
            (changes, is_stored)
        };

        let is_stored = broker.node().change_access(plan).await?;
        if is_stored && is_replacement {
            let what = format!("changed the password of user '{ADMIN}'");
            let actor = Actor::Broker("a node started with another admin.password");
            trail::record(broker, actor, Change::new("password_changed", CLUSTER, what));
        }
        Ok(is_stored)
    }
}

/// What a node with the setting `secure` does about the user `admin`.
pub struct AdminSetup {
    password: Secret,
    is_generated: bool,
    /// Whether `admin.password` is known to differ from what this node had at its last start.
    has_changed: bool,
}

impl AdminSetup {
    /// `configured` is `admin.password`. Without it, a password is generated in case the cluster is new. Returns a generated
    /// password that is now that of `admin`, and must be shown. Retries for as long as the broker runs.
    pub async fn run(broker: Weak<Broker>, configured: Option<Secret>) -> Option<Secret> {
        let (data_dir, is_secure) =
            broker.upgrade().map(|broker| (broker.config().data_dir.clone(), broker.config().is_secure()))?;
        let last = LastPassword::read(&data_dir);
        let is_same = last.is_same_as(configured.as_ref());

        let mut generated = None;
        if is_secure {
            let is_generated = configured.is_none();
            let password = configured.clone().unwrap_or_else(|| Secret(scram::random_text().into()));
            let setup = Self { password, is_generated, has_changed: is_same == Some(false) };
            generated = setup.store(&broker).await?;
        }

        if is_same != Some(true) {
            LastPassword::write(&data_dir, configured.as_ref());
        }
        generated
    }

    fn is_needed(&self, access: &Access) -> bool {
        // The decoy key is stored with the first user, and outlasts all users.
        let is_new_cluster = access.decoy_key.0.is_empty();
        if self.is_generated || !self.has_changed {
            return is_new_cluster;
        }
        !is_set_by_client(access) && !has_password(access, &self.password)
    }

    /// Stores the password if that is needed, and returns once this node knows the outcome, with the password if it was
    /// generated here. Returns `None` if the broker has stopped.
    async fn store(self, broker: &Weak<Broker>) -> Option<Option<Secret>> {
        let node_id = broker.upgrade()?.node_id;
        let call = self.call(node_id);

        let mut was_needed = false;
        let mut is_accepted = false;
        let mut has_warned = false;
        let access = loop {
            let broker = broker.upgrade()?;
            let access = Arc::clone(&broker.node().metadata().access);
            // Once accepted, the call is not repeated: two nodes with different passwords would take turns for ever.
            if !self.is_needed(&access) || is_accepted {
                break access;
            }
            was_needed = true;

            let attempt = SetAdminPassword { replaced_salt: stored_salt(&access), ..call.clone() };
            let sent = attempt.send(&broker, RouteTarget::Controller).await;
            if let Err(error) = &sent
                && !error.error.is_retriable()
                && !has_warned
            {
                tracing::warn!("the password of the user {ADMIN} cannot be stored yet: {}", error.reason);
                has_warned = true;
            }
            is_accepted = broker.node().confirmed_metadata().await.is_ok() && matches!(sent, Ok(true));
            drop(broker);
            if !is_accepted {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        };

        // A generated password can be the stored one only if it was sent.
        let is_ours = (was_needed || !self.is_generated) && has_password(&access, &self.password);
        if self.is_generated && is_ours {
            return Some(Some(self.password));
        }
        self.log_outcome(&access, was_needed, is_ours);
        Some(None)
    }

    fn call(&self, node_id: NodeId) -> SetAdminPassword {
        let salt = format!("{SALT_PREFIX}{node_id}-{}", scram::random_text());
        let salted =
            |scram: &Scram| scram::salted(*scram, &self.password.0, salt.as_bytes(), *ITERATIONS.start());
        let salted_passwords = Scram::VALUES.iter().map(salted).collect();
        let is_for_new_cluster = self.is_generated || !self.has_changed;
        SetAdminPassword { salt, salted_passwords, is_for_new_cluster, replaced_salt: None }
    }

    fn log_outcome(&self, access: &Access, was_needed: bool, is_ours: bool) {
        let source = admin_credentials(access).first().and_then(|(_, credential)| set_by_node(credential));
        if self.is_generated {
            if let Some(node) = source {
                tracing::info!(
                    "the user {ADMIN} has the password that node {node} was given, or generated and showed once. To set \
                     another, restart a node with --admin-password-file FILE"
                );
            }
        } else if is_set_by_client(access) && !is_ours {
            tracing::warn!(
                "admin.password is ignored, because a client has set another password for the user {ADMIN}: remove the \
                 setting, or run `alluvium user create {ADMIN} --replace`"
            );
        } else if !is_ours {
            let state = if source.is_some() { "has another password" } else { "does not exist" };
            tracing::warn!(
                "admin.password is ignored, and the user {ADMIN} {state}: a value applies only when a node restarts with \
                 another one than before"
            );
        } else if was_needed {
            tracing::info!("the user {ADMIN} now has the password of admin.password");
        }
    }
}

/// Stops a node that would open a secured cluster to everybody, because `secure` was left out of its command.
///
/// # Errors
/// That setting has created `admin`, and this node has neither it nor an authorizer.
pub fn check_secure_is_not_omitted(config: &Config, access: &Access) -> Result<(), String> {
    let admin = StoredUser::find(access, &Arc::from(ADMIN));
    let was_secured = admin.is_some_and(|admin| admin.id >> 32 == CREATED_BY_SECURE);

    if was_secured && config.security.authorizer.is_none() && !config.is_explicitly_insecure() {
        return Err(format!(
            "this cluster was started with --secure, and without it node {} allows every client everything. Add \
             --secure, or turn security off on purpose with --set secure=false",
            config.node_id
        ));
    }
    Ok(())
}

/// Fails the cluster's health check if the other nodes become secure while this one runs. Stopping it instead would turn
/// the first step of a rolling restart into an outage.
pub(super) async fn watch_for_omitted_secure(broker: Weak<Broker>) {
    while let Some(broker) = broker.upgrade() {
        if let Err(reason) = check_secure_is_not_omitted(&broker.config(), &broker.node().metadata().access) {
            tracing::error!("{reason}");
            broker.node().report_unsecured();
            return;
        }

        drop(broker);
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

/// Logs whether this node's settings admit nobody, or leave no administrator.
pub async fn report_lockout(broker: Weak<Broker>) {
    // The local copy of the metadata may lack the first user, so a lockout has to be confirmed.
    while let Some(broker) = broker.upgrade() {
        if broker.config().lockout(&broker.node().metadata().access).is_none() {
            return;
        }

        if let Ok(image) = broker.node().confirmed_metadata().await {
            if let Some(lockout) = broker.config().lockout(&image.access) {
                tracing::warn!("{lockout}");
            }
            return;
        }

        drop(broker);
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
