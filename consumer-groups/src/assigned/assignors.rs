//! Server-side partition assignors.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{PartitionId, SizedTopic};

/// A member's subscribed topics and their partition counts.
type SubscribedTopics = BTreeMap<Uuid, i32>;
/// The subscribers of each topic, as indexes into the list of members.
type Subscribers = BTreeMap<SizedTopic, Vec<usize>>;
type Target = BTreeSet<PartitionId>;

/// Minimum number of share group members to assign to each partition. If a partition's only member crashed, the
/// partition would stay unread until that member's session expired.
const MIN_MEMBERS_PER_PARTITION: usize = 3;

/// A partition assignment strategy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Assignor {
    /// Balances as evenly as the subscriptions allow, moving as few partitions as possible.
    Uniform,
    /// Assigns a contiguous range of each topic, so that a member gets the same partition numbers in co-partitioned
    /// topics.
    Range,
    /// For share groups: each member gets at least one partition of every topic that it subscribes to.
    Simple,
}

impl Assignor {
    /// The assignor's name in Kafka.
    pub fn name(self) -> &'static str {
        match self {
            Self::Uniform => "uniform",
            Self::Range => "range",
            Self::Simple => "simple",
        }
    }

    /// Computes each member's target assignment from its subscription and previous target. The arguments and the result
    /// list the members in the same order.
    pub(super) fn assign(self, subscriptions: &[SubscribedTopics], before: &[&Target]) -> Vec<Target> {
        let mut subscribers = Subscribers::new();
        for (member, subscribed) in subscriptions.iter().enumerate() {
            for (&topic, &partition_count) in subscribed {
                subscribers.entry(SizedTopic { id: topic, partition_count }).or_default().push(member);
            }
        }

        match self {
            Self::Uniform => uniform(subscriptions, before, &subscribers),
            Self::Range => range(subscriptions.len(), &subscribers),
            Self::Simple => simple(subscriptions.len(), &subscribers),
        }
    }
}

fn range(member_count: usize, subscribers: &Subscribers) -> Vec<Target> {
    let mut targets = vec![Target::new(); member_count];
    for (&SizedTopic { id: topic, partition_count }, members) in subscribers {
        let partition_count = partition_count as usize;
        for partition in 0..partition_count {
            let member = members[partition * members.len() / partition_count];
            targets[member].insert(PartitionId::new(topic, partition as i32));
        }
    }
    targets
}

/// Divides each topic's partitions into slots, and deals the slots to its subscribers in turn.
fn simple(member_count: usize, subscribers: &Subscribers) -> Vec<Target> {
    let mut targets = vec![Target::new(); member_count];
    for (&SizedTopic { id: topic, partition_count }, members) in subscribers {
        let partition_count = partition_count as usize;
        let members_per_partition = members.len().min(MIN_MEMBERS_PER_PARTITION);
        let slot_count = members.len().max(partition_count * members_per_partition);

        for slot in 0..slot_count {
            let member = members[slot % members.len()];
            let partition = slot * partition_count / slot_count;
            targets[member].insert(PartitionId::new(topic, partition as i32));
        }
    }
    targets
}

fn uniform(subscriptions: &[SubscribedTopics], before: &[&Target], subscribers: &Subscribers) -> Vec<Target> {
    // Each member keeps those of its partitions that still exist and that it still subscribes to.
    let mut taken = HashSet::new();
    let mut targets = Vec::with_capacity(subscriptions.len());
    for (subscribed, old_target) in subscriptions.iter().zip(before) {
        let mut kept = Vec::new();
        for &partition in *old_target {
            let is_subscribed = subscribed
                .get(&partition.topic_id)
                .is_some_and(|&partition_count| partition.index < partition_count);
            if is_subscribed && taken.insert(partition) {
                kept.push(partition);
            }
        }
        targets.push(kept.into_iter().collect::<Target>());
    }

    // Each remaining partition goes to the least loaded of its topic's subscribers.
    for (&SizedTopic { id: topic, partition_count }, members) in subscribers {
        let mut by_load: BTreeSet<_> =
            members.iter().map(|&member| Load { partitions: targets[member].len(), member }).collect();
        for index in 0..partition_count {
            let partition = PartitionId::new(topic, index);
            let was_free = taken.insert(partition);
            if !was_free {
                continue;
            }
            let Some(least) = by_load.pop_first() else { break };
            targets[least.member].insert(partition);
            by_load.insert(Load { partitions: least.partitions + 1, ..least });
        }
    }

    while even_out(subscriptions, &mut targets) {}
    targets
}

/// The size of a member's target assignment. Sorts from the least loaded member to the most loaded.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Load {
    partitions: usize,
    member: usize,
}

/// Moves partitions from the most loaded members to members with at least two fewer partitions. Returns whether any
/// moved.
fn even_out(subscriptions: &[SubscribedTopics], targets: &mut [Target]) -> bool {
    let mut by_load: BTreeSet<_> = targets
        .iter()
        .enumerate()
        .map(|(member, target)| Load { partitions: target.len(), member })
        .collect();

    let mut moved = false;
    while let Some(donor) = by_load.pop_last() {
        let mut recipients =
            by_load.iter().take_while(|recipient| recipient.partitions + 1 < donor.partitions);
        let transfer = recipients.find_map(|&recipient| {
            let subscribed = &subscriptions[recipient.member];
            let partition = targets[donor.member]
                .iter()
                .rfind(|partition| subscribed.contains_key(&partition.topic_id))?;
            Some((recipient, *partition))
        });
        let Some((recipient, partition)) = transfer else { continue };

        targets[donor.member].remove(&partition);
        targets[recipient.member].insert(partition);
        by_load.remove(&recipient);
        by_load.insert(Load { partitions: donor.partitions - 1, ..donor });
        by_load.insert(Load { partitions: recipient.partitions + 1, ..recipient });
        moved = true;
    }
    moved
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        /// Each partition is assigned to exactly one subscriber, or to several in a share group.
        #[test]
        fn every_partition_is_read(counts in vec(1..9, 3), masks in vec(0..8_u8, 1..12)) {
            let topics = || (0..).map(Uuid::from_u128).zip(counts.iter().copied());
            let subscriptions: Vec<SubscribedTopics> = masks.iter().map(|mask| topics().filter(|(id, _)| mask >> id.as_u128() & 1 == 1).collect()).collect();
            for assignor in [Assignor::Uniform, Assignor::Range, Assignor::Simple] {
                let targets = assignor.assign(&subscriptions, &vec![&Target::new(); subscriptions.len()]);
                for (topic, index) in topics().flat_map(|(topic, count)| (0..count).map(move |index| (topic, index))) {
                    let subscribers = subscriptions.iter().filter(|subscribed| subscribed.contains_key(&topic)).count();
                    let consumers = targets.iter().filter(|target| target.contains(&PartitionId::new(topic, index))).count();
                    match assignor {
                        Assignor::Simple => prop_assert!(consumers >= subscribers.min(MIN_MEMBERS_PER_PARTITION)),
                        _ => prop_assert_eq!(consumers, subscribers.min(1)),
                    }
                }
                for (subscribed, target) in subscriptions.iter().zip(&targets) {
                    prop_assert!(target.iter().all(|partition| subscribed.contains_key(&partition.topic_id)));
                    prop_assert!(assignor != Assignor::Simple || target.len() >= subscribed.len());
                }
            }
        }

        /// When a member joins, partitions move only to it, and the loads differ by one at most.
        #[test]
        fn only_what_a_new_member_needs_moves(counts in vec(1..30, 1..5)) {
            let subscribed: SubscribedTopics = (0..).map(Uuid::from_u128).zip(counts).collect();
            let mut targets = vec![Target::new()];
            for members in 1..10 {
                let next = Assignor::Uniform.assign(&vec![subscribed.clone(); members], &targets.iter().collect::<Vec<_>>());
                prop_assert!(next.iter().zip(&targets).take(members - 1).all(|(next, before)| next.is_subset(before)));
                prop_assert!(next.iter().all(|one| next.iter().all(|other| one.len() <= other.len() + 1)));
                targets = [next, vec![Target::new()]].concat();
            }
        }
    }
}
