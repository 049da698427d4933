//! Tells the partition leaders which records a worker's stream has resumed. See `queues::fence`.

use std::collections::BTreeMap;

use alluvium_protocol::ErrorCode;
use futures_util::future::join_all;

use super::{Receipt, sessionless::authorize};
use crate::{
    caller::{Caller, RouteTarget},
    error::ServiceError,
    queues::{calls::Call, fence::Fence},
};

/// The records that a stream holds.
pub struct Held<'a> {
    pub caller: &'a Caller,
    pub queue: &'a str,
    pub receipts: Vec<String>,
    /// When the stream last resumed a record, or 0.
    pub resumed_ms: i64,
}

impl Held<'_> {
    /// Keeps the streams that held the records earlier from releasing them. Repeat it at `NOTE_INTERVAL`.
    pub async fn note(self) {
        if self.resumed_ms > 0 {
            self.send(false).await;
        }
    }

    /// Returns the receipts that a stream which has ended may release, as far as their leaders confirm that.
    pub async fn releasable(self) -> Vec<String> {
        self.send(true).await
    }

    async fn send(self, has_ended: bool) -> Vec<String> {
        let Self { caller, queue, receipts, resumed_ms } = self;
        let mut by_partition = BTreeMap::<_, (Vec<_>, Vec<_>)>::new();
        for text in receipts {
            if let Some(Receipt { member, partition, offset, .. }) = Receipt::parse(&text) {
                by_partition.entry(partition).or_default().extend([(text, (member, offset))]);
            }
        }
        let calls = by_partition.into_iter().map(|(partition, (texts, locks))| async move {
            match send(caller, Fence { group: queue.to_owned(), partition, locks, resumed_ms, has_ended })
                .await
            {
                Ok(held) => texts
                    .into_iter()
                    .zip(held)
                    .filter_map(|(text, is_held)| is_held.then_some(text))
                    .collect(),
                // An older leader fences no stream.
                Err(error) if error.error == ErrorCode::UnsupportedVersion => texts,
                Err(_) => Vec::new(),
            }
        });
        join_all(Vec::from_iter(calls)).await.concat()
    }
}

async fn send(caller: &Caller, fence: Fence) -> Result<Vec<bool>, ServiceError> {
    let (id, index) = fence.partition;
    authorize(caller, &fence.group, id).await?;
    let topic = caller.broker.partitions.topic_by_id(id).ok_or(ErrorCode::UnknownTopicId)?;
    let leader = RouteTarget::Leader(&topic.info, topic.check_partition(index)?);
    Call::Fence(fence).send_with_retries(&caller.broker, leader).await
}
