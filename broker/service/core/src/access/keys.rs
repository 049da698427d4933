//! Access keys, with which users sign SQS requests (AWS Signature Version 4). Their secrets do not leave this module.

use std::sync::Arc;

use alluvium_protocol::ErrorCode;
use alluvium_security::{Principal, StoredUser, sasl::Mechanism};
use aws_lc_rs::hmac::{self, HMAC_SHA256};
use replication::metadata::access::{AccessChange, AccessKey, Secret, acl::Operation};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::{
    AccessCheck, CLUSTER, audit,
    authorization::ConnectionUser,
    listener::Authenticator,
    trail::{self, Actor, Change},
};
use crate::{
    broker::Broker,
    caller::Caller,
    error::ServiceError,
    rpc::{
        self, Call, CallId,
        routing::{REQUEST_TIMEOUT, RouteTarget},
    },
};

const MECHANISM: &str = "AWS4-HMAC-SHA256";
const MAX_KEYS_PER_USER: usize = 100;

pub(super) fn register(broker: &mut Broker) {
    rpc::register::<SetAccessKey>(broker);
}

pub struct ListedKey {
    pub id: Arc<str>,
    pub user: Arc<str>,
    pub created_ms: i64,
}

/// Requires DESCRIBE on the cluster.
pub async fn list(caller: &Caller) -> Result<Vec<ListedKey>, ServiceError> {
    AccessCheck::new(&caller.broker, &caller.context).require(Operation::Describe, CLUSTER)?;
    let image = caller.broker.node.confirmed_metadata().await?;
    let listed = |(id, key): (&Arc<str>, &AccessKey)| ListedKey {
        id: Arc::clone(id),
        user: Arc::clone(&key.user),
        created_ms: key.created_ms,
    };
    Ok(image.access.keys.iter().map(listed).collect())
}

/// Stores a key for a user who has a password, or deletes it if there is no `secret`. Requires ALTER on the cluster.
pub async fn set(
    caller: &Caller,
    user: String,
    id: String,
    secret: Option<String>,
) -> Result<(), ServiceError> {
    AccessCheck::new(&caller.broker, &caller.context).require(Operation::Alter, CLUSTER)?;
    validate(&id, secret.as_deref())?;

    let change = if secret.is_some() { "create an access key" } else { "delete an access key" };
    audit::change_requested(&caller.context, change, format_args!("{id} of {user}"));

    // The controller also reports success for a key that does not exist.
    let mut deletion = None;
    if secret.is_none() {
        caller.confirm_metadata().await?;
        if caller.broker.node.metadata().access.keys.get(&*id).is_some_and(|key| *key.user == *user) {
            let what = format!("deleted the access key {id} of user '{user}'");
            deletion = Some(Change::new("access_key_deleted", CLUSTER, what));
        }
    }

    SetAccessKey { user, id, secret }.send_with_retries(&caller.broker, RouteTarget::Controller).await?;
    if let Some(change) = deletion {
        trail::record(&caller.broker, Actor::Client(&caller.context), change);
    }
    Ok(())
}

fn validate(id: &str, secret: Option<&str>) -> Result<(), ServiceError> {
    let is_id_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    if !(3..=128).contains(&id.len()) || !id.bytes().all(is_id_byte) {
        return Err(ServiceError::invalid(
            "an access key ID has 3 to 128 letters, digits, hyphens and underscores",
        ));
    }
    if secret.is_some_and(|secret| !(16..=256).contains(&secret.len())) {
        return Err(ServiceError::invalid("the secret of an access key has 16 to 256 bytes"));
    }
    Ok(())
}

/// Asks the controller to store an access key of a user, or to delete it if there is no secret.
#[derive(Clone, Serialize, Deserialize)]
struct SetAccessKey {
    user: String,
    id: String,
    secret: Option<String>,
}

impl Call for SetAccessKey {
    type Response = ();
    const ID: CallId = CallId::Plain(28);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<(), ServiceError> {
        commit(broker, self.user, self.id, self.secret).await
    }
}

/// Runs on the controller. Repeating a change succeeds.
async fn commit(
    broker: &Broker,
    user: String,
    id: String,
    secret: Option<String>,
) -> Result<(), ServiceError> {
    let _guard = broker.node.controller_guard().await.ok_or(ErrorCode::NotController)?;
    let user = Arc::<str>::from(user);
    let id = Arc::<str>::from(id);
    let created_ms = broker.clock.now_ms();

    let committed = broker.node.change_access(move |access| {
        let fails = |code, reason| (Vec::new(), Err(ServiceError::new(code, reason)));
        let Some(stored) = StoredUser::find(access, &user) else {
            return fails(ErrorCode::ResourceNotFound, format!("there is no user '{user}'"));
        };

        let key = match (access.keys.get(&id), secret.map(|secret| Secret(secret.into()))) {
            (Some(key), Some(secret)) if key.user == user && key.secret == secret => {
                return (Vec::new(), Ok(()));
            }
            (Some(_), Some(_)) => {
                return fails(ErrorCode::DuplicateResource, format!("the access key {id} exists"));
            }
            (Some(key), None) if key.user == user => None,
            (_, None) => return (Vec::new(), Ok(())),
            _ if access.keys.values().filter(|key| key.user == user).count() >= MAX_KEYS_PER_USER => {
                return fails(
                    ErrorCode::InvalidRequest,
                    format!("a user has at most {MAX_KEYS_PER_USER} access keys"),
                );
            }
            (None, Some(secret)) => Some(AccessKey { user, user_id: stored.id, created_ms, secret }),
        };
        (vec![AccessChange::Key(id, key)], Ok(()))
    });
    committed.await?
}

/// The key with which a request claims to be signed.
pub struct Claim<'a> {
    id: Arc<str>,
    key: AccessKey,
    authenticator: &'a Authenticator,
}

impl Authenticator {
    /// Fails with SASL_AUTHENTICATION_FAILED if the key is unknown, or the listener takes no passwords.
    pub async fn find_key(&self, caller: &Caller, id: &str) -> Result<Claim<'_>, ServiceError> {
        let has_passwords = self.current_sasl().is_some_and(|sasl| {
            sasl.settings.mechanisms.iter().any(|mechanism| *mechanism != Mechanism::OauthBearer)
        });
        if !has_passwords {
            return Err(self.reject(caller, "this listener accepts only OAuth tokens").await);
        }

        let find = || caller.broker.node.metadata().access.keys.get(id).cloned();
        if find().is_none() {
            // The key may have been created a moment ago, through another node.
            let _ = timeout(REQUEST_TIMEOUT / 10, caller.broker.node.confirmed_metadata()).await;
        }
        match find() {
            Some(key) => Ok(Claim { id: id.into(), key, authenticator: self }),
            None => Err(self.reject(caller, "the access key ID is unknown").await),
        }
    }

    /// Writes the audit log, and waits for the configured delay.
    pub async fn reject(&self, Caller { broker, context }: &Caller, reason: &str) -> ServiceError {
        audit::rejected(broker, context, MECHANISM, reason);
        sleep(self.current_sasl().map(|sasl| sasl.settings.failure_delay).unwrap_or_default()).await;
        ServiceError::new(ErrorCode::SaslAuthenticationFailed, reason)
    }
}

impl Claim<'_> {
    /// Verifies the signature of `signed` in constant time, and sets the caller's user. `scope` is `DATE/REGION/SERVICE/aws4_request`.
    pub async fn verify(
        self,
        (caller, connection): (&mut Caller, &ConnectionUser),
        scope: &str,
        signed: &str,
        signature: &[u8],
    ) -> Result<(), ServiceError> {
        let AccessKey { user, user_id, secret, .. } = self.key;
        let mut key = hmac::Key::new(HMAC_SHA256, &[b"AWS4", &secret.0[..]].concat());
        for part in scope.split('/') {
            key = hmac::Key::new(HMAC_SHA256, hmac::sign(&key, part.as_bytes()).as_ref());
        }

        let stored = StoredUser { name: user, id: user_id };
        let is_signed = hmac::verify(&key, signed.as_bytes(), signature).is_ok();
        if !is_signed || stored.is_deleted(&caller.broker.node.metadata().access) {
            let reason = "the signature does not match: check the secret access key";
            return Err(self.authenticator.reject(caller, reason).await);
        }

        caller.context.principal = Principal::user(&stored.name);
        caller.context.groups = Default::default();
        caller.context.stored_user = Some(stored);
        caller.context.access_key = Some(self.id);

        let is_new_user = connection.acquire_slot(caller)?;
        if is_new_user {
            audit::authenticated(&caller.broker, &caller.context, MECHANISM);
        }
        Ok(())
    }
}
