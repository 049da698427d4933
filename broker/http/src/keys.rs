//! Reads by key, and HTTP preconditions on appends. A key's `ETag` is the offset of its last record.

use alluvium_formats::records::json::ProducedRecord;
use alluvium_service::{
    error::ServiceError,
    operations::{
        keys::{EXPECT, read_key},
        schemas,
        topics::find,
    },
};
use axum::{
    Json,
    http::{HeaderMap, HeaderName, header},
    response::{IntoResponse, Response},
};

use crate::{
    User,
    reading::{Record, Records, with_notes},
};

/// The `ETag` of a key that has no record.
const NO_RECORD: i64 = -1;
/// Headers of a record that are easily mistaken for headers of the request.
const RECORD_HEADERS: [&str; 3] = ["alluvium-expect", "alluvium-expect-end", "alluvium-id"];

pub(super) fn etag(offset: i64) -> [(HeaderName, String); 1] {
    [(header::ETAG, format!("\"{offset}\""))]
}

/// Responds with a page of the records of one key.
pub(super) async fn read(
    user: &User,
    topic: &str,
    key: String,
    offset: Option<&str>,
    limit: usize,
    decodes: bool,
) -> Result<Response, ServiceError> {
    let from = parse_start(offset.unwrap_or_default())?;
    let topic = find(user, topic, /* auto_create */ false).await?;
    let mut history = read_key(user, &topic, key.into(), from, limit).await?;

    let to_decode = if decodes { history.records.iter_mut().collect() } else { Vec::new() };
    // Decodes in place. Each note has a record's schema IDs, or why it could not be decoded.
    let notes = schemas::decode(user, to_decode).await;

    // An incomplete page gets an earlier offset as its ETag, so that a conditional append with that ETag fails.
    let is_complete = history.next > history.last;
    let last_seen = if is_complete { history.last } else { history.next - 1 };

    let records = Records {
        records: with_notes(history.records, notes).map(Record::from).collect(),
        next: format!("{}:{}", history.partition, history.next),
        gaps: Vec::new(),
        complete: Some(is_complete),
    };
    Ok((etag(last_seen), Json(records)).into_response())
}

/// Turns `If-Match` or `If-None-Match` into a condition on the first record. Returns whether there is one.
pub(super) fn add_precondition(
    headers: &HeaderMap,
    records: &mut [ProducedRecord],
) -> Result<bool, ServiceError> {
    if let Some(name) = RECORD_HEADERS.into_iter().find(|name| headers.contains_key(*name)) {
        return Err(ServiceError::invalid(format!(
            "{name} is a record's header: put it into the record's 'headers'"
        )));
    }

    let Some(expected) = expected_offset(headers)? else { return Ok(false) };
    match records {
        [first, rest @ ..] if first.key.is_some() && rest.iter().all(|record| record.key == first.key) => {
            // With the header `alluvium-expect`, the append succeeds only if the key's last record has this offset.
            first.headers.push((EXPECT.into(), Some(expected.to_string().into())));
            Ok(true)
        }
        _ => Err(ServiceError::invalid(
            "a request with If-Match or If-None-Match needs records that all have the same key",
        )),
    }
}

/// Parses the offset at which a read by key starts. `None` stands for the key's last record.
fn parse_start(text: &str) -> Result<Option<i64>, ServiceError> {
    match text {
        "" | "start" => return Ok(Some(0)),
        "-1" => return Ok(None),
        _ => {}
    }

    // The `next` of a response is `PARTITION:OFFSET`.
    let offset = text.rsplit_once(':').map_or(text, |(_, offset)| offset);
    match offset.parse() {
        Ok(offset) if offset >= 0 => Ok(Some(offset)),
        _ => Err(ServiceError::invalid(format!(
            "offset={text:.100}: with a key, it is start, an offset, -1 for the last record, or an earlier response's next"
        ))),
    }
}

/// The offset that the request's precondition expects the key's last record to have.
fn expected_offset(headers: &HeaderMap) -> Result<Option<i64>, ServiceError> {
    let values_of = |name| -> Vec<_> {
        headers.get_all(name).iter().map(|value| String::from_utf8_lossy(value.as_bytes())).collect()
    };
    let if_match = values_of(header::IF_MATCH);
    let if_none_match = values_of(header::IF_NONE_MATCH);

    if if_match.len() + if_none_match.len() > 1 {
        return Err(ServiceError::invalid("a request takes only one If-Match or If-None-Match header"));
    }
    if let Some(tag) = if_match.first() {
        return parse_etag(tag).map(Some);
    }
    match if_none_match.first() {
        None => Ok(None),
        Some(tag) if tag.trim() == "*" => Ok(Some(NO_RECORD)),
        Some(_) => Err(ServiceError::invalid("If-None-Match takes only *")),
    }
}

fn parse_etag(tag: &str) -> Result<i64, ServiceError> {
    // A proxy that compresses a response marks its ETag as weak.
    let offset = tag.trim().trim_start_matches("W/").trim_matches('"');
    match offset.parse() {
        Ok(offset) if offset >= NO_RECORD => Ok(offset),
        _ => Err(ServiceError::invalid(format!(
            "If-Match takes the ETag of a read by key, such as \"12\", not {tag:.100}"
        ))),
    }
}
