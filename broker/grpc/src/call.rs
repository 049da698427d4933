//! Runs one call: checks its metadata, authenticates it, routes it to its method, and ends it with a status.

use std::{ops::Deref, sync::Arc, time::Duration};

use alluvium_service::{caller::Caller, error::ServiceError, memory::Share};
use bytes::Bytes;
use h2::{RecvStream, server::SendResponse};
use http::{HeaderMap, Method, Request, Response, StatusCode, header};
use prost::Message;

use crate::{
    admission::metadata_memory,
    connection::Connection,
    health,
    inbox::Inbox,
    inflow::Busy,
    jobs,
    outbox::{Outbox, Writer},
    queues, reflection,
    status::{Code, Status},
    topics, work,
};

/// The longest that a request may wait for records or for a job.
const MAX_WAIT: Duration = Duration::from_secs(60);
/// What a call takes besides its messages and metadata: its task and its HTTP/2 state.
pub(crate) const CALL_BYTES: usize = 32 << 10;

/// The client of a call.
pub(crate) struct User {
    caller: Caller,
    expires_ms: Option<i64>,
}

impl Deref for User {
    type Target = Caller;

    fn deref(&self) -> &Caller {
        &self.caller
    }
}

impl User {
    /// Fails once a stream or a long poll must end.
    pub(crate) fn check(&self) -> Result<(), Status> {
        if self.broker.stopping.is_set() {
            return Err(Code::Unavailable.because("the broker is stopping"));
        }
        if self.broker.has_deleted(&self.context)
            || self.expires_ms.is_some_and(|expires_ms| self.broker.clock.now_ms() >= expires_ms)
        {
            return Err(Code::Unauthenticated.because("the token has expired, or the user was deleted"));
        }
        Ok(())
    }
}

pub(crate) fn wait_of(ms: u32) -> Duration {
    Duration::from_millis(ms.into()).min(MAX_WAIT)
}

fn text<'a>(metadata: &'a HeaderMap, name: &str) -> &'a str {
    metadata.get(name).and_then(|it| it.to_str().ok()).unwrap_or_default()
}

/// Parses `grpc-timeout`: up to eight digits and a unit.
pub(crate) fn timeout_of(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1).filter(|it| *it <= 8)?)?;
    let unit = match unit {
        "H" => Duration::from_secs(3600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    Some(unit * digits.parse().ok()?)
}

pub(crate) async fn run(
    connection: Arc<Connection>,
    busy: Busy,
    waiting: Share,
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
) {
    let (head, body) = request.into_parts();
    connection.caller.context.connection.describe("grpc", "", text(&head.headers, "user-agent"));
    let kind = text(&head.headers, "content-type").split(';').next().unwrap_or_default();
    if head.method != Method::POST || !["application/grpc", "application/grpc+proto"].contains(&kind) {
        let mut response = Response::new(());
        *response.status_mut() = StatusCode::UNSUPPORTED_MEDIA_TYPE;
        let reason = Bytes::from_static(b"HTTP/2 serves only gRPC here: use HTTP/1.1 for the HTTP API\n");
        return drop(respond.send_response(response, false).and_then(|mut it| it.send_data(reason, true)));
    }
    let (mut writer, deadline) = (Writer::new(respond), text(&head.headers, "grpc-timeout"));
    let outbox = writer.outbox();
    let handled = async {
        let mut user = User { caller: connection.caller.clone(), expires_ms: None };
        // Probes send no credentials.
        if head.uri.path() != "/grpc.health.v1.Health/Check" {
            let authorization = text(&head.headers, header::AUTHORIZATION.as_str());
            user.expires_ms = connection
                .user
                .authenticate(connection.authenticator.as_ref(), &mut user.caller, authorization)
                .await?;
        }
        user.caller.context.trace = alluvium_service::traces::RequestTrace::of(|name| {
            head.headers.get_all(name).into_iter().map(|it| it.as_bytes())
        });
        let mut memory = user.budget().reserve(CALL_BYTES + metadata_memory(&head.headers)).await?;
        drop(waiting);
        let inbox = Inbox::new(body, Arc::clone(&connection.inflow), busy, user.budget());
        route(head.uri.path(), &user, inbox, &outbox.with(user.budget()), &mut memory).await
    };
    let in_time = async {
        match timeout_of(deadline) {
            Some(limit) => tokio::time::timeout(limit, handled)
                .await
                .unwrap_or_else(|_| Err(Code::DeadlineExceeded.because("the deadline has passed"))),
            None if deadline.is_empty() => handled.await,
            None => Err(Code::InvalidArgument.because(format!("grpc-timeout '{deadline:.40}' is malformed"))),
        }
    };
    let code = writer.drive(&connection.caller, in_time).await;
    count(&connection, code);
}

pub(crate) fn count(connection: &Connection, code: Code) {
    connection.caller.broker.metrics.grpc_calls.with_label_values(&[&(code as u8).to_string()]).inc();
}

async fn unary<Q: Message + Default, R: Message, F: Future<Output = Result<R, ServiceError>>>(
    mut inbox: Inbox,
    outbox: &Outbox,
    handle: impl FnOnce(Q) -> F,
) -> Result<(), Status> {
    let (request, memory) = inbox.only().await?;
    let response = handle(request).await?;
    drop(memory);
    outbox.send(response).await
}

/// Releases `CALL_BYTES` of the call's `memory` meanwhile, because the charge of a long poll covers its call.
async fn long_poll<T>(memory: &mut Share, poll: impl Future<Output = T>) -> T {
    drop(memory.split_off(CALL_BYTES));
    let result = poll.await;
    memory.charge(CALL_BYTES);
    result
}

async fn route(
    path: &str,
    user: &User,
    inbox: Inbox,
    outbox: &Outbox,
    memory: &mut Share,
) -> Result<(), Status> {
    match path.strip_prefix("/alluvium.v1.").unwrap_or(path) {
        "Topics/Produce" => Box::pin(topics::produce(user, inbox, outbox, false)).await,
        "Topics/ProduceStream" => Box::pin(topics::produce(user, inbox, outbox, true)).await,
        "Topics/Read" => Box::pin(topics::read(user, inbox, outbox)).await,
        "Queues/Receive" => {
            Box::pin(unary(inbox, outbox, move |it| long_poll(memory, Box::pin(queues::receive(user, it)))))
                .await
        }
        "Queues/Settle" => Box::pin(unary(inbox, outbox, |it| queues::settle(user, it))).await,
        "Queues/Work" => Box::pin(work::work(user, inbox, outbox)).await,
        "Jobs/Submit" => Box::pin(jobs::submit(user, inbox, outbox)).await,
        "Jobs/Get" => Box::pin(unary(inbox, outbox, |it| jobs::get(user, it))).await,
        "Jobs/Cancel" => Box::pin(unary(inbox, outbox, |it| jobs::cancel(user, it))).await,
        "Jobs/Retry" => Box::pin(unary(inbox, outbox, |it| jobs::retry(user, it))).await,
        "Jobs/List" => Box::pin(unary(inbox, outbox, |it| jobs::list(user, it))).await,
        "/grpc.health.v1.Health/Check" => Box::pin(health::report(user, inbox, outbox, false)).await,
        "/grpc.health.v1.Health/Watch" => Box::pin(health::report(user, inbox, outbox, true)).await,
        "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo"
        | "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo" => {
            Box::pin(reflection::serve(user, inbox, outbox)).await
        }
        _ => Err(Code::Unimplemented.because(format!("there is no method {path:.200}"))),
    }
}
