//! The service `Topics`: producing and reading.

use std::{mem::take, time::Duration};

use alluvium_formats::records::json::ProducedRecord;
use alluvium_schemas::JsonStyle;
use alluvium_service::operations::{
    append::{WithinQuota, append, authorize_append, single_use_producer_id, wait_for_quota},
    read::Cursor,
    topics::find,
};

use crate::{
    call::User,
    inbox::Inbox,
    messages::{Gap, ProduceRequest, ProduceResponse, ReadRequest, ReadResponse, Record},
    outbox::Outbox,
    records::{RESPONSE_BYTES, RESPONSE_RECORDS},
    status::{Code, Status},
};

/// How often an idle stream checks whether its user may continue.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Waits for the next message of a stream. Returns false at its end.
pub(crate) async fn has_next(user: &User, inbox: &mut Inbox) -> Result<bool, Status> {
    loop {
        user.check()?;
        tokio::select! {
            has_more = inbox.has_more() => return has_more,
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            () = user.broker.stopping.wait() => {}
        }
    }
}

pub(crate) async fn produce(
    user: &User,
    mut inbox: Inbox,
    outbox: &Outbox,
    is_stream: bool,
) -> Result<(), Status> {
    while !is_stream || has_next(user, &mut inbox).await? {
        // A throttled client waits before its request is read and after it is freed, so it holds no memory.
        let within_quota = wait_for_quota(user).await;
        let (request, bytes, memory) = if is_stream { inbox.first().await? } else { inbox.last().await? };
        let response = append_all(user, within_quota, request, &bytes).await?;
        drop((bytes, memory));
        wait_for_quota(user).await;
        outbox.send(response).await?;
        if !is_stream {
            break;
        }
    }
    Ok(())
}

async fn append_all(
    user: &User,
    within_quota: WithinQuota,
    request: ProduceRequest,
    bytes: &[u8],
) -> Result<ProduceResponse, Status> {
    let ProduceRequest { topic, records, idempotency_key: key } = request;
    authorize_append(user, &topic).map_err(|it| it.of(format_args!("topic '{topic:.250}'")))?;
    let producer =
        (!key.is_empty()).then(|| single_use_producer_id(user, key.as_bytes(), [bytes], Some("grpc")));
    let topic = find(user, &topic, !records.is_empty()).await?;
    let records: Vec<_> = records.into_iter().map(ProducedRecord::from).collect();
    let appended = append(user, within_quota, &topic, &records, producer).await?;
    let mut response = ProduceResponse::default();
    for (at, (partition, offset)) in appended.results.into_iter().enumerate() {
        match offset {
            Ok(offset) => response.offsets.push(offset),
            Err(error) if appended.conflict.is_some() => {
                return Err(Code::FailedPrecondition.because(error.reason));
            }
            Err(error) => return Err(error.of(format_args!("records[{at}]")).into()),
        }
        response.partitions.push(partition);
    }
    Ok(response)
}

pub(crate) async fn read(user: &User, mut inbox: Inbox, outbox: &Outbox) -> Result<(), Status> {
    let (ReadRequest { topic, offset, partition, follow, limit, read_committed, filter, decode }, _memory) =
        inbox.only().await?;
    let (topic, start) =
        (find(user, &topic, false).await?, if offset.is_empty() { "start" } else { &offset });
    let cursor = Cursor::open(user, topic, partition, start, read_committed.unwrap_or(true)).await?;
    let mut cursor = Cursor {
        filter,
        is_binary: true,
        waits_for_memory: true,
        decodes: decode.then_some(JsonStyle::Plain),
        max_bytes: RESPONSE_BYTES,
        ..cursor
    };
    let (mut left, wait) =
        (if limit == 0 { u64::MAX } else { limit }, if follow { POLL_INTERVAL } else { Duration::ZERO });
    outbox.send(ReadResponse { records: Vec::new(), next: cursor.to_text(), gaps: Vec::new() }).await?;
    while left > 0 {
        user.check()?;
        let before = cursor.positions.clone();
        let records = cursor.next(user, left.min(RESPONSE_RECORDS as u64) as usize, wait).await?;
        if cursor.positions == before && cursor.gaps.is_empty() {
            if follow {
                continue;
            }
            return user.check();
        }
        left -= records.len() as u64;
        let mut notes = take(&mut cursor.notes).into_iter();
        let records =
            records.into_iter().map(|it| Record::new(it, notes.next().unwrap_or_default())).collect();
        cursor.memory = None;
        let gaps = cursor.gaps.iter().map(Gap::from).collect();
        outbox.send(ReadResponse { records, next: cursor.to_text(), gaps }).await?;
    }
    Ok(())
}
