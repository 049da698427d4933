//! Endpoints for subjects and their versions: registration, lookup, compatibility checks and deletion.

use std::collections::BTreeSet;

use alluvium_api::{
    UnknownFields,
    registry::{Compatibility, SchemaVersion, Subject, Subjects},
};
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
use serde_json::{Value, json};

use super::{
    Rejection, Reply,
    request::{Options, Target, new_schema},
    schemas::bare_text,
};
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

async fn subjects(user: User, Query(options): Query<Options>) -> Reply {
    let registry = Registry::current(&user).await?;
    let selected = registry.subjects().filter(|versions| {
        let is_live = versions.iter().any(|version| !version.is_deleted);
        let is_shown = if options.deleted_only { !is_live } else { is_live || options.deleted };
        is_shown && options.has_prefix(versions[0])
    });
    Ok(Json(options.page(selected).map(|versions| &*versions[0].subject).collect()))
}

async fn versions(user: User, target: Target, Query(options): Query<Options>) -> Reply {
    let registry = Registry::current(&user).await?;
    let versions = registry.versions(target.subject(), options.deleted || options.deleted_only)?;

    let selected = versions.into_iter().filter(|version| options.shows(version));
    Ok(Json(options.page(selected).map(|version| version.number).collect()))
}

async fn version(user: User, target: Target, Query(options): Query<Options>) -> Reply {
    let wanted = target.version()?.unwrap_or(Wanted::Latest);
    let registry = Registry::current(&user).await?;

    let version = registry.version(target.subject(), wanted, options.deleted)?;
    Ok(Json(options.describe(&registry, version).await?))
}

async fn schema(user: User, target: Target, options: Query<Options>) -> Result<Response, Rejection> {
    let Json(described) = version(user, target, options).await?;
    Ok(bare_text(&described))
}

/// Finds the latest version whose metadata has all given properties.
async fn with_metadata(
    user: User,
    target: Target,
    Query(options): Query<Options>,
    Query(parameters): Query<Vec<(String, String)>>,
) -> Reply {
    let values_of = |wanted: &'static str| {
        parameters.iter().filter(move |(name, _)| name == wanted).map(|(_, value)| value.clone())
    };
    let properties: Vec<_> = values_of("key").zip(values_of("value")).collect();

    let registry = Registry::current(&user).await?;
    let versions: Vec<_> =
        registry.versions(target.subject(), options.deleted)?.into_iter().cloned().collect();
    let find_latest = move || {
        versions.into_iter().rfind(|version| match &version.entry.metadata {
            Some(metadata) => metadata.has_properties(&properties),
            None => properties.is_empty(),
        })
    };

    let found = run(&user, find_latest).await?;
    let found = found.ok_or_else(|| Code::SCHEMA_NOT_FOUND.because("No version has this metadata."))?;
    Ok(Json(options.describe(&registry, &found).await?))
}

async fn referenced_by(user: User, target: Target, Query(options): Query<Options>) -> Reply {
    let wanted = target.version()?.unwrap_or(Wanted::Latest);
    let registry = Registry::current(&user).await?;

    let with_deleted = true;
    let referrers = registry.referrers(registry.version(target.subject(), wanted, with_deleted)?);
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

    // Python's client caches the response. If it has sent a Protobuf descriptor in base64, it expects that form back.
    let client = headers.get("confluent-client-version");
    let is_python = client.is_some_and(|name| name.as_bytes().starts_with(b"python/"));
    if is_python
        && options.format.is_empty()
        && schema.format == Format::Protobuf
        && is_descriptor(&schema.text)
    {
        options.format = "serialized".to_owned();
    }

    let outcome = change(&user, Change::Register { subject, schema }).await?;
    let Outcome::Registered { id, version } = outcome else {
        return Err(ServiceError::invalid("the leader responded to another request").into());
    };

    // The schema is committed, so a failure to describe it must not fail the request.
    let described = describe_registered(&user, &options, target.subject(), id, version).await;
    let numbers_only = || json!(SchemaVersion { id: Some(id), version: Some(version), ..Default::default() });
    Ok(Json(described.unwrap_or_else(numbers_only)))
}

async fn describe_registered(
    user: &User,
    options: &Options,
    subject: &str,
    id: i32,
    number: i32,
) -> Option<Value> {
    let (registry, entry) = Registry::find(user, SchemaKey::Id(id)).await.ok()?;
    let with_deleted = true;
    let stored = registry.version(subject, Wanted::Number(number), with_deleted);
    let is_deleted = stored.is_ok_and(|version| version.is_deleted);

    let registered = Version { subject: subject.into(), number, entry, is_deleted };
    options.describe(&registry, &registered).await.ok()
}

async fn look_up(user: User, target: Target, Query(options): Query<Options>, body: Bytes) -> Reply {
    let schema = options.normalized(&user, &target, new_schema(&body, &options)?).await?;
    let registry = Registry::current(&user).await?;

    let found = registry.look_up(target.subject(), schema, options.deleted).await?;
    Ok(Json(options.describe(&registry, &found).await?))
}

async fn check(
    user: User,
    target: Target,
    Query(options): Query<Options>,
    body: Bytes,
) -> Result<Json<Compatibility>, Rejection> {
    let schema = new_schema(&body, &options)?;
    let wanted = target.version()?;

    let problems = Registry::current(&user).await?.check(target.subject(), schema, wanted).await?;
    Ok(Json(Compatibility {
        is_compatible: problems.is_empty(),
        messages: options.verbose.then_some(problems),
    }))
}

/// Deletes a version, or a subject if the path has no version.
async fn delete(user: User, target: Target, Query(options): Query<Options>) -> Result<Response, Rejection> {
    let version = match target.version()? {
        // Resolve `latest` here, or a retry of the change would delete a second version.
        Some(Wanted::Latest) => {
            let registry = Registry::current(&user).await?;
            Some(registry.version(target.subject(), Wanted::Latest, options.permanent)?.number)
        }
        Some(Wanted::Number(number)) => Some(number),
        None => None,
    };

    let deletion = Change::Delete {
        subject: target.subject().to_owned(),
        version,
        is_permanent: options.permanent,
        // The service sets this for a retry, to spare the versions that were added meanwhile.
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

/// List the schema registry's subjects with their latest versions
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/subjects", responses((status = 200, body = Subjects), (status = "default", body = crate::Failure))))]
async fn list_subjects(user: User) -> crate::Reply<Subjects> {
    let registry = Registry::current(&user).await?;

    let mut subjects = Vec::new();
    for mut versions in registry.subjects() {
        versions.retain(|version| !version.is_deleted);
        let Some(latest) = versions.last() else { continue };
        let (config, _) = registry.config(Some(&latest.subject))?;

        subjects.push(Subject {
            subject: latest.subject.to_string(),
            r#type: latest.entry.source.format.name().to_owned(),
            version: latest.number,
            id: latest.entry.id,
            versions: versions.len(),
            compatibility: config.level().name.to_owned(),
            unknown: UnknownFields::new(),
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
