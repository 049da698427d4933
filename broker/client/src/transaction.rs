//! The transaction behind `alluvium produce --tx`. `read_committed` consumers see all of its records or none.

use std::time::Duration;

use alluvium_protocol::{
    Str,
    messages::{end_txn::EndTxnRequest, init_producer_id::InitProducerIdRequest},
};

use super::failure::Failure;
use crate::Client;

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

impl Transaction {
    /// Initializes a producer for transactional ID `id`, or for a random one if `id` is empty.
    ///
    /// Fails if transactions are unavailable or no broker responds.
    pub async fn begin(client: &Client, id: &str) -> Result<Self, Failure> {
        let id = match id {
            "" => Str::from(format!("alluvium-{:016x}", uuid::Uuid::new_v4().as_u64_pair().1)),
            id => Str::from(id),
        };
        let request = InitProducerIdRequest {
            transactional_id: Some(id.clone()),
            transaction_timeout_ms: i32::try_from(TRANSACTION_TIMEOUT.as_millis()).unwrap_or(i32::MAX),
            ..InitProducerIdRequest::default()
        };
        let begun = client.request_txn_coordinator(&id, &request, |response| response.error_code).await?;
        Ok(Self { id, producer: (begun.producer_id, begun.producer_epoch) })
    }

    /// Commits or aborts the transaction.
    ///
    /// An error means that the transaction can no longer be committed, or that its outcome is unknown.
    pub async fn end(self, client: &Client, committed: bool) -> Result<(), Failure> {
        let request = EndTxnRequest {
            transactional_id: self.id.clone(),
            producer_id: self.producer.0,
            producer_epoch: self.producer.1,
            committed,
        };
        client.request_txn_coordinator(&self.id, &request, |response| response.error_code).await.map(drop)
    }
}
