//! The steps that `receive` and `acknowledge` share.

use std::sync::Arc;

use alluvium_protocol::ErrorCode;
use replication::metadata::features::QUEUES;
use tokio::time::{Duration, Instant, timeout};
use uuid::Uuid;

use crate::{
    access::AccessCheck,
    caller::{Caller, RouteTarget},
    error::ServiceError,
    features, lock,
    queues::calls::Call,
};

/// How often this node tells a group's coordinator that the group has active sessionless consumers.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Checks the ACLs, then enables queues in the cluster. The node that receives a `Call` does not check them again.
pub(super) async fn authorize(caller: &Caller, group: &str, topic: Uuid) -> Result<(), ServiceError> {
    let access = AccessCheck::new(&caller.broker, &caller.context);
    access.require_group_read(group).and_then(|()| access.shares(topic))?;
    features::raise(&caller.broker, (QUEUES, 1)).await
}

/// Tells the coordinator that the group has a consumer, so that it is not shown as empty. Reports at most once per
/// `REPORT_INTERVAL`.
pub(super) async fn report_consumer(caller: &Caller, group: &str) {
    let is_due = {
        let (since, groups) = &mut *lock(&caller.broker.queues.reported);
        if since.is_none_or(|since| since.elapsed() >= REPORT_INTERVAL) {
            (*since, *groups) = (Some(Instant::now()), Default::default());
        }
        !groups.contains(group) && groups.insert(group.to_owned())
    };
    if is_due {
        let (broker, group) = (Arc::clone(&caller.broker), group.to_owned());
        let report = tokio::spawn(async move {
            let reported = Call::Consumes { group: group.clone() }
                .send_to::<()>(&broker, RouteTarget::Coordinator(&group))
                .await;
            if reported.is_err_and(|it| it.error != ErrorCode::UnsupportedVersion) {
                lock(&broker.queues.reported).1.remove(&group);
            }
        });
        // The record locks are already counting down, so do not wait for a slow coordinator.
        let _ = timeout(Duration::from_millis(50), report).await;
    }
}
