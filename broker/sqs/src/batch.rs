//! What the three batch actions share.

use serde::Deserialize;
use serde_json::{Value, json};

use crate::error::{Error, Kind, Result};

pub(crate) const MAX_ENTRIES: u32 = 10;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Batch<T> {
    pub(crate) queue_url: Option<String>,
    pub(crate) entries: Option<Vec<T>>,
}

pub(crate) fn is_name(text: &str) -> bool {
    (1..=80).contains(&text.len()) && text.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_".contains(&it))
}

/// Checks the number of entries, and their IDs.
pub(crate) fn ids<'a>(
    action: &str,
    ids: impl ExactSizeIterator<Item = &'a Option<String>>,
) -> Result<Vec<String>> {
    match ids.len() {
        0 => {
            return Err(Kind::EmptyBatchRequest
                .because(format!("There should be at least one {action}RequestEntry in the request.")));
        }
        count if count > MAX_ENTRIES as usize => {
            let message =
                format!("Maximum number of entries per request are {MAX_ENTRIES}. You have sent {count}.");
            return Err(Kind::TooManyEntriesInBatchRequest.because(message));
        }
        _ => {}
    }
    let mut known = Vec::new();
    for id in ids {
        let id = id.clone().filter(|it| is_name(it)).ok_or_else(|| {
            Kind::InvalidBatchEntryId.because("A batch entry id can only contain alphanumeric characters, hyphens and underscores. It can be at most 80 letters long.")
        })?;
        if known.contains(&id) {
            return Err(Kind::BatchEntryIdsNotDistinct.because(format!("Id {id} repeated.")));
        }
        known.push(id);
    }
    Ok(known)
}

/// Puts the results of the valid entries back among the errors of the others.
pub(crate) fn merge<T>(
    checked: Vec<Result<()>>,
    results: impl IntoIterator<Item = Result<T>>,
) -> Vec<Result<T>> {
    let mut results = results.into_iter();
    let next = |checked: Result<()>| {
        checked
            .and_then(|()| results.next().unwrap_or_else(|| Err(Kind::InternalFailure.because("no result"))))
    };
    checked.into_iter().map(next).collect()
}

/// Separates the valid entries, for `merge`.
pub(crate) fn split<T>(entries: impl Iterator<Item = Result<T>>) -> (Vec<Result<()>>, Vec<T>) {
    let mut valid = Vec::new();
    (entries.map(|entry| entry.map(|it| valid.push(it))).collect(), valid)
}

/// SDKs retry only a request that fails as a whole, so a fault of the cluster that affects every entry does that.
pub(crate) fn response(ids: Vec<String>, results: Vec<Result<Value>>) -> Result<Value> {
    if let Some(Err(first)) = results.first()
        && results.iter().all(|result| result.as_ref().is_err_and(|error| !error.kind.is_senders_fault()))
    {
        return Err(first.clone());
    }
    let (mut successful, mut failed) = (Vec::new(), Vec::new());
    for (id, result) in ids.into_iter().zip(results) {
        match result {
            Ok(mut fields) => {
                fields["Id"] = id.into();
                successful.push(fields);
            }
            Err(Error { kind, message }) => {
                failed.push(json!({"Id": id, "SenderFault": kind.is_senders_fault(), "Code": kind.code(), "Message": message}));
            }
        }
    }
    Ok(json!({"Successful": successful, "Failed": failed}))
}

/// The result of an action that has one entry.
pub(crate) fn only(mut results: Vec<Result<Value>>) -> Result<Value> {
    results.pop().unwrap_or_else(|| Err(Kind::InternalFailure.because("no result")))
}
