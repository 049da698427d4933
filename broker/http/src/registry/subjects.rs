//! Subjects and their versions: registration, lookup, compatibility checks and deletion.

use std::collections::BTreeSet;

use alluvium_schemas::{
    Format, is_descriptor,
    registry::{Change, Code, Outcome, Version, Wanted},
    wire::SchemaKey,
};
use alluvium_service::{
    error::ServiceError,
    operations::schemas::{Registry, change, run},
};
use axum::{
    Json, Router,
    http::HeaderMap,
    response::{IntoResponse, Response},
    routing::{get, post},
};
use bytes::Bytes;
use serde::Serialize;
use serde_json::json;

use super::{Options, Rejection, Reply, Target, new_schema, schemas::bare_text};
use crate::{User, erased::erased, openapi::routes, parameters::Query};

pub(super) fn routes() -> Router {
    Router::new()
        .route("/subjects", get(erased(subjects)))
        .route("/subjects/{subject}", post(erased(look_up)).delete(erased(delete)))
        .route("/subjects/{subject}/metadata", get(erased(with_metadata)))
        .route("/subjects/{subject}/versions", get(erased(versions)).post(erased(register)))
        .route("/subjects/{subject}/versions/{version}", get(erased(version)).delete(erased(delete)))
        .route("/subjects/{subject}/versions/{version}/schema", get(erased(schema)))
        .route("/subjects/{subject}/versions/{version}/referencedby", get(erased(referenced_by)))
        .route("/compatibility/subjects/{subject}/versions", post(erased(check)))
        .route("/compatibility/subjects/{subject}/versions/{version}", post(erased(check)))
}

impl Target {
    fn wanted(&self) -> Result<Option<Wanted>, Rejection> {
        Ok(self.version.as_deref().map(str::parse).transpose()?)
    }
}

async fn subjects(user: User, Query(options): Query<Options>) -> Reply {
    let registry = Registry::current(&user).await?;
    let listed = registry.subjects().filter(|versions| {
        let is_live = versions.iter().any(|it| !it.is_deleted);
        options.has_prefix(versions[0])
            && if options.deleted_only { !is_live } else { is_live || options.deleted }
    });
    Ok(Json(options.page(listed).map(|versions| &*versions[0].subject).collect()))
}

async fn versions(user: User, target: Target, Query(options): Query<Options>) -> Reply {
    let registry = Registry::current(&user).await?;
    let versions = registry.versions(target.subject(), options.deleted || options.deleted_only)?;
    Ok(Json(options.page(versions.into_iter().filter(|it| options.shows(it))).map(|it| it.number).collect()))
}

async fn version(user: User, target: Target, Query(options): Query<Options>) -> Reply {
    let (wanted, registry) = (target.wanted()?.unwrap_or(Wanted::Latest), Registry::current(&user).await?);
    Ok(Json(options.describe(&registry, registry.version(target.subject(), wanted, options.deleted)?).await?))
}

async fn schema(user: User, target: Target, options: Query<Options>) -> Result<Response, Rejection> {
    Ok(bare_text(&version(user, target, options).await?.0))
}

/// The latest version whose metadata has all given properties.
async fn with_metadata(
    user: User,
    target: Target,
    Query(options): Query<Options>,
    Query(pairs): Query<Vec<(String, String)>>,
) -> Reply {
    let named = |wanted: &'static str| pairs.iter().filter(move |it| it.0 == wanted).map(|it| it.1.clone());
    let wanted: Vec<_> = named("key").zip(named("value")).collect();
    let registry = Registry::current(&user).await?;
    let versions: Vec<_> =
        registry.versions(target.subject(), options.deleted)?.into_iter().cloned().collect();
    let find = move || {
        versions.into_iter().rfind(|version| {
            version.entry.metadata.as_ref().map_or(wanted.is_empty(), |it| it.has_properties(&wanted))
        })
    };
    let found = run(&user, find).await?;
    let found = found.ok_or_else(|| Code::SCHEMA_NOT_FOUND.because("No version has this metadata."))?;
    Ok(Json(options.describe(&registry, &found).await?))
}

async fn referenced_by(user: User, target: Target, Query(options): Query<Options>) -> Reply {
    let (wanted, registry) = (target.wanted()?.unwrap_or(Wanted::Latest), Registry::current(&user).await?);
    let referrers = registry.referrers(registry.version(target.subject(), wanted, true)?);
    let ids: BTreeSet<_> = referrers.map(|referrer| referrer.entry.id).collect();
    Ok(Json(options.page(ids).collect()))
}

async fn register(
    user: User,
    target: Target,
    Query(mut options): Query<Options>,
    headers: HeaderMap,
    body: Bytes,
) -> Reply {
    let subject = target.subject().to_owned();
    let schema = options.normalized(&user, &target, new_schema(&body, &options)?).await?;
    // Python's client caches the response, and its deserializer expects the form that its serializer sent.
    let is_python =
        headers.get("confluent-client-version").is_some_and(|it| it.as_bytes().starts_with(b"python/"));
    if is_python
        && options.format.is_empty()
        && schema.format == Format::Protobuf
        && is_descriptor(&schema.text)
    {
        options.format = "serialized".to_owned();
    }
    let Outcome::Registered { id, version } = change(&user, Change::Register { subject, schema }).await?
    else {
        return Err(ServiceError::invalid("the leader responded to another request").into());
    };
    // The schema is committed, so a failure to describe it must not fail the request.
    let described = match Registry::find(&user, SchemaKey::Id(id)).await {
        Ok((registry, entry)) => {
            let stored = registry.version(target.subject(), Wanted::Number(version), true);
            let is_deleted = stored.is_ok_and(|it| it.is_deleted);
            let registered = Version { subject: target.subject().into(), number: version, entry, is_deleted };
            options.describe(&registry, &registered).await.ok()
        }
        Err(_) => None,
    };
    Ok(Json(described.unwrap_or_else(|| json!({"id": id, "version": version}))))
}

async fn look_up(user: User, target: Target, Query(options): Query<Options>, body: Bytes) -> Reply {
    let schema = options.normalized(&user, &target, new_schema(&body, &options)?).await?;
    let registry = Registry::current(&user).await?;
    let found = registry.look_up(target.subject(), schema, options.deleted).await?;
    Ok(Json(options.describe(&registry, &found).await?))
}

async fn check(user: User, target: Target, Query(options): Query<Options>, body: Bytes) -> Reply {
    let (schema, wanted) = (new_schema(&body, &options)?, target.wanted()?);
    let problems = Registry::current(&user).await?.check(target.subject(), schema, wanted).await?;
    let mut response = json!({"is_compatible": problems.is_empty()});
    if options.verbose {
        response["messages"] = problems.into();
    }
    Ok(Json(response))
}

async fn delete(user: User, target: Target, Query(options): Query<Options>) -> Result<Response, Rejection> {
    // A retry of the change must not take the next version for the latest.
    let version = match target.wanted()? {
        Some(Wanted::Latest) => Some(
            Registry::current(&user)
                .await?
                .version(target.subject(), Wanted::Latest, options.permanent)?
                .number,
        ),
        Some(Wanted::Number(number)) => Some(number),
        None => None,
    };
    let deletion = Change::Delete {
        subject: target.subject().to_owned(),
        version,
        is_permanent: options.permanent,
        last: None,
    };
    Ok(match change(&user, deletion).await? {
        Outcome::Deleted(versions) if version.is_none() => Json(versions).into_response(),
        _ => Json(version).into_response(),
    })
}

routes! {
    get "/v1/subjects" => list_subjects,
    post "/v1/schemas/adopt" => adopt_schemas,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct Subjects {
    subjects: Vec<Subject>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct Subject {
    subject: String,
    /// `AVRO`, `PROTOBUF` or `JSON`.
    r#type: &'static str,
    /// The latest version, and its schema ID.
    version: i32,
    id: i32,
    /// The number of versions that are not deleted.
    versions: usize,
    compatibility: &'static str,
}

/// List the schema registry's subjects with their latest versions
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/subjects", responses((status = 200, body = Subjects), (status = "default", body = crate::Failure))))]
async fn list_subjects(user: User) -> crate::Reply<Subjects> {
    let (registry, mut subjects) = (Registry::current(&user).await?, Vec::new());
    for mut versions in registry.subjects() {
        versions.retain(|it| !it.is_deleted);
        let Some(latest) = versions.last() else { continue };
        subjects.push(Subject {
            subject: latest.subject.to_string(),
            r#type: latest.entry.source.format.name(),
            version: latest.number,
            id: latest.entry.id,
            versions: versions.len(),
            compatibility: registry.config(Some(&latest.subject))?.0.level().name,
        });
    }
    Ok(Json(Subjects { subjects }))
}

/// Take over the schemas topic of another registry or of a backup, and skip 1,000 schema IDs
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/schemas/adopt", responses((status = 200, body = Subjects), (status = "default", body = crate::Failure))))]
async fn adopt_schemas(user: User) -> crate::Reply<Subjects> {
    change(&user, Change::Adopt).await?;
    list_subjects(user).await
}
