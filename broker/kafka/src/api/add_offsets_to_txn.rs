//! AddOffsetsToTxn (25), versions 0 to 4: adds a group's offsets partition to a producer's transaction.
//!
//! | version | adds |
//! | --- | --- |
//! | 2 | PRODUCER_FENCED (KIP-588) |
//! | 3 | flexible encoding |
//! | 4 | TRANSACTION_ABORTABLE (KIP-890) |

use std::{collections::BTreeSet, sync::Arc};

use alluvium_protocol::messages::add_offsets_to_txn::{AddOffsetsToTxnRequest, AddOffsetsToTxnResponse};
use alluvium_service::{
    broker::{Broker, Context},
    topics::CONSUMER_OFFSETS,
    transactions::add,
};
use consumer_groups::transactions::Partitions;

use super::find_coordinator::offsets_partition;

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: AddOffsetsToTxnRequest,
) -> AddOffsetsToTxnResponse {
    let code = match offsets_partition(broker, &request.group_id).await {
        Err((code, _)) => code,
        Ok(index) => {
            let partitions = Partitions::from([(Arc::from(CONSUMER_OFFSETS), BTreeSet::from([index]))]);
            let producer = (request.producer_id, request.producer_epoch);
            add(broker, &request.transactional_id, producer, partitions, context.version >= 2).await
        }
    };
    AddOffsetsToTxnResponse { throttle_time_ms: 0, error_code: code.number() }
}
