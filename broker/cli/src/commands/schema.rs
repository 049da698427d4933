//! `alluvium schema`: registers, reads, checks and deletes schemas, and changes the registry's settings.

pub(crate) mod codecs;
mod file;
pub(crate) mod ids;
mod import;
pub(crate) mod registry;
mod settings;
mod source_registry;

use std::io::{self, IsTerminal, Write};

use alluvium_api::registry::{Compatibility, SchemaReference, SchemaVersion, Subjects};
use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request, UrlArgs, encoded, failure},
};
use alluvium_cli_terminal::{
    confirmation::Consent,
    error::CommandError,
    notice::note,
    output::{Column, Report, count_of},
};
use alluvium_client::failure::{Exit, Failure};
use alluvium_formats::printable;
use alluvium_schemas::registry::{Code, SchemaValue};
use clap::{Args, Subcommand};
use hyper::Method;
use log_store::config::closest;
use serde::Serialize;
use serde_json::json;

use self::{
    file::SchemaFile,
    import::ImportArgs,
    registry::{adopt, get, has_code, versions_path},
    settings::{ConfigArgs, ModeArgs},
};

/// Register, read and check schemas in the schema registry
#[derive(Subcommand)]
pub(crate) enum SchemaCommand {
    /// Register a schema as the next version of a subject
    Register(SchemaFile),
    /// List the subjects, or the versions of one
    List(ListArgs),
    /// Print a schema
    Get(GetArgs),
    /// Check whether a schema is compatible with a subject; exits with status 1 if not
    Check(CheckArgs),
    /// Delete a subject or one version; its records stay readable unless --permanent is given
    Delete(DeleteArgs),
    /// Show or set the compatibility level, of a subject or of the whole registry
    Config(ConfigArgs),
    /// Show or set the mode, of a subject or of the whole registry
    Mode(ModeArgs),
    /// Copy all schemas from another registry, with their IDs and versions; can be repeated
    Import(ImportArgs),
    /// Take over the schemas topic of a stopped registry, or of a restored backup, and skip 1,000 IDs
    Adopt(UrlArgs),
}

#[derive(Args)]
pub(crate) struct CheckArgs {
    #[command(flatten)]
    file: SchemaFile,
    /// Accept a subject that has no version yet, and so takes any valid schema
    #[arg(long)]
    allow_new: bool,
}

#[derive(Args)]
pub(crate) struct ListArgs {
    /// List the versions of this subject, deleted ones too
    subject: Option<String>,
    #[command(flatten)]
    urls: UrlArgs,
}

#[derive(Args)]
pub(crate) struct GetArgs {
    /// The subject, such as orders-value
    #[arg(required_unless_present = "schema_id")]
    subject: Option<String>,
    /// The version [default: latest]
    #[arg(value_name = "VERSION")]
    number: Option<String>,
    /// Find the schema by its ID instead
    #[arg(long, value_name = "ID", conflicts_with = "subject")]
    schema_id: Option<i32>,
    #[command(flatten)]
    urls: UrlArgs,
}

#[derive(Args)]
pub(crate) struct DeleteArgs {
    /// The subject
    subject: String,
    /// The version, or latest [default: all]
    #[arg(value_name = "VERSION")]
    number: Option<String>,
    /// Also remove what was deleted before, so that records with its IDs can no longer be decoded
    #[arg(long)]
    permanent: bool,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    urls: UrlArgs,
}

impl SchemaCommand {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Register(_) => "schema register",
            Self::List(_) => "schema list",
            Self::Get(_) => "schema get",
            Self::Check(_) => "schema check",
            Self::Delete(_) => "schema delete",
            Self::Config(_) => "schema config",
            Self::Mode(_) => "schema mode",
            Self::Import(_) => "schema import",
            Self::Adopt(_) => "schema adopt",
        }
    }

    fn urls(&self) -> &UrlArgs {
        match self {
            Self::Register(SchemaFile { urls, .. })
            | Self::Check(CheckArgs { file: SchemaFile { urls, .. }, .. })
            | Self::List(ListArgs { urls, .. })
            | Self::Get(GetArgs { urls, .. })
            | Self::Delete(DeleteArgs { urls, .. })
            | Self::Config(ConfigArgs { urls, .. })
            | Self::Mode(ModeArgs { urls, .. })
            | Self::Import(ImportArgs { urls, .. })
            | Self::Adopt(urls) => urls,
        }
    }
}

const VERSION_COLUMNS: [Column; 4] = [
    Column::left("SUBJECT", "subject"),
    Column::right("VERSION", "version"),
    Column::right("ID", "id"),
    Column::left("TYPE", "type"),
];
const DELETED: Column = Column::left("DELETED", "deleted");

/// The fields of `VERSION_COLUMNS`.
#[derive(Serialize)]
struct VersionRow<'a> {
    subject: Option<&'a str>,
    version: Option<i32>,
    id: Option<i32>,
    r#type: Option<&'a str>,
}

impl<'a> VersionRow<'a> {
    fn of(version: &'a SchemaVersion) -> Self {
        Self {
            subject: version.subject.as_deref(),
            version: version.version,
            id: version.id,
            r#type: version.schema_type.as_deref(),
        }
    }
}

/// A row in a list of versions that includes deleted ones.
#[derive(Serialize)]
struct ListedVersion<'a> {
    #[serde(flatten)]
    version: VersionRow<'a>,
    deleted: Option<bool>,
}

/// The row of `schema get`.
#[derive(Serialize)]
struct VersionWithSchema<'a> {
    #[serde(flatten)]
    version: VersionRow<'a>,
    schema: Option<&'a str>,
    references: &'a [SchemaReference],
}

pub(crate) async fn run(context: &Context, command: SchemaCommand) -> Result<Exit, CommandError> {
    let name = command.name();
    let api = &Api::connect(context, command.urls()).await?;

    let report = match command {
        SchemaCommand::Register(file) => register(name, api, &file).await?,
        SchemaCommand::Check(arguments) => check(name, api, &arguments).await?,
        SchemaCommand::List(ListArgs { subject: None, .. }) => {
            let request = Request::new(Method::GET, "subjects".to_owned());
            subjects_report(name, api.call_for("subjects", request).await?)
        }
        SchemaCommand::List(ListArgs { subject: Some(subject), .. }) => {
            list_versions(name, api, &subject).await?
        }
        SchemaCommand::Get(arguments) => return print_schema(context, name, api, arguments).await,
        SchemaCommand::Delete(arguments) => delete(name, api, arguments).await?,
        SchemaCommand::Config(arguments) => settings::config(name, api, arguments).await?,
        SchemaCommand::Mode(arguments) => settings::mode(name, api, arguments).await?,
        SchemaCommand::Import(arguments) => import::run(name, api, &arguments).await?,
        SchemaCommand::Adopt(_) => {
            let adopted = adopt(api).await?;
            note(format!(
                "the registry owns its topic, with {}",
                count_of(adopted.subjects.len(), "subject")
            ));
            subjects_report(name, adopted)
        }
    };
    report.print(&context.terminal)
}

/// An empty report with `VERSION_COLUMNS` and further ones.
fn versions_report(name: &'static str, more: &[Column]) -> Report {
    Report::new(name, &[&VERSION_COLUMNS[..], more].concat())
}

fn subjects_report(name: &'static str, listed: Subjects) -> Report {
    let more = [Column::right("VERSIONS", "versions"), Column::left("COMPATIBILITY", "compatibility")];
    let mut report = versions_report(name, &more);
    for subject in listed.subjects {
        report.row(json!(subject));
    }
    report
}

async fn register(name: &'static str, api: &Api, file: &SchemaFile) -> Result<Report, Failure> {
    let request = Request::at_root(Method::POST, versions_path(&file.subject)).body(file.body()?);
    let registered = api.call_for(&file.subject, request).await.map_err(|failure| file.name_in(failure))?;

    let mut report = Report::new(name, &VERSION_COLUMNS);
    report.row(json!(VersionRow::of(&registered)));
    Ok(report)
}

async fn check(name: &'static str, api: &Api, arguments: &CheckArgs) -> Result<Report, Failure> {
    let file = &arguments.file;
    let path = format!("compatibility/{}?verbose=true", versions_path(&file.subject));
    let request = Request::at_root(Method::POST, path).body(file.body()?);
    let checked: Compatibility =
        api.call_for(&file.subject, request).await.map_err(|failure| file.name_in(failure))?;
    if checked.is_compatible && !arguments.allow_new {
        require_subject(api, &file.subject).await?;
    }

    let mut report =
        Report::new(name, &[Column::left("SUBJECT", "subject"), Column::left("COMPATIBLE", "compatible")]);
    report.row(json!({"subject": file.subject, "compatible": checked.is_compatible}));
    for problem in checked.messages.unwrap_or_default() {
        report.fail(Failure::local(Exit::Failed, "INCOMPATIBLE_SCHEMA", &*file.subject, problem));
    }
    Ok(report)
}

/// Fails if the subject has no version. The registry calls every schema compatible with such a subject.
async fn require_subject(api: &Api, subject: &str) -> Result<(), Failure> {
    let (status, body) = api.send(&get(versions_path(subject))).await?;
    if status == 200 {
        return Ok(());
    }
    if !has_code(&body, Code::SUBJECT_NOT_FOUND) {
        return Err(failure(subject, status, &body));
    }

    let known: Vec<String> = api.call_for(subject, get("subjects".to_owned())).await.unwrap_or_default();
    let if_new = "--allow-new, if this is the subject's first schema";
    let hint = match closest(subject, known.iter().map(String::as_str)) {
        Some(similar) => format!("'{similar}', if that was meant, or {if_new}"),
        None => format!("alluvium schema list, or {if_new}"),
    };
    let message = format!("there is no subject '{subject}', so there is nothing to check the schema against");
    Err(Failure::local(Exit::NotFound, "SUBJECT_NOT_FOUND", subject, message).hint(hint))
}

async fn list_versions(name: &'static str, api: &Api, subject: &str) -> Result<Report, Failure> {
    let path = versions_path(subject);
    let numbers: Vec<i32> = api.call_for(subject, get(format!("{path}?deleted=true"))).await?;

    let mut report = versions_report(name, &[DELETED]);
    for number in numbers {
        let version = api.call_for(subject, get(format!("{path}/{number}?deleted=true"))).await?;
        report.row(json!(ListedVersion { version: VersionRow::of(&version), deleted: version.deleted }));
    }
    Ok(report)
}

/// `schema get`. Instead of a table, it prints only the schema's text.
async fn print_schema(
    context: &Context,
    name: &'static str,
    api: &Api,
    arguments: GetArgs,
) -> Result<Exit, CommandError> {
    let subject = arguments.subject.unwrap_or_default();
    let path = match (arguments.schema_id, arguments.number.as_deref()) {
        (Some(id), _) => format!("schemas/ids/{id}"),
        (None, None | Some("latest")) => versions_path(&subject) + "/latest",
        (None, Some(number)) => format!("{}/{}?deleted=true", versions_path(&subject), encoded(number)),
    };
    let version: SchemaVersion = api.call_for(&subject, get(path)).await?;

    if context.terminal.is_table() {
        let text = version.schema.as_deref().unwrap_or_default().trim_end();
        let mut stdout = io::stdout().lock();
        writeln!(stdout, "{}", if stdout.is_terminal() { printable::lines(text) } else { text.into() })?;
        return Ok(Exit::Success);
    }

    let mut report = versions_report(name, &[Column::left("SCHEMA", "schema")]);
    report.row(json!(VersionWithSchema {
        version: VersionRow::of(&version),
        schema: version.schema.as_deref(),
        references: version.references.as_deref().unwrap_or_default(),
    }));
    report.print(&context.terminal)
}

async fn delete(name: &'static str, api: &Api, arguments: DeleteArgs) -> Result<Report, Failure> {
    let DeleteArgs { subject, number, permanent, consent, .. } = arguments;
    // The path to delete, and the versions that this removes. A permanent deletion includes soft-deleted versions.
    let (path, numbers) = match number {
        Some(number) => {
            let request = get(format!("{}/{}", versions_path(&subject), encoded(&number)))
                .with("deleted", Some(permanent && number != "latest"));
            let SchemaValue { version, .. } = api.call_for(&subject, request).await?;
            (format!("{}/{version}", versions_path(&subject)), vec![version])
        }
        None => {
            let request = get(versions_path(&subject)).with("deleted", Some(permanent));
            (format!("subjects/{}", encoded(&subject)), api.call_for(&subject, request).await?)
        }
    };

    let preview = numbers.iter().map(|number| format!("{subject}, version {number}")).collect();
    if consent.confirm_deletion(preview, "version").await? {
        // Only what has been soft-deleted can be deleted permanently.
        send_deletion(api, &subject, &path, false).await?;
        if permanent {
            send_deletion(api, &subject, &path, true).await?;
        }
    }

    let columns = [
        Column::left("SUBJECT", "subject"),
        Column::right("VERSION", "version"),
        Column::left("RESULT", "result"),
    ];
    let mut report = Report::new(name, &columns);
    for version in numbers {
        report.row(json!({"subject": subject, "version": version, "result": consent.result()}));
    }
    Ok(report)
}

async fn send_deletion(api: &Api, subject: &str, path: &str, is_permanent: bool) -> Result<(), Failure> {
    let request = Request::at_root(Method::DELETE, path.to_owned()).with("permanent", Some(is_permanent));
    let (status, body) = api.send(&request).await?;

    // A 404 means that this step is done already, perhaps by an attempt whose response was lost. The exception is the
    // 404 that rejects a permanent deletion because no soft deletion has preceded it.
    let is_not_soft_deleted =
        has_code(&body, Code::SUBJECT_NOT_SOFT_DELETED) || has_code(&body, Code::VERSION_NOT_SOFT_DELETED);
    match status {
        200 => Ok(()),
        404 if !is_not_soft_deleted => Ok(()),
        _ => Err(failure(subject, status, &body)),
    }
}
