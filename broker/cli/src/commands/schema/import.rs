//! `alluvium schema import`: copies another registry through its API.
//!
//! This registry is in IMPORT mode until the copy is complete, so that no new schema takes an ID that is still to come.

use std::collections::BTreeMap;

use alluvium_api::registry::{ModeInEffect, NewMode, RegistryMode, SchemaVersion};
use alluvium_cli_connection::http::{Api, Request, UrlArgs, failure};
use alluvium_cli_terminal::{notice::warn, output::Report};
use alluvium_client::failure::{Exit, Failure};
use alluvium_schemas::registry::Code;
use clap::Args;
use hyper::{Method, Uri};
use serde_json::{Value, json};

use super::{
    DELETED, ListedVersion, VersionRow,
    registry::{adopt, get, is_deleted, message_of, versions_path},
    source_registry::{Config, Contents, SourceRegistry, Version, VersionKey},
    versions_report,
};

#[derive(Args)]
pub(crate) struct ImportArgs {
    /// The other registry, such as http://registry:8081
    #[arg(long = "from", value_name = "URL")]
    source: Uri,
    /// Credentials for the other registry; its variable keeps them out of the process list
    #[arg(long, value_name = "USER:PASSWORD")]
    from_credentials: Option<String>,
    #[command(flatten)]
    pub(super) urls: UrlArgs,
}

pub(super) async fn run(name: &'static str, api: &Api, arguments: &ImportArgs) -> Result<Report, Failure> {
    let source = SourceRegistry::new(&arguments.source, arguments.from_credentials.clone())?;
    let read = tokio::task::spawn_blocking(move || source.read()).await;
    let contents =
        read.map_err(|error| Failure::local(Exit::Failed, "IMPORT", "--from", error.to_string()))??;

    // Restore the present mode at the end, unless it is the IMPORT mode that a failed import has left behind.
    let ModeInEffect { mode } = api.call_for("mode", get("mode".to_owned())).await?;
    let final_mode = if mode == RegistryMode::Import { RegistryMode::ReadWrite } else { mode };
    set_mode(api, RegistryMode::Import).await?;

    let mut report = versions_report(name, &[DELETED]);
    let copied = copy(api, contents, final_mode, &mut report).await;
    copied.map_err(|failure| {
        failure.hint("the registry stays in IMPORT mode until this command is repeated")
    })?;
    Ok(report)
}

/// Copies the versions and the settings, and ends the IMPORT mode. What the registry rejects is added to the report.
async fn copy(
    api: &Api,
    contents: Contents,
    final_mode: RegistryMode,
    report: &mut Report,
) -> Result<(), Failure> {
    let mut to_delete = Vec::new();
    for (key, version) in in_order(contents.versions) {
        let Some(stored) = register(api, &key, &version, report).await? else { continue };

        let is_deleted_here = stored.deleted == Some(true);
        let deleted = Some(version.is_deleted || is_deleted_here);
        report.row(json!(ListedVersion { version: VersionRow::of(&stored), deleted }));
        if version.is_deleted && !is_deleted_here {
            to_delete.push(key);
        }
    }

    // A version can only be deleted after those that reference it.
    for key in to_delete.iter().rev() {
        let path = format!("{}/{}", versions_path(&key.subject), key.number);
        let (status, body) = api.send(&Request::at_root(Method::DELETE, path)).await?;
        if !is_deleted(status) {
            report.fail(rejected(&describe(key), status, &body));
        }
    }

    for Config { path, fields } in contents.configs {
        let request = Request::at_root(Method::PUT, path.clone()).body(Value::from(fields).to_string());
        let (status, body) = api.send(&request).await?;
        if status >= 300 {
            report.fail(rejected(&path, status, &body));
        }
    }

    // Have this registry skip 1,000 IDs: the other one may have deleted its highest IDs, or issue more before the next
    // import.
    adopt(api).await?;
    set_mode(api, final_mode).await
}

/// Orders versions so that each follows those that it references. What is missing or cyclic comes last, and fails there.
fn in_order(mut remaining: BTreeMap<VersionKey, Version>) -> Vec<(VersionKey, Version)> {
    let mut ordered = Vec::new();
    loop {
        let mut ready = Vec::new();
        for (key, version) in &remaining {
            if !version.references.iter().any(|reference| remaining.contains_key(reference)) {
                ready.push(key.clone());
            }
        }

        if ready.is_empty() {
            ordered.extend(remaining);
            return ordered;
        }
        for key in &ready {
            ordered.extend(remaining.remove_entry(key));
        }
    }
}

/// Registers a version, by force if its schema is invalid here. Returns `None` after adding a rejection to the report.
async fn register(
    api: &Api,
    key: &VersionKey,
    version: &Version,
    report: &mut Report,
) -> Result<Option<SchemaVersion>, Failure> {
    let item = describe(key);
    let request =
        || Request::at_root(Method::POST, versions_path(&key.subject)).body(version.document.to_string());

    let (mut status, mut body) = api.send(&request()).await?;
    if let Some(reason) = message_of(&body, Code::INVALID_SCHEMA) {
        (status, body) = api.send(&request().with("force", Some(true))).await?;
        if status == 200 {
            warn(format!("{item} is served, but cannot validate or decode: {reason}"));
        }
    }

    if status != 200 {
        report.fail(rejected(&item, status, &body));
        return Ok(None);
    }
    serde_json::from_value(body).map(Some).map_err(|error| {
        let message = format!("{item}: the response is malformed: {error}");
        Failure::local(Exit::Failed, "BAD_RESPONSE", &*item, message)
    })
}

async fn set_mode(api: &Api, mode: RegistryMode) -> Result<(), Failure> {
    let body = json!(NewMode { mode: mode.to_string() }).to_string();
    api.call("mode", Request::at_root(Method::PUT, "mode?force=true".to_owned()).body(body)).await.map(drop)
}

fn describe(key: &VersionKey) -> String {
    format!("{}, version {}", key.subject, key.number)
}

fn rejected(item: &str, status: u16, body: &Value) -> Failure {
    let message = format!("{item}: {}", failure(item, status, body).message);
    let exit = if status == 403 { Exit::Denied } else { Exit::Failed };
    Failure::local(exit, "IMPORT", item, message)
}
