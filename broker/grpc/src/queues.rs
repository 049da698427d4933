//! `Receive` and `Settle` of the service `Queues`.

use std::{collections::BTreeMap, mem::take};

use alluvium_protocol::ErrorCode;
use alluvium_service::{
    caller::Caller,
    error::ServiceError,
    operations::queues::{self, AckFailure, Receipt, ReceiveOptions, Report, acquire},
};
use consumer_groups::share::queue::{AckType, receipts::Settlement};
use futures_util::{StreamExt, stream};
use tokio::time::{Duration, timeout};

use crate::{
    call::{User, wait_of},
    messages::{
        Action, Delivery, Failure, ReceiveRequest, ReceiveResponse, Record, SettleRequest, SettleResponse,
        Verdict,
    },
    records::{RESPONSE_BYTES, RESPONSE_RECORDS},
};

/// Verdicts that differ in their partition, action, reason or duration are separate operations, of which this many run at a time.
const CONCURRENT_SETTLEMENTS: usize = 64;
/// So is a verdict with a larger result or progress, which would fail the others if it exceeded a limit.
const SHARED_RESULT_BYTES: usize = 64 << 10;
const SHARED_PROGRESS_BYTES: usize = 256;
/// What a verdict takes while it is applied, besides its request.
pub(crate) const VERDICT_BYTES: usize = 800;
/// A partition without a leader must not delay the next renewal until the locks on the others have expired.
pub(crate) const RENEW_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) async fn receive(user: &User, request: ReceiveRequest) -> Result<ReceiveResponse, ServiceError> {
    let ReceiveRequest { queue, topic, limit, wait_ms, lock_ms } = request;
    if queue.is_empty() {
        return Err(ServiceError::invalid("the request names no queue"));
    }
    let max_records = (limit as usize).clamp(1, RESPONSE_RECORDS);
    let options =
        ReceiveOptions { max_records, max_bytes: 2 * RESPONSE_BYTES, max_wait: wait_of(wait_ms), lock_ms };
    let topic = if topic.is_empty() { &queue } else { &topic };
    let mut received = acquire(user, queue.clone(), topic, options, || user.check().is_ok()).await?;

    let deliveries = received.records.drain(..).map(|it| Delivery {
        record: Some(Record::new(it.record, Default::default())),
        receipt: it.receipt.to_string(),
        delivery_count: it.delivery_count.into(),
    });
    Ok(ReceiveResponse { deliveries: deliveries.collect(), lock_ms: received.lock_ms })
}

pub(crate) async fn settle(
    user: &User,
    SettleRequest { queue, verdicts }: SettleRequest,
) -> Result<SettleResponse, ServiceError> {
    validate(&verdicts)?;
    let failures = apply(user, &queue, verdicts).await?;
    // A response with failures is a success for the client's library, so it is kept for what concerns single records.
    match failures.iter().find(|(error, _)| *error != ErrorCode::InvalidRecordState) {
        Some((error, failure)) => Err(ServiceError::new(*error, &*failure.message)),
        None => Ok(SettleResponse { failures: failures.into_iter().map(|it| it.1).collect() }),
    }
}

fn ack_type_of(verdict: &Verdict) -> Result<AckType, &'static str> {
    let (has_reason, has_duration, has_result) =
        (verdict.reason.is_some(), verdict.duration_ms.is_some(), verdict.result.is_some());
    match verdict.action() {
        Action::Unspecified => Err("it has no action"),
        Action::Ack | Action::Renew if has_reason => Err("only RELEASE and REJECT take a reason"),
        Action::Ack | Action::Reject if has_duration => Err("only RELEASE and RENEW take a duration"),
        _ if verdict.duration_ms.is_some_and(i64::is_negative) => Err("its duration is negative"),
        Action::Ack => Ok(AckType::Accept),
        _ if has_result => Err("only ACK takes a result"),
        Action::Release => Ok(AckType::Release),
        Action::Reject => Ok(AckType::Reject),
        Action::Renew => Ok(AckType::Renew),
    }
}

fn parse(at: usize, verdict: &Verdict) -> Result<(AckType, Receipt), ServiceError> {
    let invalid = |reason| ServiceError::invalid(format!("verdicts[{at}]: {reason}"));
    let ack_type = ack_type_of(verdict).map_err(invalid)?;
    Ok((ack_type, Receipt::parse(&verdict.receipt).ok_or_else(|| invalid("its receipt is not valid"))?))
}

/// Checks the verdicts of one request.
pub(crate) fn validate(verdicts: &[Verdict]) -> Result<(), ServiceError> {
    if verdicts.len() > RESPONSE_RECORDS {
        let reason =
            format!("the request has {} verdicts, and the limit is {RESPONSE_RECORDS}", verdicts.len());
        return Err(ServiceError::new(ErrorCode::MessageTooLarge, reason));
    }
    verdicts.iter().enumerate().try_for_each(|(at, it)| parse(at, it).map(drop))
}

/// Applies verdicts, and returns those that failed. Of several for one receipt the last counts, but RENEW replaces no other action.
pub(crate) async fn apply(
    caller: &Caller,
    queue: &str,
    verdicts: Vec<Verdict>,
) -> Result<Vec<(ErrorCode, Failure)>, ServiceError> {
    let _memory = caller.budget().charge(verdicts.len() * VERDICT_BYTES);
    let mut last = BTreeMap::<String, (_, AckType, Receipt)>::new();
    for (at, mut verdict) in verdicts.into_iter().enumerate() {
        let (ack_type, mut receipt) = parse(at, &verdict)?;
        if ack_type == AckType::Renew && last.get(&verdict.receipt).is_some_and(|it| it.1 != AckType::Renew) {
            continue;
        }
        let is_large = verdict.result.as_ref().is_some_and(|it| it.len() > SHARED_RESULT_BYTES)
            || verdict.progress.as_ref().is_some_and(|it| it.len() > SHARED_PROGRESS_BYTES);
        // Only a job takes these, and the error must not fail the verdicts without them.
        let has_report = verdict.result.is_some() || verdict.progress.is_some();
        receipt.report = Report { result: verdict.result, progress: verdict.progress };
        // The partition stands between the member and the offset.
        let partition =
            verdict.receipt.split_once('.').and_then(|it| Some(it.1.rsplit_once('.')?.0.to_owned()));
        let terms = (
            (verdict.action, partition, has_report, is_large.then_some(at)),
            verdict.duration_ms,
            verdict.reason,
        );
        last.insert(take(&mut verdict.receipt), (terms, ack_type, receipt));
    }
    let mut groups = BTreeMap::<_, (_, Vec<_>, Vec<_>)>::new();
    for (text, (terms, ack_type, receipt)) in last {
        let (_, texts, receipts) = groups.entry(terms).or_insert_with(|| (ack_type, Vec::new(), Vec::new()));
        texts.push(text);
        receipts.push(receipt);
    }
    let settle = |((_, delay_ms, reason), (ack_type, mut texts, receipts)): (_, (_, Vec<String>, _))| async move {
        let settlement = Settlement { ack_type: Some(ack_type), delay_ms, reason };
        let result = queues::acknowledge(caller, queue, receipts, settlement);
        let result = match ack_type {
            AckType::Renew => timeout(RENEW_TIMEOUT, result).await.unwrap_or_else(|_| {
                let failed = (0..texts.len()).collect();
                let error = ErrorCode::RequestTimedOut.into();
                Err(AckFailure { failed, cancelled: Vec::new(), error })
            }),
            _ => result.await,
        };
        let Err(AckFailure { failed, mut cancelled, error }) = result else { return Vec::new() };
        cancelled.sort_unstable();
        let failure = |at: usize| Failure {
            receipt: take(&mut texts[at]),
            error: error.error.name().to_owned(),
            message: error.reason.clone(),
            cancelled: cancelled.binary_search(&at).is_ok(),
        };
        failed.into_iter().map(failure).map(|it| (error.error, it)).collect()
    };
    let settlements: Vec<_> = groups.into_iter().map(settle).collect();
    Ok(stream::iter(settlements).buffer_unordered(CONCURRENT_SETTLEMENTS).concat().await)
}
