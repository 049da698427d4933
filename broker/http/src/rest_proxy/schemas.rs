//! Encodes the records of the formats `avro`, `protobuf` and `jsonschema`.

use alluvium_formats::records::json::ProducedRecord;
use alluvium_protocol::ErrorCode;
use alluvium_schemas::{
    Encoders, Format, JsonStyle,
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

const MISMATCH: Detail = Detail(3);
const INVALID_SCHEMA: Detail = Detail(5);

fn unprocessable(detail: Detail, error: ServiceError) -> Box<Response> {
    let is_content = matches!(error.error, ErrorCode::InvalidRequest | ErrorCode::InvalidRecord);
    Box::new(if is_content {
        (StatusCode::UNPROCESSABLE_ENTITY, Extension(detail), HttpError(error)).into_response()
    } else {
        HttpError(error).into_response()
    })
}

/// `given` has the schema text and the schema ID for keys and for values. A text is registered in the topic's subject.
pub(super) async fn encode(
    user: &User,
    topic: &str,
    format: Format,
    given: [(Option<String>, Option<i32>); 2],
    records: Vec<ProducedRecord>,
) -> Result<(Vec<ProducedRecord>, [Option<i32>; 2]), Box<Response>> {
    let (mut encoders, invalid) =
        ([None, None], |error: SchemaError| unprocessable(INVALID_SCHEMA, error.into()));
    for (part, (text, mut id)) in Part::BOTH.into_iter().zip(given) {
        let subject = part.subject_of(topic);
        if id.is_none()
            && let Some(text) = text
        {
            let change = Change::Register {
                subject: subject.clone(),
                schema: NewSchema { format, text, ..NewSchema::default() },
            };
            if let Outcome::Registered { id: new, .. } =
                schemas::change(user, change).await.map_err(invalid)?
            {
                id = Some(new);
            }
        }
        match id {
            Some(id) => {
                let encoder =
                    schemas::encoder(user, &subject, &id.to_string(), None, JsonStyle::Specified).await;
                encoders[part as usize] = Some(encoder.map_err(invalid)?);
            }
            None if records.iter().any(|it| [&it.key, &it.value][part as usize].is_some()) => {
                let reason =
                    format!("the request has {0}s, but neither {0}_schema nor {0}_schema_id", part.name());
                return Err(unprocessable(Detail(1 + part as u32), ServiceError::invalid(reason)));
            }
            None => {}
        }
    }
    let (ids, [key, value]) = (encoders.each_ref().map(|it| it.as_ref().map(|it| it.id)), encoders);
    let records = schemas::encode(user, Encoders { key, value }, records).await;
    Ok((records.map_err(|error| unprocessable(MISMATCH, error))?, ids))
}
