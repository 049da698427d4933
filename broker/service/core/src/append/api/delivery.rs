//! Gets one batch to its partition's leader, so that no retry stores it twice.

use alluvium_protocol::ErrorCode;
use bytes::Bytes;
use consumer_groups::assigned::PartitionId;
use log_store::{RecordBatch, config::WRITE_CACHING};
use replication::metadata::TopicInfo;

use super::produce_on;
use crate::{
    append::producers::{self, Durability, Producer},
    caller::Caller,
    error::ServiceError,
    rpc::routing::{RetryBackoff, RouteTarget},
};

/// What lets the leader recognize a retry.
enum Identity {
    /// The batch came with a producer ID.
    Own,
    Borrowed(Producer),
    /// The leader has rejected the borrowed producer.
    Renewed(Producer),
    /// The leader takes no new producer, so the batch is sent at most once.
    Anonymous,
}

/// How an attempt ended, unless it failed for good.
pub(in crate::append) enum Attempt {
    Stored {
        base_offset: i64,
    },
    /// The backoff, if any, has passed: make the next attempt now.
    Retry,
}

pub(in crate::append) struct Delivery<'a> {
    caller: &'a Caller,
    topic: &'a TopicInfo,
    index: i32,
    batch: &'a RecordBatch,
    identity: Identity,
    /// The batch with that identity.
    bytes: Bytes,
    retries: RetryBackoff,
    may_be_stored: bool,
}

impl<'a> Delivery<'a> {
    pub(in crate::append) fn new(
        caller: &'a Caller,
        topic: &'a TopicInfo,
        index: i32,
        batch: &'a RecordBatch,
        durability: Durability,
    ) -> Self {
        let (identity, bytes) = if batch.producer_id() < 0 {
            let mut producer =
                producers::borrow(&caller.broker, PartitionId::new(topic.id, index), durability);
            let bytes = producer.adopt(batch).to_bytes();
            (Identity::Borrowed(producer), bytes)
        } else {
            (Identity::Own, batch.to_bytes())
        };

        let retries = RetryBackoff::new();
        Self { caller, topic, index, batch, identity, bytes, retries, may_be_stored: false }
    }

    /// Whether a failed attempt may have stored the batch. Its records must then not be sent in another one.
    pub(in crate::append) fn may_be_stored(&self) -> bool {
        self.may_be_stored
    }

    /// Sends the batch once. An error is final.
    pub(in crate::append) async fn attempt(&mut self) -> Result<Attempt, ServiceError> {
        let broker = &self.caller.broker;
        let node = match RouteTarget::Leader(self.topic, self.index).node(broker).await {
            Ok(node) => node,
            Err(error) => return self.retries.back_off(error).await.map(|()| Attempt::Retry),
        };

        let error = match produce_on(self.caller, node, self.topic.id, self.index, self.bytes.clone()).await {
            Ok(base_offset) => {
                if let Identity::Borrowed(producer) | Identity::Renewed(producer) =
                    std::mem::replace(&mut self.identity, Identity::Anonymous)
                {
                    producers::give_back(broker, PartitionId::new(self.topic.id, self.index), producer);
                }
                return Ok(Attempt::Stored { base_offset });
            }
            Err(error) => error,
        };

        if producers::is_rejected(&error) {
            let has_new_identity = self.try_change_identity();
            if has_new_identity {
                return Ok(Attempt::Retry);
            }
        }

        self.may_be_stored |= leaves_outcome_open(&error);
        if matches!(self.identity, Identity::Anonymous) {
            return Err(error);
        }
        self.retries.back_off(error).await.map(|()| Attempt::Retry)
    }

    /// Replaces a producer that the leader has rejected. Returns false if there is no other identity to try.
    fn try_change_identity(&mut self) -> bool {
        let is_cached = self.topic.configs.get(WRITE_CACHING).is_some_and(|value| value == "true");
        match &self.identity {
            // A batch without a producer cannot ask for a sync.
            Identity::Renewed(rejected) if rejected.durability == Durability::Synced && is_cached => {
                return false;
            }
            Identity::Borrowed(rejected) => {
                let mut producer = Producer::new(rejected.durability);
                self.bytes = producer.adopt(self.batch).to_bytes();
                self.identity = Identity::Renewed(producer);
            }
            Identity::Renewed(_) => {
                self.bytes = self.batch.to_bytes();
                self.identity = Identity::Anonymous;
            }
            Identity::Own | Identity::Anonymous => return false,
        }
        true
    }
}

/// A full queue rejects a batch before it is appended. The other retriable errors can also follow the append.
fn leaves_outcome_open(error: &ServiceError) -> bool {
    error.error == ErrorCode::UnknownServerError
        || (error.error.is_retriable() && error.error != ErrorCode::ThrottlingQuotaExceeded)
}
