//! AlterUserScramCredentials (51), version 0: sets and removes the credentials of users (KIP-554).
//!
//! The request carries salted passwords, and the broker stores only the two keys derived from each. As in Kafka, a user
//! may appear only once per request. Changing a password does not close connections. Removing a user's last credential
//! closes each of that user's connections at its next request.

use alluvium_protocol::messages::alter_user_scram_credentials::{
    AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse, AlterUserScramCredentialsResult,
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::security,
};

use super::error_response::{ErrorResponse, error_fields};

pub(super) async fn handle(
    broker: &Broker,
    context: &Context,
    request: AlterUserScramCredentialsRequest,
) -> AlterUserScramCredentialsResponse {
    let deletions: Vec<_> = request.deletions.iter().map(Into::into).collect();
    let upsertions: Vec<_> = request.upsertions.iter().map(Into::into).collect();
    let results = match security::alter_credentials(broker, context, &deletions, &upsertions).await {
        Ok(results) => results,
        Err(code) => return request.error_response(code.number()),
    };

    let results = results.into_iter().map(|(user, result)| {
        let (error_code, error_message) = error_fields(&result);
        AlterUserScramCredentialsResult { user, error_code, error_message }
    });
    AlterUserScramCredentialsResponse { throttle_time_ms: 0, results: results.collect() }
}
