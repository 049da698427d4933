//! Which member is to read which partitions.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::PartitionId;

/// The topics that a member subscribes to, with their numbers of partitions.
type Wish = BTreeMap<Uuid, i32>;
type Target = BTreeSet<PartitionId>;

/// How many members of a share group read each partition at least, so that none waits for the session of one that has died.
const SHARERS: usize = 3;

/// A way to assign partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Assignor {
    /// As even as the subscriptions allow; as few partitions as possible move.
    Uniform,
    /// Consecutive partitions of each topic, so that a member gets the same numbers of topics that are alike.
    Range,
    /// For share groups: each member reads of each of its topics.
    Simple,
}

impl Assignor {
    /// Kafka's name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Uniform => "uniform",
            Self::Range => "range",
            Self::Simple => "simple",
        }
    }

    /// The target of each member, in the order of their wishes and their targets so far.
    pub(super) fn assign(self, wishes: &[Wish], before: &[&Target]) -> Vec<Target> {
        let mut readers: BTreeMap<(Uuid, i32), Vec<usize>> = BTreeMap::new();
        for (member, wish) in wishes.iter().enumerate() {
            wish.iter().for_each(|(topic, count)| readers.entry((*topic, *count)).or_default().push(member));
        }
        if self == Self::Uniform {
            return uniform(wishes, before, &readers);
        }
        let mut targets = vec![Target::new(); wishes.len()];
        for ((topic, count), readers) in readers {
            let (count, members) = (count as usize, readers.len());
            let pairs = if self == Self::Range { count } else { members.max(count * members.min(SHARERS)) };
            for pair in 0..pairs {
                let reader = if self == Self::Range { pair * members / count } else { pair % members };
                targets[readers[reader]].insert((topic, (pair * count / pairs) as i32));
            }
        }
        targets
    }
}

fn uniform(wishes: &[Wish], before: &[&Target], readers: &BTreeMap<(Uuid, i32), Vec<usize>>) -> Vec<Target> {
    let mut taken = HashSet::new();
    let kept = wishes.iter().zip(before).map(|(wish, before)| {
        let wanted = before
            .iter()
            .copied()
            .filter(|(topic, index)| wish.get(topic).is_some_and(|count| index < count));
        wanted.filter(|partition| taken.insert(*partition)).collect()
    });
    let mut targets: Vec<Target> = kept.collect();
    for ((topic, count), readers) in readers {
        let mut by_load: BTreeSet<_> =
            readers.iter().map(|member| (targets[*member].len(), *member)).collect();
        for partition in (0..*count).map(|index| (*topic, index)).filter(|partition| taken.insert(*partition))
        {
            let Some((load, member)) = by_load.pop_first() else { break };
            targets[member].insert(partition);
            by_load.insert((load + 1, member));
        }
    }
    while even_out(wishes, &mut targets) {}
    targets
}

/// Moves partitions from the members with most to those with at least two fewer. Returns whether any moved.
fn even_out(wishes: &[Wish], targets: &mut [Target]) -> bool {
    let mut by_load: BTreeSet<(usize, usize)> = targets.iter().map(Target::len).zip(0..).collect();
    let mut moved = false;
    while let Some((most, giver)) = by_load.pop_last() {
        let found = by_load.iter().take_while(|(load, _)| load + 1 < most).find_map(|&(load, taker)| {
            let partition = targets[giver].iter().rfind(|(topic, _)| wishes[taker].contains_key(topic))?;
            Some((load, taker, *partition))
        });
        let Some((load, taker, partition)) = found else { continue };
        targets[giver].remove(&partition);
        targets[taker].insert(partition);
        by_load.remove(&(load, taker));
        by_load.extend([(most - 1, giver), (load + 1, taker)]);
        moved = true;
    }
    moved
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        /// Each partition goes to one subscriber, in a share group to several.
        ///
        /// Proves: N12, S4.
        #[test]
        fn every_partition_is_read(counts in vec(1..9, 3), masks in vec(0..8_u8, 1..12)) {
            let topics = || (0..).map(Uuid::from_u128).zip(counts.iter().copied());
            let wishes: Vec<Wish> = masks.iter().map(|mask| topics().filter(|(id, _)| mask >> id.as_u128() & 1 == 1).collect()).collect();
            for assignor in [Assignor::Uniform, Assignor::Range, Assignor::Simple] {
                let targets = assignor.assign(&wishes, &vec![&Target::new(); wishes.len()]);
                for (topic, index) in topics().flat_map(|(topic, count)| (0..count).map(move |index| (topic, index))) {
                    let subscribers = wishes.iter().filter(|wish| wish.contains_key(&topic)).count();
                    let readers = targets.iter().filter(|target| target.contains(&(topic, index))).count();
                    match assignor {
                        Assignor::Simple => prop_assert!(readers >= subscribers.min(SHARERS)),
                        _ => prop_assert_eq!(readers, subscribers.min(1)),
                    }
                }
                for (wish, target) in wishes.iter().zip(&targets) {
                    prop_assert!(target.iter().all(|(topic, _)| wish.contains_key(topic)));
                    prop_assert!(assignor != Assignor::Simple || target.len() >= wish.len());
                }
            }
        }

        /// When a member joins, partitions move only to it, and the loads differ by one at most.
        #[test]
        fn only_what_a_new_member_needs_moves(counts in vec(1..30, 1..5)) {
            let wish: Wish = (0..).map(Uuid::from_u128).zip(counts).collect();
            let mut targets = vec![Target::new()];
            for members in 1..10 {
                let next = Assignor::Uniform.assign(&vec![wish.clone(); members], &targets.iter().collect::<Vec<_>>());
                prop_assert!(next.iter().zip(&targets).take(members - 1).all(|(next, before)| next.is_subset(before)));
                prop_assert!(next.iter().all(|one| next.iter().all(|other| one.len() <= other.len() + 1)));
                targets = [next, vec![Target::new()]].concat();
            }
        }
    }
}
