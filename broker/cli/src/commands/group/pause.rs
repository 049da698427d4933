//! `alluvium group pause` and `group resume`, and the steps that `queue pause` shares with them.
//!
//! A pause has the coordinator take partitions away from a group's members, which keep running. Its *scope* is the whole
//! group, a topic or a partition. It is *released* once the members have given those partitions up.

use std::{collections::BTreeSet, time::Duration};

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    error::CommandError,
    notice::{note, warn},
    output::{Column, Report},
};
use alluvium_client::{
    Client,
    failure::{Exit, Failure},
};
use alluvium_formats::time::Rfc3339;
use alluvium_seek::{PauseControl, PauseStatus, Refusal, check_pause_ends, wait_for_release};
use clap::Args;
use consumer_groups::pause::Scope;
use serde_json::json;
use tokio::time::Instant;

use super::uncommitted::{Uncommitted, UncommittedArgs};
use crate::commands::{
    pauses::PauseClient,
    produce::positive_duration,
    seek::{cluster::failure_of, selection::Selection},
};

#[derive(Args)]
pub(crate) struct PauseArgs {
    /// The group
    #[arg(value_name = "GROUP")]
    group: String,
    /// Only these topics; orders:0,2 names partitions [default: everything that the group reads]
    #[arg(value_name = "TOPIC", value_delimiter = ',')]
    topics: Vec<String>,
    /// End the pause after this time, such as 30m [default: at `group resume`]
    #[arg(long = "for", value_name = "DURATION", value_parser = positive_duration)]
    duration: Option<Duration>,
    /// How long to wait for the members to give up the partitions; the pause holds even if they take longer
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = positive_duration)]
    max_wait: Duration,
    #[command(flatten)]
    uncommitted: UncommittedArgs,
}

#[derive(Args)]
pub(crate) struct ResumeArgs {
    /// The group
    #[arg(value_name = "GROUP")]
    group: String,
    /// Only these topics; orders:0,2 names partitions [default: everything that is paused]
    #[arg(value_name = "TOPIC", value_delimiter = ',')]
    topics: Vec<String>,
}

pub(super) async fn pause(context: &Context, arguments: &PauseArgs) -> Result<Exit, CommandError> {
    let group = arguments.group.as_str();
    let scopes = scopes_of(&arguments.topics)?;
    // Where the members will continue in partitions that have no committed offset.
    let place = arguments.uncommitted.place;
    let client = PauseClient::connect(context, group).await?.with_uncommitted(place);
    if place.is_some() {
        let kafka = Client::connect(&context.settings).await?;
        Uncommitted::find(&kafka, group).await?.warn(group, place);
    }

    let until_ms = start(&client, &scopes, arguments.duration).await?;
    let status = wait_for_release(&client, Instant::now() + arguments.max_wait).await?;
    if let Some(reason) = &status.without_effect {
        // The members cannot follow the pause, so take it back.
        client.end(&scopes, until_ms).await?;
        return Err(failure_of(group, &Refusal::CannotBePaused { reason: reason.clone() }).into());
    }

    let mut report = report("group pause", group, &status);
    if status.pauses.is_empty() {
        note("the pause has already ended");
    } else if !status.is_released {
        let message = format!("group '{group}' is paused, but was still waiting for {}", status.obstacle());
        let hint = "such a member may finish the records that it has; repeat the command to wait again";
        report.fail(Failure::local(Exit::Failed, "NOT_RELEASED", group, message).hint(hint));
    } else {
        warn_if_futile(context, group, &scopes).await;
    }
    report.print(&context.terminal)
}

pub(super) async fn resume(context: &Context, arguments: &ResumeArgs) -> Result<Exit, CommandError> {
    let scopes = scopes_of(&arguments.topics)?;
    let client = PauseClient::connect(context, &arguments.group).await?;
    let status = end(&client, &scopes).await?;

    if status.pauses.is_empty() && context.terminal.is_table() {
        return Ok(Exit::Success);
    }
    report("group resume", &arguments.group, &status).print(&context.terminal)
}

/// Parses `TOPIC` and `TOPIC:PARTITION,..`. Without any, the scope is everything.
pub(crate) fn scopes_of(topics: &[String]) -> Result<Vec<Scope>, Failure> {
    let scopes = Selection::parse(topics, &[])?.scopes()?;
    Ok(if scopes.is_empty() { vec![Scope::All] } else { scopes })
}

/// Pauses the scopes. Returns the time at which the pause expires, if it has a duration.
pub(crate) async fn start(
    client: &PauseClient,
    scopes: &[Scope],
    duration: Option<Duration>,
) -> Result<Option<i64>, Failure> {
    let PauseStatus { pauses, now_ms, .. } = client.status().await?;
    let until_ms = duration.map(|duration| now_ms + duration.as_millis() as i64);
    if let Some(until_ms) = until_ms {
        check_pause_ends(&pauses, scopes, until_ms).map_err(|refusal| failure_of(&client.group, &refusal))?;
    }

    client.pause(scopes, until_ms).await?;
    Ok(until_ms)
}

/// Resumes the scopes, says what has changed, and returns the pauses that remain.
pub(crate) async fn end(client: &PauseClient, scopes: &[Scope]) -> Result<PauseStatus, Failure> {
    let before = client.status().await?;
    let after = client.resume(scopes).await?;

    let name = &client.group;
    if before.pauses == after.pauses {
        note(format!("nothing to resume: this was not paused in '{name}'"));
    } else if after.pauses.is_empty() {
        note(format!("'{name}' is resumed"));
    } else {
        note(format!("part of '{name}' is resumed; these pauses remain"));
    }
    Ok(after)
}

/// Lists the pauses that are in effect.
pub(crate) fn report(command: &'static str, group: &str, status: &PauseStatus) -> Report {
    let mut report = Report::new(
        command,
        &[Column::left("GROUP", "group"), Column::left("PAUSED", "paused"), Column::left("UNTIL", "until")],
    );
    for pause in status.pauses.entries() {
        let until = pause.until_ms.map(|until_ms| Rfc3339(until_ms).to_string());
        report.row(json!({"group": group, "paused": pause.scope.to_string(), "until": until}));
    }
    report
}

/// Warns that consumers which do not join the group keep reading. Their next commit overwrites a seek.
pub(crate) fn warn_of_non_members(group: &str) {
    warn(format!(
        "group '{group}' has no members; consumers that assign partitions themselves, as Flink's do, cannot be paused"
    ));
}

/// Warns if the group has no members, or does not read a topic that was named.
async fn warn_if_futile(context: &Context, group: &str, scopes: &[Scope]) {
    let Ok(client) = Client::connect(&context.settings).await else { return };
    let Ok(details) = super::known(&client, group).await else { return };
    if &*details.described.group_state == "Empty" {
        warn_of_non_members(group);
    }

    // After the release, the group has an offset in every topic that its members read.
    let mut unread: BTreeSet<&str> = scopes.iter().filter_map(Scope::topic).collect();
    for partition in details.committed.keys() {
        unread.remove(&*partition.topic);
    }
    for topic in unread {
        warn(format!(
            "group '{group}' does not read topic '{topic}'; 'alluvium group describe {group}' lists its topics"
        ));
    }
}
