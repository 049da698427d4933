//! Finds out what the replicas with a lost tail (`partition::lost_tail`) have to wait for. Their machine restarted with write
//! caching on, so they may lack entries that they have acknowledged. Such a replica votes as if its log reached a
//! *bound*, which the logs of the other voters can lower.
//!
//! | the other voters | the bound | loss |
//! | --- | --- | --- |
//! | one is the leader | the end of its log | none |
//! | all respond, and a minority has lost its tail | the end of the longest log | none |
//! | all respond, and a majority has | the same | possible |
//! | some are absent for 2 min, and a majority has lost its tail | the end of the longest log among the others | possible |
//! | some are absent otherwise | unchanged, because they may have committed entries that nobody else has | |
//!
//! An absent leader may have uploaded more than the others have. So a partition with a bucket always waits, for that
//! node or for an unclean election, which considers the bucket.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{Arc, Weak},
    time::Duration,
};

use log_store::{LogId, ReplicaId};
use tokio::time::Instant;

use super::{LogEnd, UncleanElections, get_log_ends};
use crate::{Partition, peers::NodeRequest};

const SURVEY_INTERVAL: Duration = Duration::from_millis(100);
/// With many replicas that wait, the surveys are this much further apart for each.
const SURVEY_INTERVAL_PER_REPLICA: Duration = Duration::from_micros(200);
/// How long a majority that has lost its tails waits for the other replicas. Servers differ by minutes in their boot time.
const WAIT_FOR_ABSENT: Duration = Duration::from_secs(120);
/// How often a node says that its replicas are waiting.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
const MAX_LOGGED_NAMES: usize = 100;
const FIRST_WARNING_AFTER: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Finding {
    /// Every committed entry is still in a log that ends here.
    NothingLost(LogId),
    /// This is the longest log that is left.
    PossibleLoss(LogId),
    /// A majority has lost its tails, and this is the longest log that has responded.
    PossibleLossUnlessAbsentReturn(LogId),
    MustWait,
}

/// Applies the table at the top of this file. `own` is the last entry of the replica that asks.
fn judge(own: LogId, voter_sets: &[BTreeSet<u64>], ends: &HashMap<ReplicaId, LogEnd>) -> Finding {
    let end_of = |voter: &u64| ends.get(&ReplicaId(*voter));
    let voters: BTreeSet<u64> = voter_sets.iter().flatten().copied().collect();
    let responses: Vec<&LogEnd> = voters.iter().filter_map(end_of).collect();

    let leader_end = responses.iter().filter(|end| end.is_leader).filter_map(|end| end.last).max();
    if let Some(last) = leader_end.filter(|last| last.term >= own.term) {
        return Finding::NothingLost(last);
    }

    let longest = responses.iter().filter_map(|end| end.last).fold(own, LogId::max);
    let is_majority_lost = |voters: &BTreeSet<u64>| {
        2 * voters.iter().filter_map(end_of).filter(|end| end.has_lost_tail).count() > voters.len()
    };
    if responses.len() == voters.len() && !voters.is_empty() {
        let may_have_lost = voter_sets.iter().all(is_majority_lost);
        return if may_have_lost { Finding::PossibleLoss(longest) } else { Finding::NothingLost(longest) };
    }
    if !voters.is_empty() && voter_sets.iter().all(is_majority_lost) {
        return Finding::PossibleLossUnlessAbsentReturn(longest);
    }
    Finding::MustWait
}

impl UncleanElections {
    /// The log ends of these partitions' voters, as far as they respond.
    async fn survey_voters(&self, partitions: &[Arc<Partition>]) -> HashMap<ReplicaId, LogEnd> {
        let mut asked = Vec::new();
        for partition in partitions {
            for replica in partition.voters().into_iter().map(ReplicaId) {
                let Some(node) = self.context.node_of_replica(partition, replica) else { continue };
                if node == self.context.node_id() || self.membership.is_alive(node) {
                    asked.push((node, replica));
                }
            }
        }

        let mut ends = HashMap::new();
        let responses = self.request_for_replicas(NodeRequest::LogEnds, &[], asked.into_iter()).await;
        for response in responses.into_values().flatten() {
            ends.extend(get_log_ends(response).unwrap_or_default());
        }
        ends
    }

    /// Lowers the bounds of `partitions`. `absent_since` remembers since when a majority has waited for the other
    /// replicas. Returns the names of the partitions that still wait.
    async fn limit_lost_tails(
        &self,
        partitions: &[Arc<Partition>],
        absent_since: &mut HashMap<ReplicaId, Instant>,
    ) -> Vec<String> {
        let ends = self.survey_voters(partitions).await;

        let mut waiting = Vec::new();
        let mut losses = Vec::new();
        for partition in partitions {
            let Some(own) = partition.log().last_log_id() else { continue };
            match judge(own, &partition.voter_sets(), &ends) {
                Finding::NothingLost(last) => partition.limit_lost_tail(last),
                Finding::PossibleLoss(longest) => losses.push(partition.accept_loss(longest)),
                Finding::PossibleLossUnlessAbsentReturn(longest) => {
                    let since = absent_since.entry(partition.replica()).or_insert_with(Instant::now);
                    let has_bucket =
                        self.context.metadata().owns_archive() && partition.log().config().remote.uploads();
                    if since.elapsed() >= WAIT_FOR_ABSENT && !has_bucket {
                        losses.push(partition.accept_loss(longest));
                    } else {
                        waiting.push(format!("{partition:?}"));
                    }
                }
                Finding::MustWait => waiting.push(format!("{partition:?}")),
            }
        }

        futures_util::future::join_all(losses).await;
        waiting
    }

    fn report_losses(&self, partitions: &[Arc<Partition>]) {
        let mut names = Vec::new();
        for partition in partitions {
            if partition.take_unreported_loss() {
                names.push(format!("{partition:?}"));
            }
        }
        if names.is_empty() {
            return;
        }

        let what = "a majority of the replicas lost power with write caching on: the last acknowledged records may be lost";
        tracing::warn!(
            partitions = names.len(),
            names = names[..names.len().min(MAX_LOGGED_NAMES)].join(" "),
            "{what}. Each partition continues from its longest log"
        );
        self.context.note_possible_loss(what, names);
    }
}

/// Runs until no local replica has a lost tail. Only a start of the node finds new ones.
pub(crate) async fn resolve_lost_tails(elections: Weak<UncleanElections>) {
    let Some(mut lost) = elections.upgrade().map(|elections| elections.context.flusher.partitions()) else {
        return;
    };
    lost.retain(|partition| partition.has_lost_tail());
    lost.sort_by_key(|partition| partition.replica());

    let mut absent_since = HashMap::new();
    let mut warn_at = Instant::now() + FIRST_WARNING_AFTER;
    while !lost.is_empty() {
        let Some(elections) = elections.upgrade() else { return };
        let online: Vec<_> = lost.iter().filter(|partition| partition.is_online()).cloned().collect();

        let waiting = elections.limit_lost_tails(&online, &mut absent_since).await;
        elections.report_losses(&lost);
        if !waiting.is_empty() && Instant::now() >= warn_at {
            warn_at = Instant::now() + WARNING_INTERVAL;
            tracing::warn!(
                partitions = waiting.len(),
                first = waiting[0],
                "this machine restarted with write caching on, and an absent replica may have the only copy of the last \
                 records. Start its node; if that is lost, see 'alluvium cluster recover --help'"
            );
        }

        futures_util::future::join_all(online.iter().map(Partition::forget_lost_tail_if_whole)).await;
        let replicas = &elections.context.replicas;
        lost.retain(|partition| {
            partition.has_lost_tail() && replicas.by_replica(partition.replica()).is_some()
        });

        drop((elections, online));
        tokio::time::sleep(SURVEY_INTERVAL + SURVEY_INTERVAL_PER_REPLICA * lost.len() as u32).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: &str = "leader";
    const WHOLE: &str = "whole";
    const LOST: &str = "lost";

    fn entry(index: u64) -> LogId {
        LogId { term: 2, index }
    }

    /// Replica 1 asks, and has the entries up to 10. `others` are the responses of the replicas 2 and 3.
    fn finding(others: &[(&str, u64)]) -> Finding {
        let mut ends = HashMap::new();
        for (replica, (state, index)) in (1..).zip([&[(LOST, 10)], others].concat()) {
            let end = LogEnd {
                last: Some(entry(index)),
                offset: 0,
                is_corrupt: false,
                has_lost_tail: state == LOST,
                is_leader: state == LEADER,
                voter_sets: Vec::new(),
            };
            ends.insert(ReplicaId(replica), end);
        }
        judge(entry(10), &[BTreeSet::from([1, 2, 3])], &ends)
    }

    #[test]
    fn records_are_given_up_only_if_a_majority_has_lost_its_tail() {
        assert_eq!(finding(&[(LEADER, 15)]), Finding::NothingLost(entry(15)));
        assert_eq!(finding(&[(LOST, 8), (LEADER, 15)]), Finding::NothingLost(entry(15)));
        assert_eq!(finding(&[(WHOLE, 9), (WHOLE, 14)]), Finding::NothingLost(entry(14)));
        assert_eq!(finding(&[(WHOLE, 14)]), Finding::MustWait);
        assert_eq!(finding(&[]), Finding::MustWait);

        assert_eq!(finding(&[(LOST, 8), (WHOLE, 12)]), Finding::PossibleLoss(entry(12)));
        assert_eq!(finding(&[(LOST, 8), (LOST, 9)]), Finding::PossibleLoss(entry(10)));
        assert_eq!(finding(&[(LOST, 11)]), Finding::PossibleLossUnlessAbsentReturn(entry(11)));
    }
}
