//! Runs one call: checks its metadata, authenticates it, runs its method within its deadline, and ends it with a status.

use std::{sync::Arc, time::Duration};

use alluvium_service::{memory::Share, traces::RequestTrace};
use bytes::Bytes;
use h2::{RecvStream, server::SendResponse};
use http::{HeaderMap, Method, Request, Response, StatusCode, header, request::Parts};
use tokio::time::timeout;

use crate::{
    admission::{CALL_BYTES, metadata_memory},
    connection::Connection,
    inbox::Inbox,
    inflow::Busy,
    outbox::{self, MessageSender, Outbox, Writer},
    routes::{self, HEALTH_CHECK},
    status::{Code, Status},
    user::User,
};

const MAX_TIMEOUT_DIGITS: usize = 8;

/// Runs a call. `admission_memory` covers it until it has authenticated, and reserved memory as its user. `busy` tells the
/// connection's memory accounting that the call may have data which it has not read.
pub(crate) async fn run(
    connection: Arc<Connection>,
    busy: Busy,
    admission_memory: Share,
    request: Request<RecvStream>,
    respond: SendResponse<Bytes>,
) {
    let (head, body) = request.into_parts();
    connection.caller.context.connection.describe("grpc", "", metadata_text(&head.headers, "user-agent"));
    if !is_grpc(&head) {
        reject_other_protocol(respond);
        return;
    }

    let mut writer = Writer::new(respond);
    let handler = handle(&connection, &head, body, busy, admission_memory, writer.sender());
    let grpc_timeout = metadata_text(&head.headers, "grpc-timeout");

    let code = writer.drive(&connection.caller, with_deadline(grpc_timeout, handler)).await;
    count_call(&connection, code);
}

/// Ends a call for which there is no memory.
pub(crate) fn reject_for_memory(connection: &Connection, respond: SendResponse<Bytes>) {
    let status = Status::from(connection.caller.budget().reject());
    outbox::reject(respond, &status);
    count_call(connection, status.code);
}

/// Parses the value of `grpc-timeout`: up to eight digits, and a letter for the unit.
pub(crate) fn parse_timeout(text: &str) -> Option<Duration> {
    let digit_count = text.len().checked_sub(1)?;
    if digit_count > MAX_TIMEOUT_DIGITS {
        return None;
    }

    let (digits, unit) = text.split_at_checked(digit_count)?;
    let unit = match unit {
        "H" => Duration::from_secs(3600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    let count: u32 = digits.parse().ok()?;
    Some(unit * count)
}

/// Authenticates the call, reserves its memory, and runs its method.
async fn handle(
    connection: &Connection,
    head: &Parts,
    body: RecvStream,
    busy: Busy,
    admission_memory: Share,
    sender: MessageSender,
) -> Result<(), Status> {
    let path = head.uri.path();

    let mut user = User { caller: connection.caller.clone(), expires_ms: None };
    // Health probes send no credentials.
    if path != HEALTH_CHECK {
        let authenticator = connection.authenticator.as_ref();
        let authorization = metadata_text(&head.headers, header::AUTHORIZATION.as_str());
        user.expires_ms =
            connection.user.authenticate(authenticator, &mut user.caller, authorization).await?;
    }
    user.caller.context.trace =
        RequestTrace::of(|name| head.headers.get_all(name).into_iter().map(|value| value.as_bytes()));

    let mut call_memory = user.budget().reserve(CALL_BYTES + metadata_memory(&head.headers)).await?;
    drop(admission_memory);

    let inbox = Inbox::new(body, Arc::clone(&connection.inflow), busy, user.budget());
    let outbox = Outbox::new(sender, user.budget());
    routes::run_method(path, &user, inbox, &outbox, &mut call_memory).await
}

/// Runs `handler` for as long as `grpc_timeout` allows. An empty value sets no limit.
async fn with_deadline(
    grpc_timeout: &str,
    handler: impl Future<Output = Result<(), Status>>,
) -> Result<(), Status> {
    if grpc_timeout.is_empty() {
        return handler.await;
    }
    let Some(limit) = parse_timeout(grpc_timeout) else {
        return Err(Code::InvalidArgument.because(format!("grpc-timeout '{grpc_timeout:.40}' is malformed")));
    };

    match timeout(limit, handler).await {
        Ok(result) => result,
        Err(_elapsed) => Err(Code::DeadlineExceeded.because("the deadline has passed")),
    }
}

fn is_grpc(head: &Parts) -> bool {
    let media_type = metadata_text(&head.headers, "content-type").split(';').next().unwrap_or_default();
    head.method == Method::POST && matches!(media_type, "application/grpc" | "application/grpc+proto")
}

fn reject_other_protocol(mut respond: SendResponse<Bytes>) {
    let mut response = Response::new(());
    *response.status_mut() = StatusCode::UNSUPPORTED_MEDIA_TYPE;
    let advice = Bytes::from_static(b"HTTP/2 serves only gRPC here: use HTTP/1.1 for the HTTP API\n");

    if let Ok(mut stream) = respond.send_response(response, false) {
        _ = stream.send_data(advice, true);
    }
}

fn count_call(connection: &Connection, code: Code) {
    let label = (code as u8).to_string();
    connection.caller.broker.metrics.grpc_calls.with_label_values(&[label.as_str()]).inc();
}

/// The value of a header. It is empty if the header is missing, or is not ASCII text.
fn metadata_text<'a>(metadata: &'a HeaderMap, name: &str) -> &'a str {
    metadata.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}
