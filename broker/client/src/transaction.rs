//! Transactions: of the records of `alluvium produce --tx`, and of the checkpoints of `alluvium topic copy`.

use std::{collections::BTreeMap, time::Duration};

use alluvium_protocol::{
    Str,
    messages::{
        end_txn::EndTxnRequest,
        init_producer_id::InitProducerIdRequest,
        txn_offset_commit::{
            TxnOffsetCommitRequest, TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
            TxnOffsetCommitResponse,
        },
    },
};

use super::failure::Failure;
use crate::{Client, TopicPartition, millis};

/// The maximum that brokers allow by default (`transaction.max.timeout.ms`).
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(900);

/// An open transaction.
#[derive(Clone, Debug)]
pub struct Transaction {
    /// The transactional id.
    pub id: Str,
    /// Producer id and epoch.
    pub producer: (i64, i16),
}

fn or_random(id: &str) -> Str {
    match id {
        "" => Str::from(format!("alluvium-{:016x}", uuid::Uuid::new_v4().as_u64_pair().1)),
        id => Str::from(id),
    }
}

impl Transaction {
    /// Initializes a producer for transactional ID `id`, or for a random one if `id` is empty.
    ///
    /// Fails if transactions are unavailable or no broker responds.
    pub async fn begin(client: &Client, id: &str) -> Result<Self, Failure> {
        Self::begin_with_timeout(client, id, TRANSACTION_TIMEOUT).await
    }

    /// Stands in for the result of `begin` in a dry run. No coordinator knows it, and it fences no producer.
    pub fn rehearsed(id: &str) -> Self {
        Self { id: or_random(id), producer: (0, 0) }
    }

    /// Like `begin`. The coordinator aborts a transaction that stays open for `timeout`.
    pub async fn begin_with_timeout(client: &Client, id: &str, timeout: Duration) -> Result<Self, Failure> {
        let id = or_random(id);
        let request = InitProducerIdRequest {
            transactional_id: Some(id.clone()),
            transaction_timeout_ms: millis(timeout),
            ..InitProducerIdRequest::default()
        };
        let begun = client.request_txn_coordinator(&id, &request, |response| response.error_code).await?;
        Ok(Self { id, producer: (begun.producer_id, begun.producer_epoch) })
    }

    /// Adds metadata for a group's partitions to the transaction, each with the offset -1, which means none.
    pub async fn add_offset_metadata(
        &self,
        client: &Client,
        group: &str,
        metadata: &BTreeMap<TopicPartition, String>,
    ) -> Result<(), Failure> {
        let mut by_topic: BTreeMap<&str, Vec<TxnOffsetCommitRequestPartition>> = BTreeMap::new();
        for (partition, text) in metadata {
            by_topic.entry(&partition.topic).or_default().push(TxnOffsetCommitRequestPartition {
                partition_index: partition.partition,
                committed_offset: -1,
                committed_metadata: Some(Str::from(text.as_str())),
                ..Default::default()
            });
        }

        let mut request = TxnOffsetCommitRequest {
            transactional_id: self.id.clone(),
            group_id: Str::from(group),
            producer_id: self.producer.0,
            producer_epoch: self.producer.1,
            ..Default::default()
        };
        for (name, partitions) in by_topic {
            request.topics.push(TxnOffsetCommitRequestTopic { name: Str::from(name), partitions });
        }

        let first_error = |response: &TxnOffsetCommitResponse| {
            let partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
            partitions.map(|partition| partition.error_code).find(|code| *code != 0).unwrap_or(0)
        };
        client.request_coordinator(group, &request, first_error).await.map(drop)
    }

    /// Commits the transaction, and becomes the next one (KIP-890). It may be called again after an error.
    pub async fn commit_and_continue(&mut self, client: &Client) -> Result<(), Failure> {
        let request = self.end_request(true);
        let ended =
            client.request_txn_coordinator(&self.id, &request, |response| response.error_code).await?;
        self.producer = (ended.producer_id, ended.producer_epoch);
        Ok(())
    }

    /// Commits or aborts the transaction.
    ///
    /// An error means that the transaction can no longer be committed, or that its outcome is unknown.
    pub async fn end(self, client: &Client, committed: bool) -> Result<(), Failure> {
        let request = self.end_request(committed);
        client.request_txn_coordinator(&self.id, &request, |response| response.error_code).await.map(drop)
    }

    fn end_request(&self, committed: bool) -> EndTxnRequest {
        EndTxnRequest {
            transactional_id: self.id.clone(),
            producer_id: self.producer.0,
            producer_epoch: self.producer.1,
            committed,
        }
    }
}
