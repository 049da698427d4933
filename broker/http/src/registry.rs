//! Confluent's Schema Registry API. `deploy/manual/guides/schemas.md` is the manual.

mod schemas;
mod server;
mod settings;
mod subjects;

use std::collections::HashMap;

use alluvium_schemas::{
    Format, Reference, normalized,
    registry::{Code, NewSchema, RegistryError, Version, subject_name},
};
use alluvium_service::{
    error::ServiceError,
    operations::schemas::{self as operations, Registry, SchemaError},
};
use axum::{
    Json, Router,
    extract::{FromRequestParts, Request},
    http::{HeaderValue, StatusCode, header, request::Parts},
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::{any, get},
};
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json, value::RawValue};

use crate::{
    User,
    admin::pages::text,
    body::parse,
    failure::{HttpError, status_of},
    parameters::Path,
};

/// The first segments of the API's paths.
const ROOTS: [&str; 7] =
    ["/subjects", "/schemas", "/compatibility", "/config", "/mode", "/contexts", "/associations"];
pub(super) const CONTENT_TYPE: &str = "application/vnd.schemaregistry.v1+json";
/// Room for a schema of the largest size, in a JSON string with escapes.
pub(super) const BODY_BYTES: usize = 4 << 20;

pub(super) fn has_path(path: &str) -> bool {
    ROOTS.iter().any(|root| path.strip_prefix(root).is_some_and(|it| it.is_empty() || it.starts_with('/')))
}

crate::openapi::routes! {
    subjects,
}

pub(super) fn routes() -> Router {
    // Serializers ask for associations, and go on without them after this response.
    let no_associations = any(async || error_response(StatusCode::NOT_FOUND, 404, "HTTP 404 Not Found"));
    Router::new()
        .merge(subjects::routes())
        .merge(schemas::routes())
        .merge(server::routes())
        .merge(settings::routes())
        .route("/contexts", get(async || Json(["."])))
        .route("/associations", no_associations.clone())
        .route("/associations/{*rest}", no_associations)
        .route_layer(middleware::from_fn(set_content_type))
}

async fn set_content_type(request: Request, next: Next) -> Response {
    let accepted = text(request.headers(), header::ACCEPT);
    let wants_plain = accepted.contains("application/json") && !accepted.contains("schemaregistry");
    let mut response = next.run(request).await;
    if let Some(kind) = response
        .headers_mut()
        .get_mut(header::CONTENT_TYPE)
        .filter(|it| *it == "application/json" && !wants_plain)
    {
        *kind = HeaderValue::from_static(CONTENT_TYPE);
    }
    response
}

type Reply = Result<Json<Value>, Rejection>;

struct Rejection(SchemaError);

impl<E: Into<SchemaError>> From<E> for Rejection {
    fn from(error: E) -> Self {
        Self(error.into())
    }
}

fn error_response(status: StatusCode, code: u32, message: &str) -> Response {
    (status, Json(json!({"error_code": code, "message": message}))).into_response()
}

impl IntoResponse for Rejection {
    fn into_response(self) -> Response {
        match self.0 {
            SchemaError::Registry(RegistryError { code, message, .. }) => error_response(
                StatusCode::from_u16(code.status()).unwrap_or(StatusCode::BAD_REQUEST),
                code.0,
                &message,
            ),
            // Clients take 404 for a missing subject, but here it is the registry's topic that a node does not know yet.
            SchemaError::Service(error)
                if error.error.is_retriable() && status_of(error.error) == StatusCode::NOT_FOUND =>
            {
                error_response(StatusCode::SERVICE_UNAVAILABLE, 50301, &error.reason)
            }
            SchemaError::Service(error) => HttpError(error).into_response(),
        }
    }
}

/// The subject and the version in a path.
struct Target {
    subject: Option<String>,
    version: Option<String>,
}

impl<S: Send + Sync> FromRequestParts<S> for Target {
    type Rejection = Rejection;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Rejection> {
        let Path(mut names) =
            Path::<HashMap<String, String>>::from_request_parts(parts, state).await.map_err(|it| it.0)?;
        let subject = names.remove("subject").map(|it| subject_name(&it).map(str::to_owned)).transpose()?;
        Ok(Self { subject, version: names.remove("version") })
    }
}

impl Target {
    fn subject(&self) -> &str {
        self.subject.as_deref().unwrap_or_default()
    }
}

/// Python's clients write `True`.
fn flag<'a, D: Deserializer<'a>>(value: D) -> Result<bool, D::Error> {
    Ok(String::deserialize(value)?.eq_ignore_ascii_case("true"))
}

/// The query parameters of all endpoints. Clients send others too, which are ignored.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Options {
    #[serde(deserialize_with = "flag")]
    deleted: bool,
    #[serde(deserialize_with = "flag")]
    deleted_only: bool,
    #[serde(deserialize_with = "flag")]
    latest_only: bool,
    #[serde(deserialize_with = "flag")]
    permanent: bool,
    #[serde(deserialize_with = "flag")]
    verbose: bool,
    #[serde(deserialize_with = "flag")]
    force: bool,
    #[serde(deserialize_with = "flag")]
    default_to_global: bool,
    #[serde(deserialize_with = "flag")]
    fetch_max_id: bool,
    #[serde(deserialize_with = "flag")]
    normalize: bool,
    format: String,
    subject: String,
    subject_prefix: String,
    offset: usize,
    /// Negative for no limit.
    limit: Option<i64>,
}

impl Options {
    fn page<T>(&self, items: impl IntoIterator<Item = T>) -> impl Iterator<Item = T> {
        items
            .into_iter()
            .skip(self.offset)
            .take(self.limit.and_then(|it| it.try_into().ok()).unwrap_or(usize::MAX))
    }

    fn shows(&self, version: &Version) -> bool {
        if self.deleted_only { version.is_deleted } else { self.deleted || !version.is_deleted }
    }

    fn has_prefix(&self, version: &Version) -> bool {
        let prefix = &self.subject_prefix;
        version
            .subject
            .starts_with(prefix.strip_prefix(":*:").or(prefix.strip_prefix(":.:")).unwrap_or(prefix))
    }

    /// Layout never tells schemas apart, so `normalize` affects only the message indexes of Protobuf. An import keeps those.
    async fn normalized(
        &self,
        user: &User,
        target: &Target,
        schema: NewSchema,
    ) -> Result<NewSchema, Rejection> {
        if !self.normalize || schema.format != Format::Protobuf || schema.id.is_some() {
            return Ok(schema);
        }
        operations::authorize_subject(user, target.subject())?;
        let normalize = move || NewSchema { text: normalized(&schema.text).unwrap_or(schema.text), ..schema };
        Ok(operations::run(user, normalize).await?)
    }

    /// A version, with its schema in the requested format.
    async fn describe(&self, registry: &Registry<'_>, version: &Version) -> Result<Value, Rejection> {
        let mut value = version.value();
        value.fingerprint = None;
        if self.format == "serialized" && value.schema_type == Format::Protobuf {
            let schema =
                registry.parse(&version.entry).await?.map_err(|it| Code::INVALID_SCHEMA.because(it))?;
            value.schema = operations::run(registry.caller(), move || schema.serialized())
                .await?
                .unwrap_or(value.schema);
        }
        Ok(json!(value))
    }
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

fn new_schema(body: &[u8], options: &Options) -> Result<NewSchema, Rejection> {
    let SchemaBody { schema, schema_type, references, metadata, rule_set, id, version, guid } = parse(body)?;
    let invalid = |reason: String| Code::INVALID_SCHEMA.because(reason);
    let text = schema
        .and_then(|it| serde_json::from_str::<String>(it.get()).ok())
        .filter(|it| !it.trim().is_empty());
    let mut references = references.unwrap_or_default();
    for reference in &mut references {
        reference.subject = subject_name(&reference.subject)?.to_owned();
    }
    let [metadata, rule_set] = [metadata, rule_set].map(|it| it.map(|it| it.get().to_owned()));
    if [&metadata, &rule_set].into_iter().flatten().any(|it| !it.starts_with('{')) {
        return Err(ServiceError::invalid("the body: metadata and ruleSet must be objects").into());
    }
    Ok(NewSchema {
        format: schema_type
            .filter(|it| !it.is_empty())
            .map_or(Ok(Format::Avro), |it| Format::named(&it))
            .map_err(invalid)?,
        text: text.ok_or_else(|| {
            invalid("the body needs the field 'schema', with the schema's text as a string".to_owned())
        })?,
        references,
        metadata,
        rule_set,
        // Clients send 0 or -1 for none.
        id: id.filter(|it| *it > 0),
        version: version.filter(|it| *it > 0),
        guid: guid.and_then(|it| it.parse().ok()),
        is_forced: options.force,
    })
}
