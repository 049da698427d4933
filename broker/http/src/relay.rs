//! Serves the HTTP requests that arrive inside a `RelayHttp` request of Kafka's protocol, whether or not the HTTP port
//! is open. The Kafka listener has authenticated their client already.

use std::sync::{
    Arc, LazyLock,
    atomic::{AtomicUsize, Ordering},
};

use alluvium_protocol::{
    ErrorCode,
    messages::relay_http::{RelayHttpRequest, RelayHttpResponse},
};
use alluvium_service::{access::port::HttpRelay, caller::Caller, error::ServiceError};
use axum::{
    Router,
    body::{Body, HttpBody, to_bytes},
    extract::{DefaultBodyLimit, Request},
    middleware::{self, Next},
    response::{IntoResponse, Response},
};
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use tokio::{runtime::Handle, task::JoinSet};

use crate::{
    body::UnreadBody,
    failure::{HttpError, with_error_body},
    guard::{self, User},
};

static ROUTER: LazyLock<Router> = LazyLock::new(|| {
    let routes = crate::api().merge(crate::registry::routes());
    routes.layer(DefaultBodyLimit::disable()).layer(middleware::from_fn(admit)).with_state(())
});

/// Runs the requests on `runtimes` in turn, so that their JSON does not delay Kafka clients.
pub fn on(runtimes: Vec<Handle>) -> HttpRelay {
    let requests = AtomicUsize::new(0);
    Box::new(move |caller, request| {
        let runtime = &runtimes[requests.fetch_add(1, Ordering::Relaxed) % runtimes.len()];

        // Dropping the set cancels the request.
        let mut task = JoinSet::new();
        task.spawn_on(serve(caller, request), runtime);

        Box::pin(async move {
            let Some(Ok(response)) = task.join_next().await else {
                let error_code = ErrorCode::BrokerNotAvailable.number();
                return RelayHttpResponse { error_code, ..RelayHttpResponse::default() };
            };
            response
        })
    })
}

/// Responds to a relayed request. An error becomes a JSON body, as on the HTTP port.
async fn serve(caller: Caller, request: RelayHttpRequest) -> RelayHttpResponse {
    let target = request.target.clone();
    let response = respond(caller, request).await.into_response();
    let response = with_error_body(response, &target).await;

    let status = response.status().as_u16().cast_signed();
    let body = to_bytes(response.into_body(), usize::MAX).await.unwrap_or_default();
    RelayHttpResponse { status, body, ..RelayHttpResponse::default() }
}

async fn respond(mut caller: Caller, relayed: RelayHttpRequest) -> Result<Response, HttpError> {
    caller.context.api = "HTTP";
    // As for any HTTP request, operations that are forwarded to other nodes use Kafka's latest API versions.
    caller.context.version = i16::MAX;

    let request = Request::builder()
        .method(&*relayed.method)
        .uri(&*relayed.target)
        .header("idempotency-key", &*relayed.idempotency_key)
        .extension(User::of_kafka_connection(caller))
        .body(Body::from(relayed.body))
        .map_err(|error| ServiceError::invalid(format!("the relayed request is malformed: {error}")))?;
    let Ok(response) = TowerToHyperService::new(ROUTER.clone()).call(request).await;

    let is_stream = response.body().size_hint().exact().is_none();
    if is_stream {
        return Err(ServiceError::invalid("this response is a stream, which needs the HTTP port").into());
    }
    Ok(response)
}

/// Takes the place of `guard::admit`, without its origin check and authentication.
async fn admit(user: User, request: Request, next: Next) -> Result<Response, HttpError> {
    let (head, body) = request.into_parts();
    let body = UnreadBody::new(body, &head.headers, Arc::clone(&user.connection.buffered));
    guard::run_authenticated(user, head, body, next).await
}
