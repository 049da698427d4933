//! `alluvium schema config` and `mode`: each changes a setting if that is asked for, and shows what is then in effect.

use alluvium_api::registry::{ConfigInEffect, ModeInEffect, NewConfig, NewMode};
use alluvium_cli_connection::http::{Api, Request, UrlArgs, encoded, failure};
use alluvium_cli_terminal::output::{Column, Report};
use alluvium_client::failure::Failure;
use clap::Args;
use hyper::Method;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::json;

use super::registry::{get, is_deleted};

const SUBJECT: Column = Column::left("SUBJECT", "subject");

#[derive(Args)]
pub(crate) struct ConfigArgs {
    /// The subject [default: the whole registry]
    subject: Option<String>,
    /// BACKWARD, FORWARD or FULL, each also with _TRANSITIVE; or NONE
    #[arg(long, value_name = "LEVEL")]
    compatibility: Option<String>,
    /// For JSON Schema: STRICT, or LENIENT to allow new properties in open objects
    #[arg(long, value_name = "POLICY")]
    policy: Option<String>,
    /// Return to the default
    #[arg(long, conflicts_with_all = ["compatibility", "policy"])]
    unset: bool,
    #[command(flatten)]
    pub(super) urls: UrlArgs,
}

#[derive(Args)]
pub(crate) struct ModeArgs {
    /// The subject [default: the whole registry]
    subject: Option<String>,
    /// READWRITE, READONLY or IMPORT
    #[arg(long, value_name = "MODE")]
    mode: Option<String>,
    /// Enter IMPORT mode even if schemas exist
    #[arg(long, requires = "mode")]
    force: bool,
    /// Return to the default
    #[arg(long, conflicts_with = "mode")]
    unset: bool,
    #[command(flatten)]
    pub(super) urls: UrlArgs,
}

pub(super) async fn config(name: &'static str, api: &Api, arguments: ConfigArgs) -> Result<Report, Failure> {
    let ConfigArgs { subject, compatibility, policy, unset, .. } = arguments;
    let setting = Setting::new(api, "config", subject.as_deref());

    if compatibility.is_some() || policy.is_some() {
        setting.set(&NewConfig { compatibility, compatibility_policy: policy }, false).await?;
    } else if unset {
        setting.unset().await?;
    }
    let config: ConfigInEffect = setting.in_effect().await?;

    let columns = [SUBJECT, Column::left("COMPATIBILITY", "compatibility"), Column::left("POLICY", "policy")];
    let mut report = Report::new(name, &columns);
    report.row(json!({
        "subject": subject,
        "compatibility": config.compatibility_level,
        "policy": config.compatibility_policy.as_deref().unwrap_or("STRICT"),
    }));
    Ok(report)
}

pub(super) async fn mode(name: &'static str, api: &Api, arguments: ModeArgs) -> Result<Report, Failure> {
    let ModeArgs { subject, mode, force, unset, .. } = arguments;
    let setting = Setting::new(api, "mode", subject.as_deref());

    if let Some(mode) = mode {
        setting.set(&NewMode { mode }, force).await?;
    } else if unset {
        setting.unset().await?;
    }
    let ModeInEffect { mode } = setting.in_effect().await?;

    let mut report = Report::new(name, &[SUBJECT, Column::left("MODE", "mode")]);
    report.row(json!({"subject": subject, "mode": mode}));
    Ok(report)
}

/// The endpoint for the `config` or the `mode`, of a subject or of the whole registry.
struct Setting<'a> {
    api: &'a Api,
    path: String,
    /// What a failure names.
    item: &'a str,
}

impl<'a> Setting<'a> {
    fn new(api: &'a Api, kind: &'a str, subject: Option<&'a str>) -> Self {
        match subject {
            Some(subject) => Self { api, path: format!("{kind}/{}", encoded(subject)), item: subject },
            None => Self { api, path: kind.to_owned(), item: kind },
        }
    }

    async fn set(&self, body: &impl Serialize, is_forced: bool) -> Result<(), Failure> {
        let request =
            Request::at_root(Method::PUT, self.path.clone()).with("force", is_forced.then_some(true));
        self.api.call(self.item, request.body(json!(body).to_string())).await.map(drop)
    }

    async fn unset(&self) -> Result<(), Failure> {
        let (status, body) = self.api.send(&Request::at_root(Method::DELETE, self.path.clone())).await?;
        if is_deleted(status) { Ok(()) } else { Err(failure(self.item, status, &body)) }
    }

    async fn in_effect<T: DeserializeOwned>(&self) -> Result<T, Failure> {
        self.api.call_for(self.item, get(format!("{}?defaultToGlobal=true", self.path))).await
    }
}
