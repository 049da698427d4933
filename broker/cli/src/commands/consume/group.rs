//! `alluvium consume --group`: reads the partitions that a consumer group assigns, and commits what was printed.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use alluvium_cli_terminal::{
    error::CommandError,
    notice::{waiting_for, warn},
    output::count_of,
    signals::interrupted,
};
use alluvium_client::{
    BACKOFF, Client, TopicPartition,
    connection::kafka_failure,
    consumer::{FetchOptions, Fetcher, TIMEOUT},
    failure::{Exit, Failure},
    group_member::GroupMember,
    position::Position,
};
use alluvium_protocol::ErrorCode;
use tokio::time::Instant;

use super::{ConsumeArgs, ConsumeState};

/// How often a group's progress is committed.
const COMMIT_INTERVAL: Duration = Duration::from_secs(1);

/// Consumes as a group member. On exit, including errors and interrupts, commits the printed records and leaves the
/// group.
pub(super) async fn consume(
    mut membership: Membership<'_>,
    mut reading: ConsumeState<'_>,
) -> Result<Exit, CommandError> {
    let ended = tokio::select! {
        ended = membership.read(&mut reading) => ended,
        () = interrupted() => Ok(Exit::Interrupted),
    };
    let committed = match ended {
        // Do not commit: the last records may not have reached the process reading stdout.
        Err(CommandError::OutputClosed | CommandError::Output(_)) => Ok(true),
        _ => membership.commit(&reading.positions).await,
    };

    let group = membership.group;
    membership.member.leave().await;
    match (ended, committed) {
        (Ok(exit), Ok(true)) => reading.finish(exit),
        (Ok(_), Ok(false)) => {
            let what = format!("group '{group}': the last records were not committed");
            reading.fail(kafka_failure(ErrorCode::RebalanceInProgress.number(), group, &what, None))
        }
        (Err(CommandError::Failure(failure)), _) | (Ok(_), Err(failure)) => reading.fail(failure),
        (Err(error), _) => Err(error),
    }
}

/// Group membership and per-partition offsets for `consume --group`.
pub(super) struct Membership<'a> {
    client: Arc<Client>,
    group: &'a str,
    member: GroupMember,
    /// Start offsets for partitions without a committed offset.
    starts: BTreeMap<TopicPartition, i64>,
    options: FetchOptions,
    /// False with `--no-commit`.
    commits: bool,
    /// The group's committed offsets, as last seen by this member.
    committed: BTreeMap<TopicPartition, i64>,
    /// The offset after the last printed record of each partition. With `--no-commit`, it also keeps the partitions
    /// that this member has lost.
    printed: BTreeMap<TopicPartition, Position>,
    /// Start of the current outage, if no broker is reachable.
    unreachable_since: Option<Instant>,
    /// True if `--offset` was given and the user has not yet been warned that committed offsets override it.
    may_warn_of_offset: bool,
}

/// The start offset of each readable partition, and the errors of offline partitions.
type StartPositions = (BTreeMap<TopicPartition, Position>, Vec<(TopicPartition, Failure)>);

impl<'a> Membership<'a> {
    pub(super) fn new(
        client: Arc<Client>,
        group: &'a str,
        topics: Vec<Arc<str>>,
        starts: BTreeMap<TopicPartition, i64>,
        options: FetchOptions,
        arguments: &ConsumeArgs,
    ) -> Self {
        Self {
            member: GroupMember::new(Arc::clone(&client), group, topics),
            client,
            group,
            starts,
            options,
            commits: !arguments.no_commit,
            committed: BTreeMap::new(),
            printed: BTreeMap::new(),
            unreachable_since: None,
            may_warn_of_offset: arguments.selection.offset.is_some(),
        }
    }

    /// Joins the group and consumes, rejoining after each rebalance, until all requested records are printed.
    /// Cancel-safe.
    async fn read(&mut self, reading: &mut ConsumeState<'_>) -> Result<Exit, CommandError> {
        loop {
            let reason = format!(
                "group '{}': other members are rejoining, or the coordinator is unavailable",
                self.group
            );
            let owned = waiting_for(reason, self.member.join()).await?;
            // Forget the lost partitions. One that is assigned again must begin at its committed offset, which a seek
            // may have moved back.
            if self.commits {
                let kept: BTreeSet<_> = owned.iter().collect();
                self.printed.retain(|partition, _| kept.contains(partition));
            }

            let offline;
            (reading.positions, offline) = loop {
                let placed = self.start_positions(&owned).await;
                match self.tolerate_outage(placed)? {
                    Some(placed) => break placed,
                    None => tokio::time::sleep(BACKOFF).await,
                }
            };
            for (partition, failure) in offline {
                reading.skip_offline(&partition, failure);
            }

            if reading.is_done() || self.read_owned(reading).await? {
                return Ok(Exit::Success);
            }
            let committed = self.commit(&reading.positions).await;
            self.tolerate_outage(committed)?;
            self.printed.append(&mut reading.positions.clone());
        }
    }

    /// Turns unreachable-broker errors into `Ok(None)` for up to `TIMEOUT`, long enough for a broker to restart.
    fn tolerate_outage<T>(&mut self, response: Result<T, Failure>) -> Result<Option<T>, Failure> {
        match response {
            Ok(response) => {
                self.unreachable_since = None;
                Ok(Some(response))
            }
            Err(failure) if failure.exit() == Exit::Unreachable => {
                let since = *self.unreachable_since.get_or_insert_with(Instant::now);
                if since.elapsed() < TIMEOUT { Ok(None) } else { Err(failure) }
            }
            Err(failure) => Err(failure),
        }
    }

    /// Chooses each partition's start offset. A partition resumes after its last printed or committed record, whichever
    /// is later. If there is no such record, `--offset` sets the start.
    async fn start_positions(&mut self, owned: &[TopicPartition]) -> Result<StartPositions, Failure> {
        // Fetch the watermarks first, which waits for the partitions' leaders. The coordinator needs them to lower a
        // committed offset that lies beyond a log truncation.
        let watermarks = self.client.each_watermarks(owned).await?;
        self.committed = self.client.committed(self.group).await?;

        let mut positions = BTreeMap::new();
        let mut offline = Vec::new();
        // The number of partitions that start elsewhere than `--offset` says.
        let mut resumed = 0;
        for (partition, limits) in watermarks {
            let (start, end) = match limits {
                Ok(limits) => limits,
                Err(failure) if failure.exit() == Exit::Failed => {
                    offline.push((partition, failure));
                    continue;
                }
                Err(failure) => return Err(failure),
            };

            let known = self.last_position(&partition, end);
            let requested = self.starts.get(&partition).copied().unwrap_or(start).clamp(start, end);
            let position = match known {
                Some(known) if (start..=end).contains(&known.offset) => {
                    resumed += usize::from(known.offset != requested);
                    known
                }
                Some(Position { offset: known, .. }) => {
                    let group = self.group;
                    // If the position has been deleted, all remaining records are unread.
                    let reset = if known < start { start } else { requested };
                    warn(format!(
                        "group '{group}' is at offset {known} of {partition}, outside the range {start} to {end}: resetting to {reset}"
                    ));
                    Position::at(reset)
                }
                None => Position::at(requested),
            };
            positions.insert(partition, position);
        }

        if resumed > 0 && std::mem::replace(&mut self.may_warn_of_offset, false) {
            let group = self.group;
            warn(format!(
                "group '{group}' resumes from its committed offsets in {}; -o is for partitions without a commit. To \
                 move it: alluvium group seek {group} --to PLACE",
                count_of(resumed, "partition")
            ));
        }
        self.may_warn_of_offset = false;
        Ok((positions, offline))
    }

    /// The later of the printed and the committed position, in a log that ends at `log_end`.
    fn last_position(&self, partition: &TopicPartition, log_end: i64) -> Option<Position> {
        let printed = self.printed.get(partition).copied();
        let Some(&committed) = self.committed.get(partition) else { return printed };

        // A printed position beyond the log end means that the log was truncated. The broker has then lowered the
        // committed offset, so that one is right.
        match printed {
            Some(printed) if (committed..=log_end).contains(&printed.offset) => Some(printed),
            _ => Some(Position::at(committed)),
        }
    }

    /// Consumes the assigned partitions. Returns `true` when done, or `false` if the member must rejoin.
    async fn read_owned(&mut self, reading: &mut ConsumeState<'_>) -> Result<bool, CommandError> {
        let mut fetcher = Fetcher::resume(Arc::clone(&self.client), reading.open(), self.options);
        let mut next_commit = Instant::now() + COMMIT_INTERVAL;
        loop {
            tokio::select! {
                Some(fetched) = fetcher.next() => {
                    let fetched = fetched?;
                    if fetched.is_truncated {
                        // The broker may have lowered the offset, so even the same one must be committed again.
                        self.committed.remove(&fetched.partition);
                    }
                    reading.take(&fetched).await?;
                    if reading.is_done() {
                        return Ok(true);
                    }
                }
                rejoin_needed = self.member.rejoin_needed() => {
                    rejoin_needed?;
                    return Ok(false);
                }
                () = tokio::time::sleep_until(next_commit) => {
                    let committed = self.commit(&reading.positions).await;
                    self.tolerate_outage(committed)?;
                    next_commit = Instant::now() + COMMIT_INTERVAL;
                }
            }
        }
    }

    /// Commits the positions that changed since the last commit. Returns `false` if the group has rebalanced without
    /// this member.
    async fn commit(&mut self, positions: &BTreeMap<TopicPartition, Position>) -> Result<bool, Failure> {
        if !self.commits {
            return Ok(true);
        }

        let changes: BTreeMap<TopicPartition, Position> = positions
            .iter()
            .filter(|(partition, position)| self.committed.get(*partition) != Some(&position.offset))
            .map(|(partition, position)| (partition.clone(), *position))
            .collect();

        let is_accepted = self.member.commit_positions(&changes).await?;
        if is_accepted {
            self.committed
                .extend(changes.into_iter().map(|(partition, position)| (partition, position.offset)));
        }
        Ok(is_accepted)
    }
}
