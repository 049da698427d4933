//! `alluvium mirror create`: creates a mirror, and reports what it copies and what will not work.

use std::{path::PathBuf, time::Duration};

use alluvium_api::mirrors::MirrorPlan;
use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    notice::{note, warn},
    output::{Column, Report, count_of},
};
use alluvium_client::failure::Failure;
use alluvium_config::mirror::StartPosition;
use alluvium_formats::{
    offset_spec::OffsetSpec,
    time::{Rfc3339, UTC_ASSUMED},
};
use clap::Args;
use hyper::Method;
use serde_json::json;

use super::{
    Mirror, Target, not_copied,
    settings::{Values, addresses, initial_settings, parse_pairs, read_source_config},
    unhealthy,
};

/// The broker first reads the settings of all the source's topics, which can take minutes on a slow link. It gives up
/// sooner if no bytes arrive.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(15 * 60);

const COLUMNS: [Column; 4] = [
    Column::left("TOPIC", "topic"),
    Column::right("PARTITIONS", "partitions"),
    Column::left("RESULT", "result"),
    Column::left("PROBLEM", "problem"),
];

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

pub(super) async fn run(context: &Context, arguments: CreateArgs) -> Result<Report, Failure> {
    let settings = initial_settings(&arguments.settings(context)?);
    let mirror = Mirror::connect(context, arguments.target).await?;

    let request = mirror.request_with(Method::PUT, "", &settings);
    let mut request = request.with("dry_run", arguments.dry_run.then_some(true));
    request.timeout = SURVEY_TIMEOUT;
    let plan = mirror.api.call_for(&mirror.name, request).await?;

    Ok(report_plan(&mirror, &plan, arguments.dry_run))
}

impl CreateArgs {
    /// The mirror's settings. `--set` overrides the other flags, which override the file.
    fn settings(&self, context: &Context) -> Result<Values, Failure> {
        let mut settings = read_source_config(self.source_config.as_deref())?;
        let start = match &self.start {
            Some(text) => start_setting(text, context.clock.now_ms())?,
            None => None,
        };

        for (name, value) in [
            ("start.position", &start),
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

/// Converts `--start` to the value of `start.position`, in which a time is absolute. `None` for the default, because
/// setting it would need a higher feature level.
fn start_setting(text: &str, now_ms: i64) -> Result<Option<String>, Failure> {
    if OffsetSpec::parse(text, now_ms).is_ok_and(|(_, utc_assumed)| utc_assumed) {
        note(format!("--start {text}: {UTC_ASSUMED}"));
    }

    let position = StartPosition::parse(text, now_ms)
        .map_err(|reason| Failure::usage("--start", format!("--start: {reason}")))?;
    Ok(match position {
        StartPosition::Start => None,
        StartPosition::End => Some("end".to_owned()),
        StartPosition::Time(time_ms) => Some(format!("@{}", Rfc3339(time_ms))),
    })
}

fn report_plan(mirror: &Mirror, plan: &MirrorPlan, is_dry_run: bool) -> Report {
    let mut report = Report::new("mirror create", &COLUMNS);
    for topic in &plan.topics {
        let name = &topic.name;
        let result = match &topic.problem {
            None if is_dry_run => "would be mirrored",
            None => "mirroring",
            Some(reason) if is_dry_run => {
                report.fail(unhealthy("SKIPPED", name, not_copied(name, reason)));
                "would be skipped"
            }
            Some(reason) => {
                warn(not_copied(name, reason));
                "skipped"
            }
        };
        report.row(json!({"topic": name, "partitions": topic.partitions, "result": result, "problem": topic.problem}));
    }

    for warning in &plan.warnings {
        warn(warning);
    }

    let copied = plan.topics.iter().filter(|topic| topic.problem.is_none()).count();
    note(format!(
        "mirror '{}' {} {} and the offsets of {} from cluster {}",
        mirror.name,
        if is_dry_run { "would copy" } else { "copies" },
        count_of(copied, "topic"),
        count_of(plan.groups.len(), "group"),
        plan.source_cluster_id,
    ));
    report
}
