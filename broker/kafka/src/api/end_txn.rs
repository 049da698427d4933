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

use alluvium_protocol::{
    ErrorCode,
    messages::end_txn::{EndTxnRequest, EndTxnResponse},
};
use alluvium_service::{
    broker::{Broker, Context},
    transactions::compatible_error_code,
};
use consumer_groups::transactions::{Request, Response};

use super::init_producer_id::new_id;

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: EndTxnRequest,
) -> EndTxnResponse {
    match end(broker, context, &request).await {
        Ok((producer_id, producer_epoch)) if context.version >= 5 => {
            EndTxnResponse { producer_id, producer_epoch, ..EndTxnResponse::default() }
        }
        Ok(_) => EndTxnResponse::default(),
        Err(code) => EndTxnResponse { error_code: code.number(), ..EndTxnResponse::default() },
    }
}

async fn end(
    broker: &Arc<Broker>,
    context: &Context,
    request: &EndTxnRequest,
) -> Result<(i64, i16), ErrorCode> {
    let bumps = context.version >= 5;
    let id: Arc<str> = Arc::from(&*request.transactional_id);
    let end = Request::End {
        id: Arc::clone(&id),
        producer: (request.producer_id, request.producer_epoch),
        commits: request.committed,
        bumps,
        new_id: if bumps && request.producer_epoch >= i16::MAX - 1 { new_id(broker).await? } else { -1 },
    };
    let ended = match broker.transactions.ask(broker, &id, end).await {
        Ok(Response::End(ended)) => ended,
        Ok(other) => unreachable!("unexpected response to End: {other:?}"),
        Err(error) => Err(error),
    };
    let (producer, decision) = ended.map_err(|error| compatible_error_code(&error, context.version >= 2))?;
    if let Some(decision) = decision {
        broker.transactions.spawn_marker_writes(broker, decision);
    }
    Ok(producer)
}
