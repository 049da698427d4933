//! gRPC's health checking protocol.

use prost::Message;

use crate::{
    call::User,
    inbox::Inbox,
    outbox::Outbox,
    status::{Code, Status},
};

const SERVICES: [&str; 4] = ["", "alluvium.v1.Topics", "alluvium.v1.Queues", "alluvium.v1.Jobs"];
const SERVING: i32 = 1;
const NOT_SERVING: i32 = 2;
const SERVICE_UNKNOWN: i32 = 3;
const WATCH_INTERVAL: std::time::Duration = std::time::Duration::from_secs(1);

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

/// With `watches`, reports each change until the broker stops.
pub(crate) async fn report(user: &User, inbox: Inbox, outbox: &Outbox, watches: bool) -> Result<(), Status> {
    let (Request { service }, _) = inbox.limited_to(1024).only().await?;
    let mut reported = None;
    loop {
        // Checked before the status is read, so that a call that ends because the broker stops has reported that.
        let may_continue = user.check();
        let status = if SERVICES.contains(&&*service) {
            if user.broker.stopping.is_set() { NOT_SERVING } else { SERVING }
        } else if watches {
            SERVICE_UNKNOWN
        } else {
            return Err(Code::NotFound.because(format!("there is no service '{service:.200}'")));
        };
        if reported.replace(status) != Some(status) {
            outbox.send(Response { status }).await?;
        }
        if !watches {
            return Ok(());
        }
        may_continue?;
        let _ = tokio::time::timeout(WATCH_INTERVAL, user.broker.stopping.wait()).await;
    }
}
