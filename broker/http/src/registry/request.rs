//! Reads a request to the registry: the names in its path, its query parameters, and the schema in its body.

use std::collections::HashMap;

use alluvium_schemas::{
    Format, Reference, normalized,
    registry::{Code, NewSchema, Version, Wanted, subject_name},
};
use alluvium_service::{
    error::ServiceError,
    operations::schemas::{self as operations, Registry},
};
use axum::{extract::FromRequestParts, http::request::Parts};
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json, value::RawValue};

use super::Rejection;
use crate::{User, body::parse, parameters::Path};

/// Confluent's prefix for a subject in any context.
pub(super) const ANY_CONTEXT: &str = ":*:";
/// Confluent's prefix for a subject in the default context, which is the only one here.
pub(super) const DEFAULT_CONTEXT: &str = ":.:";

/// The subject and the version in a path.
pub(super) struct Target {
    pub(super) subject: Option<String>,
    version: Option<String>,
}

impl<S: Send + Sync> FromRequestParts<S> for Target {
    type Rejection = Rejection;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Rejection> {
        let path = Path::<HashMap<String, String>>::from_request_parts(parts, state).await;
        let Path(mut names) = path.map_err(|error| error.0)?;

        let subject = match names.remove("subject") {
            Some(given) => Some(subject_name(&given)?.to_owned()),
            None => None,
        };
        Ok(Self { subject, version: names.remove("version") })
    }
}

impl Target {
    pub(super) fn subject(&self) -> &str {
        self.subject.as_deref().unwrap_or_default()
    }

    pub(super) fn version(&self) -> Result<Option<Wanted>, Rejection> {
        Ok(self.version.as_deref().map(str::parse).transpose()?)
    }
}

/// The query parameters of all endpoints. Clients send others too, which are ignored.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Options {
    #[serde(deserialize_with = "flag")]
    pub(super) deleted: bool,
    #[serde(deserialize_with = "flag")]
    pub(super) deleted_only: bool,
    #[serde(deserialize_with = "flag")]
    pub(super) latest_only: bool,
    #[serde(deserialize_with = "flag")]
    pub(super) permanent: bool,
    #[serde(deserialize_with = "flag")]
    pub(super) verbose: bool,
    #[serde(deserialize_with = "flag")]
    pub(super) force: bool,
    #[serde(deserialize_with = "flag")]
    pub(super) default_to_global: bool,
    #[serde(deserialize_with = "flag")]
    pub(super) fetch_max_id: bool,
    #[serde(deserialize_with = "flag")]
    normalize: bool,
    pub(super) format: String,
    pub(super) subject: String,
    subject_prefix: String,
    offset: usize,
    /// Negative for no limit.
    limit: Option<i64>,
}

impl Options {
    /// Applies `offset` and `limit`.
    pub(super) fn page<T>(&self, items: impl IntoIterator<Item = T>) -> impl Iterator<Item = T> {
        let limit = self.limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX);
        items.into_iter().skip(self.offset).take(limit)
    }

    /// Whether `deleted` and `deletedOnly` select the version.
    pub(super) fn shows(&self, version: &Version) -> bool {
        if self.deleted_only { version.is_deleted } else { self.deleted || !version.is_deleted }
    }

    /// Whether `subjectPrefix` selects the version.
    pub(super) fn has_prefix(&self, version: &Version) -> bool {
        let given = &self.subject_prefix;
        let prefix = given.strip_prefix(ANY_CONTEXT).or(given.strip_prefix(DEFAULT_CONTEXT)).unwrap_or(given);
        version.subject.starts_with(prefix)
    }

    /// Applies `normalize` to a schema.
    ///
    /// The registry always ignores layout when it compares schemas. So this matters only for Protobuf, where it can
    /// change the indexes by which records name their message type. An imported schema must keep those.
    pub(super) async fn normalized(
        &self,
        user: &User,
        target: &Target,
        schema: NewSchema,
    ) -> Result<NewSchema, Rejection> {
        let is_import = schema.id.is_some();
        if !self.normalize || schema.format != Format::Protobuf || is_import {
            return Ok(schema);
        }

        operations::authorize_subject(user, target.subject())?;
        let normalize = move || NewSchema { text: normalized(&schema.text).unwrap_or(schema.text), ..schema };
        Ok(operations::run(user, normalize).await?)
    }

    /// Describes a version, with its schema in the requested format.
    pub(super) async fn describe(
        &self,
        registry: &Registry<'_>,
        version: &Version,
    ) -> Result<Value, Rejection> {
        let mut described = version.value();
        described.fingerprint = None;

        if self.format == "serialized" && described.schema_type == Format::Protobuf {
            let parsed = registry.parse(&version.entry).await?;
            let schema = parsed.map_err(|reason| Code::INVALID_SCHEMA.because(reason))?;
            let serialized = operations::run(registry.caller(), move || schema.serialized()).await?;
            described.schema = serialized.unwrap_or(described.schema);
        }
        Ok(json!(described))
    }
}

/// Reads a boolean parameter in any case, because Python's clients write `True`.
fn flag<'de, D: Deserializer<'de>>(value: D) -> Result<bool, D::Error> {
    Ok(String::deserialize(value)?.eq_ignore_ascii_case("true"))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SchemaBody {
    schema: Option<Box<RawValue>>,
    schema_type: Option<String>,
    references: Option<Vec<Reference>>,
    metadata: Option<Box<RawValue>>,
    rule_set: Option<Box<RawValue>>,
    id: Option<i32>,
    version: Option<i32>,
    guid: Option<String>,
}

/// Reads the schema in the body of a registration, a lookup or a compatibility check.
pub(super) fn new_schema(body: &[u8], options: &Options) -> Result<NewSchema, Rejection> {
    let body: SchemaBody = parse(body)?;
    let invalid = |reason: String| Code::INVALID_SCHEMA.because(reason);

    let mut references = body.references.unwrap_or_default();
    for reference in &mut references {
        reference.subject = subject_name(&reference.subject)?.to_owned();
    }

    let metadata = body.metadata.as_deref().map(object_text).transpose()?;
    let rule_set = body.rule_set.as_deref().map(object_text).transpose()?;

    let format = match body.schema_type.as_deref() {
        None | Some("") => Format::Avro,
        Some(name) => Format::named(name).map_err(invalid)?,
    };

    let text = body.schema.and_then(|json| serde_json::from_str::<String>(json.get()).ok());
    let Some(text) = text.filter(|text| !text.trim().is_empty()) else {
        let reason = "the body needs the field 'schema', with the schema's text as a string";
        return Err(invalid(reason.to_owned()).into());
    };

    Ok(NewSchema {
        format,
        text,
        references,
        metadata,
        rule_set,
        // Clients send 0 or -1 for none.
        id: body.id.filter(|id| *id > 0),
        version: body.version.filter(|version| *version > 0),
        guid: body.guid.and_then(|guid| guid.parse().ok()),
        is_forced: options.force,
    })
}

fn object_text(json: &RawValue) -> Result<String, ServiceError> {
    if !json.get().starts_with('{') {
        return Err(ServiceError::invalid("the body: metadata and ruleSet must be objects"));
    }
    Ok(json.get().to_owned())
}
