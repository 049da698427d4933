//! The seek of a group that has members. A pause makes them give up the partitions, which is called the *release*. When
//! the pause ends, they take the partitions again at the new offsets. A *scope* is what a pause applies to: the whole
//! group, a topic or a partition.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    notice::{note, warn},
    output::count_of,
};
use alluvium_client::{
    Client, TopicPartition,
    connection::kafka_failure,
    failure::{Exit, Failure},
};
use alluvium_formats::time::Rfc3339;
use alluvium_protocol::{
    ErrorCode,
    messages::describe_groups::{DescribedGroup, DescribedGroupMember},
};
use consumer_groups::pause::Scope;
use tokio::time::{Instant, sleep};

use super::{
    Offsets, SeekArgs,
    commit::{Codes, commit_offsets},
};
use crate::commands::pauses::{PauseClient, PauseStatus, cannot_be_paused};

/// A seek's own pause lasts this much longer than `--max-wait`, which leaves time for the commit.
const COMMIT_MARGIN: Duration = Duration::from_secs(30);
const RETRY_BACKOFF: Duration = Duration::from_millis(200);

/// How a seek keeps a group's consumers out of its way.
pub(super) enum Approach {
    /// The group has no members, or does not exist yet.
    Direct,
    /// The seek pauses the partitions itself.
    Live(PauseClient),
    /// The group has members and pauses, which must cover the partitions.
    AlreadyPaused(PauseClient, PauseStatus),
}

impl Approach {
    pub(super) async fn choose(
        context: &Context,
        arguments: &SeekArgs,
        described: &DescribedGroup,
    ) -> Result<Self, Failure> {
        let group = arguments.group.as_str();
        if arguments.live && &*described.group_state != "Dead" {
            let client = PauseClient::connect(context, group).await?;
            return Ok(Self::Live(client.with_uncommitted(arguments.uncommitted.place)));
        }
        if described.members.is_empty() {
            return Ok(Self::Direct);
        }

        // A failure counts as not paused, because Kafka has no pauses.
        if let Ok(client) = PauseClient::connect(context, group).await
            && let Ok(status) = client.status().await
            && !status.pauses.is_empty()
        {
            return Ok(Self::AlreadyPaused(client, status));
        }
        Err(has_members(group, &described.members))
    }
}

/// A group whose partitions are paused for a seek, by the seek itself or earlier.
pub(super) struct PausedGroup {
    client: PauseClient,
    own_pause: Option<OwnPause>,
}

struct OwnPause {
    scopes: Vec<Scope>,
    until_ms: i64,
}

impl PausedGroup {
    pub(super) fn new(client: PauseClient) -> Self {
        Self { client, own_pause: None }
    }

    /// Pauses `scopes` for the seek. The pause expires by itself, in case this process is killed.
    pub(super) async fn pause(&mut self, scopes: Vec<Scope>, max_wait: Duration) -> Result<(), Failure> {
        let until_ms = self.client.status().await?.now_ms + (max_wait + COMMIT_MARGIN).as_millis() as i64;

        // Set `own_pause` before the request is sent, so that `resume` ends the pause even if no response arrives.
        let own_pause = self.own_pause.insert(OwnPause { scopes, until_ms });
        let Err(failure) = self.client.pause(&own_pause.scopes, Some(until_ms)).await else { return Ok(()) };

        let may_have_paused = failure.exit() == Exit::Unreachable;
        if !may_have_paused {
            // The request was refused, so `resume` has nothing to end.
            self.own_pause = None;
        }
        Err(failure)
    }

    /// Waits until the members have made their last commits in the partitions of `offsets`.
    pub(super) async fn wait_for_release(
        &self,
        offsets: &Offsets,
        deadline: Instant,
    ) -> Result<PauseStatus, Failure> {
        let group = self.client.group.as_str();
        let status = self.client.wait_for_release(deadline).await?;
        if let Some(reason) = &status.without_effect {
            return Err(cannot_be_paused(group, reason));
        }

        if let Some(partition) = first_running(&status, offsets) {
            let message = format!("nothing was moved: the pause of {partition} ended during the seek");
            return Err(Failure::local(Exit::Failed, "NOT_RELEASED", group, message));
        }
        if !status.is_released {
            let message =
                format!("nothing was moved: group '{group}' was still waiting for {}", status.obstacle());
            return Err(Failure::local(Exit::Failed, "NOT_RELEASED", group, message)
                .hint("a member gives up a partition when it has finished its records; restart it, or raise --max-wait"));
        }
        Ok(status)
    }

    /// Ends the seek's own pause, if it has one. A failure here is only a warning. Otherwise a script would take the
    /// seek for failed, and repeat it.
    pub(super) async fn resume(&self, moved: &Offsets) {
        let group = &self.client.group;
        let status = match &self.own_pause {
            Some(OwnPause { scopes, until_ms }) => match self.client.end(scopes, Some(*until_ms)).await {
                Ok(status) => Some(status),
                Err(failure) => {
                    let until = Rfc3339(*until_ms);
                    warn(format!("group '{group}' may stay paused until {until}: {}", failure.message));
                    None
                }
            },
            None if moved.is_empty() => None,
            None => self.client.status().await.ok(),
        };

        if let Some(status) = status {
            note_if_paused(group, &status, moved);
        }
    }
}

/// Notes that moved partitions are paused, in a group without members. Its consumers may have been stopped during a pause.
pub(super) async fn remind_of_pause(context: &Context, group: &str, moved: &Offsets) {
    if let Ok(client) = PauseClient::connect(context, group).await
        && let Ok(status) = client.status().await
    {
        note_if_paused(group, &status, moved);
    }
}

fn note_if_paused(group: &str, status: &PauseStatus, moved: &Offsets) {
    if moved.keys().any(|partition| covers(status, partition)) {
        note(format!("the group stays paused until 'alluvium group resume {group}'"));
    }
}

pub(super) fn covers(status: &PauseStatus, partition: &TopicPartition) -> bool {
    status.pauses.names(&partition.topic, partition.partition)
}

/// The first partition of `offsets` that is not paused.
pub(super) fn first_running<'a>(status: &PauseStatus, offsets: &'a Offsets) -> Option<&'a TopicPartition> {
    offsets.keys().find(|partition| !covers(status, partition))
}

/// The fewest scopes that cover the partitions of `offsets`, and no others.
pub(super) async fn scopes_of(client: &Client, offsets: &Offsets) -> Result<Vec<Scope>, Failure> {
    let mut named: BTreeMap<Arc<str>, Vec<i32>> = BTreeMap::new();
    for partition in offsets.keys() {
        named.entry(Arc::clone(&partition.topic)).or_default().push(partition.partition);
    }

    let topics: Vec<_> = named.keys().cloned().collect();
    let mut counts: BTreeMap<Arc<str>, usize> = BTreeMap::new();
    for partition in client.partitions(&topics).await? {
        *counts.entry(partition.topic).or_default() += 1;
    }

    let mut scopes = Vec::new();
    for (topic, indexes) in named {
        if counts.get(&topic) == Some(&indexes.len()) {
            scopes.push(Scope::Topic(topic.to_string()));
        } else {
            scopes.extend(indexes.into_iter().map(|index| Scope::Partition(topic.to_string(), index)));
        }
    }
    Ok(scopes)
}

/// Commits offsets of paused partitions. A member that joins or leaves meanwhile delays that by a rebalance.
pub(super) async fn commit(
    client: &Client,
    group: &str,
    offsets: &Offsets,
    deadline: Instant,
) -> Result<Codes, Failure> {
    loop {
        let codes = commit_offsets(client, group, offsets).await.map_err(|failure| {
            failure
                .hint(format!("either all offsets were moved or none: see 'alluvium group describe {group}'"))
        })?;
        let is_rebalancing = codes.values().any(|code| *code == ErrorCode::RebalanceInProgress.number());
        if !is_rebalancing || Instant::now() >= deadline {
            return Ok(codes);
        }
        sleep(RETRY_BACKOFF).await;
    }
}

/// The failure of a seek without `--live`, in a group whose members are reading.
pub(super) fn has_members(group: &str, members: &[DescribedGroupMember]) -> Failure {
    let name = |member: &DescribedGroupMember| {
        format!("{} at {}", member.client_id, member.client_host.trim_start_matches('/'))
    };
    let names: Vec<String> = members.iter().map(name).collect();

    let what = format!("group '{group}' cannot be moved");
    kafka_failure(ErrorCode::NonEmptyGroup.number(), group, &what, None).hint(format!(
        "add --live to seek while they run, or stop {} first: {}",
        count_of(names.len(), "member"),
        names.join(", ")
    ))
}
