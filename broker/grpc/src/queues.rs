//! Two methods of the service `Queues`. `Receive` locks records for the client, and `Settle` applies its *verdicts* on
//! them: acknowledge, release, reject or renew. The third method is in `work`.

use alluvium_schemas::Notes;
use alluvium_service::{
    error::ServiceError,
    operations::queues::{ReceiveOptions, acquire},
};

use crate::{
    messages::{Delivery, ReceiveRequest, ReceiveResponse, Record, SettleRequest, SettleResponse},
    records::{MAX_RESPONSE_BYTES, MAX_RESPONSE_RECORDS},
    user::{User, wait_duration},
    verdicts,
};

/// `Queues/Receive`.
pub(crate) async fn receive(user: &User, request: ReceiveRequest) -> Result<ReceiveResponse, ServiceError> {
    let ReceiveRequest { queue, topic, limit, wait_ms, lock_ms } = request;
    if queue.is_empty() {
        return Err(ServiceError::invalid("the request names no queue"));
    }

    let topic = if topic.is_empty() { &queue } else { &topic };
    let options = ReceiveOptions {
        max_records: (limit as usize).clamp(1, MAX_RESPONSE_RECORDS),
        max_bytes: 2 * MAX_RESPONSE_BYTES,
        max_wait: wait_duration(wait_ms),
        lock_ms,
    };
    let mut received = acquire(user, queue.clone(), topic, options, || user.check().is_ok()).await?;

    let deliveries = received.records.drain(..).map(|delivery| Delivery {
        record: Some(Record::new(delivery.record, Notes::default())),
        receipt: delivery.receipt.to_string(),
        delivery_count: delivery.delivery_count.into(),
    });
    Ok(ReceiveResponse { deliveries: deliveries.collect(), lock_ms: received.lock_ms })
}

/// `Queues/Settle`.
pub(crate) async fn settle(user: &User, request: SettleRequest) -> Result<SettleResponse, ServiceError> {
    verdicts::validate(&request.verdicts)?;
    let failed_verdicts = verdicts::apply(user, &request.queue, request.verdicts).await?;

    // A client's library takes a response with failures for a success. So the response lists only lost locks, which
    // concern single records, and any other error fails the call.
    if let Some(failed) = failed_verdicts.iter().find(|failed| !failed.is_lock_lost()) {
        return Err(ServiceError::new(failed.code, failed.failure.message.as_str()));
    }
    Ok(SettleResponse { failures: failed_verdicts.into_iter().map(|failed| failed.failure).collect() })
}
