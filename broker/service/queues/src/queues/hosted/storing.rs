//! The loop that persists a queue's progress at the group coordinator.
//!
//! While the group coordinator is unavailable, the queue retries, and keeps its record locks and unpersisted changes.
//! To store the queue's progress, this node needs a token called a lease. If the coordinator rejects the lease, the
//! queue stops.

use std::{convert::Infallible, sync::Arc, time::Duration};

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    broker::Broker,
    error::ServiceError,
    groups::coordinator_of,
    lock,
    rpc::{Call, routing::REQUEST_TIMEOUT},
};
use consumer_groups::share::{Progress, ledger::Lease};
use tokio::time::{Instant, sleep, timeout};

use super::{HostedQueue, SentChange, stopped_error};
use crate::queues::progress::{Store, StoreWithLocks};

/// The backoff after a retriable error from the coordinator.
const RETRY_BACKOFF: Duration = Duration::from_millis(50);

impl HostedQueue {
    /// Waits until all changes so far are persisted.
    pub(in crate::queues) async fn stored(&self) -> Result<(), ServiceError> {
        let last_sent = lock(&self.state).last_sent;
        self.storing.notify_one();

        let mut stored = self.stored.subscribe();
        let is_done =
            |stored: &Result<u64, ServiceError>| !matches!(stored, Ok(last) if *last <= last_sent.sequence);
        match timeout(REQUEST_TIMEOUT / 2, stored.wait_for(is_done)).await {
            Ok(Ok(stored)) => stored.clone().map(drop),
            _ => Err(ServiceError::new(
                ErrorCode::CoordinatorNotAvailable,
                "the group coordinator has not stored the change yet",
            )),
        }
    }

    /// Persists changes one request at a time. Acknowledgements that arrive in the meantime are batched into the next
    /// request.
    pub(super) async fn store(
        &self,
        broker: &Arc<Broker>,
        mut lease: Lease,
    ) -> Result<Infallible, ServiceError> {
        loop {
            self.storing.notified().await;

            lease.sequence += 1;
            lock(&self.state).last_sent = SentChange { sequence: lease.sequence, at: Instant::now() };
            let change = self.with(broker, |queue, _, _| queue.take_change())?.ok_or_else(stopped_error)?;

            match self.send_change(broker, lease, &change).await {
                Ok(()) => self.stored.send_modify(|stored| *stored = Ok(lease.sequence)),
                Err(error) if error.error.is_retriable() => {
                    self.with(broker, |queue, _, _| queue.keep_change(&change))?;
                    sleep(RETRY_BACKOFF).await;
                    self.storing.notify_one();
                }
                Err(error) => {
                    return Err(ServiceError { error: ErrorCode::NotLeaderOrFollower, ..error });
                }
            }
        }
    }

    async fn send_change(
        &self,
        broker: &Arc<Broker>,
        lease: Lease,
        change: &Progress,
    ) -> Result<(), ServiceError> {
        let group = self.group.clone();
        let partition = self.id();
        let change = change.clone();
        let coordinator = coordinator_of(&self.group);

        if change.has_locks() {
            StoreWithLocks { group, partition, lease, change: change.into() }.send(broker, coordinator).await
        } else {
            Store { group, partition, lease, change }.send(broker, coordinator).await
        }
    }
}
