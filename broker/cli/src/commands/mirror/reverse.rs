//! `alluvium mirror reverse`: makes this cluster a mirror of the one that took over from it, which becomes the *source*.
//!
//! The mirror *adopts* the topics that exist here: it keeps each partition up to its *fork*, the offset at which the two
//! logs diverge, and truncates the *tail* after it. The command previews the tails, blocks writes, saves the tails' records
//! to a file, and has the brokers truncate them. A repeated command continues.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Duration,
};

use alluvium_api::mirrors::{
    TopicState,
    reverse::{MirrorAdoption, MirrorReversal, MirrorReversalTopic, ReversalAction},
};
use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    confirmation::Consent,
    notice::{note, warn},
    output::{Column, Report, count_of},
};
use alluvium_client::{
    Client, TopicPartition,
    failure::{Exit, Failure},
};
use alluvium_protocol::ErrorCode;
use clap::Args;
use hyper::Method;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{
    Mirror, Target,
    settings::{Values, addresses, initial_settings, parse_pairs, read_source_config},
    tails::{self, Scanned, Tail},
    unhealthy,
    waiting_notes::WaitingNotes,
};

/// To find the forks, the broker compares a batch of each partition with the source.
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
    /// The mirror's settings. `--set` overrides the other flags, which override the file.
    fn settings(&self) -> Result<Values, Failure> {
        let mut settings = read_source_config(self.source_config.as_deref())?;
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

pub(super) async fn run(context: &Context, arguments: ReverseArgs) -> Result<Report, Failure> {
    let settings = arguments.settings()?;
    let ReverseArgs { target, save_to, consent, .. } = arguments;
    let mirror = Mirror::connect(context, target).await?;
    let client = Client::connect(&context.settings).await?;

    let preview = Plan::request(&mirror, &client, &settings, None).await?;
    preview.warn();
    if consent.is_dry_run() || preview.is_refused() {
        note("nothing was changed");
        return Ok(preview.report(false));
    }

    // Without a file for the tails, fail before anything is blocked.
    preview.file_for_tails(save_to.as_deref())?;
    consent.allows("Adopt", preview.prompt_lines(), "topic").await?;

    let agreed_records = preview.records();
    let block_and_save = async {
        let plan = Plan::request(&mirror, &client, &settings, Some(preview)).await?;
        let file = plan.file_for_tails(save_to.as_deref())?;
        if plan.records() > agreed_records {
            warn("producers have written here since the preview");
            consent.allows("Adopt", plan.prompt_lines(), "topic").await?;
        }

        if let Some(path) = file {
            tails::save(&client, &plan.tails, path).await?;
            note(format!("saved {} to {}", count_of(plan.records() as usize, "record"), path.display()));
        }
        Ok::<_, Failure>(plan)
    };
    let plan = block_and_save.await.map_err(|failure| {
        failure.hint(format!(
            "nothing is truncated, but the topics may reject writes: repeat the command, or undo it with 'alluvium mirror \
             failover {}'",
            mirror.name
        ))
    })?;

    mirror.change(mirror.request_with(Method::POST, "/adopt", &plan.adoption())).await?;
    wait_for_adoption(&mirror, &plan).await?;

    note(format!(
        "mirror '{}' copies what is new from cluster {}. Delete that cluster's mirror of this one",
        mirror.name, plan.reversal.source_cluster_id
    ));
    Ok(plan.report(true))
}

/// The broker's plan, with the tails of the partitions that have one.
struct Plan {
    reversal: MirrorReversal,
    tails: Vec<Scanned>,
}

impl Plan {
    /// Without an `earlier` plan, this is a dry run. With one, the brokers block writes, and only the tails that have
    /// changed are read again.
    async fn request(
        mirror: &Mirror,
        client: &Client,
        settings: &Values,
        earlier: Option<Self>,
    ) -> Result<Self, Failure> {
        let is_dry_run = earlier.is_none();
        let request = mirror.request_with(Method::POST, "/reverse", &initial_settings(settings));
        let mut request = request.with("dry_run", is_dry_run.then_some(true));
        request.timeout = PLAN_TIMEOUT;
        let reversal = mirror.send(request).await?;

        let mut known = BTreeMap::new();
        for scanned in earlier.into_iter().flat_map(|plan| plan.tails) {
            known.insert(scanned.tail.partition.clone(), scanned);
        }

        let mut tails = Vec::new();
        for tail in tails_of(&reversal) {
            match known.remove(&tail.partition).filter(|scanned| scanned.tail == tail) {
                Some(scanned) => tails.push(scanned),
                None => tails.push(Scanned::read(client, tail).await?),
            }
        }
        Ok(Self { reversal, tails })
    }

    fn adopted(&self) -> impl Iterator<Item = &MirrorReversalTopic> {
        self.reversal.topics.iter().filter(|topic| topic.action == ReversalAction::Adopt)
    }

    fn is_refused(&self) -> bool {
        self.reversal.topics.iter().any(|topic| topic.problem.is_some())
    }

    /// The number of records that only this cluster has.
    fn records(&self) -> u64 {
        self.tails.iter().map(Scanned::records).sum()
    }

    /// Sums a figure over a topic's tails.
    fn count(&self, topic: &str, figure: fn(&Scanned) -> u64) -> u64 {
        self.tails.iter().filter(|scanned| *scanned.tail.partition.topic == *topic).map(figure).sum()
    }

    /// A line for each adopted topic.
    fn prompt_lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for MirrorReversalTopic { name, .. } in self.adopted() {
            lines.push(match self.count(name, Scanned::records) {
                0 => format!("{name}: becomes read-only"),
                records => {
                    let records = count_of(records as usize, "record");
                    format!("{name}: becomes read-only, and loses {records} that only this cluster has")
                }
            });
        }
        lines
    }

    /// The request that truncates the adopted topics, if they still end where this plan has saved them.
    fn adoption(&self) -> MirrorAdoption {
        let mut ends = BTreeMap::new();
        for topic in self.adopted() {
            ends.insert(topic.name.clone(), topic.partitions.iter().map(|partition| partition.end).collect());
        }
        MirrorAdoption { ends }
    }

    fn report(&self, is_applied: bool) -> Report {
        let mut report = Report::new("mirror reverse", &COLUMNS);
        for topic in &self.reversal.topics {
            let name = &topic.name;
            let result = match topic.action {
                _ if topic.problem.is_some() => "refused",
                ReversalAction::Copy if is_applied => "copied",
                ReversalAction::Copy => "would be copied",
                _ if is_applied => "adopted",
                _ => "would be adopted",
            };
            let missed: i64 = topic.partitions.iter().map(|partition| partition.missed).sum();
            report.row(json!({
                "topic": name,
                "only_here": self.count(name, |scanned| scanned.committed),
                "uncommitted": self.count(name, |scanned| scanned.uncommitted),
                "missed": missed,
                "result": result,
                "problem": topic.problem,
            }));

            if let Some(problem) = &topic.problem {
                let message = format!("topic '{name}' cannot be mirrored: {problem}");
                report.fail(unhealthy("REFUSED", name, message));
            }
        }
        report
    }

    fn warn(&self) {
        for warning in &self.reversal.warnings {
            warn(warning);
        }

        for topic in self.adopted() {
            let copied_again = topic.partitions.iter().filter(|partition| partition.copied_again).count();
            if copied_again > 0 {
                warn(format!(
                    "topic '{}': the mirror copies {} in full, because records or tombstones may be missing otherwise",
                    topic.name,
                    count_of(copied_again, "partition")
                ));
            }
        }
    }

    /// `None` if the tails have no records. Fails if they have some, and there is no `--save-to`.
    fn file_for_tails<'a>(&self, save_to: Option<&'a Path>) -> Result<Option<&'a Path>, Failure> {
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

/// The tails of the partitions that have records beyond their fork.
fn tails_of(reversal: &MirrorReversal) -> Vec<Tail> {
    let mut tails = Vec::new();
    for topic in &reversal.topics {
        for (index, partition) in (0..).zip(&topic.partitions) {
            if partition.end > partition.fork {
                tails.push(Tail {
                    partition: TopicPartition { topic: topic.name.as_str().into(), partition: index },
                    // The transactions that are open at the fork begin at `unstable`.
                    from: partition.unstable.max(partition.start),
                    fork: partition.fork,
                    end: partition.end,
                });
            }
        }
    }
    tails
}

/// Waits until the mirror copies each topic that existed here. Until then, its status lists the topic as skipped.
async fn wait_for_adoption(mirror: &Mirror, plan: &Plan) -> Result<(), Failure> {
    let existing = plan.reversal.topics.iter().filter(|topic| topic.action != ReversalAction::Copy);
    let names: Vec<&str> = existing.map(|topic| &*topic.name).collect();

    let mut last_skipped = BTreeMap::new();
    let mut deadline = Instant::now() + STALL_TIMEOUT;
    let mut notes = WaitingNotes::new(Instant::now() + NOTE_INTERVAL, NOTE_INTERVAL);
    loop {
        let is_late = Instant::now() >= deadline;
        let status = match mirror.status().await {
            // The adoption continues while a controller is elected.
            Err(failure) if is_transient(&failure) && !is_late => {
                sleep(POLL_INTERVAL).await;
                continue;
            }
            status => status?,
        };

        let is_mirrored = |name: &str| {
            status.topics.iter().any(|topic| topic.name == name && topic.state != TopicState::Stopped)
        };
        let Some(name) = names.iter().find(|name| !is_mirrored(name)) else { return Ok(()) };

        let reason = status.skipped.get(*name).map_or("the mirror no longer has it", String::as_str);
        let message = format!("topic '{name}' is not copied yet: {reason}");
        if is_late || !reason.starts_with("it is being adopted") {
            return Err(unhealthy("NOT_ADOPTED", name, message).hint(mirror.status_command()));
        }

        let has_progressed = status.skipped != last_skipped;
        if has_progressed {
            last_skipped = status.skipped;
            deadline = Instant::now() + STALL_TIMEOUT;
        }
        notes.offer(message);
        sleep(POLL_INTERVAL).await;
    }
}

fn is_transient(failure: &Failure) -> bool {
    failure.exit() == Exit::Unreachable || failure.error_code().is_some_and(ErrorCode::is_retriable)
}
