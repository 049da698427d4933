//! Records that reached the source after their topic had stopped. They fail `verify`, and make `alluvium mirror delete` ask.

use std::collections::BTreeMap;

use alluvium_client::failure::{Exit, Failure};
use hyper::Method;
use serde_json::{Value, json};

use super::{Mirror, items, number, status::offsets, text, unhealthy};
use crate::terminal::{
    confirmation::Consent,
    notice::warn,
    output::{Column, Report},
};

#[derive(Default)]
struct LateWrites {
    /// How many offsets the source has beyond the copy, by topic.
    counts: BTreeMap<String, i64>,
    /// Why a topic could not be checked, by topic.
    unchecked: BTreeMap<String, String>,
}

pub(super) fn failure(topic: &str, count: i64) -> Failure {
    unhealthy("LATE_WRITES", topic, describe(topic, count))
}

fn describe(topic: &str, count: i64) -> String {
    format!("topic '{topic}' is stopped, but the source has {} that did not arrive here", offsets(count))
}

/// Asks the source about those of `topics` that are stopped. Where it cannot tell, their last status counts.
async fn check(mirror: &Mirror, topics: &[&Value]) -> Result<LateWrites, Failure> {
    let mut late = LateWrites::default();
    let stopped: Vec<_> = topics.iter().filter(|topic| topic["state"] == "stopped").collect();
    if stopped.is_empty() {
        return Ok(late);
    }

    let response = match mirror.ask_source(Method::GET, "/late-writes", Value::Null).await {
        Err(failure) if failure.exit() == Exit::Denied => return Err(failure),
        response => response,
    };
    for topic in stopped {
        let name = text(&topic["name"]);
        let count = match &response {
            Ok(response) => match response["topics"].get(name) {
                Some(count) => count.as_i64().ok_or("a partition has no leader that responds"),
                None => Ok(0),
            },
            Err(failure) => Err(failure.message.as_str()),
        };
        if let Err(reason) = count {
            late.unchecked.insert(name.to_owned(), reason.to_owned());
        }
        let count = count.unwrap_or(number(&topic["lag"]));
        if count > 0 {
            late.counts.insert(name.to_owned(), count);
        }
    }
    Ok(late)
}

/// Completes the report of `verify`, which compares only the copied records.
pub(super) async fn add_failures(
    mirror: &Mirror,
    names: &[String],
    report: &mut Report,
) -> Result<(), Failure> {
    let status = mirror.status().await?;
    let late = check(mirror, &mirror.select(&status, names)?).await?;
    for (topic, count) in &late.counts {
        report.fail(failure(topic, *count));
    }

    // A comparison that could not read the source has failed already, with an exit code of its own.
    if !report.has_failures() {
        for (topic, reason) in &late.unchecked {
            let message = format!("topic '{topic}' cannot be checked for late writes: {reason}");
            report.fail(unhealthy("NOT_COMPARED", topic, message));
        }
    }
    Ok(())
}

pub(super) async fn delete(mirror: &Mirror, consent: &Consent) -> Result<Report, Failure> {
    let status = mirror.status().await?;
    let topics: Vec<_> = items(&status["topics"]).iter().collect();
    let is_mirrored =
        |topic: &&Value| matches!(text(&topic["state"]), "mirroring" | "promoting" | "stopping");

    let should_apply = if let Some(topic) = topics.iter().copied().find(is_mirrored) {
        if consent.is_dry_run() {
            let name = text(&topic["name"]);
            let message = format!("topic '{name}' is still mirrored, so the mirror cannot be deleted");
            return Err(Failure::local(Exit::Failed, "POLICY_VIOLATION", name, message));
        }
        // The broker refuses, and says what to do.
        true
    } else {
        confirm(&check(mirror, &topics).await?, consent).await?
    };
    if should_apply {
        mirror.send(Method::DELETE, "", Value::Null).await?;
    }

    let mut report =
        Report::new("mirror delete", &[Column::left("MIRROR", "mirror"), Column::left("RESULT", "result")]);
    report.row(json!({"mirror": mirror.name, "result": consent.result()}));
    Ok(report)
}

/// Late writes need consent. A source that is gone is the usual end of a migration, so it stops no script.
async fn confirm(late: &LateWrites, consent: &Consent) -> Result<bool, Failure> {
    let unchecked = late.unchecked.values().next();
    let unchecked = unchecked.map(|reason| format!("the source cannot be checked for late writes: {reason}"));
    if late.counts.is_empty() {
        return consent.accepts_loss(unchecked.as_slice(), "Delete the mirror?").await;
    }

    for warning in late.counts.iter().map(|(topic, count)| describe(topic, *count)).chain(unchecked) {
        warn(warning);
    }
    let topics = late.counts.keys().cloned().collect();
    consent.allows("Delete the mirror despite the late writes to", topics, "topic").await
}
