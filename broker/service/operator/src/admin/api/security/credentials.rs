//! The SCRAM credentials of users (KIP-554).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use alluvium_clock::entropy;
use alluvium_protocol::{ErrorCode, Str};
use alluvium_security::{
    StoredUser,
    sasl::scram::{self, ITERATIONS},
};
use alluvium_service_core::{
    access::{
        AccessCheck, CLUSTER, audit,
        trail::{self, Actor, Change},
    },
    broker::{Broker, BrokerInternals},
    context::Context,
    error::ServiceError,
};
use bytes::Bytes;
use replication::metadata::access::{Access, AccessChange, Credential, Scram, Secret, acl::Operation};

use super::remote;

pub struct CredentialDeletion {
    pub name: Str,
    pub mechanism: i8,
}

pub struct CredentialUpsertion {
    pub name: Str,
    pub mechanism: i8,
    pub iterations: i32,
    pub salt: Bytes,
    pub salted_password: Bytes,
}

/// One result per distinct user, sorted by name.
pub type UserResults<T> = Vec<(Str, Result<T, ServiceError>)>;

/// Returns the mechanism and iteration count of each credential of `users`, or of all users if `users` is empty.
/// Requires DESCRIBE on the cluster.
pub fn describe_credentials(
    broker: &Broker,
    context: &Context,
    users: impl IntoIterator<Item = Str>,
) -> Result<UserResults<Vec<(Scram, u32)>>, ErrorCode> {
    AccessCheck::new(broker, context).require(Operation::Describe, CLUSTER)?;

    let mut occurrences: BTreeMap<Str, usize> = BTreeMap::new();
    for user in users {
        *occurrences.entry(user).or_default() += 1;
    }
    let access = &broker.node().metadata().access;
    if occurrences.is_empty() {
        occurrences.extend(access.users.keys().map(|(user, _)| (Str::from(&**user), 1)));
    }

    let results = occurrences.into_iter().map(|(user, count)| {
        let name = Arc::from(&*user);
        let credentials: Vec<_> =
            access.credentials(&name).map(|(scram, credential)| (scram, credential.iterations)).collect();
        let (error, reason) = match count {
            1 if !credentials.is_empty() => return (user, Ok(credentials)),
            1 => (ErrorCode::ResourceNotFound, format!("the user '{user}' has no credentials")),
            _ => (ErrorCode::DuplicateResource, format!("duplicate user '{user}' in the request")),
        };
        (user, Err(ServiceError::new(error, reason)))
    });
    Ok(results.collect())
}

/// A user may appear only once across `deletions` and `upsertions`. Requires ALTER on the cluster.
pub async fn alter_credentials(
    broker: &Broker,
    context: &Context,
    deletions: &[CredentialDeletion],
    upsertions: &[CredentialUpsertion],
) -> Result<UserResults<()>, ErrorCode> {
    AccessCheck::new(broker, context).require(Operation::Alter, CLUSTER)?;
    for deletion in deletions {
        audit::change_requested(context, "delete a password", &deletion.name);
    }
    for upsertion in upsertions {
        audit::change_requested(context, "set a password", &upsertion.name);
    }

    // This block runs only if this node is the controller. Otherwise `remote` forwards the request there.
    let alter_here = async {
        // The audit trail needs the credentials as they were before the change.
        let earlier = Arc::clone(&broker.node().metadata().access);
        let results = commit(broker, by_user(deletions, upsertions)).await;
        record(broker, context, &earlier, deletions, upsertions, &results);
        Ok(results)
    };
    remote::alter_credentials(broker, context, deletions, upsertions, alter_here).await
}

/// Adds the changes that can lock a user out to the audit trail.
fn record(
    broker: &Broker,
    context: &Context,
    earlier: &Access,
    deletions: &[CredentialDeletion],
    upsertions: &[CredentialUpsertion],
    results: &UserResults<()>,
) {
    let changed: BTreeSet<&Str> =
        results.iter().filter(|(_, result)| result.is_ok()).map(|(user, _)| user).collect();

    for CredentialDeletion { name, .. } in
        deletions.iter().filter(|deletion| changed.contains(&deletion.name))
    {
        let change = if earlier.credentials(&Arc::from(&**name)).count() > 1 {
            Change::new("password_deleted", CLUSTER, format!("deleted one of the passwords of user '{name}'"))
        } else {
            Change::new("user_deleted", CLUSTER, format!("deleted user '{name}'"))
        };
        trail::record(broker, Actor::Client(context), change);
    }

    for CredentialUpsertion { name, mechanism, .. } in upsertions {
        let Some(scram) = Scram::from_number(*mechanism) else { continue };
        if changed.contains(name) && earlier.users.contains_key(&(Arc::from(&**name), scram)) {
            let what = format!("changed the {} password of user '{name}'", scram.name());
            trail::record(broker, Actor::Client(context), Change::new("password_changed", CLUSTER, what));
        }
    }

    for listener in &broker.config().listeners {
        let Some(sasl) = &listener.security.sasl else { continue };
        for user in sasl.fixed_users.names().filter(|user| changed.contains(&Str::from(*user))) {
            tracing::warn!(
                "the user '{user}' also has a password in sasl.jaas.config, which stays valid on the listener {} until \
                 that setting changes",
                listener.name
            );
        }
    }
}

/// The requested credential for one mechanism. `None` deletes the credential.
type CredentialChange = Result<(Scram, Option<Credential>), ServiceError>;

async fn commit(broker: &Broker, requested: BTreeMap<Arc<str>, CredentialChange>) -> UserResults<()> {
    let users: Vec<Str> = requested.keys().map(|user| Str::from(&**user)).collect();
    let committed = broker.node().change_access(|access| {
        let mut changes = Vec::new();
        let results = requested.into_iter().map(|(user, requested)| {
            let (scram, credential) = requested?;
            if credential.is_none() && !access.users.contains_key(&(Arc::clone(&user), scram)) {
                return Err(ServiceError::new(
                    ErrorCode::ResourceNotFound,
                    "the user has no such credential",
                ));
            }

            if user.trim() != &*user && access.credentials(&user).count() == 0 {
                let reason = "the name of a new user must not begin or end with whitespace";
                return Err(ServiceError::new(ErrorCode::UnacceptableCredential, reason));
            }

            // A user keeps its ID across changes of its password.
            let user_id = StoredUser::find(access, &user).map_or_else(entropy, |known| known.id);
            // The user's access keys are deleted with its last credential.
            if credential.is_none() && access.credentials(&user).count() == 1 {
                let keys = access.keys.iter().filter(|(_, key)| key.user == user);
                changes.extend(keys.map(|(id, _)| AccessChange::Key(Arc::clone(id), None)));
            }

            let credential = credential.map(|new| Credential { user_id, ..new });
            changes.push(AccessChange::Credential(user, scram, credential));
            Ok(())
        });
        let results: Vec<_> = results.collect();

        // The first user brings the decoy key, from which all brokers derive the same fake salts for unknown users.
        if !changes.is_empty() && access.decoy_key.0.is_empty() {
            changes.push(AccessChange::DecoyKey(Secret(scram::random_text().into())));
        }
        (changes, results)
    });

    let results = committed.await.unwrap_or_else(|error| vec![Err(error.into()); users.len()]);
    users.into_iter().zip(results).collect()
}

fn by_user(
    deletions: &[CredentialDeletion],
    upsertions: &[CredentialUpsertion],
) -> BTreeMap<Arc<str>, CredentialChange> {
    let deletions = deletions.iter().map(|deletion| {
        (&deletion.name, mechanism(&deletion.name, deletion.mechanism).map(|scram| (scram, None)))
    });

    let mut requested = BTreeMap::new();
    for (user, change) in deletions.chain(upsertions.iter().map(|new| (&new.name, upsertion(new)))) {
        let duplicate = ServiceError::new(ErrorCode::DuplicateResource, "duplicate user in the request");
        requested.entry(Arc::from(&**user)).and_modify(|first| *first = Err(duplicate)).or_insert(change);
    }
    requested
}

fn mechanism(user: &str, number: i8) -> Result<Scram, ServiceError> {
    if user.is_empty() {
        return Err(ServiceError::new(ErrorCode::UnacceptableCredential, "the user name must not be empty"));
    }
    Scram::from_number(number).ok_or_else(|| {
        ServiceError::new(ErrorCode::UnsupportedSaslMechanism, format!("unknown SCRAM mechanism {number}"))
    })
}

fn upsertion(new: &CredentialUpsertion) -> CredentialChange {
    let scram = mechanism(&new.name, new.mechanism)?;
    let Some(iterations) = u32::try_from(new.iterations).ok().filter(|count| ITERATIONS.contains(count))
    else {
        let reason =
            format!("the iteration count must be between {} and {}", ITERATIONS.start(), ITERATIONS.end());
        return Err(ServiceError::new(ErrorCode::UnacceptableCredential, reason));
    };
    Ok((scram, Some(scram::credential(scram, &new.salted_password, &new.salt, iterations))))
}
