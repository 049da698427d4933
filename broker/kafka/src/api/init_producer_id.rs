//! InitProducerId (22), versions 0 to 5: ids for idempotent and transactional producers.
//!
//! | version | adds |
//! | --- | --- |
//! | 2 | flexible encoding |
//! | 3 | the producer's current ID and epoch, for an epoch bump (KIP-360) |
//! | 4 | PRODUCER_FENCED (KIP-588) |
//!
//! Producer IDs are never reused within a cluster. As in Kafka, a non-transactional producer always gets a new ID,
//! whatever ID it sends, so that it cannot claim an unallocated one. For a transactional ID, the coordinator first ends
//! the previous producer's transaction, returning CONCURRENT_TRANSACTIONS meanwhile, and then bumps the epoch.

use std::sync::Arc;

use alluvium_protocol::{
    ErrorCode,
    messages::init_producer_id::{InitProducerIdRequest, InitProducerIdResponse},
};
use alluvium_service::{
    broker::{Broker, Context},
    error::HasErrorCode,
    transactions::compatible_error_code,
};
use consumer_groups::transactions::{Request, Response, TransactionError};

pub async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: InitProducerIdRequest,
) -> InitProducerIdResponse {
    match producer(broker, context, &request).await {
        Ok((producer_id, producer_epoch)) => {
            InitProducerIdResponse { producer_id, producer_epoch, ..InitProducerIdResponse::default() }
        }
        Err(code) => InitProducerIdResponse {
            error_code: code.number(),
            producer_epoch: -1,
            ..InitProducerIdResponse::default()
        },
    }
}

async fn producer(
    broker: &Arc<Broker>,
    context: &Context,
    request: &InitProducerIdRequest,
) -> Result<(i64, i16), ErrorCode> {
    let current = match (request.producer_id, request.producer_epoch) {
        (-1, -1) => None,
        (id @ 0.., epoch @ 0..) => Some((id, epoch)),
        _ => return Err(ErrorCode::InvalidRequest),
    };
    match &request.transactional_id {
        Some(id) if id.is_empty() => Err(ErrorCode::InvalidRequest),
        Some(id) => begin(broker, context, id, request.transaction_timeout_ms, current).await,
        None => Ok((new_id(broker).await?, 0)),
    }
}

/// Initializes a transactional producer and returns its producer ID and epoch.
async fn begin(
    broker: &Arc<Broker>,
    context: &Context,
    id: &str,
    timeout_ms: i32,
    producer: Option<(i64, i16)>,
) -> Result<(i64, i16), ErrorCode> {
    broker.transactions.admit(broker, context, id).map_err(|error| error.code())?;
    let new_id = new_id(broker).await?;
    let begin = Request::Begin { id: Arc::from(id), timeout_ms, producer, new_id };
    let begun = match broker.transactions.ask(broker, id, begin).await {
        Ok(Response::Begin(begun)) => begun,
        Ok(other) => unreachable!("unexpected response to Begin: {other:?}"),
        Err(error) => Err(error),
    };
    if begun == Err(TransactionError::Ending) {
        broker.transactions.complete_pending(broker, id).await;
    }
    begun.map_err(|error| compatible_error_code(&error, context.version >= 4))
}

/// Allocates a new producer ID.
///
/// # Errors
/// No producer ID can be allocated right now.
pub(super) async fn new_id(broker: &Broker) -> Result<i64, ErrorCode> {
    match broker.node.next_producer_id().await {
        Ok(id) => Ok(id),
        Err(error) => match error.code() {
            // Kafka returns this code while it has no producer IDs, and clients simply retry. Other codes would trigger
            // a coordinator lookup.
            ErrorCode::NotLeaderOrFollower => Err(ErrorCode::CoordinatorLoadInProgress),
            code => Err(code),
        },
    }
}
