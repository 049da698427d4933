//! `alluvium mirror wait` and `promote --dry-run`: both ask the brokers what a cutover would still wait for.
//!
//! `wait --group` exits with 3 if the mirror excludes the group, or the group has no offsets in the topics that are
//! being copied.

use std::time::Duration;

use alluvium_client::failure::{Exit, Failure};
use clap::Args;
use hyper::Method;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout_at};

use super::{Mirror, Target, items, text, unhealthy};
use crate::{
    Context,
    commands::produce::positive_duration,
    terminal::{
        notice::{note, warn},
        output::{Column, Report, count_of},
    },
};

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// A note may hold a figure that changes at every poll.
const NOTE_INTERVAL: Duration = Duration::from_secs(1);
/// It takes 5 s to tell a quiet partition from a busy one, or an open transaction from one that is being committed.
const OBSERVATION_TIME: Duration = Duration::from_secs(8);
/// The kinds of obstacles that can pass within that time although nobody does anything.
const PASSING: [&str; 5] = ["writes", "lag", "offsets", "missing_topic", "source"];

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

pub(super) async fn run(context: &Context, arguments: WaitArgs) -> Result<Report, Failure> {
    let began = Instant::now();
    let deadline = began + arguments.wait;
    let mirror = Mirror::connect(context, arguments.target).await?;
    let groups = arguments.groups;

    let mut obstacles = vec![json!({"reason": "the source has not responded yet"})];
    let mut last_note = String::new();
    let mut next_note = began + NOTE_INTERVAL;
    while let Ok(result) = timeout_at(deadline, check(&mirror, json!({"groups": groups}), began)).await {
        match result {
            Ok(readiness) => obstacles = items(&readiness["obstacles"]).to_vec(),
            // The wait continues while a controller is elected.
            Err(failure) if failure.exit() == Exit::Unreachable => {
                obstacles = vec![json!({"reason": failure.message})];
            }
            Err(failure) => return Err(failure),
        }
        let Some(summary) = summary(&obstacles) else { break };
        if summary != last_note && Instant::now() >= next_note {
            note(format!("waiting: {summary}"));
            last_note = summary;
            next_note = Instant::now() + NOTE_INTERVAL;
        }
        sleep(POLL_INTERVAL).await;
    }

    let columns =
        [Column::left("MIRROR", "mirror"), Column::left("GROUP", "group"), Column::left("RESULT", "result")];
    let mut report = Report::new("mirror wait", &columns);
    if groups.is_empty() {
        let result = if obstacles.is_empty() { "caught up" } else { "timed out" };
        report.row(json!({"mirror": mirror.name, "group": null, "result": result}));
    }
    for group in &groups {
        let is_waiting =
            obstacles.iter().any(|obstacle| obstacle["group"].as_str().is_none_or(|name| name == group));
        let result = if is_waiting { "timed out" } else { "stopped and equal" };
        report.row(json!({"mirror": mirror.name, "group": group, "result": result}));
    }
    for obstacle in &obstacles {
        let item = obstacle["group"].as_str().unwrap_or(&mirror.name);
        report.fail(unhealthy("NOT_READY", item, text(&obstacle["reason"]).to_owned()));
    }
    Ok(report)
}

pub(super) async fn rehearse_promotion(
    mirror: &Mirror,
    topics: &[String],
    wait: Duration,
) -> Result<Report, Failure> {
    let began = Instant::now();
    let obstacles = loop {
        let readiness = check(mirror, json!({"promote": topics}), began).await?;
        let obstacles = items(&readiness["obstacles"]).to_vec();
        let may_pass = obstacles.iter().any(|obstacle| PASSING.contains(&text(&obstacle["kind"])));
        if !may_pass || began.elapsed() >= wait.min(OBSERVATION_TIME) {
            print_warnings(&readiness);
            break obstacles;
        }
        sleep(POLL_INTERVAL).await;
    };

    let columns = [
        Column::left("WAITS-FOR", "kind").in_csv("kind"),
        Column::left("TOPICS", "topics").wide(),
        Column::right("PARTITION", "partition").wide(),
        Column::left("GROUP", "group").wide(),
        Column::left("REASON", "reason"),
    ];
    let mut report = Report::new("mirror promote", &columns);
    if obstacles.is_empty() {
        note("the promotion would succeed now; nothing was changed");
    } else {
        let message = format!(
            "the promotion would wait for {}; nothing was changed",
            count_of(obstacles.len(), "obstacle")
        );
        report.fail(unhealthy("NOT_READY", &mirror.name, message));
    }
    for obstacle in obstacles {
        report.row(obstacle);
    }
    Ok(report)
}

/// Names what a promotion does not wait for. If that cannot be found out, the promotion itself says why.
pub(super) async fn warn_before_promotion(mirror: &Mirror, topics: &[String]) {
    if let Ok(readiness) = check(mirror, json!({"promote": topics}), Instant::now()).await {
        print_warnings(&readiness);
    }
}

fn print_warnings(readiness: &Value) {
    for warning in items(&readiness["warnings"]) {
        warn(text(warning));
    }
}

/// The obstacles to a goal and its warnings, by a reading of the source that began after `began`.
async fn check(mirror: &Mirror, mut goal: Value, began: Instant) -> Result<Value, Failure> {
    goal["max_age_ms"] = (began.elapsed().as_millis() as u64).into();
    mirror.ask_source(Method::POST, "/readiness", goal).await
}

fn summary(obstacles: &[Value]) -> Option<String> {
    let first = text(&obstacles.first()?["reason"]);
    Some(match obstacles.len() - 1 {
        0 => first.to_owned(),
        others => format!("{first} (and {others} more)"),
    })
}
