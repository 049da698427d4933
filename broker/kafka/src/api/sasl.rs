//! SaslHandshake (17), versions 0 and 1, and SaslAuthenticate (36), versions 0 to 2. The connection performs
//! authentication itself, so these handlers only see requests sent outside a SASL exchange, and return
//! ILLEGAL_SASL_STATE.

use alluvium_protocol::{
    ErrorCode, Str,
    messages::{
        sasl_authenticate::{SaslAuthenticateRequest, SaslAuthenticateResponse},
        sasl_handshake::{SaslHandshakeRequest, SaslHandshakeResponse},
    },
};
use alluvium_service::broker::{Broker, Context};

pub(super) async fn handshake(_: &Broker, _: &Context, _: SaslHandshakeRequest) -> SaslHandshakeResponse {
    SaslHandshakeResponse { error_code: ErrorCode::IllegalSaslState.number(), mechanisms: Vec::new() }
}

pub(super) async fn authenticate(
    _: &Broker,
    _: &Context,
    _: SaslAuthenticateRequest,
) -> SaslAuthenticateResponse {
    SaslAuthenticateResponse {
        error_code: ErrorCode::IllegalSaslState.number(),
        error_message: Some(Str::from_static("no SASL authentication is in progress on this connection")),
        ..Default::default()
    }
}
