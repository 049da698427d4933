//! Fences a worker's old stream. Its node may notice its end only after the worker has resumed the records on another
//! stream, and must not release them then. The partition leader therefore knows which stream holds a lock.

use std::{collections::BTreeMap, num::NonZeroU64};

use alluvium_protocol::ErrorCode;
use consumer_groups::assigned::PartitionId;
use futures_util::future::join_all;

use super::{Receipt, sessionless::authorize};
use crate::{
    caller::{Caller, RouteTarget},
    clock::entropy,
    error::ServiceError,
    queues::calls::Call,
};

/// Identifies a stream.
#[derive(Clone, Copy)]
pub struct Holder(NonZeroU64);

impl Holder {
    pub fn random() -> Self {
        Self(NonZeroU64::MIN | entropy())
    }

    /// Takes locks over from the streams that hold them.
    pub async fn take_over(self, caller: &Caller, queue: &str, receipts: impl IntoIterator<Item = String>) {
        self.hold(caller, queue, receipts, true).await;
    }

    /// Returns the receipts whose locks no other stream has taken over, as far as their leaders confirm that. A new
    /// leader does not know the holders, so a stream that has taken locks over calls this regularly.
    pub async fn keep(
        self,
        caller: &Caller,
        queue: &str,
        receipts: impl IntoIterator<Item = String>,
    ) -> Vec<String> {
        self.hold(caller, queue, receipts, false).await
    }

    async fn hold(
        self,
        caller: &Caller,
        queue: &str,
        receipts: impl IntoIterator<Item = String>,
        takes_over: bool,
    ) -> Vec<String> {
        let mut by_partition = BTreeMap::<PartitionId, (Vec<_>, Vec<_>)>::new();
        for text in receipts {
            if let Some(Receipt { member, partition, offset, .. }) = Receipt::parse(&text) {
                by_partition.entry(partition).or_default().extend([(text, (member, offset))]);
            }
        }
        let calls = by_partition.into_iter().map(|(partition, (texts, locks))| async move {
            let call = Call::Hold { group: queue.to_owned(), partition, locks, holder: self.0, takes_over };
            match send(caller, queue, partition, call).await {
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

async fn send(
    caller: &Caller,
    queue: &str,
    (id, index): PartitionId,
    call: Call,
) -> Result<Vec<bool>, ServiceError> {
    authorize(caller, queue, id).await?;
    let topic = caller.broker.partitions.topic_by_id(id).ok_or(ErrorCode::UnknownTopicId)?;
    call.send_with_retries(&caller.broker, RouteTarget::Leader(&topic.info, topic.check_partition(index)?))
        .await
}
