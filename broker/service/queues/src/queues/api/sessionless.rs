//! The steps that `receive` and `acknowledge` share.

use std::sync::Arc;

use alluvium_service_core::{
    access::AccessCheck, broker::BrokerInternals, caller::Caller, error::ServiceError,
    groups::coordinator_of, lock, rpc::Call, tasks,
};
use consumer_groups::share::queue::locks::MAX_LOCK_MS;
use tokio::time::{Duration, Instant, timeout};
use uuid::Uuid;

use crate::queues::{Queues, progress::Consumes};

/// How often this node tells a group's coordinator that the group has active consumers without a share session, such as
/// HTTP workers.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// How long a request waits for that report. The acquisition locks on its records could expire during a long wait.
const REPORT_WAIT: Duration = Duration::from_millis(50);

/// Checks the ACLs. If the request is later forwarded to another node as a `Call`, that node does not check them again.
pub fn authorize(caller: &Caller, group: &str, topic: Uuid) -> Result<(), ServiceError> {
    let access = AccessCheck::new(&caller.broker, &caller.context);
    access.require_group_read(group).and_then(|()| access.shares(topic))?;
    Ok(())
}

/// Checks a lock duration that a consumer asks for.
pub(super) fn check_lock(lock_ms: Option<i64>) -> Result<(), ServiceError> {
    match lock_ms {
        None | Some(1000..=MAX_LOCK_MS) => Ok(()),
        Some(ms) => Err(ServiceError::invalid(format!("a lock lasts from 1 s to 12 h, not {ms} ms"))),
    }
}

/// Tells the coordinator that the group has a consumer, so that it is not shown as empty. Reports at most once per
/// `REPORT_INTERVAL`.
pub(super) async fn report_consumer(caller: &Caller, group: &str) {
    let is_due = {
        let (since, groups) = &mut *lock(&caller.broker.state::<Queues>().reported);
        if since.is_none_or(|since| since.elapsed() >= REPORT_INTERVAL) {
            *since = Some(Instant::now());
            *groups = Default::default();
        }
        !groups.contains(group) && groups.insert(group.to_owned())
    };
    if !is_due {
        return;
    }

    let broker = Arc::clone(&caller.broker);
    let group = group.to_owned();
    let report = tasks::spawn(async move {
        let reported = Consumes { group: group.clone() }.send(&broker, coordinator_of(&group)).await;
        if reported.is_err() {
            lock(&broker.state::<Queues>().reported).1.remove(&group);
        }
    });
    let _ = timeout(REPORT_WAIT, report).await;
}
