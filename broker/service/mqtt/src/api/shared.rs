//! Acquires the messages of a shared subscription for one session.
//!
//! The subscription is a share group that skips the messages that its filter does not match, and the session is a
//! member. Under memory pressure, a slow client's messages are *shed*: returned to the group, and acquired again later.

use std::{
    collections::BTreeMap,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use alluvium_formats::{mqtt::Message, records::json::ConsumedRecord};
use alluvium_service_core::{
    broker::BrokerInternals,
    caller::{Caller, CallerInternals},
    configs::group_settings::GroupSettings,
    error::ServiceError,
    groups::{Groups, coordinator_of},
    memory::{Share, Transfer, pools::Pool},
    rpc::Call,
};
use alluvium_service_queues::queues::{
    api::{Delivery, Disposition, HoldTerms, Lock, LockHolder, ReceiveOptions, WAIT_BYTES, receive},
    progress::Begin,
};
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{Instant, sleep},
};
use uuid::Uuid;

use super::{MEMORY_INTERVAL, declined::Declined};
use crate::{
    Mqtt,
    logs::{Entry, Log},
    rejection::reject,
};

const MAX_BATCH: usize = 32;
const MAX_BATCH_BYTES: usize = 2 << 20;
/// How long one request waits for messages.
const MAX_WAIT: Duration = Duration::from_secs(60);
/// After a request that has failed or brought no messages.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);
/// If the client's node fails, another member gets its messages after this long.
const LOCK_MS: i64 = 10_000;
/// The leader has checked for a pause when it handed out a batch. After this long, the member checks again.
const RECHECK_AFTER: Duration = Duration::from_millis(100);
const TIMEOUT: Duration = Duration::from_millis(2500);
const TERMS: HoldTerms = HoldTerms {
    renewal_ms: None,
    renewal_timeout: TIMEOUT,
    retries_renewal: false,
    call_timeout: Some(TIMEOUT),
    is_consumer: true,
};

/// A message that is locked for this client. Dropping the claim returns the message to its group.
pub struct Claim {
    lock: Lock,
    disposition: Disposition,
    holder: Arc<LockHolder>,
}

impl Claim {
    /// From now on, it counts as a delivery attempt.
    pub(super) fn note_sent(&mut self) {
        self.disposition = Disposition::Release;
    }

    pub fn accept(mut self) {
        self.disposition = Disposition::Accept;
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.holder.settle(self.lock.clone(), self.disposition);
    }
}

struct Batch {
    messages: std::vec::IntoIter<(Arc<Entry>, Claim)>,
    /// When the group was last known not to be paused.
    checked: Instant,
    _memory: Vec<Share>,
}

impl Batch {
    fn new(messages: Vec<(Arc<Entry>, Claim)>, memory: Vec<Share>) -> Self {
        Self { messages: messages.into_iter(), checked: Instant::now(), _memory: memory }
    }

    /// Whether the group was paused while the batch waited for the client.
    fn is_paused(&mut self, Caller { broker, .. }: &Caller, group: &str) -> bool {
        if self.checked.elapsed() < RECHECK_AFTER {
            return false;
        }
        self.checked = Instant::now();

        let pauses = GroupSettings::of(&broker.config(), &broker.node().metadata(), group).pauses();
        pauses.covers(Log::Messages.name(broker), 0, broker.clock.now_ms())
    }
}

/// Acquires a member's batches. Dropping it gives back those that the client has not been sent.
struct Acquirer {
    batches: mpsc::Receiver<Batch>,
    current: Option<Batch>,
    _task: JoinSet<()>,
}

pub(super) struct Member {
    /// Covers the member's tasks.
    _memory: Share,
    /// Runs from when the client takes messages until they are shed.
    acquirer: Option<Acquirer>,
    /// Set from when its messages are shed until it has asked for them again.
    pub(super) is_shed: bool,
}

/// Makes the group begin at `end`, unless it exists.
pub(super) async fn begin(
    caller: &Caller,
    group: &str,
    (topic, end): (Uuid, i64),
) -> Result<(), ServiceError> {
    caller.broker.state::<Groups>().admit_queue(&caller.broker, &caller.context, group, 1)?;
    let begin = Begin { group: group.to_owned(), topic, starts: BTreeMap::from([(0, end)]) };
    begin.send_with_retries(&caller.broker, coordinator_of(group)).await
}

impl Member {
    pub(super) fn new(caller: &Caller) -> Result<Self, ServiceError> {
        Self::admit(caller, 0)
    }

    /// A stored session may exceed the pool, because a node with more memory may have accepted its subscriptions.
    pub(super) fn resume(caller: &Caller) -> Result<Self, ServiceError> {
        Self::admit(caller, caller.broker.config().queued_max_bytes / 8 * 5)
    }

    /// Fails if the memory pool is full, unless the members take less than `exempt_bytes`.
    fn admit(caller: &Caller, exempt_bytes: usize) -> Result<Self, ServiceError> {
        let budget = caller.broker.state::<Mqtt>().member_budget.of(&caller.context);
        if budget.used() >= exempt_bytes && !budget.has_capacity() {
            return Err(reject(
                &caller.broker,
                Pool::MqttShared,
                &caller.context.user_or_address(),
                "the shared subscriptions exceed their pool (node.memory.bytes, queued.max.request.bytes), or this user's five eighths of it",
            ));
        }
        Ok(Self { _memory: budget.charge(WAIT_BYTES), acquirer: None, is_shed: false })
    }

    /// The next message that has been acquired. A batch's memory is released with its last message.
    /// A batch has no more messages than the client's `window` holds.
    pub(super) fn pop(&mut self, caller: &Caller, group: &str, window: usize) -> Option<(Arc<Entry>, Claim)> {
        let acquirer = self.acquirer.get_or_insert_with(|| Acquirer::start(caller, group, window));
        let mut batch = acquirer.current.take().or_else(|| acquirer.batches.try_recv().ok())?;
        self.is_shed = false;
        if batch.is_paused(caller, group) {
            // Dropping the claims gives the messages back.
            return None;
        }

        let message = batch.messages.next();
        if !batch.messages.as_slice().is_empty() {
            acquirer.current = Some(batch);
        }
        message
    }

    /// Is ready when `pop` may have a message.
    pub(super) fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let Some(Acquirer { batches, current, .. }) = &mut self.acquirer else { return Poll::Pending };
        if current.is_none()
            && let Poll::Ready(batch) = batches.poll_recv(context)
        {
            *current = batch;
        }
        if current.is_some() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Gives back the messages that wait for the client, and then acquires no more until `pop` is called.
    pub(super) fn shed(&mut self) {
        let Some(acquirer) = &self.acquirer else { return };
        if acquirer.current.is_some() || !acquirer.batches.is_empty() {
            self.acquirer = None;
            self.is_shed = true;
        }
    }
}

impl Acquirer {
    fn start(caller: &Caller, group: &str, window: usize) -> Self {
        // Holds back the messages that this client may not read, and returns them for the other members.
        let declined = Declined::new(caller);
        // The feed checks the ACLs and charges the quota, for each message.
        let caller = caller.forwarded().without_acls();
        let (sender, batches) = mpsc::channel(1);
        let holder = Arc::new(LockHolder::start(caller.clone(), group.to_owned(), TERMS));
        let task =
            acquire_batches(caller, group.to_owned(), window.clamp(1, MAX_BATCH), sender, holder, declined);
        Self { batches, current: None, _task: JoinSet::from_iter([task]) }
    }
}

/// Acquires a batch whenever the channel has room. The first one comes without waiting for messages, and may be empty.
async fn acquire_batches(
    caller: Caller,
    group: String,
    max_records: usize,
    batches: mpsc::Sender<Batch>,
    holder: Arc<LockHolder>,
    mut declined: Declined,
) {
    let topic = Log::Messages.name(&caller.broker).to_owned();
    let budget = caller.budget();
    let mut options = ReceiveOptions {
        max_records,
        max_bytes: MAX_BATCH_BYTES,
        max_wait: Duration::ZERO,
        lock_ms: Some(LOCK_MS),
    };
    let has_room = || budget.has_room_for(Transfer::Delivery);

    while let Ok(room) = batches.reserve().await {
        while !has_room() {
            // The declined messages may be what holds the memory.
            declined.give_back(&group).await;
            sleep(MEMORY_INTERVAL).await;
        }

        options.max_wait = options.max_wait.min(declined.give_back(&group).await);
        let acquired = receive(&caller, group.clone(), &topic, options, has_room).await;
        let is_first = std::mem::replace(&mut options.max_wait, MAX_WAIT).is_zero();
        let Some(mut acquired) = acquired.ok().filter(|acquired| !acquired.records.is_empty()) else {
            if is_first {
                room.send(Batch::new(Vec::new(), Vec::new()));
            } else {
                sleep(RETRY_BACKOFF).await;
            }
            continue;
        };

        let message = |Delivery { record, receipt, .. }| {
            let ConsumedRecord { offset, timestamp, key, value, headers, .. } = record;
            let claim =
                Claim { lock: receipt.into(), disposition: Disposition::Unsent, holder: Arc::clone(&holder) };
            holder.hold(claim.lock.clone());

            let message = Message::of_record(key.as_deref(), value, &headers)?;
            let claim = declined.filter(&message.subject, offset, claim)?;
            Some((Arc::new(Entry { message, offset, timestamp }), claim))
        };
        let messages: Vec<_> = acquired.records.drain(..).filter_map(message).collect();
        room.send(Batch::new(messages, std::mem::take(&mut acquired.memory)));
    }
}
