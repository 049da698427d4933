//! Maps the path of a call to its method.

use alluvium_service::{error::ServiceError, memory::Share};
use prost::Message;

use crate::{
    admission::CALL_BYTES,
    health,
    inbox::{Decoded, Inbox},
    jobs,
    outbox::Outbox,
    queues, reflection,
    status::{Code, Status},
    topics,
    user::User,
    work,
};

pub(crate) const HEALTH_CHECK: &str = "/grpc.health.v1.Health/Check";

/// Runs the method that `path` names. Each method's future is boxed, so that a call has room only for its own.
pub(crate) async fn run_method(
    path: &str,
    user: &User,
    inbox: Inbox,
    outbox: &Outbox,
    call_memory: &mut Share,
) -> Result<(), Status> {
    match path.strip_prefix("/alluvium.v1.").unwrap_or(path) {
        "Topics/Produce" => Box::pin(topics::produce(user, inbox, outbox)).await,
        "Topics/ProduceStream" => Box::pin(topics::produce_stream(user, inbox, outbox)).await,
        "Topics/Read" => Box::pin(topics::read(user, inbox, outbox)).await,

        "Queues/Receive" => {
            Box::pin(unary(inbox, outbox, move |request| {
                long_poll(call_memory, Box::pin(queues::receive(user, request)))
            }))
            .await
        }
        "Queues/Settle" => Box::pin(unary(inbox, outbox, |request| queues::settle(user, request))).await,
        "Queues/Work" => Box::pin(work::work(user, inbox, outbox)).await,

        "Jobs/Submit" => Box::pin(jobs::submit(user, inbox, outbox)).await,
        "Jobs/Get" => Box::pin(unary(inbox, outbox, |request| jobs::get(user, request))).await,
        "Jobs/Cancel" => Box::pin(unary(inbox, outbox, |request| jobs::cancel(user, request))).await,
        "Jobs/Retry" => Box::pin(unary(inbox, outbox, |request| jobs::retry(user, request))).await,
        "Jobs/List" => Box::pin(unary(inbox, outbox, |request| jobs::list(user, request))).await,

        HEALTH_CHECK => Box::pin(health::check(user, inbox, outbox)).await,
        "/grpc.health.v1.Health/Watch" => Box::pin(health::watch(user, inbox, outbox)).await,
        "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo"
        | "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo" => {
            Box::pin(reflection::serve(user, inbox, outbox)).await
        }

        _ => Err(Code::Unimplemented.because(format!("there is no method {path:.200}"))),
    }
}

/// Runs a method that has one request and one response.
async fn unary<Request, Response, Handling>(
    mut inbox: Inbox,
    outbox: &Outbox,
    handle: impl FnOnce(Request) -> Handling,
) -> Result<(), Status>
where
    Request: Message + Default,
    Response: Message,
    Handling: Future<Output = Result<Response, ServiceError>>,
{
    let Decoded { message: request, memory, .. } = inbox.only_message::<Request>().await?;
    let response = handle(request).await?;
    drop(memory);

    outbox.send(response).await
}

/// Runs `poll`, and returns the call's `CALL_BYTES` to the user's request budget until it ends.
///
/// While a poll waits, the service charges it to the `connections` pool (`Charge::for_poll`), and that charge stands for
/// the whole call. Keeping `CALL_BYTES` too would count the call twice, and let idle polls use up the request budget.
async fn long_poll<T>(call_memory: &mut Share, poll: impl Future<Output = T>) -> T {
    drop(call_memory.split_off(CALL_BYTES));
    let result = poll.await;
    call_memory.charge(CALL_BYTES);
    result
}
