//! HTTP endpoints for queues (share groups), which need no share session. Each `receive` call acts as a new consumer
//! and returns a receipt (acknowledgement token) per record. A receipt contains the consumer's ID, so the record can be
//! acknowledged through any node.

use alluvium_api::queues::Receipts;
use alluvium_formats::records::json::parse_value;
use alluvium_service::{
    error::ServiceError,
    operations::{
        queues::{self, AckFailure, Receipt, ReceiveOptions, Report},
        schemas,
    },
};
use axum::{Json, http::StatusCode};
use bytes::Bytes;
use consumer_groups::share::queue::{AckType, receipts::Settlement};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::{
    Reply, User,
    body::{BODY_BYTES, Sent},
    failure::{Cause, HttpError, status_of},
    openapi::routes,
    parameters::{Path, Query, duration_ms},
    reading::{Record, limit_of, wait_of, with_notes},
};

routes! {
    post "/v1/queues/{group}/receive" => receive,
    post "/v1/queues/{group}/{verb}" => settle,
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
struct ReceiveParams {
    /// The default is the topic that is named like the queue.
    topic: Option<String>,
    /// How long the records are locked, from 1 s to 12 h. The default is `share.record.lock.duration.ms`.
    lock: Option<String>,
    /// Maximum number of records (default 1).
    limit: Option<usize>,
    /// How long to wait for the first record: seconds, or a duration such as `500ms`. At most one minute.
    wait: Option<String>,
    /// Show keys and values that name a schema as JSON text.
    #[serde(default)]
    decode: bool,
}

// The CLI reads this as `alluvium_api::queues::Received`.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct Received {
    records: Vec<Delivery>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct Delivery {
    #[serde(flatten)]
    record: Record,
    /// The number of this delivery attempt, starting at 1.
    delivery_count: i16,
    /// Identifies this delivery in `ack`, `release`, `reject` and `renew`. Valid until the record's lock expires.
    receipt: String,
    /// How long the lock lasts, and how long each `renew` makes it last.
    lock_ms: i64,
    /// In a job queue, the job's ID.
    #[serde(skip_serializing_if = "Option::is_none")]
    job: Option<String>,
}

/// Receive records and lock them
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/queues/{group}/receive", params(ReceiveParams),
    responses((status = 200, body = Received), (status = "default", body = crate::Failure))))]
async fn receive(
    user: User,
    Path(group): Path<String>,
    Query(query): Query<ReceiveParams>,
) -> Reply<Received> {
    let options = ReceiveOptions {
        max_records: limit_of(query.limit.unwrap_or(1))?,
        max_bytes: BODY_BYTES / 2,
        max_wait: wait_of(query.wait.as_deref())?,
        lock_ms: query.lock.map(|lock| duration_ms("lock", &lock)).transpose()?,
    };
    let topic = query.topic.unwrap_or_else(|| group.clone());
    let mut received = queues::acquire(&user, group, &topic, options, || user.may_continue()).await?;

    let to_decode = if query.decode {
        received.records.iter_mut().map(|delivery| &mut delivery.record).collect()
    } else {
        Vec::new()
    };
    // Decodes in place. Each note has a record's schema IDs, or why it could not be decoded.
    let notes = schemas::decode(&user, to_decode).await;

    // Records that are left in `received` count as undelivered.
    let acquired = std::mem::take(&mut *received.records);
    let records = with_notes(acquired, notes).map(|(delivery, notes)| Delivery {
        job: match &delivery.record.key {
            Some(id) if received.are_jobs => Some(String::from_utf8_lossy(id).into_owned()),
            _ => None,
        },
        lock_ms: received.lock_ms,
        record: (delivery.record, notes).into(),
        delivery_count: delivery.delivery_count,
        receipt: delivery.receipt.to_string(),
    });
    Ok(Json(Received { records: records.collect() }))
}

/// `ack` marks records as processed, `release` returns them for redelivery, `reject` marks them as unprocessable, and
/// `renew` extends their locks.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
enum Verb {
    Ack,
    Release,
    Reject,
    Renew,
}

impl Verb {
    fn ack_type(&self) -> AckType {
        match self {
            Self::Ack => AckType::Accept,
            Self::Release => AckType::Release,
            Self::Reject => AckType::Reject,
            Self::Renew => AckType::Renew,
        }
    }
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct Settled {
    /// The receipts that failed. All others succeeded.
    failed: Vec<String>,
    /// The failed receipts whose jobs were cancelled.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(required = false))]
    cancelled: Vec<String>,
    /// The error for the first failed receipt.
    #[serde(flatten)]
    failure: Cause,
}

/// Acknowledge, release, reject or renew records; responds once the result is on disk
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/queues/{group}/{verb}", params(("group" = String, Path), ("verb" = inline(Verb), Path)), request_body = Receipts,
    responses((status = 200, body = Settled), (status = "default", body = crate::Failure))))]
async fn settle(
    user: User,
    Path((group, verb)): Path<(String, Verb)>,
    Sent(mut sent): Sent<Receipts>,
) -> Result<(StatusCode, Json<Settled>), HttpError> {
    sent.results.extend(sent.result.take());
    check_fields(&sent, verb.ack_type())?;
    let settlement = Settlement {
        ack_type: Some(verb.ack_type()),
        delay_ms: delay_or_lock_ms(&sent)?,
        reason: sent.reason.take(),
    };
    let receipts = parse_receipts(&sent).map_err(ServiceError::invalid)?;

    let outcome = queues::acknowledge(&user, &group, receipts, settlement).await;
    let Err(AckFailure { failed, cancelled, error }) = outcome else {
        let settled = Settled { failed: Vec::new(), cancelled: Vec::new(), failure: None.into() };
        return Ok((StatusCode::OK, Json(settled)));
    };

    // The cancelled receipts are among the failed ones, so they are copied before those are moved.
    let cancelled = cancelled.into_iter().map(|index| sent.receipts[index].clone()).collect();
    let failed = failed.into_iter().map(|index| std::mem::take(&mut sent.receipts[index])).collect();
    Ok((status_of(error.error), Json(Settled { failed, cancelled, failure: Some(error).into() })))
}

/// Rejects the fields that the verb does not take.
fn check_fields(sent: &Receipts, ack_type: AckType) -> Result<(), ServiceError> {
    if sent.delay.is_some() && ack_type != AckType::Release {
        return Err(ServiceError::invalid("only release takes a delay"));
    }
    if sent.reason.is_some() && !matches!(ack_type, AckType::Release | AckType::Reject) {
        return Err(ServiceError::invalid("only reject and release take a reason"));
    }
    if sent.lock.is_some() && ack_type != AckType::Renew {
        return Err(ServiceError::invalid("only renew takes a lock"));
    }
    if !sent.results.is_empty() && (ack_type != AckType::Accept || sent.results.len() != sent.receipts.len())
    {
        return Err(ServiceError::invalid(
            "only ack takes results: 'result' for one receipt, or 'results' with one for each",
        ));
    }
    Ok(())
}

/// The delay of a release, or the lock duration of a renewal.
fn delay_or_lock_ms(sent: &Receipts) -> Result<Option<i64>, ServiceError> {
    if let Some(delay) = &sent.delay {
        return duration_ms("delay", delay.get()).map(Some);
    }
    sent.lock.as_ref().map(|lock| duration_ms("lock", lock.get())).transpose()
}

/// Parses the receipts. For job queues, each one also carries its job's result and a copy of the reported progress.
fn parse_receipts(sent: &Receipts) -> Result<Vec<Receipt>, String> {
    let progress = parse_optional_value("progress", sent.progress.as_deref())?;
    let progress = progress.map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    if progress.as_ref().is_some_and(|text| text.len() * sent.receipts.len() > BODY_BYTES) {
        return Err("the progress is too long for this number of receipts".to_owned());
    }

    let mut receipts = Vec::new();
    for (index, text) in sent.receipts.iter().enumerate() {
        let mut receipt =
            Receipt::parse(text).ok_or_else(|| format!("receipts[{index}] is not a valid receipt"))?;
        let result = parse_optional_value("result", sent.results.get(index).map(Box::as_ref))?;
        receipt.report = Report { result, progress: progress.clone() };
        receipts.push(receipt);
    }
    Ok(receipts)
}

fn parse_optional_value(field: &str, json: Option<&RawValue>) -> Result<Option<Bytes>, String> {
    json.map_or(Ok(None), |json| parse_value(field, json))
}
