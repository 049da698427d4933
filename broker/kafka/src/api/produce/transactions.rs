//! Batches of transactions whose partition has no part in them yet, as far as its leader knows: the transaction's coordinator is asked first,
//! once for all such batches of a request (KIP-890).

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

/// From this version on the leader adds the partition; before that the producer has done so.
const JOINS_BY_ITSELF: i16 = 12;
/// From this version on producers know that they only have to abort the transaction.
const KNOWS_ABORTABLE: i16 = 11;

/// A batch that waits for the coordinator's answer.
#[derive(Debug)]
pub(in crate::api) struct Joining {
    pub(super) topic: Arc<str>,
    pub(super) partition: i32,
    pub(super) producer: Producer,
    pub(super) batch: Validated,
    pub(super) asked: Question,
    pub(super) verdict: oneshot::Sender<Result<Checked, Refusal>>,
}

/// Asks the coordinator about all batches, and passes its answer on to each.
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
            let joins = if version >= JOINS_BY_ITSELF { Joins::Now } else { Joins::Added };
            let joined = join(&broker, &id, producer, &partitions, joins).await;
            for one in joining {
                let asked = if version >= JOINS_BY_ITSELF { one.asked.for_new_producer() } else { one.asked };
                match (joined, one.batch) {
                    (Ok(()), Validated::Long(batch)) => {
                        tokio::spawn(check_long(batch, Some(asked), one.verdict));
                    }
                    // the client may have left
                    (Ok(()), Validated::Whole(batch)) => {
                        let _ = one.verdict.send(Ok(Checked { batch, asked: Some(asked) }));
                    }
                    (Err(code), batch) => {
                        let _ = one
                            .verdict
                            .send(Err(Refusal::Transaction(code_for(code, version), batch.header())));
                    }
                }
            }
        }
    });
}

/// The code for a producer: those of coordinators would have it look for its leader again.
fn code_for(code: ErrorCode, version: i16) -> ErrorCode {
    match code {
        ErrorCode::ProducerFenced => ErrorCode::InvalidProducerEpoch,
        ErrorCode::TransactionAbortable if version < KNOWS_ABORTABLE => ErrorCode::InvalidTxnState,
        ErrorCode::ConcurrentTransactions if version >= JOINS_BY_ITSELF => code,
        ErrorCode::ConcurrentTransactions
        | ErrorCode::CoordinatorLoadInProgress
        | ErrorCode::CoordinatorNotAvailable
        | ErrorCode::NotCoordinator => ErrorCode::NotEnoughReplicas,
        code => code,
    }
}
