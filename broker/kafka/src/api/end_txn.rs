//! EndTxn (26), versions 0 to 5: a producer commits or aborts its transaction.
//!
//! | version | adds |
//! | --- | --- |
//! | 2 | PRODUCER_FENCED (KIP-588) |
//! | 3 | flexible encoding |
//! | 4 | TRANSACTION_ABORTABLE (KIP-890) |
//! | 5 | the producer epoch for the next transaction |
//!
//! The response is sent once the commit or abort decision is durable. The transaction markers are written afterwards;
//! until then, the producer's requests may get CONCURRENT_TRANSACTIONS.

use std::sync::Arc;

use alluvium_protocol::messages::end_txn::{EndTxnRequest, EndTxnResponse};
use alluvium_service::{
    broker::{Broker, Context},
    operations::transactions::{self, EndOptions},
};
use consumer_groups::Producer;

use super::{error_response::ErrorResponse, init_producer_id::compatible_error_code};

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: EndTxnRequest,
) -> EndTxnResponse {
    let producer = Producer::from_wire(request.producer_id, request.producer_epoch);
    let options = EndOptions { commits: request.committed, bumps_epoch: context.version >= 5 };
    match transactions::end(broker, context, &request.transactional_id, producer, options).await {
        Ok(producer) if context.version >= 5 => EndTxnResponse {
            producer_id: producer.id.get(),
            producer_epoch: producer.epoch,
            ..EndTxnResponse::default()
        },
        Ok(_) => EndTxnResponse::default(),
        Err(code) => request.error_response(compatible_error_code(code, context.version >= 2)),
    }
}
