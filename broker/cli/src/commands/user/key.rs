//! `alluvium user key`: manages the access keys with which users sign SQS requests.

use alluvium_api::users::{AccessKey, AccessKeys, NewAccessKey};
use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request, UrlArgs, encoded},
};
use alluvium_cli_terminal::{
    confirmation::Consent,
    error::CommandError,
    notice::warn,
    output::{Column, Report},
};
use alluvium_client::failure::{Exit, Failure};
use alluvium_formats::{printable, time::Rfc3339};
use alluvium_security::sasl::scram::random_text;
use clap::Subcommand;
use hyper::Method;
use serde_json::json;

const ID_PREFIX: &str = "ALVK";
const ID_RANDOM_CHARACTERS: usize = 16;
const SECRET_CHARACTERS: usize = 40;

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

pub(super) async fn run(context: &Context, command: KeyCommand) -> Result<Exit, CommandError> {
    let (KeyCommand::Create { urls, .. } | KeyCommand::List { urls } | KeyCommand::Delete { urls, .. }) =
        &command;
    let api = Api::connect(context, urls).await?;

    let last_column = match command {
        KeyCommand::Create { .. } => Column::left("SECRET", "secret"),
        KeyCommand::List { .. } => Column::left("CREATED", "created"),
        KeyCommand::Delete { .. } => Column::left("RESULT", "result"),
    };
    let columns = [Column::left("USER", "user"), Column::left("ACCESS-KEY-ID", "id"), last_column];
    let mut report = Report::new(command.name(), &columns);

    match command {
        KeyCommand::Create { user, .. } => create(&api, &user, &mut report).await?,
        KeyCommand::List { .. } => {
            for key in all_keys(&api).await? {
                let created = Rfc3339(key.created_at).to_string();
                report.row(json!({"user": key.user, "id": key.id, "created": created}));
            }
        }
        KeyCommand::Delete { id, consent, .. } => delete(&api, &id, &consent, &mut report).await?,
    }
    report.print(&context.terminal)
}

async fn create(api: &Api, user: &str, report: &mut Report) -> Result<(), Failure> {
    let id = format!("{ID_PREFIX}{}", random_alphanumeric(ID_RANDOM_CHARACTERS).to_ascii_uppercase());
    let key = NewAccessKey { secret: random_alphanumeric(SECRET_CHARACTERS) };

    api.call(user, key_request(Method::PUT, user, &id).body(json!(key).to_string())).await?;
    report.row(json!({"user": user, "id": id, "secret": key.secret}));
    Ok(())
}

async fn delete(api: &Api, id: &str, consent: &Consent, report: &mut Report) -> Result<(), Failure> {
    let keys = all_keys(api).await?;
    let Some(key) = keys.iter().find(|key| key.id == id) else {
        let message = format!("there is no access key '{id}'");
        return Err(Failure::local(Exit::NotFound, "NOT_FOUND", id, message).hint("alluvium user key list"));
    };

    let keys_of_user = keys.iter().filter(|other| other.user == key.user).count();
    if keys_of_user == 1 {
        let user = printable::line(&key.user);
        warn(format!("this is the last access key of '{user}', who could no longer sign SQS requests"));
    }

    if consent.confirm_deletion(vec![id.to_owned()], "access key").await? {
        api.call(id, key_request(Method::DELETE, &key.user, id)).await?;
    }
    report.row(json!({"user": key.user, "id": id, "result": consent.result()}));
    Ok(())
}

async fn all_keys(api: &Api) -> Result<Vec<AccessKey>, Failure> {
    let request = Request::new(Method::GET, "access-keys".to_owned());
    let listing: AccessKeys = api.call_for("access keys", request).await?;
    Ok(listing.keys)
}

fn key_request(method: Method, user: &str, id: &str) -> Request {
    Request::new(method, format!("users/{}/access-keys/{}", encoded(user), encoded(id)))
}

/// Returns random letters and digits. It has no other characters, because Celery takes the key in a URL.
fn random_alphanumeric(length: usize) -> String {
    std::iter::repeat_with(random_text)
        .flat_map(String::into_bytes)
        .filter(u8::is_ascii_alphanumeric)
        .take(length)
        .map(char::from)
        .collect()
}
