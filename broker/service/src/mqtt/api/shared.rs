//! A session's member of a shared subscription, which is a share group that skips the other subjects.

use std::{
    collections::{BTreeMap, HashSet},
    sync::{Arc, Mutex},
    task::{Context, Poll},
    time::Duration,
};

use alluvium_formats::{mqtt::Message, records::json::ConsumedRecord};
use alluvium_protocol::ErrorCode;
use consumer_groups::share::queue::{AckType, receipts::Settlement};
use replication::metadata::features::QUEUES;
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{sleep, timeout},
};
use uuid::Uuid;

use super::MEMORY_INTERVAL;
use crate::{
    caller::Caller,
    error::ServiceError,
    feature_levels,
    groups::{Groups, coordinator_of},
    lock,
    memory::{Share, Transfer},
    mqtt::{
        Mqtt,
        logs::{Entry, Log},
    },
    queues::{
        api::{Delivery, Receipt, ReceiveOptions, WAIT_BYTES, acknowledge, receive},
        progress::Begin,
    },
    rpc::{Call, routing::RetryBackoff},
    tasks,
};

const MAX_BATCH: usize = 32;
/// If the client's node fails, another member gets its messages after this long.
const LOCK_MS: i64 = 10_000;
const RENEW_INTERVAL: Duration = Duration::from_millis(2500);

/// The receipts of the claims that exist, and the verdicts of those that have ended.
#[derive(Default)]
struct Locks {
    held: HashSet<String>,
    verdicts: Vec<(String, Option<AckType>)>,
}

/// Shared by a member and its claims. The channel wakes `settle`, and ends it after the last of them.
#[derive(Clone)]
struct Holder(Arc<Mutex<Locks>>, mpsc::Sender<()>);

/// A message that is locked for this client. Dropping the claim returns the message to its group.
pub struct Claim {
    receipt: String,
    verdict: Option<AckType>,
    holder: Holder,
}

impl Claim {
    /// From now on, it counts as a delivery attempt.
    pub(super) fn note_sent(&mut self) {
        self.verdict = Some(AckType::Release);
    }

    pub fn accept(mut self) {
        self.verdict = Some(AckType::Accept);
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let locks = &mut *lock(&self.holder.0);
        locks.held.remove(&self.receipt);
        locks.verdicts.push((std::mem::take(&mut self.receipt), self.verdict));
        let _ = self.holder.1.try_send(());
    }
}

#[derive(Default)]
struct Batch {
    messages: std::vec::IntoIter<(Arc<Entry>, Claim)>,
    _memory: Vec<Share>,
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
    feature_levels::raise(&caller.broker, (QUEUES, 1)).await?;
    caller.broker.state::<Groups>().admit_queue(&caller.broker, &caller.context, group, 1)?;
    let begin = Begin { group: group.to_owned(), topic, starts: BTreeMap::from([(0, end)]) };
    begin.send_with_retries(&caller.broker, coordinator_of(group)).await
}

impl Member {
    pub(super) fn new(caller: &Caller) -> Result<Self, ServiceError> {
        let budget = caller.broker.state::<Mqtt>().member_budget.of(&caller.context);
        if !budget.has_capacity() {
            return Err(ServiceError::new(
                ErrorCode::ThrottlingQuotaExceeded,
                "the shared subscriptions exceed queued.max.request.bytes, or this user's five eighths of it",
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
        let message = batch.messages.next();
        acquirer.current = Some(batch).filter(|it| it.messages.len() > 0);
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
        self.is_shed |= self.acquirer.take_if(|it| it.current.is_some() || !it.batches.is_empty()).is_some();
    }
}

impl Acquirer {
    fn start(caller: &Caller, group: &str, window: usize) -> Self {
        // The feed checks the ACLs and charges the quota, for each message.
        let mut caller = caller.forwarded();
        caller.context.is_broker_request = true;
        let ((sender, batches), (wake, woken), locks) = (mpsc::channel(1), mpsc::channel(1), Arc::default());
        tasks::spawn(settle(caller.clone(), group.to_owned(), Arc::clone(&locks), woken));
        let task = take(caller, group.to_owned(), window.clamp(1, MAX_BATCH), sender, Holder(locks, wake));
        Self { batches, current: None, _task: JoinSet::from_iter([task]) }
    }
}

/// The first batch comes without waiting for messages, and may be empty.
async fn take(
    caller: Caller,
    group: String,
    max_records: usize,
    batches: mpsc::Sender<Batch>,
    holder: Holder,
) {
    let (topic, budget) = (Log::Messages.name(&caller.broker).to_owned(), caller.budget());
    let mut options =
        ReceiveOptions { max_records, max_bytes: 2 << 20, max_wait: Duration::ZERO, lock_ms: Some(LOCK_MS) };
    let has_room = || budget.has_room_for(Transfer::Delivery);
    while let Ok(room) = batches.reserve().await {
        while !has_room() {
            sleep(MEMORY_INTERVAL).await;
        }
        let acquired = receive(&caller, group.clone(), &topic, options, has_room).await;
        let is_first = std::mem::replace(&mut options.max_wait, Duration::from_secs(60)).is_zero();
        let Some(mut acquired) = acquired.ok().filter(|it| !it.records.is_empty()) else {
            if is_first {
                room.send(Batch::default());
            } else {
                sleep(Duration::from_millis(100)).await;
            }
            continue;
        };
        let message = |Delivery { record, receipt, .. }| {
            let ConsumedRecord { offset, timestamp, key, value, headers, .. } = record;
            let claim = Claim { receipt: receipt.to_string(), verdict: None, holder: holder.clone() };
            lock(&holder.0).held.insert(claim.receipt.clone());
            Some((
                Arc::new(Entry {
                    message: Message::of_record(key.as_deref(), value, &headers)?,
                    offset,
                    timestamp,
                }),
                claim,
            ))
        };
        let messages = Vec::from_iter(acquired.records.drain(..).filter_map(message)).into_iter();
        room.send(Batch { messages, _memory: std::mem::take(&mut acquired.memory) });
    }
}

/// Sends the verdicts, and renews the locks of the claims. If that fails for long, the messages are delivered again.
async fn settle(caller: Caller, group: String, locks: Arc<Mutex<Locks>>, mut woken: mpsc::Receiver<()>) {
    let send = async |ack_type, receipts: &[String]| {
        let receipts = receipts.iter().filter_map(|it| Receipt::parse(it)).collect();
        let sent =
            acknowledge(&caller, &group, receipts, Settlement { ack_type, delay_ms: None, reason: None });
        // A leader that takes longer has probably been replaced.
        timeout(RENEW_INTERVAL, sent).await.map_err(|_| ErrorCode::RequestTimedOut)?.map_err(|it| it.error)
    };
    let verdicts = async {
        while woken.recv().await.is_some() {
            let mut verdicts = std::mem::take(&mut lock(&locks).verdicts);
            for ack_type in [Some(AckType::Accept), Some(AckType::Release), None] {
                let receipts = Vec::from_iter(verdicts.extract_if(.., |it| it.1 == ack_type).map(|it| it.0));
                let retries = RetryBackoff::new();
                while let Err(error) = send(ack_type, &receipts).await
                    && retries.back_off(error).await.is_ok()
                {}
            }
        }
    };
    let renewals = async {
        loop {
            sleep(RENEW_INTERVAL).await;
            let held = Vec::from_iter(lock(&locks).held.iter().cloned());
            let _ = send(Some(AckType::Renew), &held).await;
        }
    };
    tokio::select! {
        () = verdicts => {}
        () = renewals => {}
    }
}
