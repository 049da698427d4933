//! Stored locks, order by key, time to live and purging.

use super::*;
use crate::share::{
    Cause, Progress, ProgressWithLocks,
    queue::{jobs::Outcome, receipts::Settlement},
};

const STORED: LockTerms = LockTerms { duration_ms: Some(60_000), is_stored: true };

#[test]
fn a_stored_lock_survives_a_failover_and_a_session_lock_does_not() {
    let mut world = World::new(POLICY, 3, |_| (0, 0));
    assert_eq!(world.take("session", 1), [0]);
    world.terms = STORED;
    assert_eq!(world.take("receipts", 2), [1, 2]);
    world.store();
    world.now_ms = 30_000;
    world.fail_over();
    assert_eq!(world.take("other", 9), [0]);
    world.acknowledge_offsets("receipts", &[1], AckType::Accept).unwrap();
    world.now_ms = 59_999;
    assert_eq!(world.take("other", 9), [0; 0]);
    world.now_ms = 60_000;
    assert_eq!(world.take("other", 9), [2]);
}

#[test]
fn a_late_give_back_ends_a_restored_lock_but_not_a_new_one() {
    let mut world = World::new(POLICY, 2, |_| (0, 0));
    world.terms = STORED;
    assert_eq!(world.take("a", 1), [0]);
    world.store();
    world.fail_over();
    assert_eq!(world.take("a", 1), [1]);
    world.queue.give_back_restored("b", vec![0, 1], world.now_ms);
    assert_eq!(world.take("b", 9), [0; 0]);
    world.queue.give_back_restored("a", vec![0, 1], world.now_ms);
    assert_eq!(world.take("b", 9), [0]);
}

#[test]
fn a_running_job_is_not_offered_after_a_late_outcome() {
    let mut world = World::new(Policy { runs_jobs: true, ..POLICY }, 2, |_| (0, 0));
    assert_eq!(world.take("a", 1), [0]);
    world.queue.resolve(0, Outcome::Retry { attempts: 0, due_ms: 0 }, world.now_ms);
    world.queue.keep_locked(RecordMeta::default(), world.now_ms);
    assert_eq!(world.take("b", 9), [1]);
}

#[test]
fn a_lock_that_ended_without_a_leader_can_still_be_renewed() {
    let mut world = World::new(POLICY, 1, |_| (0, 0));
    world.terms = STORED;
    world.take("a", 1);
    world.store();
    world.now_ms = 70_000;
    world.fail_over();
    assert_eq!(world.take("b", 1), [0; 0]);
    let renewal = Settlement { ack_type: Some(AckType::Renew), delay_ms: Some(3_600_000), reason: None };
    assert_eq!(world.queue.settle("a", &[0], &renewal, world.now_ms), [0; 0]);
    world.store();
    world.now_ms = 3_600_000;
    world.fail_over();
    world.now_ms += 69_999;
    assert_eq!(world.take("b", 1), [0; 0]);
}

#[test]
fn locks_are_serialized_only_for_versions_that_know_them() {
    let mut world = World::new(POLICY, 2000, |_| (0, 0));
    world.terms = STORED;
    world.take("a", 1500);
    let change = world.queue.take_change();
    let bytes = postcard::to_vec(&ProgressWithLocks::from(change.clone())).unwrap();
    assert_eq!(Progress::from(postcard::from_bytes::<ProgressWithLocks>(&bytes).unwrap()), change);
    assert!(bytes.starts_with(&postcard::to_vec(&change).unwrap()));
}

#[test]
fn records_expire_whether_ready_delayed_or_released() {
    let mut world = World::new(POLICY, 4, |offset| (if offset == 2 { 9000 } else { 0 }, 0));
    for record in &mut world.log[..3] {
        record.expires_ms = 50;
    }
    assert_eq!(world.take("a", 1), [0]);
    world.now_ms = 50;
    world.acknowledge_offsets("a", &[0], AckType::Release).unwrap();
    assert_eq!(world.take("a", 9), [3]);
    world.store();
    world.fail_over();
    let expired = [(0, 1), (1, 0), (2, 0)].map(|(offset, delivery_count)| DeadRecord {
        offset,
        delivery_count,
        cause: Cause::TimeToLive,
    });
    assert_eq!(Vec::from_iter(world.queue.dead()), expired);
}

#[test]
fn a_purge_spares_locked_records_and_later_ones() {
    let mut world = World::new(Policy { lookahead: 10, ..POLICY }, 3000, |offset| (offset % 2 * 9000, 0));
    assert_eq!(world.take("a", 1), [0]);
    assert_eq!((world.queue.length(0..2998), world.queue.purge(0..2998)), (2998, 2997));
    world.store();
    world.fail_over();
    world.now_ms = 9000;
    assert_eq!(world.take("b", 9), [0, 2998, 2999]);
}

#[test]
fn without_a_delivery_limit_the_count_saturates() {
    let mut world = World::new(Policy { delivery_limit: i16::MAX, ..POLICY }, 1, |_| (0, 0));
    for _ in 0..33_000 {
        assert_eq!(world.take("a", 1), [0]);
        world.acknowledge_offsets("a", &[0], AckType::Release).unwrap();
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    /// A record is delivered only when all earlier records of its key are finished, and all are delivered in the end.
    #[test]
    #[ignore = ".ci/run cluster"]
    fn records_of_a_key_are_delivered_in_order(
        keys in 20..200_u64,
        lookahead in 1..3000_usize,
        steps in vec((0..9, 1..300_usize), 0..60),
    ) {
        let policy = Policy { orders_by_key: true, backoff_ms: 10, delivery_limit: i16::MAX, lookahead, ..POLICY };
        let mut world = World::new(policy, 2500, |offset| (offset * 7919 % 300, (offset % 5 / 4) as u8));
        world.terms = LockTerms { duration_ms: None, is_stored: true };
        for record in &mut world.log {
            record.key_hash = (record.offset as u64 * 31) % keys;
        }
        let mut open: BTreeSet<(u64, i64)> = world.log.iter().map(|it| (it.key_hash, it.offset)).collect();
        let mut held = Vec::new();
        let drain = [(0, 300), (3, 300), (0, 300), (3, 300), (6, 40)].into_iter().cycle().take(20_000);
        for (step, amount) in steps.into_iter().chain(drain) {
            match step {
                _ if open.is_empty() => break,
                0..3 => for offset in world.take("a", amount) {
                    let key = world.log[offset as usize].key_hash;
                    prop_assert!(key == 0 || open.range((key, 0)..).next() == Some(&(key, offset)), "{offset}");
                    held.push(offset);
                },
                3..6 => for offset in held.drain(..amount.min(held.len())) {
                    let ack_type = if step == 5 { AckType::Release } else { AckType::Accept };
                    let is_finished = offset < world.queue.start();
                    if world.acknowledge_offsets("a", &[offset], ack_type).is_ok() && step < 5 && !is_finished {
                        open.remove(&(world.log[offset as usize].key_hash, offset));
                    }
                },
                6 | 7 => world.now_ms += amount as i64 / 3,
                _ => {
                    world.store();
                    world.fail_over();
                }
            }
        }
        prop_assert_eq!(open.len(), 0);
    }
}

#[test]
fn the_size_beyond_the_read_ahead_window_is_estimated_but_bounded_by_the_log() {
    let mut world = World::new(Policy { lookahead: 10, ..POLICY }, 5000, |_| (0, 0));
    for record in &mut world.log {
        record.value_bytes = 7;
    }
    world.queue.seen(0..12, &world.log[..12], 0);
    world.take("a", 2);
    let bytes = |log_bytes| world.queue.ready_length(0..5000, |_| log_bytes, 0).bytes;
    let in_memory = 7 * world.queue.ready_count() as u64;
    assert_eq!([bytes(u64::MAX), bytes(5)], [7 * 4998, in_memory + 5]);
}

const FIFO: Policy = Policy { orders_by_key: true, batches_keys: true, delivery_limit: i16::MAX, ..POLICY };

/// Even offsets have one key, and odd ones another.
fn fifo_world(records: i64) -> World {
    let mut world = World::new(FIFO, records, |_| (0, 0));
    for record in &mut world.log {
        record.key_hash = 1 + record.offset.unsigned_abs() % 2;
    }
    world.terms = STORED;
    world
}

#[test]
fn a_run_of_a_key_blocks_that_key_until_none_of_it_is_locked() {
    let mut world = fifo_world(8);
    assert_eq!(world.take("a", 3), [0, 1, 2]);
    assert_eq!(world.take("b", 9), [0; 0]);
    world.acknowledge_offsets("a", &[0], AckType::Release).unwrap();
    assert_eq!(world.take("b", 9), [0; 0]);
    world.store();
    world.fail_over();
    assert_eq!(world.take("b", 9), [0; 0]);
    world.acknowledge_offsets("a", &[2], AckType::Release).unwrap();
    assert_eq!(world.take("b", 9), [0, 2, 4, 6]);
    world.acknowledge_offsets("a", &[1], AckType::Accept).unwrap();
    assert_eq!(world.take("c", 9), [3, 5, 7]);
}

#[test]
fn a_late_accept_finishes_a_record_unless_its_order_depends_on_it() {
    for (mut world, kept) in [(World::new(POLICY, 2, |_| (0, 0)), vec![]), (fifo_world(2), vec![0])] {
        world.terms = STORED;
        assert_eq!(world.take("a", 9), [0, 1]);
        world.now_ms = 60_000;
        assert_eq!(world.take("b", 1), [0]);
        assert_eq!(world.queue.accept_late("a", &[0, 1, 2], world.now_ms), kept);
        world.now_ms *= 2;
        assert_eq!(world.take("c", 9), kept);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    #[ignore = ".ci/run cluster"]
    fn runs_keep_their_order_and_one_owner(steps in vec((0..6, 1..12_usize), 0..150)) {
        let (mut world, mut unfinished) = (fifo_world(1100), std::collections::BTreeSet::from_iter(0..1100));
        let mut held = Vec::<(String, i64)>::new();
        // The second page begins soon.
        let steps = std::iter::repeat_n([(0, 10), (5, 0)], 101).flatten().chain(steps);
        for (at, (kind, number)) in steps.chain([(5, 0), (0, 10)]).enumerate() {
            let ended = match kind {
                0 | 1 => {
                    let (owner, was_idle) = (at.to_string(), held.is_empty());
                    let taken = world.take(&owner, number);
                    prop_assert!(!was_idle || taken.is_empty() == unfinished.is_empty());
                    for key in 0..2 {
                        let run = Vec::from_iter(taken.iter().filter(|it| *it % 2 == key));
                        prop_assert!(run.is_empty() || held.iter().all(|(_, it)| it % 2 != key));
                        prop_assert_eq!(Vec::from_iter(unfinished.iter().filter(|it| *it % 2 == key).take(run.len())), run);
                    }
                    held.extend(taken.into_iter().map(|offset| (owner.clone(), offset)));
                    continue;
                }
                2 | 3 if !held.is_empty() => vec![held.remove(number % held.len())],
                5 => std::mem::take(&mut held),
                _ => {
                    world.store();
                    world.fail_over();
                    continue;
                }
            };
            for (owner, offset) in ended {
                let ack_type = if kind == 2 { AckType::Release } else { AckType::Accept };
                world.acknowledge_offsets(&owner, &[offset], ack_type).unwrap();
                if ack_type == AckType::Accept {
                    unfinished.remove(&offset);
                }
            }
        }
    }
}

#[test]
fn the_dead_letters_of_a_run_keep_their_order_and_can_be_revived() {
    let mut world = fifo_world(5);
    world.queue.configure(Policy { delivery_limit: 1, ..FIFO });
    assert_eq!(world.take("a", 9), [0, 1, 2, 3, 4]);
    let mut dead_after = |offset| {
        world.acknowledge_offsets("a", &[offset], AckType::Release).unwrap();
        Vec::from_iter(world.queue.dead().map(|dead| dead.offset))
    };
    assert_eq!([4, 2, 0].map(&mut dead_after), [vec![], vec![], vec![0, 2, 4]]);
    world.queue.configure(FIFO);
    for offset in [0, 2, 4] {
        world.queue.revive(offset, 0);
    }
    assert_eq!(world.take("b", 9), [0, 2, 4]);
}
