//! Schemas by ID and by GUID.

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

use super::{Options, Rejection, Reply};
use crate::{
    User,
    erased::erased,
    parameters::{Path, Query},
};

pub(super) fn routes() -> Router {
    Router::new()
        .route("/schemas", get(erased(list)))
        .route("/schemas/types", get(async || Json(Format::ALL)))
        .route("/schemas/ids/{id}", get(erased(schema)))
        .route(
            "/schemas/ids/{id}/schema",
            get(async |user, id, options| schema(user, id, options).await.map(|it| bare_text(&it))),
        )
        .route("/schemas/ids/{id}/subjects", get(erased(subjects)))
        .route("/schemas/ids/{id}/versions", get(erased(versions)))
        .route("/schemas/guids/{id}", get(erased(schema)))
        .route("/schemas/guids/{id}/ids", get(erased(ids)))
}

pub(super) fn bare_text(described: &Value) -> Response {
    let kind =
        if described["schemaType"] == "PROTOBUF" { "text/plain; charset=utf-8" } else { "application/json" };
    ([(header::CONTENT_TYPE, kind)], described["schema"].as_str().unwrap_or_default().to_owned())
        .into_response()
}

fn key_of(text: &str) -> Result<SchemaKey, Rejection> {
    let key = text.parse().map(SchemaKey::Id).or_else(|_| text.parse().map(SchemaKey::Guid));
    Ok(key.map_err(|_| Code::SCHEMA_NOT_FOUND.because(format!("Schema {text:.100} not found")))?)
}

async fn list(user: User, Query(options): Query<Options>) -> Result<Json<Vec<Box<RawValue>>>, Rejection> {
    let (registry, mut described) = (Registry::current(&user).await?, Vec::new());
    let shown = registry.subjects().flat_map(|mut versions| {
        versions.retain(|version| options.has_prefix(version) && options.shows(version));
        versions.split_off(if options.latest_only { versions.len().saturating_sub(1) } else { 0 })
    });
    let listed: Vec<_> = options.page(shown).collect();
    let bytes = listed.iter().map(|it| 3 * it.memory()).sum();
    if bytes > user.budget().total() / 2 {
        return Err(exhausted().of("the list is too large: use offset and limit").into());
    }
    let _memory = user.budget().reserve(bytes).await?;
    for version in listed {
        // As a tree, metadata can take a hundred times its size.
        let version = options.describe(&registry, version).await?;
        described.push(to_raw_value(&version).expect("a value has a JSON form"));
        tokio::task::yield_now().await;
    }
    Ok(Json(described))
}

async fn schema(user: User, Path(id): Path<String>, Query(options): Query<Options>) -> Reply {
    let subject = Some(&*options.subject)
        .filter(|it| !["", ":.:", ":*:"].contains(it))
        .map(subject_name)
        .transpose()?;
    // Deserializers send the subject that they expect, which is no condition: with other naming strategies, it is wrong.
    let (registry, entry) = Registry::find(&user, key_of(&id)?).await?;
    let version =
        registry.uses(&entry).find(|it| Some(&*it.subject) == subject).or(registry.uses(&entry).next());
    let max_id = if options.fetch_max_id { Some(Registry::current(&user).await?.highest_id()) } else { None };
    let mut described = options.describe(&registry, version.expect("a visible schema has a version")).await?;
    if let Some(fields) = described.as_object_mut() {
        fields.remove("deleted");
        fields.extend(max_id.map(|it| ("maxId".to_owned(), it.into())));
    }
    Ok(Json(described))
}

async fn uses(user: &User, id: &str, options: &Options) -> Result<Vec<Version>, Rejection> {
    let (key, registry) = (key_of(id)?, Registry::current(user).await?);
    Ok(registry.uses(&*registry.entry(key)?).filter(|it| options.shows(it)).cloned().collect())
}

async fn subjects(user: User, Path(id): Path<String>, Query(options): Query<Options>) -> Reply {
    let versions = uses(&user, &id, &options).await?;
    let subjects: BTreeSet<_> = versions.iter().map(|version| &*version.subject).collect();
    Ok(Json(options.page(subjects).collect()))
}

async fn versions(user: User, Path(id): Path<String>, Query(options): Query<Options>) -> Reply {
    let versions = uses(&user, &id, &options).await?;
    Ok(Json(
        options.page(versions).map(|it| json!({"subject": &*it.subject, "version": it.number})).collect(),
    ))
}

async fn ids(user: User, Path(guid): Path<String>) -> Reply {
    let (key, registry) = (key_of(&guid)?, Registry::current(&user).await?);
    registry.entry(key)?;
    Ok(Json(registry.entries(key).map(|it| json!({"context": ".", "id": it.id})).collect()))
}
