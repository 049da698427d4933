//! InitProducerId (22), versions 0 to 5: ids for idempotent and transactional producers.
//!
//! | version | brings |
//! | --- | --- |
//! | 2 | flexible |
//! | 3 | the id and epoch that a transactional producer has, to be bumped (KIP-360) |
//! | 4 | error 90 for a producer that another one has shut out (KIP-588) |
//!
//! An id is never given out twice in the cluster's life. Without a transactional id the answer is a new one, whatever
//! the request names, as in Kafka: an id that was never given out must not come into use. With one, the coordinator ends the transaction of
//! the producer that had it before, answers with 51 until that is done, and then gives it out under a new epoch.

use std::sync::Arc;

use alluvium_protocol::{
    ErrorCode,
    messages::init_producer_id::{InitProducerIdRequest, InitProducerIdResponse},
};
use alluvium_service::{
    broker::{Broker, Context},
    error::HasErrorCode,
    transactions::old_code,
};
use consumer_groups::transactions::{Request, Response, TransactionError};

/// Answers a request.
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

/// Gives a transactional id to a producer.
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
        Ok(other) => unreachable!("{other:?} to Begin"),
        Err(error) => Err(error),
    };
    if begun == Err(TransactionError::Ending) {
        broker.transactions.look_after(broker, id).await;
    }
    begun.map_err(|error| old_code(&error, context.version >= 4))
}

/// A producer id that was never given out.
///
/// # Errors
/// There is none at the moment.
pub(super) async fn new_id(broker: &Broker) -> Result<i64, ErrorCode> {
    match broker.node.next_producer_id().await {
        Ok(id) => Ok(id),
        Err(error) => match error.code() {
            // With this code clients ask again, as where Kafka has no ids yet. After another one they would look for a coordinator.
            ErrorCode::NotLeaderOrFollower => Err(ErrorCode::CoordinatorLoadInProgress),
            code => Err(code),
        },
    }
}
