//! What the batch actions share: the checks of their entries, and a response with one result per entry.
//!
//! An action on a single message runs as a batch of one entry.

use serde::Deserialize;
use serde_json::{Value, json};

use crate::error::{Error, Kind, Result};

pub(crate) const MAX_ENTRIES: u32 = 10;
/// The longest name of a queue, and the longest ID of an entry.
pub(crate) const MAX_NAME_BYTES: usize = 80;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Batch<T> {
    pub(crate) queue_url: Option<String>,
    pub(crate) entries: Option<Vec<T>>,
}

/// Remembers which entries of a batch are invalid, while the valid ones are executed.
pub(crate) struct EntryChecks(Vec<Result<()>>);

impl EntryChecks {
    /// Returns the checks of all entries, and the entries that are valid.
    pub(crate) fn split<T>(entries: impl Iterator<Item = Result<T>>) -> (Self, Vec<T>) {
        let mut checks = Vec::new();
        let mut valid = Vec::new();
        for entry in entries {
            match entry {
                Ok(entry) => {
                    valid.push(entry);
                    checks.push(Ok(()));
                }
                Err(error) => checks.push(Err(error)),
            }
        }
        (Self(checks), valid)
    }

    /// Puts the results of the valid entries back among the errors of the others.
    pub(crate) fn merge(self, mut results: impl Iterator<Item = Result<Value>>) -> Vec<Result<Value>> {
        let result_of = |check: Result<()>| match check {
            Ok(()) => results.next().unwrap_or_else(|| Err(no_result())),
            Err(error) => Err(error),
        };
        self.0.into_iter().map(result_of).collect()
    }
}

/// Checks the number of entries and their IDs, and returns the IDs.
pub(crate) fn check_ids<'a>(
    action: &str,
    ids: impl ExactSizeIterator<Item = &'a Option<String>>,
) -> Result<Vec<String>> {
    let count = ids.len();
    if count == 0 {
        let message = format!("There should be at least one {action}RequestEntry in the request.");
        return Err(Kind::EmptyBatchRequest.because(message));
    }
    if count > MAX_ENTRIES as usize {
        let message =
            format!("Maximum number of entries per request are {MAX_ENTRIES}. You have sent {count}.");
        return Err(Kind::TooManyEntriesInBatchRequest.because(message));
    }

    let mut checked: Vec<String> = Vec::new();
    for id in ids {
        let Some(id) = id.as_ref().filter(|id| is_valid_name(id)) else {
            let message = "A batch entry id can only contain alphanumeric characters, hyphens and underscores. \
                           It can be at most 80 letters long.";
            return Err(Kind::InvalidBatchEntryId.because(message));
        };
        if checked.contains(id) {
            return Err(Kind::BatchEntryIdsNotDistinct.because(format!("Id {id} repeated.")));
        }
        checked.push(id.clone());
    }
    Ok(checked)
}

/// Builds the response of a batch action from the results of its entries.
///
/// If all entries have failed through a fault of the cluster, the whole request fails, because SDKs retry only then.
pub(crate) fn response(ids: Vec<String>, results: Vec<Result<Value>>) -> Result<Value> {
    let is_cluster_fault =
        |result: &Result<Value>| result.as_ref().is_err_and(|error| !error.kind.is_senders_fault());
    if let Some(Err(first)) = results.first()
        && results.iter().all(is_cluster_fault)
    {
        return Err(first.clone());
    }

    let mut successful = Vec::new();
    let mut failed = Vec::new();
    for (id, result) in ids.into_iter().zip(results) {
        match result {
            Ok(mut fields) => {
                fields["Id"] = id.into();
                successful.push(fields);
            }
            Err(Error { kind, message }) => failed.push(json!({
                "Id": id,
                "SenderFault": kind.is_senders_fault(),
                "Code": kind.code(),
                "Message": message,
            })),
        }
    }
    Ok(json!({"Successful": successful, "Failed": failed}))
}

/// The result of an action that has one entry.
pub(crate) fn single_result(mut results: Vec<Result<Value>>) -> Result<Value> {
    results.pop().unwrap_or_else(|| Err(no_result()))
}

/// Whether `text` is valid as the ID of an entry, or as the name of a queue without its `.fifo`.
pub(crate) fn is_valid_name(text: &str) -> bool {
    (1..=MAX_NAME_BYTES).contains(&text.len()) && text.bytes().all(is_name_character)
}

pub(crate) fn is_name_character(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_')
}

fn no_result() -> Error {
    Kind::InternalFailure.because("no result")
}
