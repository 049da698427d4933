//! Transaction verification (KIP-890). If the leader does not know that a partition belongs to the producer's
//! transaction, it contacts the transaction coordinator before appending. One call covers all such batches of a
//! request.

use std::{collections::HashMap, sync::Arc};

use alluvium_protocol::{ErrorCode, Str};
use consumer_groups::{Producer, transactions::Partitions};
use log_store::batch::Validated;
use replication::VerificationGuard;
use tokio::sync::oneshot;

use super::checks::{Checked, Rejection, check_long};
use crate::{
    broker::Broker,
    tasks,
    transactions::{VerificationMode, verify_or_add},
};

/// The transaction that the batches of a request belong to.
#[derive(Debug)]
pub struct Transaction {
    pub id: Str,
    /// If true, the partition leader adds partitions to the transaction on the producer's behalf. If false, the leader
    /// only verifies that the producer has added them.
    pub adds_partitions: bool,
    /// Whether the producer understands TRANSACTION_ABORTABLE.
    pub supports_abortable: bool,
}

/// A batch that is waiting for the transaction coordinator's response.
#[derive(Debug)]
pub(super) struct UnverifiedBatch {
    pub(super) topic: Arc<str>,
    pub(super) partition: i32,
    pub(super) producer: Producer,
    pub(super) batch: Validated,
    pub(super) verification: VerificationGuard,
    pub(super) check_result: oneshot::Sender<Result<Checked, Rejection>>,
}

/// Asks the transaction coordinator to add the batches' partitions to the transaction, or only to verify that they were
/// added. Sends each batch's result to its `check_result` channel.
pub(super) fn verify_all(broker: &Arc<Broker>, transaction: Transaction, unverified: Vec<UnverifiedBatch>) {
    let broker = Arc::clone(broker);
    tasks::spawn(async move {
        let mut by_producer: HashMap<Producer, Vec<UnverifiedBatch>> = HashMap::new();
        for entry in unverified {
            by_producer.entry(entry.producer).or_default().push(entry);
        }

        let mode =
            if transaction.adds_partitions { VerificationMode::Add } else { VerificationMode::VerifyOnly };
        for (producer, unverified) in by_producer {
            let mut partitions = Partitions::new();
            for entry in &unverified {
                partitions.entry(Arc::clone(&entry.topic)).or_default().insert(entry.partition);
            }

            let joined = verify_or_add(&broker, &transaction.id, producer, &partitions, mode).await;
            for entry in unverified {
                entry.conclude(&transaction, joined);
            }
        }
    });
}

impl UnverifiedBatch {
    /// Acts on the coordinator's response: reports the batch's result, or starts to validate a large batch.
    fn conclude(self, transaction: &Transaction, joined: Result<(), ErrorCode>) {
        let verification = if transaction.adds_partitions {
            self.verification.for_new_producer()
        } else {
            self.verification
        };

        // Ignore send errors: the client may have disconnected.
        match (joined, self.batch) {
            (Ok(()), Validated::Long(batch)) => {
                tasks::spawn(check_long(batch, Some(verification), self.check_result));
            }
            (Ok(()), Validated::Whole(batch)) => {
                let _ = self.check_result.send(Ok(Checked { batch, verification: Some(verification) }));
            }
            (Err(code), batch) => {
                let rejection = Rejection::Transaction(code_for(code, transaction), batch.header());
                let _ = self.check_result.send(Err(rejection));
            }
        }
    }
}

/// Maps a coordinator error to a Produce error code. Returning coordinator errors unchanged would make the producer
/// look up the leader again.
fn code_for(code: ErrorCode, transaction: &Transaction) -> ErrorCode {
    match code {
        ErrorCode::ProducerFenced => ErrorCode::InvalidProducerEpoch,
        ErrorCode::TransactionAbortable if !transaction.supports_abortable => ErrorCode::InvalidTxnState,
        ErrorCode::ConcurrentTransactions if transaction.adds_partitions => code,
        ErrorCode::ConcurrentTransactions
        | ErrorCode::CoordinatorLoadInProgress
        | ErrorCode::CoordinatorNotAvailable
        | ErrorCode::NotCoordinator => ErrorCode::NotEnoughReplicas,
        code => code,
    }
}
