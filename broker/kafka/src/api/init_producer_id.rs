//! InitProducerId (22), versions 0 to 5: ids for idempotent and transactional producers.
//!
//! | version | adds |
//! | --- | --- |
//! | 2 | flexible encoding |
//! | 3 | the producer's current ID and epoch, for an epoch bump (KIP-360) |
//! | 4 | PRODUCER_FENCED (KIP-588) |
//!
//! Producer IDs are never reused within a cluster. As in Kafka, a non-transactional producer always gets a new ID,
//! whatever ID it sends. This keeps the producer from claiming an unallocated ID. For a transactional ID, the
//! coordinator first ends the previous producer's transaction and then bumps the epoch. Until that transaction has
//! ended, the response is CONCURRENT_TRANSACTIONS.

use std::sync::Arc;

use alluvium_protocol::{
    ErrorCode,
    messages::init_producer_id::{InitProducerIdRequest, InitProducerIdResponse},
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::transactions,
};
use consumer_groups::Producer;

use super::error_response::ErrorResponse;

pub async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: InitProducerIdRequest,
) -> InitProducerIdResponse {
    let has_producer = request.producer_id != -1 || request.producer_epoch != -1;
    let current = has_producer.then_some(Producer::from_wire(request.producer_id, request.producer_epoch));
    let id = request.transactional_id.as_deref();

    match transactions::init_producer(broker, context, id, request.transaction_timeout_ms, current).await {
        Ok(producer) => InitProducerIdResponse {
            producer_id: producer.id.get(),
            producer_epoch: producer.epoch,
            ..InitProducerIdResponse::default()
        },
        Err(code) => request.error_response(compatible_error_code(code, context.version >= 4)),
    }
}

/// Clients too old to know PRODUCER_FENCED get INVALID_PRODUCER_EPOCH instead.
pub(super) fn compatible_error_code(code: ErrorCode, knows_fenced: bool) -> i16 {
    match code {
        ErrorCode::ProducerFenced if !knows_fenced => ErrorCode::InvalidProducerEpoch.number(),
        code => code.number(),
    }
}
