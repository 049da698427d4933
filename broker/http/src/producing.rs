//! Appends the records of a POST request. The request's Content-Type says how its body becomes records.

pub(crate) mod parsing;

use alluvium_formats::records::json::{NO_VALUE, ProducedRecord};
use alluvium_protocol::ErrorCode;
use alluvium_schemas::{Encoder, Encoders, JsonStyle, wire::Part};
use alluvium_service::{
    error::ServiceError,
    operations::{
        append::{AppendedRecords, WithinQuota, append, single_use_producer_id},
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
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use self::parsing::{from_json, from_lines};
use crate::{
    User,
    admin::pages::text,
    body::{bounded, parse},
    failure::{Cause, HttpError, status_of},
    keys::{add_precondition, etag},
    openapi::routes,
    parameters::{Path, Query},
};

/// The media types of a body that is one JSON document. `curl -d` labels everything as form data.
const JSON_TYPES: [&str; 4] =
    ["", "application/json", "application/x-www-form-urlencoded", "application/vnd.kafka.json.v2+json"];
/// JSON lines have no registered media type.
const JSON_LINES_SUFFIXES: [&str; 4] = ["ndjson", "jsonl", "jsonlines", "json-lines"];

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

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
struct ProduceParams {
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
    /// With false, a missing topic is an error, even if the broker creates topics automatically.
    create: Option<bool>,
}

impl ProduceParams {
    async fn encoders(&self, user: &User, topic: &str) -> Result<Encoders, ServiceError> {
        let key =
            find_encoder(user, topic, Part::Key, self.key_schema.as_deref(), self.key_message.as_deref())
                .await?;
        let value =
            find_encoder(user, topic, Part::Value, self.schema.as_deref(), self.message.as_deref()).await?;
        Ok(Encoders { key, value })
    }
}

async fn find_encoder(
    user: &User,
    topic: &str,
    part: Part,
    schema: Option<&str>,
    message: Option<&str>,
) -> Result<Option<Encoder>, ServiceError> {
    let Some(schema) = schema else {
        if message.is_some() {
            return Err(ServiceError::invalid("a message can only be chosen together with a schema"));
        }
        return Ok(None);
    };

    let encoder = schemas::encoder(user, &part.subject_of(topic), schema, message, JsonStyle::Plain).await?;
    Ok(Some(encoder))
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

        let status = if conflict.is_some() {
            StatusCode::PRECONDITION_FAILED
        } else {
            error.as_ref().map_or(StatusCode::OK, |error| status_of(error.error))
        };
        let actual = conflict.map(|conflict| conflict.actual);
        (status, Json(Self { offsets, failure: error.into(), actual, duplicates, warnings }))
    }

    /// The offset that is the key's ETag after a conditional append, whether the condition held or not.
    fn last_offset(&self) -> Option<i64> {
        self.actual.or_else(|| self.offsets.iter().filter_map(|placed| placed.offset).max())
    }
}

/// Append records; responds once a majority of replicas have them on disk
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/topics/{topic}/records",
    params(ProduceParams, ("Idempotency-Key" = Option<String>, Header, description = "Repeating a request with the same key does not store its records again"),
        ("If-Match" = Option<String>, Header, description = "Append only if this is the ETag of the records' key"),
        ("If-None-Match" = Option<String>, Header, description = "With *, append only if the records' key has no record")),
    request_body(content((NewRecords = "application/json"), (String = "application/x-ndjson"), ("application/octet-stream"))),
    responses((status = 200, body = Produced), (status = 412, body = Produced), (status = "default", body = crate::Failure))))]
async fn produce(
    user: User,
    Path(topic): Path<String>,
    Query(query): Query<ProduceParams>,
    Extension(within_quota): Extension<WithinQuota>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response, HttpError> {
    let ParsedBody { mut records, mut warnings, format } = ParsedBody::of(&headers, &body, &topic)?;
    warnings.extend(warnings_of(&records));

    let encoders = query.encoders(&user, &topic).await?;
    let default_key = query.key.map(Bytes::from);
    for record in &mut records {
        record.key = record.key.take().or_else(|| default_key.clone());
        record.partition = record.partition.or(query.partition);
    }
    let mut records = schemas::encode(&user, encoders, records).await?;

    let is_conditional = add_precondition(&headers, &mut records)?;
    // The condition is part of the producer ID's hash, so the same records with another condition are not a retry.
    let condition = if is_conditional { condition_of(&records) } else { None };
    let producer = producer_id(&user, &headers, &body, default_key.as_deref(), condition.or(format));

    // A topic that is created here would have no key index.
    let may_create = query.create.unwrap_or(true) && !records.is_empty() && !is_conditional;
    let topic = find(&user, &topic, may_create).await?;
    let appended = append(&user, within_quota, &topic, &records, producer).await?;

    let (status, produced) = Produced::of(appended, warnings);
    let tag = if is_conditional { produced.last_offset().map(etag) } else { None };
    Ok((status, tag, produced).into_response())
}

/// The records in a request's body.
struct ParsedBody {
    records: Vec<ProducedRecord>,
    warnings: Vec<String>,
    /// For `producer_id`: set if another Content-Type would make other records of the same body.
    format: Option<&'static str>,
}

impl ParsedBody {
    fn of(headers: &HeaderMap, body: &Bytes, topic: &str) -> Result<Self, ServiceError> {
        let content_type = text(headers, header::CONTENT_TYPE);
        let media_type = content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();

        let records = if JSON_TYPES.contains(&media_type.as_str()) {
            from_json(body)?
        } else if JSON_LINES_SUFFIXES.iter().any(|suffix| media_type.ends_with(suffix)) {
            from_lines(body.clone())?
        } else {
            reject_mislabelled(&media_type, body, topic)?;
            return Ok(Self::one_value(&media_type, body));
        };
        Ok(Self { records, warnings: Vec::new(), format: None })
    }

    /// Makes the whole body the value of one record.
    fn one_value(media_type: &str, body: &Bytes) -> Self {
        let mut warnings = Vec::new();
        if ["text/csv", "text/tab-separated-values"].contains(&media_type) {
            warnings.push("the whole table is the value of one record; 'alluvium produce --csv' makes a record of each row".to_owned());
        }
        if media_type == "text/plain" && from_json(body).is_ok_and(|listed| !listed.is_empty()) {
            warnings.push("the whole list is the value of one record; Content-Type: application/json makes a record of each element".to_owned());
        }

        // With an idempotency key, the producer ID is a hash of the request. The same body would yield different
        // records if sent as JSON, so that request must not count as a retry of this one. A format label in the
        // hash keeps the two apart.
        let looks_like_json = matches!(body.trim_ascii_start(), [b'{' | b'[', ..]);
        let format = looks_like_json.then_some("one value");

        let record = ProducedRecord { value: Some(body.clone()), ..ProducedRecord::default() };
        Self { records: vec![record], warnings, format }
    }
}

/// Rejects a body that is almost certainly not meant as the value of one record.
fn reject_mislabelled(media_type: &str, body: &[u8], topic: &str) -> Result<(), ServiceError> {
    if media_type.starts_with("multipart/form-data") {
        let reason = "the body is a multipart form: send a file with curl --data-binary @FILE, and its own Content-Type";
        return Err(ServiceError::new(ErrorCode::UnsupportedForMessageFormat, reason));
    }

    if media_type.starts_with("application/vnd.kafka.") {
        let reason = format!("{media_type:.100} is for REST Proxy's path /topics/{topic:.250}");
        return Err(ServiceError::new(ErrorCode::UnsupportedForMessageFormat, reason));
    }

    // A browser's `fetch` sends any string body as text/plain, so this is probably mislabelled JSON.
    if media_type == "text/plain" && parse::<NewRecords>(body).is_ok() {
        return Err(ServiceError::invalid(
            "the body is a list of records: use Content-Type: application/json, or application/octet-stream to \
             store it as one record",
        ));
    }
    Ok(())
}

/// The value of the header that `add_precondition` has added to the first record.
fn condition_of(records: &[ProducedRecord]) -> Option<&str> {
    let (_, value) = records.first()?.headers.last()?;
    str::from_utf8(value.as_ref()?).ok()
}

/// Warns about the first record that has no value.
pub(super) fn warnings_of(records: &[ProducedRecord]) -> Vec<String> {
    match records.iter().position(|record| record.remark == Some(NO_VALUE)) {
        Some(index) => vec![format!("records[{index}]: {NO_VALUE}")],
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
