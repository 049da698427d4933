//! `alluvium schema`: registers, reads, checks and deletes schemas, and changes the registry's settings.

pub(crate) mod codecs;
mod file;
mod import;

use std::io::{self, IsTerminal, Write};

use alluvium_client::failure::{Exit, Failure};
use alluvium_formats::printable;
use clap::{Args, Subcommand};
use hyper::Method;
use serde_json::{Map, Value, json};

use self::{file::SchemaFile, import::ImportArgs};
use crate::{
    Context,
    connection::http::{Api, Request, UrlArgs, encoded, failure},
    terminal::{
        confirmation::Consent,
        error::CommandError,
        notice::note,
        output::{Column, OutputMode, Report, count_of},
    },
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
    Check(SchemaFile),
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
    urls: UrlArgs,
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
            | Self::Check(SchemaFile { urls, .. })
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

fn version_row(version: &Value) -> Value {
    json!({"subject": version["subject"], "version": version["version"], "id": version["id"], "type": version["schemaType"]})
}

fn versions_path(subject: &str) -> String {
    format!("subjects/{}/versions", encoded(subject))
}

fn get(path: String) -> Request {
    Request::at_root(Method::GET, path)
}

fn items(list: Value) -> Vec<Value> {
    if let Value::Array(items) = list { items } else { Vec::new() }
}

pub(crate) async fn run(context: &Context, command: SchemaCommand) -> Result<Exit, CommandError> {
    let (name, api) = (command.name(), &Api::connect(context, command.urls()).await?);
    let report = match command {
        SchemaCommand::Register(file) => {
            let request = Request::at_root(Method::POST, versions_path(&file.subject)).body(file.body()?);
            let mut report = Report::new(name, &VERSION_COLUMNS);
            let registered = api.call(&file.subject, request).await.map_err(|it| file.placed(it))?;
            report.row(version_row(&registered));
            report
        }
        SchemaCommand::Check(file) => check(name, api, &file).await?,
        SchemaCommand::List(ListArgs { subject: None, .. }) => {
            subjects(name, api.call("subjects", Request::new(Method::GET, "subjects".to_owned())).await?)
        }
        SchemaCommand::List(ListArgs { subject: Some(subject), .. }) => versions(name, api, &subject).await?,
        SchemaCommand::Get(arguments) => return print_schema(context, name, api, arguments).await,
        SchemaCommand::Delete(arguments) => delete(name, api, arguments).await?,
        SchemaCommand::Config(ConfigArgs { subject, compatibility, policy, unset, .. }) => {
            let fields = [("compatibility", compatibility), ("compatibilityPolicy", policy)];
            let set: Map<_, _> = fields
                .into_iter()
                .filter_map(|(name, value)| Some((name.to_owned(), value?.into())))
                .collect();
            let now = setting(api, "config", subject.as_deref(), (set, false), unset).await?;
            let mut report = Report::new(
                name,
                &[
                    Column::left("SUBJECT", "subject"),
                    Column::left("COMPATIBILITY", "compatibility"),
                    Column::left("POLICY", "policy"),
                ],
            );
            report.row(json!({"subject": subject, "compatibility": now["compatibilityLevel"], "policy": now["compatibilityPolicy"].as_str().unwrap_or("STRICT")}));
            report
        }
        SchemaCommand::Mode(ModeArgs { subject, mode, force, unset, .. }) => {
            let set = mode.into_iter().map(|mode| ("mode".to_owned(), mode.into())).collect();
            let now = setting(api, "mode", subject.as_deref(), (set, force), unset).await?;
            let mut report =
                Report::new(name, &[Column::left("SUBJECT", "subject"), Column::left("MODE", "mode")]);
            report.row(json!({"subject": subject, "mode": now["mode"]}));
            report
        }
        SchemaCommand::Import(arguments) => import::run(name, api, &arguments).await?,
        SchemaCommand::Adopt(_) => {
            let adopted = api.call("schemas", Request::new(Method::POST, "schemas/adopt".to_owned())).await?;
            note(format!(
                "the registry owns its topic, with {}",
                count_of(adopted["subjects"].as_array().map_or(0, Vec::len), "subject")
            ));
            subjects(name, adopted)
        }
    };
    report.print(&context.terminal)
}

fn subjects(name: &'static str, mut listed: Value) -> Report {
    let more = [Column::right("VERSIONS", "versions"), Column::left("COMPATIBILITY", "compatibility")];
    let mut report = Report::new(name, &[&VERSION_COLUMNS[..], &more].concat());
    for subject in items(listed["subjects"].take()) {
        report.row(subject);
    }
    report
}

async fn versions(name: &'static str, api: &Api, subject: &str) -> Result<Report, Failure> {
    let mut report =
        Report::new(name, &[&VERSION_COLUMNS[..], &[Column::left("DELETED", "deleted")]].concat());
    for number in items(api.call(subject, get(versions_path(subject) + "?deleted=true")).await?) {
        let version =
            api.call(subject, get(format!("{}/{number}?deleted=true", versions_path(subject)))).await?;
        let mut row = version_row(&version);
        row["deleted"] = version["deleted"].clone();
        report.row(row);
    }
    Ok(report)
}

async fn check(name: &'static str, api: &Api, file: &SchemaFile) -> Result<Report, Failure> {
    let request = Request::at_root(
        Method::POST,
        format!("compatibility/{}?verbose=true", versions_path(&file.subject)),
    );
    let mut checked =
        api.call(&file.subject, request.body(file.body()?)).await.map_err(|it| file.placed(it))?;
    let mut report =
        Report::new(name, &[Column::left("SUBJECT", "subject"), Column::left("COMPATIBLE", "compatible")]);
    report.row(json!({"subject": file.subject, "compatible": checked["is_compatible"]}));
    for problem in items(checked["messages"].take()) {
        report.fail(Failure::local(
            Exit::Failed,
            "INCOMPATIBLE_SCHEMA",
            &*file.subject,
            problem.as_str().unwrap_or_default(),
        ));
    }
    Ok(report)
}

async fn print_schema(
    context: &Context,
    name: &'static str,
    api: &Api,
    arguments: GetArgs,
) -> Result<Exit, CommandError> {
    let subject = arguments.subject.unwrap_or_default();
    let path = match (arguments.schema_id, arguments.number.filter(|it| it != "latest")) {
        (Some(id), _) => format!("schemas/ids/{id}"),
        (None, Some(number)) => format!("{}/{}?deleted=true", versions_path(&subject), encoded(&number)),
        (None, None) => versions_path(&subject) + "/latest",
    };
    let version = api.call(&subject, get(path)).await?;
    if matches!(context.terminal.mode, OutputMode::Table | OutputMode::Wide) {
        let (text, mut stdout) =
            (version["schema"].as_str().unwrap_or_default().trim_end(), io::stdout().lock());
        writeln!(stdout, "{}", if stdout.is_terminal() { printable::lines(text) } else { text.into() })?;
        return Ok(Exit::Success);
    }
    let mut report = Report::new(name, &[&VERSION_COLUMNS[..], &[Column::left("SCHEMA", "schema")]].concat());
    let mut row = version_row(&version);
    (row["schema"], row["references"]) =
        (version["schema"].clone(), items(version["references"].clone()).into());
    report.row(row);
    report.print(&context.terminal)
}

async fn delete(
    name: &'static str,
    api: &Api,
    DeleteArgs { subject, number, permanent, consent, .. }: DeleteArgs,
) -> Result<Report, Failure> {
    let (path, numbers) = match number {
        Some(number) => {
            let request = get(format!("{}/{}", versions_path(&subject), encoded(&number)))
                .with("deleted", Some(permanent && number != "latest"));
            let number = api.call(&subject, request).await?["version"].take();
            (format!("{}/{number}", versions_path(&subject)), vec![number])
        }
        None => {
            let request = get(versions_path(&subject)).with("deleted", Some(permanent));
            (format!("subjects/{}", encoded(&subject)), items(api.call(&subject, request).await?))
        }
    };
    if consent
        .confirm_deletion(numbers.iter().map(|it| format!("{subject}, version {it}")).collect(), "version")
        .await?
    {
        for is_permanent in [false, true].into_iter().filter(|it| permanent || !it) {
            // 404 means that this step is done already, perhaps by an attempt whose response was lost.
            match api
                .send(&Request::at_root(Method::DELETE, path.clone()).with("permanent", Some(is_permanent)))
                .await?
            {
                (200, _) => {}
                (404, body) if ![40405, 40407].iter().any(|it| body["error_code"] == *it) => {}
                (status, body) => return Err(failure(&subject, status, &body)),
            }
        }
    }
    let mut report = Report::new(
        name,
        &[
            Column::left("SUBJECT", "subject"),
            Column::right("VERSION", "version"),
            Column::left("RESULT", "result"),
        ],
    );
    for version in numbers {
        report.row(json!({"subject": subject, "version": version, "result": consent.result()}));
    }
    Ok(report)
}

/// Changes `config` or `mode` if that is asked for, and returns what is then in effect.
async fn setting(
    api: &Api,
    kind: &str,
    subject: Option<&str>,
    (set, force): (Map<String, Value>, bool),
    unset: bool,
) -> Result<Value, Failure> {
    let (path, item) =
        (subject.map_or(kind.to_owned(), |it| format!("{kind}/{}", encoded(it))), subject.unwrap_or(kind));
    if !set.is_empty() {
        let request = Request::at_root(Method::PUT, path.clone()).with("force", force.then_some(true));
        api.call(item, request.body(Value::from(set).to_string())).await?;
    } else if unset
        && let (status @ (300..=403 | 405..), body) =
            api.send(&Request::at_root(Method::DELETE, path.clone())).await?
    {
        return Err(failure(item, status, &body));
    }
    api.call(item, get(path + "?defaultToGlobal=true")).await
}
