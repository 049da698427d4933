//! `alluvium mirror reverse`: previews what only this cluster has, blocks writes, saves those records, and has the brokers
//! truncate them. A repeated command continues.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Duration,
};

use alluvium_client::{
    Client, TopicPartition,
    failure::{Exit, Failure},
};
use alluvium_protocol::ErrorCode;
use clap::Args;
use hyper::Method;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{
    Mirror, Target, addresses, items, number, parse_pairs,
    tails::{self, Scanned, Tail},
    text, unhealthy,
};
use crate::{
    Context,
    connection::properties,
    terminal::{
        confirmation::Consent,
        notice::{note, warn},
        output::{Column, Report, count_of},
    },
};

/// The broker compares a batch of each partition with the source.
const PLAN_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const NOTE_INTERVAL: Duration = Duration::from_secs(2);
/// How long the command waits while the adoption makes no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);

const COLUMNS: [Column; 6] = [
    Column::left("TOPIC", "topic"),
    Column::right("ONLY-HERE", "only_here").in_csv("only_here"),
    Column::right("UNCOMMITTED", "uncommitted"),
    Column::right("MISSED", "missed"),
    Column::left("RESULT", "result"),
    Column::left("PROBLEM", "problem"),
];

#[derive(Args)]
pub(crate) struct ReverseArgs {
    #[command(flatten)]
    target: Target,
    /// The bootstrap brokers of the cluster that took over, as this cluster's nodes reach them [default: those in --source-config]
    #[arg(long, value_name = "HOST:PORT,..", required_unless_present = "source_config", value_parser = addresses)]
    from: Option<String>,
    /// A Java or librdkafka client.properties with the TLS and SASL settings for that cluster
    #[arg(long, value_name = "PROPERTIES")]
    source_config: Option<PathBuf>,
    /// Follow the topics whose whole names match one of these regular expressions [default: .*]
    #[arg(long, value_name = "REGEX,..")]
    topics: Option<String>,
    /// Leave these topics as they are
    #[arg(long, value_name = "REGEX,..")]
    exclude_topics: Option<String>,
    /// Copy the offsets of these groups [default: .*]
    #[arg(long, value_name = "REGEX,..")]
    groups: Option<String>,
    /// Do not copy the offsets of these groups
    #[arg(long, value_name = "REGEX,..")]
    exclude_groups: Option<String>,
    /// Make the ACLs here equal to that cluster's, and follow them
    #[arg(long)]
    acls: bool,
    /// Any setting of a mirror, such as max.bytes.per.second=50MB
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Save the records that only this cluster has to this new file, as JSON lines; required if there are any
    #[arg(long, value_name = "FILE")]
    save_to: Option<PathBuf>,
    #[command(flatten)]
    consent: Consent,
}

impl ReverseArgs {
    fn settings(&self) -> Result<BTreeMap<String, String>, Failure> {
        let file = self.source_config.as_deref();
        let mut settings = file.map(properties::read_for_mirror).transpose()?.unwrap_or_default();
        for (name, value) in [
            ("bootstrap.servers", &self.from),
            ("topics", &self.topics),
            ("topics.exclude", &self.exclude_topics),
            ("groups", &self.groups),
            ("groups.exclude", &self.exclude_groups),
        ] {
            if let Some(value) = value {
                settings.insert(name.to_owned(), value.clone());
            }
        }
        if self.acls {
            settings.insert("acls.enable".to_owned(), true.to_string());
        }
        settings.extend(parse_pairs(&self.set)?);
        Ok(settings)
    }
}

/// The broker's plan, with the tails of the partitions that have one.
struct Plan {
    body: Value,
    tails: Vec<Scanned>,
}

impl Plan {
    /// `earlier` saves reading the tails that have not changed.
    async fn request(
        mirror: &Mirror,
        client: &Client,
        settings: &BTreeMap<String, String>,
        earlier: Option<Self>,
    ) -> Result<Self, Failure> {
        let is_dry_run = earlier.is_none();
        let request = mirror.request(Method::POST, "/reverse").with("dry_run", is_dry_run.then_some(true));
        let mut request = request.body(json!({"settings": settings}).to_string());
        request.timeout = PLAN_TIMEOUT;
        let body = mirror.api.call(&mirror.name, request).await.map_err(without_denial)?;

        let mut known = BTreeMap::new();
        for scanned in earlier.into_iter().flat_map(|plan| plan.tails) {
            known.insert(scanned.tail.partition.clone(), scanned);
        }
        let mut tails = Vec::new();
        for tail in tails_of(&body) {
            match known.remove(&tail.partition).filter(|scanned| scanned.tail == tail) {
                Some(scanned) => tails.push(scanned),
                None => tails.push(Scanned::read(client, tail).await?),
            }
        }
        Ok(Self { body, tails })
    }

    fn topics(&self) -> &[Value] {
        items(&self.body["topics"])
    }

    fn adopted(&self) -> impl Iterator<Item = &Value> {
        self.topics().iter().filter(|topic| topic["action"] == "adopt")
    }

    fn records(&self) -> u64 {
        self.tails.iter().map(Scanned::records).sum()
    }

    /// Sums a figure over a topic's tails.
    fn count(&self, topic: &Value, figure: fn(&Scanned) -> u64) -> u64 {
        let own = self.tails.iter().filter(|scanned| *scanned.tail.partition.topic == *text(&topic["name"]));
        own.map(figure).sum()
    }

    /// A line for each adopted topic.
    fn preview(&self) -> Vec<String> {
        let line = |topic: &Value| match self.count(topic, Scanned::records) {
            0 => format!("{}: becomes read-only", text(&topic["name"])),
            records => format!(
                "{}: becomes read-only, and loses {} that only this cluster has",
                text(&topic["name"]),
                count_of(records as usize, "record")
            ),
        };
        self.adopted().map(line).collect()
    }

    fn report(&self, is_applied: bool) -> Report {
        let mut report = Report::new("mirror reverse", &COLUMNS);
        for topic in self.topics() {
            let name = text(&topic["name"]);
            let problem = topic["problem"].as_str();
            let result = match (text(&topic["action"]), is_applied) {
                _ if problem.is_some() => "refused",
                ("copy", false) => "would be copied",
                ("copy", true) => "copied",
                (_, false) => "would be adopted",
                (_, true) => "adopted",
            };
            let missed: i64 =
                items(&topic["partitions"]).iter().map(|partition| number(&partition["missed"])).sum();
            report.row(json!({
                "topic": name, "only_here": self.count(topic, |scanned| scanned.committed),
                "uncommitted": self.count(topic, |scanned| scanned.uncommitted), "missed": missed, "result": result,
                "problem": problem,
            }));
            if let Some(problem) = problem {
                report.fail(unhealthy(
                    "REFUSED",
                    name,
                    format!("topic '{name}' cannot be mirrored: {problem}"),
                ));
            }
        }
        report
    }

    fn warn(&self) {
        for warning in items(&self.body["warnings"]) {
            warn(text(warning));
        }
        for topic in self.adopted() {
            let again =
                items(&topic["partitions"]).iter().filter(|partition| partition["copied_again"] == true);
            if let count @ 1.. = again.count() {
                warn(format!(
                    "topic '{}': the mirror copies {} in full, because records or tombstones may be missing otherwise",
                    text(&topic["name"]),
                    count_of(count, "partition")
                ));
            }
        }
    }

    /// The file for the tails. `None` if they have no records.
    fn file<'a>(&self, save_to: Option<&'a Path>) -> Result<Option<&'a Path>, Failure> {
        match (self.records(), save_to) {
            (0, _) => Ok(None),
            (_, Some(path)) => Ok(Some(path)),
            (records, None) => {
                let records = count_of(records as usize, "record");
                let message =
                    format!("only this cluster has {records}, which must be saved before the truncation");
                Err(Failure::usage("--save-to", message)
                    .hint("--save-to FILE, or --dry-run to see their topics"))
            }
        }
    }
}

/// A refusal has HTTP status 403, but no permission is missing.
fn without_denial(failure: Failure) -> Failure {
    match failure.error_code() {
        Some(code @ ErrorCode::PolicyViolation) => {
            Failure::kafka(code.number(), failure.item, failure.message)
        }
        _ => failure,
    }
}

fn tails_of(plan: &Value) -> Vec<Tail> {
    let mut tails = Vec::new();
    for topic in items(&plan["topics"]) {
        for (index, partition) in (0..).zip(items(&topic["partitions"])) {
            let tail = Tail {
                partition: TopicPartition { topic: text(&topic["name"]).into(), partition: index },
                from: number(&partition["unstable"]).max(number(&partition["start"])),
                fork: number(&partition["fork"]),
                end: number(&partition["end"]),
            };
            if tail.end > tail.fork {
                tails.push(tail);
            }
        }
    }
    tails
}

pub(super) async fn run(context: &Context, arguments: ReverseArgs) -> Result<Report, Failure> {
    let settings = arguments.settings()?;
    let ReverseArgs { target, save_to, consent, .. } = arguments;
    let mirror = Mirror::connect(context, target).await?;
    let client = Client::connect(&context.settings).await?;

    let preview = Plan::request(&mirror, &client, &settings, None).await?;
    preview.warn();
    if consent.is_dry_run() || preview.topics().iter().any(|topic| !topic["problem"].is_null()) {
        note("nothing was changed");
        return Ok(preview.report(false));
    }
    preview.file(save_to.as_deref())?;
    consent.allows("Adopt", preview.preview(), "topic").await?;

    let agreed_records = preview.records();
    let blocked = async {
        let plan = Plan::request(&mirror, &client, &settings, Some(preview)).await?;
        let file = plan.file(save_to.as_deref())?;
        if plan.records() > agreed_records {
            warn("producers have written here since the preview");
            consent.allows("Adopt", plan.preview(), "topic").await?;
        }
        if let Some(path) = file {
            tails::save(&client, &plan.tails, path).await?;
            note(format!("saved {} to {}", count_of(plan.records() as usize, "record"), path.display()));
        }
        Ok::<_, Failure>(plan)
    };
    let plan = blocked.await.map_err(|failure| {
        failure.hint(format!(
            "nothing is truncated, but the topics may reject writes: repeat the command, or undo it with 'alluvium mirror \
             failover {}'",
            mirror.name
        ))
    })?;

    let mut ends = BTreeMap::new();
    for topic in plan.adopted() {
        let own: Vec<i64> =
            items(&topic["partitions"]).iter().map(|partition| number(&partition["end"])).collect();
        ends.insert(text(&topic["name"]), own);
    }
    mirror.send(Method::POST, "/adopt", json!({"ends": ends})).await?;
    wait_for_adoption(&mirror, &plan).await?;

    note(format!(
        "mirror '{}' copies what is new from cluster {}. Delete that cluster's mirror of this one",
        mirror.name,
        text(&plan.body["source_cluster_id"])
    ));
    Ok(plan.report(true))
}

async fn wait_for_adoption(mirror: &Mirror, plan: &Plan) -> Result<(), Failure> {
    let existing = plan.topics().iter().filter(|topic| topic["action"] != "copy");
    let names: Vec<&str> = existing.map(|topic| text(&topic["name"])).collect();
    let mut last_state = Value::Null;
    let mut deadline = Instant::now() + STALL_TIMEOUT;
    let mut next_note = Instant::now() + NOTE_INTERVAL;
    let mut last_note = String::new();
    loop {
        let is_late = Instant::now() >= deadline;
        let status = match mirror.status().await {
            // The adoption continues while a controller is elected.
            Err(failure) if may_pass(&failure) && !is_late => {
                sleep(POLL_INTERVAL).await;
                continue;
            }
            status => status?,
        };

        let mirrored = items(&status["topics"]);
        let is_mirrored =
            |name: &str| mirrored.iter().any(|topic| topic["name"] == name && topic["state"] != "stopped");
        let Some(name) = names.iter().find(|name| !is_mirrored(name)) else { return Ok(()) };

        let reason = status["skipped"][name].as_str().unwrap_or("the mirror no longer has it");
        let message = format!("topic '{name}' is not copied yet: {reason}");
        if is_late || !reason.starts_with("it is being adopted") {
            let hint = format!("alluvium mirror status {}", mirror.name);
            return Err(unhealthy("NOT_ADOPTED", name, message).hint(hint));
        }
        if status["skipped"] != last_state {
            last_state = status["skipped"].clone();
            deadline = Instant::now() + STALL_TIMEOUT;
        }
        if message != last_note && Instant::now() >= next_note {
            note(&message);
            last_note = message;
            next_note = Instant::now() + NOTE_INTERVAL;
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn may_pass(failure: &Failure) -> bool {
    failure.exit() == Exit::Unreachable || failure.error_code().is_some_and(ErrorCode::is_retriable)
}
