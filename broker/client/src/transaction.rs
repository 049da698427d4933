//! The transaction of `alluvium produce --tx`: readers of committed records see all of its records, or none.

use std::time::Duration;

use alluvium_protocol::{
    Str,
    messages::{end_txn::EndTxnRequest, init_producer_id::InitProducerIdRequest},
};

use super::failure::Failure;
use crate::Client;

/// How long it may take: the longest that brokers allow unless they are told otherwise.
const LONGEST: Duration = Duration::from_secs(900);

/// An open transaction.
#[derive(Clone, Debug)]
pub struct Transaction {
    /// The transactional id.
    pub id: Str,
    /// Producer id and epoch.
    pub producer: (i64, i16),
}

impl Transaction {
    /// Takes a transactional id; an empty one stands for one that nobody else has.
    ///
    /// # Errors
    /// There can be no transactions, or no broker answers.
    pub async fn begin(client: &Client, id: &str) -> Result<Self, Failure> {
        let id = match id {
            "" => Str::from(format!("alluvium-{:016x}", uuid::Uuid::new_v4().as_u64_pair().1)),
            id => Str::from(id),
        };
        let request = InitProducerIdRequest {
            transactional_id: Some(id.clone()),
            transaction_timeout_ms: i32::try_from(LONGEST.as_millis()).unwrap_or(i32::MAX),
            ..InitProducerIdRequest::default()
        };
        let begun = client.ask_transactions(&id, &request, |answer| answer.error_code).await?;
        Ok(Self { id, producer: (begun.producer_id, begun.producer_epoch) })
    }

    /// Commits or aborts it.
    ///
    /// # Errors
    /// It cannot be committed any more, or nobody knows whether it is.
    pub async fn end(self, client: &Client, committed: bool) -> Result<(), Failure> {
        let request = EndTxnRequest {
            transactional_id: self.id.clone(),
            producer_id: self.producer.0,
            producer_epoch: self.producer.1,
            committed,
        };
        client.ask_transactions(&self.id, &request, |answer| answer.error_code).await.map(drop)
    }
}
