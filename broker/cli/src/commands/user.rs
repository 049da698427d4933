//! `alluvium user`: manages password credentials. The password is salted and hashed locally, so this command never
//! sends it to a broker.

mod key;
mod routes;

use std::io::{self, IsTerminal, Read};

use alluvium_client::{
    Client,
    connection::succeeded,
    failure::{Exit, Failure},
};
use alluvium_formats::text_input::decode_text;
use alluvium_protocol::{
    Str,
    messages::{
        alter_user_scram_credentials::{
            AlterUserScramCredentialsRequest, ScramCredentialDeletion, ScramCredentialUpsertion,
        },
        describe_user_scram_credentials::{
            DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResult,
        },
    },
};
use alluvium_security::{
    lockout::Change,
    sasl::scram::{self, ITERATIONS},
};
use clap::Subcommand;
use hyper::Method;
use replication::metadata::access::Scram;
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};
use serde_json::json;

use crate::{
    Context,
    commands::acl::{self, lockout},
    connection::http::{Api, Request, UrlArgs, encoded},
    terminal::{
        confirmation::Consent,
        error::CommandError,
        notice::{note, warn},
        output::{Column, Report},
    },
};

const MAX_PASSWORD_BYTES: u64 = 16 << 10;

#[derive(Subcommand)]
pub(crate) enum UserCommand {
    /// Create a user for SCRAM and PLAIN; prompts for the password, or reads it from standard input
    Create {
        /// User name
        user: String,
        /// Replace the password if the user already exists
        #[arg(long)]
        replace: bool,
        #[command(flatten)]
        consent: Consent,
    },
    /// List the users
    List,
    /// Delete users and their allow ACLs, close their connections and suspend their routes
    Delete {
        /// User names
        #[arg(required = true, value_name = "USER")]
        users: Vec<String>,
        #[command(flatten)]
        consent: Consent,
        #[command(flatten)]
        urls: UrlArgs,
    },
    /// Manage the access keys with which users sign SQS requests
    #[command(subcommand)]
    Key(key::KeyCommand),
}

impl UserCommand {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Create { .. } => "user create",
            Self::List => "user list",
            Self::Delete { .. } => "user delete",
            Self::Key(command) => command.name(),
        }
    }
}

pub(crate) async fn run(context: &Context, command: UserCommand) -> Result<Exit, CommandError> {
    if let UserCommand::Key(command) = command {
        return key::run(context, command).await;
    }
    let client = Client::connect(&context.settings).await?;
    let known = client.request(&DescribeUserScramCredentialsRequest::default()).await?;
    succeeded(known.error_code, "users", known.error_message.as_deref())?;
    let find = |user: &str| known.results.iter().find(|known| &*known.user == user);
    let second = match command {
        UserCommand::List => Column::left("MECHANISMS", "mechanisms"),
        _ => Column::left("RESULT", "result"),
    };
    let mut report = Report::new(command.name(), &[Column::left("USER", "user"), second]);
    match command {
        UserCommand::Key(_) => {}
        UserCommand::List => {
            for known in &known.results {
                let mechanisms =
                    known.credential_infos.iter().filter_map(|it| Scram::from_number(it.mechanism));
                report.row(json!({"user": *known.user, "mechanisms": mechanisms.map(Scram::name).collect::<Vec<_>>()}));
            }
        }
        UserCommand::Create { user, replace: false, .. } if find(&user).is_some() => {
            let failure =
                Failure::local(Exit::Failed, "USER_EXISTS", &user, format!("the user '{user}' exists"));
            report.fail(failure.hint("--replace sets a new password"));
        }
        UserCommand::Create { user, consent, .. } => {
            let exists = find(&user).is_some();
            let replaced = exists.then(|| Change::ReplacePassword(user.clone()));
            let lockouts = lockout::preview(&context.settings, &client, replaced.as_slice()).await;

            let mut result = if exists { "replaced" } else { "created" }.to_owned();
            if consent.accepts_loss(&lockouts, lockout::QUESTION).await? {
                let password = password().await.map_err(|reason| {
                    Failure::usage("password", format!("cannot read the password: {reason}"))
                })?;
                create(&client, &user, &password).await?;
            } else {
                result = format!("would be {result}");
            }
            report.row(json!({"user": user, "result": result}));
        }
        UserCommand::Delete { users, consent, urls } => {
            let (to_delete, unknown): (Vec<_>, Vec<_>) =
                users.into_iter().partition(|user| find(user).is_some());
            for user in unknown {
                let failure = Failure::local(
                    Exit::NotFound,
                    "USER_NOT_FOUND",
                    &user,
                    format!("there is no user '{user}'"),
                );
                report.fail(failure.hint("alluvium user list"));
            }

            routes::preview(context, &urls, &to_delete).await;
            let changes: Vec<_> = to_delete.iter().cloned().map(Change::DeleteUser).collect();
            for line in lockout::preview(&context.settings, &client, &changes).await {
                warn(line);
            }

            // Kafka has no such API, and keeps the ACLs.
            let api = Api::over_kafka(context).await?;
            if api.is_some() {
                let acls = acl::all_if_enabled(&client).await?;
                for acl in acls.iter().filter(|acl| to_delete.iter().any(|user| acl.allows_user(user))) {
                    note(format!("this also deletes the ACL '{acl}'"));
                }
            }

            let should_apply = consent.confirm_deletion(to_delete.clone(), "user").await?;
            for known in to_delete.iter().filter_map(|user| find(user)) {
                let deletion = async {
                    let Some(api) = &api else { return delete(&client, known).await };
                    let request = Request::new(Method::DELETE, format!("users/{}", encoded(&known.user)));
                    api.call(&known.user, request).await.map(drop)
                };
                match if should_apply { deletion.await } else { Ok(()) } {
                    Ok(()) => report.row(json!({"user": *known.user, "result": consent.result()})),
                    Err(failure) => report.fail(failure),
                }
            }
        }
    }
    report.print(&context.terminal)
}

async fn create(client: &Client, user: &str, password: &str) -> Result<(), Failure> {
    for mechanism in Scram::VALUES {
        let (salt, iterations) = (scram::random_text(), *ITERATIONS.start());
        let upsertions = vec![ScramCredentialUpsertion {
            name: Str::from(user),
            mechanism: *mechanism as i8,
            iterations: iterations.cast_signed(),
            salted_password: scram::salted(*mechanism, password.as_bytes(), salt.as_bytes(), iterations)
                .into(),
            salt: salt.into(),
        }];
        alter(client, AlterUserScramCredentialsRequest { upsertions, deletions: Vec::new() }).await?;
    }
    Ok(())
}

pub(crate) async fn delete(
    client: &Client,
    known: &DescribeUserScramCredentialsResult,
) -> Result<(), Failure> {
    for info in &known.credential_infos {
        let deletions = vec![ScramCredentialDeletion { name: known.user.clone(), mechanism: info.mechanism }];
        alter(client, AlterUserScramCredentialsRequest { deletions, upsertions: Vec::new() }).await?;
    }
    Ok(())
}

/// Alters one credential. Each mechanism needs its own request, because a user may appear only once per request.
async fn alter(client: &Client, request: AlterUserScramCredentialsRequest) -> Result<(), Failure> {
    let results = client.request_admin(&request).await?.results;
    results.iter().try_for_each(|it| succeeded(it.error_code, &it.user, it.error_message.as_deref()))
}

/// Disables terminal echo until dropped.
struct NoEchoGuard(Termios);

impl NoEchoGuard {
    fn begin() -> io::Result<Self> {
        let before = tcgetattr(io::stdin())?;
        let mut quiet = before.clone();
        quiet.local_modes = (quiet.local_modes - LocalModes::ECHO) | LocalModes::ECHONL;
        tcsetattr(io::stdin(), OptionalActions::Now, &quiet)?;
        Ok(Self(before))
    }
}

impl Drop for NoEchoGuard {
    fn drop(&mut self) {
        // The terminal may be gone.
        _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
    }
}

/// Reads the password from a terminal prompt, or as the only line of standard input.
pub(crate) async fn password() -> io::Result<String> {
    let is_typed = io::stdin().is_terminal();
    let _no_echo = is_typed.then(NoEchoGuard::begin).transpose()?;
    let read = tokio::task::spawn_blocking(move || {
        if is_typed {
            eprint!("Password: ");
            return io::stdin().lines().next().unwrap_or(Ok(String::new()));
        }
        let mut bytes = Vec::new();
        if io::stdin().take(MAX_PASSWORD_BYTES + 1).read_to_end(&mut bytes)? as u64 > MAX_PASSWORD_BYTES {
            return Err(io::Error::other(format!("it has more than {MAX_PASSWORD_BYTES} bytes")));
        }
        decode_text(&bytes).map_err(io::Error::other)
    });
    match read.await??.trim_end_matches(['\r', '\n']) {
        "" => Err(io::Error::other("standard input is empty")),
        several if several.contains('\n') => Err(io::Error::other("standard input has more than one line")),
        line => Ok(line.to_owned()),
    }
}
