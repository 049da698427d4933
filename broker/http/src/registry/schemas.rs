//! Endpoints that list all schemas, or find one by its ID or GUID.

use std::collections::BTreeSet;

use alluvium_schemas::{
    Format,
    registry::{Code, Version, subject_name},
    wire::SchemaKey,
};
use alluvium_service::{memory::exhausted, operations::schemas::Registry};
use axum::{
    Json, Router,
    http::header,
    response::{IntoResponse, Response},
    routing::get,
};
use serde_json::{
    Value, json,
    value::{RawValue, to_raw_value},
};

use super::{
    Rejection, Reply,
    request::{ANY_CONTEXT, DEFAULT_CONTEXT, Options},
};
use crate::{
    User,
    erased::erased,
    parameters::{Path, Query},
};

/// The memory to reserve for a listed version, as a multiple of what the registry holds for it.
const LIST_MEMORY_FACTOR: usize = 3;

pub(super) fn routes() -> Router {
    Router::new()
        .route("/schemas", get(erased(list)))
        .route("/schemas/types", get(async || Json(Format::ALL)))
        .route("/schemas/ids/{id}", get(erased(schema)))
        .route(
            "/schemas/ids/{id}/schema",
            get(async |user, id, options| {
                schema(user, id, options).await.map(|described| bare_text(&described))
            }),
        )
        .route("/schemas/ids/{id}/subjects", get(erased(subjects)))
        .route("/schemas/ids/{id}/versions", get(erased(versions)))
        .route("/schemas/guids/{id}", get(erased(schema)))
        .route("/schemas/guids/{id}/ids", get(erased(ids)))
}

/// Responds with only the text of a described version's schema.
pub(super) fn bare_text(described: &Value) -> Response {
    let is_protobuf = described["schemaType"] == "PROTOBUF";
    let content_type = if is_protobuf { "text/plain; charset=utf-8" } else { "application/json" };
    let text = described["schema"].as_str().unwrap_or_default().to_owned();
    ([(header::CONTENT_TYPE, content_type)], text).into_response()
}

async fn list(user: User, Query(options): Query<Options>) -> Result<Json<Vec<Box<RawValue>>>, Rejection> {
    let registry = Registry::current(&user).await?;
    let selected = registry.subjects().flat_map(|mut versions| {
        versions.retain(|version| options.has_prefix(version) && options.shows(version));
        let first = if options.latest_only { versions.len().saturating_sub(1) } else { 0 };
        versions.split_off(first)
    });
    let page: Vec<_> = options.page(selected).collect();

    let bytes = page.iter().map(|version| LIST_MEMORY_FACTOR * version.memory()).sum();
    if bytes > user.budget().total() / 2 {
        return Err(exhausted().of("the list is too large: use offset and limit").into());
    }
    let _memory = user.budget().reserve(bytes).await?;

    let mut listed = Vec::new();
    for version in page {
        // Each version is serialized right away, because as a `Value`, its metadata can take a hundred times its size.
        let described = options.describe(&registry, version).await?;
        listed.push(to_raw_value(&described).expect("a value has a JSON form"));
        tokio::task::yield_now().await;
    }
    Ok(Json(listed))
}

async fn schema(user: User, Path(id): Path<String>, Query(options): Query<Options>) -> Reply {
    let expected_subject = match &*options.subject {
        "" | DEFAULT_CONTEXT | ANY_CONTEXT => None,
        given => Some(subject_name(given)?),
    };
    let (registry, entry) = Registry::find(&user, parse_key(&id)?).await?;

    // A deserializer sends the subject that it expects, which may be wrong under another subject name strategy. So a
    // version of that subject is preferred, but any version with the schema will do.
    let in_expected_subject =
        registry.uses(&entry).find(|version| Some(&*version.subject) == expected_subject);
    let version = in_expected_subject.or(registry.uses(&entry).next());
    let max_id = if options.fetch_max_id { Some(Registry::current(&user).await?.highest_id()) } else { None };

    let mut described = options.describe(&registry, version.expect("a visible schema has a version")).await?;
    if let Some(fields) = described.as_object_mut() {
        fields.remove("deleted");
        if let Some(max_id) = max_id {
            fields.insert("maxId".to_owned(), max_id.into());
        }
    }
    Ok(Json(described))
}

async fn subjects(user: User, Path(id): Path<String>, Query(options): Query<Options>) -> Reply {
    let versions = versions_with_schema(&user, &id, &options).await?;
    let subjects: BTreeSet<_> = versions.iter().map(|version| &*version.subject).collect();
    Ok(Json(options.page(subjects).collect()))
}

async fn versions(user: User, Path(id): Path<String>, Query(options): Query<Options>) -> Reply {
    let versions = versions_with_schema(&user, &id, &options).await?;
    let describe = |version: Version| json!({"subject": &*version.subject, "version": version.number});
    Ok(Json(options.page(versions).map(describe).collect()))
}

async fn ids(user: User, Path(guid): Path<String>) -> Reply {
    let key = parse_key(&guid)?;
    let registry = Registry::current(&user).await?;

    // An unknown schema is an error, and not an empty list.
    registry.entry(key)?;
    Ok(Json(registry.entries(key).map(|entry| json!({"context": ".", "id": entry.id})).collect()))
}

async fn versions_with_schema(user: &User, id: &str, options: &Options) -> Result<Vec<Version>, Rejection> {
    let key = parse_key(id)?;
    let registry = Registry::current(user).await?;
    let entry = registry.entry(key)?;
    Ok(registry.uses(&entry).filter(|version| options.shows(version)).cloned().collect())
}

/// Parses a schema's ID or GUID.
fn parse_key(text: &str) -> Result<SchemaKey, Rejection> {
    let key = text.parse().map(SchemaKey::Id).or_else(|_| text.parse().map(SchemaKey::Guid));
    Ok(key.map_err(|_| Code::SCHEMA_NOT_FOUND.because(format!("Schema {text:.100} not found")))?)
}
