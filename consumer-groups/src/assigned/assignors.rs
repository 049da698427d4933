//! Server-side partition assignors.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::PartitionId;

/// A member's subscribed topics and their partition counts.
type SubscribedTopics = BTreeMap<Uuid, i32>;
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
        let mut consumers: BTreeMap<(Uuid, i32), Vec<usize>> = BTreeMap::new();
        for (member, subscribed) in subscriptions.iter().enumerate() {
            subscribed
                .iter()
                .for_each(|(topic, count)| consumers.entry((*topic, *count)).or_default().push(member));
        }
        if self == Self::Uniform {
            return uniform(subscriptions, before, &consumers);
        }
        let mut targets = vec![Target::new(); subscriptions.len()];
        for ((topic, count), consumers) in consumers {
            let (count, members) = (count as usize, consumers.len());
            let pairs = if self == Self::Range {
                count
            } else {
                members.max(count * members.min(MIN_MEMBERS_PER_PARTITION))
            };
            for pair in 0..pairs {
                let consumer = if self == Self::Range { pair * members / count } else { pair % members };
                targets[consumers[consumer]].insert((topic, (pair * count / pairs) as i32));
            }
        }
        targets
    }
}

fn uniform(
    subscriptions: &[SubscribedTopics],
    before: &[&Target],
    consumers: &BTreeMap<(Uuid, i32), Vec<usize>>,
) -> Vec<Target> {
    let mut taken = HashSet::new();
    let kept = subscriptions.iter().zip(before).map(|(subscribed, before)| {
        let wanted = before
            .iter()
            .copied()
            .filter(|(topic, index)| subscribed.get(topic).is_some_and(|count| index < count));
        wanted.filter(|partition| taken.insert(*partition)).collect()
    });
    let mut targets: Vec<Target> = kept.collect();
    for ((topic, count), consumers) in consumers {
        let mut by_load: BTreeSet<_> =
            consumers.iter().map(|member| (targets[*member].len(), *member)).collect();
        for partition in (0..*count).map(|index| (*topic, index)).filter(|partition| taken.insert(*partition))
        {
            let Some((load, member)) = by_load.pop_first() else { break };
            targets[member].insert(partition);
            by_load.insert((load + 1, member));
        }
    }
    while even_out(subscriptions, &mut targets) {}
    targets
}

/// Moves partitions from the most loaded members to members with at least two fewer partitions. Returns whether any
/// moved.
fn even_out(subscriptions: &[SubscribedTopics], targets: &mut [Target]) -> bool {
    let mut by_load: BTreeSet<(usize, usize)> = targets.iter().map(Target::len).zip(0..).collect();
    let mut moved = false;
    while let Some((max, donor)) = by_load.pop_last() {
        let found = by_load.iter().take_while(|(load, _)| load + 1 < max).find_map(|&(load, recipient)| {
            let partition =
                targets[donor].iter().rfind(|(topic, _)| subscriptions[recipient].contains_key(topic))?;
            Some((load, recipient, *partition))
        });
        let Some((load, recipient, partition)) = found else { continue };
        targets[donor].remove(&partition);
        targets[recipient].insert(partition);
        by_load.remove(&(load, recipient));
        by_load.extend([(max - 1, donor), (load + 1, recipient)]);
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
                    let consumers = targets.iter().filter(|target| target.contains(&(topic, index))).count();
                    match assignor {
                        Assignor::Simple => prop_assert!(consumers >= subscribers.min(MIN_MEMBERS_PER_PARTITION)),
                        _ => prop_assert_eq!(consumers, subscribers.min(1)),
                    }
                }
                for (subscribed, target) in subscriptions.iter().zip(&targets) {
                    prop_assert!(target.iter().all(|(topic, _)| subscribed.contains_key(topic)));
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
