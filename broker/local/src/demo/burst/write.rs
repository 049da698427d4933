//! Writes the burst, the million events with which the demo begins. Each partition has an idempotent producer with
//! `acks=all` and one batch in flight.

use alluvium_client::{
    BACKOFF, Client, TopicPartition,
    connection::{ConnectionError, is_retriable, succeeded},
    failure::{Exit, Failure},
    millis,
};
use alluvium_protocol::{
    Str,
    messages::{
        init_producer_id::InitProducerIdRequest,
        produce::{PartitionData, ProduceRequest, TopicData},
    },
};
use alluvium_service::clock::Clock;
use futures_util::future::try_join_all;
use log_store::batch::BatchBuilder;
use tokio::time::Instant;

use super::{
    events::{BATCH_EVENTS, Events, end_offset},
    mismatch,
};

/// Returns once all events are acknowledged.
pub(super) async fn write(
    client: &Client,
    partitions: &[TopicPartition],
    events: &Events,
    clock: &Clock,
) -> Result<(), Failure> {
    let writes = partitions.iter().map(|partition| write_partition(client, partition, events.clone(), clock));
    try_join_all(writes).await.map(drop)
}

async fn write_partition(
    client: &Client,
    partition: &TopicPartition,
    mut events: Events,
    clock: &Clock,
) -> Result<(), Failure> {
    let (producer_id, epoch) = retrying(client, || init_producer(client)).await?;
    for first in (0..end_offset(partition.partition)).step_by(BATCH_EVENTS as usize) {
        // The topic is new, so a record's sequence number is its offset.
        let mut batch = BatchBuilder::default().producer(producer_id, epoch, first as i32);
        let timestamp = clock.now_ms();
        for offset in first..first + BATCH_EVENTS {
            batch.append(timestamp, None, Some(events.at(partition.partition, offset)), &[]);
        }

        let records = Some(batch.build().to_bytes());
        let request = ProduceRequest {
            acks: -1,
            transactional_id: None,
            timeout_ms: millis(client.timeout() / 2),
            topics: vec![TopicData {
                name: Str::from(&*partition.topic),
                partitions: vec![PartitionData { index: partition.partition, records }],
                ..Default::default()
            }],
        };

        let stored = retrying(client, || produce(client, partition, &request)).await?;
        if stored != first {
            return Err(mismatch(partition, format!("the batch for offset {first} was stored at {stored}")));
        }
    }
    Ok(())
}

async fn init_producer(client: &Client) -> Result<(i64, i16), Failure> {
    let request = InitProducerIdRequest { transaction_timeout_ms: 60_000, ..Default::default() };
    let response = client.request(&request).await?;
    succeeded(response.error_code, "producer ID", None)?;
    Ok((response.producer_id, response.producer_epoch))
}

/// Sends a batch to the leader, and returns its base offset.
async fn produce(
    client: &Client,
    partition: &TopicPartition,
    request: &ProduceRequest,
) -> Result<i64, Failure> {
    if client.known_leader(partition).is_none() {
        client.leaders(std::slice::from_ref(partition)).await?;
    }

    let result = async {
        let leader = client.node(client.known_leader(partition).unwrap_or(-1)).await?;
        let response = leader.request(request).await.map_err(ConnectionError::into_failure)?;
        let reply =
            response.responses.into_iter().flat_map(|topic| topic.partitions).next().unwrap_or_default();
        succeeded(reply.error_code, &partition.to_string(), reply.error_message.as_deref())?;
        Ok(reply.base_offset)
    };
    result.await.inspect_err(|_| client.forget_leader(partition))
}

/// Repeats `attempt` after retriable errors, until the client's timeout.
async fn retrying<T, F>(client: &Client, attempt: impl Fn() -> F) -> Result<T, Failure>
where
    F: Future<Output = Result<T, Failure>>,
{
    let deadline = Instant::now() + client.timeout();
    let may_retry =
        |failure: &Failure| failure.code.map_or(failure.exit() == Exit::Unreachable, is_retriable);
    loop {
        match attempt().await {
            Err(failure) if may_retry(&failure) && Instant::now() < deadline => {
                tokio::time::sleep(BACKOFF).await
            }
            result => return result,
        }
    }
}
