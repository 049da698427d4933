//! Producing records over HTTP.

use alluvium_formats::{
    records::json::{JsonReader, ListedRecord, NO_VALUE, ProducedRecord, parse_record},
    text_input::{TextInput, decode_text},
};
use alluvium_protocol::ErrorCode;
use alluvium_schemas::{Encoders, JsonStyle, wire::Part};
use alluvium_service::{
    error::ServiceError,
    operations::{
        append::{AppendedRecords, MAX_RECORDS, WithinQuota, append, single_use_producer_id},
        schemas,
        topics::find,
    },
};
use axum::{
    Extension, Json,
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::value::RawValue;

use super::{
    User,
    body::{bounded, parse},
    failure::{Cause, status_of},
    keys::{add_precondition, etag},
};
use crate::{admin::pages::text, failure::HttpError};
use crate::{
    openapi::routes,
    parameters::{Path, Query},
};

routes! {
    post "/v1/topics/{topic}/records" => produce,
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct NewRecords {
    /// Each record has a `value` and optionally `key`, `headers`, `timestamp` and `partition`. A key or value is a
    /// string, `{"base64": ".."}` or null; any other JSON value is stored as JSON text.
    #[serde(deserialize_with = "bounded")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<Object>, example = json!([{"key": "k", "value": "v", "headers": {"alluvium-delay": "5s"}}])))]
    records: Vec<Box<RawValue>>,
}

/// A request body that is a bare JSON array of records.
#[derive(Deserialize)]
#[serde(bound = "")]
struct RecordArray<T: DeserializeOwned>(#[serde(deserialize_with = "bounded")] Vec<T>);

/// `NewRecords`, if all of them are valid.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ValidRecords {
    #[serde(deserialize_with = "bounded")]
    records: Vec<ListedRecord>,
}

const MAX_HEADERS: usize = 1_000_000;
/// The shortest JSON of a header: `"":0,`.
const MIN_HEADER_BYTES: usize = 5;

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
struct Defaults {
    /// Default key for records that have none.
    key: Option<String>,
    /// Default partition for records that do not specify one.
    partition: Option<i32>,
    /// Encode the JSON values with this schema: an ID, or `latest` for the subject `TOPIC-value`.
    schema: Option<String>,
    /// The Protobuf message of the values. The default is the schema's first.
    message: Option<String>,
    /// The same for the keys.
    key_schema: Option<String>,
    key_message: Option<String>,
}

impl Defaults {
    async fn encoders(&self, user: &User, topic: &str) -> Result<Encoders, ServiceError> {
        let find = async |part: Part, schema: &Option<String>, message: &Option<String>| match schema {
            Some(wanted) => Ok(Some(
                schemas::encoder(user, &part.subject_of(topic), wanted, message.as_deref(), JsonStyle::Plain)
                    .await?,
            )),
            None if message.is_some() => {
                Err(ServiceError::invalid("a message can only be chosen together with a schema"))
            }
            None => Ok(None),
        };
        Ok(Encoders {
            key: find(Part::Key, &self.key_schema, &self.key_message).await?,
            value: find(Part::Value, &self.schema, &self.message).await?,
        })
    }
}

/// The result of a produce request, with one entry in `offsets` per record, in request order.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub(super) struct Produced {
    offsets: Vec<Placed>,
    /// The first error, if any record has no offset.
    #[serde(flatten)]
    failure: Cause,
    /// With status 412: the offset of the key's last record (-1 if it has none), or the partition's end offset.
    #[serde(skip_serializing_if = "Option::is_none")]
    actual: Option<i64>,
    /// The positions of the records that were not stored, because an earlier record has their ID. Their offsets are
    /// those of the earlier records.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(required = false))]
    duplicates: Vec<usize>,
    /// Warnings about likely mistakes in the request.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(required = false))]
    warnings: Vec<String>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct Placed {
    partition: i32,
    /// Null if the write was not acknowledged.
    offset: Option<i64>,
}

impl Produced {
    pub(super) fn of(appended: AppendedRecords, warnings: Vec<String>) -> (StatusCode, Json<Self>) {
        let AppendedRecords { results, duplicates, conflict } = appended;
        let error = results.iter().find_map(|(_, result)| result.clone().err());
        let offsets = results
            .into_iter()
            .map(|(partition, offset)| Placed { partition, offset: offset.ok() })
            .collect();
        let status = match conflict {
            Some(_) => StatusCode::PRECONDITION_FAILED,
            None => error.as_ref().map_or(StatusCode::OK, |it| status_of(it.error)),
        };
        (
            status,
            Json(Self {
                offsets,
                failure: error.into(),
                actual: conflict.map(|it| it.actual),
                duplicates,
                warnings,
            }),
        )
    }
}

/// Append records; responds once a majority of replicas have them on disk
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/topics/{topic}/records",
    params(Defaults, ("Idempotency-Key" = Option<String>, Header, description = "Repeating a request with the same key does not store its records again"),
        ("If-Match" = Option<String>, Header, description = "Append only if this is the ETag of the records' key"),
        ("If-None-Match" = Option<String>, Header, description = "With *, append only if the records' key has no record")),
    request_body(content((NewRecords = "application/json"), (String = "application/x-ndjson"), ("application/octet-stream"))),
    responses((status = 200, body = Produced), (status = 412, body = Produced), (status = "default", body = crate::Failure))))]
async fn produce(
    user: User,
    Path(topic): Path<String>,
    Query(defaults): Query<Defaults>,
    Extension(within_quota): Extension<WithinQuota>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response, HttpError> {
    let kind = text(&headers, header::CONTENT_TYPE)
        .split(';')
        .next()
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase();
    let (mut warnings, mut format) = (Vec::new(), None);
    let mut records = match kind.as_str() {
        ""
        | "application/json"
        | "application/x-www-form-urlencoded"
        | "application/vnd.kafka.json.v2+json" => from_json(&body)?,
        lines if ["ndjson", "jsonl", "jsonlines", "json-lines"].iter().any(|end| lines.ends_with(end)) => {
            from_lines(body.clone())?
        }
        form if form.starts_with("multipart/form-data") => {
            let reason = "the body is a multipart form: send a file with curl --data-binary @FILE, and its own Content-Type";
            return Err(ServiceError::new(ErrorCode::UnsupportedForMessageFormat, reason).into());
        }
        proxy if proxy.starts_with("application/vnd.kafka.") => {
            return Err(ServiceError::new(
                ErrorCode::UnsupportedForMessageFormat,
                format!("{proxy:.100} is for REST Proxy's path /topics/{topic:.250}"),
            )
            .into());
        }
        // A browser's `fetch` sends any string body as text/plain, so this is probably mislabelled JSON.
        "text/plain" if parse::<NewRecords>(&body).is_ok() => {
            return Err(ServiceError::invalid(
                "the body is a list of records: use Content-Type: application/json, or application/octet-stream to \
                 store it as one record",
            ).into());
        }
        other => {
            if ["text/csv", "text/tab-separated-values"].contains(&other) {
                warnings.push("the whole table is the value of one record; 'alluvium produce --csv' makes a record of each row".to_owned());
            }
            if other == "text/plain" && from_json(&body).is_ok_and(|listed| !listed.is_empty()) {
                warnings.push("the whole list is the value of one record; Content-Type: application/json makes a record of each element".to_owned());
            }
            // With an idempotency key, the producer ID is a hash of the request. The same body would yield different
            // records if sent as JSON, so that request must not count as a retry of this one. A format label in the
            // hash keeps the two apart.
            format =
                body.trim_ascii_start().first().filter(|first| b"{[".contains(first)).map(|_| "one value");
            vec![ProducedRecord { value: Some(body.clone()), ..ProducedRecord::default() }]
        }
    };
    warnings.extend(warnings_of(&records));
    let encoders = defaults.encoders(&user, &topic).await?;
    let key = defaults.key.map(Bytes::from);
    for record in &mut records {
        (record.key, record.partition) =
            (record.key.take().or(key.clone()), record.partition.or(defaults.partition));
    }
    let mut records = schemas::encode(&user, encoders, records).await?;
    let is_conditional = add_precondition(&headers, &mut records)?;
    // The same records under another condition are another request.
    let condition = if is_conditional {
        records.first().and_then(|record| str::from_utf8(record.headers.last()?.1.as_ref()?).ok())
    } else {
        None
    };
    let producer = producer_id(&user, &headers, &body, key.as_deref(), condition.or(format));
    // A topic that is created here would have no key index.
    let topic = find(&user, &topic, !records.is_empty() && !is_conditional).await?;
    let (status, produced) =
        Produced::of(append(&user, within_quota, &topic, &records, producer).await?, warnings);
    let last = produced.actual.or_else(|| produced.offsets.iter().map(|it| it.offset).max().flatten());
    let tag = if is_conditional { last.map(etag) } else { None };
    Ok((status, tag, produced).into_response())
}

pub(super) fn warnings_of(records: &[ProducedRecord]) -> Vec<String> {
    match records.iter().position(|record| record.remark == Some(NO_VALUE)) {
        Some(at) => vec![format!("records[{at}]: {NO_VALUE}")],
        None => Vec::new(),
    }
}

/// Derives a producer ID by hashing the request and its `Idempotency-Key` header, so that retries are deduplicated.
/// `record_key` is the `key` query parameter. `format` distinguishes identical bodies that are parsed differently.
pub(super) fn producer_id(
    user: &User,
    headers: &HeaderMap,
    body: &[u8],
    record_key: Option<&[u8]>,
    format: Option<&str>,
) -> Option<i64> {
    let key = headers.get("idempotency-key").filter(|key| !key.is_empty())?;
    Some(single_use_producer_id(user, key.as_bytes(), [body].into_iter().chain(record_key), format))
}

pub(super) fn from_json(body: &[u8]) -> Result<Vec<ProducedRecord>, ServiceError> {
    let is_list = match body.trim_ascii_start().first() {
        Some(first @ (b'[' | b'{')) => *first == b'[',
        _ => decode_text(body).is_ok_and(|text| text.trim_start().starts_with('[')),
    };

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

    // One record at a time, which takes another pass, but names an invalid one.
    let listed = if is_list {
        parse::<RecordArray<Box<RawValue>>>(body)?.0
    } else {
        parse::<NewRecords>(body)?.records
    };
    let records = listed.into_iter().enumerate().map(|(at, record)| {
        if !record.get().starts_with('{') {
            return Err(ServiceError::invalid(format!(
                "records[{at}] is not an object with 'value' or 'key'"
            )));
        }
        parse_record(record.get().as_bytes())
            .map_err(|reason| record_parse_error(format_args!("records[{at}]"), &reason))
    });
    collect(records)
}

/// Fails as soon as the records have too many headers, which take ten times more memory than their JSON.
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

/// Builds the error for a malformed record from its location and the parser's message.
fn record_parse_error(location: std::fmt::Arguments<'_>, reason: &str) -> ServiceError {
    ServiceError::invalid(format!("{location}: {reason}"))
}

pub(super) fn from_lines(body: Bytes) -> Result<Vec<ProducedRecord>, ServiceError> {
    let mut text = TextInput::of_bytes("the body".to_owned(), body).map_err(ServiceError::invalid)?;
    let mut reader = JsonReader::default();
    let lines = std::iter::from_fn(|| reader.next(&mut text).transpose());
    collect(lines.take(MAX_RECORDS + 1).map(|line| {
        line.map(|(_, record)| record)
            .map_err(|it| record_parse_error(format_args!("line {}", it.number), &it.reason))
    }))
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
