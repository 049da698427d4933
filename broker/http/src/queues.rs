//! HTTP endpoints for queues (share groups), which need no share session. Each `receive` call acts as a new consumer
//! and returns a receipt (acknowledgement token) per record. A receipt contains the consumer's ID, so the record can be
//! acknowledged through any node.

use alluvium_formats::time::parse_duration;
use alluvium_service::{
    error::ServiceError,
    operations::queues::{self, AckFailure, Receipt, ReceiveOptions},
};
use axum::{Json, http::StatusCode};
use consumer_groups::share::queue::{AckType, receipts::Settlement};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::{router::OpenApiRouter, routes};

use super::{
    Failure, Reply, User,
    body::{BODY_BYTES, Sent, bounded},
    failure::{Cause, HttpError, status_of},
    reading::{Record, limit_of, wait_of},
};
use crate::parameters::{Path, Query};

pub(super) fn routes() -> OpenApiRouter {
    OpenApiRouter::new().routes(routes!(receive)).routes(routes!(settle))
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
struct ReceiveParams {
    topic: String,
    /// Maximum number of records (default 1).
    limit: Option<usize>,
    /// How long to wait for the first record: seconds, or a duration such as `500ms`. At most one minute.
    wait: Option<String>,
}

#[derive(Serialize, ToSchema)]
struct Received {
    records: Vec<Delivery>,
}

#[derive(Serialize, ToSchema)]
struct Delivery {
    #[serde(flatten)]
    record: Record,
    /// The number of this delivery attempt, starting at 1.
    delivery_count: i16,
    /// Identifies this delivery in `ack`, `release`, `reject` and `renew`. Valid until the record's lock expires.
    receipt: String,
}

/// Receive records and lock them for `share.record.lock.duration.ms`
#[utoipa::path(post, path = "/v1/queues/{group}/receive", params(ReceiveParams),
    responses((status = 200, body = Received), (status = "default", body = Failure)))]
async fn receive(
    user: User,
    Path(group): Path<String>,
    Query(query): Query<ReceiveParams>,
) -> Reply<Received> {
    let options = ReceiveOptions {
        max_records: limit_of(query.limit.unwrap_or(1))?,
        max_bytes: BODY_BYTES / 2,
        max_wait: wait_of(query.wait.as_deref())?,
    };
    let received = queues::receive(&user, group, &query.topic, options, || user.may_continue()).await?;
    let records = received.records.into_iter().map(|it| Delivery {
        record: it.record.into(),
        delivery_count: it.delivery_count,
        receipt: it.receipt.to_string(),
    });
    Ok(Json(Received { records: records.collect() }))
}

/// `ack` marks records as processed, `release` returns them for redelivery, `reject` marks them as unprocessable, and
/// `renew` extends their locks.
#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum Verb {
    Ack,
    Release,
    Reject,
    Renew,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Receipts {
    #[serde(deserialize_with = "bounded")]
    receipts: Vec<String>,
    /// For `reject` and `release`: the reason to store in the dead-letter record, up to 1 KiB.
    reason: Option<String>,
    /// For `release`: the delay before redelivery, in seconds or as a duration such as `"1h30m"`.
    #[schema(value_type = Option<String>)]
    delay: Option<Box<serde_json::value::RawValue>>,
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
        let delay_ms = self.delay.as_ref().map(|json| {
            let text = json.get().trim_matches('"');
            let seconds = text.parse().ok().filter(|it: &f64| it.is_finite());
            seconds
                .map(|it| (it * 1e3) as i64)
                .or_else(|| parse_duration(text))
                .filter(|ms| *ms >= 0)
                .ok_or_else(|| {
                    ServiceError::invalid(format!(
                        "the delay '{text:.100}' is neither seconds nor a duration such as 1h30m"
                    ))
                })
        });
        Ok(Settlement {
            ack_type: Some(ack_type),
            delay_ms: delay_ms.transpose()?,
            reason: self.reason.take(),
        })
    }
}

#[derive(Serialize, ToSchema)]
struct Settled {
    /// The receipts that failed. All others succeeded.
    failed: Vec<String>,
    /// The error for the first failed receipt.
    #[serde(flatten)]
    failure: Cause,
}

/// Acknowledge, release, reject or renew records; responds once the result is on disk
#[utoipa::path(post, path = "/v1/queues/{group}/{verb}", params(("group" = String, Path), ("verb" = inline(Verb), Path)), request_body = Receipts,
    responses((status = 200, body = Settled), (status = "default", body = Failure)))]
async fn settle(
    user: User,
    Path((group, verb)): Path<(String, Verb)>,
    Sent(mut sent): Sent<Receipts>,
) -> Result<(StatusCode, Json<Settled>), HttpError> {
    let settlement = sent.settlement(&verb)?;
    let receipts = sent.receipts.iter().enumerate().map(|(at, text)| {
        Receipt::parse(text)
            .ok_or_else(|| ServiceError::invalid(format!("receipts[{at}] is not a valid receipt")))
    });
    let receipts = receipts.collect::<Result<_, _>>()?;
    let (status, failed, error) = match queues::acknowledge(&user, &group, receipts, settlement).await {
        Ok(()) => (StatusCode::OK, Vec::new(), None),
        Err(AckFailure { failed, error }) => (status_of(error.error), failed, Some(error)),
    };
    let failed = failed.into_iter().map(|at| std::mem::take(&mut sent.receipts[at])).collect();
    Ok((status, Json(Settled { failed, failure: error.into() })))
}
