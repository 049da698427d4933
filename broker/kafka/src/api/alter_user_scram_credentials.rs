//! AlterUserScramCredentials (51), version 0: sets and removes the credentials of users (KIP-554).
//!
//! The request carries salted passwords, and the broker stores only the two keys derived from each. As in Kafka, a user
//! may appear only once per request. Changing a password does not close connections. Removing a user's last credential
//! closes each of that user's connections at its next request.

use std::{collections::BTreeMap, sync::Arc};

use alluvium_protocol::{
    ErrorCode, Str,
    messages::alter_user_scram_credentials::{
        AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse, AlterUserScramCredentialsResult,
        ScramCredentialUpsertion,
    },
};
use alluvium_security::{
    StoredUser,
    sasl::{scram, scram::ITERATIONS},
};
use alluvium_service::{
    broker::{Broker, Context},
    clock::entropy,
    error::ServiceError,
};
use replication::access::{AccessChange, Credential, Scram, Secret};

use super::alter_configs::outcome;

/// The requested credential for one mechanism. `None` deletes the credential.
type CredentialChange = Result<(Scram, Option<Credential>), ServiceError>;

pub(super) async fn handle(
    broker: &Broker,
    _: &Context,
    request: AlterUserScramCredentialsRequest,
) -> AlterUserScramCredentialsResponse {
    let wanted = by_user(&request);
    let users: Vec<Str> = wanted.keys().map(|user| Str::from(&**user)).collect();
    let made = broker.node.change_access(|access| {
        let mut changes = Vec::new();
        let results = wanted.into_iter().map(|(user, wanted)| {
            let (scram, credential) = wanted?;
            if credential.is_none() && !access.users.contains_key(&(Arc::clone(&user), scram)) {
                return Err(ServiceError::new(
                    ErrorCode::ResourceNotFound,
                    "the user has no such credential",
                ));
            }
            let user_id = StoredUser::find(access, &user).map_or_else(entropy, |known| known.id);
            let credential = credential.map(|new| Credential { user_id, ..new });
            changes.push(AccessChange::Credential(user, scram, credential));
            Ok(())
        });
        let results: Vec<_> = results.collect();
        if !changes.is_empty() && access.decoy_key.0.is_empty() {
            changes.push(AccessChange::DecoyKey(Secret(scram::random_text().into())));
        }
        (changes, results)
    });
    let results = made.await.unwrap_or_else(|error| vec![Err(error.into()); users.len()]);
    let results = users.into_iter().zip(results.into_iter().map(outcome));
    let results = results.map(|(user, (error_code, error_message))| AlterUserScramCredentialsResult {
        user,
        error_code,
        error_message,
    });
    AlterUserScramCredentialsResponse { throttle_time_ms: 0, results: results.collect() }
}

fn by_user(request: &AlterUserScramCredentialsRequest) -> BTreeMap<Arc<str>, CredentialChange> {
    let deletions = request
        .deletions
        .iter()
        .map(|it| (&it.name, mechanism(&it.name, it.mechanism).map(|scram| (scram, None))));
    let mut wanted = BTreeMap::new();
    for (user, change) in deletions.chain(request.upsertions.iter().map(|it| (&it.name, upsertion(it)))) {
        let twice = ServiceError::new(ErrorCode::DuplicateResource, "duplicate user in the request");
        wanted.entry(Arc::from(&**user)).and_modify(|first| *first = Err(twice)).or_insert(change);
    }
    wanted
}

fn mechanism(user: &str, number: i8) -> Result<Scram, ServiceError> {
    if user.is_empty() {
        return Err(ServiceError::new(ErrorCode::UnacceptableCredential, "the user name must not be empty"));
    }
    Scram::from_number(number).ok_or_else(|| {
        ServiceError::new(ErrorCode::UnsupportedSaslMechanism, format!("unknown SCRAM mechanism {number}"))
    })
}

fn upsertion(new: &ScramCredentialUpsertion) -> CredentialChange {
    let scram = mechanism(&new.name, new.mechanism)?;
    let Some(iterations) = u32::try_from(new.iterations).ok().filter(|it| ITERATIONS.contains(it)) else {
        let reason =
            format!("the iteration count must be between {} and {}", ITERATIONS.start(), ITERATIONS.end());
        return Err(ServiceError::new(ErrorCode::UnacceptableCredential, reason));
    };
    Ok((scram, Some(scram::credential(scram, &new.salted_password, &new.salt, iterations))))
}
