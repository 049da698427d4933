//! Order by key, with keys that are slower than the others.

use std::collections::BTreeMap;

use proptest::{collection::vec, prelude::*};

use super::{AckType, POLICY, Policy, World};

const BY_KEY: Policy = Policy { orders_by_key: true, lock_ms: 1 << 40, delivery_limit: i16::MAX, ..POLICY };

fn keyed(policy: Policy, records: i64, key_of: impl Fn(i64) -> u64) -> World {
    let mut world = World::new(policy, records, |_| (0, 0));
    for record in &mut world.log {
        record.key_hash = key_of(record.offset);
    }
    world
}

/// Accepts all that is delivered, and returns it in that order.
fn drain(world: &mut World, max_memory: usize) -> Vec<i64> {
    let mut delivered = Vec::new();
    while let taken = world.take("a", 700)
        && !taken.is_empty()
    {
        assert!(world.queue.memory() < max_memory, "{}", world.queue.memory());
        world.acknowledge_offsets("a", &taken, AckType::Accept).unwrap();
        delivered.extend(taken);
    }
    delivered
}

#[test]
fn a_stuck_key_holds_up_no_other_in_bounded_memory() {
    let records = 40_000;
    let mut world =
        keyed(BY_KEY, records, |offset| if offset % 2 == 0 { 1 } else { 2 + offset as u64 % 997 });
    assert_eq!(world.take("stuck", 1), [0]);

    let others = drain(&mut world, 1 << 20);
    assert_eq!(others.len() as i64, records / 2);

    // The new leader reads all pages again.
    world.store();
    world.fail_over();
    let of_stuck_key = drain(&mut world, 1 << 20);
    assert_eq!(of_stuck_key, Vec::from_iter((0..records).step_by(2)));
    assert!(world.read as i64 <= 4 * records, "{}", world.read);
}

#[test]
fn a_few_busy_keys_share_the_reads_of_a_page() {
    let records = 30_000;
    let mut world = keyed(BY_KEY, records, |offset| 1 + offset as u64 % 40);
    assert_eq!(drain(&mut world, 1 << 20).len() as i64, records);
    assert!(world.read as i64 <= 3 * records, "{}", world.read);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8))]

    /// Whatever is held, released or forgotten in a failover, each delivered record is the first unfinished one of its
    /// key, and a key whose first record is free is not kept waiting.
    #[test]
    #[ignore = ".ci/run cluster"]
    fn each_key_is_delivered_in_order_and_without_waiting(
        keys in 1..30_u64,
        lookahead in 1..300_usize,
        steps in vec((0..10, 1..40_usize), 0..300),
    ) {
        let key_of = |offset: i64| if offset % 3 == 0 { 1 } else { 1 + (offset as u64 / 7 * 7919) % keys };
        let mut world = keyed(Policy { lookahead, ..BY_KEY }, 3500, key_of);
        let mut unfinished: BTreeMap<u64, Vec<i64>> = BTreeMap::new();
        for offset in (0..3500).rev() {
            unfinished.entry(key_of(offset)).or_default().push(offset);
        }

        let mut held = Vec::new();
        let rounds = steps.into_iter().chain(std::iter::repeat_n((0, 99), 3500));
        for (step, amount) in rounds {
            let mut taken = Vec::new();
            while let more = world.take("a", 99) && !more.is_empty() {
                taken.extend(more);
            }
            held.extend(taken);
            held.sort_unstable();
            let mut firsts = Vec::from_iter(unfinished.values().filter_map(|offsets| offsets.last().copied()));
            firsts.sort_unstable();
            prop_assert_eq!(&held, &firsts);
            if held.is_empty() {
                break;
            }

            let ended = held.split_off(held.len().saturating_sub(amount));
            let ack_type = if step == 8 { AckType::Release } else { AckType::Accept };
            world.acknowledge_offsets("a", &ended, ack_type).unwrap();
            for offset in ended.into_iter().filter(|_| step != 8) {
                unfinished.get_mut(&key_of(offset)).unwrap().pop();
            }
            if step == 9 {
                world.store();
                world.fail_over();
                held.clear();
            }
        }
        prop_assert!(unfinished.values().all(Vec::is_empty));
    }
}
