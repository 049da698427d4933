//! The entries of the records that no key file covers yet: a hash table of each hash's last entry, and a chain of its
//! earlier ones.

use std::{
    collections::{HashMap, VecDeque},
    hash::{BuildHasher, Hasher},
};

use alluvium_clock::entropy;

use super::{entry::Entry, lifecycle::KeyState};

struct Link {
    offset: i64,
    state: KeyState,
    /// How many links earlier the previous one of the same hash is, or 0 if there is none.
    distance: u32,
}

#[derive(Default)]
pub(super) struct Tail {
    /// The number of each hash's last link.
    last: HashMap<u128, usize, Mixer>,
    /// In offset order.
    links: VecDeque<Link>,
    /// The number of the first link.
    first: usize,
}

impl Tail {
    /// Entries must be added in offset order.
    pub(super) fn add(&mut self, Entry { hash, offset, state }: Entry) {
        let number = self.first + self.links.len();
        let distance = self.last.insert(hash, number).map_or(0, |previous| (number - previous) as u32);
        self.links.push_back(Link { offset, state, distance });
    }

    /// The entries with this hash, newest first.
    pub(super) fn find(&self, hash: u128) -> impl Iterator<Item = Entry> {
        let previous =
            |at: &usize| at.checked_sub(self.links[*at].distance as usize).filter(|earlier| earlier != at);
        let positions =
            std::iter::successors(self.last.get(&hash).map(|number| number - self.first), previous);
        positions.map(move |at| Entry { hash, offset: self.links[at].offset, state: self.links[at].state })
    }

    pub(super) fn remove_below(&mut self, offset: i64) {
        let count = self.links.partition_point(|link| link.offset < offset);
        if count > 0 {
            self.links.drain(..count);
            self.first += count;
            self.last.retain(|_, number| *number >= self.first);
            self.links.shrink_to_fit();
            self.last.shrink_to_fit();
        }
    }

    pub(super) fn memory(&self) -> usize {
        // The table has a control byte for each bucket, and is at most 7/8 full.
        self.links.capacity() * size_of::<Link>()
            + self.last.capacity() * (size_of::<(u128, usize)>() + 1) * 8 / 7
    }
}

/// Hashes values that are hashes already. Its random factor keeps producers from choosing keys that share a bucket.
#[derive(Clone, Copy)]
struct Mixer(u64);

impl Default for Mixer {
    fn default() -> Self {
        Self(entropy() | 1)
    }
}

impl BuildHasher for Mixer {
    type Hasher = Self;

    fn build_hasher(&self) -> Self {
        *self
    }
}

impl Hasher for Mixer {
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u128(u128::from(*byte) + 1);
        }
    }

    fn write_u128(&mut self, value: u128) {
        let product = u128::from(value as u64) * u128::from(self.0);
        self.0 = product as u64 ^ (product >> 64) as u64;
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn the_tail_finds_what_a_list_finds(steps in vec((0..6_u128, prop::option::weighted(0.1, 0..30_i64)), 0..80)) {
            let (mut tail, mut list) = (Tail::default(), Vec::new());
            for (offset, (hash, kept)) in (0..).zip(steps) {
                tail.add(Entry::new(hash, offset));
                list.push(Entry::new(hash, offset));
                if let Some(kept) = kept {
                    tail.remove_below(offset + 1 - kept);
                    list.retain(|entry| entry.offset > offset - kept);
                }
                prop_assert!((0..6).all(|hash| tail.find(hash).eq(list.iter().rev().copied().filter(|entry| entry.hash == hash))));
            }
        }
    }
}
