//! gRPC's health checking protocol. A service is healthy until the broker begins to stop.

use std::time::Duration;

use prost::Message;
use tokio::time::timeout;

use crate::{
    inbox::{Decoded, Inbox},
    outbox::Outbox,
    status::{Code, Status},
    user::User,
};

/// The empty name stands for the whole server.
const SERVICES: [&str; 4] = ["", "alluvium.v1.Topics", "alluvium.v1.Queues", "alluvium.v1.Jobs"];
const MAX_REQUEST_BYTES: usize = 1024;
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

const SERVING: i32 = 1;
const NOT_SERVING: i32 = 2;
const SERVICE_UNKNOWN: i32 = 3;

#[derive(Message)]
struct Request {
    #[prost(string, tag = "1")]
    service: String,
}

#[derive(Message)]
struct Response {
    #[prost(int32, tag = "1")]
    status: i32,
}

/// `Health/Check`: reports the status once.
pub(crate) async fn check(user: &User, inbox: Inbox, outbox: &Outbox) -> Result<(), Status> {
    let service = read_service_name(inbox).await?;

    let status = status_of(user, &service);
    if status == SERVICE_UNKNOWN {
        return Err(Code::NotFound.because(format!("there is no service '{service:.200}'")));
    }
    outbox.send(Response { status }).await
}

/// `Health/Watch`: reports the status, and then each change, until the broker stops.
pub(crate) async fn watch(user: &User, inbox: Inbox, outbox: &Outbox) -> Result<(), Status> {
    let service = read_service_name(inbox).await?;

    let mut last_reported = None;
    loop {
        // This fails once the broker is stopping. The error is returned below, after NOT_SERVING has been sent.
        let may_continue = user.check();

        let status = status_of(user, &service);
        if last_reported != Some(status) {
            last_reported = Some(status);
            outbox.send(Response { status }).await?;
        }

        may_continue?;
        _ = timeout(WATCH_INTERVAL, user.broker.stopping.wait()).await;
    }
}

async fn read_service_name(inbox: Inbox) -> Result<String, Status> {
    let mut inbox = inbox.limited_to(MAX_REQUEST_BYTES);
    let Decoded { message: Request { service }, .. } = inbox.only_message::<Request>().await?;
    Ok(service)
}

fn status_of(user: &User, service: &str) -> i32 {
    if !SERVICES.contains(&service) {
        SERVICE_UNKNOWN
    } else if user.broker.stopping.is_set() {
        NOT_SERVING
    } else {
        SERVING
    }
}
