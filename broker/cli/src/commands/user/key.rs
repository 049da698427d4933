//! `alluvium user key`: manages access keys.

use alluvium_client::failure::{Exit, Failure};
use alluvium_formats::printable;
use alluvium_security::sasl::scram::random_text;
use clap::Subcommand;
use hyper::Method;
use serde_json::json;

use crate::{
    Context,
    connection::http::{Api, Request, UrlArgs, encoded},
    terminal::{
        confirmation::Consent,
        error::CommandError,
        notice::warn,
        output::{Column, Report},
    },
};

#[derive(Subcommand)]
pub(crate) enum KeyCommand {
    /// Create an access key, and show its secret once
    Create {
        /// A user who has a password
        user: String,
        #[command(flatten)]
        urls: UrlArgs,
    },
    /// List the access keys
    List {
        #[command(flatten)]
        urls: UrlArgs,
    },
    /// Delete an access key
    Delete {
        /// Access key ID
        id: String,
        #[command(flatten)]
        consent: Consent,
        #[command(flatten)]
        urls: UrlArgs,
    },
}

impl KeyCommand {
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Create { .. } => "user key create",
            Self::List { .. } => "user key list",
            Self::Delete { .. } => "user key delete",
        }
    }
}

fn request(method: Method, user: &str, id: &str) -> Request {
    Request::new(method, format!("users/{}/access-keys/{}", encoded(user), encoded(id)))
}

/// Letters and digits only, because Celery takes the key in a URL.
fn random(length: usize) -> String {
    std::iter::repeat_with(random_text)
        .flat_map(String::into_bytes)
        .filter(u8::is_ascii_alphanumeric)
        .take(length)
        .map(char::from)
        .collect()
}

pub(super) async fn run(context: &Context, command: KeyCommand) -> Result<Exit, CommandError> {
    let (KeyCommand::Create { urls, .. } | KeyCommand::List { urls } | KeyCommand::Delete { urls, .. }) =
        &command;
    let api = Api::connect(context, urls).await?;
    let last = match command {
        KeyCommand::Create { .. } => Column::left("SECRET", "secret"),
        KeyCommand::List { .. } => Column::left("CREATED", "created"),
        KeyCommand::Delete { .. } => Column::left("RESULT", "result"),
    };
    let mut report = Report::new(
        command.name(),
        &[Column::left("USER", "user"), Column::left("ACCESS-KEY-ID", "id"), last],
    );
    let list = async || {
        let mut listed = api.call("access keys", Request::new(Method::GET, "access-keys".to_owned())).await?;
        Ok::<_, Failure>(listed["keys"].as_array_mut().map(std::mem::take).unwrap_or_default())
    };
    match command {
        KeyCommand::Create { user, .. } => {
            let (id, secret) = (format!("ALVK{}", random(16).to_ascii_uppercase()), random(40));
            api.call(&user, request(Method::PUT, &user, &id).body(json!({"secret": secret}).to_string()))
                .await?;
            report.row(json!({"user": user, "id": id, "secret": secret}));
        }
        KeyCommand::List { .. } => {
            for key in list().await? {
                let created = alluvium_formats::time::Rfc3339(key["created_at"].as_i64().unwrap_or_default())
                    .to_string();
                report.row(json!({"user": key["user"], "id": key["id"], "created": created}));
            }
        }
        KeyCommand::Delete { id, consent, .. } => {
            let keys = list().await?;
            let key = keys.iter().find(|key| key["id"] == *id).ok_or_else(|| {
                Failure::local(Exit::NotFound, "NOT_FOUND", &id, format!("there is no access key '{id}'"))
                    .hint("alluvium user key list")
            })?;

            if keys.iter().filter(|other| other["user"] == key["user"]).count() == 1 {
                let user = printable::line(key["user"].as_str().unwrap_or_default());
                warn(format!(
                    "this is the last access key of '{user}', who could no longer sign SQS requests"
                ));
            }

            if consent.confirm_deletion(vec![id.clone()], "access key").await? {
                api.call(&id, request(Method::DELETE, key["user"].as_str().unwrap_or_default(), &id)).await?;
            }
            report.row(json!({"user": key["user"], "id": id, "result": consent.result()}));
        }
    }
    report.print(&context.terminal)
}
