//! Reads by key, and HTTP preconditions on appends. A key's `ETag` is the offset of its last record.

use alluvium_formats::records::json::ProducedRecord;
use alluvium_service::{
    error::ServiceError,
    operations::{
        keys::{EXPECT, read_key},
        topics::find,
    },
};
use axum::{
    Json,
    http::{HeaderMap, HeaderName, header},
    response::{IntoResponse, Response},
};

use super::{
    User,
    reading::{Record, Records},
};

pub(super) fn etag(offset: i64) -> [(HeaderName, String); 1] {
    [(header::ETAG, format!("\"{offset}\""))]
}
use crate::reading::with_notes;
use alluvium_service::operations::schemas;

pub(super) async fn read(
    user: &User,
    topic: &str,
    key: String,
    offset: Option<&str>,
    limit: usize,
    decodes: bool,
) -> Result<Response, ServiceError> {
    let from = match offset.unwrap_or_default() {
        "" | "start" => Some(0),
        "-1" => None,
        text => Some(text.rsplit(':').next().and_then(|it| it.parse().ok()).filter(|it| *it >= 0).ok_or_else(|| {
            ServiceError::invalid(format!(
                "offset={text:.100}: with a key, it is start, an offset, -1 for the last record, or an earlier response's next"
            ))
        })?),
    };
    let mut history = read_key(user, &*find(user, topic, false).await?, key.into(), from, limit).await?;
    let to_decode = if decodes { history.records.iter_mut().collect() } else { Vec::new() };
    let notes = schemas::decode(user, to_decode).await;
    let is_complete = history.next > history.last;
    // A client that has not seen the whole history must not be able to append to it.
    let seen = if is_complete { history.last } else { history.next - 1 };
    let records = Records {
        records: with_notes(history.records, notes).map(Record::from).collect(),
        next: format!("{}:{}", history.partition, history.next),
        gaps: Vec::new(),
        complete: Some(is_complete),
    };
    Ok((etag(seen), Json(records)).into_response())
}

/// Turns `If-Match` or `If-None-Match` into a condition on the first record. Returns whether there is one.
pub(super) fn add_precondition(
    headers: &HeaderMap,
    records: &mut [ProducedRecord],
) -> Result<bool, ServiceError> {
    if let Some(name) = ["alluvium-expect", "alluvium-expect-end", "alluvium-id"]
        .into_iter()
        .find(|it| headers.contains_key(*it))
    {
        return Err(ServiceError::invalid(format!(
            "{name} is a record's header: put it into the record's 'headers'"
        )));
    }
    let values = |name| -> Vec<_> {
        headers.get_all(name).iter().map(|value| String::from_utf8_lossy(value.as_bytes())).collect()
    };
    let expected = match (&values(header::IF_MATCH)[..], &values(header::IF_NONE_MATCH)[..]) {
        ([], []) => return Ok(false),
        // A proxy that compresses a response marks its ETag as weak.
        ([tag], []) => tag
            .trim()
            .trim_start_matches("W/")
            .trim_matches('"')
            .parse()
            .ok()
            .filter(|it| *it >= -1)
            .ok_or_else(|| {
                format!("If-Match takes the ETag of a read by key, such as \"12\", not {tag:.100}")
            }),
        ([], [any]) if any.trim() == "*" => Ok(-1_i64),
        ([], [_]) => Err("If-None-Match takes only *".to_owned()),
        _ => Err("a request takes only one If-Match or If-None-Match header".to_owned()),
    };
    let expected = expected.map_err(ServiceError::invalid)?;
    match records {
        [first, rest @ ..] if first.key.is_some() && rest.iter().all(|it| it.key == first.key) => {
            first.headers.push((EXPECT.into(), Some(expected.to_string().into())));
            Ok(true)
        }
        _ => Err(ServiceError::invalid(
            "a request with If-Match or If-None-Match needs records that all have the same key",
        )),
    }
}
