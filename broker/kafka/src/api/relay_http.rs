//! RelayHttp (30000), version 0: runs a request of the HTTP API as the connection's user, with the same ACLs.

use std::sync::Arc;

use alluvium_protocol::{
    ErrorCode,
    messages::relay_http::{RelayHttpRequest, RelayHttpResponse},
};
use alluvium_service::{broker::Context, caller::Caller};

use super::error_response::ErrorResponse;
use crate::KafkaBroker;

pub(crate) async fn handle(
    kafka: &Arc<KafkaBroker>,
    context: &Context,
    request: RelayHttpRequest,
) -> RelayHttpResponse {
    let caller = Caller { broker: Arc::clone(&kafka.broker), context: context.clone() };
    let response = (kafka.http_relay)(caller, request).await;

    // A user that was deleted during a long poll gets no data. A response without a body has none, and may confirm that
    // very deletion.
    if !response.body.is_empty() && kafka.broker.has_deleted(context) {
        let error_code = ErrorCode::ClusterAuthorizationFailed.number();
        return RelayHttpResponse { error_code, ..RelayHttpResponse::default() };
    }
    response
}

impl ErrorResponse for RelayHttpRequest {
    fn error_response(&self, error_code: i16) -> RelayHttpResponse {
        RelayHttpResponse { error_code, ..RelayHttpResponse::default() }
    }
}
