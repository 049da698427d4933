//! Checks and applies verdicts: a client's acknowledgements, releases, rejections and renewals of the records of a queue.
//! A verdict names its record by the *receipt* of the delivery. Verdicts that are alike are applied in one operation.

use std::{collections::BTreeMap, mem, time::Duration};

use alluvium_protocol::ErrorCode;
use alluvium_service::{
    caller::Caller,
    error::ServiceError,
    operations::queues::{AckFailure, Receipt, Report, acknowledge},
};
use consumer_groups::share::queue::{AckType, receipts::Settlement};
use futures_util::{StreamExt, stream};
use tokio::time::timeout;

use crate::{
    messages::{Action, Failure, Verdict},
    records::MAX_RESPONSE_RECORDS,
};

/// The memory of a verdict while it is applied, besides its request.
pub(crate) const VERDICT_BYTES: usize = 800;
/// How long a renewal may take. A partition without a leader must not delay the next renewal until the locks on the
/// others have expired.
pub(crate) const RENEW_TIMEOUT: Duration = Duration::from_secs(10);
/// How many groups of verdicts are applied at a time.
const MAX_CONCURRENT_GROUPS: usize = 64;
/// A verdict with a larger result or progress is applied alone, because it would fail the others of its group if it
/// exceeded a limit.
const MAX_GROUPED_RESULT_BYTES: usize = 64 << 10;
const MAX_GROUPED_PROGRESS_BYTES: usize = 256;

/// A verdict that had no effect.
pub(crate) struct FailedVerdict {
    pub(crate) code: ErrorCode,
    pub(crate) failure: Failure,
}

impl FailedVerdict {
    /// Whether the client has lost the record. After any other error, it may still hold the lock.
    pub(crate) fn is_lock_lost(&self) -> bool {
        self.code == ErrorCode::InvalidRecordState
    }
}

/// Checks the verdicts of one request.
pub(crate) fn validate(verdicts: &[Verdict]) -> Result<(), ServiceError> {
    if verdicts.len() > MAX_RESPONSE_RECORDS {
        let reason =
            format!("the request has {} verdicts, and the limit is {MAX_RESPONSE_RECORDS}", verdicts.len());
        return Err(ServiceError::new(ErrorCode::MessageTooLarge, reason));
    }

    for (index, verdict) in verdicts.iter().enumerate() {
        parse(index, verdict)?;
    }
    Ok(())
}

/// Applies verdicts, and returns those that failed.
///
/// Of several verdicts for one receipt, the last counts, but RENEW replaces no other action.
pub(crate) async fn apply(
    caller: &Caller,
    queue: &str,
    verdicts: Vec<Verdict>,
) -> Result<Vec<FailedVerdict>, ServiceError> {
    let _memory = caller.budget().charge(verdicts.len() * VERDICT_BYTES);
    let groups = group_by_terms(last_by_receipt(verdicts)?);

    let settlements: Vec<_> =
        groups.into_iter().map(|(terms, group)| apply_group(caller, queue, terms, group)).collect();
    Ok(stream::iter(settlements).buffer_unordered(MAX_CONCURRENT_GROUPS).concat().await)
}

/// What verdicts must have in common to be applied in one operation.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Terms {
    action: i32,
    partition: Option<String>,
    /// Whether the verdict has a result or progress. Only a job takes these, and the error for another record must not
    /// fail the verdicts without them.
    has_report: bool,
    /// The index of a verdict that must be applied alone.
    lone_index: Option<usize>,
    duration_ms: Option<i64>,
    reason: Option<String>,
}

struct ParsedVerdict {
    terms: Terms,
    ack_type: AckType,
    receipt: Receipt,
}

/// The verdicts that have the same `Terms`.
struct Group {
    ack_type: AckType,
    receipts: Vec<Receipt>,
    /// The receipts as the client has sent them, in the same order.
    receipt_texts: Vec<String>,
}

/// Parses the verdicts, and returns the one that counts for each receipt.
fn last_by_receipt(verdicts: Vec<Verdict>) -> Result<BTreeMap<String, ParsedVerdict>, ServiceError> {
    let mut last = BTreeMap::<String, ParsedVerdict>::new();

    for (index, verdict) in verdicts.into_iter().enumerate() {
        let (ack_type, mut receipt) = parse(index, &verdict)?;
        let Verdict { receipt: receipt_text, action, reason, duration_ms, result, progress } = verdict;

        if ack_type == AckType::Renew
            && last.get(&receipt_text).is_some_and(|earlier| earlier.ack_type != AckType::Renew)
        {
            continue;
        }

        let is_large = result.as_ref().is_some_and(|result| result.len() > MAX_GROUPED_RESULT_BYTES)
            || progress.as_ref().is_some_and(|progress| progress.len() > MAX_GROUPED_PROGRESS_BYTES);
        let terms = Terms {
            action,
            partition: partition_of(&receipt_text).map(str::to_owned),
            has_report: result.is_some() || progress.is_some(),
            lone_index: is_large.then_some(index),
            duration_ms,
            reason,
        };

        receipt.report = Report { result, progress };
        last.insert(receipt_text, ParsedVerdict { terms, ack_type, receipt });
    }
    Ok(last)
}

fn group_by_terms(verdicts: BTreeMap<String, ParsedVerdict>) -> BTreeMap<Terms, Group> {
    let mut groups = BTreeMap::<Terms, Group>::new();

    for (receipt_text, ParsedVerdict { terms, ack_type, receipt }) in verdicts {
        let group = groups.entry(terms).or_insert_with(|| Group {
            ack_type,
            receipts: Vec::new(),
            receipt_texts: Vec::new(),
        });
        group.receipts.push(receipt);
        group.receipt_texts.push(receipt_text);
    }
    groups
}

/// Applies the verdicts of a group in one operation, and returns those that failed.
async fn apply_group(caller: &Caller, queue: &str, terms: Terms, group: Group) -> Vec<FailedVerdict> {
    let Group { ack_type, receipts, mut receipt_texts } = group;
    let settlement =
        Settlement { ack_type: Some(ack_type), delay_ms: terms.duration_ms, reason: terms.reason };

    let acknowledging = acknowledge(caller, queue, receipts, settlement);
    let result = if ack_type == AckType::Renew {
        timeout(RENEW_TIMEOUT, acknowledging)
            .await
            .unwrap_or_else(|_| Err(all_timed_out(receipt_texts.len())))
    } else {
        acknowledging.await
    };
    let Err(AckFailure { failed, mut cancelled, error }) = result else { return Vec::new() };

    cancelled.sort_unstable();
    let mut failed_verdicts = Vec::with_capacity(failed.len());
    for index in failed {
        let failure = Failure {
            receipt: mem::take(&mut receipt_texts[index]),
            error: error.error.name().to_owned(),
            message: error.reason.clone(),
            cancelled: cancelled.binary_search(&index).is_ok(),
        };
        failed_verdicts.push(FailedVerdict { code: error.error, failure });
    }
    failed_verdicts
}

fn all_timed_out(receipt_count: usize) -> AckFailure {
    AckFailure {
        failed: (0..receipt_count).collect(),
        cancelled: Vec::new(),
        error: ErrorCode::RequestTimedOut.into(),
    }
}

/// Checks a verdict. The error names it by its `index` in the request.
fn parse(index: usize, verdict: &Verdict) -> Result<(AckType, Receipt), ServiceError> {
    let invalid = |reason: &str| ServiceError::invalid(format!("verdicts[{index}]: {reason}"));

    let ack_type = ack_type_of(verdict).map_err(invalid)?;
    let receipt = Receipt::parse(&verdict.receipt).ok_or_else(|| invalid("its receipt is not valid"))?;
    Ok((ack_type, receipt))
}

/// Converts a verdict's action, and checks that its other fields suit that action.
fn ack_type_of(verdict: &Verdict) -> Result<AckType, &'static str> {
    let action = verdict.action();
    let ack_type = match action {
        Action::Unspecified => return Err("it has no action"),
        Action::Ack => AckType::Accept,
        Action::Release => AckType::Release,
        Action::Reject => AckType::Reject,
        Action::Renew => AckType::Renew,
    };

    if verdict.reason.is_some() && !matches!(action, Action::Release | Action::Reject) {
        return Err("only RELEASE and REJECT take a reason");
    }
    if verdict.duration_ms.is_some() && !matches!(action, Action::Release | Action::Renew) {
        return Err("only RELEASE and RENEW take a duration");
    }
    if verdict.duration_ms.is_some_and(i64::is_negative) {
        return Err("its duration is negative");
    }
    if verdict.result.is_some() && action != Action::Ack {
        return Err("only ACK takes a result");
    }
    Ok(ack_type)
}

/// The part of a receipt, `MEMBER.PARTITION.OFFSET`, that names its partition.
fn partition_of(receipt_text: &str) -> Option<&str> {
    let (_member, rest) = receipt_text.split_once('.')?;
    let (partition, _offset) = rest.rsplit_once('.')?;
    Some(partition)
}
