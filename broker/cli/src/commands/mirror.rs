//! `alluvium mirror`: copies topics and group offsets from another cluster. `deploy/manual/operate/mirrors.md` is the manual.
//!
//! Except in `returning`, the brokers do the work, so an interrupted command stops only its own waiting.

mod late_writes;
mod recopy;
mod returning;
mod reverse;
mod status;
mod switch;
mod tails;
mod verify;
mod wait;

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use alluvium_client::failure::{Exit, Failure};
use alluvium_formats::{
    offset_spec::OffsetSpec,
    time::{Rfc3339, UTC_ASSUMED},
};
use alluvium_protocol::ErrorCode;
use alluvium_service::operations::mirrors::StartPosition;
use clap::{Args, Subcommand};
use hyper::Method;
use serde_json::{Value, json};

use crate::{
    Context,
    commands::produce::positive_duration,
    connection::{
        http::{Api, Request, UrlArgs, encoded, items, number, text},
        properties,
        settings::parse_brokers,
    },
    terminal::{
        confirmation::Consent,
        error::CommandError,
        notice::{note, warn},
        output::{Column, OutputMode, Report, count_of},
    },
};

/// For a request that the broker answers only after it has asked the source.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(60);
/// The settings of all topics can take minutes on a slow link. The broker gives up sooner if no bytes arrive.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// Copy topics and group offsets from Kafka or another Alluvium, at the same offsets
#[derive(Subcommand)]
pub(crate) enum MirrorCommand {
    /// Start to copy a cluster, and list its topics and what will not work
    Create(CreateArgs),
    /// Show each topic's state and lag; exits with 6 if something is not being copied
    Status {
        /// The mirror [default: all]
        name: Option<String>,
        #[command(flatten)]
        urls: UrlArgs,
    },
    /// Compare the records of both clusters; exits with 6 if they differ
    Verify(Selection),
    /// Wait until the copy is current, or until groups have stopped at the source and have the same offsets here
    Wait(wait::WaitArgs),
    /// Replace the offsets that groups have committed here with the source's, and copy them again
    Recopy(recopy::RecopyArgs),
    /// Wait until nothing is missing, then stop copying and make the topics writable
    Promote {
        #[command(flatten)]
        selection: Selection,
        /// Return to mirroring if something is still missing after this time
        #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = positive_duration)]
        wait: Duration,
        /// Change nothing, and list all that the promotion would wait for; exits with 6 if there is anything
        #[arg(long)]
        dry_run: bool,
    },
    /// Make the topics writable without the source, after a preview of what is lost
    Failover {
        #[command(flatten)]
        selection: Selection,
        #[command(flatten)]
        consent: Consent,
    },
    /// Block writes here, and append the new records and the group offsets to the source, after a preview
    Return(returning::ReturnArgs),
    /// Follow the cluster that took over from this one: keep the records that both have, and copy what is new
    Reverse(reverse::ReverseArgs),
    /// Show or change a mirror's settings
    Set {
        #[command(flatten)]
        target: Target,
        /// New values
        #[arg(value_name = "KEY=VALUE")]
        pairs: Vec<String>,
        /// Restore a setting's default
        #[arg(long, value_name = "KEY")]
        unset: Vec<String>,
        /// Take the TLS and SASL settings from this Java or librdkafka client.properties
        #[arg(long, value_name = "PROPERTIES")]
        source_config: Option<PathBuf>,
    },
    /// Send no more requests to the source
    Pause(Target),
    /// Continue to copy after a pause
    Resume(Target),
    /// Delete a mirror whose topics are all stopped; the topics stay. Asks if the source has late writes
    Delete {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        consent: Consent,
    },
}

#[derive(Args)]
pub(crate) struct Target {
    /// The mirror
    name: String,
    #[command(flatten)]
    urls: UrlArgs,
}

#[derive(Args)]
pub(crate) struct Selection {
    #[command(flatten)]
    target: Target,
    /// Topics [default: all of the mirror]
    #[arg(value_name = "TOPIC")]
    topics: Vec<String>,
}

#[derive(Args)]
pub(crate) struct CreateArgs {
    #[command(flatten)]
    target: Target,
    /// The source's bootstrap brokers, as this cluster's nodes reach them [default: those in --source-config]
    #[arg(long, value_name = "HOST:PORT,..", required_unless_present = "source_config", value_parser = addresses)]
    from: Option<String>,
    /// A Java or librdkafka client.properties with the TLS and SASL settings for the source
    #[arg(long, value_name = "PROPERTIES")]
    source_config: Option<PathBuf>,
    /// Copy the topics whose whole names match one of these regular expressions [default: .*]
    #[arg(long, value_name = "REGEX,..")]
    topics: Option<String>,
    /// Do not copy these topics
    #[arg(long, value_name = "REGEX,..")]
    exclude_topics: Option<String>,
    /// Copy the offsets of these groups [default: .*]
    #[arg(long, value_name = "REGEX,..")]
    groups: Option<String>,
    /// Do not copy the offsets of these groups
    #[arg(long, value_name = "REGEX,..")]
    exclude_groups: Option<String>,
    /// Follow the source's ACLs, including their removals
    #[arg(long)]
    acls: bool,
    /// Leave out the earlier records of the topics that exist now: start, end, or @TIME as for `consume --offset`.
    /// Compacted topics and queues are copied whole [default: start]
    #[arg(long, value_name = "POSITION")]
    start: Option<String>,
    /// Any setting of a mirror, such as max.bytes.per.second=50MB
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Create nothing; exits with 6 if a topic cannot be copied
    #[arg(long)]
    dry_run: bool,
}

fn addresses(text: &str) -> Result<String, String> {
    let bare: Vec<_> =
        text.split(',').map(|address| address.rsplit("://").next().unwrap_or(address)).collect();
    Ok(parse_brokers(&bare.join(","))?.join(","))
}

impl MirrorCommand {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Create(_) => "mirror create",
            Self::Status { .. } => "mirror status",
            Self::Verify(_) => "mirror verify",
            Self::Wait(_) => "mirror wait",
            Self::Recopy(_) => "mirror recopy",
            Self::Promote { .. } => "mirror promote",
            Self::Failover { .. } => "mirror failover",
            Self::Return(_) => "mirror return",
            Self::Reverse(_) => "mirror reverse",
            Self::Set { .. } => "mirror set",
            Self::Pause(_) => "mirror pause",
            Self::Resume(_) => "mirror resume",
            Self::Delete { .. } => "mirror delete",
        }
    }
}

/// The endpoints of one mirror.
struct Mirror {
    api: Api,
    name: String,
}

impl Mirror {
    async fn connect(context: &Context, target: Target) -> Result<Self, Failure> {
        Ok(Self { api: Api::connect(context, &target.urls).await?, name: target.name })
    }

    fn request(&self, method: Method, suffix: &str) -> Request {
        Request::new(method, format!("mirrors/{}{suffix}", encoded(&self.name)))
    }

    async fn send(&self, method: Method, suffix: &str, body: Value) -> Result<Value, Failure> {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let result = self.api.call(&self.name, self.request(method, suffix).body(body)).await;
        // A change that the mirror's state forbids has HTTP status 403, but no permission is missing.
        result.map_err(|failure| match failure.error_code() {
            Some(code @ ErrorCode::PolicyViolation) => {
                Failure::kafka(code.number(), failure.item, failure.message)
            }
            _ => failure,
        })
    }

    /// Like `send`, for a request that the broker answers only after it has asked the source.
    async fn ask_source(&self, method: Method, suffix: &str, body: Value) -> Result<Value, Failure> {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let mut request = self.request(method, suffix).body(body);
        request.timeout = SOURCE_TIMEOUT;
        self.api.call(&self.name, request).await
    }

    async fn status(&self) -> Result<Value, Failure> {
        self.send(Method::GET, "", Value::Null).await
    }

    /// The named topics of a status, or all of them if `names` is empty.
    fn select<'a>(&self, status: &'a Value, names: &[String]) -> Result<Vec<&'a Value>, Failure> {
        let topics = items(&status["topics"]);
        if let Some(name) = names.iter().find(|name| !topics.iter().any(|it| it["name"] == **name)) {
            let message = format!("mirror '{}' has no topic '{name}'", self.name);
            let hint = format!("alluvium mirror status {}", self.name);
            return Err(Failure::local(Exit::NotFound, "NOT_FOUND", name, message).hint(hint));
        }
        Ok(topics
            .iter()
            .filter(|it| names.is_empty() || names.iter().any(|name| it["name"] == *name))
            .collect())
    }
}

fn unhealthy(name: &str, item: &str, message: String) -> Failure {
    Failure::local(Exit::Unhealthy, name, item, message)
}

/// Whether a topic in a status is no longer copied, and has ended its promotion or failover.
fn has_stopped(topic: &Value) -> bool {
    matches!(text(&topic["state"]), "stopped" | "returning" | "returned")
}

fn not_copied(topic: &str, reason: &str) -> String {
    format!("topic '{topic}' is not copied: {reason}")
}

pub(crate) async fn run(context: &Context, command: MirrorCommand) -> Result<Exit, CommandError> {
    let name = command.name();
    let report = match command {
        MirrorCommand::Create(arguments) => create(context, arguments).await?,
        MirrorCommand::Status { name, urls } => status::run(context, name, urls).await?,
        MirrorCommand::Verify(Selection { target, topics }) => {
            let mirror = Mirror::connect(context, target).await?;
            let mut report = verify::run(&mirror, &topics).await?;
            late_writes::add_failures(&mirror, &topics, &mut report).await?;
            report
        }
        MirrorCommand::Wait(arguments) => wait::run(context, arguments).await?,
        MirrorCommand::Recopy(arguments) => recopy::run(context, arguments).await?,
        MirrorCommand::Promote { selection: Selection { target, topics }, wait, dry_run: true } => {
            wait::rehearse_promotion(&Mirror::connect(context, target).await?, &topics, wait).await?
        }
        MirrorCommand::Promote { selection: Selection { target, topics }, wait, dry_run: false } => {
            switch::promote(&Mirror::connect(context, target).await?, &topics, wait).await?
        }
        MirrorCommand::Failover { selection: Selection { target, topics }, consent } => {
            switch::fail_over(&Mirror::connect(context, target).await?, &topics, &consent).await?
        }
        MirrorCommand::Return(arguments) => returning::run(context, arguments).await?,
        MirrorCommand::Reverse(arguments) => reverse::run(context, arguments).await?,
        MirrorCommand::Set { target, pairs, unset, source_config } => {
            set(context, target, changes(source_config, unset, &pairs)?).await?
        }
        MirrorCommand::Pause(target) => {
            act(context, name, target, (Method::POST, "/pause"), "paused").await?
        }
        MirrorCommand::Resume(target) => {
            act(context, name, target, (Method::POST, "/resume"), "resumed").await?
        }
        MirrorCommand::Delete { target, consent } => {
            late_writes::delete(&Mirror::connect(context, target).await?, &consent).await?
        }
    };
    report.print(&context.terminal)
}

async fn act(
    context: &Context,
    command: &'static str,
    target: Target,
    (method, suffix): (Method, &str),
    result: &str,
) -> Result<Report, Failure> {
    let mirror = Mirror::connect(context, target).await?;
    mirror.send(method, suffix, Value::Null).await?;
    let mut report =
        Report::new(command, &[Column::left("MIRROR", "mirror"), Column::left("RESULT", "result")]);
    report.row(json!({"mirror": mirror.name, "result": result}));
    Ok(report)
}

/// Not a parser for clap, whose errors quote the argument: it may be a password.
fn parse_pairs(pairs: &[String]) -> Result<BTreeMap<String, String>, Failure> {
    let mut settings = BTreeMap::new();
    for (index, pair) in pairs.iter().enumerate() {
        let invalid =
            || Failure::usage("KEY=VALUE", format!("setting number {} is not KEY=VALUE", index + 1));
        let (key, value) = pair.split_once('=').ok_or_else(invalid)?;
        let value = crate::terminal::units::plain_value(key.trim(), value)
            .map_err(|reason| Failure::usage(key, reason))?;
        properties::insert(&mut settings, key.trim(), &value)
            .map_err(|reason| Failure::usage(key, format!("{key}: {reason}")))?;
    }
    Ok(settings)
}

/// The value of `start.position`, in which a time is absolute. `None` for the default, which needs no feature level.
fn start_setting(text: &str, now_ms: i64) -> Result<Option<String>, Failure> {
    let position = StartPosition::parse(text, now_ms);
    if matches!(OffsetSpec::parse(text, now_ms), Ok((_, true))) {
        note(format!("--start {text}: {UTC_ASSUMED}"));
    }
    Ok(match position.map_err(|reason| Failure::usage("--start", format!("--start: {reason}")))? {
        StartPosition::Start => None,
        StartPosition::End => Some("end".to_owned()),
        StartPosition::Time(time_ms) => Some(format!("@{}", Rfc3339(time_ms))),
    })
}

async fn create(context: &Context, arguments: CreateArgs) -> Result<Report, Failure> {
    let mut settings =
        arguments.source_config.as_deref().map(properties::read_for_mirror).transpose()?.unwrap_or_default();
    let start = arguments.start.map(|text| start_setting(&text, context.clock.now_ms())).transpose()?;
    for (name, value) in [
        ("start.position", start.flatten()),
        ("bootstrap.servers", arguments.from),
        ("topics", arguments.topics),
        ("topics.exclude", arguments.exclude_topics),
        ("groups", arguments.groups),
        ("groups.exclude", arguments.exclude_groups),
        ("acls.enable", arguments.acls.then(|| true.to_string())),
    ] {
        settings.extend(value.map(|it| (name.to_owned(), it)));
    }
    settings.extend(parse_pairs(&arguments.set)?);
    let mirror = Mirror::connect(context, arguments.target).await?;
    let request = mirror.request(Method::PUT, "").with("dry_run", arguments.dry_run.then_some(true));
    let mut request = request.body(json!({"settings": settings}).to_string());
    request.timeout = SURVEY_TIMEOUT;
    let plan = mirror.api.call(&mirror.name, request).await?;

    let columns = [
        Column::left("TOPIC", "topic"),
        Column::right("PARTITIONS", "partitions"),
        Column::left("RESULT", "result"),
        Column::left("PROBLEM", "problem"),
    ];
    let mut report = Report::new("mirror create", &columns);
    let mut copied = 0;
    for topic in items(&plan["topics"]) {
        let name = text(&topic["name"]);
        let problem = topic["problem"].as_str();
        let result = match (problem, arguments.dry_run) {
            (None, false) => "mirroring",
            (None, true) => "would be mirrored",
            (Some(_), false) => "skipped",
            (Some(_), true) => "would be skipped",
        };
        report.row(
            json!({"topic": name, "partitions": topic["partitions"], "result": result, "problem": problem}),
        );
        match problem {
            None => copied += 1,
            Some(reason) if arguments.dry_run => {
                report.fail(unhealthy("SKIPPED", name, not_copied(name, reason)))
            }
            Some(reason) => warn(not_copied(name, reason)),
        }
    }
    for warning in items(&plan["warnings"]).iter().map(text) {
        warn(warning);
    }
    note(format!(
        "mirror '{}' {} {} and the offsets of {} from cluster {}",
        mirror.name,
        if arguments.dry_run { "would copy" } else { "copies" },
        count_of(copied, "topic"),
        count_of(items(&plan["groups"]).len(), "group"),
        text(&plan["source_cluster_id"]),
    ));
    Ok(report)
}

/// The changes that `mirror set` sends. `None` restores a default.
fn changes(
    file: Option<PathBuf>,
    unset: Vec<String>,
    pairs: &[String],
) -> Result<BTreeMap<String, Option<String>>, Failure> {
    let mut given = file.as_deref().map(properties::read_for_mirror).transpose()?.unwrap_or_default();
    // The file's address may be one that only its own client can reach, which `--from` has replaced.
    given.remove("bootstrap.servers");
    let mut changes = BTreeMap::new();
    if given.contains_key("security.protocol") {
        changes.extend(properties::security_settings().map(|name| (name.to_owned(), None)));
    }
    changes.extend(given.into_iter().map(|(name, value)| (name, Some(value))));
    changes.extend(unset.into_iter().map(|name| (name, None)));
    changes.extend(parse_pairs(pairs)?.into_iter().map(|(name, value)| (name, Some(value))));
    Ok(changes)
}

async fn set(
    context: &Context,
    target: Target,
    changes: BTreeMap<String, Option<String>>,
) -> Result<Report, Failure> {
    let mirror = Mirror::connect(context, target).await?;
    if !changes.is_empty() {
        mirror.send(Method::PATCH, "", json!({"settings": changes})).await?;
    }
    let is_table = matches!(context.terminal.mode, OutputMode::Table | OutputMode::Wide);
    let mut report =
        Report::new("mirror set", &[Column::left("SETTING", "setting"), Column::left("VALUE", "value")]);
    for (name, value) in mirror.status().await?["settings"].as_object().into_iter().flatten() {
        let value = match text(value).matches("-----BEGIN CERTIFICATE").count() {
            count @ 1.. if is_table => count_of(count, "certificate").into(),
            _ => value.clone(),
        };
        report.row(json!({"setting": name, "value": value}));
    }
    Ok(report)
}
