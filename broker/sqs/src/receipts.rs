//! The actions that take receipt handles: `DeleteMessage`, `ChangeMessageVisibility`, and their batch forms.

use std::slice;

use alluvium_protocol::ErrorCode;
use alluvium_service::{
    error::ServiceError,
    operations::{queues::Receipt, sqs},
};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    attributes::MAX_VISIBILITY_TIMEOUT,
    batch::{self, Batch, EntryChecks},
    error::{Error, Kind, Result, check_range, invalid, missing},
    request::{Request, queue_name},
};

/// The parameters of an action on one message, or an entry of a batch.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Entry {
    queue_url: Option<String>,
    id: Option<String>,
    receipt_handle: Option<String>,
    visibility_timeout: Option<i64>,
}

pub(crate) async fn delete_one(request: &Request) -> Result<Value> {
    let entry: Entry = request.parse()?;
    batch::single_result(delete(request, &entry.queue_url, slice::from_ref(&entry)).await?)
}

pub(crate) async fn delete_batch(request: &Request) -> Result<Value> {
    let Batch::<Entry> { queue_url, entries } = request.parse()?;
    let entries = entries.unwrap_or_default();

    let ids = batch::check_ids("DeleteMessageBatch", entries.iter().map(|entry| &entry.id))?;
    batch::response(ids, delete(request, &queue_url, &entries).await?)
}

pub(crate) async fn change_one(request: &Request) -> Result<Value> {
    let entry: Entry = request.parse()?;
    batch::single_result(change_visibility(request, &entry.queue_url, slice::from_ref(&entry)).await?)
}

pub(crate) async fn change_batch(request: &Request) -> Result<Value> {
    let Batch::<Entry> { queue_url, entries } = request.parse()?;
    let entries = entries.unwrap_or_default();

    let ids = batch::check_ids("ChangeMessageVisibilityBatch", entries.iter().map(|entry| &entry.id))?;
    batch::response(ids, change_visibility(request, &queue_url, &entries).await?)
}

async fn delete(
    request: &Request,
    queue_url: &Option<String>,
    entries: &[Entry],
) -> Result<Vec<Result<Value>>> {
    let queue = sqs::find(request, queue_name(queue_url)?).await?;
    let (checks, receipts) = EntryChecks::split(entries.iter().map(Entry::receipt));

    let settled = sqs::delete_messages(request, &queue, receipts).await?;

    let not_in_flight = invalid("ReceiptHandle", "given", "The receipt handle has expired");
    Ok(checks.merge(settled.into_iter().map(|result| entry_result(result, &not_in_flight))))
}

async fn change_visibility(
    request: &Request,
    queue_url: &Option<String>,
    entries: &[Entry],
) -> Result<Vec<Result<Value>>> {
    let queue = sqs::find(request, queue_name(queue_url)?).await?;
    let (checks, changes) = EntryChecks::split(entries.iter().map(Entry::receipt_and_timeout));

    let settled = sqs::change_visibility(request, &queue, &changes).await?;

    let not_in_flight = Kind::MessageNotInflight
        .because("The message is not in flight: it was deleted, or its visibility timeout has ended.");
    Ok(checks.merge(settled.into_iter().map(|result| entry_result(result, &not_in_flight))))
}

impl Entry {
    fn receipt(&self) -> Result<Receipt> {
        let handle = self.receipt_handle.as_deref().ok_or_else(|| missing("ReceiptHandle"))?;
        Receipt::parse(handle).ok_or_else(invalid_handle)
    }

    /// The receipt, and the new visibility timeout in seconds.
    fn receipt_and_timeout(&self) -> Result<(Receipt, u32)> {
        let timeout = check_range("VisibilityTimeout", self.visibility_timeout, 0, MAX_VISIBILITY_TIMEOUT)?;
        let receipt = self.receipt()?;
        let timeout = timeout.ok_or_else(|| missing("VisibilityTimeout"))?;
        Ok((receipt, timeout))
    }
}

/// Converts the service's result for one receipt. `not_in_flight` is the error for a message whose lock has ended.
fn entry_result(settled: std::result::Result<(), ServiceError>, not_in_flight: &Error) -> Result<Value> {
    let Err(error) = settled else { return Ok(json!({})) };

    match error.error {
        ErrorCode::InvalidRequest => Err(invalid_handle()),
        ErrorCode::InvalidRecordState => Err(not_in_flight.clone()),
        _ => Err(error.into()),
    }
}

fn invalid_handle() -> Error {
    Kind::ReceiptHandleIsInvalid.because("The input receipt handle is invalid.")
}
