//! The service `Topics`: producing and reading.

use std::{mem, time::Duration};

use alluvium_formats::records::json::{ConsumedRecord, ProducedRecord};
use alluvium_schemas::JsonStyle;
use alluvium_service::operations::{
    append::{WithinQuota, append, authorize_append, single_use_producer_id, wait_for_quota},
    read::Cursor,
    topics::find,
};

use crate::{
    inbox::{Decoded, Inbox},
    messages::{Gap, ProduceRequest, ProduceResponse, ReadRequest, ReadResponse, Record},
    outbox::Outbox,
    records::{MAX_RESPONSE_BYTES, MAX_RESPONSE_RECORDS},
    status::{Code, Status},
    user::{CHECK_INTERVAL, User, wait_for_message},
};

/// `Topics/Produce`.
pub(crate) async fn produce(user: &User, mut inbox: Inbox, outbox: &Outbox) -> Result<(), Status> {
    let within_quota = wait_for_quota(user).await;
    let request = inbox.only_message().await?;
    answer_produce(user, within_quota, request, outbox).await
}

/// `Topics/ProduceStream`.
pub(crate) async fn produce_stream(user: &User, mut inbox: Inbox, outbox: &Outbox) -> Result<(), Status> {
    while wait_for_message(user, &mut inbox).await? {
        let within_quota = wait_for_quota(user).await;
        let request = inbox.next_message().await?;
        answer_produce(user, within_quota, request, outbox).await?;
    }
    Ok(())
}

/// `Topics/Read`.
pub(crate) async fn read(user: &User, mut inbox: Inbox, outbox: &Outbox) -> Result<(), Status> {
    let Decoded { message: request, memory: _memory, .. } = inbox.only_message::<ReadRequest>().await?;
    let follows = request.follow;
    let mut records_left = if request.limit == 0 { u64::MAX } else { request.limit };
    let max_wait = if follows { CHECK_INTERVAL } else { Duration::ZERO };

    // The first response has only the starting position.
    let mut cursor = open_cursor(user, request).await?;
    outbox.send(ReadResponse { records: Vec::new(), next: cursor.to_text(), gaps: Vec::new() }).await?;

    while records_left > 0 {
        user.check()?;

        let positions_before = cursor.positions.clone();
        let max_records = records_left.min(MAX_RESPONSE_RECORDS as u64) as usize;
        let records = cursor.next(user, max_records, max_wait).await?;

        // The cursor can advance without returning records: over those that the filter drops, and over gaps in the log.
        let has_moved = cursor.positions != positions_before || !cursor.gaps.is_empty();
        if has_moved {
            records_left -= records.len() as u64;
            let response = read_response(&mut cursor, records);
            outbox.send(response).await?;
        } else if !follows {
            return user.check();
        }
    }
    Ok(())
}

/// Appends the records of a request, and sends the response.
///
/// A throttled client waits before its request is read and after it is freed, so that it holds no memory meanwhile.
async fn answer_produce(
    user: &User,
    within_quota: WithinQuota,
    request: Decoded<ProduceRequest>,
    outbox: &Outbox,
) -> Result<(), Status> {
    let Decoded { message, encoded, memory } = request;
    let response = append_records(user, within_quota, message, &encoded).await?;
    drop(encoded);
    drop(memory);

    wait_for_quota(user).await;
    outbox.send(response).await
}

/// Appends the records of `request`. With an idempotency key, its `encoded` form tells a repetition from another request.
async fn append_records(
    user: &User,
    within_quota: WithinQuota,
    request: ProduceRequest,
    encoded: &[u8],
) -> Result<ProduceResponse, Status> {
    let ProduceRequest { topic, records, idempotency_key } = request;
    authorize_append(user, &topic).map_err(|error| error.of(format_args!("topic '{topic:.250}'")))?;

    let producer_id = if idempotency_key.is_empty() {
        None
    } else {
        Some(single_use_producer_id(user, idempotency_key.as_bytes(), [encoded], Some("grpc")))
    };
    let may_create = !records.is_empty();
    let topic = find(user, &topic, may_create).await?;

    let records: Vec<_> = records.into_iter().map(ProducedRecord::from).collect();
    let appended = append(user, within_quota, &topic, &records, producer_id).await?;

    let mut response = ProduceResponse::default();
    for (index, (partition, result)) in appended.results.into_iter().enumerate() {
        let offset = match result {
            Ok(offset) => offset,
            // The condition of a conditional append did not hold, so no record was stored.
            Err(error) if appended.conflict.is_some() => {
                return Err(Code::FailedPrecondition.because(error.reason));
            }
            Err(error) => return Err(error.of(format_args!("records[{index}]")).into()),
        };
        response.partitions.push(partition);
        response.offsets.push(offset);
    }
    Ok(response)
}

async fn open_cursor(user: &User, request: ReadRequest) -> Result<Cursor, Status> {
    let may_create = false;
    let topic = find(user, &request.topic, may_create).await?;
    let start = if request.offset.is_empty() { "start" } else { request.offset.as_str() };
    let read_committed = request.read_committed.unwrap_or(true);

    let cursor = Cursor::open(user, topic, request.partition, start, read_committed).await?;
    Ok(Cursor {
        filter: request.filter,
        is_binary: true,
        waits_for_memory: true,
        decodes: request.decode.then_some(JsonStyle::Plain),
        max_bytes: MAX_RESPONSE_BYTES,
        ..cursor
    })
}

/// Builds the response for the `records` that `cursor` has just returned.
fn read_response(cursor: &mut Cursor, records: Vec<ConsumedRecord>) -> ReadResponse {
    let mut notes = mem::take(&mut cursor.notes).into_iter();
    let records =
        records.into_iter().map(|record| Record::new(record, notes.next().unwrap_or_default())).collect();

    // Release the cursor's memory reservation for the records. The outbox makes its own when it sends them.
    cursor.memory = None;

    let gaps = cursor.gaps.iter().map(Gap::from).collect();
    ReadResponse { records, next: cursor.to_text(), gaps }
}
