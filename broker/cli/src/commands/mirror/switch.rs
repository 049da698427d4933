//! `alluvium mirror promote` and `failover`: both start a change of state, and poll the status until it has ended.

use std::{collections::BTreeMap, time::Duration};

use alluvium_client::failure::{Exit, Failure};
use alluvium_formats::printable;
use hyper::Method;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{
    Mirror, items, not_copied, number,
    status::{offsets, uncopied_group},
    text, unhealthy,
};
use crate::terminal::{
    confirmation::Consent,
    notice::{note, warn},
    output::{Column, Report, count_of},
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A note may hold a figure that changes at every poll.
const NOTE_INTERVAL: Duration = Duration::from_secs(1);
/// Stopping needs only a leader for each partition.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn promote(mirror: &Mirror, names: &[String], wait: Duration) -> Result<Report, Failure> {
    let body = json!({"topics": names, "timeout_ms": wait.as_millis() as u64});
    let before = mirror.status().await?;
    if names.is_empty() {
        warn_of_skipped(&before);
    }
    let columns =
        [Column::left("TOPIC", "topic"), Column::left("STATE", "state"), Column::right("MISSED", "missed")];
    let mut report = Report::new("mirror promote", &columns);

    // The promotion would wait for these until its timeout.
    let uncopied = uncopied_groups(&before, names);
    if !uncopied.is_empty() {
        for group in uncopied {
            report.fail(uncopied_group(group));
        }
        return Ok(report);
    }

    super::wait::warn_before_promotion(mirror, names).await;
    let started = mirror.send(Method::POST, "/promote", body).await?;
    let mut started = items(&started["topics"]).to_vec();
    let mut status = wait_for_stop(mirror, &started, wait + STOP_TIMEOUT).await?;
    if names.is_empty() {
        // Topics that were found meanwhile have joined the promotion.
        started = items(&status["topics"]).iter().map(|it| it["name"].clone()).collect();
        status = wait_for_stop(mirror, &started, STOP_TIMEOUT).await?;
    }
    for topic in mirror.select(&status, names)? {
        report.row(json!({"topic": topic["name"], "state": topic["state"], "missed": topic["missed"]}));
    }
    for failure in unfinished(mirror, &status, &started) {
        report.fail(failure);
    }
    Ok(report)
}

pub(super) async fn fail_over(
    mirror: &Mirror,
    names: &[String],
    consent: &Consent,
) -> Result<Report, Failure> {
    let before = mirror.status().await?;
    let topics = mirror.select(&before, names)?;
    if names.is_empty() {
        warn_of_skipped(&before);
    }
    let preview: Vec<_> =
        topics.iter().filter(|topic| !super::has_stopped(topic)).map(|topic| loss(topic)).collect();
    let should_apply = if preview.is_empty() {
        // A mirror without such topics may still be looking for new ones.
        !consent.is_dry_run()
    } else {
        note(match before["offsets_age_ms"].as_i64() {
            Some(age) => format!(
                "the group offsets are {} old: consumers repeat what they have read since",
                seconds(age)
            ),
            None => "the age of the group offsets is unknown: they may be old or missing".to_owned(),
        });
        if items(&before["topics"]).iter().filter(|topic| !super::has_stopped(topic)).count() > preview.len()
        {
            warn(
                "group offsets in the other topics still follow the source: an application that reads those and writes \
                 these will skip the input whose output is missing here, unless you fail all of its topics over together",
            );
        }
        warn_of_groups(&before, names);
        consent.allows("Fail over", preview, "topic").await?
    };
    let columns = [
        Column::left("TOPIC", "topic"),
        Column::left("STATE", "state"),
        Column::right("LOST-AT-LEAST", "lag").in_csv("lag"),
        Column::right("BEHIND-MS", "behind_ms").in_csv("behind_ms"),
        Column::right("OPEN-TRANSACTIONS", "open_transactions").in_csv("open_transactions"),
        Column::right("OFFSETS-AGE-MS", "offsets_age_ms").in_csv("offsets_age_ms"),
    ];
    let mut report = Report::new("mirror failover", &columns);
    let mut after = Value::Null;
    if should_apply {
        let started = mirror.send(Method::POST, "/failover", json!({"topics": names})).await?;
        after = wait_for_stop(mirror, items(&started["topics"]), STOP_TIMEOUT).await?;
        for failure in unfinished(mirror, &after, items(&started["topics"])) {
            report.fail(failure);
        }
    } else {
        note(
            "nothing was changed; whatever the source has received since the last contact would be lost too",
        );
    }
    let current = by_name(&after);
    for topic in topics {
        report.row(json!({
            "topic": topic["name"], "state": current.get(text(&topic["name"])).unwrap_or(&topic)["state"],
            "lag": topic["lag"], "behind_ms": topic["behind_ms"], "open_transactions": topic["open_transactions"],
            "offsets_age_ms": before["offsets_age_ms"],
        }));
    }
    Ok(report)
}

fn warn_of_skipped(status: &Value) {
    for (topic, reason) in status["skipped"].as_object().into_iter().flatten() {
        warn(not_copied(topic, text(reason)));
    }
}

/// The groups that are not being copied in the named topics, or in any if there is no name.
fn uncopied_groups<'a>(status: &'a Value, names: &[String]) -> Vec<&'a Value> {
    let is_named = |topic: &Value| names.iter().any(|name| topic == name);
    let groups = items(&status["uncopied_groups"]).iter();
    groups.filter(|group| names.is_empty() || items(&group["topics"]).iter().any(is_named)).collect()
}

/// Names the groups that will not simply resume at a consistent copy of their offsets.
fn warn_of_groups(status: &Value, names: &[String]) {
    for group in uncopied_groups(status, names) {
        warn(format!(
            "group '{}' resumes at the offsets that it has here, which do not follow the source's",
            text(&group["group"])
        ));
    }
    for group in items(&status["groups_ahead"]) {
        warn(format!(
            "group '{}' got its last offsets while a partition had an error: if it wrote to that partition, seek it back, \
             or it skips input whose output is missing",
            text(group)
        ));
    }
}

fn seconds(ms: i64) -> String {
    format!("{:.1} s", ms as f64 / 1e3)
}

/// What a failover of this topic gives up.
fn loss(topic: &Value) -> String {
    let lost = topic["lag"]
        .as_i64()
        .map_or("an unknown number of offsets".to_owned(), |it| format!("at least {}", offsets(it)));
    let complete = topic["behind_ms"]
        .as_i64()
        .map_or("never known to be complete".to_owned(), |it| format!("last complete {} ago", seconds(it)));
    let aborted = match number(&topic["open_transactions"]) {
        0 => String::new(),
        count => format!("; aborts {}", count_of(count as usize, "open transaction")),
    };
    format!("{}: loses {lost}; {complete}{aborted}", printable::line(text(&topic["name"])))
}

fn by_name(status: &Value) -> BTreeMap<&str, &Value> {
    items(&status["topics"]).iter().map(|it| (text(&it["name"]), it)).collect()
}

/// Returns the first status in which none of these topics is promoting or stopping, or the one after `timeout`.
async fn wait_for_stop(mirror: &Mirror, names: &[Value], timeout: Duration) -> Result<Value, Failure> {
    let deadline = Instant::now() + timeout;
    let mut last_note = String::new();
    let mut next_note = Instant::now();
    loop {
        let is_late = Instant::now() >= deadline;
        match mirror.status().await {
            // The change continues while a controller is elected.
            Err(failure) if failure.exit() == Exit::Unreachable && !is_late => {}
            Err(failure) => return Err(failure),
            Ok(status) => {
                let topics = by_name(&status);
                let started = names.iter().filter_map(|name| topics.get(text(name)).copied());
                let pending: Vec<_> = started
                    .filter(|topic| matches!(text(&topic["state"]), "promoting" | "stopping"))
                    .collect();
                if pending.is_empty() || is_late {
                    return Ok(status);
                }
                let cause =
                    pending.iter().filter(|it| it["state"] == "promoting").find_map(|it| it["note"].as_str());
                if let Some(cause) = cause.filter(|it| *it != last_note && Instant::now() >= next_note) {
                    note(format!("not ready yet: {cause}"));
                    last_note = cause.to_owned();
                    next_note = Instant::now() + NOTE_INTERVAL;
                }
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The failures of those topics that are not stopped. Topics with the same cause share one.
fn unfinished(mirror: &Mirror, status: &Value, names: &[Value]) -> Vec<Failure> {
    let topics = by_name(status);
    let mut causes = BTreeMap::<String, Vec<&str>>::new();
    for name in names.iter().map(text) {
        let topic = topics.get(name).copied().unwrap_or(&Value::Null);
        let reason = topic["note"].as_str().unwrap_or("the time has run out");
        let cause = match text(&topic["state"]) {
            "stopped" => continue,
            "returning" | "returned" => "read-only after a return, until `mirror return --cancel`".to_owned(),
            "mirroring" => format!("back in mirroring: {reason}"),
            "promoting" => format!("still promoting: {reason}"),
            "stopping" => {
                let problems = items(&topic["problems"]).iter();
                let problems =
                    problems.map(|it| format!("; partition {}: {}", it["partition"], text(&it["reason"])));
                format!("still stopping, until every partition has a leader{}", problems.collect::<String>())
            }
            _ => "deleted, or not visible to this user".to_owned(),
        };
        causes.entry(cause).or_default().push(name);
    }
    let failure = |(cause, names): (String, Vec<&str>)| {
        let subject = match names[..] {
            [name] => format!("topic '{name}' is"),
            _ => format!("topic '{}' and {} are", names[0], count_of(names.len() - 1, "other")),
        };
        let hint = format!("alluvium mirror status {}", mirror.name);
        unhealthy("NOT_STOPPED", names[0], format!("{subject} {cause}")).hint(hint)
    };
    causes.into_iter().map(failure).collect()
}
