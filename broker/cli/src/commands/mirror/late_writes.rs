//! Finds *late writes*: records that producers wrote at the source after a promotion or failover had stopped the copying of
//! their topic, so that they never arrive here. They make `mirror verify` fail, and `alluvium mirror delete` ask first.

use std::collections::BTreeMap;

use alluvium_api::mirrors::{MirrorTopic, TopicState, cutover::MirrorLateWrites};
use alluvium_cli_terminal::{confirmation::Consent, notice::warn, output::Report};
use alluvium_client::failure::{Exit, Failure};
use hyper::Method;

use super::{Mirror, result_report, status::offsets, unhealthy};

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

/// `alluvium mirror delete`.
pub(super) async fn delete(mirror: &Mirror, consent: &Consent) -> Result<Report, Failure> {
    let status = mirror.status().await?;
    let topics: Vec<_> = status.topics.iter().collect();
    let still_mirrored = topics.iter().find(|topic| {
        matches!(topic.state, TopicState::Mirroring | TopicState::Promoting | TopicState::Stopping)
    });

    let should_apply = if let Some(topic) = still_mirrored {
        if consent.is_dry_run() {
            let name = &topic.name;
            let message = format!("topic '{name}' is still mirrored, so the mirror cannot be deleted");
            return Err(Failure::local(Exit::Failed, "POLICY_VIOLATION", name, message));
        }
        // The broker refuses, and says what to do.
        true
    } else {
        confirm(&check(mirror, &topics).await?, consent).await?
    };

    if should_apply {
        mirror.change(mirror.request(Method::DELETE, "")).await?;
    }
    Ok(result_report("mirror delete", mirror, consent.result()))
}

/// Asks the source about those of `topics` that are stopped. If it cannot tell, a topic's last known lag counts.
async fn check(mirror: &Mirror, topics: &[&MirrorTopic]) -> Result<LateWrites, Failure> {
    let mut late = LateWrites::default();
    let stopped: Vec<_> = topics.iter().filter(|topic| topic.state == TopicState::Stopped).collect();
    if stopped.is_empty() {
        return Ok(late);
    }

    let request = mirror.request(Method::GET, "/late-writes");
    let response = match mirror.ask_source::<MirrorLateWrites>(request).await {
        Err(failure) if failure.exit() == Exit::Denied => return Err(failure),
        response => response,
    };

    for topic in stopped {
        let counted = match &response {
            Ok(response) => match response.topics.get(&topic.name) {
                Some(count) => count.ok_or("a partition has no leader that responds"),
                None => Ok(0),
            },
            Err(failure) => Err(failure.message.as_str()),
        };
        if let Err(reason) = counted {
            late.unchecked.insert(topic.name.clone(), reason.to_owned());
        }

        let count = counted.unwrap_or(topic.lag.unwrap_or(0));
        if count > 0 {
            late.counts.insert(topic.name.clone(), count);
        }
    }
    Ok(late)
}

/// Returns whether to delete the mirror. Late writes need consent.
///
/// A source that cannot be checked needs consent only at a terminal, because a migration usually ends with it shut down.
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

fn describe(topic: &str, count: i64) -> String {
    format!("topic '{topic}' is stopped, but the source has {} that did not arrive here", offsets(count))
}
