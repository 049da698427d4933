//! AddOffsetsToTxn (25), versions 0 to 4: adds a group's offsets partition to a producer's transaction.
//!
//! | version | adds |
//! | --- | --- |
//! | 2 | PRODUCER_FENCED (KIP-588) |
//! | 3 | flexible encoding |
//! | 4 | TRANSACTION_ABORTABLE (KIP-890) |

use std::sync::Arc;

use alluvium_protocol::messages::add_offsets_to_txn::{AddOffsetsToTxnRequest, AddOffsetsToTxnResponse};
use alluvium_service::{
    broker::{Broker, Context},
    operations::transactions,
};
use consumer_groups::Producer;

use super::{error_response::ErrorResponse, init_producer_id::compatible_error_code};

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: AddOffsetsToTxnRequest,
) -> AddOffsetsToTxnResponse {
    let id = &request.transactional_id;
    let producer = Producer::from_wire(request.producer_id, request.producer_epoch);
    match transactions::add_offsets(broker, context, id, producer, &request.group_id).await {
        Ok(()) => AddOffsetsToTxnResponse::default(),
        Err(code) => request.error_response(compatible_error_code(code, context.version >= 2)),
    }
}
