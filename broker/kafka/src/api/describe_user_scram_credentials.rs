//! DescribeUserScramCredentials (50), version 0: the SCRAM mechanisms for which users have credentials (KIP-554).
//!
//! An empty user list selects all users. Salts and keys are never returned.

use std::{collections::BTreeMap, sync::Arc};

use alluvium_protocol::{
    ErrorCode, Str,
    messages::describe_user_scram_credentials::{
        CredentialInfo, DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse,
        DescribeUserScramCredentialsResult,
    },
};
use alluvium_service::broker::{Broker, Context};

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    _: &Context,
    request: DescribeUserScramCredentialsRequest,
) -> DescribeUserScramCredentialsResponse {
    let mut named: BTreeMap<Str, usize> = BTreeMap::new();
    for user in request.users.into_iter().flatten() {
        *named.entry(user.name).or_default() += 1;
    }
    let access = &broker.node.metadata().access;
    if named.is_empty() {
        named.extend(access.users.keys().map(|(user, _)| (Str::from(&**user), 1)));
    }
    let results = named.into_iter().map(|(user, times)| {
        let name = Arc::from(&*user);
        let infos = access.credentials(&name).map(|(scram, it)| CredentialInfo {
            mechanism: scram as i8,
            iterations: it.iterations.cast_signed(),
        });
        let credential_infos: Vec<_> = infos.collect();
        let (error, reason) = match times {
            1 if !credential_infos.is_empty() => {
                return DescribeUserScramCredentialsResult { user, credential_infos, ..Default::default() };
            }
            1 => (ErrorCode::ResourceNotFound, format!("the user '{user}' has no credentials")),
            _ => (ErrorCode::DuplicateResource, format!("duplicate user '{user}' in the request")),
        };
        DescribeUserScramCredentialsResult {
            user,
            error_code: error.number(),
            error_message: Some(Str::from(reason)),
            credential_infos: Vec::new(),
        }
    });
    DescribeUserScramCredentialsResponse { results: results.collect(), ..Default::default() }
}
