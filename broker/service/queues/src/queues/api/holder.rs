//! Holds record locks for a client that does not renew them itself. They are ordinary locks, so they expire if this node fails.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    sync::{Arc, Mutex},
    time::Duration,
};

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    broker::BrokerInternals, caller::Caller, error::ServiceError, lock, rpc::routing::RetryBackoff, tasks,
};
use consumer_groups::{
    assigned::PartitionId,
    share::queue::{AckType, receipts::Settlement},
};
use futures_util::{
    StreamExt,
    future::{BoxFuture, join_all},
    stream,
};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout_at},
};

use super::{
    Receipt,
    acknowledge::{MAX_CONCURRENT_CALLS, settle_at_leader},
    sessionless::report_consumer,
};
use crate::queues::{
    ShareConsumer,
    driver::{Rejection, Report},
};

/// The lock of one delivery.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Lock {
    owner: Owner,
    offset: i64,
}

/// A member in one partition. Its locks are renewed or settled in one call.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
struct Owner {
    partition: PartitionId,
    member: Arc<str>,
}

impl From<Receipt> for Lock {
    fn from(Receipt { member, partition, offset, .. }: Receipt) -> Self {
        Self { owner: Owner { partition, member }, offset }
    }
}

impl From<Lock> for Receipt {
    fn from(Lock { owner: Owner { partition, member }, offset }: Lock) -> Self {
        Self { member, partition, offset, report: Report::default() }
    }
}

/// What becomes of a held record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Disposition {
    Accept,
    /// Returns it to its place in the queue. The delivery counts as an attempt.
    Release,
    /// Dead-letters or drops it.
    Reject,
    /// Returns a record that the client never got.
    Unsent,
}

impl Disposition {
    fn ack_type(self) -> Option<AckType> {
        match self {
            Self::Accept => Some(AckType::Accept),
            Self::Release => Some(AckType::Release),
            Self::Reject => Some(AckType::Reject),
            Self::Unsent => None,
        }
    }
}

#[derive(Clone, Copy)]
pub struct HoldTerms {
    /// The duration of a renewed lock, which must be one that `receive` accepts. With `None`, the lock keeps its duration.
    pub renewal_ms: Option<i64>,
    /// How long a renewal waits for a leader, so that it does not delay the next one on the other partitions.
    pub renewal_timeout: Duration,
    /// Whether a renewal retries until then. That delays the results for the other partitions. On a job queue, it always does.
    pub retries_renewal: bool,
    /// A call that takes longer is repeated, because its leader has probably been replaced.
    pub call_timeout: Option<Duration>,
    /// Whether the group counts as having a consumer while locks are renewed and settled.
    pub is_consumer: bool,
}

/// A lock that was not renewed. It is lost unless the error is retriable.
pub struct Unrenewed {
    pub lock: Lock,
    pub error: ServiceError,
    /// Whether the record is a job that was cancelled.
    pub is_cancelled: bool,
}

/// One client's locks in a share group. Each call to a leader requires the ACLs of `acknowledge`. After it is dropped, the
/// dispositions so far are still sent, and the other locks expire.
pub struct LockHolder(Arc<Shared>);

struct Shared {
    caller: Caller,
    group: String,
    terms: HoldTerms,
    state: Mutex<State>,
    /// Wakes the task that sends the dispositions.
    arrived: Notify,
    handled: watch::Sender<Handled>,
}

/// How far the task of `LockHolder::start` has come.
#[derive(Default)]
struct Handled {
    /// The number of dispositions that have been stored or have failed.
    count: u64,
    first_failure: Option<ServiceError>,
}

#[derive(Default)]
struct State {
    held: Held,
    /// The offsets whose dispositions have yet to go to their leaders.
    queued: BTreeMap<(Owner, Disposition), Vec<i64>>,
    /// The number of dispositions so far.
    dispositions: u64,
    /// The value of `dispositions` after the last one that returned a record to its queue.
    last_return: u64,
    is_closed: bool,
}

#[derive(Default)]
struct Held {
    /// How often each offset is held. A released record may be taken again before the release is confirmed.
    counts: BTreeMap<Owner, BTreeMap<i64, u32>>,
    /// The number of offsets in `counts`.
    locks: usize,
}

impl Held {
    /// Returns whether the lock is new.
    fn add(&mut self, Lock { owner, offset }: Lock) -> bool {
        let count = self.counts.entry(owner).or_default().entry(offset).or_default();
        *count = count.saturating_add(1);
        self.locks += usize::from(*count == 1);
        *count == 1
    }

    /// Undoes `times` calls of `add`. Returns whether the lock was held.
    fn remove(&mut self, owner: &Owner, offset: i64, times: u32) -> bool {
        let Some(counts) = self.counts.get_mut(owner) else { return false };
        match counts.remove(&offset) {
            None => return false,
            Some(count) if count > times => _ = counts.insert(offset, count - times),
            Some(_) => self.locks -= 1,
        }
        if counts.is_empty() {
            self.counts.remove(owner);
        }
        true
    }
}

impl LockHolder {
    /// For a client that learns of each result. Its front end calls `renew`, and `forget` before it acknowledges.
    pub fn new(caller: Caller, group: String, terms: HoldTerms) -> Self {
        Self(Arc::new(Shared {
            caller,
            group,
            terms,
            state: Mutex::default(),
            arrived: Notify::new(),
            handled: Default::default(),
        }))
    }

    /// Starts a task that renews the locks, with pauses of `renewal_timeout`, and sends what is passed to `settle`. A record
    /// whose lock is lost is delivered again.
    pub fn start(caller: Caller, group: String, terms: HoldTerms) -> Self {
        let holder = Self::new(caller, group, terms);
        let shared = Arc::clone(&holder.0);
        tasks::spawn(async move {
            tokio::select! {
                () = shared.send_dispositions() => {}
                never = shared.keep_renewing() => match never {},
            }
        });
        holder
    }

    /// Returns whether the lock is new.
    pub fn hold(&self, held: Lock) -> bool {
        lock(&self.0.state).held.add(held)
    }

    pub fn holds(&self, Lock { owner, offset }: &Lock) -> bool {
        lock(&self.0.state).held.counts.get(owner).is_some_and(|counts| counts.contains_key(offset))
    }

    pub fn count(&self) -> usize {
        lock(&self.0.state).held.locks
    }

    /// Stops renewing a lock. Returns whether it was held.
    pub fn forget(&self, Lock { owner, offset }: &Lock) -> bool {
        lock(&self.0.state).held.remove(owner, *offset, u32::MAX)
    }

    /// Stops renewing all locks, and returns them.
    pub fn forget_all(&self) -> Vec<Lock> {
        let all = std::mem::take(&mut lock(&self.0.state).held).counts.into_iter();
        all.flat_map(|(owner, counts)| {
            counts.into_keys().map(move |offset| Lock { owner: owner.clone(), offset })
        })
        .collect()
    }

    /// Renews all locks once. Those that fail stay held.
    pub async fn renew(&self) -> Vec<Unrenewed> {
        self.0.renew().await
    }

    /// Ends a lock in the task of `start`. It is renewed until then.
    pub fn settle(&self, Lock { owner, offset }: Lock, disposition: Disposition) {
        let mut state = lock(&self.0.state);
        if state.queued.is_empty() {
            self.0.arrived.notify_one();
        }
        state.queued.entry((owner, disposition)).or_default().push(offset);
        state.dispositions += 1;
        if matches!(disposition, Disposition::Release | Disposition::Unsent) {
            state.last_return = state.dispositions;
        }
    }

    /// Waits until the records that were released or unsent so far are back in their queue.
    pub async fn returned(&self) {
        let last_return = lock(&self.0.state).last_return;
        let _ = self.0.handled.subscribe().wait_for(|handled| handled.count >= last_return).await;
    }

    /// The offsets that are held under a member ID, in order.
    pub fn offsets(&self, partition: PartitionId, member: &str) -> Vec<i64> {
        let state = lock(&self.0.state);
        let owner = Owner { partition, member: member.into() };
        let Some(counts) = state.held.counts.get(&owner) else { return Vec::new() };
        counts.keys().copied().collect()
    }

    /// Waits until the dispositions so far are stored.
    pub async fn flush(&self) -> Result<(), ServiceError> {
        let dispositions = lock(&self.0.state).dispositions;
        let mut handled = self.0.handled.subscribe();
        let handled = handled.wait_for(|handled| handled.count >= dispositions).await;
        handled.ok().and_then(|handled| handled.first_failure.clone()).map_or(Ok(()), Err)
    }
}

impl Drop for LockHolder {
    fn drop(&mut self) {
        lock(&self.0.state).is_closed = true;
        self.0.arrived.notify_one();
    }
}

/// One call, and afterwards its result.
struct Batch {
    owner: Owner,
    offsets: Vec<i64>,
    ack_type: Option<AckType>,
    rejected: Result<Vec<(i64, Rejection)>, ServiceError>,
}

impl Batch {
    fn new(owner: Owner, offsets: Vec<i64>, ack_type: Option<AckType>) -> Self {
        Self { owner, offsets, ack_type, rejected: Ok(Vec::new()) }
    }
}

impl Shared {
    async fn keep_renewing(&self) -> Infallible {
        loop {
            sleep(self.terms.renewal_timeout).await;
            self.renew_batches().await;
        }
    }

    async fn renew_batches(&self) -> Vec<Batch> {
        let mut batches: Vec<_> = lock(&self.state)
            .held
            .counts
            .iter()
            .map(|(owner, counts)| {
                Batch::new(owner.clone(), counts.keys().copied().collect(), Some(AckType::Renew))
            })
            .collect();
        self.send_all(&mut batches, Some(Instant::now() + self.terms.renewal_timeout)).await;
        batches
    }

    async fn renew(&self) -> Vec<Unrenewed> {
        let mut failed = Vec::new();
        for Batch { owner, offsets, rejected, .. } in self.renew_batches().await {
            let failure = |offset, error, is_cancelled| Unrenewed {
                lock: Lock { owner: owner.clone(), offset },
                error,
                is_cancelled,
            };
            match rejected {
                Ok(lost) => {
                    for (offset, rejection) in lost {
                        failed.push(failure(offset, rejection.into(), rejection == Rejection::Cancelled));
                    }
                }
                Err(error) => {
                    for offset in offsets {
                        failed.push(failure(offset, error.clone(), false));
                    }
                }
            }
        }
        failed
    }

    async fn send_dispositions(&self) {
        loop {
            self.arrived.notified().await;
            let (queued, count, is_closed) = {
                let mut state = lock(&self.state);
                (std::mem::take(&mut state.queued), state.dispositions, state.is_closed)
            };

            let mut batches: Vec<_> = queued
                .into_iter()
                .map(|((owner, disposition), mut offsets)| {
                    offsets.sort_unstable();
                    Batch::new(owner, offsets, disposition.ack_type())
                })
                .collect();
            self.send_all(&mut batches, None).await;

            let mut failure = None;
            for Batch { owner, offsets, rejected, .. } in batches {
                if let Err(error) = rejected
                    && self.has_topic(&owner)
                {
                    failure = failure.or(Some(error));
                }
                let held = &mut lock(&self.state).held;
                for offset in offsets {
                    held.remove(&owner, offset, 1);
                }
            }

            self.handled.send_modify(|handled| {
                handled.count = count;
                handled.first_failure = handled.first_failure.take().or(failure);
            });
            if is_closed {
                return;
            }
        }
    }

    fn has_topic(&self, owner: &Owner) -> bool {
        self.caller.broker.partitions().topic_by_id(owner.partition.topic_id).is_some()
    }

    /// A partition that has no leader does not delay the calls to the others.
    fn send_all<'a>(&'a self, batches: &'a mut [Batch], deadline: Option<Instant>) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let retries = &RetryBackoff::new();
            let mut partitions = BTreeMap::<_, Vec<BoxFuture<'_, ()>>>::new();
            for batch in &mut *batches {
                partitions.entry(batch.owner.partition).or_default().push(Box::pin(async move {
                    batch.rejected = within(deadline, Box::pin(self.send(batch, retries))).await;
                }));
            }
            let calls: Vec<_> = partitions.into_values().map(run_limited).collect();
            join_all(calls).await;

            if self.terms.is_consumer && batches.iter().any(|batch| batch.rejected.is_ok()) {
                report_consumer(&self.caller, &self.group).await;
            }
        })
    }

    /// Retries during a failover, unless the topic is deleted.
    async fn send(
        &self,
        Batch { owner, offsets, ack_type, .. }: &Batch,
        retries: &RetryBackoff,
    ) -> Result<Vec<(i64, Rejection)>, ServiceError> {
        let is_renewal = *ack_type == Some(AckType::Renew);
        let may_retry = !is_renewal || self.terms.retries_renewal;
        let delay_ms = if is_renewal { self.terms.renewal_ms } else { None };
        let settlement = Settlement { ack_type: *ack_type, delay_ms, reason: None };

        loop {
            let consumer = ShareConsumer { group: self.group.clone(), member: owner.member.to_string() };
            let reports = offsets.iter().map(|offset| (*offset, Report::default())).collect();
            let call = settle_at_leader(&self.caller, consumer, owner.partition, reports, &settlement);
            match within(self.terms.call_timeout.map(|timeout| Instant::now() + timeout), call).await {
                Err(error) if may_retry && self.has_topic(owner) => retries.back_off(error).await?,
                result => return result,
            }
        }
    }
}

fn run_limited(calls: Vec<BoxFuture<'_, ()>>) -> BoxFuture<'_, ()> {
    Box::pin(stream::iter(calls).buffer_unordered(MAX_CONCURRENT_CALLS).collect())
}

async fn within<T>(
    deadline: Option<Instant>,
    call: impl Future<Output = Result<T, ServiceError>>,
) -> Result<T, ServiceError> {
    match deadline {
        Some(deadline) => timeout_at(deadline, call).await.map_err(|_| ErrorCode::RequestTimedOut)?,
        None => call.await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_that_is_taken_again_stays_held_after_its_first_release() {
        let owner = Owner { partition: PartitionId::new(uuid::Uuid::nil(), 0), member: "m".into() };
        let mut held = Held::default();
        let added = [7, 7, 8, 8].map(|offset| held.add(Lock { owner: owner.clone(), offset }));
        assert_eq!(added, [true, false, true, false]);
        assert!(held.remove(&owner, 7, 1));
        assert_eq!(held.locks, 2);
        assert!(held.remove(&owner, 8, u32::MAX) && !held.remove(&owner, 8, 1));
        assert!(held.remove(&owner, 7, 1));
        assert!(held.locks == 0 && held.counts.is_empty());
    }
}
