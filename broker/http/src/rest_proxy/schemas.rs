//! Encodes the records of the formats `avro`, `protobuf` and `jsonschema`.

use alluvium_formats::records::json::ProducedRecord;
use alluvium_protocol::ErrorCode;
use alluvium_schemas::{
    Encoder, Encoders, Format, JsonStyle,
    registry::{Change, NewSchema, Outcome},
    wire::Part,
};
use alluvium_service::{
    error::ServiceError,
    operations::schemas::{self, SchemaError},
};
use axum::{
    Extension,
    http::StatusCode,
    response::{IntoResponse, Response},
};

use crate::{
    User,
    failure::{Detail, HttpError},
};

// The last two digits of REST Proxy's error codes 42201 to 42205.
const NO_KEY_SCHEMA: Detail = Detail(1);
const NO_VALUE_SCHEMA: Detail = Detail(2);
const MISMATCH: Detail = Detail(3);
const INVALID_SCHEMA: Detail = Detail(5);

/// The schema that a request gives for its keys or its values. Without an ID, the text is registered in the topic's subject.
pub(super) struct GivenSchema {
    pub(super) text: Option<String>,
    pub(super) id: Option<i32>,
}

#[derive(Default)]
pub(super) struct SchemaIds {
    pub(super) key: Option<i32>,
    pub(super) value: Option<i32>,
}

/// Encodes the records, and returns them with the IDs of their schemas. An error is a complete response.
pub(super) async fn encode(
    user: &User,
    topic: &str,
    format: Format,
    key: GivenSchema,
    value: GivenSchema,
    records: Vec<ProducedRecord>,
) -> Result<(Vec<ProducedRecord>, SchemaIds), Box<Response>> {
    let invalid = |error: SchemaError| unprocessable(INVALID_SCHEMA, error.into());

    let key = find_encoder(user, Part::Key.subject_of(topic), format, key).await.map_err(invalid)?;
    if key.is_none() && records.iter().any(|record| record.key.is_some()) {
        return Err(no_schema(Part::Key, NO_KEY_SCHEMA));
    }

    let value = find_encoder(user, Part::Value.subject_of(topic), format, value).await.map_err(invalid)?;
    if value.is_none() && records.iter().any(|record| record.value.is_some()) {
        return Err(no_schema(Part::Value, NO_VALUE_SCHEMA));
    }

    let ids = SchemaIds {
        key: key.as_ref().map(|encoder| encoder.id),
        value: value.as_ref().map(|encoder| encoder.id),
    };
    let records = schemas::encode(user, Encoders { key, value }, records).await;
    Ok((records.map_err(|error| unprocessable(MISMATCH, error))?, ids))
}

async fn find_encoder(
    user: &User,
    subject: String,
    format: Format,
    GivenSchema { text, mut id }: GivenSchema,
) -> Result<Option<Encoder>, SchemaError> {
    if id.is_none()
        && let Some(text) = text
    {
        let schema = NewSchema { format, text, ..NewSchema::default() };
        let outcome = schemas::change(user, Change::Register { subject: subject.clone(), schema }).await?;
        if let Outcome::Registered { id: registered, .. } = outcome {
            id = Some(registered);
        }
    }

    let Some(id) = id else { return Ok(None) };
    schemas::encoder(user, &subject, &id.to_string(), None, JsonStyle::Specified).await.map(Some)
}

fn no_schema(part: Part, detail: Detail) -> Box<Response> {
    let reason = format!("the request has {0}s, but neither {0}_schema nor {0}_schema_id", part.name());
    unprocessable(detail, ServiceError::invalid(reason))
}

/// Status 422 if the request's content is at fault, and otherwise the error's usual status.
fn unprocessable(detail: Detail, error: ServiceError) -> Box<Response> {
    let is_bad_content = matches!(error.error, ErrorCode::InvalidRequest | ErrorCode::InvalidRecord);
    Box::new(if is_bad_content {
        (StatusCode::UNPROCESSABLE_ENTITY, Extension(detail), HttpError(error)).into_response()
    } else {
        HttpError(error).into_response()
    })
}
