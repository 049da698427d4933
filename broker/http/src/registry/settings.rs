//! The compatibility settings and the mode, of a subject or of the whole registry.

use alluvium_schemas::registry::{Change, Code, Config, Mode};
use alluvium_service::operations::schemas::{Registry, SchemaError, change};
use axum::{Json, Router, routing::get};
use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Options, Rejection, Reply, Target};
use crate::{
    User,
    body::{parse, parse_tree},
    erased::erased,
    parameters::Query,
};

pub(super) fn routes() -> Router {
    let (config, mode) = (
        get(erased(config)).put(erased(configure)).delete(erased(delete_config)),
        get(erased(mode)).put(erased(set_mode)).delete(erased(delete_mode)),
    );
    Router::new()
        .route("/config", config.clone())
        .route("/config/{subject}", config)
        .route("/mode", mode.clone())
        .route("/mode/{subject}", mode)
}

async fn config(user: User, Target { subject, .. }: Target, Query(options): Query<Options>) -> Reply {
    let (config, is_own) = Registry::current(&user).await?.config(subject.as_deref())?;
    if let Some(subject) = subject
        && !is_own
        && !options.default_to_global
    {
        let reason = format!("Subject '{subject}' does not have subject-level compatibility configured");
        return Err(Code::CONFIG_NOT_FOUND.because(reason).into());
    }
    Ok(Json(config.0.into()))
}

async fn configure(user: User, Target { subject, .. }: Target, body: Bytes) -> Reply {
    let (requested, _memory) = parse_tree(&body, &user.budget()).await?;
    let Config(mut fields) = Config::requested(requested)?;
    if fields.is_empty() {
        return Err(Code::INVALID_CONFIG
            .because("the body needs a setting, such as {\"compatibility\": \"FULL\"}")
            .into());
    }
    change(&user, Change::Configure { subject, config: Some(Value::from(fields.clone()).to_string()) })
        .await?;
    // A request and its response have another name for the level than the stored settings.
    if let Some(level) = fields.remove("compatibilityLevel") {
        fields.insert("compatibility".to_owned(), level);
    }
    Ok(Json(fields.into()))
}

/// For a deletion, the API reports a subject without its own settings as missing.
fn nothing_to_delete(Rejection(error): Rejection) -> Rejection {
    match error {
        SchemaError::Registry(it) if it.code.status() == 404 => {
            Code::SUBJECT_NOT_FOUND.because(it.message).into()
        }
        other => other.into(),
    }
}

async fn delete_config(user: User, target: Target) -> Reply {
    let subject = target.subject.clone();
    let before = config(user.clone(), target, Query(Options::default())).await.map_err(nothing_to_delete)?;
    change(&user, Change::Configure { subject, config: None }).await?;
    Ok(before)
}

async fn mode(user: User, Target { subject, .. }: Target, Query(options): Query<Options>) -> Reply {
    let (mode, is_own) = Registry::current(&user).await?.mode(subject.as_deref())?;
    if let Some(subject) = subject
        && !is_own
        && !options.default_to_global
    {
        let reason = format!("Subject '{subject}' does not have subject-level mode configured");
        return Err(Code::MODE_NOT_FOUND.because(reason).into());
    }
    Ok(Json(json!({"mode": mode.name()})))
}

#[derive(Deserialize)]
struct NewMode {
    mode: String,
}

async fn set_mode(
    user: User,
    Target { subject, .. }: Target,
    Query(options): Query<Options>,
    body: Bytes,
) -> Reply {
    let mode = Mode::named(&parse::<NewMode>(&body)?.mode)?;
    change(&user, Change::SetMode { subject, mode: Some(mode), is_forced: options.force }).await?;
    Ok(Json(json!({"mode": mode.name()})))
}

async fn delete_mode(user: User, target: Target) -> Reply {
    let subject = target.subject.clone();
    let before = mode(user.clone(), target, Query(Options::default())).await.map_err(nothing_to_delete)?;
    change(&user, Change::SetMode { subject, mode: None, is_forced: false }).await?;
    Ok(before)
}
