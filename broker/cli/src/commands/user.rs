//! `alluvium user`: manages password credentials. The password is salted and hashed locally, so this command never
//! sends it to a broker.

mod key;
mod password;
mod routes;

use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request, UrlArgs, encoded},
};
use alluvium_cli_terminal::{
    confirmation::Consent,
    error::CommandError,
    notice::{note, warn},
    output::{Column, Report},
};
use alluvium_client::{
    Client,
    connection::succeeded,
    failure::{Exit, Failure},
};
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
use metadata::access::Scram;
use serde_json::json;

pub(crate) use self::password::password;
use crate::commands::acl::{self, lockout};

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
    let described = client.request(&DescribeUserScramCredentialsRequest::default()).await?;
    succeeded(described.error_code, "users", described.error_message.as_deref())?;
    let existing = Users { context, client: &client, described: described.results };

    let second_column = match command {
        UserCommand::List => Column::left("MECHANISMS", "mechanisms"),
        _ => Column::left("RESULT", "result"),
    };
    let mut report = Report::new(command.name(), &[Column::left("USER", "user"), second_column]);

    match command {
        UserCommand::List => existing.list(&mut report),
        UserCommand::Create { user, replace, consent } => {
            existing.create(&user, replace, &consent, &mut report).await?
        }
        UserCommand::Delete { users, consent, urls } => {
            existing.delete(users, &consent, &urls, &mut report).await?
        }
        UserCommand::Key(_) => unreachable!("key commands have returned"),
    }
    report.print(&context.terminal)
}

/// The users that the cluster had when the command began.
struct Users<'a> {
    context: &'a Context,
    client: &'a Client,
    described: Vec<DescribeUserScramCredentialsResult>,
}

impl Users<'_> {
    fn list(&self, report: &mut Report) {
        for known in &self.described {
            let mechanisms =
                known.credential_infos.iter().filter_map(|info| Scram::from_number(info.mechanism));
            let names: Vec<&str> = mechanisms.map(Scram::name).collect();
            report.row(json!({"user": *known.user, "mechanisms": names}));
        }
    }

    async fn create(
        &self,
        user: &str,
        may_replace: bool,
        consent: &Consent,
        report: &mut Report,
    ) -> Result<(), Failure> {
        let exists = self.find(user).is_some();
        if exists && !may_replace {
            let failure =
                Failure::local(Exit::Failed, "USER_EXISTS", user, format!("the user '{user}' exists"));
            report.fail(failure.hint("--replace sets a new password"));
            return Ok(());
        }

        let replacement = exists.then(|| Change::ReplacePassword(user.to_owned()));
        let lockouts = lockout::preview(&self.context.settings, self.client, replacement.as_slice()).await;
        let result = if exists { "replaced" } else { "created" };
        if !consent.accepts_loss(&lockouts, lockout::QUESTION).await? {
            report.row(json!({"user": user, "result": format!("would be {result}")}));
            return Ok(());
        }

        let unreadable = |reason| Failure::usage("password", format!("cannot read the password: {reason}"));
        let password = password().await.map_err(unreadable)?;
        set_password(self.client, user, &password).await?;
        report.row(json!({"user": user, "result": result}));
        Ok(())
    }

    async fn delete(
        &self,
        users: Vec<String>,
        consent: &Consent,
        urls: &UrlArgs,
        report: &mut Report,
    ) -> Result<(), Failure> {
        let (mut to_delete, unknown): (Vec<_>, Vec<_>) =
            users.into_iter().partition(|user| self.find(user).is_some());
        for user in unknown {
            let message = format!("there is no user '{user}'");
            let failure = Failure::local(Exit::NotFound, "USER_NOT_FOUND", &user, message);
            report.fail(failure.hint("alluvium user list"));
        }

        // The command's own user goes last, because the command can do nothing after that.
        let own_user = lockout::administrator(&self.context.settings).user;
        to_delete.sort_by_key(|user| own_user.as_ref() == Some(user));

        routes::preview(self.context, urls, &to_delete).await;
        let changes: Vec<_> = to_delete.iter().cloned().map(Change::DeleteUser).collect();
        for line in lockout::preview(&self.context.settings, self.client, &changes).await {
            warn(line);
        }

        // Kafka has no such API, and keeps the ACLs.
        let api = Api::over_kafka(self.context).await?;
        if api.is_some() {
            for acl in acl::all_if_enabled(self.client).await?.iter() {
                if to_delete.iter().any(|user| acl.allows_user(user)) {
                    note(format!("this also deletes the ACL '{acl}'"));
                }
            }
        }

        let should_apply = consent.confirm_deletion(to_delete.clone(), "user").await?;
        for known in to_delete.iter().filter_map(|user| self.find(user)) {
            let deletion = match &api {
                _ if !should_apply => Ok(()),
                Some(api) => delete_with_acls(api, &known.user).await,
                None => delete(self.client, known).await,
            };
            match deletion {
                Ok(()) => report.row(json!({"user": *known.user, "result": consent.result()})),
                Err(failure) => report.fail(failure),
            }
        }
        Ok(())
    }

    fn find(&self, user: &str) -> Option<&DescribeUserScramCredentialsResult> {
        self.described.iter().find(|known| &*known.user == user)
    }
}

/// Deletes a user's credentials over Kafka's protocol, which keeps its ACLs.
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

async fn delete_with_acls(api: &Api, user: &str) -> Result<(), Failure> {
    api.call(user, Request::new(Method::DELETE, format!("users/{}", encoded(user)))).await?;
    Ok(())
}

/// Stores a credential for each SCRAM mechanism.
async fn set_password(client: &Client, user: &str, password: &str) -> Result<(), Failure> {
    let iterations = *ITERATIONS.start();
    for mechanism in Scram::VALUES {
        let salt = scram::random_text();
        let salted_password = scram::salted(*mechanism, password.as_bytes(), salt.as_bytes(), iterations);

        let upsertions = vec![ScramCredentialUpsertion {
            name: Str::from(user),
            mechanism: *mechanism as i8,
            iterations: iterations.cast_signed(),
            salted_password: salted_password.into(),
            salt: salt.into(),
        }];
        alter(client, AlterUserScramCredentialsRequest { upsertions, deletions: Vec::new() }).await?;
    }
    Ok(())
}

/// Alters one credential. Each mechanism needs its own request, because a user may appear only once per request.
async fn alter(client: &Client, request: AlterUserScramCredentialsRequest) -> Result<(), Failure> {
    for result in client.request_admin(&request).await?.results {
        succeeded(result.error_code, &result.user, result.error_message.as_deref())?;
    }
    Ok(())
}
