//! Transaction verification (KIP-890). If the leader does not know that a partition belongs to the producer's
//! transaction, it contacts the transaction coordinator before appending. One call covers all such batches of a
//! request.

use std::{collections::HashMap, sync::Arc};

use alluvium_protocol::{ErrorCode, Str};
use alluvium_service::{
    broker::Broker,
    transactions::{Joins, join},
};
use consumer_groups::transactions::{Partitions, Producer};
use log_store::batch::Validated;
use replication::Question;
use tokio::sync::oneshot;

use super::checks::{Checked, Refusal, check_long};

/// From this Produce version, the leader adds the partition to the transaction. Older producers send AddPartitionsToTxn
/// themselves.
const IMPLICIT_ADD_VERSION: i16 = 12;
/// The first Produce version that supports TRANSACTION_ABORTABLE.
const ABORTABLE_VERSION: i16 = 11;

/// A batch that is waiting for the transaction coordinator's response.
#[derive(Debug)]
pub(in crate::api) struct Joining {
    pub(super) topic: Arc<str>,
    pub(super) partition: i32,
    pub(super) producer: Producer,
    pub(super) batch: Validated,
    pub(super) asked: Question,
    pub(super) check_result: oneshot::Sender<Result<Checked, Refusal>>,
}

/// Adds or verifies the batches' partitions at the transaction coordinator, and sends the result to each batch's
/// `Check`.
pub(super) fn join_all(broker: &Arc<Broker>, id: Str, version: i16, joining: Vec<Joining>) {
    let broker = Arc::clone(broker);
    broker.runtime.clone().spawn(async move {
        let mut by_producer: HashMap<Producer, Vec<Joining>> = HashMap::new();
        joining.into_iter().for_each(|one| by_producer.entry(one.producer).or_default().push(one));
        for (producer, joining) in by_producer {
            let mut partitions = Partitions::new();
            for one in &joining {
                partitions.entry(Arc::clone(&one.topic)).or_default().insert(one.partition);
            }
            let joins = if version >= IMPLICIT_ADD_VERSION { Joins::Now } else { Joins::Added };
            let joined = join(&broker, &id, producer, &partitions, joins).await;
            for one in joining {
                let asked =
                    if version >= IMPLICIT_ADD_VERSION { one.asked.for_new_producer() } else { one.asked };
                match (joined, one.batch) {
                    (Ok(()), Validated::Long(batch)) => {
                        tokio::spawn(check_long(batch, Some(asked), one.check_result));
                    }
                    // Ignore send errors: the client may have disconnected.
                    (Ok(()), Validated::Whole(batch)) => {
                        let _ = one.check_result.send(Ok(Checked { batch, asked: Some(asked) }));
                    }
                    (Err(code), batch) => {
                        let _ = one
                            .check_result
                            .send(Err(Refusal::Transaction(code_for(code, version), batch.header())));
                    }
                }
            }
        }
    });
}

/// Maps a coordinator error to a Produce error code. Returning coordinator errors unchanged would make the producer
/// look up the leader again.
fn code_for(code: ErrorCode, version: i16) -> ErrorCode {
    match code {
        ErrorCode::ProducerFenced => ErrorCode::InvalidProducerEpoch,
        ErrorCode::TransactionAbortable if version < ABORTABLE_VERSION => ErrorCode::InvalidTxnState,
        ErrorCode::ConcurrentTransactions if version >= IMPLICIT_ADD_VERSION => code,
        ErrorCode::ConcurrentTransactions
        | ErrorCode::CoordinatorLoadInProgress
        | ErrorCode::CoordinatorNotAvailable
        | ErrorCode::NotCoordinator => ErrorCode::NotEnoughReplicas,
        code => code,
    }
}
