//! DescribeUserScramCredentials (50), version 0: the SCRAM mechanisms for which users have credentials (KIP-554).
//!
//! An empty user list selects all users. Salts and keys are never returned.

use std::sync::Arc;

use alluvium_protocol::messages::describe_user_scram_credentials::{
    CredentialInfo, DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse,
    DescribeUserScramCredentialsResult,
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::security,
};

use super::error_response::{ErrorResponse, error_fields};

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: DescribeUserScramCredentialsRequest,
) -> DescribeUserScramCredentialsResponse {
    let users = request.users.iter().flatten().map(|user| user.name.clone());
    let results = match security::describe_credentials(broker, context, users) {
        Ok(results) => results,
        Err(code) => return request.error_response(code.number()),
    };

    let results = results.into_iter().map(|(user, result)| {
        let infos = result.iter().flatten().map(|(scram, iterations)| CredentialInfo {
            mechanism: *scram as i8,
            iterations: iterations.cast_signed(),
        });
        let credential_infos = infos.collect();
        let (error_code, error_message) = error_fields(&result.map(drop));
        DescribeUserScramCredentialsResult { user, error_code, error_message, credential_infos }
    });
    DescribeUserScramCredentialsResponse { results: results.collect(), ..Default::default() }
}
