//! Endpoints for the compatibility settings and the mode, of a subject or of the whole registry.

use alluvium_api::registry::{ModeInEffect, NewMode, RegistryMode};
use alluvium_schemas::registry::{Change, Code, Config, Mode};
use alluvium_service::operations::schemas::{Registry, SchemaError, change};
use axum::{Json, Router, routing::get};
use bytes::Bytes;
use serde_json::Value;

use super::{
    Rejection, Reply,
    request::{Options, Target},
};
use crate::{
    User,
    body::{parse, parse_tree},
    erased::erased,
    parameters::Query,
};

type ModeReply = Result<Json<ModeInEffect>, Rejection>;

pub(super) fn routes() -> Router {
    let config = get(erased(config)).put(erased(configure)).delete(erased(delete_config));
    let mode = get(erased(mode)).put(erased(set_mode)).delete(erased(delete_mode));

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
        let reason = r#"the body needs a setting, such as {"compatibility": "FULL"}"#;
        return Err(Code::INVALID_CONFIG.because(reason).into());
    }

    let config = Value::from(fields.clone()).to_string();
    change(&user, Change::Configure { subject, config: Some(config) }).await?;

    // The stored settings say `compatibilityLevel`, but this request and its response say `compatibility`.
    if let Some(level) = fields.remove("compatibilityLevel") {
        fields.insert("compatibility".to_owned(), level);
    }
    Ok(Json(fields.into()))
}

async fn delete_config(user: User, target: Target) -> Reply {
    let subject = target.subject.clone();
    let before = config(user.clone(), target, Query(Options::default())).await.map_err(nothing_to_delete)?;

    change(&user, Change::Configure { subject, config: None }).await?;
    Ok(before)
}

async fn mode(user: User, Target { subject, .. }: Target, Query(options): Query<Options>) -> ModeReply {
    let (mode, is_own) = Registry::current(&user).await?.mode(subject.as_deref())?;
    if let Some(subject) = subject
        && !is_own
        && !options.default_to_global
    {
        let reason = format!("Subject '{subject}' does not have subject-level mode configured");
        return Err(Code::MODE_NOT_FOUND.because(reason).into());
    }
    Ok(Json(to_mode(mode)))
}

async fn set_mode(
    user: User,
    Target { subject, .. }: Target,
    Query(options): Query<Options>,
    body: Bytes,
) -> ModeReply {
    let mode = Mode::named(&parse::<NewMode>(&body)?.mode)?;
    change(&user, Change::SetMode { subject, mode: Some(mode), is_forced: options.force }).await?;
    Ok(Json(to_mode(mode)))
}

async fn delete_mode(user: User, target: Target) -> ModeReply {
    let subject = target.subject.clone();
    let before = mode(user.clone(), target, Query(Options::default())).await.map_err(nothing_to_delete)?;

    change(&user, Change::SetMode { subject, mode: None, is_forced: false }).await?;
    Ok(before)
}

fn to_mode(mode: Mode) -> ModeInEffect {
    let mode = match mode {
        Mode::ReadWrite => RegistryMode::ReadWrite,
        Mode::ReadOnly => RegistryMode::ReadOnly,
        Mode::ReadOnlyOverride => RegistryMode::ReadOnlyOverride,
        Mode::Import => RegistryMode::Import,
    };
    ModeInEffect { mode }
}

/// For a deletion, the API reports a subject without its own settings as missing.
fn nothing_to_delete(Rejection(error): Rejection) -> Rejection {
    match error {
        SchemaError::Registry(error) if error.code.status() == 404 => {
            Code::SUBJECT_NOT_FOUND.because(error.message).into()
        }
        other => other.into(),
    }
}
