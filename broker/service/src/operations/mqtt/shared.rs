//! A session's member of a shared subscription, which is a share group that skips the other subjects.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use alluvium_formats::{mqtt::Message, records::json::ConsumedRecord};
use consumer_groups::share::queue::{AckType, receipts::Settlement};
use replication::metadata::features::QUEUES;
use tokio::{sync::mpsc, task::JoinSet, time::sleep};
use uuid::Uuid;

use crate::{
    caller::{Caller, RouteTarget},
    error::ServiceError,
    features,
    mqtt::logs::{Entry, Log},
    operations::queues::{Delivery, Receipt, ReceiveOptions, acknowledge, acquire},
    queues::calls::Call,
};

const OPTIONS: ReceiveOptions = ReceiveOptions {
    max_records: 32,
    max_bytes: 2 << 20,
    max_wait: Duration::from_secs(60),
    lock_ms: Some(30_000),
};

type Verdict = (Receipt, Option<AckType>);

/// A message that is locked for this client. Dropping the claim returns the message to its group.
pub struct Claim {
    receipt: Option<Receipt>,
    verdict: Option<AckType>,
    verdicts: mpsc::UnboundedSender<Verdict>,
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
        self.receipt.take().map(|receipt| self.verdicts.send((receipt, self.verdict)));
    }
}

pub(super) struct Batch {
    pub(super) messages: std::vec::IntoIter<(Arc<Entry>, Claim)>,
    _memory: Vec<crate::budget::Share>,
}

pub(super) struct Member {
    pub(super) batches: mpsc::Receiver<Batch>,
    pub(super) current: Option<Batch>,
    _task: JoinSet<()>,
}

/// Makes the group begin at `end`, unless it exists.
pub(super) async fn begin(
    caller: &Caller,
    group: &str,
    (topic, end): (Uuid, i64),
) -> Result<(), ServiceError> {
    features::raise(&caller.broker, (QUEUES, 1)).await?;
    caller.broker.groups.admit_queue(&caller.broker, &caller.context, group, 1)?;
    let begin = Call::Begin { group: group.to_owned(), topic, starts: BTreeMap::from([(0, end)]) };
    begin.send_with_retries(&caller.broker, RouteTarget::Coordinator(group)).await
}

impl Member {
    pub(super) fn start(caller: &Caller, group: &str) -> Self {
        // The feed checks the ACLs and charges the quota, for each message.
        let mut caller = caller.forwarded();
        caller.context.is_broker_request = true;
        let ((sender, batches), (verdicts, pending)) = (mpsc::channel(1), mpsc::unbounded_channel());
        // It ends after the last claim.
        tokio::spawn(send_verdicts(caller.clone(), group.to_owned(), pending));
        let mut task = JoinSet::new();
        task.spawn(take(caller, group.to_owned(), sender, verdicts));
        Self { batches, current: None, _task: task }
    }
}

async fn take(
    caller: Caller,
    group: String,
    batches: mpsc::Sender<Batch>,
    verdicts: mpsc::UnboundedSender<Verdict>,
) {
    let topic = Log::Messages.name(&caller.broker);
    while let Ok(room) = batches.reserve().await {
        let acquired = acquire(caller.clone(), (group.clone(), topic.clone()), OPTIONS).await;
        let Some(mut acquired) = acquired.ok().filter(|it| !it.received.records.is_empty()) else {
            sleep(Duration::from_millis(100)).await;
            continue;
        };
        let message = |Delivery { record, receipt, .. }| {
            let ConsumedRecord { offset, timestamp, key, value, headers, .. } = record;
            let claim = Claim { receipt: Some(receipt), verdict: None, verdicts: verdicts.clone() };
            Some((
                Arc::new(Entry {
                    message: Message::of_record(key.as_deref(), value, &headers)?,
                    offset,
                    timestamp,
                }),
                claim,
            ))
        };
        let messages = Vec::from_iter(acquired.received.records.drain(..).filter_map(message)).into_iter();
        room.send(Batch { messages, _memory: std::mem::take(&mut acquired.received.memory) });
    }
}

async fn send_verdicts(caller: Caller, group: String, mut pending: mpsc::UnboundedReceiver<Verdict>) {
    let mut verdicts = Vec::new();
    while pending.recv_many(&mut verdicts, 1024).await > 0 {
        for ack_type in [Some(AckType::Accept), Some(AckType::Release), None] {
            let receipts = verdicts.extract_if(.., |it| it.1 == ack_type).map(|it| it.0).collect();
            // If this fails, the messages are delivered again when their locks expire.
            let _ =
                acknowledge(&caller, &group, receipts, Settlement { ack_type, delay_ms: None, reason: None })
                    .await;
        }
    }
}
