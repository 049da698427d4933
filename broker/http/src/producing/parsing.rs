//! Parses the records of a request, from one JSON document or from JSON lines.

use std::fmt;

use alluvium_formats::{
    records::json::{JsonReader, ListedRecord, ProducedRecord, parse_record},
    text_input::{TextInput, decode_text},
};
use alluvium_protocol::ErrorCode;
use alluvium_service::{error::ServiceError, operations::append::MAX_RECORDS};
use bytes::Bytes;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::value::RawValue;

use super::NewRecords;
use crate::body::{bounded, parse};

/// The limit for all records of a request. A header takes ten times more memory than its JSON.
const MAX_HEADERS: usize = 1_000_000;
/// The shortest JSON of a header: `"":0,`.
const MIN_HEADER_BYTES: usize = 5;

/// A request body that is a bare JSON array of records.
#[derive(Deserialize)]
#[serde(bound = "")]
struct RecordArray<T: DeserializeOwned>(#[serde(deserialize_with = "bounded")] Vec<T>);

/// The body `{"records": [..]}` with its records parsed. `NewRecords` is the same body with each record as raw JSON.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ValidRecords {
    #[serde(deserialize_with = "bounded")]
    records: Vec<ListedRecord>,
}

/// Parses `{"records": [..]}`, or a bare list of records.
pub(crate) fn from_json(body: &[u8]) -> Result<Vec<ProducedRecord>, ServiceError> {
    let is_list = match body.trim_ascii_start().first() {
        Some(first @ (b'[' | b'{')) => *first == b'[',
        _ => decode_text(body).is_ok_and(|text| text.trim_start().starts_with('[')),
    };

    // A body that is too short to have too many headers is parsed in one pass.
    if body.len() <= MAX_HEADERS * MIN_HEADER_BYTES {
        let valid = if is_list {
            parse(body).map(|RecordArray(records)| records)
        } else {
            parse(body).map(|ValidRecords { records }| records)
        };
        if let Ok(records) = valid {
            return Ok(records.into_iter().map(|ListedRecord(record)| record).collect());
        }
    }

    // Otherwise, or after an error, parse one record at a time. That is slower, but can name the invalid record.
    let listed = if is_list {
        parse::<RecordArray<Box<RawValue>>>(body)?.0
    } else {
        parse::<NewRecords>(body)?.records
    };
    collect(listed.into_iter().enumerate().map(|(index, record)| parse_listed(index, &record)))
}

/// Parses one record from each line. It stops at one more record than an append takes, so that the append rejects them.
pub(crate) fn from_lines(body: Bytes) -> Result<Vec<ProducedRecord>, ServiceError> {
    let mut text = TextInput::of_bytes("the body".to_owned(), body).map_err(ServiceError::invalid)?;
    let mut reader = JsonReader::default();

    let lines = std::iter::from_fn(|| reader.next(&mut text).transpose());
    collect(lines.take(MAX_RECORDS + 1).map(|line| match line {
        Ok((_, record)) => Ok(record),
        Err(error) => Err(malformed(format_args!("line {}", error.number), &error.reason)),
    }))
}

fn parse_listed(index: usize, record: &RawValue) -> Result<ProducedRecord, ServiceError> {
    if !record.get().starts_with('{') {
        return Err(ServiceError::invalid(format!(
            "records[{index}] is not an object with 'value' or 'key'"
        )));
    }

    parse_record(record.get().as_bytes())
        .map_err(|reason| malformed(format_args!("records[{index}]"), &reason))
}

/// Collects the records, and fails as soon as they have more than `MAX_HEADERS`.
fn collect(
    records: impl Iterator<Item = Result<ProducedRecord, ServiceError>>,
) -> Result<Vec<ProducedRecord>, ServiceError> {
    let mut all = Vec::with_capacity(records.size_hint().0);
    let mut headers = 0;

    for record in records {
        let record = record?;
        headers += record.headers.len();
        if headers > MAX_HEADERS {
            let reason =
                format!("records[{}]: the request has more than a million headers: split it", all.len());
            return Err(ServiceError::new(ErrorCode::MessageTooLarge, reason));
        }
        all.push(record);
    }
    Ok(all)
}

fn malformed(location: fmt::Arguments<'_>, reason: &str) -> ServiceError {
    ServiceError::invalid(format!("{location}: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_has_at_most_a_million_headers() {
        let record = |count| {
            Ok(ProducedRecord { headers: vec![Default::default(); count], ..ProducedRecord::default() })
        };
        let error = collect([1_000_000, 1].into_iter().map(record)).map(drop).unwrap_err();
        assert!(error.reason.starts_with("records[1]: "), "{}", error.reason);
    }
}
