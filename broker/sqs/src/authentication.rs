//! Authenticates a request by its access key and signature.

use std::sync::Arc;

use alluvium_protocol::ErrorCode;
use alluvium_service::{
    access::{authorization::ConnectionUser, listener::Authenticator},
    caller::Caller,
    error::ServiceError,
    memory::Share,
};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::request::Parts;

use crate::{
    error::{Error, Kind},
    request::header,
    signature::Authorization,
};

/// Sets the caller's user, and returns the request's body with the memory that it holds.
///
/// The signature covers the body, so this function reads it, but only after everything else has been checked. A listener
/// without SASL accepts any key. Its client is anonymous, or the subject of its certificate.
pub(crate) async fn authenticate(
    head: &Parts,
    authorization: Option<&Authorization<'_>>,
    body: BoxFuture<'static, Result<(Bytes, Vec<Share>), ServiceError>>,
    caller: &mut Caller,
    connection: &ConnectionUser,
    authenticator: Option<&Arc<Authenticator>>,
) -> Result<(Bytes, Vec<Share>), Error> {
    let Some(authenticator) = authenticator.filter(|authenticator| authenticator.sasl.is_some()) else {
        // There are no credentials to check, so this only counts the connection against its user's limit.
        connection.authenticate(None, caller, "").await?;
        return Ok(body.await?);
    };

    let authorization = authorization.ok_or_else(|| not_signed(head))?;
    if let Err(error) = authorization.check(head, caller.broker.clock.now_ms()) {
        // Audits the failure, and delays the response.
        authenticator.reject(caller, &error.message).await;
        return Err(error);
    }
    let claim = authenticator.find_key(caller, authorization.key).await?;

    let (body, memory) = body.await?;
    let signed_text = authorization.signed_text(head, &body);
    match claim
        .verify((caller, connection), authorization.scope, &signed_text, &authorization.signature)
        .await
    {
        Ok(()) => Ok((body, memory)),
        Err(error) if error.error == ErrorCode::SaslAuthenticationFailed => {
            Err(Kind::SignatureDoesNotMatch.because(error.reason))
        }
        Err(error) => Err(error.into()),
    }
}

/// The error for a request whose header `Authorization` is missing or malformed.
fn not_signed(head: &Parts) -> Error {
    if header(head, "authorization").is_empty() {
        let message = "The request must be signed with an access key; see 'alluvium user key create'.";
        Kind::MissingAuthenticationToken.because(message)
    } else {
        Kind::IncompleteSignature.because("The header Authorization is not a valid AWS Signature Version 4.")
    }
}
