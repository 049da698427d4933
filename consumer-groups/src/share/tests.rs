mod key_order;
mod long_work;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use proptest::{collection::vec, prelude::*};
use uuid::Uuid;

use super::{
    ledger::{Lease, Ledger},
    queue::{AckType, DeadRecord, FetchLimit, Policy, Queue, RecordMeta, locks::LockTerms},
};
use crate::{Coordinator, GroupConfig, GroupError, Record, assigned::PartitionId, own_record::Part};

const PARTITION: PartitionId = PartitionId::new(Uuid::max(), 0);
const POLICY: Policy = Policy {
    lock_ms: 100,
    delivery_limit: 5,
    max_locks: 2000,
    lookahead: 2000,
    backoff_ms: 0,
    max_backoff_ms: 35,
    delay_ms: 0,
    has_dead_letters: true,
    reads_committed: false,
    ttl_ms: 0,
    orders_by_key: false,
    batches_keys: false,
    runs_jobs: false,
    reads_backlog: false,
};

/// A simulated log, partition leader and coordinator.
struct World {
    log: Vec<RecordMeta>,
    policy: Policy,
    queue: Queue,
    ledger: Ledger,
    lease: Lease,
    stored: Vec<Record>,
    now_ms: i64,
    terms: LockTerms,
    /// How many records were read from the log.
    read: usize,
}

impl World {
    /// The closure `of` maps an offset to the record's due time and priority.
    fn new(policy: Policy, records: i64, of: impl Fn(i64) -> (i64, u8)) -> Self {
        let record = |offset| RecordMeta {
            offset,
            due_ms: of(offset).0,
            priority: of(offset).1,
            batch: offset / 5 * 5,
            batch_bytes: 100,
            ..RecordMeta::default()
        };
        let mut world = Self {
            log: (0..records).map(record).collect(),
            policy,
            queue: Queue::new(Default::default(), policy),
            ledger: Ledger::default(),
            lease: Lease::default(),
            stored: Vec::new(),
            now_ms: 0,
            terms: LockTerms::default(),
            read: 0,
        };
        world.fail_over();
        world
    }

    /// Simulates a failover of both the partition leader and the coordinator.
    fn fail_over(&mut self) {
        self.ledger = Ledger::default();
        for Record { key, value, .. } in &self.stored {
            if let (_, Part::Page(_, base)) = Part::of(key).unwrap() {
                self.ledger.replay_page("g", PARTITION, base, value.as_deref()).unwrap();
            } else {
                self.ledger.replay_head("g", PARTITION, value.as_deref()).unwrap();
            }
        }
        assert_eq!(self.ledger.bytes(), self.ledger.records().map(|it| it.size()).sum::<usize>());
        self.lease = Lease { leader_epoch: self.lease.leader_epoch + 1, id: self.lease.id + 1, sequence: 0 };
        self.queue = Queue::new(
            self.ledger.load("g", PARTITION, self.lease, 0, &mut self.stored).unwrap(),
            self.policy,
        );
        self.queue.resume_locks(self.now_ms);
    }

    fn store(&mut self) {
        self.lease.sequence += 1;
        self.ledger.store("g", PARTITION, self.lease, self.queue.take_change(), &mut self.stored).unwrap();
    }

    fn take(&mut self, owner: &str, records: usize) -> Vec<i64> {
        loop {
            self.queue.tick(self.now_ms);
            let Some(wanted) = self.queue.wanted(self.log.len() as i64, self.now_ms) else { break };
            let range = wanted.start..wanted.end.min(wanted.start + 1100);
            self.read += range.clone().count();
            let offsets = self.queue.unfinished(&range).unwrap_or_else(|| range.clone().collect());
            self.queue.seen(
                range,
                &Vec::from_iter(offsets.iter().map(|it| self.log[*it as usize])),
                self.now_ms,
            );
        }
        let fetch_limit =
            &mut FetchLimit { records, bytes: usize::MAX, whole_batches: false, is_empty: true };
        self.queue
            .acquire(&Arc::from(owner), self.terms, fetch_limit, self.now_ms)
            .iter()
            .map(|(it, _)| it.offset)
            .collect()
    }

    fn acknowledge_offsets(
        &mut self,
        owner: &str,
        offsets: &[i64],
        ack_type: AckType,
    ) -> Result<(), GroupError> {
        self.queue.tick(self.now_ms);
        self.queue.acknowledge(
            owner,
            &offsets.iter().map(|it| (*it..=*it, ack_type)).collect::<Vec<_>>(),
            self.now_ms,
        )
    }
}

proptest! {
    /// Injects failovers and partly persisted updates. No record may be lost, delivered early, or locked by two
    /// consumers. Once a record's completion is persisted, the record must not be redelivered.
    #[test]
    #[ignore = ".ci/run cluster"]
    fn no_record_is_lost_or_has_two_owners(spread in 1..900_i64, lookahead in 1..3000_usize, steps in vec((0..12, 0..3_usize, 1..400_usize), 0..80)) {
        let policy = Policy { backoff_ms: 10, lookahead: if spread % 2 == 0 { lookahead / 10 + 1 } else { lookahead }, reads_backlog: spread % 2 == 0, ..POLICY };
        let mut world = World::new(policy, 2500, |offset| (offset * 7919 % spread, (offset % 7 / 6) as u8));
        let mut locks: BTreeMap<i64, (usize, i64)> = BTreeMap::new();
        let (mut ever, mut unstored, mut stored) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        for (step, reader, amount) in steps {
            let name = reader.to_string();
            locks.retain(|_, (_, until_ms)| *until_ms > world.now_ms);
            match step {
                0..4 => for offset in world.take(&name, amount) {
                    prop_assert!(locks.insert(offset, (reader, world.now_ms + 100)).is_none());
                    prop_assert!(world.log[offset as usize].due_ms <= world.now_ms);
                    prop_assert!(!stored.contains(&offset) && !unstored.contains(&offset));
                },
                4..7 => {
                    let own: Vec<_> = locks.extract_if(.., |_, lock| lock.0 == reader).take(amount).map(|it| it.0).collect();
                    prop_assert_eq!(world.acknowledge_offsets("other", &own, AckType::Accept).is_ok(), own.is_empty());
                    world.acknowledge_offsets(&name, &own, [AckType::Accept, AckType::Reject, AckType::Release][step as usize - 4]).unwrap();
                    if step == 4 {
                        ever.extend(own.iter().copied());
                    }
                    if step < 6 {
                        unstored.extend(own);
                    }
                }
                7 | 8 => world.now_ms += amount as i64 / 3,
                9 => {
                    world.store();
                    stored.append(&mut unstored);
                }
                10 => {
                    let lost = world.queue.take_change();
                    world.queue.keep_change(&lost);
                }
                _ => {
                    let kept = world.stored.len() + reader;
                    world.store();
                    world.stored.truncate(kept);
                    world.fail_over();
                    (locks, unstored) = Default::default();
                }
            }
        }
        for _ in 0..2 {
            world.now_ms += 1000;
            while let taken = world.take("last", 500) && !taken.is_empty() {
                world.acknowledge_offsets("last", &taken, AckType::Accept).unwrap();
                ever.extend(taken);
            }
        }
        for DeadRecord { offset, .. } in world.queue.dead().collect::<Vec<_>>() {
            ever.insert(offset);
            world.queue.finish(offset);
        }
        world.store();
        prop_assert_eq!((ever.len(), world.ledger.progress_by_partition("g")[&PARTITION].start), (2500, 2500));
    }

    #[test]
    fn any_bytes_can_be_replayed(part in 0..4_usize, noise in vec(any::<u8>(), 0..80), value in vec(0..3_u8, 0..60)) {
        let mut coordinator = Coordinator::new(GroupConfig::default());
        let parts = [Part::Head, Part::Member("m".into()), Part::Queue(PARTITION), Part::Page(PARTITION, 0)];
        let key = parts[part].record("g", None::<&()>).key;
        for (key, value) in [(&key[..], &value), (&key[..], &noise), (&[&key[..2], &noise].concat(), &value)] {
            _ = coordinator.replay(key, Some(&[&[0, 0], &value[..]].concat()));
        }
        coordinator.loaded(0);
        coordinator.check_invariants();
    }
}

#[test]
fn a_poison_record_harms_no_neighbour() {
    for (delivery_limit, is_stored) in (2..=10).flat_map(|limit| [(limit, false), (limit, true)]) {
        let mut world = World::new(Policy { delivery_limit, ..POLICY }, 50, |_| (0, 0));
        world.terms.is_stored = is_stored;
        while let taken = world.take("a", 20)
            && !taken.is_empty()
        {
            if taken.contains(&7) {
                world.queue.abandon("a", 0);
            } else {
                world.acknowledge_offsets("a", &taken, AckType::Accept).unwrap();
            }
        }
        assert_eq!(
            world.queue.dead().collect::<Vec<_>>(),
            [DeadRecord { offset: 7, delivery_count: delivery_limit, cause: super::Cause::Abandoned }]
        );
    }
}

#[test]
fn backoff_grows_and_survives_failovers() {
    let mut world = World::new(Policy { backoff_ms: 10, ..POLICY }, 1, |_| (0, 0));
    let delivered = (0..200).filter(|now_ms| {
        world.now_ms = *now_ms;
        let taken = world.take("a", 1);
        world.acknowledge_offsets("a", &taken, AckType::Release).unwrap();
        world.store();
        world.fail_over();
        !taken.is_empty()
    });
    assert_eq!(delivered.collect::<Vec<_>>(), [0, 10, 30, 65, 100]);
}

/// Delayed records are read from the log once, are not re-read after a failover, and do not block other records.
#[test]
fn delayed_records_are_read_once() {
    let mut world = World::new(POLICY, 100_000, |offset| {
        (if offset == 99_999 { 0 } else { 1000 + offset * 7919 % 100_000 }, 0)
    });
    assert_eq!(world.take("a", 10), [99_999]);
    world.acknowledge_offsets("a", &[99_999], AckType::Accept).unwrap();
    world.store();
    world.fail_over();
    assert_eq!((world.take("a", 10), world.read, world.queue.next_deadline()), (vec![], 100_000, 1000));
    assert!(world.ledger.bytes() < 25_000);
}

#[test]
fn locks_are_limited_renewed_and_expire() {
    let mut world = World::new(Policy { max_locks: 3, ..POLICY }, 9, |offset| (0, u8::from(offset == 8)));
    assert_eq!([world.take("a", 9), world.take("a", 9), world.take("b", 9)], [vec![8], vec![0, 1], vec![]]);
    world.now_ms = 99;
    world.acknowledge_offsets("a", &[8], AckType::Renew).unwrap();
    world.now_ms = 100;
    assert_eq!(world.acknowledge_offsets("a", &[0], AckType::Accept), Err(GroupError::NotLocked));
    assert_eq!(world.take("b", 9), [0, 1]);
    world.acknowledge_offsets("a", &[8], AckType::Accept).unwrap();
}

#[test]
fn late_changes_are_rejected() {
    let mut world = World::new(POLICY, 9, |_| (0, 0));
    let former = Lease { sequence: 9, ..world.lease };
    world.fail_over();
    world.take("a", 1);
    world.store();
    let World { mut ledger, lease, stored: ref mut records, .. } = world;
    assert_eq!(ledger.load("g", PARTITION, former, 0, records), Err(GroupError::FencedLeader));
    for late in [former, lease] {
        assert_eq!(
            ledger.store("g", PARTITION, late, Default::default(), records),
            Err(GroupError::FencedProgress)
        );
    }
    ledger.reset("g", PARTITION, 3, records);
    assert!(
        ledger.store("g", PARTITION, Lease { sequence: 9, ..lease }, Default::default(), records).is_err()
    );
}

#[test]
fn a_failed_record_removed_from_the_log_is_still_dead_lettered() {
    let mut world = World::new(POLICY, 3, |_| (0, 0));
    let taken = world.take("a", 1);
    world.acknowledge_offsets("a", &taken, AckType::Reject).unwrap();
    world.queue.discard(0..2);
    assert_eq!((world.queue.dead().count(), world.take("a", 9)), (1, vec![2]));
}

#[test]
fn an_unreadable_page_does_not_block_others() {
    let mut world = World::new(POLICY, 1025, |_| (0, 0));
    world.take("a", 1);
    world.store();
    world.fail_over();
    world.queue.postpone(0, 50);
    assert_eq!(world.take("a", 9), [1024]);
    world.now_ms = 50;
    assert_eq!(world.take("a", 2), [0, 1]);
}

#[test]
fn a_restored_lock_keeps_its_place() {
    let mut world = World::new(Policy { lookahead: 5, ..POLICY }, 50, |_| (0, 0));
    world.terms.is_stored = true;
    let held = world.take("a", 2);
    world.store();
    world.fail_over();
    world.take("a", 0);
    world.acknowledge_offsets("a", &held, AckType::Release).unwrap();
    assert_eq!(world.take("a", 3), [0, 1, 2]);
}

#[test]
fn priority_holds_behind_a_backlog_in_bounded_memory() {
    type Priority = fn(i64) -> u8;
    let cases: [(i64, Priority, usize); 2] = [
        (30_000, |offset| u8::from(offset % 9999 == 7), 1 << 20),
        (130_000, |offset| (offset * 7919 % 11) as u8, 9 << 20),
    ];
    for (records, priority, max_memory) in cases {
        let mut world =
            World::new(Policy { reads_backlog: true, ..POLICY }, records, |offset| (0, priority(offset)));
        world.take("a", 0);
        world.store();
        world.fail_over();
        let mut delivered = Vec::new();
        while let taken = world.take("a", 700)
            && !taken.is_empty()
        {
            assert!(world.queue.memory() < max_memory);
            world.acknowledge_offsets("a", &taken, AckType::Accept).unwrap();
            delivered.extend(taken);
        }
        assert_eq!(delivered.len() as i64, records);
        assert!(delivered.is_sorted_by_key(|offset| (u8::MAX - priority(*offset), *offset)));
        assert!(world.read as i64 <= 4 * records, "{}", world.read);
    }
}

#[test]
fn an_evicted_record_expires() {
    let mut world = World::new(Policy { reads_backlog: true, ..POLICY }, 9000, |_| (0, 0));
    world.log[8000].expires_ms = 5;
    world.take("a", 0);
    world.now_ms = 2000;
    world.take("a", 0);
    assert_eq!(
        Vec::from_iter(world.queue.dead()),
        [DeadRecord { offset: 8000, delivery_count: 0, cause: super::Cause::TimeToLive }]
    );
}
