//! Appends the records of a REST Proxy request.

use alluvium_formats::records::{json::ProducedRecord, json_text::canonical_with_numbers};
use alluvium_service::{
    error::ServiceError,
    operations::{
        append::{WithinQuota, append},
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

use super::{
    Number, Rejection, Target,
    format::Format,
    no_partition,
    schemas::{self, GivenSchema, SchemaIds},
};
use crate::{
    User,
    admin::pages::text,
    body::{bounded, parse},
    failure::HttpError,
    parameters::Path,
    producing::producer_id,
};

/// REST Proxy's error codes for a record that was not stored.
const KAFKA_ERROR: i32 = 50_002;
const RETRIABLE_KAFKA_ERROR: i32 = 50_003;

#[derive(Deserialize)]
struct NewRecords {
    #[serde(deserialize_with = "bounded")]
    records: Vec<NewRecord>,
    key_schema: Option<String>,
    key_schema_id: Option<Number<i32>>,
    value_schema: Option<String>,
    value_schema_id: Option<Number<i32>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NewRecord {
    key: Option<Box<RawValue>>,
    value: Option<Box<RawValue>>,
    partition: Option<Number<i32>>,
}

#[derive(Serialize)]
struct Produced {
    key_schema_id: Option<i32>,
    value_schema_id: Option<i32>,
    offsets: Vec<Placed>,
}

#[derive(Serialize)]
struct Placed {
    partition: Option<i32>,
    offset: Option<i64>,
    error_code: Option<i32>,
    error: Option<String>,
}

impl Placed {
    fn of(partition: i32, result: Result<i64, ServiceError>) -> Self {
        match result {
            Ok(offset) => {
                Self { partition: Some(partition), offset: Some(offset), error_code: None, error: None }
            }
            Err(error) => {
                let code = if error.error.is_retriable() { RETRIABLE_KAFKA_ERROR } else { KAFKA_ERROR };
                Self { partition: None, offset: None, error_code: Some(code), error: Some(error.reason) }
            }
        }
    }
}

pub(super) async fn produce(
    user: User,
    Path(target): Path<Target>,
    Extension(within_quota): Extension<WithinQuota>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response, Rejection> {
    let content_type = text(&headers, header::CONTENT_TYPE);
    let Some(format) = Format::ALL.into_iter().find(|format| content_type.starts_with(format.content_type()))
    else {
        let supported = Format::ALL.map(Format::content_type).join(" or ");
        let error = ServiceError::invalid(format!("Content-Type must be {supported}"));
        return Ok((StatusCode::UNSUPPORTED_MEDIA_TYPE, HttpError(error)).into_response());
    };

    let request: NewRecords = parse(&body)?;
    let mut records = decode(request.records, format, target.partition)?;
    let mut schema_ids = SchemaIds::default();
    if let Format::Schema(format) = format {
        let key = GivenSchema { text: request.key_schema, id: request.key_schema_id.map(|Number(id)| id) };
        let value =
            GivenSchema { text: request.value_schema, id: request.value_schema_id.map(|Number(id)| id) };
        (records, schema_ids) = match schemas::encode(&user, &target.topic, format, key, value, records).await
        {
            Ok(encoded) => encoded,
            Err(response) => return Ok(*response),
        };
    }

    // A request with an `Idempotency-Key` gets a producer ID that is a hash of the request, so a retry gets the same ID
    // and is deduplicated. The same body in another format is no retry, so the hash includes a label for the format.
    // The labels only have to differ, and JSON's is `None`.
    let format_label = match format {
        Format::Binary => Some("base64"),
        Format::Json => None,
        Format::Schema(format) => Some(format.name()),
    };
    let producer = producer_id(&user, &headers, &body, /* record_key */ None, format_label);

    let topic = find(&user, &target.topic, /* auto_create */ true).await?;
    for partition in records.iter().filter_map(|record| record.partition) {
        topic.check_partition(partition).map_err(no_partition)?;
    }
    let results = append(&user, within_quota, &topic, &records, producer).await?.results;

    let offsets = results.into_iter().map(|(partition, result)| Placed::of(partition, result)).collect();
    let produced = Produced { key_schema_id: schema_ids.key, value_schema_id: schema_ids.value, offsets };
    Ok(Json(produced).into_response())
}

fn decode(
    records: Vec<NewRecord>,
    format: Format,
    default_partition: Option<i32>,
) -> Result<Vec<ProducedRecord>, ServiceError> {
    let decode_one = |record: NewRecord| -> Result<ProducedRecord, ServiceError> {
        Ok(ProducedRecord {
            // A JSON key gets a canonical form, so that equal keys have equal bytes. A value is stored as it was sent.
            key: format.read(record.key, canonical_with_numbers)?,
            value: format.read(record.value, RawValue::to_string)?,
            partition: record.partition.map(|Number(partition)| partition).or(default_partition),
            ..Default::default()
        })
    };

    records
        .into_iter()
        .enumerate()
        .map(|(index, record)| decode_one(record).map_err(|error| error.of(format_args!("records[{index}]"))))
        .collect()
}
