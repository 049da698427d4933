//! HTTP endpoints for queues (share groups), which need no share session. Each `receive` call acts as a new consumer
//! and returns a receipt (acknowledgement token) per record. A receipt contains the consumer's ID, so the record can be
//! acknowledged through any node.

use alluvium_formats::records::json::parse_value;
use alluvium_service::{
    error::ServiceError,
    operations::queues::{self, AckFailure, Receipt, ReceiveOptions, Report},
};
use axum::{Json, http::StatusCode};
use consumer_groups::share::queue::{AckType, receipts::Settlement};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::{
    Reply, User,
    body::{BODY_BYTES, Sent, bounded},
    failure::{Cause, HttpError, status_of},
    reading::{Record, limit_of, wait_of},
};
use crate::reading::with_notes;
use crate::{
    openapi::routes,
    parameters::{Path, Query, duration_ms},
};
use alluvium_service::operations::schemas;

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
        lock_ms: query.lock.map(|it| duration_ms("lock", &it)).transpose()?,
    };
    let topic = query.topic.unwrap_or_else(|| group.clone());
    let mut received = queues::acquire(&user, group, &topic, options, || user.may_continue()).await?;
    let to_decode = if query.decode {
        received.records.iter_mut().map(|delivery| &mut delivery.record).collect()
    } else {
        Vec::new()
    };
    let notes = schemas::decode(&user, to_decode).await;
    let records =
        with_notes(std::mem::take(&mut *received.records), notes).map(|(delivery, notes)| Delivery {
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

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct Receipts {
    #[serde(deserialize_with = "bounded")]
    receipts: Vec<String>,
    /// For `reject` and `release`: the reason to store in the dead-letter record, or as a job's error, up to 1 KiB.
    #[serde(alias = "error")]
    reason: Option<String>,
    /// For `release`: the delay before redelivery, in seconds or as a duration such as `"1h30m"`.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    delay: Option<Box<RawValue>>,
    /// For `renew`: the new duration of the lock, from 1 s to 12 h.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    lock: Option<Box<RawValue>>,
    /// For `ack` in a job queue: the result of one job, at most 256 KiB, written like a record's value.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Object>))]
    result: Option<Box<RawValue>>,
    /// Instead of `result`: one result per receipt.
    #[serde(default, deserialize_with = "bounded")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<Object>, required = false))]
    results: Vec<Box<RawValue>>,
    /// In a job queue: how far the jobs have got, at most 1 KiB.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Object>))]
    progress: Option<Box<RawValue>>,
}

impl Receipts {
    fn settlement(&mut self, verb: &Verb) -> Result<Settlement, ServiceError> {
        let ack_type = match verb {
            Verb::Ack => AckType::Accept,
            Verb::Release => AckType::Release,
            Verb::Reject => AckType::Reject,
            Verb::Renew => AckType::Renew,
        };
        if self.delay.is_some() && ack_type != AckType::Release {
            return Err(ServiceError::invalid("only release takes a delay"));
        }
        if self.reason.is_some() && !matches!(ack_type, AckType::Release | AckType::Reject) {
            return Err(ServiceError::invalid("only reject and release take a reason"));
        }
        if self.lock.is_some() && ack_type != AckType::Renew {
            return Err(ServiceError::invalid("only renew takes a lock"));
        }
        self.results.extend(self.result.take());
        if !self.results.is_empty()
            && (ack_type != AckType::Accept || self.results.len() != self.receipts.len())
        {
            return Err(ServiceError::invalid(
                "only ack takes results: 'result' for one receipt, or 'results' with one for each",
            ));
        }
        let duration =
            self.delay.as_ref().map(|it| ("delay", it)).or(self.lock.as_ref().map(|it| ("lock", it)));
        Ok(Settlement {
            ack_type: Some(ack_type),
            delay_ms: duration.map(|(name, json)| duration_ms(name, json.get())).transpose()?,
            reason: self.reason.take(),
        })
    }

    fn parse(&self) -> Result<Vec<Receipt>, String> {
        let value = |field, json: Option<&RawValue>| {
            json.map(|it| parse_value(field, it)).transpose().map(Option::flatten)
        };
        let progress =
            value("progress", self.progress.as_deref())?.map(|it| String::from_utf8_lossy(&it).into_owned());
        if progress.as_ref().is_some_and(|it| it.len() * self.receipts.len() > BODY_BYTES) {
            return Err("the progress is too long for this number of receipts".to_owned());
        }
        let receipts = self.receipts.iter().enumerate().map(|(at, text)| {
            let mut receipt =
                Receipt::parse(text).ok_or_else(|| format!("receipts[{at}] is not a valid receipt"))?;
            receipt.report = Report {
                result: value("result", self.results.get(at).map(|it| &**it))?,
                progress: progress.clone(),
            };
            Ok(receipt)
        });
        receipts.collect()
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
    let settlement = sent.settlement(&verb)?;
    let receipts = sent.parse().map_err(ServiceError::invalid)?;
    let (status, failed, cancelled, error) =
        match queues::acknowledge(&user, &group, receipts, settlement).await {
            Ok(()) => (StatusCode::OK, Vec::new(), Vec::new(), None),
            Err(AckFailure { failed, cancelled, error }) => {
                (status_of(error.error), failed, cancelled, Some(error))
            }
        };
    let cancelled = cancelled.into_iter().map(|at| sent.receipts[at].clone()).collect();
    let failed = failed.into_iter().map(|at| std::mem::take(&mut sent.receipts[at])).collect();
    Ok((status, Json(Settled { failed, cancelled, failure: error.into() })))
}
