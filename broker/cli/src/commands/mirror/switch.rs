//! `alluvium mirror promote` and `failover`: both *stop* mirrored topics, which ends their copying and makes them writable.
//!
//! A promotion first waits until nothing is missing, and otherwise goes back to mirroring. A failover does not need the
//! source, and loses what has not been copied. Both commands start the change, and poll the status until it has ended.

use std::{collections::BTreeMap, time::Duration};

use alluvium_api::mirrors::{
    Mirror as MirrorStatus, MirrorFailover, MirrorPromotion, MirrorSwitch, MirrorTopic, MirrorUncopiedGroup,
    TopicState,
};
use alluvium_cli_terminal::{
    confirmation::Consent,
    notice::{note, warn},
    output::{Column, Report, count_of},
};
use alluvium_client::failure::{Exit, Failure};
use alluvium_formats::printable;
use hyper::Method;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{
    Mirror, not_copied,
    status::{offsets, uncopied_group},
    unhealthy,
    wait::warn_before_promotion,
    waiting_notes::WaitingNotes,
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const NOTE_INTERVAL: Duration = Duration::from_secs(1);
/// Stopping needs only a leader for each partition.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

const PROMOTION_COLUMNS: [Column; 3] =
    [Column::left("TOPIC", "topic"), Column::left("STATE", "state"), Column::right("MISSED", "missed")];
const FAILOVER_COLUMNS: [Column; 6] = [
    Column::left("TOPIC", "topic"),
    Column::left("STATE", "state"),
    Column::right("LOST-AT-LEAST", "lag").in_csv("lag"),
    Column::right("BEHIND-MS", "behind_ms").in_csv("behind_ms"),
    Column::right("OPEN-TRANSACTIONS", "open_transactions").in_csv("open_transactions"),
    Column::right("OFFSETS-AGE-MS", "offsets_age_ms").in_csv("offsets_age_ms"),
];

pub(super) async fn promote(mirror: &Mirror, names: &[String], wait: Duration) -> Result<Report, Failure> {
    let before = mirror.status().await?;
    if names.is_empty() {
        warn_of_skipped(&before);
    }
    let mut report = Report::new("mirror promote", &PROMOTION_COLUMNS);

    // The promotion would wait for these until its timeout.
    let uncopied = uncopied_groups(&before, names);
    if !uncopied.is_empty() {
        for group in uncopied {
            report.fail(uncopied_group(group));
        }
        return Ok(report);
    }

    warn_before_promotion(mirror, names).await;
    let promotion = MirrorPromotion { topics: names.to_vec(), timeout_ms: Some(wait.as_millis() as u64) };
    let MirrorSwitch { topics: mut started } =
        mirror.send(mirror.request_with(Method::POST, "/promote", &promotion)).await?;

    let mut status = wait_for_stop(mirror, &started, wait + STOP_TIMEOUT).await?;
    if names.is_empty() {
        // Topics that were found meanwhile have joined the promotion.
        started = status.topics.into_iter().map(|topic| topic.name).collect();
        status = wait_for_stop(mirror, &started, STOP_TIMEOUT).await?;
    }

    for topic in mirror.select(&status, names)? {
        report.row(json!({"topic": topic.name, "state": topic.state, "missed": topic.missed}));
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

    let mut report = Report::new("mirror failover", &FAILOVER_COLUMNS);
    let after = if confirm_failover(&before, &topics, names, consent).await? {
        let failover = MirrorFailover { topics: names.to_vec() };
        let started: MirrorSwitch =
            mirror.send(mirror.request_with(Method::POST, "/failover", &failover)).await?;

        let status = wait_for_stop(mirror, &started.topics, STOP_TIMEOUT).await?;
        for failure in unfinished(mirror, &status, &started.topics) {
            report.fail(failure);
        }
        Some(status)
    } else {
        note(
            "nothing was changed; whatever the source has received since the last contact would be lost too",
        );
        None
    };

    // Only the state is current. The figures are those of the preview, which say what is lost.
    let current = after.as_ref().map(by_name).unwrap_or_default();
    for topic in topics {
        report.row(json!({
            "topic": topic.name,
            "state": current.get(&*topic.name).unwrap_or(&topic).state,
            "lag": least_loss(topic),
            "behind_ms": topic.behind_ms,
            "open_transactions": topic.open_transactions,
            "offsets_age_ms": before.offsets_age_ms,
        }));
    }
    Ok(report)
}

/// Shows what a failover of the selected topics loses, and returns whether to start it.
async fn confirm_failover(
    status: &MirrorStatus,
    selected: &[&MirrorTopic],
    names: &[String],
    consent: &Consent,
) -> Result<bool, Failure> {
    let preview: Vec<_> =
        selected.iter().copied().filter(|topic| !topic.state.has_stopped()).map(describe_loss).collect();
    if preview.is_empty() {
        // No topic is left to stop, but the failover also ends the mirror's search for new topics.
        return Ok(!consent.is_dry_run());
    }

    note(match status.offsets_age_ms {
        Some(age_ms) => format!(
            "the group offsets are {} old: consumers repeat what they have read since",
            seconds(age_ms)
        ),
        None => "the age of the group offsets is unknown: they may be old or missing".to_owned(),
    });
    let mirrored = status.topics.iter().filter(|topic| !topic.state.has_stopped()).count();
    if mirrored > preview.len() {
        warn(
            "group offsets in the other topics still follow the source: an application that reads those and writes \
             these will skip the input whose output is missing here, unless you fail all of its topics over together",
        );
    }
    warn_of_groups(status, names);

    consent.allows("Fail over", preview, "topic").await
}

fn warn_of_skipped(status: &MirrorStatus) {
    for (topic, reason) in &status.skipped {
        warn(not_copied(topic, reason));
    }
}

/// The groups that are not being copied in the named topics, or in any if there is no name.
fn uncopied_groups<'a>(status: &'a MirrorStatus, names: &[String]) -> Vec<&'a MirrorUncopiedGroup> {
    let groups = status.uncopied_groups.iter();
    groups
        .filter(|group| names.is_empty() || group.topics.iter().any(|topic| names.contains(topic)))
        .collect()
}

/// Names the groups that will not simply resume at a consistent copy of their offsets.
fn warn_of_groups(status: &MirrorStatus, names: &[String]) {
    for MirrorUncopiedGroup { group, .. } in uncopied_groups(status, names) {
        warn(format!(
            "group '{group}' resumes at the offsets that it has here, which do not follow the source's"
        ));
    }
    for group in &status.groups_ahead {
        warn(format!(
            "group '{group}' got its last offsets while a partition had an error: if it wrote to that partition, seek it \
             back, or it skips input whose output is missing"
        ));
    }
}

/// The offsets that a failover is known to lose. A broker of 0.3.0 reports them as the lag.
fn least_loss(topic: &MirrorTopic) -> Option<i64> {
    topic.lag_at_least.or(topic.lag)
}

/// Says what a failover of this topic gives up.
fn describe_loss(topic: &MirrorTopic) -> String {
    let lost = match least_loss(topic) {
        Some(lag) => format!("at least {}", offsets(lag)),
        None => "an unknown number of offsets".to_owned(),
    };
    let complete = match topic.behind_ms {
        Some(behind_ms) => format!("last complete {} ago", seconds(behind_ms)),
        None => "never known to be complete".to_owned(),
    };
    let aborted = match topic.open_transactions {
        0 => String::new(),
        count => format!("; aborts {}", count_of(count, "open transaction")),
    };
    format!("{}: loses {lost}; {complete}{aborted}", printable::line(&topic.name))
}

fn seconds(ms: i64) -> String {
    format!("{:.1} s", ms as f64 / 1e3)
}

fn by_name(status: &MirrorStatus) -> BTreeMap<&str, &MirrorTopic> {
    status.topics.iter().map(|topic| (&*topic.name, topic)).collect()
}

/// Returns the first status in which none of these topics is promoting or stopping, or the one after `timeout`.
async fn wait_for_stop(
    mirror: &Mirror,
    names: &[String],
    timeout: Duration,
) -> Result<MirrorStatus, Failure> {
    let deadline = Instant::now() + timeout;
    let mut notes = WaitingNotes::new(Instant::now(), NOTE_INTERVAL);
    loop {
        let is_late = Instant::now() >= deadline;
        let status = match mirror.status().await {
            // The change continues while a controller is elected.
            Err(failure) if failure.exit() == Exit::Unreachable && !is_late => {
                sleep(POLL_INTERVAL).await;
                continue;
            }
            status => status?,
        };

        let topics = by_name(&status);
        let started = names.iter().filter_map(|name| topics.get(name.as_str()));
        let pending: Vec<_> = started
            .filter(|topic| matches!(topic.state, TopicState::Promoting | TopicState::Stopping))
            .collect();
        if pending.is_empty() || is_late {
            return Ok(status);
        }

        let mut promoting = pending.iter().filter(|topic| topic.state == TopicState::Promoting);
        if let Some(cause) = promoting.find_map(|topic| topic.note.as_ref()) {
            notes.offer(format!("not ready yet: {cause}"));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The failures of those topics that are not stopped. Topics with the same cause share one.
fn unfinished(mirror: &Mirror, status: &MirrorStatus, names: &[String]) -> Vec<Failure> {
    let topics = by_name(status);
    let mut names_by_cause = BTreeMap::<String, Vec<&str>>::new();
    for name in names {
        if let Some(cause) = why_not_stopped(topics.get(name.as_str()).copied()) {
            names_by_cause.entry(cause).or_default().push(name);
        }
    }

    let mut failures = Vec::new();
    for (cause, names) in names_by_cause {
        let first = names[0];
        let message = match names.len() - 1 {
            0 => format!("topic '{first}' is {cause}"),
            others => format!("topic '{first}' and {} are {cause}", count_of(others, "other")),
        };
        failures.push(unhealthy("NOT_STOPPED", first, message).hint(mirror.status_command()));
    }
    failures
}

/// Completes the sentence "the topic is ..". Returns `None` for a stopped topic.
fn why_not_stopped(topic: Option<&MirrorTopic>) -> Option<String> {
    const GONE: &str = "deleted, or not visible to this user";
    let Some(topic) = topic else { return Some(GONE.to_owned()) };

    let reason = topic.note.as_deref().unwrap_or("the time has run out");
    Some(match topic.state {
        TopicState::Stopped => return None,
        TopicState::Returning | TopicState::Returned => {
            "read-only after a return, until `mirror return --cancel`".to_owned()
        }
        TopicState::Mirroring => format!("back in mirroring: {reason}"),
        TopicState::Promoting => format!("still promoting: {reason}"),
        TopicState::Stopping => {
            let mut cause = "still stopping, until every partition has a leader".to_owned();
            for problem in &topic.problems {
                cause += &format!("; partition {}: {}", problem.partition, problem.reason);
            }
            cause
        }
        TopicState::Other(_) => GONE.to_owned(),
    })
}
