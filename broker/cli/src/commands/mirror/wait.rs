//! `alluvium mirror wait` and `promote --dry-run`: both ask the brokers for the *obstacles* that still keep clients
//! from moving to this cluster, such as lag, or a group that runs at the source.
//!
//! `wait --group` exits with 3 if the mirror excludes the group, or the group has no offsets in the topics that are
//! being copied.

use std::time::Duration;

use alluvium_api::mirrors::cutover::{MirrorGoal, MirrorObstacle, MirrorReadiness, ObstacleKind};
use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    notice::{note, warn},
    output::{Column, Report, count_of},
};
use alluvium_client::failure::{Exit, Failure};
use clap::Args;
use hyper::Method;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout_at};

use super::{Mirror, Target, unhealthy, waiting_notes::WaitingNotes};
use crate::commands::produce::positive_duration;

const POLL_INTERVAL: Duration = Duration::from_millis(300);
const NOTE_INTERVAL: Duration = Duration::from_secs(1);
/// How long `promote --dry-run` watches. A broker needs 5 s to tell a quiet partition from a busy one, or an open
/// transaction from one that is being committed.
const OBSERVATION_TIME: Duration = Duration::from_secs(8);
/// The kinds of obstacles that can pass within that time although nobody does anything.
const TRANSIENT_KINDS: [ObstacleKind; 5] = [
    ObstacleKind::Writes,
    ObstacleKind::Lag,
    ObstacleKind::Offsets,
    ObstacleKind::MissingTopic,
    ObstacleKind::Source,
];

const WAIT_COLUMNS: [Column; 3] =
    [Column::left("MIRROR", "mirror"), Column::left("GROUP", "group"), Column::left("RESULT", "result")];
const OBSTACLE_COLUMNS: [Column; 5] = [
    Column::left("WAITS-FOR", "kind").in_csv("kind"),
    Column::left("TOPICS", "topics").wide(),
    Column::right("PARTITION", "partition").wide(),
    Column::left("GROUP", "group").wide(),
    Column::left("REASON", "reason"),
];

#[derive(Args)]
pub(crate) struct WaitArgs {
    #[command(flatten)]
    target: Target,
    /// Wait until this consumer or share group has no members at the source, and the same offsets here; can be repeated
    #[arg(short, long = "group", value_name = "GROUP")]
    groups: Vec<String>,
    /// Exit with 6 after this time
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = positive_duration)]
    wait: Duration,
}

/// Something that `mirror wait` still waits for: an obstacle, or a failure to ask for them.
struct Holdup {
    /// `None` if it holds up all groups.
    group: Option<String>,
    reason: String,
}

impl From<MirrorObstacle> for Holdup {
    fn from(obstacle: MirrorObstacle) -> Self {
        Self { group: obstacle.group, reason: obstacle.reason }
    }
}

pub(super) async fn run(context: &Context, arguments: WaitArgs) -> Result<Report, Failure> {
    let began = Instant::now();
    let deadline = began + arguments.wait;
    let mirror = Mirror::connect(context, arguments.target).await?;
    let groups = arguments.groups;

    let mut holdups = vec![Holdup { group: None, reason: "the source has not responded yet".to_owned() }];
    let mut notes = WaitingNotes::new(began + NOTE_INTERVAL, NOTE_INTERVAL);
    while let Ok(result) = timeout_at(deadline, check_groups(&mirror, &groups, began)).await {
        holdups = match result {
            Ok(readiness) => readiness.obstacles.into_iter().map(Holdup::from).collect(),
            // The wait continues while a controller is elected.
            Err(failure) if failure.exit() == Exit::Unreachable => {
                vec![Holdup { group: None, reason: failure.message }]
            }
            Err(failure) => return Err(failure),
        };

        let Some(summary) = summary(&holdups) else { break };
        notes.offer(format!("waiting: {summary}"));
        sleep(POLL_INTERVAL).await;
    }
    Ok(wait_report(&mirror, &groups, holdups))
}

/// `mirror promote --dry-run`. It reports the obstacles once those that are transient have had time to pass.
pub(super) async fn rehearse_promotion(
    mirror: &Mirror,
    topics: &[String],
    wait: Duration,
) -> Result<Report, Failure> {
    let began = Instant::now();
    let MirrorReadiness { obstacles, warnings } = loop {
        let readiness = check_promotion(mirror, topics, began).await?;
        let may_pass = readiness.obstacles.iter().any(|obstacle| TRANSIENT_KINDS.contains(&obstacle.kind));
        if !may_pass || began.elapsed() >= wait.min(OBSERVATION_TIME) {
            break readiness;
        }
        sleep(POLL_INTERVAL).await;
    };
    for warning in warnings {
        warn(warning);
    }

    let mut report = Report::new("mirror promote", &OBSTACLE_COLUMNS);
    if obstacles.is_empty() {
        note("the promotion would succeed now; nothing was changed");
    } else {
        let count = count_of(obstacles.len(), "obstacle");
        let message = format!("the promotion would wait for {count}; nothing was changed");
        report.fail(unhealthy("NOT_READY", &mirror.name, message));
    }
    for obstacle in obstacles {
        report.row(json!(obstacle));
    }
    Ok(report)
}

/// Prints the broker's warnings about a promotion, which do not hold it up. An error is left to the promotion to report.
pub(super) async fn warn_before_promotion(mirror: &Mirror, topics: &[String]) {
    let Ok(readiness) = check_promotion(mirror, topics, Instant::now()).await else { return };
    for warning in readiness.warnings {
        warn(warning);
    }
}

/// Checks the groups, or the whole copy if there are none, with data from the source that is newer than `began`.
async fn check_groups(
    mirror: &Mirror,
    groups: &[String],
    began: Instant,
) -> Result<MirrorReadiness, Failure> {
    let max_age_ms = began.elapsed().as_millis() as u64;
    check(mirror, MirrorGoal { groups: groups.to_vec(), promote: None, max_age_ms }).await
}

/// Checks a promotion of the topics, with data from the source that is newer than `began`.
async fn check_promotion(
    mirror: &Mirror,
    topics: &[String],
    began: Instant,
) -> Result<MirrorReadiness, Failure> {
    let max_age_ms = began.elapsed().as_millis() as u64;
    check(mirror, MirrorGoal { groups: Vec::new(), promote: Some(topics.to_vec()), max_age_ms }).await
}

async fn check(mirror: &Mirror, goal: MirrorGoal) -> Result<MirrorReadiness, Failure> {
    mirror.ask_source(mirror.request_with(Method::POST, "/readiness", &goal)).await
}

fn summary(holdups: &[Holdup]) -> Option<String> {
    let first = &holdups.first()?.reason;
    Some(match holdups.len() - 1 {
        0 => first.clone(),
        others => format!("{first} (and {others} more)"),
    })
}

fn wait_report(mirror: &Mirror, groups: &[String], holdups: Vec<Holdup>) -> Report {
    let mut report = Report::new("mirror wait", &WAIT_COLUMNS);
    if groups.is_empty() {
        let result = if holdups.is_empty() { "caught up" } else { "timed out" };
        report.row(json!({"mirror": mirror.name, "group": null, "result": result}));
    }
    for group in groups {
        let is_waiting = holdups.iter().any(|holdup| holdup.group.as_ref().is_none_or(|name| name == group));
        let result = if is_waiting { "timed out" } else { "stopped and equal" };
        report.row(json!({"mirror": mirror.name, "group": group, "result": result}));
    }

    for Holdup { group, reason } in holdups {
        report.fail(unhealthy("NOT_READY", group.as_ref().unwrap_or(&mirror.name), reason));
    }
    report
}
